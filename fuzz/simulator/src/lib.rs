//! Deterministic simulation testing for a Strandline cluster.
//!
//! The real WAL, engine, replication, forwarding and Redis state machine run in one thread on
//! simulated disks, a simulated network and virtual time. A single seed determines the faults, the
//! client operations and all latencies, so a failing run can be replayed exactly. Run the binary
//! with `--help` for usage.
//!
//! | module | purpose |
//! |---|---|
//! | [`simulation`] | the event loop and the phases of one run |
//! | [`cluster`] | nodes, processes, the network and virtual time |
//! | [`workload`] | clients, their Redis commands, and active expiry |
//! | [`faults`] | the choice and injection of faults, and scripted scenarios |
//! | [`checkers`] | the safety and liveness properties |
//! | [`sharded`] | a separate simulation of several groups that move slots |
//! | [`library`] | a separate simulation of transactions in the library's replicated store |
//! | [`runner`] | running many seeds, minimizing failures, and canaries |
//!
//! ```text
//!   swarm (which faults, how strong)        clients ---> history -----+
//!     |                                     |     ^                   |
//!     v                                     v     |                   v
//!   nemesis ---> network, disks, clocks --> nodes (replica + disk)    checkers
//!                                           |                         ^
//!                                           +---> oracle (executed) --+
//! ```

pub mod checkers;
pub mod cluster;
pub mod faults;
pub mod hash;
pub mod library;
pub mod runner;
pub mod sharded;
pub mod simulation;
pub mod workload;
