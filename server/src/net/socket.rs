//! A client's socket, which is TCP, TLS over TCP, a Unix socket, or a pipe within the process.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use serde::{Deserialize, Serialize};
use strandline_client::Tls;
use strandline_node::platform::net::{Detached, TcpStream};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, DuplexStream, Interest, ReadBuf, Ready};
use tokio::net::UnixStream;

use super::tls::ClientTls;

/// The most bytes that a [`Pipe`] buffers in each direction.
const PIPE_LEN_MAX: usize = 64 << 10;

/// One end of a client connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Address {
    /// An IP address and port.
    Tcp(SocketAddr),
    /// The path of the server's Unix socket.
    Unix(PathBuf),
}

impl Address {
    /// Returns whether this is a TCP address with the given port.
    pub fn has_port(&self, port: u16) -> bool {
        matches!(self, Address::Tcp(address) if address.port() == port)
    }

    /// Returns the IP address. A Unix socket counts as loopback.
    pub fn ip(&self) -> IpAddr {
        match self {
            Address::Tcp(address) => address.ip(),
            Address::Unix(_) => Ipv4Addr::LOCALHOST.into(),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp(address) => address.fmt(out),
            // Redis shows port 0, and tools parse that.
            Address::Unix(path) => write!(out, "{}:0", path.display()),
        }
    }
}

/// One end of a connection in memory, which carries a lane of the proxy.
#[derive(Debug)]
pub struct Pipe {
    stream: DuplexStream,
    /// Both ends hold this, so its count tells whether the other one still exists.
    ends: Arc<()>,
}

impl Pipe {
    pub(crate) fn pair() -> [Self; 2] {
        let ends = Arc::new(());
        <[_; 2]>::from(tokio::io::duplex(PIPE_LEN_MAX))
            .map(|stream| Self { stream, ends: ends.clone() })
    }
}

/// A new connection on its way to a connection thread.
#[derive(Debug)]
pub enum Accepted {
    /// A TCP connection, which still needs a handshake if it arrived on a port with TLS.
    Tcp(Detached, Option<ClientTls>),
    /// A connection on the Unix socket.
    Unix(std::os::unix::net::UnixStream),
    /// A lane of the proxy.
    Pipe(Pipe),
}

impl Accepted {
    /// Registers the socket with the current runtime and performs the TLS handshake, if any.
    pub(crate) async fn establish(self) -> io::Result<Stream> {
        match self {
            Self::Tcp(stream, None) => stream.attach().map(Stream::Tcp),
            Self::Tcp(stream, Some(tls)) => tls.accept(stream.attach()?).await,
            Self::Unix(stream) => UnixStream::from_std(stream).map(Stream::Unix),
            Self::Pipe(pipe) => Ok(Stream::Pipe(pipe)),
        }
    }
}

/// An established connection. TLS buffers its output, so writers must flush.
#[derive(Debug)]
pub enum Stream {
    /// Plain TCP.
    Tcp(TcpStream),
    /// A Unix socket.
    Unix(UnixStream),
    /// A pipe in memory.
    Pipe(Pipe),
    /// TLS over TCP.
    #[cfg(feature = "tls")]
    Tls(Box<tokio_rustls::TlsStream<TcpStream>>),
}

impl Stream {
    /// Returns whether the other side has closed its end, even if unread requests remain.
    pub(crate) async fn has_closed(&self) -> bool {
        tokio::select! {
            biased;
            ready = self.readable() => ready.is_ok_and(|ready| ready.is_read_closed()),
            () = std::future::ready(()) => false,
        }
    }

    /// Connects to the client port of another node. The caller limits the time.
    pub(crate) async fn connect(address: &str, tls: Option<Tls>) -> io::Result<Self> {
        let stream = TcpStream::connect(address, std::time::Duration::MAX).await?;
        stream.set_nodelay(true)?;
        let Some(tls) = tls else { return Ok(Stream::Tcp(stream)) };

        #[cfg(feature = "tls")]
        {
            let host = crate::config::split_address(address).map_or(address, |(host, _)| host);
            let name = tokio_rustls::rustls::pki_types::ServerName::try_from(host.to_owned());
            let name = name.map_err(io::Error::other)?;
            let connector = tokio_rustls::TlsConnector::from(tls.config());
            Ok(Stream::Tls(Box::new(connector.connect(name, stream).await?.into())))
        }
        #[cfg(not(feature = "tls"))]
        match tls {}
    }

    /// Returns whether the connection is encrypted.
    pub(crate) fn is_tls(&self) -> bool {
        !matches!(self, Stream::Tcp(_) | Stream::Unix(_) | Stream::Pipe(_))
    }

    /// Reads what has arrived, or fails with [`ErrorKind::WouldBlock`].
    pub(crate) fn try_read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        match pin!(self.read(bytes)).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => result,
            Poll::Pending => Err(ErrorKind::WouldBlock.into()),
        }
    }

    /// Writes as much as possible without waiting, or fails with [`ErrorKind::WouldBlock`].
    pub(crate) fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Stream::Tcp(stream) = self {
            return stream.try_write(bytes);
        }
        match Pin::new(self).poll_write(&mut Context::from_waker(Waker::noop()), bytes) {
            Poll::Ready(result) => result,
            Poll::Pending => Err(ErrorKind::WouldBlock.into()),
        }
    }

    /// Fills the spare capacity of `input` with the bytes that have already arrived, and returns
    /// their number. The next read reports an error or the end of the stream.
    pub(crate) fn read_arrived(&mut self, input: &mut Vec<u8>) -> usize {
        let before = input.len();
        let context = &mut Context::from_waker(Waker::noop());
        while input.len() < input.capacity()
            && matches!(pin!(self.read_buf(input)).poll(context), Poll::Ready(Ok(1..)))
        {}
        input.len() - before
    }

    /// Returns the number of bytes that the kernel has received and that have not been read.
    pub(crate) fn unread_len(&self) -> u64 {
        match self {
            Stream::Tcp(stream) => stream.unread_len(),
            Stream::Unix(stream) => rustix::io::ioctl_fionread(stream).unwrap_or(0),
            Stream::Pipe(_) => 0,
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.get_ref().0.unread_len(),
        }
    }

    /// Returns whether TLS holds written bytes that have not reached the socket.
    pub(crate) fn needs_flush(&self) -> bool {
        match self {
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.get_ref().1.wants_write(),
            _ => false,
        }
    }

    /// Waits until the underlying socket is readable, which reveals whether the client has closed
    /// it. A pipe does not wait.
    pub(crate) async fn readable(&self) -> io::Result<Ready> {
        match self {
            Stream::Pipe(pipe) if Arc::strong_count(&pipe.ends) == 1 => Ok(Ready::READ_CLOSED),
            Stream::Pipe(_) => Ok(Ready::EMPTY),
            Stream::Tcp(stream) => stream.readable().await,
            Stream::Unix(stream) => stream.ready(Interest::READABLE).await,
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => stream.get_ref().0.readable().await,
        }
    }
}

macro_rules! delegate {
    ($stream:expr, $method:ident, $($argument:expr),*) => {
        match $stream.get_mut() {
            Stream::Tcp(stream) => Pin::new(stream).$method($($argument),*),
            Stream::Unix(stream) => Pin::new(stream).$method($($argument),*),
            Stream::Pipe(pipe) => Pin::new(&mut pipe.stream).$method($($argument),*),
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => Pin::new(&mut **stream).$method($($argument),*),
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        delegate!(self, poll_read, context, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        delegate!(self, poll_write, context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, poll_flush, context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, poll_shutdown, context)
    }
}
