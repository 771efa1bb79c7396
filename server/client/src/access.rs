//! The flags with which a subcommand gets access to a running server.

use std::io::ErrorKind;
use std::path::PathBuf;

use clap::Args;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::quoted;

use crate::{ConnectError, Connection, Login, NameCheck, Options, Tls, TlsFiles};

/// The default of `--node`.
pub const DEFAULT_NODE: &str = "127.0.0.1:6379";
const PASSWORD_VARIABLE: &str = "STRANDLINE_REQUIREPASS";

/// Credentials and TLS.
#[derive(Clone, Debug, Default, Args)]
pub struct Access {
    /// The ACL user. The default is `default`.
    #[arg(long)]
    user: Option<String>,
    /// The user's password.
    #[arg(long, env = PASSWORD_VARIABLE, hide_env_values = true, allow_hyphen_values = true)]
    password: Option<String>,
    /// Connect with TLS.
    #[arg(long)]
    pub tls: bool,
    /// The files for TLS.
    #[command(flatten)]
    pub certificates: Certificates,
}

/// The PEM files for TLS, and how to check the server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct Certificates {
    /// The authorities that sign the server's certificate. The default is those of the system.
    #[arg(long, value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// The certificate to present to the server.
    #[arg(long, value_name = "FILE", requires = "key")]
    pub cert: Option<PathBuf>,
    /// The private key of that certificate.
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
    /// Accept a server whose certificate does not name its host. Its authority is still checked.
    #[arg(long)]
    pub insecure: bool,
}

impl Access {
    /// Reads the certificates and returns the options for a connection.
    pub fn options(&self) -> Result<Options> {
        // Ignoring the files would send the password in plain text.
        if !self.tls && self.certificates != Certificates::default() {
            let reason = "--cacert, --cert, --key and --insecure need --tls".into();
            return Err(Error::Usage { reason });
        }

        let tls = self.tls.then(|| self.certificates.load()).transpose()?;
        let login = (self.user.is_some() || self.password.is_some()).then(|| Login {
            user: self.user.clone().map(Vec::from),
            password: self.password.clone().unwrap_or_default().into(),
        });
        Ok(Options { tls, login, ..Options::default() })
    }

    /// Returns these flags for a shell, each after a space. A placeholder replaces the password.
    pub fn flags(&self) -> String {
        let Access { user, password, tls, certificates } = self;
        let Certificates { cacert, cert, key, insecure } = certificates;
        let is_password_inherited = *password == std::env::var(PASSWORD_VARIABLE).ok();

        let flags = [
            user.as_ref().map(|user| format!(" --user {}", quoted(user))),
            (!is_password_inherited).then(|| " --password PASSWORD".to_owned()),
            tls.then(|| " --tls".to_owned()),
            cacert.as_ref().map(|path| format!(" --cacert {}", quoted(path))),
            cert.as_ref().map(|path| format!(" --cert {}", quoted(path))),
            key.as_ref().map(|path| format!(" --key {}", quoted(path))),
            insecure.then(|| " --insecure".to_owned()),
        ];
        flags.into_iter().flatten().collect()
    }

    /// Connects to `HOST:PORT` and logs in.
    pub fn connect(&self, address: &str) -> Result<Connection> {
        connect(address, &self.options()?)
    }
}

impl Certificates {
    /// Reads the files.
    pub fn load(&self) -> Result<Tls> {
        let files = TlsFiles {
            authorities: self.cacert.as_deref(),
            certificate: self.cert.as_deref(),
            key: self.key.as_deref(),
        };
        let names = if self.insecure { NameCheck::Off } else { NameCheck::Host };
        Tls::load(files, names).map_err(|error| Error::Usage { reason: error.to_string() })
    }
}

fn has_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}

/// Connects to `HOST:PORT`, and explains a failure.
pub fn connect(address: &str, options: &Options) -> Result<Connection> {
    Connection::connect(address, options).map_err(|error| match error {
        // The server is running, but its certificate names another host.
        ConnectError::Io(source) if source.kind() == ErrorKind::PermissionDenied => {
            Error::Refused { reason: format!("the connection to {address} failed: {source}") }
        }
        ConnectError::Io(_) if !has_port(address) => {
            Error::Usage { reason: format!("{address} is no address; write it as HOST:PORT") }
        }
        ConnectError::Io(source) => Error::Connection { address: address.into(), source },
        ConnectError::Login(text) => Error::Refused {
            reason: format!("{address} replied to AUTH with: {text}; check the user and password"),
        },
    })
}
