//! Streams that take over a client's socket, and never give it back.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use strandline_redis::resp::{Protocol, Reply};
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::core::Core;
use crate::core::client::Client;
use crate::core::routing::Route;
use crate::net::socket::Stream;

/// Why a stream has ended.
pub(crate) type Ended = Box<dyn std::error::Error>;

/// A stream that is running.
pub(crate) type Streaming<'a> = Pin<Box<dyn Future<Output = Result<(), Ended>> + 'a>>;

/// A request after which the connection carries another protocol.
pub(crate) trait Takeover {
    /// Uses the socket until the stream ends. All earlier replies have been sent.
    fn run(self: Box<Self>, socket: Socket<'_>) -> Streaming<'_>;
}

/// The parts of a connection that a stream may use.
pub(crate) struct Socket<'a> {
    pub(crate) core: &'a Core,
    pub(crate) client: &'a Client,
    pub(crate) route: &'a Route,
    pub(crate) stream: &'a mut Stream,
}

impl Socket<'_> {
    /// Sends the reply to the request that has started the stream.
    pub(crate) async fn reply(&mut self, write: impl FnOnce(&mut Reply<'_>)) -> io::Result<()> {
        // A stream replies only with a status or an error, which are the same in RESP3.
        let mut bytes = Vec::new();
        write(&mut Reply::new(&mut bytes, Protocol::Resp2));

        self.core.stats.output_bytes.add(bytes.len() as u64);
        self.send(&bytes).await
    }

    /// Sends bytes of the stream.
    pub(crate) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        write_all(self.stream, bytes, self.core.stall_timeout()).await
    }
}

/// Writes all bytes. Fails only if the peer accepts nothing for the whole timeout.
pub(crate) async fn write_all(
    output: &mut (impl AsyncWrite + Unpin),
    mut bytes: &[u8],
    stalled: Duration,
) -> std::io::Result<()> {
    while !bytes.is_empty() {
        match tokio::time::timeout(stalled, output.write(bytes)).await?? {
            0 => return Err(std::io::ErrorKind::WriteZero.into()),
            count => bytes = &bytes[count..],
        }
    }
    tokio::time::timeout(stalled, output.flush()).await?
}
