//! A running Redis, Valkey or Strandline, to which the import connects as a replica.
//!
//! After `PSYNC` the source sends a snapshot and then every write command. A thread copies those
//! commands to the [`Spool`], and acknowledges the applied offset once a second. If the connection
//! breaks, it continues with a partial resynchronization.
//!
//! Strandline has no partial resynchronization, and Redis may refuse one. The stream then ends with
//! [`Error::Resync`], and the import needs a new snapshot. Of a Strandline cluster, any of its
//! [`Nodes`] can supply that, if it has reached the log [`Positions`] that were already copied.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fmt, fs};

use indicatif::ProgressBar;
use percent_encoding::percent_decode_str;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::interrupt;
use strandline_cli_common::output::print_error;
use strandline_client::access::{self, Certificates};
use strandline_client::{Cause, Connection, Failure, Login, Options};
use strandline_disk::text;
use url::Url;

use super::destination::{Destination, broken};
use super::extensions::Positions;
use super::refused;
use super::spool::Spool;
use crate::Target;

/// The source is considered dead after this long without a byte. It pings every 10 s by default.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const ACKNOWLEDGE_INTERVAL: Duration = Duration::from_secs(1);
/// A broken connection is retried this many times, once a second.
const RECONNECTS_MAX: u32 = 30;
/// The reply to `PSYNC` can list every second slot.
const REPLY_LEN_MAX: usize = 128 << 10;
/// The length of the random marker that ends a snapshot of unknown size.
const MARKER_LEN: usize = 40;

/// Ends the message about a source that may have lost data.
pub(super) const COPY_IS_KEPT: &str = "the destination was left as it is, because it may have the \
    last copy of some writes; to restore the source, import from the destination";

/// The address of a server, and the way to connect to it.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    address: String,
    options: Options,
}

/// A node that sends some or all of the source's keys.
pub(super) struct Part {
    pub(super) node: Endpoint,
    /// The first and last slot of each of its ranges, unless it is asked for all keys.
    pub(super) slots: Vec<u16>,
    pub(super) is_strandline: bool,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.address)
    }
}

impl Endpoint {
    /// Parses a URL. Returns `None` for the path of a file. TLS uses `certificates`, unless the URL
    /// names its own. The password is the first line of `password_file`, if that is given.
    pub(crate) fn parse(
        text: &str,
        certificates: &Certificates,
        password_file: Option<&Path>,
    ) -> Result<Option<Endpoint>> {
        if !text.contains("://") {
            let reason = "--url-password-file needs a URL instead of a file".into();
            return password_file.map_or(Ok(None), |_| Err(Error::Usage { reason }));
        }
        // The message does not repeat the URL, which may contain a password.
        let invalid = || Error::Usage {
            reason: "name a file or redis[s]://[[USER]:PASSWORD@]HOST[:PORT], without \
                     a database; percent-encode any /, ? or # in the password"
                .into(),
        };
        let url = Url::parse(text).map_err(|_| invalid())?;
        let has_tls = match url.scheme() {
            "redis" | "valkey" if url.query().is_none() => false,
            "rediss" | "valkeys" => true,
            _ => return Err(invalid()),
        };
        let is_whole = matches!(url.path(), "" | "/") && url.fragment().is_none();
        let host = url.host_str().filter(|_| is_whole).ok_or_else(invalid)?;

        let mut files = url.query().map_or_else(|| certificates.clone(), |_| Default::default());
        for (name, path) in url.query_pairs() {
            let file = match &*name {
                "cacert" => &mut files.cacert,
                "cert" => &mut files.cert,
                "key" => &mut files.key,
                "insecure" if path == "yes" => {
                    files.insecure = true;
                    continue;
                }
                _ => return Err(invalid()),
            };
            *file = (!path.is_empty()).then(|| path.into_owned().into());
        }

        let decode = |text| percent_decode_str(text).collect::<Vec<u8>>();
        let user = Some(decode(url.username())).filter(|user| !user.is_empty());
        let login = match (url.password(), password_file) {
            (Some(_), Some(_)) => {
                let reason = "leave the password out of the URL, or leave out --url-password-file";
                return Err(Error::Usage { reason: reason.into() });
            }
            (Some(password), None) => Some(Login { user, password: decode(password) }),
            (None, Some(path)) => Some(Login { user, password: read_password(path)? }),
            // As in redis-cli, a single word is the password.
            (None, None) => user.map(|password| Login { user: None, password }),
        };

        let tls = has_tls.then(|| files.load()).transpose()?;
        let address = format!("{host}:{}", url.port().unwrap_or(6379));
        Ok(Some(Endpoint { address, options: Options { tls, login, ..Options::default() } }))
    }

    /// Returns the node that the flags name. `other` is the server at the other end of the copy.
    pub(crate) fn of_node(target: &Target, other: Option<&Endpoint>) -> Result<Endpoint> {
        let mut access = target.access.clone();
        if !access.tls && other.is_some_and(|other| other.options.tls.is_some()) {
            // The files were meant for the other server.
            access.certificates = Default::default();
        }
        Ok(Endpoint { address: target.node.clone(), options: access.options()? })
    }

    /// Returns another node of the same cluster.
    pub(super) fn at(&self, address: &str) -> Endpoint {
        Endpoint { address: address.into(), options: self.options.clone() }
    }

    /// Returns the named database that the login selects, as `USER@DATABASE` does.
    pub(super) fn database(&self) -> Option<String> {
        let user = String::from_utf8_lossy(self.options.login.as_ref()?.user.as_ref()?);
        user.rsplit_once('@').map(|(_, database)| database.to_owned())
    }

    /// Opens an ordinary client connection.
    pub(super) fn connect(&self) -> Result<Connection> {
        access::connect(&self.address, &self.options)
    }

    /// Sends `PSYNC`, and returns the connection and the first line of the reply.
    fn synchronize(&self, id: &str, offset: &str, slots: &[u16]) -> Result<(Connection, String)> {
        let mut connection = self.connect()?;
        let mut handshake = || {
            // An old source replies with an error, and then sends the length of its snapshot.
            connection.ask(&[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"])?;
            // Valkey sends its current RDB format only to a replica that names a version.
            connection.ask(&[b"REPLCONF", b"version", b"9.0.0"])?;
            let mut words = vec!["PSYNC".to_owned(), id.to_owned(), offset.to_owned()];
            words.extend(slots.first().map(|_| "SLOTS".to_owned()));
            words.extend(slots.iter().map(u16::to_string));
            connection.queue(&words.iter().map(String::as_bytes).collect::<Vec<_>>());
            connection.send()
        };
        handshake().map_err(broken(&self.address))?;

        let line = self.read_line(&mut connection)?;
        Ok((connection, line))
    }

    /// Reads the next line that is not empty. Empty lines keep the connection alive during a save.
    fn read_line(&self, connection: &mut Connection) -> Result<String> {
        loop {
            let received = connection.received();
            let Some(end) = received.iter().position(|byte| *byte == b'\n') else {
                if received.len() > REPLY_LEN_MAX {
                    return Err(refused(format!("{self} does not reply to PSYNC as Redis does")));
                }
                connection.fill().map_err(broken(&self.address))?;
                continue;
            };
            let line = String::from_utf8_lossy(&received[..end]).trim().to_owned();
            connection.consume(end + 1);
            if !line.is_empty() {
                return Ok(line);
            }
            interrupt::check()?;
        }
    }
}

/// Returns the first line of a file.
fn read_password(path: &Path) -> Result<Vec<u8>> {
    let failed = |source| Error::Path { operation: "read", path: path.into(), source };
    let lines = fs::File::open(path).and_then(text::read).map_err(failed)?;
    let password = text::check(lines.lines().next().unwrap_or_default()).map_err(failed)?;

    // The server's refusal would not point to the file.
    let problem = if password.is_empty() {
        "is empty, but must be the password"
    } else if password.trim() != password {
        "starts or ends with white space; remove it, or percent-encode such a password in the URL"
    } else {
        return Ok(password.into());
    };
    Err(Error::Usage { reason: format!("the first line of {} {problem}", path.display()) })
}

/// The nodes through which a source can be reached. Only a Strandline cluster has several.
pub(super) struct Nodes {
    /// The node in use comes first. This is never empty.
    endpoints: VecDeque<Endpoint>,
    cluster_id: Option<String>,
    /// How many nodes in a row have answered that they belong to another cluster, or to none.
    strangers: usize,
}

impl Nodes {
    pub(super) fn new(given: &Endpoint) -> Nodes {
        Nodes { endpoints: [given.clone()].into(), cluster_id: None, strangers: 0 }
    }

    pub(super) fn current(&self) -> &Endpoint {
        &self.endpoints[0]
    }

    /// Asks the current node for the others, so that they are known when it fails.
    pub(super) fn discover(&mut self) -> Result<()> {
        let mut node = self.connect()?;
        self.cluster_id = node.field("cluster_id").map(str::to_owned);
        match node.members() {
            Ok(addresses) => {
                self.endpoints.truncate(1);
                let current = self.current().clone();
                let others = addresses.iter().filter(|address| **address != current.address);
                self.endpoints.extend(others.map(|address| current.at(address)));
            }
            Err(Error::Refused { reason }) => print_error(format_args!(
                "{} does not name the other nodes, so the copy may stop if it fails: {reason}",
                self.current()
            )),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Connects to the current node.
    pub(super) fn connect(&mut self) -> Result<Destination> {
        let strangers = std::mem::take(&mut self.strangers);
        let node = Destination::of_source(self.current())?;
        // The address may have gone to another server, whose keys must not replace the copy.
        if self.cluster_id.is_some() && node.field("cluster_id") != self.cluster_id.as_deref() {
            self.strangers = strangers + 1;
            let reason = format!(
                "{} no longer belongs to the cluster that was copied; {COPY_IS_KEPT}",
                self.current()
            );
            return Err(Error::Resync { reason });
        }
        Ok(node)
    }

    /// Returns whether the last node that was tried has left the cluster.
    pub(super) fn has_met_stranger(&self) -> bool {
        self.strangers > 0
    }

    /// Moves on to the next node, and returns whether another attempt can succeed after `error`.
    pub(super) fn fail_over(&mut self, error: &Error) -> bool {
        self.endpoints.rotate_left(1);
        match error {
            Error::Resync { .. } => self.strangers < self.endpoints.len(),
            Error::Connection { .. } => self.endpoints.len() > 1,
            _ => false,
        }
    }

    /// Connects to the first node that answers.
    pub(super) fn reachable(&mut self) -> Result<Destination> {
        for _ in 1..self.endpoints.len() {
            match self.connect() {
                Err(error) if self.fail_over(&error) => {}
                result => return result,
            }
        }
        self.connect()
    }
}

impl Part {
    /// Becomes a replica and saves the source's snapshot at `path`. A Strandline source must have
    /// everything that was `copied` from it before.
    pub(super) fn download(
        &self,
        path: &Path,
        copied: &Positions,
        bar: &ProgressBar,
    ) -> Result<Link> {
        bar.set_message("waiting for the snapshot");
        let Part { node, slots, is_strandline } = self;
        let mut node = node.clone();
        let id = if *is_strandline { format!("after:{}", copied.to_list()) } else { "?".into() };
        let (mut stream, mut line) = node.synchronize(&id, "-1", slots)?;

        // A group may be on other nodes than the one that was named.
        if *is_strandline
            && let Failure::NotExecuted(Cause::Moved(address)) =
                Failure::of(line.trim_start_matches('-'))
        {
            node = node.at(address);
            (stream, line) = node.synchronize(&id, "-1", slots)?;
        }
        if let Some(reason) = line.strip_prefix("-DIVERGED ") {
            return Err(refused(format!("{node} replied that {reason}; {COPY_IS_KEPT}")));
        }

        let unexpected = |line: &str| {
            let reason = format!("{node} replied to PSYNC with '{line}'");
            match Failure::of(line.trim_start_matches('-')) {
                Failure::NotExecuted(_) if *is_strandline => Error::Resync { reason },
                _ if *is_strandline => refused(reason),
                _ => refused(format!(
                    "{reason}; if it does not accept replicas, import one of its RDB files"
                )),
            }
        };
        let words: Vec<&str> = line.split(' ').collect();
        let ["+FULLRESYNC", id, offset, ref more @ ..] = words[..] else {
            return Err(unexpected(&line));
        };
        let rules = more.first().map(|version| (*version).to_owned());
        let left_out = more.iter().skip(1).map(|slot| slot.parse().ok());
        let left_out = left_out.collect::<Option<_>>().ok_or_else(|| unexpected(&line))?;
        let id = id.to_owned();
        let offset = offset.parse().map_err(|_| unexpected(&line))?;
        let header = node.read_line(&mut stream)?;
        let marker = header.strip_prefix("$EOF:").filter(|marker| marker.len() == MARKER_LEN);
        let len = header.strip_prefix('$').and_then(|len| len.parse::<u64>().ok());
        let len = len.or(marker.map(|_| u64::MAX)).ok_or_else(|| unexpected(&header))?;

        let failed = |source| Error::Path { operation: "write", path: path.into(), source };
        let mut file = fs::File::create(path).map_err(failed)?;
        let mut received = 0;
        let mut tail = Vec::new();
        while received < len && marker.is_none_or(|marker| tail != marker.as_bytes()) {
            interrupt::check()?;
            if stream.received().is_empty() {
                let explain = |error| explain_failure(path, marker).unwrap_or(error);
                stream.fill().map_err(explain).map_err(broken(&node.address))?;
            }
            let bytes = stream.received();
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
        Ok(Link {
            source: node,
            is_strandline: *is_strandline,
            stream,
            id,
            offset,
            rules,
            left_out,
        })
    }
}

/// The reason that a Strandline source has given for ending its snapshot early.
#[derive(Debug)]
pub(super) struct SnapshotFailure(String);

impl fmt::Display for SnapshotFailure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for SnapshotFailure {}

/// Returns the [`SnapshotFailure`] at the end of the unfinished snapshot in `path`, if it has one.
fn explain_failure(path: &Path, marker: Option<&str>) -> Option<io::Error> {
    /// The reason is a sentence with a few paths.
    const REASON_LEN_MAX: u64 = 16 << 10;

    let mut file = fs::File::open(path).ok()?;
    let start = file.metadata().ok()?.len().saturating_sub(REASON_LEN_MAX);
    let mut end = Vec::new();
    file.seek(SeekFrom::Start(start)).and_then(|_| file.read_to_end(&mut end)).ok()?;

    let end = String::from_utf8_lossy(&end);
    let (_, reason) = end.rsplit_once(&format!("-FAILED {} ", marker?.get(1..)?))?;
    Some(io::Error::other(SnapshotFailure(reason.to_owned())))
}

/// The replication stream after the snapshot.
pub(super) struct Link {
    source: Endpoint,
    is_strandline: bool,
    stream: Connection,
    /// The source's replication id. That of Strandline lists the positions of the snapshot.
    pub(super) id: String,
    /// The replication offset of the last byte received.
    offset: u64,
    /// If this is a part of a spread database, the version of its rules.
    pub(super) rules: Option<String>,
    /// The first and last slot of each range that was asked for, but is on other nodes.
    left_out: Vec<u16>,
}

impl Link {
    /// Returns the request for the keys that the node has left out.
    pub(super) fn rest(&self) -> Option<Part> {
        let slots = Some(self.left_out.clone()).filter(|slots| !slots.is_empty())?;
        Some(Part { node: self.source.clone(), slots, is_strandline: true })
    }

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
        let mut heard = Instant::now();
        let mut acknowledged = None::<Instant>;

        while let Some(spool) = spool.upgrade() {
            let is_due = acknowledged.is_none_or(|at| at.elapsed() >= ACKNOWLEDGE_INTERVAL);
            if is_due {
                acknowledged = Some(Instant::now());
                // A broken connection also fails the next read.
                for request in spool.take_requests() {
                    self.stream.queue(&request.iter().map(Vec::as_slice).collect::<Vec<_>>());
                }
                let _ = self.acknowledge(spool.applied());
            }

            // The first bytes may have arrived together with the snapshot or the reply to PSYNC.
            let filled =
                if self.stream.received().is_empty() { self.stream.fill() } else { Ok(()) };
            match filled {
                Ok(()) => {
                    let count = self.stream.received().len();
                    spool.append(self.stream.received())?;
                    self.stream.consume(count);
                    self.offset += count as u64;
                    heard = Instant::now();
                }
                Err(error)
                    if error.kind() == ErrorKind::TimedOut && heard.elapsed() < SILENCE_MAX => {}
                Err(error) if self.is_strandline => {
                    let reason = format!(
                        "the stream from {} has ended ({error}), for example because slots have \
                         moved; the log of that node has the reason",
                        self.source
                    );
                    return Err(Error::Resync { reason });
                }
                _ => {
                    self.reconnect()?;
                    heard = Instant::now();
                    acknowledged = None;
                }
            }
        }
        Ok(())
    }

    fn acknowledge(&mut self, offset: u64) -> io::Result<()> {
        self.stream.socket().set_read_timeout(Some(ACKNOWLEDGE_INTERVAL))?;
        self.stream.queue(&[b"REPLCONF", b"ACK", offset.to_string().as_bytes()]);
        self.stream.send()
    }

    fn reconnect(&mut self) -> Result<()> {
        let next = (self.offset + 1).to_string();
        let mut attempt = self.source.synchronize(&self.id, &next, &[]);
        for _ in 0..RECONNECTS_MAX {
            if attempt.is_ok() {
                break;
            }
            std::thread::sleep(Duration::from_secs(1));
            attempt = self.source.synchronize(&self.id, &next, &[]);
        }
        let (stream, line) = attempt?;
        let Some(id) = line.strip_prefix("+CONTINUE").map(str::trim) else {
            let reason = format!(
                "the connection to {} broke and cannot be continued, because it has restarted or \
                 its repl-backlog-size is too small",
                self.source
            );
            return Err(Error::Resync { reason });
        };
        if !id.is_empty() {
            self.id = id.to_owned();
        }
        self.stream = stream;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_gives_the_password_that_a_url_lacks() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all("\u{feff}p@ss\r\n".as_bytes()).unwrap();
        let parse = |text| Endpoint::parse(text, &Certificates::default(), Some(file.path()));

        for (url, user) in [("redis://db", None), ("redis://u@db", Some(b"u".to_vec()))] {
            let login = parse(url).unwrap().unwrap().options.login;
            assert_eq!(login, Some(Login { user, password: b"p@ss".into() }));
        }
        assert!(parse("redis://u:p@db").is_err() && parse("dump.rdb").is_err());
    }

    #[test]
    fn a_password_file_with_a_likely_mistake_is_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "tide\r").unwrap();
        assert_eq!(read_password(file.path()).unwrap(), b"tide");

        for (text, cause) in [("", "is empty"), ("\ntide", "is empty"), ("tide \n", "white space")]
        {
            fs::write(&file, text).unwrap();
            let error = read_password(file.path()).unwrap_err().to_string();
            assert!(error.contains(cause) && error.contains(file.path().to_str().unwrap()));
        }
    }

    #[test]
    fn a_url_gives_an_address_and_credentials() {
        let parse = |text| Endpoint::parse(text, &Certificates::default(), None);
        assert!(parse("dump.rdb").unwrap().is_none());
        for (url, address, user, password) in [
            ("redis://db", "db:6379", None, None),
            ("redis://:a%40b@[::1]:7/", "[::1]:7", None, Some("a@b")),
            ("valkey://u:p:q@db:7", "db:7", Some("u"), Some("p:q")),
            ("redis://p@db", "db:6379", None, Some("p")),
        ] {
            let source = parse(url).unwrap().unwrap();
            let login = password
                .map(|text: &str| Login { user: user.map(Vec::from), password: text.into() });
            assert_eq!((&*source.address, source.options.login), (address, login), "{url}");
        }
        for url in [
            "http://db",
            "redis://",
            "redis://db/3",
            "redis://db:70000",
            "redis://u:12#3@db",
            "redis://db?cacert=a",
            "rediss://db?insecure=maybe",
        ] {
            assert!(matches!(parse(url), Err(Error::Usage { .. })), "{url}");
        }
    }
}
