//! One connection from the proxy to the client port of a node.

use std::io::{self, ErrorKind};
use std::time::Duration;

use strandline_redis::resp::parse_integer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

/// The most bytes of replies that one exchange may buffer. The largest single reply has 256 MiB.
const REPLIES_LEN_MAX: usize = 320 << 20;

/// The minimum size of one read, and the capacity that an idle connection keeps.
const READ_LEN: usize = 4 << 10;

/// The interval at which a silent node is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Upstream {
    stream: TcpStream,
    input: Vec<u8>,
}

impl Upstream {
    pub(super) async fn connect(address: &str) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, input: Vec::new() })
    }

    /// Returns whether the node has closed an idle connection. A write sent on it would needlessly
    /// end with an unknown outcome.
    pub(super) fn is_closed(&self) -> bool {
        !self.stream.try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    /// Sends requests. For each of `counts`, it appends that many concatenated replies to `replies`.
    ///
    /// # Errors
    ///
    /// If the connection fails, or `gives_up` returns true for the time since the last byte. The
    /// replies so far are valid, but the connection must not be used again.
    pub(super) async fn exchange(
        &mut self,
        requests: &[u8],
        counts: impl Iterator<Item = usize>,
        replies: &mut Vec<Vec<u8>>,
        gives_up: impl Fn(Duration) -> bool,
    ) -> io::Result<()> {
        let ((mut reader, mut writer), input) = (self.stream.split(), &mut self.input);
        let receive = async {
            let (mut start, mut heard) = (0, Instant::now());
            for remaining in counts {
                let mut scanner = Scanner { end: start, remaining };
                while !scanner.advance(input)? {
                    if input.len() > REPLIES_LEN_MAX {
                        return Err(io::Error::other("the replies of one pipeline are too large"));
                    }
                    input.reserve(READ_LEN);
                    match timeout(CHECK_INTERVAL, reader.read_buf(input)).await {
                        Ok(Ok(0)) => return Err(ErrorKind::UnexpectedEof.into()),
                        Ok(Ok(_)) => heard = Instant::now(),
                        Ok(Err(error)) => return Err(error),
                        Err(_) if gives_up(heard.elapsed()) => {
                            return Err(ErrorKind::TimedOut.into());
                        }
                        Err(_) => {}
                    }
                }
                replies.push(input[std::mem::replace(&mut start, scanner.end)..start].to_vec());
            }
            Ok(())
        };
        // The node stops reading while its replies are unread, so both must happen at once.
        tokio::try_join!(writer.write_all(requests), receive)?;
        self.input.clear();
        self.input.shrink_to(READ_LEN);
        Ok(())
    }
}

/// Finds the end of a number of replies that arrive in pieces, without reading any byte twice.
struct Scanner {
    /// The offset after the last complete value or aggregate header.
    end: usize,
    /// The number of values that are still missing, including nested ones.
    remaining: usize,
}

impl Scanner {
    /// Returns whether `input` now holds all replies.
    fn advance(&mut self, input: &[u8]) -> io::Result<bool> {
        while self.remaining > 0 {
            let rest = &input[self.end..];
            let Some(line_len) = rest.iter().position(|byte| *byte == b'\n') else { break };
            let [kind, text @ .., b'\r'] = &rest[..line_len] else {
                return Err(ErrorKind::InvalidData.into());
            };
            let len = parse_integer(text).and_then(|len| usize::try_from(len).ok());
            let (body, elements) = match (kind, len.map(|len| len.min(REPLIES_LEN_MAX))) {
                (b'$' | b'=', Some(len)) => (len + 2, 0),
                (b'*' | b'~', Some(len)) => (0, len),
                (b'%', Some(len)) => (0, 2 * len),
                _ => (0, 0),
            };
            if rest.len() < line_len + 1 + body {
                break;
            }
            self.end += line_len + 1 + body;
            self.remaining = self.remaining - 1 + elements;
        }
        Ok(self.remaining == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_end_at_the_same_byte_however_they_are_cut() {
        let replies = b"*3\r\n$2\r\n\r\n\r\n%1\r\n+a\r\n*-1\r\n$-1\r\n:5\r\n";
        let mut scanner = Scanner { end: 0, remaining: 2 };
        assert!((0..replies.len()).all(|len| !scanner.advance(&replies[..len]).unwrap()));
        assert!(scanner.advance(&[&replies[..], b"+next\r\n"].concat()).unwrap());
        assert_eq!(scanner.end, replies.len());
        assert!(Scanner { end: 0, remaining: 1 }.advance(b"\n").is_err());
    }
}
