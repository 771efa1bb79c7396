//! TLS to a server's client port.
//!
//! The server is verified in one of two ways:
//!
//! | trusted authorities | check |
//! |---|---|
//! | from a file | One of them has signed the certificate. The name is not checked. |
//! | of the system | One of them has signed the certificate, and it names the host. |
//!
//! The first is what Redis and redis-cli do, so certificates that were made for them often name no
//! host. Those of `strandline cluster certificates` name a node id. A public authority signs
//! anybody's certificate, so there the name is essential.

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
    pub fn load(_: TlsFiles<'_>) -> Result<Tls, TlsError> {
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
