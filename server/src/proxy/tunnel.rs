//! Carries a [lane](super::lane) over the peer link to another node.
//!
//! Both ends of a tunnel are a pipe in memory with a task that pumps it. The bytes travel in
//! notifications, which arrive in order but can be lost. Each frame therefore says how many bytes
//! precede it, and a gap ends the tunnel, as does the end of the link. The lane repeats its
//! requests then, so the tunnel sends nothing twice.
//!
//! A sender stays at most [`WINDOW_LEN`] bytes ahead of the reader at the other end. A client that
//! reads slowly thus holds up neither the link nor other clients.
//!
//! See `docs/format/peer-protocol.md` for the encoding.

use std::collections::HashMap;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_node::platform::clock::{Instant, Randomness};
use strandline_node::{Node, NodeId, service};
use strandline_replication::cluster::Health;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval_at, sleep};

use super::lane::{LEAVING, Opening, farewell};
use crate::core::Core;
use crate::net::socket::{Pipe, Stream};
use crate::sync::lock;

/// The most bytes that one direction of a tunnel has on their way.
const WINDOW_LEN: u64 = 256 << 10;
/// The most bytes in one frame, and the size of the first read after a pause.
const FRAME_LEN_MAX: usize = 64 << 10;
const FRAME_LEN_MIN: usize = 4 << 10;
/// The most frames that wait for the task of one tunnel.
const FRAMES_MAX: usize = 4096;
/// A node accepts no further tunnels while it has this many.
const TUNNELS_MAX: usize = 1 << 16;

/// The interval at which a tunnel checks its peer.
const TICK: Duration = Duration::from_millis(500);
/// An empty frame is sent after this many ticks without a frame. It reveals a lost one.
const KEEPALIVE_TICKS: u32 = 4;
/// A tunnel ends after this many ticks in which nothing has arrived.
const SILENCE_TICKS_MAX: u32 = 20;
/// The pause before a frame is offered again to a link whose queue is full, and how often that is
/// done.
const FULL_PAUSE: Duration = Duration::from_millis(10);
const FULL_ATTEMPTS_MAX: u32 = 500;

/// The interval at which a node that is about to be removed checks for running requests.
const DEPARTURE_INTERVAL: Duration = Duration::from_millis(5);

const TOO_MANY: &str = "TRYAGAIN the leader serves too many clients of other nodes";

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Kind {
    /// Opens the tunnel.
    Open(Box<Opening>),
    /// Carries bytes. `offset` bytes were sent before them, and the sender has consumed `consumed`
    /// bytes of the other direction.
    Data { offset: u64, consumed: u64 },
    /// Ends the tunnel.
    Close,
}

/// The start of a notification, which the bytes of [`Kind::Data`] follow.
#[derive(Debug, Serialize, Deserialize)]
struct Head {
    tunnel: u64,
    kind: Kind,
}

fn encode(tunnel: u64, kind: Kind, bytes: &[u8]) -> Vec<u8> {
    let mut frame = postcard::to_stdvec(&Head { tunnel, kind }).expect("a head is plain data");
    frame.extend_from_slice(bytes);
    frame
}

/// A [`Kind::Data`] that has arrived.
#[derive(Debug)]
struct Frame {
    offset: u64,
    consumed: u64,
    bytes: Vec<u8>,
}

/// The open tunnels of a node, in both directions.
pub(crate) struct Tunnels {
    open: Mutex<HashMap<(NodeId, u64), mpsc::Sender<Frame>>>,
    /// The tunnels that peers have opened. [`TUNNELS_MAX`] bounds their number.
    arrived: mpsc::UnboundedSender<(Box<Opening>, Tunnel)>,
    arrivals: tokio::sync::Mutex<mpsc::UnboundedReceiver<(Box<Opening>, Tunnel)>>,
    /// Each batch that is being forwarded holds a clone.
    batches: Arc<()>,
}

impl fmt::Debug for Tunnels {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Tunnels").finish_non_exhaustive()
    }
}

impl Default for Tunnels {
    fn default() -> Self {
        let (arrived, arrivals) = mpsc::unbounded_channel();
        Self { open: Mutex::default(), arrived, arrivals: arrivals.into(), batches: Arc::default() }
    }
}

impl Tunnels {
    /// Starts to receive the frames of other nodes.
    pub(crate) fn attach(self: &Arc<Self>, core: &Arc<Core>, node: &Node) {
        let tunnels = Arc::downgrade(self);
        let core = Arc::downgrade(core);
        let departing = (tunnels.clone(), core.clone());
        node.serve(service::DEPARTURE, move |_, request| {
            depart(departing.0.clone(), departing.1.clone(), request == [1])
        });

        node.serve(service::LANES, move |peer, frame| {
            if let Some((tunnels, core)) = tunnels.upgrade().zip(core.upgrade()) {
                tunnels.receive(&core, peer, &frame);
            }
            std::future::ready(Ok(Vec::new()))
        });
    }

    /// Returns a guard that delays the removal of this node, which would end its tunnels.
    pub(super) fn delay_removal(&self) -> Arc<()> {
        self.batches.clone()
    }

    /// Waits for a tunnel that a peer has opened. The connection threads take turns.
    pub(crate) async fn accept(&self) -> (Box<Opening>, Tunnel) {
        self.arrivals.lock().await.recv().await.expect("the sender is never dropped")
    }

    /// Opens a tunnel to `peer`, and pumps it on this thread. Returns `None` if there is no link.
    pub(super) fn open(
        self: &Arc<Self>,
        core: &Core,
        peer: NodeId,
        opening: Opening,
    ) -> Option<Pipe> {
        let node = core.node()?;
        let tunnel = self.register(node, peer, Randomness::new().draw());
        let frame = encode(tunnel.id, Kind::Open(Box::new(opening)), &[]);
        if !node.notify(peer, service::LANES, frame) {
            return None;
        }

        let [near, far] = Pipe::pair();
        tokio::task::spawn_local(tunnel.pump(far));
        Some(near)
    }

    fn register(self: &Arc<Self>, node: &Node, peer: NodeId, id: u64) -> Tunnel {
        let (sender, frames) = mpsc::channel(FRAMES_MAX);
        lock(&self.open).insert((peer, id), sender);
        Tunnel {
            tunnels: Arc::downgrade(self),
            node: node.clone(),
            peer,
            id,
            frames,
            interruption: Box::pin(node.interruption(peer)),
            flow: Flow::default(),
        }
    }

    fn receive(self: &Arc<Self>, core: &Core, peer: NodeId, frame: &[u8]) {
        let Some(node) = core.node() else { return };
        let Ok((Head { tunnel: id, kind }, bytes)) = postcard::take_from_bytes(frame) else {
            return;
        };
        let answer = |kind, bytes| node.notify(peer, service::LANES, encode(id, kind, bytes));

        match kind {
            Kind::Open(opening) => {
                let is_full = lock(&self.open).len() >= TUNNELS_MAX;
                if is_full || core.shutdown.is_asked() {
                    let refusal = farewell(if is_full { TOO_MANY } else { LEAVING });
                    answer(Kind::Data { offset: 0, consumed: 0 }, &refusal);
                    answer(Kind::Close, &[]);
                    return;
                }
                let sent = self.arrived.send((opening, self.register(node, peer, id)));
                assert!(sent.is_ok(), "the receiver is never dropped");
            }
            Kind::Data { offset, consumed } => {
                let frame = Frame { offset, consumed, bytes: bytes.to_vec() };
                let sender = lock(&self.open).get(&(peer, id)).cloned();

                // An unknown tunnel is from before a restart, or its first frame was lost.
                if sender.is_none_or(|sender| sender.try_send(frame).is_err()) {
                    lock(&self.open).remove(&(peer, id));
                    answer(Kind::Close, &[]);
                }
            }
            Kind::Close => drop(lock(&self.open).remove(&(peer, id))),
        }
    }
}

/// Makes the proxy's clients leave, and waits for the requests that they have begun. Without
/// `is_leaving`, it lets them in again.
async fn depart(
    tunnels: Weak<Tunnels>,
    core: Weak<Core>,
    is_leaving: bool,
) -> Result<Vec<u8>, String> {
    core.upgrade().ok_or("the server has stopped")?.shutdown.expect_removal(is_leaving);

    while is_leaving
        && tunnels.upgrade().is_some_and(|tunnels| Arc::strong_count(&tunnels.batches) > 1)
    {
        sleep(DEPARTURE_INTERVAL).await;
    }
    Ok(Vec::new())
}

/// The positions in both directions of a tunnel, in bytes since its start.
#[derive(Debug, Default)]
struct Flow {
    sent: u64,
    /// The part of `sent` that the other end has consumed.
    confirmed: u64,
    received: u64,
    /// The part of `received` that this end has consumed, and the last value of it that was sent.
    consumed: u64,
    reported: u64,
    /// The ticks since a frame was sent, and since one was received.
    quiet_ticks: u32,
    silent_ticks: u32,
}

impl Flow {
    fn has_room(&self) -> bool {
        self.sent - self.confirmed + FRAME_LEN_MAX as u64 <= WINDOW_LEN
    }

    /// Returns whether the other end may be waiting for room.
    fn must_report(&self) -> bool {
        self.consumed - self.reported >= WINDOW_LEN / 4
    }

    /// Returns the kind of the next frame, which has `len` bytes.
    fn send(&mut self, len: usize) -> Kind {
        let offset = self.sent;
        self.sent += len as u64;
        self.reported = self.consumed;
        self.quiet_ticks = 0;
        Kind::Data { offset, consumed: self.consumed }
    }

    /// Counts a frame. Returns false if an earlier one was lost, or if it breaks the protocol.
    fn receive(&mut self, frame: &Frame) -> bool {
        let end = self.received + frame.bytes.len() as u64;
        let is_valid = frame.offset == self.received
            && end - self.consumed <= WINDOW_LEN
            && (self.confirmed..=self.sent).contains(&frame.consumed);
        if is_valid {
            self.received = end;
            self.confirmed = frame.consumed;
            self.silent_ticks = 0;
        }
        is_valid
    }
}

/// One end of a tunnel. Dropping it closes the other end too.
pub(crate) struct Tunnel {
    tunnels: Weak<Tunnels>,
    node: Node,
    peer: NodeId,
    id: u64,
    frames: mpsc::Receiver<Frame>,
    /// Ends when the link to the peer does.
    interruption: Pin<Box<dyn Future<Output = ()> + Send>>,
    flow: Flow,
}

impl Tunnel {
    /// Returns the node at the other end.
    pub(crate) fn peer(&self) -> NodeId {
        self.peer
    }

    /// Moves bytes between `pipe` and the other end, until either of them closes.
    pub(crate) async fn pump(mut self, pipe: Pipe) {
        let (mut reader, mut writer) = tokio::io::split(Stream::Pipe(pipe));
        let mut incoming = Vec::new();
        let mut outgoing = Vec::with_capacity(FRAME_LEN_MIN);
        // Ticks that a frozen process has missed say nothing about its peer.
        let mut ticks = interval_at(Instant::now() + TICK, TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let mut must_send = false;
            tokio::select! {
                biased;
                frame = self.frames.recv() => match frame.filter(|frame| self.flow.receive(frame)) {
                    Some(frame) => incoming.extend_from_slice(&frame.bytes),
                    None => break,
                },
                written = writer.write(&incoming), if !incoming.is_empty() => {
                    // The last bytes of an end that has closed must still be read.
                    let len = written.unwrap_or(incoming.len());
                    incoming.drain(..len);
                    self.flow.consumed += len as u64;
                    must_send = self.flow.must_report();
                }
                () = &mut self.interruption => break,
                read = reader.read_buf(&mut outgoing), if self.flow.has_room() => match read {
                    Ok(1..) => must_send = true,
                    _ => return,
                },
                _ = ticks.tick() => {
                    if !self.tick() {
                        break;
                    }
                    must_send = self.flow.quiet_ticks >= KEEPALIVE_TICKS;
                    incoming.shrink_to(FRAME_LEN_MIN);
                    outgoing.shrink_to(FRAME_LEN_MIN);
                }
            }

            if must_send && !self.send(&outgoing).await {
                break;
            }
            if outgoing.len() == outgoing.capacity() {
                outgoing = Vec::with_capacity(FRAME_LEN_MAX);
            }
            outgoing.clear();
        }

        // These can be the last replies. An end that writes instead of reading must not get stuck.
        let mut sink = tokio::io::sink();
        tokio::select! {
            biased;
            _ = writer.write_all(&incoming) => {}
            _ = tokio::io::copy(&mut reader, &mut sink) => {}
        }
    }

    /// Counts a tick, and returns whether the peer still seems to be running.
    fn tick(&mut self) -> bool {
        self.flow.quiet_ticks += 1;
        self.flow.silent_ticks += 1;
        self.flow.silent_ticks < SILENCE_TICKS_MAX
            && self.node.liveness().health(self.peer) != Health::Down
    }

    /// Sends a frame. Returns false if the link has ended or stays full.
    async fn send(&mut self, bytes: &[u8]) -> bool {
        let kind = self.flow.send(bytes.len());
        for _ in 0..FULL_ATTEMPTS_MAX {
            if self.node.notify(self.peer, service::LANES, encode(self.id, kind.clone(), bytes)) {
                return true;
            }
            tokio::select! {
                () = &mut self.interruption => return false,
                () = sleep(FULL_PAUSE) => {}
            }
        }
        false
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        let Some(tunnels) = self.tunnels.upgrade() else { return };
        if lock(&tunnels.open).remove(&(self.peer, self.id)).is_some() {
            self.node.notify(self.peer, service::LANES, encode(self.id, Kind::Close, &[]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_have_a_fixed_encoding() {
        assert_eq!(
            encode(7, Kind::Data { offset: 300, consumed: 2 }, b"x"),
            b"\x07\x01\xac\x02\x02x"
        );
        assert_eq!(encode(7, Kind::Close, &[]), b"\x07\x02");
    }

    #[test]
    fn a_lost_frame_and_a_peer_that_ignores_the_window_end_the_tunnel() {
        let frame = |offset, consumed, len| Frame { offset, consumed, bytes: vec![0; len] };
        let mut flow = Flow::default();
        assert!(flow.receive(&frame(0, 0, 10)));
        assert!(!flow.receive(&frame(20, 0, 0)), "a keepalive reveals the gap");
        assert!(!flow.receive(&frame(10, 1, 0)), "nothing has been sent");
        assert!(!flow.receive(&frame(10, 0, 256 << 10)));

        while flow.has_room() {
            flow.send(FRAME_LEN_MAX);
        }
        assert_eq!(flow.sent, WINDOW_LEN);
        assert!(flow.receive(&frame(10, WINDOW_LEN / 4, 0)) && flow.has_room());
    }
}
