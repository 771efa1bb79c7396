//! The write queues of the real disk, one for each way of making a write durable.

pub(crate) mod event_fd;
pub(crate) mod fdatasync;
pub(crate) mod mixed;
pub(crate) mod pwritev2;
#[allow(unsafe_code)]
pub(crate) mod uring;
pub(crate) mod writer_threads;
