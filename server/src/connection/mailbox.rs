//! Carries the completions of writes from the group to an event loop.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use strandline_node::{Completion, CompletionSink};
use tokio::sync::Notify;

use crate::sync::lock;

/// The completions that wait for one event loop. One wake-up serves all of them.
#[derive(Debug, Default)]
pub struct Mailbox {
    queue: Mutex<Queue>,
    /// Wakes the event loop.
    pub notify: Notify,
    /// Whether the event loop must flush the group before it sleeps.
    needs_flush: AtomicBool,
    /// Whether a connection has submitted a write in this turn of the event loop.
    has_submitted: AtomicBool,
}

#[derive(Debug, Default)]
struct Queue {
    completions: Vec<Completion>,
    /// Whether the event loop is about to take the completions, and needs no wake-up.
    is_awake: bool,
}

impl Mailbox {
    /// Asks the event loop to flush the group before it sleeps.
    pub fn request_flush(&self) {
        self.needs_flush.store(true, Ordering::Release);
    }

    /// Returns whether a flush was requested, and clears the request.
    pub fn take_flush_request(&self) -> bool {
        // The load avoids a write to the cache line in the usual case.
        self.needs_flush.load(Ordering::Relaxed) && self.needs_flush.swap(false, Ordering::Acquire)
    }

    /// Notes that a connection has submitted a write, which the event loop must flush.
    pub fn note_submission(&self) {
        self.has_submitted.store(true, Ordering::Relaxed);
        self.request_flush();
    }

    /// Returns whether a write was submitted since the last call.
    pub fn take_submission(&self) -> bool {
        self.has_submitted.load(Ordering::Relaxed)
            && self.has_submitted.swap(false, Ordering::Relaxed)
    }

    /// Suppresses wake-ups until the next call of [`take`](Self::take).
    pub fn stay_awake(&self) {
        lock(&self.queue).is_awake = true;
    }

    /// Moves all completions to `into`.
    pub fn take(&self, into: &mut Vec<Completion>) {
        let mut queue = lock(&self.queue);
        queue.is_awake = false;
        into.append(&mut queue.completions);
    }
}

impl CompletionSink for Mailbox {
    fn push(&self, completion: Completion) -> bool {
        let mut queue = lock(&self.queue);
        queue.completions.push(completion);
        !queue.is_awake && queue.completions.len() == 1
    }

    fn wake(&self) {
        self.notify.notify_one();
    }
}
