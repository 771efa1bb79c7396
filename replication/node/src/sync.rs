//! Helpers for locks, threads and deadlines.

use std::pin::{Pin, pin};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::thread::JoinHandle;

use futures_timer::Delay;

use crate::{Error, Result};

/// The locks of this crate protect plain values, which a panic cannot leave inconsistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn join<T>(thread: JoinHandle<T>) -> Result<T> {
    let name = thread.thread().name().unwrap_or("?").to_owned();
    thread.join().map_err(|_| Error::Panicked(name))
}

/// Runs `future` until it finishes or `deadline` passes. The future is polled first.
pub(crate) async fn until<T>(deadline: &mut Delay, future: impl Future<Output = T>) -> Option<T> {
    let mut future = pin!(future);
    std::future::poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Pin::new(&mut *deadline).poll(context).map(|()| None),
    })
    .await
}
