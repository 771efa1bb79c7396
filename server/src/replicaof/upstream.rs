//! A replica's connection to its primary. It sends commands first, and then receives the stream.
//!
//! All calls block. Another thread interrupts them by shutting the socket down.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use strandline_engine::Index;

use super::frame::{self, Frame};
use super::state_file::Target;
use super::timeline::TimelineHistory;

/// The timeout for connecting.
const CONNECT_MAX: Duration = Duration::from_secs(2);
/// The timeout for a reply or a frame. The primary sends a heartbeat every second.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// How often a blocked read checks its deadline.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The longest line of a reply.
const LINE_LEN_MAX: usize = 64 << 10;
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
         with the primary's requirepass"
    )]
    Password(String),
    /// The primary replied with this error.
    #[error("the primary refuses: {0}")]
    Refused(String),
    /// The server is not Strandline.
    #[error("the server there is not Strandline; it replied: {0}")]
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
    stream: TcpStream,
    /// Received bytes. Those before `taken` have been processed.
    input: Vec<u8>,
    taken: usize,
}

impl Upstream {
    /// Connects, and authenticates unless `password` is empty.
    ///
    /// # Errors
    ///
    /// If the primary cannot be reached or rejects the password.
    pub fn connect(target: &Target, password: &str) -> Result<Self, Error> {
        let unreachable = |source| Error::Unreachable { target: target.clone(), source };
        let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
        let addresses = (target.host.as_str(), target.port).to_socket_addrs();
        for address in addresses.map_err(unreachable)? {
            match TcpStream::connect_timeout(&address, CONNECT_MAX) {
                Ok(stream) => {
                    let settings = stream
                        .set_nodelay(true)
                        .and_then(|()| stream.set_read_timeout(Some(POLL_INTERVAL)))
                        .and_then(|()| stream.set_write_timeout(Some(SILENCE_MAX)));
                    settings.map_err(unreachable)?;
                    let mut upstream = Self { stream, input: Vec::new(), taken: 0 };
                    upstream.authenticate(password)?;
                    return Ok(upstream);
                }
                Err(error) => last = error,
            }
        }
        Err(unreachable(last))
    }

    /// Returns another handle to the socket, with which it can be shut down.
    ///
    /// # Errors
    ///
    /// If the process has run out of file descriptors.
    pub fn handle(&self) -> io::Result<TcpStream> {
        self.stream.try_clone()
    }

    fn authenticate(&mut self, password: &str) -> Result<(), Error> {
        if password.is_empty() {
            return Ok(());
        }
        match self.ask(&["AUTH", password]) {
            Err(Error::Refused(text)) if text.starts_with("WRONGPASS") => {
                Err(Error::Password(text))
            }
            // A primary that needs no password is fine.
            Err(Error::Refused(text)) if text.contains("without any password") => Ok(()),
            other => other.map(drop),
        }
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
        let mut request = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            request.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
            request.extend_from_slice(word.as_bytes());
            request.extend_from_slice(b"\r\n");
        }
        self.stream.write_all(&request).map_err(Error::Lost)?;
        let deadline = Instant::now() + SILENCE_MAX;
        let line = self.line(deadline)?;
        let (kind, rest) = line.split_at_checked(1).ok_or(Error::Malformed("an empty reply"))?;
        match kind {
            "+" | ":" => Ok(rest.to_owned()),
            "-" => Err(Error::Refused(rest.to_owned())),
            "$" => {
                let len: usize = rest.parse().map_err(|_| Error::Malformed("a wrong length"))?;
                if len > REPLY_LEN_MAX {
                    return Err(Error::Malformed("a reply that is too long"));
                }
                let bytes = self.exactly(len + 2, deadline)?;
                Ok(String::from_utf8_lossy(&bytes[..len]).into_owned())
            }
            _ => Err(Error::Foreign(line)),
        }
    }

    fn line(&mut self, deadline: Instant) -> Result<String, Error> {
        loop {
            let waiting = &self.input[self.taken..];
            if let Some(len) = waiting.windows(2).position(|pair| pair == b"\r\n") {
                let line = String::from_utf8_lossy(&waiting[..len]).into_owned();
                self.taken += len + 2;
                return Ok(line);
            }
            if waiting.len() > LINE_LEN_MAX {
                return Err(Error::Malformed("a line that is too long"));
            }
            self.receive(deadline)?;
        }
    }

    fn exactly(&mut self, len: usize, deadline: Instant) -> Result<Vec<u8>, Error> {
        while self.input.len() - self.taken < len {
            self.receive(deadline)?;
        }
        let bytes = self.input[self.taken..self.taken + len].to_vec();
        self.taken += len;
        Ok(bytes)
    }

    /// Blocks until more bytes have arrived.
    fn receive(&mut self, deadline: Instant) -> Result<(), Error> {
        while !self.receive_some()? {
            if Instant::now() > deadline {
                return Err(Error::Lost(io::ErrorKind::TimedOut.into()));
            }
        }
        Ok(())
    }

    /// Reads the available bytes. Returns false if none arrived within the poll interval.
    fn receive_some(&mut self) -> Result<bool, Error> {
        if self.taken > 0 {
            self.input.drain(..self.taken);
            self.taken = 0;
        }
        let before = self.input.len();
        self.input.resize(before + (256 << 10).max(before / 2), 0);
        let read = self.stream.read(&mut self.input[before..]);
        self.input.truncate(before + *read.as_ref().unwrap_or(&0));
        match read {
            Ok(0) => Err(Error::Lost(io::ErrorKind::UnexpectedEof.into())),
            Ok(_) => Ok(true),
            Err(error) => match error.kind() {
                io::ErrorKind::WouldBlock
                | io::ErrorKind::TimedOut
                | io::ErrorKind::Interrupted => Ok(false),
                _ => Err(Error::Lost(error)),
            },
        }
    }

    /// Passes each frame to `take`, with a flag that says whether another complete frame is already
    /// buffered. Ends when `take` returns a value.
    ///
    /// # Errors
    ///
    /// If the connection fails or is silent, a frame is corrupt, or `take` fails.
    pub fn take_frames<T>(
        &mut self,
        mut take: impl FnMut(&mut TcpStream, Frame<'_>, bool) -> Result<Option<T>, Error>,
    ) -> Result<T, Error> {
        loop {
            while self.whole_frame()?.is_none() {
                // A large frame may take long, so only silence counts as a timeout.
                self.receive(Instant::now() + SILENCE_MAX)?;
            }
            while let Some(len) = self.whole_frame()? {
                let start = self.taken;
                self.taken += len;
                let more = self.whole_frame()?.is_some();
                let frame = frame::decode(&self.input[start..start + len])?;
                if let Some(done) = take(&mut self.stream, frame, more)? {
                    return Ok(done);
                }
            }
        }
    }

    /// Returns the length of the next frame, if it has arrived completely.
    fn whole_frame(&self) -> Result<Option<usize>, Error> {
        let waiting = &self.input[self.taken..];
        let Some(header) = waiting.first_chunk() else { return Ok(None) };
        let len = frame::body_len(header)? + frame::HEADER_LEN;
        Ok((waiting.len() >= len).then_some(len))
    }
}
