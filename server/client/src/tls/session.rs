//! Loads certificates and performs the handshake, with rustls.

use std::fs::File;
use std::io;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, SignatureScheme,
    StreamOwned,
};
use strandline_disk::text;

use super::{NameCheck, Stream, TlsError, TlsFiles};

/// The trusted authorities and the client's own certificate, for TLS 1.2 and 1.3.
#[derive(Clone, Debug)]
pub struct Tls(Arc<ClientConfig>);

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or invalid, or the processor is too old.
    pub fn load(files: TlsFiles<'_>, names: NameCheck) -> Result<Tls, TlsError> {
        if !graviola::util::is_cpu_supported() {
            return Err(unusable("this processor lacks the instructions; use an encrypted tunnel"));
        }
        let provider = Arc::new(rustls_graviola::default_provider());
        let algorithms = provider.signature_verification_algorithms;
        let builder = ClientConfig::builder_with_provider(provider);
        let builder = builder.with_safe_default_protocol_versions().map_err(unusable)?;

        let mut roots = RootCertStore::empty();
        if let Some(path) = files.authorities {
            for authority in read_certificates("authority", path)? {
                roots.add(authority).map_err(|error| unreadable("authority", path, error))?;
            }
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let verifier = Arc::new(Verifier { roots, names, algorithms });
        let builder = builder.dangerous().with_custom_certificate_verifier(verifier);

        let config = match (files.certificate, files.key) {
            (None, None) => builder.with_no_client_auth(),
            (Some(certificate), Some(path)) => {
                let chain = read_certificates("certificate", certificate)?;
                let key = PrivateKeyDer::from_pem_slice(&read_pem("key", path)?);
                let key = key.map_err(|error| unreadable("key", path, error))?;
                builder.with_client_auth_cert(chain, key).map_err(unusable)?
            }
            _ => return Err(unusable("give both a certificate and its key, or neither")),
        };
        Ok(Tls(Arc::new(config)))
    }

    /// Returns the settings of rustls, for a caller that drives the connection itself.
    pub fn config(&self) -> Arc<ClientConfig> {
        self.0.clone()
    }

    /// Performs the handshake with the server named `host`. A certificate for another host gives
    /// [`io::ErrorKind::PermissionDenied`].
    pub(crate) fn connect(&self, host: &str, mut socket: TcpStream) -> io::Result<Box<dyn Stream>> {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let mut session = ClientConnection::new(self.0.clone(), name).map_err(io::Error::other)?;
        while session.is_handshaking() {
            session.complete_io(&mut socket).map_err(mark_wrong_name)?;
        }
        Ok(Box::new(StreamOwned::new(session, socket)))
    }
}

impl Stream for StreamOwned<ClientConnection, TcpStream> {
    fn socket(&self) -> &TcpStream {
        &self.sock
    }
}

fn mark_wrong_name(error: io::Error) -> io::Error {
    use rustls::CertificateError::{NotValidForName, NotValidForNameContext};
    match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(
            NotValidForName | NotValidForNameContext { .. },
        )) => io::Error::new(io::ErrorKind::PermissionDenied, error),
        _ => error,
    }
}

fn unusable(reason: impl ToString) -> TlsError {
    TlsError::Unusable(reason.to_string())
}

fn unreadable(what: &'static str, path: &Path, reason: impl ToString) -> TlsError {
    TlsError::File { what, path: path.to_owned(), reason: reason.to_string() }
}

fn read_pem(what: &'static str, path: &Path) -> Result<Vec<u8>, TlsError> {
    File::open(path).and_then(text::read_pem).map_err(|error| unreadable(what, path, error))
}

fn read_certificates(
    what: &'static str,
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    CertificateDer::pem_slice_iter(&read_pem(what, path)?)
        .collect::<Result<Vec<_>, _>>()
        .and_then(|all| if all.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(all) })
        .map_err(|error| unreadable(what, path, error))
}

/// Accepts a valid server certificate that one of `roots` has signed, and that satisfies `names`.
#[derive(Debug)]
struct Verifier {
    roots: RootCertStore,
    names: NameCheck,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificate = ParsedCertificate::try_from(certificate)?;
        rustls::client::verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        )?;

        let verify = |name: &ServerName<'_>| rustls::client::verify_server_name(&certificate, name);
        let has = |name: &str| ServerName::try_from(name).is_ok_and(|name| verify(&name).is_ok());
        match self.names {
            NameCheck::Off => {}
            NameCheck::HostOr(name) if has(name) => {}
            NameCheck::Host | NameCheck::HostOr(_) => verify(host)?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
