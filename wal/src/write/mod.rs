//! The write path as a state machine. It performs no I/O, reads no clock and starts no threads.
//!
//! [`Core`] combines the parts in this folder. The [driver](crate::driver) performs its writes.

mod append;
mod cache;
mod commit_delay;
mod core;
mod depth_tuner;
mod in_flight;
mod pending;
mod plan;
mod retry;

pub(crate) use self::core::Core;
pub(crate) use append::{Append, AppendLimits, Atomicity, Refused};
