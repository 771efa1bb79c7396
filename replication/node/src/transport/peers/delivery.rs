//! Passes the frames of one connection to the inbox, without holding up its heartbeats.
//!
//! Reassembling and decoding a frame of 100 MiB takes longer than an election timeout on a busy
//! machine. A long frame is therefore delivered on one of the runtime's blocking threads. Urgent
//! frames overtake it, as they do at the sender, and all others wait behind it.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use crate::platform::task;
use crate::sync::lock;
use crate::transport::Frame;

/// Further frames are dropped while this many bytes wait, as a full mailbox would drop them.
const WAITING_LEN_MAX: usize = 256 << 20;

/// Delivers the frames of one connection to a callback.
///
/// Waiting frames are still delivered after the caller drops this, because they can include the
/// last replies of a node that has stopped. The callback is dropped after its last call, so it can
/// own a guard that reports the end of the connection.
pub(super) struct Delivery {
    deliver: Box<dyn Fn(Frame) + Send + Sync>,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    frames: VecDeque<Frame>,
    len: usize,
    /// Whether a blocking thread is working through `frames`.
    is_draining: bool,
}

impl Delivery {
    pub(super) fn new(deliver: impl Fn(Frame) + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { deliver: Box::new(deliver), waiting: Mutex::default() })
    }

    /// Delivers a frame, now or later. It must be called on a runtime.
    pub(super) fn push(self: &Arc<Self>, frame: Frame) {
        let mut waiting = lock(&self.waiting);
        assert!(waiting.is_draining || waiting.len == 0, "no thread delivers the waiting frames");
        // Only a frame of several megabytes arrives with `leading` buffers.
        let is_next = !waiting.is_draining && frame.leading().is_empty();
        if is_next || frame.kind.is_urgent() {
            drop(waiting);
            return (self.deliver)(frame);
        }
        if waiting.len >= WAITING_LEN_MAX {
            return;
        }

        waiting.len += frame.cost();
        waiting.frames.push_back(frame);
        if !std::mem::replace(&mut waiting.is_draining, true) {
            let shared = self.clone();
            task::spawn_blocking(move || shared.drain());
        }
    }

    fn drain(&self) {
        while let Some(frame) = self.next() {
            (self.deliver)(frame.into_contiguous());
        }
    }

    fn next(&self) -> Option<Frame> {
        let mut waiting = lock(&self.waiting);
        let frame = waiting.frames.pop_front();
        waiting.len -= frame.as_ref().map_or(0, Frame::cost);
        // The flag stays set while the last frame is delivered, so that no new one overtakes it.
        waiting.is_draining = frame.is_some();
        frame
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::transport::FrameKind::{Data, Urgent};

    #[tokio::test]
    async fn the_frames_behind_a_long_frame_are_delivered_after_the_connection_has_ended() {
        let (report, reports) = mpsc::channel();
        let (resume, resumed) = mpsc::channel::<()>();
        let resumed = Mutex::new(resumed);
        let delivery = Delivery::new(move |_| {
            report.send("began").unwrap();
            lock(&resumed).recv().unwrap();
            report.send("delivered").unwrap();
        });

        delivery.push(Frame::of_buffers(Data, vec![b"long ".into()], b"frame".into()));
        delivery.push(Frame::new(Data, "last"));
        assert_eq!(reports.recv(), Ok("began"));
        drop(delivery);
        resume.send(()).unwrap();
        resume.send(()).unwrap();

        // The channel closes when the callback is dropped.
        assert_eq!(Vec::from_iter(reports), ["delivered", "began", "delivered"]);
    }

    #[tokio::test]
    async fn only_urgent_frames_overtake_a_long_frame_that_is_being_decoded() {
        let (delivered, bodies) = mpsc::channel();
        let (resume, resumed) = mpsc::channel();
        let resumed = Mutex::new(resumed);
        let delivery = Delivery::new(move |frame: Frame| {
            if frame.body == b"long frame" {
                lock(&resumed).recv().unwrap()
            }
            delivered.send(String::from_utf8(frame.body).unwrap()).unwrap();
        });

        delivery.push(Frame::of_buffers(Data, vec![b"long ".into()], b"frame".into()));
        delivery.push(Frame::new(Data, "append"));
        delivery.push(Frame::new(Urgent, "heartbeat"));
        resume.send(()).unwrap();

        assert_eq!(Vec::from_iter(bodies.iter().take(3)), ["heartbeat", "long frame", "append"]);
    }
}
