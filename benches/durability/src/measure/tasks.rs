//! Polls the operations that one thread has in flight.
//!
//! Each operation has a slot, whose waker sends the number of that slot to the thread. A blocking
//! operation is a future that is ready at its first poll, so it needs one slot and no waker.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

/// Up to a fixed number of futures, each with a label of type `L`.
pub(super) struct Tasks<F, L> {
    slots: Vec<Slot<F, L>>,
    free: Vec<usize>,
    woken: Receiver<usize>,
}

struct Slot<F, L> {
    future: Pin<Box<Option<F>>>,
    label: L,
    waker: Waker,
}

struct SlotWaker {
    slot: usize,
    woken: Sender<usize>,
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        // The thread may have ended.
        let _ = self.woken.send(self.slot);
    }
}

impl<F: Future, L: Copy + Default> Tasks<F, L> {
    pub(super) fn new(capacity: usize) -> Self {
        let (sender, woken) = mpsc::channel();
        let slot = |slot| Slot {
            future: Box::pin(None),
            label: L::default(),
            waker: Arc::new(SlotWaker { slot, woken: sender.clone() }).into(),
        };
        Tasks { slots: (0..capacity).map(slot).collect(), free: (0..capacity).collect(), woken }
    }

    pub(super) fn has_room(&self) -> bool {
        !self.free.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.free.len() == self.slots.len()
    }

    /// Adds a future and polls it. Returns its output if it is ready.
    pub(super) fn start(&mut self, label: L, future: F) -> Option<(L, F::Output)> {
        let number = self.free.pop().expect("the caller has checked for room");
        self.slots[number].label = label;
        self.slots[number].future.set(Some(future));
        self.poll(number)
    }

    /// Waits up to `time` for a slot to be woken, and returns its number.
    pub(super) fn next_woken(&self, time: Duration) -> Option<usize> {
        if time.is_zero() { self.woken.try_recv().ok() } else { self.woken.recv_timeout(time).ok() }
    }

    /// Returns the output of the future in a slot, if there is one and it is ready.
    pub(super) fn poll(&mut self, number: usize) -> Option<(L, F::Output)> {
        let Slot { future, label, waker } = &mut self.slots[number];
        let polled = future.as_mut().as_pin_mut()?.poll(&mut Context::from_waker(waker));
        let Poll::Ready(output) = polled else { return None };

        future.set(None);
        self.free.push(number);
        Some((*label, output))
    }
}
