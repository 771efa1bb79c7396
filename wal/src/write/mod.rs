//! The write path as a state machine. It performs no I/O, reads no clock and starts no threads.
//!
//! [`Core`] combines the parts in this folder. The [driver](crate::driver) performs its writes.
//!
//! | module | purpose |
//! |---|---|
//! | `append` | the records of one call, before they are accepted |
//! | `plan` | the group and the segment that each record will go to |
//! | `pending` | accepted groups that have not been submitted |
//! | `in_flight` | submitted writes |
//! | `zero_fill` | the zeros that are written ahead of small groups |
//! | `retry` | the limit on repeating failed writes |
//! | `cache` | durable groups that stay in memory for readers |
//! | `depth_tuner`, `commit_delay` | when to submit the next group |

mod append;
mod cache;
mod commit_delay;
mod core;
mod depth_tuner;
mod in_flight;
mod pending;
mod plan;
mod retry;
mod zero_fill;

pub(crate) use self::core::Core;
pub(crate) use append::{Append, AppendLimits, Atomicity, FramedRecords, Refused};
