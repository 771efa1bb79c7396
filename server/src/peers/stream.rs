//! A numbered stream of messages between two nodes, in both directions.
//!
//! The messages travel in notifications, which arrive in order but can be lost. Each [`Frame`]
//! therefore says how many bytes precede it, and an idle stream sends empty frames. A gap ends the
//! stream, so a receiver gets every message up to some point, and learns that there are no more.
//!
//! A frame also says how much of the other direction has been consumed, and a sender waits while it
//! is more than a window ahead. A slow receiver thus holds up neither the link nor other streams.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strandline_node::platform::clock::Randomness;
use strandline_node::{Node, NodeId};
use tokio::time::sleep;

use super::{Bytes, Request, Service, call, notify, requests, serve};
use crate::sync::{Watched, lock};

/// A node accepts no further streams while it has this many.
const STREAMS_MAX: usize = 1 << 17;
/// A message counts this many bytes beyond its length, so a window also bounds the short ones.
const MESSAGE_COST: u64 = 64;

/// The interval at which a stream checks that frames flow.
const TICK: Duration = Duration::from_secs(1);
/// An empty frame is sent after this many ticks without a frame. It reveals a lost one.
const KEEPALIVE_TICKS: u32 = 2;
/// A stream ends after this many ticks in which nothing has arrived.
const SILENCE_TICKS_MAX: u32 = 10;
/// The pause before a message is offered again to a link that is full or down, and how often that
/// is done.
const FULL_PAUSE: Duration = Duration::from_millis(10);
const FULL_ATTEMPTS_MAX: u32 = 500;

/// Tells a node what a new stream is for.
pub(crate) trait Purpose: Serialize + DeserializeOwned + 'static {
    const SERVICE: Service;
    /// [`Stream::send`] returns once at most this many bytes have not been consumed.
    const WINDOW_LEN: u64 = 0;
    /// Whether the stream continues on a new connection. It must have no window, because it repeats
    /// its one unconfirmed message in place of an empty frame.
    const OUTLASTS_LINK: bool = false;
}

/// Opens a stream, and asks whether it has been accepted. The ids of the two ends differ in the
/// lowest bit, because both can be on one node. Every request has the id of its receiver.
#[derive(Serialize, Deserialize)]
struct Open<P> {
    id: u64,
    purpose: P,
}

impl<P: Purpose> Request for Open<P> {
    const SERVICE: Service = P::SERVICE;
    type Response = bool;
}

requests! {
    /// Follows `offset` bytes. Its sender has `consumed` this many bytes of the other direction.
    struct Frame { id: u64, offset: u64, consumed: u64, message: Option<Bytes> } -> ();
    /// Ends a stream.
    struct Close { id: u64 } -> ();
}

fn cost_of(message: &[u8]) -> u64 {
    message.len() as u64 + MESSAGE_COST
}

/// The state of one end. Positions are in bytes since the start.
#[derive(Debug, Default)]
struct Flow {
    window_len: u64,
    sent: u64,
    /// The part of `sent` that the other end has consumed.
    confirmed: u64,
    /// A copy of the message after `confirmed`, if the stream outlasts its link.
    unconfirmed: Option<Vec<u8>>,
    received: u64,
    /// The messages between `taken` and `received`.
    queue: VecDeque<Vec<u8>>,
    taken: u64,
    /// The part of `taken` that has been dealt with, and the last value of it that was sent.
    consumed: u64,
    reported: u64,
    /// The ticks since a frame was sent, and since one was received.
    quiet_ticks: u32,
    silent_ticks: u32,
    has_ended: bool,
}

impl Flow {
    fn has_room(&self) -> bool {
        self.sent - self.confirmed <= self.window_len
    }

    /// Returns whether the other end may be waiting for room.
    fn must_report(&self) -> bool {
        self.consumed - self.reported > self.window_len / 4
    }

    /// Takes a frame. The stream ends if an earlier one was lost, or if it breaks the protocol.
    fn receive(&mut self, mut frame: Frame) {
        // A repetition of the last message counts as an empty frame.
        let last_len = self.received.checked_sub(frame.offset);
        if frame.message.take_if(|message| Some(cost_of(&message.0)) == last_len).is_some() {
            frame.offset = self.received;
        }

        let fits = frame.message.is_none() || self.received - self.reported <= self.window_len;
        let is_possible = (self.confirmed..=self.sent).contains(&frame.consumed);
        self.has_ended |= frame.offset != self.received || !fits || !is_possible;
        if self.has_ended {
            return;
        }

        self.confirmed = frame.consumed;
        if self.confirmed == self.sent {
            self.unconfirmed = None;
        }

        self.silent_ticks = 0;
        if let Some(Bytes(message)) = frame.message {
            self.received += cost_of(&message);
            self.queue.push_back(message);
        }
    }
}

/// The open streams of a node.
#[derive(Debug, Default)]
pub(crate) struct Streams(Mutex<BTreeMap<(NodeId, u64), Weak<Endpoint>>>);

impl Streams {
    /// Starts to receive the frames of other nodes.
    pub(crate) fn attach(self: &Arc<Self>, node: &Node) {
        let own = node.clone();
        serve(node, self, move |streams, peer, frame: Frame| match streams.get(peer, frame.id) {
            Some(endpoint) => endpoint.flow.update(|flow| flow.receive(frame)),
            // The stream is from before a restart, or its first or last request was lost.
            None => _ = notify(&own, peer, &Close { id: frame.id ^ 1 }),
        });
        serve(node, self, |streams, peer, Close { id }| {
            if let Some(endpoint) = streams.get(peer, id) {
                endpoint.end();
            }
        });
    }

    /// Accepts the streams of one purpose while `state` exists. `handler` returns the task that
    /// serves a stream, or `None` to refuse it.
    pub(crate) fn accept<S: Send + Sync + 'static, P: Purpose, F>(
        self: &Arc<Self>,
        node: &Node,
        state: &Arc<S>,
        handler: impl Fn(&Arc<S>, Stream, P) -> Option<F> + Send + Sync + 'static,
    ) where
        F: Future + Send + 'static,
    {
        let streams = self.clone();
        let own = node.clone();
        serve(node, state, move |state, peer, Open { id, purpose }| {
            if streams.count() >= STREAMS_MAX {
                return false;
            }

            let stream = streams.register::<P>(&own, peer, id);
            let Some(task) = handler(state, stream, purpose) else { return false };
            own.spawn(async move { _ = task.await });
            true
        });
    }

    /// Opens a stream, and waits until `peer` has accepted it.
    pub(crate) async fn open<P: Purpose>(
        self: &Arc<Self>,
        node: &Node,
        peer: NodeId,
        purpose: P,
    ) -> Option<Stream> {
        let id = Randomness::new().draw();
        let stream = self.register::<P>(node, peer, id ^ 1);
        call(node, peer, &Open { id, purpose }).await.ok()?.then_some(stream)
    }

    /// Like [`open`](Self::open), but saves the round trip. A refusal ends the stream later.
    pub(crate) fn open_at_once<P: Purpose>(
        self: &Arc<Self>,
        node: &Node,
        peer: NodeId,
        purpose: P,
    ) -> Option<Stream> {
        let id = Randomness::new().draw();
        let stream = self.register::<P>(node, peer, id ^ 1);
        notify(node, peer, &Open { id, purpose }).then_some(stream)
    }

    pub(crate) fn count(&self) -> usize {
        lock(&self.0).len()
    }

    fn get(&self, peer: NodeId, id: u64) -> Option<Arc<Endpoint>> {
        lock(&self.0).get(&(peer, id))?.upgrade()
    }

    fn register<P: Purpose>(self: &Arc<Self>, node: &Node, peer: NodeId, id: u64) -> Stream {
        const { assert!(!P::OUTLASTS_LINK || P::WINDOW_LEN == 0) };
        let flow = Watched::new(Flow { window_len: P::WINDOW_LEN, ..Flow::default() });
        let endpoint = Arc::new(Endpoint {
            node: node.clone(),
            peer,
            id,
            outlasts_link: P::OUTLASTS_LINK,
            flow,
        });
        lock(&self.0).insert((peer, id), Arc::downgrade(&endpoint));

        node.spawn(supervise(Arc::downgrade(&endpoint), node.interruption(peer), P::OUTLASTS_LINK));
        Stream { streams: self.clone(), endpoint }
    }
}

/// Keeps a stream alive, and ends it when its peer or its link is gone.
async fn supervise(
    endpoint: Weak<Endpoint>,
    interruption: impl Future<Output = ()>,
    outlasts_link: bool,
) {
    // Ticks are counted, because the time that this process was frozen says nothing about its peer.
    let silence = async {
        sleep(TICK).await;
        while endpoint.upgrade().is_some_and(|endpoint| endpoint.tick()) {
            sleep(TICK).await;
        }
    };
    tokio::select! {
        biased;
        () = interruption, if !outlasts_link => {}
        () = silence => {}
    }

    if let Some(endpoint) = endpoint.upgrade() {
        endpoint.end();
    }
}

/// The part of a [`Stream`] that the node's own tasks use too.
#[derive(Debug)]
struct Endpoint {
    node: Node,
    peer: NodeId,
    id: u64,
    outlasts_link: bool,
    flow: Watched<Flow>,
}

impl Endpoint {
    /// Sends a frame, and gives its message back if the link does not take it. The lock on `flow`
    /// keeps the frames in order.
    fn transmit(&self, flow: &mut Flow, message: Option<Bytes>) -> Option<Bytes> {
        let is_new = message.is_some();
        let (offset, message) = match &flow.unconfirmed {
            Some(copy) if !is_new => (flow.confirmed, Some(Bytes(copy.clone()))),
            _ => (flow.sent, message),
        };

        let frame = Frame { id: self.id ^ 1, offset, consumed: flow.consumed, message };
        if flow.has_ended || !notify(&self.node, self.peer, &frame) {
            return frame.message;
        }

        if is_new && let Some(Bytes(message)) = frame.message {
            flow.sent += cost_of(&message);
            flow.unconfirmed = self.outlasts_link.then_some(message);
        }
        flow.reported = flow.consumed;
        flow.quiet_ticks = 0;
        None
    }

    /// Counts a tick, and returns whether the stream continues.
    fn tick(&self) -> bool {
        let mut flow = self.flow.lock();
        flow.quiet_ticks += 1;
        flow.silent_ticks += 1;
        if flow.quiet_ticks >= KEEPALIVE_TICKS || flow.must_report() {
            self.transmit(&mut flow, None);
        }
        flow.silent_ticks < SILENCE_TICKS_MAX
    }

    /// Notes that the messages which have been taken are dealt with.
    fn consume(&self) {
        let mut flow = self.flow.lock();
        flow.consumed = flow.taken;
        if flow.must_report() {
            self.transmit(&mut flow, None);
        }
    }

    fn end(&self) {
        self.flow.update(|flow| flow.has_ended = true);
    }
}

/// One end of a stream. Dropping it ends the other one too.
#[derive(Debug)]
pub(crate) struct Stream {
    streams: Arc<Streams>,
    endpoint: Arc<Endpoint>,
}

impl Stream {
    /// Returns the node at the other end.
    pub(crate) fn peer(&self) -> NodeId {
        self.endpoint.peer
    }

    /// Sends a message, and waits until the window has room again. Without a window, the other end
    /// has then consumed it. Returns `None` if the stream has ended.
    pub(crate) async fn send(&self, message: Vec<u8>) -> Option<()> {
        let flow = &self.endpoint.flow;
        let mut unsent = Some(Bytes(message));
        for _ in 0..FULL_ATTEMPTS_MAX {
            unsent = self.endpoint.transmit(&mut flow.lock(), unsent);
            if unsent.is_none() || flow.lock().has_ended {
                flow.until(|flow| flow.has_room() || flow.has_ended).await;
                return (!flow.lock().has_ended).then_some(());
            }
            sleep(FULL_PAUSE).await;
        }

        self.end();
        None
    }

    /// Counts the previous message as consumed, and waits for the next. Returns `None` after the
    /// last one.
    pub(crate) async fn receive(&self) -> Option<Vec<u8>> {
        self.endpoint.consume();
        self.endpoint.flow.until(|flow| !flow.queue.is_empty() || flow.has_ended).await;

        let mut flow = self.endpoint.flow.lock();
        let message = flow.queue.pop_front()?;
        flow.taken += cost_of(&message);
        Some(message)
    }

    /// Waits for `work`, unless the stream ends first.
    pub(crate) async fn while_open<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.endpoint.flow.until(|flow| flow.has_ended) => None,
            result = work => Some(result),
        }
    }

    /// Gives the peer up. The messages that have arrived can still be received.
    pub(crate) fn end(&self) {
        self.endpoint.end();
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let Endpoint { node, peer, id, .. } = &*self.endpoint;
        lock(&self.streams.0).remove(&(*peer, *id));
        notify(node, *peer, &Close { id: id ^ 1 });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::{Json, encode};

    fn frame(offset: u64, consumed: u64, len: Option<usize>) -> Frame {
        Frame { id: 7, offset, consumed, message: len.map(|len| Bytes(vec![b'x'; len])) }
    }

    #[test]
    fn frames_have_a_fixed_encoding() {
        assert_eq!(encode(&Open { id: 7, purpose: Json([1]) }), b"\x07\x03[1]");
        assert_eq!(encode(&frame(300, 2, Some(1))), b"\x07\xac\x02\x02\x01\x01x");
        assert_eq!(encode(&frame(3, 2, None)), b"\x07\x03\x02\0");
    }

    #[test]
    fn a_lost_frame_and_a_peer_that_ignores_the_window_end_the_stream() {
        for (case, window_len, second, has_ended, queued) in [
            ("the next message", 74, frame(74, 0, Some(1)), false, 2),
            ("a keepalive in a full window", 0, frame(74, 0, None), false, 1),
            ("the same message again", 0, frame(0, 0, Some(10)), false, 1),
            ("a message in a full window", 73, frame(74, 0, Some(0)), true, 1),
            ("a message after a gap", 999, frame(138, 0, Some(1)), true, 1),
            ("a keepalive after a gap", 999, frame(138, 0, None), true, 1),
            ("a confirmation of unsent bytes", 999, frame(74, 1, None), true, 1),
        ] {
            let mut flow = Flow { window_len, ..Flow::default() };
            flow.receive(frame(0, 0, Some(10)));
            flow.receive(second);
            assert_eq!((flow.has_ended, flow.queue.len()), (has_ended, queued), "{case}");
        }
    }
}
