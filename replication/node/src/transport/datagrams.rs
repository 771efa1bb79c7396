//! Encrypted UDP datagrams between nodes, which carry the heartbeats of the failure detector.
//! `Peers` owns the socket and supplies the keys. See `docs/format/peer-protocol.md`.
//!
//! ```text
//! 0       4        12        20
//! +-------+--------+---------+------------+-----+
//! | magic | sender | counter | ciphertext | tag |
//! +-------+--------+---------+------------+-----+
//! ```
//!
//! A node sends datagrams to a peer only while its TCP connection to that peer is open, under a key
//! from that connection's handshake. The key is therefore specific to the two nodes, the direction
//! and the lifetime of both processes, and a counter is enough to detect a replay. The sender
//! selects the key and the counter is the nonce, so neither can be changed. A datagram that fails
//! any check is counted and has no other effect.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;

use strandline_replication::cluster::DATAGRAM_PAYLOAD_MAX;
use strandline_replication::group::NodeId;

use super::noise::{Nonce, Session, TAG_LEN};
use crate::platform::net::UdpSocket;
use crate::sync::lock;

const MAGIC: [u8; 4] = *b"SLD2";
const SENDER: usize = 4;
const COUNTER: usize = SENDER + 8;
const HEADER_LEN: usize = COUNTER + 8;

/// The longest datagram. It fits the smallest packet that IPv6 must carry without fragments.
const DATAGRAM_LEN_MAX: usize = HEADER_LEN + DATAGRAM_PAYLOAD_MAX + TAG_LEN;

/// A datagram is rejected if one with a counter this much higher has arrived before it.
const WINDOW: usize = 1024;

/// The datagrams that a node has handled since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DatagramStats {
    /// Handed to the network.
    pub sent: u64,
    /// Received and accepted.
    pub received: u64,
    /// Rejected because of their length or their first bytes.
    pub malformed: u64,
    /// Rejected because their tag does not match the sender's current key. A few are normal when a
    /// node has just restarted or reconnected.
    pub forged: u64,
    /// Rejected because they had arrived before, or were too old to tell.
    pub replayed: u64,
}

/// Remembers which of the last [`WINDOW`] counters have arrived (RFC 4303, section 3.4.3).
struct ReplayWindow {
    highest: u64,
    /// Each counter is stored at its value modulo the window. Counters start at 1.
    seen: Box<[u64; WINDOW]>,
}

impl ReplayWindow {
    fn new() -> Self {
        Self { highest: 0, seen: Box::new([0; WINDOW]) }
    }

    /// Records `counter`. Returns false if it may have arrived before.
    fn admit(&mut self, counter: u64) -> bool {
        let place = &mut self.seen[(counter % WINDOW as u64) as usize];
        if *place >= counter || self.highest.saturating_sub(counter) >= WINDOW as u64 {
            return false;
        }
        *place = counter;
        self.highest = self.highest.max(counter);
        true
    }
}

struct Recipient {
    address: SocketAddr,
    session: Session,
    counter: u64,
}

#[derive(Default)]
struct DatagramState {
    /// `None` if the port could not be bound, and once the transport has stopped.
    socket: Option<UdpSocket>,
    recipients: BTreeMap<NodeId, Recipient>,
    senders: BTreeMap<NodeId, (Session, ReplayWindow)>,
    stats: DatagramStats,
}

/// A node's UDP socket and the keys of its peers.
pub(super) struct Datagrams {
    own: NodeId,
    state: Mutex<DatagramState>,
}

impl Datagrams {
    /// Datagrams are only an optimization, so the node runs without them if the port is taken.
    pub(super) fn bind(own: NodeId, address: SocketAddr) -> Datagrams {
        let socket = UdpSocket::bind(address).inspect_err(|error| {
            tracing::warn!(%error, "cannot bind the peer port for UDP; heartbeats will use TCP");
        });
        let state = DatagramState { socket: socket.ok(), ..DatagramState::default() };
        Datagrams { own, state: Mutex::new(state) }
    }

    /// Releases the port.
    pub(super) fn close(&self) {
        lock(&self.state).socket = None;
    }

    /// Starts sending to `peer`, to which a connection has opened at `address`. A session must
    /// be passed only once, because the nonces start again.
    pub(super) fn start_sending(&self, peer: NodeId, address: SocketAddr, session: Session) {
        let recipient = Recipient { address, session, counter: 0 };
        lock(&self.state).recipients.insert(peer, recipient);
    }

    pub(super) fn stop_sending(&self, peer: NodeId) {
        lock(&self.state).recipients.remove(&peer);
    }

    /// Accepts datagrams from `peer` in this session, in place of any earlier one.
    pub(super) fn accept_from(&self, peer: NodeId, session: Session) {
        lock(&self.state).senders.insert(peer, (session, ReplayWindow::new()));
    }

    /// Forgets the keys of nodes that have been removed.
    pub(super) fn dismiss(&self, is_gone: impl Fn(NodeId) -> bool) {
        lock(&self.state).senders.retain(|peer, _| !is_gone(*peer));
    }

    pub(super) fn stats(&self) -> DatagramStats {
        lock(&self.state).stats
    }

    /// Sends a datagram without blocking. It may be lost without notice.
    pub(super) fn send(&self, to: NodeId, payload: &[u8]) {
        let Some((address, bytes)) = self.seal(to, payload) else { return };
        let mut state = lock(&self.state);
        if state.socket.as_ref().is_some_and(|socket| socket.send_to(&bytes, address).is_ok()) {
            state.stats.sent += 1;
        }
    }

    /// Passes the sender and the payload of each valid datagram to `take`. Returns only if there is
    /// no socket, or it cannot be registered.
    pub(super) async fn receive_into(&self, take: impl Fn(NodeId, &[u8])) -> io::Result<()> {
        let Some(socket) = lock(&self.state).socket.as_ref().map(UdpSocket::receiver) else {
            return Ok(());
        };
        let socket = socket?;
        // One more byte shows that a datagram was too long.
        let mut buffer = [0; DATAGRAM_LEN_MAX + 1];
        loop {
            // An error here is about a datagram that this node sent earlier, such as "port
            // unreachable". It does not affect receiving.
            let Ok(len) = socket.recv(&mut buffer).await else { continue };
            if let Some((from, payload)) = self.open(&buffer[..len]) {
                take(from, &payload);
            }
        }
    }

    /// Builds the next datagram for `to`. Returns `None` if there is no connection.
    fn seal(&self, to: NodeId, payload: &[u8]) -> Option<(SocketAddr, Vec<u8>)> {
        let mut state = lock(&self.state);
        let recipient = state.recipients.get_mut(&to)?;
        recipient.counter += 1;
        let sender = self.own.0.to_le_bytes();
        let counter = recipient.counter.to_le_bytes();
        let mut bytes = [&MAGIC[..], &sender, &counter].concat();
        recipient.session.encrypt(Nonce::Datagram(recipient.counter), payload, &mut bytes);
        Some((recipient.address, bytes))
    }

    /// Decrypts and counts a received datagram. Returns its sender and payload if it is valid.
    fn open(&self, bytes: &[u8]) -> Option<(NodeId, Vec<u8>)> {
        let DatagramState { senders, stats, .. } = &mut *lock(&self.state);
        let has_valid_len = (HEADER_LEN + TAG_LEN..=DATAGRAM_LEN_MAX).contains(&bytes.len());
        if !has_valid_len || !bytes.starts_with(&MAGIC) {
            stats.malformed += 1;
            return None;
        }
        let number_at =
            |at: usize| u64::from_le_bytes(std::array::from_fn(|byte| bytes[at + byte]));
        let from = NodeId(number_at(SENDER));
        let nonce = Nonce::Datagram(number_at(COUNTER));
        let mut payload = Vec::new();
        // The tag is checked first, so that a forged counter cannot move the window.
        let sender = senders.get_mut(&from);
        let Some((_, window)) = sender
            .filter(|(session, _)| session.decrypt(nonce, &bytes[HEADER_LEN..], &mut payload))
        else {
            stats.forged += 1;
            return None;
        };
        if !window.admit(number_at(COUNTER)) {
            stats.replayed += 1;
            return None;
        }
        stats.received += 1;
        Some((from, payload))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> (Datagrams, Datagrams) {
        let address: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let [one, two] = [1, 2].map(|id| Datagrams::bind(NodeId(id), address));
        let [dialer, acceptor] = Session::pair();
        one.start_sending(NodeId(2), address, dialer);
        two.accept_from(NodeId(1), acceptor);
        (one, two)
    }

    #[test]
    fn the_window_admits_each_recent_counter_once_in_any_order() {
        let mut window = ReplayWindow::new();
        let expected = [(0, false), (3, true), (1, true), (3, false), (1026, true), (2, false)];
        let more = [(4, true), (4, false), (1027, true), (3, false), (u64::MAX, true), (9, false)];
        for (counter, is_new) in expected.into_iter().chain(more) {
            assert_eq!(window.admit(counter), is_new, "{counter}");
        }
    }

    #[test]
    fn any_change_to_a_datagram_is_detected_and_does_not_block_the_original() {
        let (one, two) = pair();
        let (_, bytes) = one.seal(NodeId(2), b"payload").unwrap();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 0x10;
            assert_eq!((two.open(&changed), two.open(&bytes[..at])), (None, None), "byte {at}");
        }
        assert_eq!(two.open(&bytes), Some((NodeId(1), b"payload".to_vec())));
    }

    #[test]
    fn a_datagram_of_an_earlier_connection_is_rejected() {
        let (one, two) = pair();
        let (_, bytes) = one.seal(NodeId(2), b"payload").unwrap();
        let [_, newer] = Session::pair();
        two.accept_from(NodeId(1), newer);
        assert_eq!((two.open(&bytes), two.stats().forged), (None, 1));
    }

    /// The golden file of the link has the encrypted bytes.
    #[test]
    fn a_datagram_has_the_documented_layout_and_hides_its_payload() {
        let (_, bytes) = pair().0.seal(NodeId(2), b"payload").unwrap();
        let (header, sealed) = bytes.split_at(HEADER_LEN);
        assert_eq!(header, b"SLD2\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0");
        assert!(sealed.len() == b"payload".len() + TAG_LEN && !sealed.starts_with(b"payload"));
    }
}
