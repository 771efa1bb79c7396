//! A replica's connection to its primary. It sends commands first, and then receives the stream.
//!
//! All calls block. Another thread interrupts them by shutting the socket down.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::time::Duration;

use strandline_client::{ConnectError, Connection, Login, Options, Reply};
use strandline_engine::Index;

use super::frame::{self, Frame};
use crate::config::{Config, Target};
use crate::replicaof::store::timeline::TimelineHistory;

/// The timeout for connecting.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// The timeout for a reply or a frame. The primary sends a heartbeat every second.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The longest reply. A history of 1,024 timelines fits.
const REPLY_LEN_MAX: usize = 1 << 20;

/// Why the connection to the primary failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The primary cannot be reached.
    #[error("the primary at {target} cannot be reached: {source}")]
    Unreachable {
        /// Its address.
        target: Target,
        /// The system's error.
        source: io::Error,
    },
    /// The connection ended.
    #[error("the connection to the primary was lost: {0}")]
    Lost(io::Error),
    /// The password is missing or wrong.
    #[error(
        "the primary rejects the password ({0}); run CONFIG SET masterauth <password> here, \
         with the primary's requirepass or the password of masteruser"
    )]
    Password(String),
    /// The primary replied with this error.
    #[error("the primary refuses: {0}")]
    Refused(String),
    /// The server is not Strandline, or only one side uses TLS.
    #[error("the server there is not Strandline, or tls-replication does not fit its port: {0}")]
    Foreign(String),
    /// The primary violated the protocol.
    #[error("the primary sends {0}")]
    Malformed(&'static str),
}

impl From<frame::Reason> for Error {
    fn from(reason: frame::Reason) -> Self {
        Error::Malformed(reason)
    }
}

/// The primary's reply to `FOLLOW HELLO`.
#[derive(Clone, Debug)]
pub struct Hello {
    /// The run ids of the primary and of the servers above it.
    pub path: Vec<String>,
    /// The first entry in its log.
    pub first: Index,
    /// Its last durable entry.
    pub last: Index,
    /// The timelines of its log.
    pub history: TimelineHistory,
}

/// A blocking connection to a primary.
#[derive(Debug)]
pub struct Upstream(Connection);

impl Upstream {
    /// Connects as `tls-replication` says, and logs in as `masteruser` if there is such a user or
    /// `password` is not empty.
    ///
    /// # Errors
    ///
    /// If the primary cannot be reached or rejects the password.
    pub fn connect(config: &Config, target: &Target, password: &str) -> Result<Self, Error> {
        let unreachable = |source| Error::Unreachable { target: target.clone(), source };
        let tls = config.tls_replication.then(|| config.outgoing_tls());
        let user = config.masteruser.as_deref();
        let login = Login { user: user.map(Vec::from), password: password.into() };
        let options = Options {
            tls: tls.transpose().map_err(io::Error::other).map_err(unreachable)?,
            login: (user.is_some() || !password.is_empty()).then_some(login),
            connect_timeout: CONNECT_MAX,
            timeout: SILENCE_MAX,
            reply_len_max: REPLY_LEN_MAX,
        };

        match Connection::connect(&target.to_string(), &options) {
            Ok(connection) => Ok(Self(connection)),
            Err(ConnectError::Io(error)) => Err(unreachable(error)),
            Err(ConnectError::Login(text)) if text.starts_with("WRONGPASS") => {
                Err(Error::Password(text))
            }
            Err(ConnectError::Login(text)) => Err(Error::Refused(text)),
        }
    }

    /// Returns another handle to the socket, with which it can be shut down.
    ///
    /// # Errors
    ///
    /// If the process has run out of file descriptors.
    pub fn handle(&self) -> io::Result<TcpStream> {
        self.0.socket().try_clone()
    }

    /// Asks the primary for its position and history.
    ///
    /// # Errors
    ///
    /// If the connection fails, a password is needed, or the server is not Strandline.
    pub fn hello(&mut self, run_id: &str) -> Result<Hello, Error> {
        let version = frame::VERSION.to_string();
        let text = match self.ask(&["FOLLOW", "HELLO", &version, run_id]) {
            Err(Error::Refused(text)) if text.starts_with("NOAUTH") => {
                return Err(Error::Password(text));
            }
            Err(Error::Refused(text)) if text.contains("unknown command") => {
                return Err(Error::Foreign(text));
            }
            other => other?,
        };
        let fields: BTreeMap<&str, &str> =
            text.lines().filter_map(|line| line.split_once(':')).collect();
        let field = |name| {
            fields.get(name).copied().ok_or(Error::Malformed("an incomplete reply to FOLLOW HELLO"))
        };
        let number = |name| {
            field(name)?.parse().map(Index).map_err(|_| Error::Malformed("an invalid index"))
        };
        let history = TimelineHistory::from_text(field("history")?);
        Ok(Hello {
            path: field("path")?.split(',').map(str::to_owned).collect(),
            first: number("first")?,
            last: number("last")?,
            history: history.ok_or(Error::Malformed("an invalid timeline history"))?,
        })
    }

    /// Sends a command and returns the text of its reply.
    ///
    /// # Errors
    ///
    /// [`Error::Refused`] for an error reply, or a connection error.
    pub fn ask(&mut self, words: &[&str]) -> Result<String, Error> {
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        match self.0.ask(&words) {
            Ok(Reply::Status(text)) => Ok(text),
            Ok(Reply::Bulk(bytes)) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
            Ok(Reply::Error(text)) => Err(Error::Refused(text)),
            Ok(_) => Err(Error::Malformed("a reply of the wrong type")),
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                Err(Error::Foreign(error.to_string()))
            }
            Err(error) => Err(Error::Lost(error)),
        }
    }

    /// Passes each frame to `take`, with a buffer for an answer, and a flag that says whether
    /// another complete frame is already buffered. Ends when `take` returns a value.
    ///
    /// # Errors
    ///
    /// If the connection fails or is silent, a frame is corrupt, or `take` fails.
    pub fn take_frames<T>(
        &mut self,
        mut take: impl FnMut(&mut Vec<u8>, Frame<'_>, bool) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        let mut answer = Vec::new();
        loop {
            let Some(len) = whole_frame(self.0.received())? else {
                // A large frame may take long, so only silence counts as a timeout.
                self.0.fill().map_err(Error::Lost)?;
                continue;
            };
            let (bytes, rest) = self.0.received().split_at(len);
            let done = take(&mut answer, frame::decode(bytes)?, whole_frame(rest)?.is_some())?;
            self.0.consume(len);

            if !answer.is_empty() {
                self.0.queue_bytes(&std::mem::take(&mut answer));
                self.0.send().map_err(Error::Lost)?;
            }
            if let Some(done) = done {
                return Ok(done);
            }
        }
    }
}

/// Returns the length of the first frame in `received`, if it has arrived completely.
fn whole_frame(received: &[u8]) -> Result<Option<usize>, Error> {
    let Some(header) = received.first_chunk() else { return Ok(None) };
    let len = frame::body_len(header)? + frame::HEADER_LEN;
    Ok((received.len() >= len).then_some(len))
}
