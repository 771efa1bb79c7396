//! What waits to be sent to one other node.
//!
//! Bounded in bytes, and empty while there is no connection: a node that is gone costs nothing, and
//! what is sent to it is refused at once, so that whoever sends can do something else.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::transport::link::Frame;

/// Nothing more is queued for one node when so many bytes wait: two or three of the largest entries, or a second
/// of a fast network. The last frame may reach beyond, however long it is: nobody sends the answer to a forwarded write
/// again.
pub const QUEUE_BYTES_MAX: usize = 64 << 20;

/// The queue to one node.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    queue: Mutex<Queue>,
    /// Told when the queue is no longer empty.
    filled: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    /// Whether there is a connection. Invariant: the queue is empty if there is none.
    is_open: bool,
    /// In the order in which they leave.
    frames: Vec<Frame>,
    /// What they cost, together with those that were taken and have not left.
    cost: usize,
}

impl Queue {
    /// Queues a frame; false if it will surely not be sent.
    fn push(&mut self, frame: Frame) -> bool {
        let cost = frame.cost();
        let cost_max = match &frame {
            // They are short, and the leader is deposed if they do not come.
            frame if frame.is_urgent() => 4 * QUEUE_BYTES_MAX,
            // Who has handed a write on waits for the answer, and for nothing else here.
            Frame::Reply(_) => 2 * QUEUE_BYTES_MAX,
            _ => QUEUE_BYTES_MAX,
        };
        let may = self.is_open && self.cost < cost_max && frame.is_sendable();
        if may {
            self.cost += cost;
            self.frames.push(frame);
        }
        may
    }
}

impl Outgoing {
    /// Queues a frame; false if it will surely not be sent.
    pub(crate) fn push(&self, frame: Frame) -> bool {
        let mut queue = self.lock();
        let is_queued = queue.push(frame);
        let is_first = queue.frames.len() == 1;
        drop(queue);
        if is_queued && is_first {
            self.filled.notify_one();
        }
        is_queued
    }

    /// All that waits, as soon as there is something. Nothing is lost if the wait is given up.
    pub(crate) async fn take(&self) -> Vec<Frame> {
        loop {
            let frames = std::mem::take(&mut self.lock().frames);
            if !frames.is_empty() {
                return frames;
            }
            self.filled.notified().await;
        }
    }

    /// Those that wait now and may overtake others.
    pub(crate) fn take_urgent(&self) -> Vec<Frame> {
        self.lock().frames.extract_if(.., |frame| frame.is_urgent()).collect()
    }

    /// Frames of this cost that were taken have left.
    pub(crate) fn left(&self, cost: usize) {
        let mut queue = self.lock();
        assert!(cost <= queue.cost, "only what was queued can leave");
        queue.cost -= cost;
    }

    /// There is a connection. What `first` gives leaves before all that others send, and is asked for when they can
    /// begin to.
    pub(crate) fn open(&self, first: impl FnOnce() -> Option<Frame>) {
        let mut queue = self.lock();
        queue.is_open = true;
        if let Some(frame) = first() {
            queue.push(frame);
            self.filled.notify_one();
        }
    }

    /// There is none any more: what waits is dropped. It may be out of date when there is one again,
    /// and who sent it finds out in his own way what has become of it.
    pub(crate) fn close(&self) {
        *self.lock() = Queue::default();
    }

    /// Whether all that was queued has left, or has no connection to leave by.
    pub(crate) fn is_drained(&self) -> bool {
        self.lock().cost == 0
    }

    /// Whether there is a connection.
    pub(crate) fn is_open(&self) -> bool {
        self.lock().is_open
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::link::{BODY_LEN_MAX, FRAME_COST, URGENT_LEN_MAX};

    fn taken(outgoing: &Outgoing) -> Vec<Frame> {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(outgoing.take())
    }

    #[test]
    fn the_queue_is_bounded_until_what_was_taken_has_left() {
        let outgoing = Outgoing::default();
        let frame = || Frame::Data(vec![0; QUEUE_BYTES_MAX / 4 - FRAME_COST]);
        assert!(!outgoing.push(frame()), "there is no connection");
        outgoing.open(|| None);
        for _ in 0..4 {
            assert!(outgoing.push(frame()));
        }
        let tiny = || Frame::Data(Vec::new());
        assert!(!outgoing.push(tiny()), "it is full");
        assert!(outgoing.push(Frame::Urgent(Vec::new())));
        assert_eq!(outgoing.take_urgent().len(), 1);
        outgoing.left(FRAME_COST);
        assert_eq!(taken(&outgoing).len(), 4);
        assert!(!outgoing.push(tiny()), "what was taken has not left");
        outgoing.left(QUEUE_BYTES_MAX / 4);
        assert!(outgoing.push(tiny()) && !outgoing.is_drained());
        outgoing.close();
        assert!(outgoing.is_drained());
        assert!(!outgoing.is_open());
        outgoing.open(|| None);
        assert!(outgoing.push(frame()), "what waited has gone with the connection");
        assert_eq!(taken(&outgoing).len(), 1);
    }

    /// A node got a message of one that it did not know yet before the book that says who that is.
    #[test]
    fn nobody_is_faster_than_what_a_connection_begins_with() {
        let outgoing = Outgoing::default();
        let [addresses, message] = [Frame::Addresses(vec![1]), Frame::Data(vec![2])];
        std::thread::scope(|scope| {
            outgoing.open(|| {
                let (sends, begins) = std::sync::mpsc::channel();
                let (outgoing, message) = (&outgoing, message.clone());
                scope.spawn(move || {
                    sends.send(()).unwrap();
                    assert!(outgoing.push(message));
                });
                begins.recv().unwrap();
                Some(addresses.clone())
            });
        });
        assert_eq!(taken(&outgoing), [addresses, message]);
    }

    #[test]
    fn a_long_frame_goes_last_and_one_that_is_too_long_never() {
        let outgoing = Outgoing::default();
        outgoing.open(|| None);
        assert!(!outgoing.push(Frame::Data(vec![0; BODY_LEN_MAX + 1])));
        assert!(!outgoing.push(Frame::Urgent(vec![0; URGENT_LEN_MAX + 1])));
        assert!(outgoing.push(Frame::Data(Vec::new())));
        assert!(outgoing.push(Frame::Reply(vec![0; BODY_LEN_MAX])));
        assert!(!outgoing.push(Frame::Data(Vec::new())));
    }
}
