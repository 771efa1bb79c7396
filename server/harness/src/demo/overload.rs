//! `strandline demo overload`: shows that a node stays useful at twice the load that saturates it.
//!
//! ```text
//! find the peak -> send twice that rate -> wait for every answer and for mode normal -> read back
//! ```
//!
//! The overload has a fixed rate, whatever the server does, and a request's latency counts from the
//! time at which it should have been sent. A client that waited for replies would slow down with
//! the server and hide the queue. This demo therefore has a load of its own.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{interrupt, outln};
use strandline_client::{Cause, Connection, Failure, REPLY_LEN_MAX, Reply, Scanner};

use super::cluster::{wait_for_leader, with_nodes};
use super::{DemoArgs, progress_bar};
use crate::report::demo::{grouped, per_second};

const CONNECTIONS: u64 = 64;
/// Each connection overwrites this many keys in turn.
const KEYS: usize = 512;
const VALUE_LEN: usize = 256;
/// A write counts as useful only if it is acknowledged within this time.
const DEADLINE: Duration = Duration::from_millis(100);
/// The numbers of outstanding requests per connection with which the peak is searched.
const DEPTHS: [usize; 3] = [8, 32, 96];
const PROBE_TIME: Duration = Duration::from_secs(1);
/// The start of the overload is not measured, because the server first tries to catch up.
const WARM_UP: Duration = Duration::from_secs(4);
/// How long to wait for the last answers, and for the return to normal.
const SETTLE_MAX: Duration = Duration::from_secs(60);
/// The interval at which the connections are served.
const STEP: Duration = Duration::from_millis(2);
/// Requests are encoded only while fewer bytes are unsent. Later ones keep their intended time.
const UNSENT_LEN_MAX: usize = 64 << 10;

/// When requests are sent.
#[derive(Clone, Copy)]
enum Pace {
    /// Whenever fewer than this many are outstanding on a connection.
    Depth(usize),
    /// At this many per second over all connections.
    Rate(u64),
}

/// Numbers of requests.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    sent: u64,
    acknowledged: u64,
    throttled: u64,
    other_errors: u64,
    /// Acknowledged within [`DEADLINE`], among those due after the warm-up.
    in_time: u64,
}

/// One connection, which writes increasing numbers to its keys.
struct Writer {
    id: u64,
    stream: TcpStream,
    unsent: Vec<u8>,
    unparsed: Vec<u8>,
    /// The intended start of each unanswered request.
    outstanding: VecDeque<Instant>,
    answered: usize,
    /// For each key, the last acknowledged number, and whether a later write has an unknown
    /// outcome.
    written: Vec<(Option<usize>, bool)>,
}

impl Writer {
    fn open(id: u64, address: SocketAddr) -> io::Result<Writer> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        let (unsent, unparsed, outstanding) = Default::default();
        let written = vec![(None, false); KEYS];
        Ok(Writer { id, stream, unsent, unparsed, outstanding, answered: 0, written })
    }

    fn key(&self, number: usize) -> String {
        format!("load:{:02}:{:03}", self.id, number % KEYS)
    }

    fn queue(&mut self, intended: Instant) {
        let number = self.answered + self.outstanding.len();
        let key = self.key(number);
        let value = number.to_string();
        let head = format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${VALUE_LEN}\r\n", key.len());
        let padding = &[b'0'; VALUE_LEN][value.len()..];
        for part in [head.as_bytes(), padding, value.as_bytes(), b"\r\n"] {
            self.unsent.extend_from_slice(part);
        }
        self.outstanding.push_back(intended);
    }

    /// Sends and receives what is possible without waiting.
    fn exchange(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let is_blocked = |error: &io::Error| error.kind() == ErrorKind::WouldBlock;
        if !self.unsent.is_empty() {
            match self.stream.write(&self.unsent) {
                Err(error) if is_blocked(&error) => {}
                len => drop(self.unsent.drain(..len?)),
            }
        }
        match self.stream.read(buffer) {
            Err(error) if is_blocked(&error) => {}
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            len => self.unparsed.extend_from_slice(&buffer[..len?]),
        }
        Ok(())
    }

    /// Counts the received replies.
    fn count_replies(&mut self, measured_from: Instant, tally: &mut Tally) {
        let now = Instant::now();
        let mut used = 0;
        while let Ok(Some(len)) = Scanner::new(REPLY_LEN_MAX).scan(&self.unparsed[used..])
            && let Some(intended) = self.outstanding.pop_front()
        {
            let reply = &self.unparsed[used..used + len];
            let written = &mut self.written[self.answered % KEYS];
            if reply == b"+OK\r\n" {
                *written = (Some(self.answered), false);
                tally.acknowledged += 1;
                tally.in_time += u64::from(intended >= measured_from && now - intended <= DEADLINE);
            } else if Failure::of_encoded(reply) == Some(Failure::NotExecuted(Cause::Throttled)) {
                tally.throttled += 1;
            } else {
                written.1 = true;
                tally.other_errors += 1;
            }
            self.answered += 1;
            used += len;
        }
        self.unparsed.drain(..used);
    }

    /// Returns the numbers of keys that lack their last acknowledged write, and that hold a
    /// rejected one.
    fn verify(&self, connection: &mut Connection) -> io::Result<(u64, u64)> {
        for key in 0..KEYS {
            connection.queue(&[b"GET", self.key(key).as_bytes()]);
        }
        connection.send()?;
        let mut lost = 0;
        let mut wrong = 0;
        for (acknowledged, is_uncertain) in &self.written {
            let found = match connection.reply()? {
                Reply::Bulk(value) => String::from_utf8_lossy(&value).parse::<usize>().ok(),
                Reply::Null => None,
                reply => return Err(io::Error::other(format!("GET was answered with {reply:?}"))),
            };
            lost += u64::from(found < *acknowledged);
            wrong += u64::from(found > *acknowledged && !is_uncertain);
        }
        Ok((lost, wrong))
    }
}

/// Sends requests for `warm_up` and `measured`, and waits for their answers.
fn drive(
    writers: &mut [Writer],
    pace: Pace,
    warm_up: Duration,
    measured: Duration,
) -> io::Result<Tally> {
    let began = Instant::now();
    let mut tally = Tally::default();
    let mut buffer = vec![0; 256 << 10];
    let end = began + warm_up + measured;
    let mut counts = vec![0; writers.len()];

    loop {
        let now = Instant::now();
        for (writer, count) in writers.iter_mut().zip(&mut counts) {
            while writer.unsent.len() < UNSENT_LEN_MAX {
                let intended = match pace {
                    Pace::Depth(depth) if writer.outstanding.len() < depth => now,
                    Pace::Depth(_) => break,
                    Pace::Rate(rate) => {
                        let position = *count * CONNECTIONS + writer.id;
                        began + Duration::from_micros(position * 1_000_000 / rate)
                    }
                };
                if intended > now || intended >= end {
                    break;
                }
                writer.queue(intended);
                *count += 1;
                tally.sent += 1;
            }
            writer.exchange(&mut buffer)?;
            writer.count_replies(began + warm_up, &mut tally);
        }

        let is_answered = |writer: &Writer| writer.outstanding.is_empty();
        let is_over = now >= end + SETTLE_MAX || interrupt::check().is_err();
        if is_over || now >= end && writers.iter().all(is_answered) {
            return Ok(tally);
        }
        std::thread::sleep(STEP.saturating_sub(now.elapsed()));
    }
}

/// Asks the node for its mode and its memory.
struct Observer {
    connection: Connection,
    memory_bytes_max: u64,
    /// When the node was first seen shedding.
    shedding_since: Option<Instant>,
}

impl Observer {
    /// Waits a moment and returns whether the node is in mode normal.
    fn is_normal(&mut self) -> io::Result<bool> {
        std::thread::sleep(Duration::from_millis(100));
        let Reply::Bulk(text) = self.connection.ask(&[b"INFO", b"memory", b"strandline"])? else {
            return Err(io::Error::other("INFO was refused"));
        };
        let text = String::from_utf8_lossy(&text);
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
        let memory_bytes = field("used_memory_rss:").and_then(|bytes| bytes.parse().ok());
        self.memory_bytes_max = self.memory_bytes_max.max(memory_bytes.unwrap_or(0));
        if field("service_mode:") == Some("shedding") {
            self.shedding_since.get_or_insert_with(Instant::now);
        }
        Ok(field("service_mode:") == Some("normal"))
    }
}

#[derive(Debug, Default, serde::Serialize)]
struct Report {
    nodes: u32,
    seconds: u64,
    peak_per_s: u64,
    offered_per_s: u64,
    within_100_ms_per_s: u64,
    share_of_peak: f64,
    acknowledged: u64,
    throttled: u64,
    other_errors: u64,
    unanswered: u64,
    lost: u64,
    wrong: u64,
    memory_bytes_max: u64,
    /// The time from the start of the overload until the node shed load.
    shedding_after_ms: Option<u128>,
    /// The time from the end of the overload until the node was back in mode normal.
    writes_resumed_after_ms: Option<u128>,
}

/// Runs the demo. Returns whether every request was answered, no write was lost, and the node
/// returned to normal.
pub(super) fn run(args: &DemoArgs) -> Result<bool> {
    let report = with_nodes(args, |nodes| {
        let address = nodes.address(wait_for_leader(nodes)?);
        let report = measure(args, address);
        interrupt::check()?;
        report.map_err(|source| Error::Connection { address: address.to_string(), source })
    })?;

    let is_good = report.unanswered + report.lost + report.wrong == 0
        && report.writes_resumed_after_ms.is_some();
    if args.json {
        outln!("{}", serde_json::to_string(&report).expect("a report is plain data"))
    } else {
        print(&report, is_good)
    }
    Ok(is_good)
}

fn measure(args: &DemoArgs, address: SocketAddr) -> io::Result<Report> {
    let bar = progress_bar(args.json).with_message("finding the peak");
    bar.set_length(4);
    let writers = (0..CONNECTIONS).map(|id| Writer::open(id, address));
    let mut writers = writers.collect::<io::Result<Vec<_>>>()?;
    let connection = Connection::open(address, SETTLE_MAX)?;
    let mut observer = Observer { connection, memory_bytes_max: 0, shedding_since: None };
    let mut report = Report { nodes: args.nodes, seconds: args.seconds, ..Report::default() };
    let mut saturating = 1;
    for depth in DEPTHS {
        let began = Instant::now();
        let tally = drive(&mut writers, Pace::Depth(depth), Duration::ZERO, PROBE_TIME)?;
        saturating = saturating.max(per_second(tally.acknowledged, began.elapsed()));
        report.peak_per_s = report.peak_per_s.max(per_second(tally.in_time, began.elapsed()));
    }
    report.offered_per_s = 2 * saturating;

    bar.inc(1);
    bar.set_message(format!("sending {} writes per second", grouped(report.offered_per_s)));
    let pace = Pace::Rate(report.offered_per_s);
    let measured = Duration::from_secs(args.seconds);
    let began = Instant::now();
    let tally = std::thread::scope(|scope| {
        let load = scope.spawn(|| drive(&mut writers, pace, WARM_UP, measured));
        while !load.is_finished() {
            observer.is_normal()?;
        }
        load.join().expect("the writers do not panic")
    })?;
    report.count(tally, measured);
    report.shedding_after_ms = observer.shedding_since.map(|since| (since - began).as_millis());

    bar.inc(1);
    bar.set_message("waiting for mode normal");
    let ended = began + WARM_UP + measured;
    while report.writes_resumed_after_ms.is_none() && ended.elapsed() < SETTLE_MAX {
        interrupt::check().map_err(io::Error::other)?;
        report.writes_resumed_after_ms = observer.is_normal()?.then(|| ended.elapsed().as_millis());
    }
    report.memory_bytes_max = observer.memory_bytes_max;

    bar.inc(1);
    bar.set_message("reading back");
    for writer in &writers {
        let (lost, wrong) = writer.verify(&mut observer.connection)?;
        report.lost += lost;
        report.wrong += wrong;
    }
    bar.finish_and_clear();
    Ok(report)
}

impl Report {
    fn count(&mut self, tally: Tally, measured: Duration) {
        let Tally { sent, acknowledged, throttled, other_errors, in_time } = tally;
        self.acknowledged = acknowledged;
        self.throttled = throttled;
        self.other_errors = other_errors;
        self.unanswered = sent - acknowledged - throttled - other_errors;
        self.within_100_ms_per_s = per_second(in_time, measured);
        let percent = 100 * self.within_100_ms_per_s / self.peak_per_s.max(1);
        self.share_of_peak = f64::from(u32::try_from(percent).unwrap_or(u32::MAX)) / 100.0;
    }
}

fn print(report: &Report, is_good: bool) {
    let after = |ms: Option<u128>| ms.map_or("never".into(), |ms| format!("{ms} ms"));
    for (name, value) in [
        ("peak writes per second", grouped(report.peak_per_s)),
        ("offered per second", grouped(report.offered_per_s)),
        ("within 100 ms per second", grouped(report.within_100_ms_per_s)),
        ("share of the peak", format!("{:.2}", report.share_of_peak)),
        ("acknowledged", grouped(report.acknowledged)),
        ("throttled", grouped(report.throttled)),
        ("other errors", grouped(report.other_errors)),
        ("unanswered", grouped(report.unanswered)),
        ("lost", grouped(report.lost)),
        ("rejected but executed", grouped(report.wrong)),
        ("most memory", format!("{} MiB", report.memory_bytes_max >> 20)),
        ("shedding after", after(report.shedding_after_ms)),
        ("back to normal after", after(report.writes_resumed_after_ms)),
    ] {
        outln!("  {name:<25} {value:>10}");
    }
    if is_good {
        outln!("twice the saturating load: every request was answered, and none was lost")
    } else {
        outln!("the node did NOT handle the overload: this is a bug, please report it")
    }
}
