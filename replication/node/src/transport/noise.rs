//! Authentication and encryption with the [Noise protocol](https://noiseprotocol.org/noise.html),
//! which `snow` implements. See `docs/format/peer-protocol.md`.
//!
//! The pattern `NNpsk0` has two messages. Each proves that its sender has the pre-shared key, and
//! carries an ephemeral public key, so recorded traffic stays secret even if that key leaks later.
//! The dialer writes first, so an unknown caller receives nothing with which to test guesses.
//!
//! The result is a [`Session`]. Its records and its datagrams share one key in each direction, and
//! have separate ranges of nonces.

use std::io;
use std::sync::Arc;

use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::{CryptoResolver, DefaultResolver};
use snow::types::{Cipher, Dh, Hash, Random};
use snow::{Builder, HandshakeState, StatelessTransportState};

use crate::platform::clock;

/// AES-GCM runs on the processor's own instructions on x86-64 and ARM64.
const PROTOCOL: &str = "Noise_NNpsk0_25519_AESGCM_SHA256";

/// The number of bytes that encryption adds to a message.
pub(super) const TAG_LEN: usize = 16;
/// The length of the payload of each message of the handshake.
const PAYLOAD_LEN: usize = 36;
/// The length of each message of the handshake: a public key, the payload and a tag.
pub(super) const MESSAGE_LEN: usize = 32 + PAYLOAD_LEN + TAG_LEN;

/// The nonces from here on are those of datagrams.
const FIRST_DATAGRAM_NONCE: u64 = 1 << 63;

pub(super) type PresharedKey = [u8; 32];
pub(super) type Payload = [u8; PAYLOAD_LEN];

/// Fills a buffer with randomness that is suitable for keys.
type FillRandomly = fn(&mut [u8]) -> io::Result<()>;

/// Gives `snow` our source of randomness, which a simulation replaces.
#[derive(Clone, Copy)]
struct Primitives(FillRandomly);

impl Random for Primitives {
    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), snow::Error> {
        self.0(bytes).map_err(|_| snow::Error::Rng)
    }
}

impl CryptoResolver for Primitives {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(*self))
    }

    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        DefaultResolver.resolve_dh(choice)
    }

    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        DefaultResolver.resolve_hash(choice)
    }

    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        DefaultResolver.resolve_cipher(choice)
    }
}

/// One end of a handshake.
pub(super) struct Handshake(Box<HandshakeState>);

impl Handshake {
    /// Starts a handshake, which succeeds only if both ends have the same `key` and `prologue`.
    pub(super) fn new(is_dialer: bool, key: &PresharedKey, prologue: &[u8]) -> Handshake {
        Self::with_randomness(is_dialer, key, prologue, clock::fill_randomly)
    }

    pub(super) fn with_randomness(
        is_dialer: bool,
        key: &PresharedKey,
        prologue: &[u8],
        fill: FillRandomly,
    ) -> Handshake {
        let build = || {
            let builder = Builder::with_resolver(PROTOCOL.parse()?, Box::new(Primitives(fill)));
            let builder = builder.psk(0, key)?.prologue(prologue)?;
            if is_dialer { builder.build_initiator() } else { builder.build_responder() }
        };
        Handshake(Box::new(build().expect("the primitives of the protocol are compiled in")))
    }

    /// Returns this end's message.
    pub(super) fn write(&mut self, payload: &Payload) -> io::Result<[u8; MESSAGE_LEN]> {
        let mut message = [0; MESSAGE_LEN];
        let written = self.0.write_message(payload, &mut message);
        let len = written.map_err(|error| io::Error::other(error.to_string()))?;
        assert_eq!(len, MESSAGE_LEN, "the pattern adds a key and a tag");
        Ok(message)
    }

    /// Takes the other end's message, and returns its payload if it proves the key and the
    /// prologue.
    pub(super) fn read(mut self, message: &[u8; MESSAGE_LEN]) -> Option<(Handshake, Payload)> {
        let mut payload = [0; PAYLOAD_LEN];
        self.0.read_message(message, &mut payload).is_ok().then_some((self, payload))
    }

    pub(super) fn finish(self) -> Session {
        let keys = self.0.into_stateless_transport_mode();
        Session(Arc::new(keys.expect("both messages have been exchanged")))
    }
}

/// The position of a message among those that one end of a session sends. Encrypting two messages
/// with one nonce would reveal both, and allow forgeries.
#[derive(Clone, Copy)]
pub(super) enum Nonce {
    Record(u64),
    Datagram(u64),
}

impl Nonce {
    /// Returns `None` if the number is outside the range of its kind.
    fn encode(self) -> Option<u64> {
        let (first, number) = match self {
            Nonce::Record(number) => (0, number),
            Nonce::Datagram(number) => (FIRST_DATAGRAM_NONCE, number),
        };
        (number < FIRST_DATAGRAM_NONCE).then(|| first + number)
    }
}

/// The keys of one connection.
#[derive(Clone)]
pub(crate) struct Session(Arc<StatelessTransportState>);

impl Session {
    /// Appends the encryption of `plain`, which must have at most 65,519 bytes, to `out`.
    pub(super) fn encrypt(&self, nonce: Nonce, plain: &[u8], out: &mut Vec<u8>) {
        let nonce = nonce.encode().expect("no connection sends 2^63 messages");
        let written = self.0.write_message(nonce, plain, grow(out, plain.len() + TAG_LEN));
        written.expect("the message is short enough");
    }

    /// Appends the decryption of `sealed`, which must have at most 65,535 bytes, to `out`. Returns
    /// false and appends nothing unless the other end has encrypted it with this nonce.
    #[must_use]
    pub(super) fn decrypt(&self, nonce: Nonce, sealed: &[u8], out: &mut Vec<u8>) -> bool {
        let (Some(nonce), Some(len)) = (nonce.encode(), sealed.len().checked_sub(TAG_LEN)) else {
            return false;
        };

        let is_authentic = self.0.read_message(nonce, sealed, grow(out, len)).is_ok();
        if !is_authentic {
            out.truncate(out.len() - len);
        }
        is_authentic
    }

    /// Returns the dialer's and the acceptor's end of a new session.
    #[cfg(test)]
    pub(super) fn pair() -> [Session; 2] {
        let [mut dialer, acceptor] = [true, false].map(|end| Handshake::new(end, &[7; 32], b""));
        let (mut acceptor, _) = acceptor.read(&dialer.write(&[0; _]).unwrap()).unwrap();
        let (dialer, _) = dialer.read(&acceptor.write(&[0; _]).unwrap()).unwrap();
        [dialer.finish(), acceptor.finish()]
    }
}

/// Appends room for one message to `buffer`, and returns it.
fn grow(buffer: &mut Vec<u8>, len: usize) -> &mut [u8] {
    let start = buffer.len();
    buffer.resize(start + len, 0);
    &mut buffer[start..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_valid_only_in_its_session_direction_and_position() {
        let [dialer, acceptor] = Session::pair();
        let [_, stranger] = Session::pair();
        let mut sealed = Vec::new();
        dialer.encrypt(Nonce::Datagram(1), b"plain", &mut sealed);

        let mut out = b"kept ".to_vec();
        for (end, nonce) in [
            (&stranger, Nonce::Datagram(1)),
            (&dialer, Nonce::Datagram(1)),
            (&acceptor, Nonce::Datagram(2)),
            (&acceptor, Nonce::Record(1)),
            (&acceptor, Nonce::Record(FIRST_DATAGRAM_NONCE + 1)),
            (&acceptor, Nonce::Datagram(FIRST_DATAGRAM_NONCE + 1)),
            (&acceptor, Nonce::Datagram(FIRST_DATAGRAM_NONCE - 1)),
        ] {
            assert!(!end.decrypt(nonce, &sealed, &mut out));
        }
        assert!(acceptor.decrypt(Nonce::Datagram(1), &sealed, &mut out));
        assert_eq!(out, b"kept plain");
    }
}
