//! The request to shut down, made by a signal, by `SHUTDOWN` or by a test.
//!
//! The listeners stop accepting first. Each connection then answers the requests that it has begun,
//! withdraws a blocked one, and closes. Finally the store closes, which makes everything durable.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// A flag that tasks can wait for.
#[derive(Debug, Default)]
pub struct Shutdown {
    asked: AtomicBool,
    /// Whether the node should reopen after it has stopped.
    restart: AtomicBool,
    /// Whether the node was removed from its cluster while it was running.
    removed: AtomicBool,
    notify: Notify,
}

impl Shutdown {
    /// Requests a shutdown. Repeating the request has no effect.
    pub fn ask(&self) {
        self.asked.store(true, Ordering::Release);
        self.notify.notify_waiters();
    }

    /// Requests a restart, unless a shutdown has already been requested.
    pub fn ask_restart(&self) {
        if !self.is_asked() {
            self.restart.store(true, Ordering::Release);
        }
        self.ask();
    }

    /// Returns whether the node should reopen after it has stopped.
    pub fn is_restart(&self) -> bool {
        self.restart.load(Ordering::Acquire)
    }

    /// Returns whether a shutdown or restart has been requested.
    pub fn is_asked(&self) -> bool {
        self.asked.load(Ordering::Acquire)
    }

    /// Records that the node has been removed from its cluster. It runs until it is stopped.
    pub fn note_removal(&self) {
        self.removed.store(true, Ordering::Release);
        self.notify.notify_waiters();
    }

    /// Returns whether the node has been removed from its cluster.
    pub fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Acquire)
    }

    /// Returns whether the node is stopping or has been removed.
    pub fn is_leaving(&self) -> bool {
        self.is_asked() || self.is_removed()
    }

    /// Waits until a shutdown or restart is requested.
    pub async fn asked(&self) {
        self.wait_until(Self::is_asked).await;
    }

    /// Waits until the node is stopping or has been removed.
    pub async fn leaving(&self) {
        self.wait_until(Self::is_leaving).await;
    }

    async fn wait_until(&self, holds: fn(&Self) -> bool) {
        loop {
            // Register before reading the flag, so that a change in between is not missed.
            let notified = self.notify.notified();
            if holds(self) {
                return;
            }
            notified.await;
        }
    }
}
