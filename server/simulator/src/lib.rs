//! Deterministic simulation testing for a Strandline cluster.
//!
//! The real WAL, engine, replication, forwarding and Redis state machine run in one thread on
//! simulated disks, a simulated network and virtual time. A single seed determines the faults, the
//! client operations and all latencies, so a failing run can be replayed exactly. Run the binary
//! with `--help` for usage.
//!
//! [`strandline_simulation`] has the world and its event loop. This crate has the scenarios, which
//! add their methods to that world with extension traits.
//!
//! | module | purpose |
//! |---|---|
//! | [`profiles`] | the named choices of faults |
//! | `redis` | the Redis server around a replica, with transactions, scripts and messages |
//! | [`simulation`] | one group under all kinds of faults, with its clients and checkers |
//! | [`sharded`] | several groups that move slots, and prefixes that are spread over them |
//! | [`library`] | commands and transactions in the library's replicated store |
//! | [`forming`] | founding and joining a cluster |
//! | [`full_log`] | a follower whose log is full |
//! | [`limping`] | disks that are slow to read, to write tables or to change their directories |
//! | [`rollback`] | a disk that is rolled back, so that two histories arise |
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

pub mod forming;
pub mod full_log;
pub mod library;
pub mod limping;
pub mod profiles;
mod redis;
pub mod rollback;
pub mod runner;
pub mod sharded;
pub mod simulation;

use strandline_disk::sync::lock;
