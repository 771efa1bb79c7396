//! TLS for client connections, as configured by the `tls-*` settings.

use std::io;

use strandline_node::platform::net::TcpStream;

use crate::config::{AuthClients, Config};
use crate::error::{Error, Result};
use crate::net::socket::Stream;

/// The first byte that a TLS client sends. No request in RESP or HTTP starts with it.
const HANDSHAKE_RECORD: u8 = 0x16;

/// The server side of TLS on one port.
#[derive(Clone, Debug)]
pub struct ClientTls {
    #[cfg(feature = "tls")]
    acceptor: strandline_node::transport::tls::ClientAcceptor,
    /// Whether the port also serves clients without TLS.
    pub(crate) is_optional: bool,
}

impl ClientTls {
    /// Loads the certificates, or returns `None` if `tls-port` is not set.
    pub(crate) fn load(config: &Config) -> Result<Option<Self>> {
        // A replica with unusable files must fail now, and not each time that it connects.
        if config.tls_replication {
            config.outgoing_tls().map_err(|error| Error::Tls(error.to_string()))?;
        }

        Self::with_client_auth(config, config.tls_auth_clients)
    }

    /// Like [`load`](Self::load), with `client_auth` in place of `tls-auth-clients`.
    pub(crate) fn with_client_auth(
        config: &Config,
        client_auth: AuthClients,
    ) -> Result<Option<Self>> {
        (config.tls_port != 0).then(|| Self::open(config, client_auth)).transpose()
    }

    /// Performs the handshake, unless it is optional and the client does not begin one.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Stream> {
        if self.is_optional {
            let mut first = [0];
            stream.peek(&mut first).await?;
            if first != [HANDSHAKE_RECORD] {
                return Ok(Stream::Tcp(stream));
            }
        }
        self.handshake(stream).await
    }
}

#[cfg(feature = "tls")]
impl ClientTls {
    /// The time that a client has to complete its handshake.
    const HANDSHAKE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

    fn open(config: &Config, client_auth: AuthClients) -> Result<Self> {
        use strandline_node::transport::tls::{ClientAcceptor, ClientAuth, Versions};
        let required = |path: &Option<std::path::PathBuf>, what: &str| {
            path.clone().ok_or_else(|| Error::Tls(format!("tls-port needs {what}")))
        };
        let certificate = required(&config.tls_cert_file, "tls-cert-file")?;
        let key = required(&config.tls_key_file, "tls-key-file")?;
        let advice = "tls-ca-cert-file to verify clients, or tls-auth-clients no";
        let authority = || required(&config.tls_ca_cert_file, advice);
        let client_auth = match client_auth {
            AuthClients::No => ClientAuth::None,
            AuthClients::Optional => ClientAuth::Optional(authority()?),
            AuthClients::Yes => ClientAuth::Required(authority()?),
        };
        let versions = match config.tls_protocols.as_str() {
            "TLSv1.2" => Versions::Tls12,
            "TLSv1.3" => Versions::Tls13,
            _ => Versions::Both,
        };

        let acceptor = ClientAcceptor::load(&certificate, &key, client_auth, versions);
        let acceptor = acceptor.map_err(|error| Error::Tls(error.to_string()))?;
        Ok(Self { acceptor, is_optional: false })
    }

    async fn handshake(&self, stream: TcpStream) -> io::Result<Stream> {
        let handshake = tokio::time::timeout(Self::HANDSHAKE_TIMEOUT, self.acceptor.accept(stream));
        Ok(Stream::Tls(Box::new(handshake.await??.into())))
    }
}

#[cfg(not(feature = "tls"))]
impl ClientTls {
    fn open(_: &Config, _: AuthClients) -> Result<Self> {
        Err(Error::Tls("this program was built without TLS: remove tls-port".into()))
    }

    async fn handshake(&self, _: TcpStream) -> io::Result<Stream> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
