//! The byte stream of a peer connection: TCP, or TLS over TCP.

use std::io;

use tokio::io::{AsyncRead, AsyncWrite};

use super::handshake::Role;
use crate::platform::net::TcpStream;
use crate::transport::Security;

/// The first byte that a dialer with TLS sends.
pub(super) const TLS_HANDSHAKE: u8 = 22;

/// A peer connection, with or without TLS.
pub(super) type Stream = Box<dyn Socket>;

pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin {
    fn tcp(&mut self) -> &mut TcpStream;

    /// Whether the peer's certificate was issued for a node. It is `None` without TLS.
    fn is_from_node(&self) -> Option<bool>;

    fn has_tls(&self) -> bool;
}

impl Socket for TcpStream {
    fn tcp(&mut self) -> &mut TcpStream {
        self
    }

    fn is_from_node(&self) -> Option<bool> {
        None
    }

    fn has_tls(&self) -> bool {
        false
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

    fn has_tls(&self) -> bool {
        true
    }
}

/// Wraps one end of a connection, and performs the TLS handshake if the dialer's stage calls for
/// it. An acceptor can get a plain stream in any stage, so that it can tell the dialer why it
/// refuses.
#[cfg_attr(not(feature = "tls"), allow(unused_variables))]
pub(super) async fn wrap(socket: TcpStream, role: Role, security: &Security) -> io::Result<Stream> {
    #[cfg(feature = "tls")]
    if let Some(tls) = &security.tls {
        match role {
            Role::Dialer if tls.stage() != crate::TlsStage::Accept => {
                return Ok(Box::new(tls.connect(socket).await?));
            }
            Role::Acceptor if begins_with_tls(&socket).await? => {
                return Ok(Box::new(tls.accept(socket).await?));
            }
            _ => {}
        }
    }
    Ok(Box::new(socket))
}

#[cfg(feature = "tls")]
async fn begins_with_tls(socket: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    socket.peek(&mut first).await?;
    Ok(first == [TLS_HANDSHAKE])
}
