//! [`Window`]: the backpressure on publishers. They wait while too many bytes of published messages
//! are not yet known to have reached the other nodes.

use std::sync::atomic::{AtomicU64, Ordering};

/// Publishers wait while this many bytes may still be on their way to another node. It is far below
/// the size at which the queue of a link drops messages.
const UNCONFIRMED_LEN_MAX: u64 = 2 << 20;
/// A message of up to this many bytes may use a second window, so that it need not compete with a
/// burst of long ones.
const SHORT_LEN: usize = 1 << 10;
/// The bytes that a message takes on a link in addition to its channel and its payload.
const OVERHEAD: usize = 128;

/// Counts the bytes of the messages that have been published, and of those that the other nodes
/// are known to have received.
#[derive(Debug, Default)]
pub struct Window {
    published: AtomicU64,
    confirmed: AtomicU64,
}

impl Window {
    /// Returns whether a message of `len` bytes may be published now. It may exceed the window.
    pub fn has_room_for(&self, len: usize) -> bool {
        let unconfirmed = self.end().saturating_sub(self.confirmed.load(Ordering::Relaxed));
        unconfirmed < if len <= SHORT_LEN { 2 * UNCONFIRMED_LEN_MAX } else { UNCONFIRMED_LEN_MAX }
    }

    /// Counts a message of `len` bytes.
    pub fn add(&self, len: usize) {
        self.published.fetch_add((len + OVERHEAD) as u64, Ordering::Relaxed);
    }

    /// Returns the position after the last message.
    pub fn end(&self) -> u64 {
        self.published.load(Ordering::Relaxed)
    }

    /// Notes that the messages before `position` need not be waited for any more.
    pub fn confirm(&self, position: u64) {
        assert!(position <= self.end(), "only published messages can be confirmed");
        self.confirmed.fetch_max(position, Ordering::Relaxed);
    }
}
