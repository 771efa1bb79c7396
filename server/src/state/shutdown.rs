//! The request to shut down, made by a signal, by `SHUTDOWN` or by a test.
//!
//! The listeners stop accepting first. Each connection thread then closes its idle connections and
//! lets the others finish their requests. Finally the store closes, which makes everything durable.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// A flag that tasks can wait for.
#[derive(Debug, Default)]
pub struct Shutdown {
    asked: AtomicBool,
    /// Whether the node should reopen after it has stopped.
    restart: AtomicBool,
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

    /// Waits until a shutdown or restart is requested.
    pub async fn asked(&self) {
        let notified = self.notify.notified();
        tokio::pin!(notified);
        // Register before reading the flag, so that a request in between is not missed.
        notified.as_mut().enable();
        if !self.is_asked() {
            notified.await;
        }
    }
}
