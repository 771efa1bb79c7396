//! A blocking connection.
//!
//! A [`Connection`] queues commands, sends them together and returns their replies one by one, so
//! it supports pipelining. A thread with many connections calls [`wait`] to find those that can be
//! read. A replication stream, which is not a sequence of replies, reads the received bytes itself.

use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};

use crate::reply::Reply;
use crate::scanner::{REPLY_LEN_MAX, Scanner, malformed};
use crate::tls::{Stream, Tls};

/// The least room for one read, in bytes. It exceeds what TLS decrypts at once, so no data stays
/// behind where [`wait`] cannot see it.
const READ_LEN_MIN: usize = 64 << 10;
/// While reads fill the buffer, it grows to this size.
const READ_LEN_MAX: usize = 1 << 20;
/// A reply may take one second longer than the timeout for each this many bytes.
const BYTES_PER_SECOND_MIN: usize = 16 << 10;

/// The arguments of `AUTH`.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    /// The ACL user, or `None` for `default`.
    pub user: Option<Vec<u8>>,
    /// The password.
    pub password: Vec<u8>,
}

impl fmt::Debug for Login {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Login").finish_non_exhaustive()
    }
}

/// How to connect to a server.
#[derive(Clone, Debug)]
pub struct Options {
    /// Encrypts the connection. There is never a fallback to plain text.
    pub tls: Option<Tls>,
    /// Authenticates the connection.
    pub login: Option<Login>,
    /// The timeout for connecting to one address, and for each step of the TLS handshake.
    pub connect_timeout: Duration,
    /// The timeout of a read or a write.
    pub timeout: Duration,
    /// The size limit of a reply, in bytes.
    pub reply_len_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            tls: None,
            login: None,
            connect_timeout: Duration::from_secs(5),
            // A disk can stall for several seconds.
            timeout: Duration::from_secs(60),
            reply_len_max: REPLY_LEN_MAX,
        }
    }
}

/// The reason why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The server cannot be reached, the TLS handshake failed, or the connection broke.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The server answered `AUTH` with this error.
    #[error("the login was refused: {0}")]
    Login(String),
}

/// A connection to a server. After an error other than a timeout of [`fill`](Self::fill), it must
/// not be used again, and the outcome of its unanswered commands is unknown.
pub struct Connection {
    stream: Box<dyn Stream>,
    timeout: Duration,
    scanner: Scanner,
    /// The bytes in `start..end` have been received and not consumed.
    input: Vec<u8>,
    start: usize,
    end: usize,
    /// Commands that have not been sent yet.
    output: Vec<u8>,
}

impl fmt::Debug for Connection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_tuple("Connection").field(self.socket()).finish()
    }
}

impl Connection {
    /// Connects to `HOST:PORT` and logs in.
    ///
    /// # Errors
    ///
    /// Fails if none of the host's addresses can be reached, or the server or the login is refused.
    pub fn connect(address: &str, options: &Options) -> Result<Connection, ConnectError> {
        // A name may resolve to several addresses, and the server may listen on only one of them.
        let mut socket = Err(io::Error::other("the name does not resolve"));
        for resolved in address.to_socket_addrs()? {
            socket = TcpStream::connect_timeout(&resolved, options.connect_timeout);
            if socket.is_ok() {
                break;
            }
        }
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let mut connection = Connection::over(socket?, host.trim_matches(['[', ']']), options)?;

        if let Some(login) = &options.login {
            connection.log_in(login)?;
        }
        Ok(connection)
    }

    /// Connects without TLS or a login, or fails after `timeout`.
    pub fn open(address: SocketAddr, timeout: Duration) -> io::Result<Connection> {
        Connection::over(TcpStream::connect_timeout(&address, timeout)?, "", &Options::default())
    }

    fn over(socket: TcpStream, host: &str, options: &Options) -> io::Result<Connection> {
        socket.set_nodelay(true)?;
        socket.set_write_timeout(Some(options.timeout))?;
        socket.set_read_timeout(Some(options.connect_timeout))?;
        let stream = match &options.tls {
            None => Box::new(socket),
            Some(tls) => tls.connect(host, socket).map_err(|error| {
                let error = explain(error);
                let advice = if error.kind() == ErrorKind::PermissionDenied {
                    "use a host name that the certificate has, or skip this check with --insecure \
                     (in a server's settings, tls-verify-hostname no)"
                } else {
                    "check that the port has TLS and that its authority is trusted"
                };
                io::Error::new(error.kind(), format!("the TLS handshake failed: {error}; {advice}"))
            })?,
        };
        stream.socket().set_read_timeout(Some(options.timeout))?;

        Ok(Connection {
            stream,
            timeout: options.timeout,
            scanner: Scanner::new(options.reply_len_max),
            input: Vec::new(),
            start: 0,
            end: 0,
            output: Vec::new(),
        })
    }

    fn log_in(&mut self, login: &Login) -> Result<(), ConnectError> {
        let reply = match &login.user {
            Some(user) => self.ask(&[b"AUTH", user, &login.password])?,
            None => self.ask(&[b"AUTH", &login.password])?,
        };
        match reply {
            // A server that needs no password is fine.
            Reply::Error(text) if text.contains("without any password") => Ok(()),
            Reply::Error(text) => Err(ConnectError::Login(text)),
            reply if reply.is_ok() => Ok(()),
            _ => Err(malformed("the reply to AUTH is neither OK nor an error").into()),
        }
    }

    /// Returns the socket, for changing its timeouts or for shutting it down from another thread.
    pub fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }

    /// Queues a command.
    pub fn queue(&mut self, arguments: &[&[u8]]) {
        let out = &mut self.output;
        // Writing to a vector cannot fail.
        let _ = write!(out, "*{}\r\n", arguments.len());
        for argument in arguments {
            let _ = write!(out, "${}\r\n", argument.len());
            out.extend_from_slice(argument);
            out.extend_from_slice(b"\r\n");
        }
    }

    /// Queues bytes as they are.
    pub fn queue_bytes(&mut self, bytes: &[u8]) {
        self.output.extend_from_slice(bytes);
    }

    /// Sends everything that is queued.
    pub fn send(&mut self) -> io::Result<()> {
        let sent = self.stream.write_all(&self.output).and_then(|()| self.stream.flush());
        self.output.clear();
        sent.map_err(explain)
    }

    /// Sends one command and waits for its reply.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks or times out, and with [`ErrorKind::InvalidData`] if the
    /// reply is malformed or too large.
    pub fn ask(&mut self, arguments: &[&[u8]]) -> io::Result<Reply> {
        self.queue(arguments);
        self.send()?;
        self.reply()
    }

    /// Waits for the next reply. Fails like [`ask`](Connection::ask).
    pub fn reply(&mut self) -> io::Result<Reply> {
        let began = Instant::now();
        loop {
            if let Some(reply) = self.take()? {
                return Ok(reply);
            }
            // The socket's timeout alone would wait for ever for a server that sends single bytes.
            let extra = Duration::from_secs((self.received().len() / BYTES_PER_SECOND_MIN) as u64);
            if began.elapsed() > self.timeout + extra {
                return Err(explain(ErrorKind::TimedOut.into()));
            }
            self.fill()?;
        }
    }

    /// Returns the next reply if all of it has been received. Fails if it is not valid RESP.
    pub fn take(&mut self) -> io::Result<Option<Reply>> {
        let received = &self.input[self.start..self.end];
        let Some(len) = self.scanner.scan(received)? else { return Ok(None) };
        self.start += len;
        Reply::decode(&received[..len]).map(Some)
    }

    /// Returns the bytes that have been received and not consumed.
    pub fn received(&self) -> &[u8] {
        &self.input[self.start..self.end]
    }

    /// Discards the first `len` [received](Self::received) bytes. Panics if there are fewer.
    pub fn consume(&mut self, len: usize) {
        assert!(len <= self.end - self.start, "only received bytes can be consumed");
        self.start += len;
    }

    /// Waits until more bytes have been received.
    ///
    /// # Errors
    ///
    /// Fails if the connection is broken or closed. Silence gives [`ErrorKind::TimedOut`].
    pub fn fill(&mut self) -> io::Result<()> {
        if self.received().len() > REPLY_LEN_MAX {
            return Err(malformed("the server has sent more than any reply can have"));
        }
        self.make_room();

        loop {
            match self.stream.read(&mut self.input[self.end..]) {
                Ok(0) => return Err(explain(ErrorKind::UnexpectedEof.into())),
                Ok(len) => break self.end += len,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(explain(error)),
            }
        }
        Ok(())
    }

    fn make_room(&mut self) {
        let was_full = self.end == self.input.len();
        if self.start > 0 {
            self.input.copy_within(self.start..self.end, 0);
            self.end -= std::mem::take(&mut self.start);
        }

        let room = if was_full { 2 * self.input.len() } else { 0 };
        let len = self.end + room.clamp(READ_LEN_MIN, READ_LEN_MAX);
        if len > self.input.len() {
            self.input.resize(len, 0);
        }
    }
}

/// Replaces the system's and rustls's wording of a timeout and of the end of the stream.
fn explain(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => {
            io::Error::new(ErrorKind::TimedOut, "the server does not answer in time")
        }
        ErrorKind::UnexpectedEof => {
            io::Error::new(ErrorKind::UnexpectedEof, "closed by the server")
        }
        _ => error,
    }
}

/// Waits until one of `connections` is readable or `timeout` has passed. Sets one flag in `ready`
/// per connection, which is true if it has bytes for [`Connection::fill`].
pub fn wait<'a>(
    connections: impl Iterator<Item = &'a Connection>,
    timeout: Duration,
    ready: &mut Vec<bool>,
) -> io::Result<()> {
    let mut polled: Vec<PollFd<'_>> =
        connections.map(|one| PollFd::new(one.socket(), PollFlags::IN)).collect();
    let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
    match rustix::event::poll(&mut polled, Some(&timeout)) {
        Ok(_) | Err(rustix::io::Errno::INTR) => {}
        Err(error) => return Err(error.into()),
    }

    // Errors and hang-ups count as readable, because the next read reports them.
    ready.clear();
    ready.extend(polled.iter().map(|one| !one.revents().is_empty()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Connects to a server that sends `first`, and then `repeated` until the client hangs up.
    fn connect(
        first: Vec<u8>,
        repeated: &'static [u8],
        options: &Options,
    ) -> Result<Connection, ConnectError> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || -> io::Result<()> {
            let (mut socket, _) = listener.accept()?;
            socket.write_all(&first)?;
            loop {
                socket.write_all(repeated)?;
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        Connection::connect(&address, options)
    }

    #[test]
    fn large_and_small_replies_arrive_in_order() {
        let value: Vec<u8> = (0..3_000_000_u32).map(|at| (at % 251) as u8).collect();
        let first = [b":1\r\n$3000000\r\n", &value[..], b"\r\n"].concat();
        let mut connection = connect(first, b"+OK\r\n", &Options::default()).unwrap();
        assert_eq!(connection.reply().unwrap(), Reply::Integer(1));
        assert!(connection.reply().unwrap() == Reply::Bulk(value));
        assert!(connection.reply().unwrap().is_ok());
    }

    #[test]
    fn an_endless_reply_ends_at_a_limit() {
        let small = Options { reply_len_max: 1000, ..Options::default() };
        let error = connect(b"+".into(), &[b'a'; 100], &small).unwrap().reply().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);

        let impatient = Options { timeout: Duration::from_millis(100), ..Options::default() };
        let error = connect(b"+".into(), b"a", &impatient).unwrap().reply().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    }

    #[test]
    fn a_refused_login_is_an_error_of_its_own() {
        let login = Some(Login { user: Some(b"app".into()), password: b"tide".into() });
        let options = Options { login, ..Options::default() };
        let refused = connect(Vec::new(), b"-WRONGPASS no\r\n", &options);
        assert!(matches!(refused, Err(ConnectError::Login(text)) if text == "WRONGPASS no"));
    }
}
