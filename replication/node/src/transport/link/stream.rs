//! The byte stream of a peer connection: TCP, or TLS over TCP.

use std::io;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::handshake::Role;
use crate::transport::Security;

/// A peer connection, with or without TLS.
pub(super) type Stream = Box<dyn Socket>;

pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin {
    fn tcp(&mut self) -> &mut TcpStream;

    /// Whether the peer's certificate was issued for a node. It is `None` without TLS.
    fn is_from_node(&self) -> Option<bool>;
}

impl Socket for TcpStream {
    fn tcp(&mut self) -> &mut TcpStream {
        self
    }

    fn is_from_node(&self) -> Option<bool> {
        None
    }
}

#[cfg(feature = "tls")]
impl Socket for tokio_rustls::TlsStream<TcpStream> {
    fn tcp(&mut self) -> &mut TcpStream {
        self.get_mut().0
    }

    fn is_from_node(&self) -> Option<bool> {
        Some(crate::transport::tls::is_from_node(self))
    }
}

/// Wraps one end of a connection, and performs the TLS handshake if TLS is configured.
#[cfg_attr(not(feature = "tls"), allow(unused_variables))]
pub(super) async fn wrap(socket: TcpStream, role: Role, security: &Security) -> io::Result<Stream> {
    #[cfg(feature = "tls")]
    if let Some(tls) = &security.tls {
        return Ok(Box::new(match role {
            Role::Dialer => tls.connect(socket).await?,
            Role::Acceptor => tls.accept(socket).await?,
        }));
    }
    Ok(Box::new(socket))
}
