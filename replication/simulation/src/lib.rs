//! Runs real replicas of any state machine on simulated disks and a simulated network, in virtual
//! time. A seed determines the faults and all latencies, so a run can be replayed exactly.
//!
//! `strandline::testing::cluster_test` and Strandline's own simulator are built on this crate. It
//! is not a stable API.
//!
//! | module | purpose |
//! |---|---|
//! | [`world`] | virtual time, the network and the choice of faults |
//! | [`driver`] | the event loop, which starts, steps, connects and crashes replicas |
//! | [`scheduler`] | threads and timers for code that blocks or awaits |
//! | [`hash`] | the digests by which replicas and runs are compared |

pub mod driver;
pub mod hash;
pub mod scheduler;
pub mod world;
