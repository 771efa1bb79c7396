//! The write queues of the real disk, one for each way of making a write durable.
//!
//! | module | how it writes | blocks the submitting thread |
//! |---|---|---|
//! | `uring` | io_uring with `RWF_DSYNC` | no |
//! | `pwritev2` | `pwritev2` with `RWF_DSYNC` | yes |
//! | `fdatasync` | a write, and then a sync of the whole file | yes |
//! | `writer_threads` | runs a blocking queue on other threads | no |
//! | `mixed` | chooses between `uring` and `writer_threads` for each write | no |
//!
//! The last two are only for event loops, which must not block.

mod fdatasync;
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
mod mixed;
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
mod pwritev2;
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
#[allow(unsafe_code)]
mod uring;
mod writer_threads;

use std::path::Path;
use std::sync::Arc;

pub use writer_threads::WriterThreads;

use crate::platform::{Notifier, is_portable};
use crate::{Error, Result, SyncMethod, WriteQueue, io_error};

/// Creates the descriptor through which a queue wakes an event loop. One reset clears any number of
/// notifications. `dir` is used in error messages.
fn new_event_fd(dir: &Path) -> Result<Arc<Notifier>> {
    Notifier::new().map(Arc::new).map_err(|error| io_error("eventfd", dir, 0, error))
}

/// Creates the queue of a sync method. `dir` is used in error messages.
///
/// # Errors
///
/// Returns [`Error::InvalidOption`] if this platform does not have the method, and [`Error::Io`] if
/// the kernel does not provide what it needs.
#[cfg_attr(not(all(target_os = "linux", target_pointer_width = "64")), allow(unused_variables))]
pub(crate) fn write_queue(sync_method: SyncMethod, dir: &Path) -> Result<Box<dyn WriteQueue>> {
    match sync_method {
        #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
        SyncMethod::IoUring if !is_portable() => Ok(Box::new(uring::UringQueue::new(dir)?)),
        #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
        SyncMethod::Pwritev2 if !is_portable() => Ok(Box::new(pwritev2::Pwritev2Queue)),
        SyncMethod::DirectFdatasync | SyncMethod::BufferedFdatasync if !is_portable() => {
            Ok(Box::new(fdatasync::SyncQueue::default()))
        }
        SyncMethod::PortableFsync => Ok(Box::new(fdatasync::SyncQueue::default())),
        _ => Err(Error::InvalidOption {
            reason: format!("the sync method {sync_method} is not available on this platform"),
        }),
    }
}

/// Creates the queue of a sync method for an event loop.
///
/// If `pwritev2` was chosen automatically (`is_probed`), a small write with nothing else in flight
/// still goes to io_uring where that is available; see the module `mixed`. If the operator has
/// asked for `pwritev2`, io_uring is never used.
#[cfg_attr(not(all(target_os = "linux", target_pointer_width = "64")), allow(unused_variables))]
pub(crate) fn event_queue(
    sync_method: SyncMethod,
    is_probed: bool,
    dir: &Path,
) -> Result<Box<dyn WriteQueue>> {
    let writers_max = depth_max(sync_method);
    #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
    if sync_method == SyncMethod::IoUring && !is_portable() {
        return Ok(Box::new(uring::UringQueue::with_event_fd(new_event_fd(dir)?, dir)?));
    } else if sync_method == SyncMethod::Pwritev2
        && is_probed
        && let Ok(mixed) = mixed::MixedQueue::new(write_queue(sync_method, dir)?, writers_max, dir)
    {
        return Ok(Box::new(mixed));
    }
    Ok(Box::new(WriterThreads::new(write_queue(sync_method, dir)?, writers_max, dir)?))
}

/// Returns how many durable writes of one log may be in flight with this sync method.
pub(crate) fn depth_max(sync_method: SyncMethod) -> usize {
    match sync_method {
        #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
        SyncMethod::IoUring => uring::DEPTH_MAX,
        #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
        SyncMethod::Pwritev2 => pwritev2::DEPTH_MAX,
        _ => fdatasync::DEPTH_MAX,
    }
}
