//! One connection between two nodes: a handshake, followed by frames.
//!
//! ```text
//!   Link::dial --+                        +--> Writer: batches queued frames into few writes
//!                +--> handshake --> run --+
//! Link::accept --+                        +--> Reader: passes frames to a callback
//! ```
//!
//! The dialer sends frames and the acceptor receives them; a second connection serves the other
//! direction. Both ends send keepalives while idle, and close the connection after
//! [`MISSED_KEEPALIVES_MAX`] silent intervals. That detects a dead peer, and one that has stopped
//! reading.
//!
//! An unauthenticated peer can make this node read only the handshake. Afterwards, memory is
//! allocated for bytes that have arrived, not for announced lengths. Frames that others could see
//! are encrypted, by TLS or else in the records of a Noise session.

mod bundle;
mod error;
mod frame;
mod handshake;
mod keys;
mod reader;
mod record;
mod stream;
#[cfg(test)]
mod tests;
mod writer;

use std::io;
use std::time::Duration;

use strandline_replication::group::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

pub(crate) use bundle::MESSAGE_LEN_MAX as ROUTINE_LEN_MAX;
pub use error::{Error, Result};
#[cfg(test)]
pub(crate) use frame::FRAME_COST;
pub(crate) use frame::PIECE_LEN;
pub use frame::{BODY_LEN_MAX, CONTROL_LEN_MAX, Frame, FrameKind, URGENT_LEN_MAX};
use handshake::{HELLO_LEN, Hello, HelloStatus, NO_CLUSTER, NONCE_LEN, Role, encode_answer};
pub(crate) use handshake::{Identity, VERSION};
use keys::{Credential, Keys};
use reader::Reader;
use record::{Decryptor, Encryptor};
use stream::{Stream, TLS_HANDSHAKE};
pub(crate) use writer::Writer;

use crate::platform::clock;
use crate::platform::net::TcpStream;
use crate::transport::NO_NODE;
use crate::transport::Stripe;
use crate::transport::noise::{MESSAGE_LEN, Session};
use crate::transport::peers::Outgoing;

/// How often an idle end sends a keepalive.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of silent intervals after which a connection is closed. They are counted one by one,
/// so a long pause of this process counts only once.
pub const MISSED_KEEPALIVES_MAX: u32 = 5;
/// The timeout for each step of the handshake.
const HANDSHAKE_MAX: Duration = Duration::from_secs(3);
/// The most bytes of a refused TLS handshake that are discarded: one record.
const DISCARDED_LEN_MAX: u64 = 16 << 10;

/// A connection that has completed its handshake.
pub(crate) struct Link {
    stream: Stream,
    /// The node at the other end.
    pub(crate) peer: NodeId,
    pub(crate) stripe: Stripe,
    /// Whether the connection is a [call](super::calls). The handshake of a call does not check
    /// `peer` against the list of nodes.
    pub(crate) is_call: bool,
    /// The keys, which also encrypt the datagrams from the dialer to the acceptor.
    pub(crate) session: Session,
    role: Role,
    /// It is `None` if the connection has TLS, or is private.
    encryptor: Option<Encryptor>,
    reader: Reader,
}

impl Link {
    /// Performs the dialer's handshake with the node `called`.
    ///
    /// # Errors
    ///
    /// If the other end is a different node, or rejects this one.
    pub(crate) async fn dial(
        stream: TcpStream,
        identity: &Identity,
        called: NodeId,
        stripe: Stripe,
    ) -> Result<Link> {
        let mut stream = set_up(stream, Role::Dialer, identity).await?;
        let own = identity.hello(Role::Dialer, called, HelloStatus::Accepted, nonce()?);
        let dialer = Hello { stripe, ..own }.encode();
        write(&mut stream, &dialer, "send a hello").await?;
        let acceptor: [u8; HELLO_LEN] = read(&mut stream, "read a hello").await?;
        let hello = Hello::decode(&acceptor, Role::Acceptor)?;
        identity.check_acceptor(&hello, called, stream.has_tls())?;

        let secret = identity.secret().filter(|_| hello.is_protected);
        let credential = Credential::new(secret, stream.has_tls());
        let keys = credential.initiate(&mut stream, &[dialer, acceptor].concat()).await?;

        let is_call = identity.cluster == NO_CLUSTER;
        Ok(Link { is_call, stripe, ..Link::new(stream, keys, called, Role::Dialer) })
    }

    /// Performs the acceptor's handshake. `caller` is set to the node that the dialer claims to be,
    /// if that node is listed, even if the handshake fails.
    ///
    /// # Errors
    ///
    /// If the dialer is not a known node, meant another node, or fails to authenticate.
    pub(crate) async fn accept(
        stream: TcpStream,
        identity: &Identity,
        caller: &mut Option<NodeId>,
    ) -> Result<Link> {
        let remote = stream.peer_addr().map_err(io_error("set up the connection"))?;
        let mut stream = set_up(stream, Role::Acceptor, identity).await?;
        let dialer: [u8; HELLO_LEN] = read(&mut stream, "read a hello").await?;
        let hello = match Hello::decode(&dialer, Role::Dialer) {
            // A TLS record starts with its type and the major version 3.
            Err(Error::Magic { found: [TLS_HANDSHAKE, 3, ..] }) => {
                return Err(refuse(stream, identity, Error::UnexpectedTls).await);
            }
            // A caller that does not speak this protocol gets no answer.
            Err(error @ (Error::Magic { .. } | Error::Hello { .. })) => return Err(error),
            hello => hello,
        };

        // Check whether the connection really uses TLS. The TLS stage in the hello is only the
        // dialer's claim.
        if identity.security.requires_tls() && !stream.has_tls() {
            let error = match hello {
                Ok(hello) => {
                    Error::TlsStage { own: identity.security.tls_stage(), peer: hello.tls_stage }
                }
                Err(error) => error,
            };
            return Err(refuse(stream, identity, error).await);
        }

        let is_call = hello.as_ref().is_ok_and(|hello| hello.cluster == NO_CLUSTER);
        let checked = hello.and_then(|hello| {
            *caller = identity.nodes().get(hello.from).map(|node| node.id);
            identity.check_dialer(&hello, stream.has_tls())?;
            if stream.is_from_node() == Some(false) {
                return Err(Error::Certificate);
            }
            Ok(hello)
        });
        let status = checked.as_ref().err().map_or(HelloStatus::Accepted, HelloStatus::of);
        let called_by =
            checked.as_ref().ok().map(|hello| hello.from).or(*caller).unwrap_or_default();
        let mut hello = identity.hello(Role::Acceptor, called_by, status, nonce()?);
        if is_call {
            hello.cluster = NO_CLUSTER;
            hello.from = NO_NODE;
        }
        let acceptor = hello.encode();
        write(&mut stream, &acceptor, "send a hello").await?;
        // Fail only after the hello has been sent, so that the dialer can log why it was refused.
        let Hello { from: peer, stripe, is_protected, .. } = checked?;

        let secret = identity.secret().filter(|_| is_protected);
        let credential = Credential::new(secret, stream.has_tls());
        let prologue = [dialer, acceptor].concat();
        let Some(keys) = credential.respond(&mut stream, &prologue).await? else {
            // Delay the answer, which limits the rate at which an attacker can guess the secret.
            tokio::time::sleep(identity.security.logins.fail("peer", remote.ip())).await;
            let refusal = encode_answer(HelloStatus::Secret, &[0; MESSAGE_LEN]);
            write(&mut stream, &refusal, "answer a proof").await?;
            return Err(credential.mismatch());
        };
        Ok(Link { is_call, stripe, ..Link::new(stream, keys, peer, Role::Acceptor) })
    }

    fn new(stream: Stream, keys: Keys, peer: NodeId, role: Role) -> Link {
        let Keys { session, has_records } = keys;
        let encryptor = has_records.then(|| Encryptor::new(session.clone()));
        let reader = Reader::new(has_records.then(|| Decryptor::new(session.clone())));
        let stripe = Stripe::ONLY;
        Link { stream, peer, stripe, is_call: false, session, role, encryptor, reader }
    }

    /// Makes the calling thread's runtime wait for this connection, instead of the one that has
    /// performed the handshake.
    pub(crate) fn move_to_this_thread(&mut self) -> Result<()> {
        self.stream
            .tcp()
            .move_to_this_thread()
            .map_err(io_error("move the connection to its thread"))
    }

    /// Sends the request or the response of a call.
    pub(crate) async fn send_message(&mut self, message: Vec<u8>) -> Result<()> {
        let mut bytes = Vec::new();
        Frame::new(FrameKind::Control, message).encode(&mut bytes);
        if let Some(encryptor) = &mut self.encryptor {
            encryptor.encrypt(&std::mem::take(&mut bytes), &mut bytes);
        }
        write(&mut self.stream, &bytes, "send a call").await
    }

    /// Waits for the request or the response of a call.
    pub(crate) async fn receive_message(&mut self, within: Duration) -> Result<Vec<u8>> {
        self.reader.receive_message(&mut self.stream, within).await
    }

    /// Sends the queued frames until the connection ends.
    pub(crate) async fn send_from(self, outgoing: &Outgoing) -> Error {
        debug_assert_eq!(self.role, Role::Dialer, "only the dialer sends");
        let refuse =
            |number, _| Err(Error::Frame { number, reason: "the acceptor must not send data" });
        self.run(outgoing, refuse, || {}).await
    }

    /// Passes each received frame to `take` until the connection ends. `on_congestion` is called
    /// repeatedly while heartbeats may be waiting behind data.
    pub(crate) async fn receive_into(
        self,
        mut take: impl FnMut(Frame),
        on_congestion: impl Fn(),
    ) -> Error {
        debug_assert_eq!(self.role, Role::Acceptor, "only the acceptor receives");
        let take = |_, frame| {
            take(frame);
            Ok(())
        };

        // Nothing fills this queue, so only keepalives are sent.
        self.run(&Outgoing::default(), take, on_congestion).await
    }

    async fn run(
        self,
        outgoing: &Outgoing,
        take: impl FnMut(u64, Frame) -> Result<()>,
        on_congestion: impl Fn(),
    ) -> Error {
        let (reader, writer) = tokio::io::split(self.stream);
        let ended = tokio::select! {
            ended = self.reader.run(reader, take, on_congestion) => ended,
            ended = Writer::new(writer, self.encryptor).run(outgoing) => ended,
        };
        let Err(error) = ended;
        error
    }
}

async fn set_up(socket: TcpStream, role: Role, identity: &Identity) -> Result<Stream> {
    socket.set_nodelay(true).map_err(io_error("set up the connection"))?;
    let wrapped = stream::wrap(socket, role, &identity.security);
    match in_time(HANDSHAKE_MAX, "negotiate TLS", wrapped).await {
        Err(error) if role == Role::Dialer && error.is_plain_answer() => {
            Err(Error::TlsStage { own: identity.security.tls_stage(), peer: None })
        }
        stream => stream,
    }
}

/// Tells a dialer that it must use TLS, or must not, and returns `error`.
async fn refuse(mut stream: Stream, identity: &Identity, error: Error) -> Error {
    let answer = async {
        stream.write_all(&identity.tls_refusal().encode()).await?;
        stream.shutdown().await?;
        // Closing with unread bytes resets the connection, which can discard the answer.
        tokio::io::copy(&mut stream.take(DISCARDED_LEN_MAX), &mut tokio::io::sink()).await
    };

    // The dialer is refused whether or not it listens.
    let _ = timeout(HANDSHAKE_MAX, answer).await;
    error
}

async fn write(stream: &mut Stream, bytes: &[u8], operation: &'static str) -> Result<()> {
    in_time(HANDSHAKE_MAX, operation, async {
        stream.write_all(bytes).await?;
        stream.flush().await
    })
    .await
}

async fn read<const LEN: usize>(stream: &mut Stream, operation: &'static str) -> Result<[u8; LEN]> {
    let mut bytes = [0; LEN];
    in_time(HANDSHAKE_MAX, operation, stream.read_exact(&mut bytes)).await?;
    Ok(bytes)
}

/// Runs one step of a handshake or a call with a timeout.
async fn in_time<T>(
    limit: Duration,
    operation: &'static str,
    step: impl Future<Output = io::Result<T>>,
) -> Result<T> {
    match timeout(limit, step).await {
        Err(_) => Err(Error::Timeout { operation }),
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(Error::Closed { operation })
        }
        #[cfg(feature = "tls")]
        Ok(Err(error)) if super::tls::cause(&error).is_some() => Err(Error::Tls(error)),
        Ok(stepped) => stepped.map_err(io_error(operation)),
    }
}

pub(super) fn io_error(operation: &'static str) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Io { operation, source }
}

/// Returns cryptographically random bytes.
fn nonce() -> Result<[u8; NONCE_LEN]> {
    let mut nonce = [0; NONCE_LEN];
    clock::fill_randomly(&mut nonce).map_err(io_error("draw random bytes"))?;
    Ok(nonce)
}
