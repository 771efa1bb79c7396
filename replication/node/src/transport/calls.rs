//! Calls: one request and one response, on a connection of their own.
//!
//! Nodes use calls to found and join a cluster, and to check each other's identity before they open
//! a *link*, the lasting connection for Raft's messages. A call has the handshake of a link, but
//! without the ids of a cluster and a recipient. It proves only that both ends have the same
//! cluster name and credential, so nodes can use it before they have ids.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use strandline_replication::group::{NodeId, NodeInfo};

use super::link::{Error, Identity, Link, io_error};
use super::{NO_NODE, Security, Stripe};
use crate::platform::net::TcpStream;

/// The timeout for connecting. It allows for several lost packets.
const CONNECT_MAX: Duration = Duration::from_secs(3);

/// Limits the unsent bytes in the kernel's socket buffer, where urgent frames cannot overtake. With
/// the default of several megabytes, a 10 MB/s link would delay heartbeats beyond the election
/// timeout.
const UNSENT_LEN_MAX: u32 = 128 << 10;

/// The result of a method of [`Greeter`].
pub type Greeting<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A node's side of its calls. The futures run on the transport's thread, so they must not block.
pub trait Greeter: Send + Sync {
    /// Returns the response to a call that has arrived at the address `local` of this machine, or
    /// `None` to close the connection.
    fn answer(self: Arc<Self>, request: Vec<u8>, local: IpAddr) -> Greeting<Option<Vec<u8>>>;

    /// Decides whether to open a link to `peer` now. It is asked again after a pause.
    fn approve(self: Arc<Self>, peer: NodeInfo) -> Greeting<Result<bool, Error>>;
}

/// Connects to a peer address, and returns the stream with the address to which it was resolved.
pub(super) async fn connect(address: &str) -> Result<(TcpStream, SocketAddr), Error> {
    let operation = Error::CONNECT;
    let stream = match TcpStream::connect(address, CONNECT_MAX).await {
        Err(error) if error.kind() == ErrorKind::TimedOut => Err(Error::Timeout { operation }),
        connected => connected.map_err(io_error(operation)),
    }?;

    // Without this option, large values on slow links can still delay heartbeats.
    let _ = stream.limit_unsent(UNSENT_LEN_MAX);
    let resolved = stream.peer_addr().map_err(io_error(operation))?;
    Ok((stream, resolved))
}

/// Calls the node at `address`, and waits for its response for at most `within`. `own` is this
/// node's id, or 0 if it has none yet. `request` builds the request, and is given the local IP
/// address of the connection.
pub(crate) async fn call(
    address: &str,
    security: &Security,
    own: NodeId,
    within: Duration,
    request: impl FnOnce(IpAddr) -> Vec<u8>,
) -> Result<Vec<u8>, Error> {
    let (stream, _) = connect(address).await?;
    let local = local_ip(&stream)?;

    let identity = Identity::without_cluster(own, security.clone());
    let mut link = Link::dial(stream, &identity, NO_NODE, Stripe::ONLY).await?;
    link.send_message(request(local)).await?;
    link.receive_message(within).await
}

/// Answers the call on an accepted connection.
pub(super) async fn serve(
    mut link: Link,
    local: IpAddr,
    greeter: Arc<dyn Greeter>,
) -> Result<(), Error> {
    let request = link.receive_message(CONNECT_MAX).await?;
    match greeter.answer(request, local).await {
        Some(response) => link.send_message(response).await,
        None => Ok(()),
    }
}

pub(super) fn local_ip(stream: &TcpStream) -> Result<IpAddr, Error> {
    Ok(stream.local_addr().map_err(io_error("set up the connection"))?.ip().to_canonical())
}
