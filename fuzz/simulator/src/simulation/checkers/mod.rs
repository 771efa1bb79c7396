//! The checkers. Each uses the client history, the commands that replicas executed, or both.
//!
//! | checker | runs | module |
//! |---|---|---|
//! | agreement, exactly-once | at every executed command and state comparison | [`agreement`] |
//! | election | at every election | [`election`] |
//! | map | at every version of the cluster map that a node adopts | [`map`] |
//! | promises | at every vote, acknowledgement and read request | [`promises`] |
//! | in-sync | at every executed command and every new map | `in_sync` |
//! | replies | at every completed proposal | [`replies`] |
//! | linearizability | at the end | [`linearizability`] |
//! | staleness | at the end | [`staleness`] |
//! | durability, rejection | after the cluster has settled | [`durability`] |
//! | liveness, opening, identity, suspicion | continuously | [`crate::simulation::cluster`] |
//! | panic, determinism | around each run | [`crate::runner`] |

pub mod agreement;
pub mod durability;
pub mod election;
mod in_sync;
pub mod linearizability;
pub mod map;
pub mod promises;
pub mod replies;
pub mod staleness;
