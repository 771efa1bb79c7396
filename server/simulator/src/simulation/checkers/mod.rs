//! The checkers. Each uses the client history, the commands that replicas executed, or both.
//!
//! | checker | runs | module |
//! |---|---|---|
//! | agreement, exactly-once | at every executed command and state comparison | [`agreement`] |
//! | map | at every version of the cluster map that a node adopts | [`map`] |
//! | in-sync | at every executed command and every new map | `in_sync` |
//! | replies | at every completed proposal | [`replies`] |
//! | linearizability | at the end | [`linearizability`] |
//! | staleness | at the end | [`staleness`] |
//! | durability, rejection | after the cluster has settled | [`durability`] |
//! | liveness, suspicion | continuously | [`crate::simulation`] |
//! | election, promises, opening, identity | at every election, message and start | the driver |
//! | panic, determinism | around each run | [`crate::runner`] |

pub mod agreement;
pub mod durability;
pub(super) mod in_sync;
pub mod linearizability;
pub mod map;
pub mod replies;
pub mod staleness;
