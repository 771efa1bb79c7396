//! The connections between the processes of the benchmark: pipes to a child, or TCP between nodes.
//!
//! A frame is `length (u32) | JSON | tag (32 bytes)`. The tag is an HMAC with the cluster's secret
//! over both sides' nonces, the sender's role, the frame's number and the JSON. A frame can thus be
//! neither forged, replayed nor reflected. A TCP connection starts like this:
//!
//! 1. Each side sends [`MAGIC`] and a random nonce.
//! 2. The side that has dialled sends its greeting as the first frame.
//! 3. The other side sends its own greeting, or `null` if it could not verify the first.
//!
//! The format is not kept between releases. The greeting has the version, and nodes that differ in
//! it refuse each other.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use strandline::replicated::Secret;
use strandline_cli_common::error::{EXIT_BAD, EXIT_CANNOT, EXIT_USAGE, Error, Result};

use crate::measure::TICK;

const MAGIC: [u8; 8] = *b"SLBENCH1";
const NONCE_LEN: usize = 16;
const TAG_LEN: usize = 32;
const FRAME_LEN_MAX: usize = 4 << 20;
/// The limit on the first frame, which anyone can send. Seven nodes need about 3 KiB at most.
const GREETING_LEN_MAX: usize = 16 << 10;
/// The time for a whole greeting. A dialler is more patient, because a listener may first have to
/// give up on a stranger.
const LISTENER_TIMEOUT: Duration = Duration::from_secs(4);
const DIALLER_TIMEOUT: Duration = Duration::from_secs(10);
/// Each side has at most one request or reply on its way.
const INBOX_LEN: usize = 4;
const HEARTBEAT: Duration = Duration::from_secs(1);
/// The other side is lost if it sends nothing while this side sends this many heartbeats. They are
/// counted instead of timed, so that a process which was suspended does not blame the others.
const SILENT_HEARTBEATS_MAX: u32 = 20;

/// Returns bytes that nobody can predict.
pub(super) fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(bytes)
}

/// Returns the secret of connections that need none, because they stay on one machine.
pub(super) fn no_secret() -> Secret {
    Secret::new(b"strandline bench without a secret").expect("it is long enough")
}

/// The end of a connection that a process has.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Role {
    Dialler,
    Listener,
}

/// The frames of one direction.
struct Frames<S> {
    stream: S,
    secret: Secret,
    /// The nonces and the role of the sender.
    context: Vec<u8>,
    count: u64,
}

impl<S> Frames<S> {
    fn new(stream: S, secret: &Secret, nonces: &[u8], is_from_dialler: bool) -> Frames<S> {
        let context = [nonces, &[u8::from(is_from_dialler)]].concat();
        Frames { stream, secret: secret.clone(), context, count: 0 }
    }

    fn next_number(&mut self) -> [u8; 8] {
        self.count += 1;
        self.count.to_le_bytes()
    }
}

impl<S: Write> Frames<S> {
    fn write(&mut self, message: &impl Serialize) -> io::Result<()> {
        let json = serde_json::to_vec(message)?;
        let number = self.next_number();
        let tag = self.secret.sign(&[&MAGIC, &self.context, &number, &json]);
        self.stream.write_all(&[&(json.len() as u32).to_le_bytes()[..], &json, &tag].concat())?;
        self.stream.flush()
    }
}

impl<S: Read> Frames<S> {
    fn read<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        self.read_at_most(FRAME_LEN_MAX)
    }

    fn read_at_most<T: DeserializeOwned>(&mut self, len_max: usize) -> io::Result<T> {
        let mut len = [0; 4];
        self.stream.read_exact(&mut len)?;
        let len = u32::from_le_bytes(len) as usize;
        if len > len_max {
            return Err(io::Error::new(ErrorKind::InvalidData, "it has sent too long a message"));
        }

        let mut frame = vec![0; len + TAG_LEN];
        self.stream.read_exact(&mut frame)?;
        let (json, tag) = frame.split_at(len);
        let number = self.next_number();
        let signed: [&[u8]; 4] = [&MAGIC, &self.context, &number, json];
        if !self.secret.verify(&signed, tag) {
            let default_tag = no_secret().sign(&signed);
            let problem = if no_secret().verify(&signed, tag) {
                "it was started without --secret-file"
            } else if self.secret.verify(&signed, &default_tag) {
                "it has a secret, but this node was started without --secret-file"
            } else {
                "it has another secret"
            };
            let reason = format!("{problem}; give all nodes the same --secret-file");
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
        Ok(serde_json::from_slice(json)?)
    }
}

/// Reads until a deadline. The timeout of a socket alone would start again with each byte.
struct DeadlineReader {
    stream: TcpStream,
    deadline: Instant,
}

impl Read for DeadlineReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(ErrorKind::TimedOut.into());
        }
        self.stream.set_read_timeout(Some(left))?;
        self.stream.read(buffer)
    }
}

/// A TCP connection whose other side knows the secret.
pub(super) struct Connection {
    incoming: Frames<TcpStream>,
    outgoing: Frames<TcpStream>,
}

impl Connection {
    /// Authenticates both sides, and returns the greeting of the other.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidData`] if the other side has another secret, or is another program.
    pub(super) fn greet(
        stream: TcpStream,
        secret: &Secret,
        role: Role,
        greeting: &Value,
    ) -> io::Result<(Connection, Value)> {
        let timeout = if role == Role::Dialler { DIALLER_TIMEOUT } else { LISTENER_TIMEOUT };
        Connection::greet_within(timeout, stream, secret, role, greeting)
    }

    fn greet_within(
        timeout: Duration,
        mut stream: TcpStream,
        secret: &Secret,
        role: Role,
        greeting: &Value,
    ) -> io::Result<(Connection, Value)> {
        let is_dialler = role == Role::Dialler;
        let deadline = Instant::now() + timeout;
        let mut reader = DeadlineReader { stream: stream.try_clone()?, deadline };
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(timeout))?;

        let own = random_bytes::<NONCE_LEN>()?;
        stream.write_all(&[&MAGIC[..], &own].concat())?;
        let mut start = [0; MAGIC.len() + NONCE_LEN];
        reader.read_exact(&mut start)?;
        let Some(other) = start.strip_prefix(&MAGIC) else {
            let reason = "it is not this version of the benchmark; check --join and the programs";
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        };

        let nonces = if is_dialler { [&own, other] } else { [other, &own] }.concat();
        let mut incoming = Frames::new(reader, secret, &nonces, !is_dialler);
        let mut outgoing = Frames::new(stream, secret, &nonces, is_dialler);
        let answer = if is_dialler {
            outgoing.write(greeting)?;
            incoming.read_at_most(GREETING_LEN_MAX)?
        } else {
            // A dialler with another secret cannot verify the reply either, which tells it why.
            let answer = incoming.read_at_most(GREETING_LEN_MAX);
            outgoing.write(if answer.is_ok() { greeting } else { &Value::Null })?;
            answer?
        };

        let Frames { stream: reader, secret, context, count } = incoming;
        reader.stream.set_read_timeout(Some(timeout))?;
        let incoming = Frames { stream: reader.stream, secret, context, count };
        Ok((Connection { incoming, outgoing }, answer))
    }

    /// Returns the bare stream, which still has its timeouts.
    pub(super) fn into_stream(self) -> TcpStream {
        self.outgoing.stream
    }

    pub(super) fn into_link(self, name: String) -> io::Result<Link> {
        self.incoming.stream.set_read_timeout(None)?;
        let Frames { stream, secret, context, count } = self.outgoing;
        let outgoing = Frames { stream: Box::new(stream) as Output, secret, context, count };
        Ok(Link::start(name, self.incoming, outgoing))
    }
}

type Output = Box<dyn Write + Send>;

#[derive(Serialize, Deserialize)]
enum Frame<T> {
    Heartbeat,
    /// A long step has advanced.
    Progress,
    Message(T),
    /// The sender has failed, and sends nothing more.
    Failure(Failure),
}

#[derive(Serialize, Deserialize)]
struct Failure {
    reason: String,
    exit_code: u8,
}

/// Exchanges messages with another process, and notices when that fails, ends or falls silent.
pub(super) struct Link {
    /// The other process, in the words of an error message.
    name: String,
    outgoing: Arc<Mutex<Frames<Output>>>,
    inbox: Receiver<Value>,
    health: Arc<Health>,
}

#[derive(Default)]
struct Health {
    silent_heartbeats: AtomicU32,
    /// The heartbeats since this side sent a message, or the other side reported progress.
    waited_heartbeats: AtomicU32,
    end: OnceLock<Failure>,
}

impl Link {
    /// Connects a parent, which counts as the dialler, and its child.
    pub(super) fn over_pipes(
        name: String,
        role: Role,
        input: impl Read + Send + 'static,
        output: impl Write + Send + 'static,
    ) -> Link {
        let incoming = Frames::new(input, &no_secret(), &[], role != Role::Dialler);
        let output: Output = Box::new(output);
        Link::start(name, incoming, Frames::new(output, &no_secret(), &[], role == Role::Dialler))
    }

    fn start(
        name: String,
        mut incoming: Frames<impl Read + Send + 'static>,
        outgoing: Frames<Output>,
    ) -> Link {
        let (sender, inbox) = mpsc::sync_channel(INBOX_LEN);
        let link =
            Link { name, outgoing: Arc::new(outgoing.into()), inbox, health: Arc::default() };

        let health = Arc::clone(&link.health);
        std::thread::spawn(move || {
            let failure = loop {
                match incoming.read() {
                    Ok(Frame::Heartbeat) => {}
                    Ok(Frame::Progress) => health.waited_heartbeats.store(0, Relaxed),
                    Ok(Frame::Message(message)) => drop(sender.send(message)),
                    Ok(Frame::Failure(failure)) => break failure,
                    Err(error) => break Failure::of_connection(&error),
                }
                health.silent_heartbeats.store(0, Relaxed);
            };
            health.end.get_or_init(|| failure);
        });

        let health = Arc::clone(&link.health);
        let outgoing = Arc::downgrade(&link.outgoing);
        std::thread::spawn(move || {
            while let Some(()) = outgoing.upgrade().map(|out| write(&out, &Frame::<()>::Heartbeat))
            {
                health.silent_heartbeats.fetch_add(1, Relaxed);
                health.waited_heartbeats.fetch_add(1, Relaxed);
                std::thread::sleep(HEARTBEAT);
            }
        });
        link
    }

    /// Sends a message. If that fails, the next wait for a message says why.
    pub(super) fn send(&self, message: &impl Serialize) {
        self.health.waited_heartbeats.store(0, Relaxed);
        write(&self.outgoing, &Frame::Message(message));
    }

    /// Restarts the time that the other process allows for the current step.
    pub(super) fn report_progress(&self) {
        write(&self.outgoing, &Frame::<()>::Progress);
    }

    /// Fails if `time_max` has passed since the last request or report of progress. Heartbeats have
    /// their own thread, so they continue while a step hangs.
    pub(super) fn check_progress(&self, step: &str, time_max: Duration) -> Result<()> {
        if HEARTBEAT * self.health.waited_heartbeats.load(Relaxed) <= time_max {
            return Ok(());
        }
        let reason = format!(
            "{} did not finish {step} within {} s; check that the disks of all nodes respond, and \
             start all nodes again",
            self.name,
            time_max.as_secs(),
        );
        Err(Error::Refused { reason })
    }

    #[cfg(test)]
    pub(super) fn pretend_to_wait(&self, time: Duration) {
        self.health.waited_heartbeats.store(time.div_duration_f64(HEARTBEAT) as u32, Relaxed);
    }

    /// Tells the other process why this one gives up.
    pub(super) fn fail(&self, error: &Error) {
        let reason = match error {
            Error::Interrupted => "interrupted".into(),
            error => error.to_string(),
        };
        let failure = Failure { reason, exit_code: error.exit_code() };
        write(&self.outgoing, &Frame::<()>::Failure(failure));
    }

    /// Returns a function that blocks until the other process has failed or ended.
    pub(super) fn await_end(&self) -> impl FnOnce() + Send + use<> {
        let health = Arc::clone(&self.health);
        move || {
            health.end.wait();
        }
    }

    /// Fails if the other process has failed, ended or fallen silent.
    pub(super) fn check(&self) -> Result<()> {
        let name = &self.name;
        if let Some(Failure { reason, exit_code }) = self.health.end.get() {
            // A node passes on the failure of its child, which already has the node's name.
            let reason = format!("{name}: {}", reason.trim_start_matches(&format!("{name}: ")));
            return Err(match *exit_code {
                EXIT_BAD => Error::Wrong { reason },
                EXIT_USAGE => Error::Usage { reason },
                _ => Error::Refused { reason },
            });
        }

        if self.health.silent_heartbeats.load(Relaxed) <= SILENT_HEARTBEATS_MAX {
            return Ok(());
        }
        let reason = format!(
            "{name} has sent nothing for {SILENT_HEARTBEATS_MAX} s; check that it runs and can be \
             reached, and start all nodes again"
        );
        Err(Error::Refused { reason })
    }

    /// Waits for the next message, as long as `watch` succeeds and the other process is alive.
    pub(super) fn receive<T: DeserializeOwned>(&self, watch: impl Fn() -> Result<()>) -> Result<T> {
        let message = loop {
            // The last message arrives before the end of the connection, so it must be read after.
            let alive = self.check();
            match self.inbox.recv_timeout(TICK) {
                Ok(message) => break message,
                Err(_) => alive.and_then(|()| watch())?,
            }
        };

        serde_json::from_value(message).map_err(|error| Error::Refused {
            reason: format!(
                "{} has sent an unreadable message ({error}); run the same build everywhere",
                self.name
            ),
        })
    }
}

/// Writes a frame. A broken connection is reported by the thread that reads from it.
fn write(outgoing: &Mutex<Frames<Output>>, frame: &Frame<impl Serialize>) {
    let _ = outgoing.lock().expect("writing does not panic").write(frame);
}

impl Failure {
    fn of_connection(error: &io::Error) -> Failure {
        let reason = match error.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => "its process has ended".into(),
            _ => format!("the connection has failed ({error})"),
        };
        Failure { reason: format!("{reason}; start the benchmark again"), exit_code: EXIT_CANNOT }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_accepted_only_once_in_its_own_connection_and_direction() {
        let secret = no_secret();
        let mut outgoing = Frames::new(Vec::new(), &secret, b"nonces", true);
        outgoing.write(&7).unwrap();
        let twice = outgoing.stream.repeat(2);

        let mut incoming = Frames::new(&twice[..], &secret, b"nonces", true);
        assert_eq!(incoming.read::<u8>().unwrap(), 7);
        assert!(incoming.read::<u8>().is_err());

        let other = Secret::new(b"0123456789abcdef").unwrap();
        for (secret, nonces, is_from_dialler) in
            [(&other, b"nonces", true), (&secret, b"others", true), (&secret, b"nonces", false)]
        {
            assert!(Frames::new(&twice[..], secret, nonces, is_from_dialler).read::<u8>().is_err());
        }
    }

    #[test]
    fn a_silent_process_ends_the_wait_for_its_reply() {
        let (input, _never_written) = io::pipe().unwrap();
        let link = Link::over_pipes("node 2".into(), Role::Dialler, input, io::sink());
        link.health.silent_heartbeats.store(SILENT_HEARTBEATS_MAX + 1, Relaxed);
        let error = link.receive::<()>(|| Ok(())).unwrap_err();
        assert!(error.to_string().starts_with("node 2 has sent nothing"), "{error}");
    }

    /// Regression: a stranger who trickled bytes kept a node waiting past `--join-timeout`.
    #[test]
    fn a_greeting_that_trickles_or_is_long_is_given_up() {
        for (len, timeout_ms, expected) in [
            (1000, 200, &[ErrorKind::TimedOut, ErrorKind::WouldBlock][..]),
            (GREETING_LEN_MAX as u32 + 1, 10_000, &[ErrorKind::InvalidData]),
        ] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let mut stranger = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            stranger
                .write_all(&[&MAGIC[..], &[0; NONCE_LEN], &len.to_le_bytes()].concat())
                .unwrap();
            std::thread::spawn(move || {
                while stranger.write_all(&[0]).is_ok() {
                    std::thread::sleep(Duration::from_millis(10));
                }
            });

            let (stream, _) = listener.accept().unwrap();
            let timeout = Duration::from_millis(timeout_ms);
            let greeted = Connection::greet_within(
                timeout,
                stream,
                &no_secret(),
                Role::Listener,
                &Value::Null,
            );
            let error = greeted.err().unwrap();
            assert!(expected.contains(&error.kind()), "{error}");
        }
    }

    #[test]
    fn progress_restarts_the_time_of_a_step() {
        let (input, output) = io::pipe().unwrap();
        let parent = Link::over_pipes("node 1".into(), Role::Dialler, input, io::sink());
        let child = Link::over_pipes("parent".into(), Role::Listener, io::empty(), output);
        let time_max = Duration::from_secs(300);
        parent.pretend_to_wait(2 * time_max);
        assert!(parent.check_progress("loading", time_max).is_err());

        child.report_progress();
        child.send(&());
        parent.receive::<()>(|| Ok(())).unwrap();
        parent.check_progress("loading", time_max).unwrap();
    }
}
