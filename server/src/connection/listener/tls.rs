//! TLS for client connections, as configured by the `tls-*` settings.

use std::io;

use tokio::net::TcpStream;

use crate::config::Config;
use crate::connection::socket::Stream;
use crate::runtime::start::{Error, Result};

/// The server side of TLS on `tls-port`.
#[derive(Clone, Debug)]
pub struct ClientTls {
    #[cfg(feature = "tls")]
    acceptor: strandline_node::transport::tls::ClientAcceptor,
}

impl ClientTls {
    /// Loads the certificates, or returns `None` if `tls-port` is not set.
    pub(super) fn load(config: &Config) -> Result<Option<Self>> {
        // A replica with unusable files must fail now, and not each time that it connects.
        if config.is_on("tls-replication") {
            config.outgoing_tls().map_err(|error| Error::Tls(error.to_string()))?;
        }

        if config.number("tls-port") == 0 { Ok(None) } else { Self::open(config).map(Some) }
    }
}

#[cfg(feature = "tls")]
impl ClientTls {
    /// The time that a client has to complete its handshake.
    const HANDSHAKE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

    fn open(config: &Config) -> Result<Self> {
        use strandline_node::transport::tls::{ClientAcceptor, ClientAuth};
        let required = |name: &str, advice: &str| {
            config.path(name).ok_or_else(|| Error::Tls(format!("tls-port needs {name}{advice}")))
        };
        let (certificate, key) = (required("tls-cert-file", "")?, required("tls-key-file", "")?);
        let authority =
            || required("tls-ca-cert-file", " to verify clients, or tls-auth-clients no");
        let client_auth = match config.get("tls-auth-clients") {
            "no" => ClientAuth::None,
            "optional" => ClientAuth::Optional(authority()?.into()),
            _ => ClientAuth::Required(authority()?.into()),
        };
        let acceptor = ClientAcceptor::load(certificate, key, client_auth);
        Ok(Self { acceptor: acceptor.map_err(|error| Error::Tls(error.to_string()))? })
    }

    /// Performs the handshake.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Stream> {
        let handshake = tokio::time::timeout(Self::HANDSHAKE_TIMEOUT, self.acceptor.accept(stream));
        Ok(Stream::Tls(Box::new(handshake.await??)))
    }
}

#[cfg(not(feature = "tls"))]
impl ClientTls {
    fn open(_: &Config) -> Result<Self> {
        Err(Error::Tls("this program was built without TLS: remove tls-port".into()))
    }

    pub(crate) async fn accept(&self, _: TcpStream) -> io::Result<Stream> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
