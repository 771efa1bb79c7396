//! A minimal blocking Redis client.
//!
//! A [`Connection`] queues commands, sends them together and returns their replies one by one, so
//! it supports pipelining. A thread with many connections calls [`wait`] to find those that can be
//! read without blocking.
//!
//! The client understands RESP2 without push messages. It limits the size of a reply, so that
//! connecting to the wrong address cannot exhaust memory.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};

/// The size of one read from the socket, in bytes.
const READ_SIZE: usize = 64 << 10;
/// The maximum size of a reply, in bytes. It is the limit of a value in Redis.
const REPLY_LEN_MAX: usize = 512 << 20;
/// The maximum nesting depth of arrays. The commands we send need at most three levels.
const DEPTH_MAX: usize = 8;
/// The read and write timeout. It is long because a disk can stall for several seconds.
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// A reply from the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A simple string, such as `OK`.
    Status(String),
    /// An error message. Its first word is the error code.
    Error(String),
    /// An integer.
    Integer(i64),
    /// A bulk string.
    Bulk(Vec<u8>),
    /// A null bulk string or null array.
    Null,
    /// An array of replies.
    Array(Vec<Reply>),
}

impl Reply {
    /// Returns whether this is the simple string `OK`.
    pub fn is_ok(&self) -> bool {
        matches!(self, Reply::Status(text) if text == "OK")
    }

    /// Returns the bytes of a bulk string.
    pub fn bytes(&self) -> Option<&[u8]> {
        if let Reply::Bulk(bytes) = self { Some(bytes) } else { None }
    }

    /// Returns the items of an array, or none for any other reply.
    pub fn items(&self) -> &[Reply] {
        if let Reply::Array(items) = self { items } else { &[] }
    }
}

/// A connection to a server.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    /// Bytes received from the server.
    input: Vec<u8>,
    /// The length of the prefix of `input` that has already been returned as replies.
    taken: usize,
    /// Commands that have not been sent yet.
    output: Vec<u8>,
}

impl Connection {
    /// Connects to `address`, or fails after `timeout`.
    pub fn open(address: SocketAddr, timeout: Duration) -> io::Result<Connection> {
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        Ok(Connection { stream, input: Vec::new(), taken: 0, output: Vec::new() })
    }

    /// Returns the socket. Any input that was not returned as a reply is lost.
    pub fn into_stream(self) -> TcpStream {
        self.stream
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

    /// Sends all queued commands.
    pub fn send(&mut self) -> io::Result<()> {
        let sent = self.stream.write_all(&self.output);
        self.output.clear();
        sent
    }

    /// Sends one command and waits for its reply.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks or the reply is not valid RESP.
    pub fn ask(&mut self, arguments: &[&[u8]]) -> io::Result<Reply> {
        self.queue(arguments);
        self.send()?;
        self.reply()
    }

    /// Waits for the next reply. Fails like [`ask`](Connection::ask).
    pub fn reply(&mut self) -> io::Result<Reply> {
        loop {
            if let Some(reply) = self.take()? {
                return Ok(reply);
            }
            self.fill()?;
        }
    }

    /// Returns the next reply if all of it has been received. Fails if it is not valid RESP.
    pub fn take(&mut self) -> io::Result<Option<Reply>> {
        match parse(&self.input[self.taken..], 0)? {
            Some((reply, len)) => {
                self.taken += len;
                Ok(Some(reply))
            }
            None => Ok(None),
        }
    }

    /// Reads from the socket once. Fails if the connection is broken or closed.
    pub fn fill(&mut self) -> io::Result<()> {
        self.input.drain(..self.taken);
        self.taken = 0;
        if self.input.len() > REPLY_LEN_MAX {
            return Err(malformed("a reply is longer than 512 MiB"));
        }
        let len = self.input.len();
        self.input.resize(len + READ_SIZE, 0);
        let result = loop {
            match self.stream.read(&mut self.input[len..]) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result,
            }
        };
        self.input.truncate(len + result.as_ref().map_or(0, |&count| count));
        match result? {
            0 => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "closed by the server")),
            _ => Ok(()),
        }
    }
}

/// Waits until one of `connections` is readable or `timeout` has passed. Sets one flag in `ready`
/// per connection, which is true if [`Connection::fill`] will not block.
pub fn wait<'a>(
    connections: impl Iterator<Item = &'a Connection>,
    timeout: Duration,
    ready: &mut Vec<bool>,
) -> io::Result<()> {
    let mut polled: Vec<PollFd<'_>> =
        connections.map(|one| PollFd::new(&one.stream, PollFlags::IN)).collect();
    let timeout = Timespec::try_from(timeout).map_err(|_| malformed("the timeout is too long"))?;
    match rustix::event::poll(&mut polled, Some(&timeout)) {
        Ok(_) | Err(rustix::io::Errno::INTR) => {}
        Err(error) => return Err(error.into()),
    }
    ready.clear();
    // Errors and hang-ups count as readable, because the next read reports them.
    ready.extend(polled.iter().map(|one| !one.revents().is_empty()));
    Ok(())
}

fn malformed(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_owned())
}

/// Parses the reply at the start of `bytes` and returns it with its length, or `None` if it is
/// incomplete.
pub fn parse(bytes: &[u8], depth: usize) -> io::Result<Option<(Reply, usize)>> {
    if depth > DEPTH_MAX {
        return Err(malformed("replies are nested too deeply"));
    }
    let Some(end) = bytes.iter().position(|&byte| byte == b'\r') else { return Ok(None) };
    if bytes.len() < end + 2 {
        return Ok(None);
    }
    let (Some(&kind), Some(line)) = (bytes.first(), bytes.get(1..end)) else {
        return Err(malformed("expected a reply, found an empty line"));
    };
    let text = || String::from_utf8_lossy(line).into_owned();
    let number = || -> io::Result<i64> {
        let text = std::str::from_utf8(line).map_err(|_| malformed("a length is not a number"))?;
        text.parse().map_err(|_| malformed("a length is not a number"))
    };
    let after = end + 2;
    match kind {
        b'+' => Ok(Some((Reply::Status(text()), after))),
        b'-' => Ok(Some((Reply::Error(text()), after))),
        b':' => Ok(Some((Reply::Integer(number()?), after))),
        b'$' => {
            let Ok(len) = usize::try_from(number()?) else {
                return Ok(Some((Reply::Null, after)));
            };
            if len > REPLY_LEN_MAX {
                return Err(malformed("a value is longer than 512 MiB"));
            }
            match bytes.get(after..after + len + 2) {
                Some(value) => Ok(Some((Reply::Bulk(value[..len].to_vec()), after + len + 2))),
                None => Ok(None),
            }
        }
        b'*' => {
            let Ok(count) = usize::try_from(number()?) else {
                return Ok(Some((Reply::Null, after)));
            };
            let mut at = after;
            let mut replies = Vec::new();
            for _ in 0..count {
                let Some((reply, len)) = parse(&bytes[at..], depth + 1)? else { return Ok(None) };
                replies.push(reply);
                at += len;
            }
            Ok(Some((Reply::Array(replies), at)))
        }
        _ => Err(malformed("the server does not speak the Redis protocol")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVERY_KIND: &[u8] = b"*6\r\n+OK\r\n-ERR no\r\n:-7\r\n$3\r\na\r\n\r\n$-1\r\n*0\r\n";

    #[test]
    fn parses_every_reply_type() {
        let (reply, len) = parse(EVERY_KIND, 0).expect("valid").expect("complete");
        assert_eq!(len, EVERY_KIND.len());
        let expected = vec![
            Reply::Status("OK".into()),
            Reply::Error("ERR no".into()),
            Reply::Integer(-7),
            Reply::Bulk(b"a\r\n".to_vec()),
            Reply::Null,
            Reply::Array(vec![]),
        ];
        assert_eq!(reply, Reply::Array(expected));
    }

    #[test]
    fn every_prefix_of_a_reply_is_incomplete() {
        for len in 0..EVERY_KIND.len() {
            assert_eq!(parse(&EVERY_KIND[..len], 0).expect("valid so far"), None, "{len} bytes");
        }
    }

    #[test]
    fn rejects_malformed_replies() {
        for bytes in [&b"HTTP/1.1 400\r\n"[..], b"\r\n", b"$x\r\n", b"$99999999999\r\n"] {
            assert!(parse(bytes, 0).is_err(), "{bytes:?}");
        }
        let deep = b"*1\r\n".repeat(DEPTH_MAX + 2);
        assert!(parse(&deep, 0).is_err(), "the nesting limit applies");
    }
}
