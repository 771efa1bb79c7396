//! The request to shut down, made by a signal, by `SHUTDOWN` or by a test.
//!
//! The listeners stop accepting first. Each connection then answers the requests that it has begun,
//! withdraws a blocked one, and closes. Finally the store closes, which makes everything durable.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use strandline_node::platform::clock;
use tokio::sync::Notify;

/// A removal that has been announced is expected for this long. After that, it has failed.
const REMOVAL_EXPECTED_US: u64 = 10_000_000;

/// A flag that tasks can wait for.
#[derive(Debug, Default)]
pub struct Shutdown {
    asked: AtomicBool,
    /// Whether the node should reopen after it has stopped.
    restart: AtomicBool,
    /// Whether the node was removed from its cluster while it was running.
    removed: AtomicBool,
    /// The time of the steady clock until which that is expected, in microseconds, or 0.
    removal_expected_until_us: AtomicU64,
    /// Whether the node has been unable to serve for so long that it sends waiting clients away.
    letting_go: AtomicBool,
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

    /// Records that the node is about to be removed from its cluster, or that it stays after all.
    pub fn expect_removal(&self, is_expected: bool) {
        let until_us = if is_expected { clock::steady_us() + REMOVAL_EXPECTED_US } else { 0 };
        self.removal_expected_until_us.store(until_us, Ordering::Release);
        self.notify.notify_waiters();
    }

    /// Returns whether the node has been removed from its cluster, or is about to be.
    pub fn is_removed(&self) -> bool {
        let until_us = self.removal_expected_until_us.load(Ordering::Acquire);
        self.removed.load(Ordering::Acquire) || until_us != 0 && clock::steady_us() < until_us
    }

    /// Starts or stops sending waiting clients away. Returns whether that is a change.
    pub(crate) fn set_letting_go(&self, lets_go: bool) -> bool {
        let is_change = self.letting_go.swap(lets_go, Ordering::AcqRel) != lets_go;
        if is_change {
            self.notify.notify_waiters();
        }
        is_change
    }

    /// Returns whether the node cannot serve, and so sends waiting clients away until it recovers.
    pub(crate) fn is_letting_go(&self) -> bool {
        self.letting_go.load(Ordering::Acquire)
    }

    /// Returns whether waiting clients must leave: the node is stopping, has been removed, or
    /// cannot serve.
    pub fn is_leaving(&self) -> bool {
        self.is_asked() || self.is_removed() || self.is_letting_go()
    }

    /// Waits until a shutdown or restart is requested.
    pub async fn asked(&self) {
        self.wait_until(Self::is_asked).await;
    }

    /// Waits until [`is_leaving`](Self::is_leaving) holds.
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
