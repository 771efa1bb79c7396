//! Wakes the change feeds of a store without replication.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};

use event_listener::{Event, EventListener};

#[derive(Default)]
pub(crate) struct Listeners {
    /// Notified when a commit may have become durable and visible, and on closing.
    committed: Arc<Event>,
    closed: Event,
    /// Whether anyone has ever listened to `committed`. Notifying takes a lock, which a store
    /// without change feeds avoids.
    has_listeners: AtomicBool,
}

impl Listeners {
    /// Returns the event of commits, for a job that syncs the WAL.
    pub(crate) fn event(&self) -> Arc<Event> {
        Arc::clone(&self.committed)
    }

    pub(crate) fn listen_to_commits(&self) -> EventListener {
        self.has_listeners.store(true, Ordering::SeqCst);
        self.committed.listen()
    }

    pub(crate) fn listen_to_closing(&self) -> EventListener {
        self.closed.listen()
    }

    /// Reports that there may be a new commit.
    pub(crate) fn notify(&self) {
        // Pairs with the fence in `Event::listen`: the listener sees the commit, or is seen here.
        fence(Ordering::SeqCst);
        if self.has_listeners.load(Ordering::Relaxed) {
            self.committed.notify(usize::MAX);
        }
    }

    pub(crate) fn notify_closed(&self) {
        self.notify();
        self.closed.notify(usize::MAX);
    }
}
