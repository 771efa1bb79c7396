//! The queue of frames for one peer.
//!
//! The queue is bounded in bytes, and rejects frames while there is no connection. A dead peer
//! therefore costs no memory, and senders learn at once that a frame will not be sent. The *cost*
//! of a frame is the bytes that it counts towards that bound: its length plus a fixed overhead.
//!
//! A sender writes a few short frames to the socket itself if no earlier frame is still being sent.
//! Otherwise it wakes the link's task.

use std::sync::{Mutex, MutexGuard};

use tokio::sync::Notify;

use crate::sync::lock;
use crate::transport::link::{Frame, FrameKind, Writer};

/// The queue rejects data frames once it holds this many bytes. That is two or three of the largest
/// entries, or a second of a fast network. The frame that crosses the limit is accepted, however
/// long it is.
pub const QUEUE_BYTES_MAX: usize = 64 << 20;

/// A sender writes queued frames itself up to this cost. A socket's buffer normally has that room.
const DIRECT_COST_MAX: usize = 64 << 10;

/// The frames that wait to be sent to one peer.
#[derive(Default)]
pub(crate) struct Outgoing {
    queue: Mutex<Queue>,
    /// Notified when there are frames to send.
    filled: Notify,
    /// Notified when the peer does not seem to receive this node's frames, so that the connection
    /// should be replaced.
    pub(super) must_redial: Notify,
}

#[derive(Default)]
struct Queue {
    /// Whether there is a connection. If not, the queue is empty.
    is_open: bool,
    /// In the order in which they were queued.
    frames: Vec<Frame>,
    /// Whether the link's task has been woken since it last took the frames.
    is_announced: bool,
    /// The cost of the queued frames and of those that are being sent.
    cost: usize,
    /// The total cost of all frames that have been sent or dropped, which wraps around. The frames
    /// that have not been sent yet occupy the positions from here to `position + cost`.
    position: usize,
    /// The connection's sending half, while its task waits for frames.
    writer: Option<Box<Writer>>,
}

impl Queue {
    /// Queues a frame. Returns false if it is rejected.
    fn push(&mut self, frame: Frame) -> bool {
        let cost = frame.cost();
        let cost_max = match frame.kind {
            // Dropping heartbeats would cause an election.
            FrameKind::Urgent | FrameKind::Routine | FrameKind::Control => 4 * QUEUE_BYTES_MAX,
            // A reply is never resent, and a client is waiting for it.
            FrameKind::Reply | FrameKind::Response => 2 * QUEUE_BYTES_MAX,
            // A flood of writes must not keep a right from being taken away.
            FrameKind::LongControl => 2 * QUEUE_BYTES_MAX,
            FrameKind::Data | FrameKind::Request => QUEUE_BYTES_MAX,
        };
        let may = self.is_open && self.cost < cost_max && frame.is_sendable();
        if may {
            self.cost += cost;
            self.frames.push(frame);
        }
        may
    }

    /// Tries to write the queued frames on this thread. Returns whether they have all left.
    fn write_now(&mut self) -> bool {
        // If `cost` exceeds that of the queued frames, the link's task is still sending earlier
        // frames, which these must not overtake.
        let is_next = self.cost <= DIRECT_COST_MAX
            && self.cost == self.frames.iter().map(Frame::cost).sum::<usize>();
        let Some(writer) = &mut self.writer else { return false };
        if !is_next {
            return false;
        }

        let has_left = writer.write_now(&mut self.frames);
        if has_left {
            self.release(self.cost);
        }
        has_left
    }

    fn release(&mut self, cost: usize) {
        assert!(cost <= self.cost, "only what was queued can leave");
        self.cost -= cost;
        self.position = self.position.wrapping_add(cost);
    }
}

impl Outgoing {
    /// Queues a frame. Returns false if it will certainly not be sent.
    pub(crate) fn push(&self, frame: Frame) -> bool {
        let mut queue = lock(&self.queue);
        let is_queued = queue.push(frame);
        self.send(queue);
        is_queued
    }

    /// Like [`push`](Self::push), but the frame may wait for the next `push` or `flush`.
    pub(crate) fn push_corked(&self, frame: Frame) -> bool {
        lock(&self.queue).push(frame)
    }

    /// Makes sure that the queued frames are sent.
    pub(crate) fn flush(&self) {
        self.send(lock(&self.queue));
    }

    fn send(&self, mut queue: MutexGuard<'_, Queue>) {
        if queue.frames.is_empty() || queue.is_announced || queue.write_now() {
            return;
        }

        queue.is_announced = true;
        drop(queue);
        self.filled.notify_one();
    }

    /// Waits until there are frames, or until a sender's direct write has left bytes unsent, and
    /// takes all frames. Dropping the future loses none.
    pub(crate) async fn take(&self) -> Vec<Frame> {
        loop {
            {
                let mut queue = lock(&self.queue);
                queue.is_announced = false;
                let has_unsent = queue.writer.as_ref().is_some_and(|writer| writer.has_unsent());
                if has_unsent || !queue.frames.is_empty() {
                    return std::mem::take(&mut queue.frames);
                }
            }
            self.filled.notified().await;
        }
    }

    /// Lets senders use the connection until [`reclaim`](Self::reclaim) or [`close`](Self::close).
    pub(crate) fn lend(&self, writer: Box<Writer>) {
        let previous = lock(&self.queue).writer.replace(writer);
        assert!(previous.is_none(), "two connections would reorder the frames of one queue");
    }

    /// Takes the writer back. Returns `None` if the queue has been closed.
    pub(crate) fn reclaim(&self) -> Option<Box<Writer>> {
        lock(&self.queue).writer.take()
    }

    /// Takes the queued urgent frames.
    pub(crate) fn take_urgent(&self) -> Vec<Frame> {
        lock(&self.queue).frames.extract_if(.., |frame| frame.kind.is_urgent()).collect()
    }

    /// Releases the cost of frames that have been sent.
    pub(crate) fn mark_sent(&self, cost: usize) {
        let mut queue = lock(&self.queue);
        // When a peer is removed or moves, the transport's thread closes its queue, which releases
        // the whole cost. The link's task may be finishing a write on another thread just then.
        if queue.is_open {
            queue.release(cost);
        }
    }

    /// Opens the queue for a new connection.
    pub(crate) fn open(&self) {
        let mut queue = lock(&self.queue);
        assert_eq!(queue.cost, 0, "frames of an earlier connection must not be sent again");
        queue.is_open = true;
    }

    /// Closes the queue and drops its frames. They would be out of date after a reconnection, and
    /// their senders handle the loss.
    pub(crate) fn close(&self) {
        let mut queue = lock(&self.queue);
        *queue = Queue { position: queue.position.wrapping_add(queue.cost), ..Queue::default() };
    }

    /// The position at which the queue's last frame ends.
    pub(crate) fn end(&self) -> usize {
        let queue = lock(&self.queue);
        queue.position.wrapping_add(queue.cost)
    }

    /// Whether any frame before `end` is still queued or being sent.
    pub(crate) fn is_sending(&self, end: usize) -> bool {
        self.send_queue().is_sending(end)
    }

    /// The position of the queue and its length, in bytes of cost.
    pub(crate) fn send_queue(&self) -> strandline_replication::group::SendQueue {
        let queue = lock(&self.queue);
        strandline_replication::group::SendQueue { position: queue.position, len: queue.cost }
    }

    /// Whether nothing is queued or being sent.
    pub(crate) fn is_drained(&self) -> bool {
        lock(&self.queue).cost == 0
    }

    /// Whether there is a connection.
    pub(crate) fn is_open(&self) -> bool {
        lock(&self.queue).is_open
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::FrameKind::{Data, Reply, Urgent};
    use super::*;
    use crate::transport::link::{BODY_LEN_MAX, FRAME_COST, URGENT_LEN_MAX};

    fn taken(outgoing: &Outgoing) -> Vec<Frame> {
        pollster::block_on(outgoing.take())
    }

    #[test]
    fn taken_frames_count_towards_the_bound_until_they_are_sent() {
        let outgoing = Outgoing::default();
        let frame = || Frame::new(Data, vec![0; QUEUE_BYTES_MAX / 4 - FRAME_COST]);
        assert!(!outgoing.push(frame()), "there is no connection");
        outgoing.open();
        for _ in 0..4 {
            assert!(outgoing.push(frame()));
        }
        let tiny = || Frame::new(Data, Vec::new());
        assert!(!outgoing.push(tiny()), "it is full");
        assert!(outgoing.push(Frame::new(Urgent, Vec::new())));
        assert_eq!(outgoing.take_urgent().len(), 1);
        outgoing.mark_sent(FRAME_COST);
        assert_eq!(taken(&outgoing).len(), 4);
        assert!(!outgoing.push(tiny()), "the taken frames have not been sent");
        outgoing.mark_sent(QUEUE_BYTES_MAX / 4);
        assert!(outgoing.push(tiny()) && !outgoing.is_drained());
        outgoing.close();
        assert!(outgoing.is_drained());
        assert!(!outgoing.is_open());
        outgoing.open();
        assert!(outgoing.push(frame()), "closing dropped the queued frames");
        assert_eq!(taken(&outgoing).len(), 1);
    }

    #[test]
    fn corked_frames_wake_the_sender_only_with_a_flush_or_another_frame() {
        let outgoing = Outgoing::default();
        outgoing.open();
        let frame = || Frame::new(Urgent, Vec::new());
        let mut context = Context::from_waker(Waker::noop());

        for is_flushed in [true, false, true] {
            let mut take = std::pin::pin!(outgoing.take());
            assert!(take.as_mut().poll(&mut context).is_pending());
            assert!(outgoing.push_corked(frame()) && outgoing.push_corked(frame()));
            assert!(take.as_mut().poll(&mut context).is_pending());

            if is_flushed {
                outgoing.flush();
            } else {
                assert!(outgoing.push(frame()));
            }
            let taken = take.poll(&mut context).map(|frames| frames.len());
            assert_eq!(taken, Poll::Ready(if is_flushed { 2 } else { 3 }));
        }
    }

    #[test]
    fn later_frames_do_not_make_an_earlier_one_look_unsent() {
        let outgoing = Outgoing::default();
        outgoing.open();
        assert!(outgoing.push(Frame::new(Data, Vec::new())));
        let end = outgoing.end();
        assert!(outgoing.push(Frame::new(Data, Vec::new())) && outgoing.is_sending(end));
        outgoing.mark_sent(FRAME_COST);
        assert!(!outgoing.is_sending(end) && outgoing.is_sending(outgoing.end()));
    }

    #[test]
    fn a_long_frame_may_cross_the_bound_and_an_oversized_one_is_rejected() {
        let outgoing = Outgoing::default();
        outgoing.open();
        assert!(!outgoing.push(Frame::new(Data, vec![0; BODY_LEN_MAX + 1])));
        assert!(!outgoing.push(Frame::new(Urgent, vec![0; URGENT_LEN_MAX + 1])));
        assert!(outgoing.push(Frame::new(Data, Vec::new())));
        assert!(outgoing.push(Frame::new(Reply, vec![0; BODY_LEN_MAX])));
        assert!(!outgoing.push(Frame::new(Data, Vec::new())));
    }

    #[test]
    fn a_write_may_finish_after_its_queue_was_closed() {
        let outgoing = Outgoing::default();
        outgoing.open();
        assert!(outgoing.push(Frame::new(FrameKind::Data, "entry")));
        let sending = pollster::block_on(outgoing.take());

        outgoing.close();
        outgoing.mark_sent(sending[0].cost());
        assert!(outgoing.is_drained());
    }
}
