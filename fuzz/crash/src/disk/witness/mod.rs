//! The *witness*, which remembers on another machine what was acknowledged before a power cut.
//!
//! The protocol is lines of JSON over TCP, and each [`Request`] gets one [`Reply`].
//!
//! 1. A run sends `Begin`, which describes it.
//! 2. On the same connection, it sends `Synced` whenever more writes are durable, and at least
//!    every 20 ms. It sends a count only after the store has acknowledged it, so the witness may
//!    know too few writes, but never too many.
//!    After a second without a report, the witness sends a space, which JSON ignores. If TCP
//!    acknowledges it, the silent machine still has power, so the run is only suspended.
//! 3. If its machine keeps its power, the run ends with `End`, or with `Discard` before it removes
//!    its store.
//! 4. `--verify` sends `Fetch` on a new connection, and gets the [`Record`].
//! 5. When it has checked the store, it sends `Verified` on a third connection. From then on, a new
//!    run may replace the record.
//!
//! Both sides must be the same version of the program. Nothing is written to the witness's disk.

mod client;
mod evidence;
mod record;
mod server;

use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(super) use self::client::{Client, Reporter};
pub(super) use self::evidence::{Evidence, GAP_MS_MAX};
pub(super) use self::record::{End, Place, Record, Run, boot_id};

pub(crate) use self::server::{WitnessArgs, serve};
use super::workload::Counts;

/// Each side gives a connection up if a message takes this long.
const SILENCE_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Begin {
        run: Box<Run>,
        /// Whether the user has asked to replace a record that was never verified.
        replaces: bool,
    },
    Synced {
        counts: Box<Counts>,
        /// See [`Record::idle_ms`].
        idle_ms: Option<u64>,
    },
    End(End),
    Discard,
    /// Asks for the run with this id. If the directory has lost its id, the place identifies it.
    Fetch(Option<u64>, Place),
    Verified(u64),
}

#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    Recorded,
    Record(Box<Record>),
    /// The reason, with what to do.
    Refused(String),
}

struct Connection(BufReader<TcpStream>);

impl Connection {
    fn new(stream: TcpStream) -> io::Result<Connection> {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(SILENCE_MAX))?;
        Ok(Connection(BufReader::new(stream)))
    }

    fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        self.0.get_mut().write_all(&line)
    }

    /// Waits for the next message to begin. Returns true if `time` passes first.
    fn stays_silent(&mut self, time: Duration) -> bool {
        let filled = self.0.get_ref().set_read_timeout(Some(time)).and_then(|()| self.0.fill_buf());
        filled.is_err_and(|error| {
            matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
                || cfg!(windows) && error.kind() == ErrorKind::TimedOut
        })
    }

    /// Sends a byte that the peer's kernel acknowledges, and that the peer ignores.
    fn send_probe(&mut self) -> io::Result<()> {
        self.0.get_mut().write_all(b" ")
    }

    /// Windows does not tell whether the peer's kernel has acknowledged all that was sent.
    #[cfg(windows)]
    fn is_all_acknowledged(&self) -> bool {
        false
    }

    /// Returns whether the peer's kernel has acknowledged all that was sent. Only Linux tells.
    #[cfg(unix)]
    fn is_all_acknowledged(&self) -> bool {
        let socket = std::os::fd::AsRawFd::as_raw_fd(self.0.get_ref());
        let mut pending: libc::c_int = 0;
        // SAFETY: The socket is open, and this request writes one `int` to the pointer.
        #[expect(unsafe_code, reason = "the standard library cannot read the send queue")]
        let status = unsafe { libc::ioctl(socket, libc::TIOCOUTQ, &raw mut pending) };
        status == 0 && pending == 0
    }

    /// Reads a message of at most `len_max` bytes, all of which must arrive within `time`.
    fn receive<T: DeserializeOwned>(&mut self, len_max: usize, time: Duration) -> io::Result<T> {
        let foreign = || io::Error::new(ErrorKind::InvalidData, "it speaks another protocol");
        let started = Instant::now();
        let mut line = Vec::new();

        while line.last() != Some(&b'\n') {
            let left = time.checked_sub(started.elapsed()).ok_or(ErrorKind::TimedOut)?;
            self.0.get_ref().set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
            let bytes = match self.0.fill_buf() {
                Ok([]) => {
                    return Err(io::Error::new(
                        ErrorKind::UnexpectedEof,
                        "it has closed the connection",
                    ));
                }
                Ok(bytes) => bytes,
                Err(error)
                    if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock) =>
                {
                    continue;
                }
                Err(error) => return Err(error),
            };

            let len = bytes.iter().position(|byte| *byte == b'\n').map_or(bytes.len(), |at| at + 1);
            if line.len() + len > len_max {
                return Err(foreign());
            }
            line.extend_from_slice(&bytes[..len]);
            self.0.consume(len);
        }
        serde_json::from_slice(&line).map_err(|_| foreign())
    }
}
