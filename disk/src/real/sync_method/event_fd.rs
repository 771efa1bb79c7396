//! The descriptor through which a write queue wakes an event loop.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;

use crate::platform::Notifier;
use crate::{Result, io_error};

/// A non-blocking `eventfd`, or its portable equivalent. One [`reset`](EventFd::reset) clears any
/// number of notifications. Clones share the descriptor.
#[derive(Clone, Debug)]
pub(crate) struct EventFd(Arc<Notifier>);

impl EventFd {
    /// Creates a descriptor that is not readable. `dir` is used in error messages.
    pub(crate) fn new(dir: &Path) -> Result<Self> {
        let notifier = Notifier::new().map_err(|error| io_error("eventfd", dir, 0, error))?;
        Ok(EventFd(Arc::new(notifier)))
    }

    /// Makes the descriptor readable.
    pub(crate) fn notify(&self) {
        self.0.notify();
    }

    /// Makes the descriptor unreadable.
    pub(crate) fn reset(&self) {
        self.0.reset();
    }
}

impl AsFd for EventFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
