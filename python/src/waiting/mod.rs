//! Drives the library's futures: `blocking` on the caller's thread, and `event_loop` for `asyncio`.

mod blocking;
mod event_loop;

pub(crate) use blocking::{in_thread, in_thread_or_cancel, wait, wait_without_gil};
pub(crate) use event_loop::{Call, Notifier};
