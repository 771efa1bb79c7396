//! Waits for the library without holding up other threads, Ctrl-C or an event loop.
//!
//! | module | purpose |
//! |---|---|
//! | `blocking` | drives a future on the caller's thread |
//! | `event_loop` | drives a future for `asyncio` |
//! | `green` | lets the other greenlets of gevent or eventlet run meanwhile |
//! | `worker` | runs a call that has no future on another thread |
//! | `interrupted` | keeps later calls behind such a call after Ctrl-C |

mod blocking;
mod event_loop;
mod green;
mod interrupted;
mod worker;

pub(crate) use blocking::{SIGNAL_INTERVAL, block_on, poll_until, wait, wait_without_gil};
pub(crate) use event_loop::{Call, Notifier};
pub(crate) use green::{has_greenlets, may_have_hub};
pub(crate) use interrupted::{End, in_order, wait_for_interrupted};
pub(crate) use worker::{handles_signals, in_thread, in_thread_or_cancel, interruptibly, prepare};
