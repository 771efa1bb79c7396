//! TLS to a server's client port.
//!
//! A trusted authority, from a file or of the system, must have signed the server's certificate.
//! An authority can sign those of many servers, so the certificate must also name the host, unless
//! [`NameCheck`] says otherwise.

#[cfg(feature = "tls")]
mod session;

use std::io::{Read, Write};
use std::path::{Path, PathBuf};

#[cfg(feature = "tls")]
pub use session::Tls;

/// The PEM files for TLS. All are optional.
#[derive(Clone, Copy, Debug, Default)]
pub struct TlsFiles<'a> {
    /// The authorities that sign the server's certificate. The default is those of the system.
    pub authorities: Option<&'a Path>,
    /// The certificate chain to present to the server.
    pub certificate: Option<&'a Path>,
    /// The private key of that certificate.
    pub key: Option<&'a Path>,
}

/// The name that the server's certificate must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameCheck {
    /// That of the host to which the client connects.
    Host,
    /// That of the host, or this one.
    HostOr(&'static str),
    /// Any name, or none. Every server of the same authority can then pose as this one.
    Off,
}

/// The reason why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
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
    /// The files do not belong together, or this build or machine cannot use TLS.
    #[error("cannot use TLS: {0}")]
    Unusable(String),
}

/// A socket, with or without TLS.
pub(crate) trait Stream: Read + Write + Send + std::fmt::Debug {
    fn socket(&self) -> &std::net::TcpStream;
}

impl Stream for std::net::TcpStream {
    fn socket(&self) -> &std::net::TcpStream {
        self
    }
}

/// The client side of TLS, which this build does not have.
#[cfg(not(feature = "tls"))]
#[derive(Clone, Debug)]
pub enum Tls {}

#[cfg(not(feature = "tls"))]
impl Tls {
    /// Always fails.
    pub fn load(_: TlsFiles<'_>, _: NameCheck) -> Result<Tls, TlsError> {
        Err(TlsError::Unusable("this program was built without the feature tls".into()))
    }

    pub(crate) fn connect(
        &self,
        _: &str,
        _: std::net::TcpStream,
    ) -> std::io::Result<Box<dyn Stream>> {
        match *self {}
    }
}
