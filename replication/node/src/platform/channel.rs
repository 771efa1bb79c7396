//! Channels on which a thread can block, with the methods and errors of Crossbeam's.
//!
//! In a simulation, all threads share one real thread, which must never block. A simulated receiver
//! therefore polls the same queue, and waits for a notification in virtual time.

use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel as real;
pub use crossbeam::channel::{RecvError, RecvTimeoutError, SendError, TryRecvError, TrySendError};
use tokio::sync::Notify;

use super::clock::Instant;
use super::simulation::installed;
use super::thread::{SIMULATED_TICK, sleep, wait_for};

/// The sending end.
#[derive(Debug)]
pub struct Sender<T> {
    queue: real::Sender<T>,
    /// Wakes the receivers, in a simulation.
    changed: Option<Arc<Notify>>,
}

/// The receiving end.
#[derive(Debug)]
pub struct Receiver<T> {
    queue: real::Receiver<T>,
    changed: Option<Arc<Notify>>,
}

/// Creates a channel that has room for `len` messages, and at least one.
pub fn bounded<T>(len: usize) -> (Sender<T>, Receiver<T>) {
    wrap(real::bounded(len.max(1)))
}

/// Creates a channel whose senders must limit its length themselves.
pub fn unbounded<T>() -> (Sender<T>, Receiver<T>) {
    wrap(real::unbounded())
}

fn wrap<T>((sender, receiver): (real::Sender<T>, real::Receiver<T>)) -> (Sender<T>, Receiver<T>) {
    let changed = installed().map(|_| Arc::default());
    (Sender { queue: sender, changed: changed.clone() }, Receiver { queue: receiver, changed })
}

impl<T> Sender<T> {
    /// Sends a message, after waiting for room.
    pub fn send(&self, mut message: T) -> Result<(), SendError<T>> {
        if self.changed.is_none() {
            return self.queue.send(message);
        }

        loop {
            match self.try_send(message) {
                Err(TrySendError::Full(returned)) => message = returned,
                sent => return sent.map_err(|error| SendError(error.into_inner())),
            }
            sleep(SIMULATED_TICK);
        }
    }

    /// Sends a message if there is room.
    pub fn try_send(&self, message: T) -> Result<(), TrySendError<T>> {
        self.queue.try_send(message).inspect(|()| self.notify())
    }

    fn notify(&self) {
        if let Some(changed) = &self.changed {
            changed.notify_waiters();
        }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { queue: self.queue.clone(), changed: self.changed.clone() }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        // This wakes the receivers before `queue` is dropped. That is safe, because no other
        // simulated thread runs until this one waits, so they will see the channel disconnected.
        self.notify();
    }
}

impl<T> Receiver<T> {
    /// Waits for a message.
    pub fn recv(&self) -> Result<T, RecvError> {
        match &self.changed {
            None => self.queue.recv(),
            Some(changed) => self.wait(changed, None).map_err(|_| RecvError),
        }
    }

    /// Waits for a message for at most `timeout`.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        match &self.changed {
            None => self.queue.recv_timeout(timeout),
            Some(changed) => self.wait(changed, Instant::now().checked_add(timeout)),
        }
    }

    /// Waits for a message until `deadline`.
    pub fn recv_deadline(&self, deadline: Instant) -> Result<T, RecvTimeoutError> {
        match &self.changed {
            None => self.queue.recv_deadline(deadline.into_std()),
            Some(changed) => self.wait(changed, Some(deadline)),
        }
    }

    /// Takes a message if one is waiting.
    pub fn try_recv(&self) -> Result<T, TryRecvError> {
        self.queue.try_recv()
    }

    /// Whether no message is waiting.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    fn wait(&self, changed: &Notify, deadline: Option<Instant>) -> Result<T, RecvTimeoutError> {
        loop {
            match self.queue.try_recv() {
                Ok(message) => return Ok(message),
                Err(TryRecvError::Disconnected) => return Err(RecvTimeoutError::Disconnected),
                Err(TryRecvError::Empty) if wait_for(changed, deadline) => {}
                Err(TryRecvError::Empty) => return Err(RecvTimeoutError::Timeout),
            }
        }
    }
}
