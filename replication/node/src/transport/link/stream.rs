//! The byte stream of a peer connection: TCP, or TLS over TCP.

use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::error::Result as LinkResult;
use super::handshake::Role;
use crate::transport::Security;

/// A peer connection, with or without TLS.
pub(crate) enum Stream {
    /// Plain TCP.
    Plain(TcpStream),
    /// Encrypted, and authenticated by certificates.
    #[cfg(feature = "tls")]
    Tls(Box<tokio_rustls::TlsStream<TcpStream>>),
}

impl Stream {
    /// Moves the socket to the current runtime. TLS does not give its socket back, so a duplicate
    /// takes the socket's place.
    pub(super) fn register_here(&mut self) -> io::Result<()> {
        #[cfg_attr(not(feature = "tls"), allow(clippy::infallible_destructuring_match))]
        let socket = match self {
            Stream::Plain(socket) => socket,
            #[cfg(feature = "tls")]
            Stream::Tls(stream) => tokio_rustls::TlsStream::get_mut(stream).0,
        };
        *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    /// Wraps one end of a connection, and performs the TLS handshake if TLS is configured.
    #[cfg_attr(not(feature = "tls"), allow(unused_variables))]
    pub(super) async fn new(
        socket: TcpStream,
        role: Role,
        security: &Security,
    ) -> io::Result<Self> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &security.tls {
            return Ok(Stream::Tls(Box::new(match role {
                Role::Dialer => tls.connect(socket).await?,
                Role::Acceptor => tls.accept(socket).await?,
            })));
        }
        Ok(Stream::Plain(socket))
    }

    /// Checks that the peer's certificate, if TLS is used, was issued for a node.
    pub(super) fn check_certificate(&self) -> LinkResult<()> {
        #[cfg(feature = "tls")]
        if matches!(self, Stream::Tls(stream) if !crate::transport::tls::is_from_node(stream)) {
            return Err(super::Error::Certificate);
        }
        Ok(())
    }
}

macro_rules! delegate {
    ($stream:expr, $method:ident, $($argument:expr),*) => {
        match $stream.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).$method($($argument),*),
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

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        delegate!(self, poll_write_vectored, context, slices)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, poll_flush, context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, poll_shutdown, context)
    }
}
