//! The second half of the handshake, in which the two ends prove their credential with Noise, and
//! decide whether their frames must be encrypted.
//!
//! Frames are encrypted unless TLS does that, or the connection is *private*: it leads directly
//! from one program of a user to another over loopback, where only the kernel sees it. To find that
//! out, each end tells the other the connection's addresses. They differ if a relay is in between.

use std::net::{IpAddr, SocketAddr};

use super::error::{Error, Result};
use super::handshake::{ANSWER_LEN, HelloStatus, decode_answer, encode_answer};
use super::stream::Stream;
use super::{io_error, read, write};
use crate::platform::user_key;
use crate::transport::Secret;
use crate::transport::noise::{Handshake, MESSAGE_LEN, Payload, PresharedKey, Session};

/// The credential that authenticates a connection.
#[derive(Clone, Copy)]
pub(super) enum Credential<'a> {
    /// Both nodes have a cluster secret.
    Secret(&'a Secret),
    /// TLS has authenticated them. Noise only provides the keys of their datagrams.
    Certificates,
    /// They have neither, and so must run on one machine as the same user.
    SameUser,
}

/// The result of the exchange, which is the same on both ends.
pub(super) struct Keys {
    pub(super) session: Session,
    /// Whether the frames are sent in encrypted records.
    pub(super) has_records: bool,
}

impl<'a> Credential<'a> {
    /// `secret` is this node's cluster secret, if the peer also has one.
    pub(super) fn new(secret: Option<&'a Secret>, has_tls: bool) -> Self {
        match secret {
            Some(secret) => Credential::Secret(secret),
            None if has_tls => Credential::Certificates,
            None => Credential::SameUser,
        }
    }

    /// Performs the dialer's part.
    pub(super) async fn initiate(self, stream: &mut Stream, prologue: &[u8]) -> Result<Keys> {
        let [local, remote] = addresses_of(stream)?;
        let own = encode_addresses(local, remote);
        let mut noise = Handshake::new(true, &self.preshared_keys().await?[0], prologue);
        let proof = noise.write(&own).map_err(io_error("exchange keys"))?;
        write(stream, &proof, "send a proof").await?;

        let answer: [u8; ANSWER_LEN] = read(stream, "read the answer to a proof").await?;
        let (status, message) = decode_answer(&answer)?;
        let proved = noise.read(&message).filter(|_| status == HelloStatus::Accepted);
        let (noise, theirs) = proved.ok_or_else(|| self.mismatch())?;
        Ok(self.finish(noise, stream, own == theirs && is_loopback(local)))
    }

    /// Performs the acceptor's part. If the dialer has another key, this sends nothing and returns
    /// `None`.
    pub(super) async fn respond(
        self,
        stream: &mut Stream,
        prologue: &[u8],
    ) -> Result<Option<Keys>> {
        let [local, remote] = addresses_of(stream)?;
        let own = encode_addresses(remote, local);
        let proof: [u8; MESSAGE_LEN] = read(stream, "read a proof").await?;

        // While the cluster secret is being replaced, this node accepts two keys.
        let keys = self.preshared_keys().await?;
        let proved = keys.iter().find_map(|key| Handshake::new(false, key, prologue).read(&proof));
        let Some((mut noise, theirs)) = proved else { return Ok(None) };

        let message = noise.write(&own).map_err(io_error("exchange keys"))?;
        write(stream, &encode_answer(HelloStatus::Accepted, &message), "answer a proof").await?;
        Ok(Some(self.finish(noise, stream, own == theirs && is_loopback(remote))))
    }

    /// The error for a peer that has another key.
    pub(super) fn mismatch(self) -> Error {
        match self {
            Credential::Secret(_) => Error::Secret,
            Credential::Certificates => Error::Hello { reason: "the keys do not match" },
            Credential::SameUser => Error::OtherUser,
        }
    }

    /// Returns the keys that a dialer may prove. As a dialer, this node uses the first.
    async fn preshared_keys(self) -> Result<Vec<PresharedKey>> {
        Ok(match self {
            Credential::Secret(secret) => secret.accepted().map(Secret::preshared_key).collect(),
            Credential::Certificates => vec![PresharedKey::default()],
            Credential::SameUser => vec![user_key::load().await.map_err(Error::UserKey)?],
        })
    }

    /// `is_direct` says that the connection is on loopback, and has no relay.
    fn finish(self, noise: Handshake, stream: &Stream, is_direct: bool) -> Keys {
        let is_private = is_direct && matches!(self, Credential::SameUser);
        Keys { session: noise.finish(), has_records: !stream.has_tls() && !is_private }
    }
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// Returns the local and the remote address.
fn addresses_of(stream: &mut Stream) -> Result<[SocketAddr; 2]> {
    let socket = stream.tcp();
    let addresses = socket.local_addr().and_then(|local| Ok([local, socket.peer_addr()?]));
    addresses.map_err(io_error("set up the connection"))
}

pub(super) fn encode_addresses(dialer: SocketAddr, acceptor: SocketAddr) -> Payload {
    let encode = |address: SocketAddr| {
        let ip = match address.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        [&ip.octets()[..], &address.port().to_le_bytes()].concat()
    };
    [encode(dialer), encode(acceptor)].concat().try_into().expect("each has 18 bytes")
}
