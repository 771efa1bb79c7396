//! A running Redis, to which the import connects as a replica.
//!
//! After `PSYNC` the source sends a snapshot and then every write command. A thread copies those
//! commands to the [`Spool`], acknowledges the applied offset once a second, and continues with a
//! partial resynchronization if the connection breaks.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fmt, fs};

use indicatif::ProgressBar;
use strandline_client::Connection;

use super::destination::{broken, successful};
use super::refused;
use super::spool::Spool;
use crate::cluster::connect;
use crate::error::{Error, Result};
use crate::harness::interrupt;

/// The source is considered dead after this long without a byte. It pings every 10 s by default.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const ACKNOWLEDGE_INTERVAL: Duration = Duration::from_secs(1);
/// A broken connection is retried this many times, once a second.
const RECONNECTS_MAX: u32 = 30;
const LINE_LEN_MAX: u64 = 4096;
/// The length of the random marker that ends a snapshot of unknown size.
const MARKER_LEN: usize = 40;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Source {
    address: String,
    /// The arguments of `AUTH`, if any.
    credentials: Vec<Vec<u8>>,
}

impl fmt::Display for Source {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.address)
    }
}

impl Source {
    /// Parses a URL. Returns `None` for the path of a file.
    pub(super) fn parse(text: &str) -> Result<Option<Source>> {
        let Some((scheme, rest)) = text.split_once("://") else { return Ok(None) };
        let (user, host) = rest.rsplit_once('@').unwrap_or(("", rest));
        let host = host.trim_end_matches('/');
        if !matches!(scheme, "redis" | "valkey") || host.is_empty() || host.contains('/') {
            let reason = "the source must be a file or redis://[[USER]:PASSWORD@]HOST[:PORT], \
                          without a database; for TLS, connect through a tunnel such as stunnel";
            return Err(Error::Usage { reason: reason.into() });
        }
        let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let address = if has_port { host.to_owned() } else { format!("{host}:6379") };
        let parts = user.splitn(2, ':').filter(|part| !part.is_empty());
        Ok(Some(Source { address, credentials: parts.map(percent_decode).collect() }))
    }

    /// Opens an ordinary client connection.
    pub(super) fn connect(&self) -> Result<Connection> {
        let mut connection = connect(&self.address, None)?;
        if !self.credentials.is_empty() {
            let credentials = self.credentials.iter().map(Vec::as_slice);
            let auth: Vec<&[u8]> = std::iter::once(&b"AUTH"[..]).chain(credentials).collect();
            successful("AUTH", connection.ask(&auth).map_err(broken(&self.address))?)?;
        }
        Ok(connection)
    }

    /// Sends `PSYNC`, and returns the connection and the first line of the reply.
    fn synchronize(&self, id: &str, offset: &str) -> Result<(BufReader<TcpStream>, String)> {
        let mut connection = self.connect()?;
        let mut handshake = || {
            // An old source replies with an error, and then sends the length of its snapshot.
            connection.ask(&[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"])?;
            connection.queue(&[b"PSYNC", id.as_bytes(), offset.as_bytes()]);
            connection.send()
        };
        handshake().map_err(broken(&self.address))?;
        let mut stream = BufReader::with_capacity(1 << 16, connection.into_stream());
        let line = self.read_line(&mut stream)?;
        Ok((stream, line))
    }

    /// Reads the next line that is not empty. Empty lines keep the connection alive during a save.
    fn read_line(&self, stream: &mut BufReader<TcpStream>) -> Result<String> {
        loop {
            let mut line = String::new();
            match stream.take(LINE_LEN_MAX).read_line(&mut line) {
                Ok(0) => return Err(broken(&self.address)(ErrorKind::UnexpectedEof.into())),
                Ok(_) if line.trim().is_empty() => interrupt::check()?,
                Ok(_) => return Ok(line.trim().to_owned()),
                Err(error) => return Err(broken(&self.address)(error)),
            }
        }
    }

    /// Becomes a replica and saves the source's snapshot at `path`.
    pub(super) fn download(&self, path: &Path, bar: &ProgressBar) -> Result<Link> {
        bar.set_message("waiting for the snapshot");
        let (mut stream, line) = self.synchronize("?", "-1")?;
        let unexpected = |line: &str| {
            refused(format!(
                "{self} replied to PSYNC with '{line}'; if it does not accept replicas, import \
                 one of its RDB files"
            ))
        };
        let ["+FULLRESYNC", id, offset] = line.split(' ').collect::<Vec<_>>()[..] else {
            return Err(unexpected(&line));
        };
        let (id, offset) = (id.to_owned(), offset.parse().map_err(|_| unexpected(&line))?);
        let header = self.read_line(&mut stream)?;
        let marker = header.strip_prefix("$EOF:").filter(|marker| marker.len() == MARKER_LEN);
        let len = header.strip_prefix('$').and_then(|len| len.parse::<u64>().ok());
        let len = len.or(marker.map(|_| u64::MAX)).ok_or_else(|| unexpected(&header))?;

        let failed = |source| Error::Path { operation: "write", path: path.into(), source };
        let mut file = fs::File::create(path).map_err(failed)?;
        let (mut received, mut tail) = (0, Vec::new());
        while received < len && marker.is_none_or(|marker| tail != marker.as_bytes()) {
            interrupt::check()?;
            let bytes = match stream.fill_buf() {
                Ok([]) => Err(ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                bytes => bytes,
            };
            let bytes = bytes.map_err(broken(&self.address))?;
            let count = bytes.len().min(usize::try_from(len - received).unwrap_or(usize::MAX));
            file.write_all(&bytes[..count]).map_err(failed)?;
            // After the marker, the source sends nothing until it gets an acknowledgement.
            tail.extend_from_slice(&bytes[count.saturating_sub(MARKER_LEN)..count]);
            tail.drain(..tail.len().saturating_sub(MARKER_LEN));
            stream.consume(count);
            received += count as u64;
            bar.set_message(format!("received {} MiB of the snapshot", received >> 20));
        }
        file.set_len(received - marker.map_or(0, str::len) as u64).map_err(failed)?;
        bar.finish_and_clear();
        Ok(Link { source: self.clone(), stream, id, offset })
    }
}

fn percent_decode(text: &str) -> Vec<u8> {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => bytes.extend([&[byte], &part.as_bytes()[2..]].concat()),
            None => bytes.extend([b"%", part.as_bytes()].concat()),
        }
    }
    bytes
}

/// The replication stream after the snapshot.
pub(super) struct Link {
    source: Source,
    stream: BufReader<TcpStream>,
    /// The source's replication id.
    id: String,
    /// The replication offset of the last byte received.
    offset: u64,
}

impl Link {
    /// Copies the stream to a spool at `path`, until that spool is dropped.
    pub(super) fn spool(mut self, path: &Path) -> Result<Arc<Spool>> {
        let spool = Arc::new(Spool::create(path, self.offset)?);
        let weak = Arc::downgrade(&spool);
        std::thread::spawn(move || {
            if let (Err(error), Some(spool)) = (self.run(&weak), weak.upgrade()) {
                spool.fail(error);
            }
        });
        Ok(spool)
    }

    fn run(&mut self, spool: &Weak<Spool>) -> Result<()> {
        let (mut heard, mut acknowledged) = (Instant::now(), None::<Instant>);
        while let Some(spool) = spool.upgrade() {
            let is_due = acknowledged.is_none_or(|at| at.elapsed() >= ACKNOWLEDGE_INTERVAL);
            if is_due {
                acknowledged = Some(Instant::now());
                // A broken connection also fails the next read.
                let _ = self.acknowledge(spool.applied());
            }
            match self.stream.fill_buf() {
                Ok(bytes) if !bytes.is_empty() => {
                    spool.append(bytes)?;
                    let count = bytes.len();
                    self.stream.consume(count);
                    (self.offset, heard) = (self.offset + count as u64, Instant::now());
                }
                Err(error) if is_timeout(&error) && heard.elapsed() < SILENCE_MAX => {}
                _ => {
                    self.reconnect()?;
                    (heard, acknowledged) = (Instant::now(), None);
                }
            }
        }
        Ok(())
    }

    fn acknowledge(&mut self, offset: u64) -> io::Result<()> {
        let (stream, offset) = (self.stream.get_mut(), offset.to_string());
        stream.set_read_timeout(Some(ACKNOWLEDGE_INTERVAL))?;
        let command =
            format!("*3\r\n$8\r\nREPLCONF\r\n$3\r\nACK\r\n${}\r\n{offset}\r\n", offset.len());
        stream.write_all(command.as_bytes())
    }

    fn reconnect(&mut self) -> Result<()> {
        let next = (self.offset + 1).to_string();
        let mut attempt = self.source.synchronize(&self.id, &next);
        for _ in 0..RECONNECTS_MAX {
            if attempt.is_ok() {
                break;
            }
            std::thread::sleep(Duration::from_secs(1));
            attempt = self.source.synchronize(&self.id, &next);
        }
        let (stream, line) = attempt?;
        let Some(id) = line.strip_prefix("+CONTINUE").map(str::trim) else {
            return Err(refused(format!(
                "the connection to {} broke and cannot be continued; raise its repl-backlog-size, \
                 empty the destination and start again",
                self.source
            )));
        };
        if !id.is_empty() {
            self.id = id.to_owned();
        }
        self.stream = stream;
        Ok(())
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_gives_an_address_and_credentials() {
        let parse = |text| Source::parse(text).unwrap().map(|it| (it.address, it.credentials));
        assert_eq!(parse("dump.rdb"), None);
        assert_eq!(parse("redis://db"), Some(("db:6379".into(), vec![])));
        assert_eq!(parse("redis://:a%40b@[::1]:7/"), Some(("[::1]:7".into(), vec![b"a@b".into()])));
        assert_eq!(parse("redis://u:p:q@db:7").unwrap().1, [&b"u"[..], b"p:q"]);
        assert!(Source::parse("rediss://db").is_err() && Source::parse("redis://db/3").is_err());
    }
}
