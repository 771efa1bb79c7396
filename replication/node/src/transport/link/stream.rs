//! The byte stream of a peer connection: TCP, or TLS over TCP.

use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::error::Result as LinkResult;
use super::handshake::Identity;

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
}

#[cfg(not(feature = "tls"))]
impl Stream {
    pub(super) async fn dialled(stream: TcpStream, _: &Identity) -> io::Result<Stream> {
        Ok(Stream::Plain(stream))
    }

    pub(super) async fn accepted(stream: TcpStream, _: &Identity) -> io::Result<Stream> {
        Ok(Stream::Plain(stream))
    }

    pub(super) fn check_certificate(&self) -> LinkResult<()> {
        Ok(())
    }
}

#[cfg(feature = "tls")]
impl Stream {
    /// Wraps a dialed connection, performing the TLS handshake if TLS is configured.
    pub(super) async fn dialled(stream: TcpStream, identity: &Identity) -> io::Result<Stream> {
        match &identity.tls {
            Some(tls) => Ok(Stream::Tls(Box::new(tls.connect(stream).await?))),
            None => Ok(Stream::Plain(stream)),
        }
    }

    /// Wraps an accepted connection, performing the TLS handshake if TLS is configured.
    pub(super) async fn accepted(stream: TcpStream, identity: &Identity) -> io::Result<Stream> {
        match &identity.tls {
            Some(tls) => Ok(Stream::Tls(Box::new(tls.accept(stream).await?))),
            None => Ok(Stream::Plain(stream)),
        }
    }

    /// Checks that the peer's certificate, if TLS is used, was issued for a node.
    pub(super) fn check_certificate(&self) -> LinkResult<()> {
        match self {
            Stream::Tls(stream) if !crate::transport::tls::is_from_node(stream) => {
                Err(super::Error::Certificate)
            }
            _ => Ok(()),
        }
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
