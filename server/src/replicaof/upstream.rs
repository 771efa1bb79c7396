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
pub struct Upstream {
    connection: Connection,
    /// The length of the last frame, which is consumed when the next one is wanted.
    frame_len: usize,
}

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
            Ok(connection) => Ok(Self { connection, frame_len: 0 }),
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
        self.connection.socket().try_clone()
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
        match self.connection.ask(&words) {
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

    /// Waits for the next frame. Also returns whether another complete one is already buffered.
    ///
    /// # Errors
    ///
    /// If the connection fails or is silent, or the frame is corrupt.
    pub fn next_frame(&mut self) -> Result<(Frame<'_>, bool), Error> {
        self.connection.consume(std::mem::take(&mut self.frame_len));
        self.frame_len = loop {
            match whole_frame(self.connection.received())? {
                Some(len) => break len,
                // A large frame may take long, so only silence counts as a timeout.
                None => self.connection.fill().map_err(Error::Lost)?,
            }
        };

        let (bytes, rest) = self.connection.received().split_at(self.frame_len);
        Ok((frame::decode(bytes)?, whole_frame(rest)?.is_some()))
    }

    /// Tells the primary that this node's log is durable up to `last`.
    pub(super) fn acknowledge(&mut self, last: Index) -> Result<(), Error> {
        let mut bytes = Vec::new();
        Frame::Durable(last).encode(&mut bytes);
        self.connection.queue_bytes(&bytes);
        self.connection.send().map_err(Error::Lost)
    }
}

/// Returns the length of the first frame in `received`, if it has arrived completely.
fn whole_frame(received: &[u8]) -> Result<Option<usize>, Error> {
    let Some(header) = received.first_chunk() else { return Ok(None) };
    let len = frame::body_len(header)? + frame::HEADER_LEN;
    Ok((received.len() >= len).then_some(len))
}
