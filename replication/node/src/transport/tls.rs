//! TLS between nodes, and the server side of TLS for clients.
//!
//! Both ends of a peer connection present a certificate signed by the cluster's authority. The
//! certificate names `node.strandline` instead of a host or an id, so nodes can move, and can get
//! their certificates before they join. If a shared secret is also configured, both checks must
//! pass, except while TLS is being turned on or off, when either suffices.
//!
//! Changed certificate files take effect at the next handshake, without a restart.
//!
//! The cryptography needs no C compiler, but it needs a processor from about the last ten years.
//! See `docs/internals/decisions.md`.

mod certificates;
mod expiry;
mod files;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::TlsStage;
use crate::platform::net::TcpStream;
pub use certificates::{Holder, is_for_node, make as make_certificates};
pub use expiry::expiries;
use files::{Reloading, read_authorities, read_certificates, read_key};

/// The name in the certificate of every node.
pub const NODE_NAME: &str = "node.strandline";

/// The reason why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file cannot be read or does not contain the expected PEM section.
    #[error("cannot read the {what} from {}: {reason}; it must be PEM", path.display())]
    File {
        /// The expected contents.
        what: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The description of the failure.
        reason: String,
    },
    /// A file cannot be written.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The private key cannot be opened, or other users have access to it.
    #[error(transparent)]
    Key(#[from] super::secret::Error),
    /// Generating a key or certificate failed.
    #[error("cannot generate a certificate: {0}")]
    Generate(String),
    /// A certificate cannot have this name.
    #[error("{0:?} is not a host name or an IP address; leave out any port")]
    Host(String),
    /// The processor lacks instructions that the cryptography needs.
    #[error(
        "this processor lacks the instructions that TLS needs; use an encrypted tunnel instead"
    )]
    Processor,
    /// The files do not belong together.
    #[error("the certificate, key and authority do not fit together: {0}")]
    Refused(#[from] rustls::Error),
}

/// A node's certificate and the authorities that it trusts for peer connections.
#[derive(Clone, Debug)]
pub struct Tls {
    configs: Arc<Reloading<Configs>>,
    stage: TlsStage,
}

/// The configuration from one version of a node's files.
#[derive(Clone)]
struct Configs {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    /// The Unix time at which the first of the certificates expires.
    expires_s: Option<u64>,
}

impl Tls {
    /// Reads a node's certificate and key, and the certificates of the cluster's authorities. There
    /// can be several authorities while one replaces another.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid, the key is not private, or the processor is too
    /// old.
    pub fn load(certificate: &Path, key: &Path, authority: &Path) -> Result<Tls, Error> {
        let paths = [certificate, key, authority].map(Path::to_owned);
        let configs = Reloading::new(paths.to_vec(), move || {
            let [certificate, key, authority] = &paths;
            let provider = provider()?;
            let key = read_key(key)?;
            let chain = read_certificates("certificate", certificate)?;
            let versions = &[&rustls::version::TLS13];
            let client = ClientConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(versions)?
                .with_root_certificates(read_authorities(authority)?)
                .with_client_auth_cert(chain.clone(), key.clone_key())?;
            let server = ServerConfig::builder_with_provider(provider)
                .with_protocol_versions(versions)?
                .with_client_cert_verifier(ClientAuth::Required(authority.clone()).verifier()?)
                .with_single_cert(chain, key)?;
            let expires_s = expiries(certificate).into_iter().chain(expiries(authority)).min();
            Ok(Configs { client: Arc::new(client), server: Arc::new(server), expires_s })
        });
        Ok(Tls { configs: Arc::new(configs?), stage: TlsStage::Complete })
    }

    /// Sets the stage, while a running cluster turns TLS on or off. By default only TLS is used.
    #[must_use]
    pub fn in_stage(self, stage: TlsStage) -> Tls {
        Tls { stage, ..self }
    }

    /// Returns the Unix time at which the first of the certificates in use expires.
    pub(super) fn expires_s(&self) -> Option<u64> {
        self.configs.get().expires_s
    }

    pub(super) fn stage(&self) -> TlsStage {
        self.stage
    }

    /// Performs the client handshake and verifies that the other end is a node.
    pub(super) async fn connect(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        Ok(TlsConnector::from(self.configs.get().client).connect(node_name(), stream).await?.into())
    }

    /// Performs the server handshake. The caller must check the peer's identity with
    /// [`is_from_node`].
    pub(super) async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        Ok(TlsAcceptor::from(self.configs.get().server).accept(stream).await?.into())
    }
}

/// Whether clients must present a certificate. The path names the file of trusted authorities.
#[derive(Clone, Debug)]
pub enum ClientAuth {
    /// Clients are not asked for a certificate.
    None,
    /// A certificate is verified if the client presents one.
    Optional(PathBuf),
    /// Every client needs a valid certificate.
    Required(PathBuf),
}

impl ClientAuth {
    fn authority(&self) -> Option<&Path> {
        match self {
            Self::None => None,
            Self::Optional(path) | Self::Required(path) => Some(path),
        }
    }

    fn verifier(&self) -> Result<Arc<dyn ClientCertVerifier>, Error> {
        let Some(path) = self.authority() else {
            return Ok(WebPkiClientVerifier::no_client_auth());
        };
        let roots = read_authorities(path)?;
        let mut builder = WebPkiClientVerifier::builder_with_provider(roots, provider()?);
        if matches!(self, Self::Optional(_)) {
            builder = builder.allow_unauthenticated();
        }
        Ok(builder.build().map_err(|error| rustls::Error::General(error.to_string()))?)
    }
}

/// The versions of TLS that clients may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Versions {
    /// Only TLS 1.2.
    Tls12,
    /// Only TLS 1.3.
    Tls13,
    /// TLS 1.2 and 1.3.
    Both,
}

/// Accepts TLS connections from clients.
#[derive(Clone, Debug)]
pub struct ClientAcceptor(Arc<Reloading<Arc<ServerConfig>>>);

impl ClientAcceptor {
    /// Reads the server's certificate chain and key.
    ///
    /// # Errors
    ///
    /// Fails like [`Tls::load`].
    pub fn load(
        certificate: &Path,
        key: &Path,
        auth: ClientAuth,
        versions: Versions,
    ) -> Result<Self, Error> {
        let paths = [certificate, key].into_iter().chain(auth.authority());
        let paths = paths.map(Path::to_owned).collect();
        let certificate = certificate.to_owned();
        let key = key.to_owned();
        let versions = match versions {
            Versions::Tls12 => vec![&rustls::version::TLS12],
            Versions::Tls13 => vec![&rustls::version::TLS13],
            Versions::Both => vec![&rustls::version::TLS13, &rustls::version::TLS12],
        };

        let config = Reloading::new(paths, move || {
            let config = ServerConfig::builder_with_provider(provider()?)
                .with_protocol_versions(&versions)?
                .with_client_cert_verifier(auth.verifier()?)
                .with_single_cert(read_certificates("certificate", &certificate)?, read_key(&key)?);
            Ok(Arc::new(config?))
        });
        Ok(Self(Arc::new(config?)))
    }

    /// Performs the server handshake.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks or the client is rejected.
    pub async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<tokio_rustls::server::TlsStream<TcpStream>> {
        TlsAcceptor::from(self.0.get()).accept(stream).await
    }
}

/// Returns whether a handshake has failed because the other end has no valid certificate.
pub fn rejects_certificate(error: &io::Error) -> bool {
    use rustls::Error::{InvalidCertificate, NoCertificatesPresented};
    matches!(cause(error), Some(InvalidCertificate(_) | NoCertificatesPresented))
}

/// Returns the error of TLS in `error`, unless the connection itself has failed.
pub(super) fn cause(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Makes our cryptography the default of the process, which HTTP clients use. A default that the
/// program has already chosen is kept.
///
/// # Errors
///
/// If the processor is too old.
pub fn install_provider() -> Result<(), Error> {
    // This fails only if there is a default already.
    let _ = Arc::unwrap_or_clone(provider()?).install_default();
    Ok(())
}

/// Returns the cryptography provider. Using it on an unsupported processor would panic.
fn provider() -> Result<Arc<rustls::crypto::CryptoProvider>, Error> {
    if graviola::util::is_cpu_supported() {
        Ok(Arc::new(rustls_graviola::default_provider()))
    } else {
        Err(Error::Processor)
    }
}

/// Returns whether the other end presented the certificate of a node. The authority may also sign
/// those of clients.
pub(super) fn is_from_node(stream: &TlsStream<TcpStream>) -> bool {
    let (_, state) = stream.get_ref();
    let presented = state.peer_certificates().and_then(|chain| chain.first());
    presented.is_some_and(names_node)
}

fn names_node(certificate: &CertificateDer<'_>) -> bool {
    ParsedCertificate::try_from(certificate).is_ok_and(|certificate| {
        rustls::client::verify_server_name(&certificate, &node_name()).is_ok()
    })
}

fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("it is a valid DNS name")
}
