//! Deterministic simulation testing for a Strandline cluster.
//!
//! The real WAL, engine, replication, forwarding and Redis state machine run in one thread on
//! simulated disks, a simulated network and virtual time. A single seed determines the faults, the
//! client operations and all latencies, so a failing run can be replayed exactly. Run the binary
//! with `--help` for usage.
//!
//! | module | purpose |
//! |---|---|
//! | [`world`] | virtual time, the network and the choice of faults |
//! | `driver` | the event loop, which starts, steps, connects and crashes replicas |
//! | `redis` | the Redis server around a replica, with transactions, scripts and messages |
//! | [`simulation`] | one group under all kinds of faults, with its clients and checkers |
//! | [`sharded`] | several groups that move slots, and prefixes that are spread over them |
//! | [`library`] | transactions in the library's replicated store |
//! | [`forming`] | founding and joining a cluster |
//! | [`full_log`] | a follower whose log is full |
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

mod driver;
pub mod forming;
pub mod full_log;
pub mod hash;
pub mod library;
mod redis;
pub mod runner;
pub mod sharded;
pub mod simulation;
pub mod world;

use strandline_disk::sync::lock;
