//! Applies the source's replication stream after the snapshot, and performs the switch.
//!
//! The *switch* is the cutover at the end of `--follow`. The operator stops the application's
//! writes to the source and presses Ctrl-C. The import then:
//!
//! 1. applies all commands that the source had executed by that time;
//! 2. restores the expiry times that it has postponed, as the module `expiry` explains;
//! 3. compares the destination with the source.
//!
//! The application cannot write meanwhile, so the switch must be short. [`Times`] and the
//! [`Verifier`] therefore scan all keys in advance, between the commands of the stream. Steps 2 and
//! 3 then need to visit only the keys that have changed recently or expire soon.

use std::io::IsTerminal;
use std::sync::Arc;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use strandline_cli_common::error::Result;
use strandline_cli_common::output::print_error;
use strandline_cli_common::{interrupt, progress_bar};
use strandline_client::{REPLY_LEN_MAX, Reply, Scanner};
use strandline_redis::rdb::Record;
use strandline_redis::resp::parse_integer;
use strandline_replication::cluster::SlotSet;

use super::destination::{Command, Destination, WAVE_LEN, broken, has_word, text_of};
use super::extensions::Extensions;
use super::places::Change;
use super::resume::Progress;
use super::source::{Endpoint, Nodes};
use super::spool::Spool;
use super::times::Times;
use super::translate::translate;
use super::verify::Verifier;
use super::{Options, Report, expiry, keys, refused};

/// How often an idle import checks for a signal.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Without a terminal, the lag is printed at this interval.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Until the switch is prepared, it is printed only this long after the snapshot.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(60);
/// The switch is prepared only while the lag is at most this many bytes. More commands could
/// change more keys than can be remembered.
const PREPARING_LAG_MAX: u64 = 64 << 20;
/// Commands that can write much more than their arguments. Each gets a log entry of its own.
const COPYING: [&str; 12] = [
    "copy",
    "sort",
    "bitop",
    "restore",
    "sunionstore",
    "sinterstore",
    "sdiffstore",
    "zunionstore",
    "zinterstore",
    "zdiffstore",
    "zrangestore",
    "geosearchstore",
];

/// The commands that one node of the source sends after its snapshot.
pub(super) struct Stream<'a> {
    spool: Arc<Spool>,
    follower: Follower<'a>,
    extensions: Extensions,
    scanner: Scanner,
    /// The start of a command that has not been read completely.
    buffer: Vec<u8>,
    /// Whether a Strandline source has answered [`Spool::request_mark`].
    is_marked: bool,
}

impl<'a> Stream<'a> {
    pub(super) fn new(spool: Arc<Spool>, follower: Follower<'a>) -> Self {
        let scanner = Scanner::new(REPLY_LEN_MAX);
        let extensions = Extensions::default();
        Stream { spool, follower, extensions, scanner, buffer: Vec::new(), is_marked: false }
    }

    /// Waits up to `timeout` for commands. Returns them, and the offset after them.
    fn read(&mut self, timeout: Duration) -> Result<(Vec<Command>, u64)> {
        let offset = self.spool.read(&mut self.buffer, timeout)?;
        let mut commands = Vec::new();
        let mut used = 0;
        while let Some(len) =
            self.scanner.scan(&self.buffer[used..]).map_err(broken("the source"))?
        {
            let reply =
                Reply::decode(&self.buffer[used..used + len]).map_err(broken("the source"))?;
            commands.push(reply.items().iter().filter_map(Reply::bytes).map(Vec::from).collect());
            used += len;
        }

        self.buffer.drain(..used);
        Ok((commands, offset - self.buffer.len() as u64))
    }

    /// Applies the next commands, after waiting up to `timeout` for some.
    fn advance(
        &mut self,
        timeout: Duration,
        switch: &mut Switch<'_>,
        destination: &mut Destination,
        report: &mut Report,
    ) -> Result<()> {
        let (commands, offset) = self.read(timeout)?;
        for command in commands {
            if command.starts_with(&[b"REPLCONF".to_vec(), b"ACK".to_vec()]) {
                // The source sends the missing keys before the next mark.
                self.is_marked = !self.extensions.has_missing_keys();
                if !self.is_marked {
                    self.spool.request_mark();
                }
            }

            switch.note(&Change::of(self.follower.database, &command), report);
            let source = (&mut self.follower, &*self.spool);
            self.extensions.apply(command, source, destination, report)?;
        }

        destination.flush()?;
        self.spool.set_applied(offset);
        Ok(())
    }

    /// Tells `verifier` of the commands that have come too late to be applied. A client that still
    /// writes to the source is thus noticed.
    fn note_late(&mut self, verifier: &mut Verifier<'_>) {
        // The copy is complete, so it no longer matters if the stream has failed.
        for command in self.read(Duration::ZERO).unwrap_or_default().0 {
            if !self.follower.select(&command) {
                verifier.note(&Change::of(self.follower.database, &command));
            }
        }
    }
}

/// The work that is done ahead of the switch.
struct Switch<'a> {
    times: Option<Times<'a>>,
    verifier: Option<Verifier<'a>>,
}

impl Switch<'_> {
    fn note(&mut self, change: &Change, report: &mut Report) {
        if let Some(times) = &mut self.times {
            times.note(change, report);
        }
        if let Some(verifier) = &mut self.verifier {
            verifier.note(change);
        }
    }

    fn is_prepared(&self) -> bool {
        self.times.iter().all(Times::is_prepared) && self.verifier.iter().all(Verifier::is_prepared)
    }

    /// Works for about `time`, or takes one step. Returns whether more work is waiting.
    fn work(
        &mut self,
        time: Duration,
        lag: u64,
        nodes: &mut Nodes,
        destination: &mut Destination,
    ) -> Result<bool> {
        let started = Instant::now();
        let has_caught_up = lag <= PREPARING_LAG_MAX;
        // With more lag, a key that seems quiet has probably changed again.
        if let Some(verifier) = &mut self.verifier
            && lag <= WAVE_LEN as u64
        {
            verifier.collect_quiet();
        }

        loop {
            if let Some(verifier) = &mut self.verifier
                && has_caught_up
            {
                verifier.step(nodes, destination);
            }
            if let Some(times) = &mut self.times {
                times.step(has_caught_up, destination)?;
            }

            let has_work = !self.times.iter().all(Times::is_prepared)
                || self.verifier.iter().any(Verifier::has_work);
            if !has_work || !has_caught_up || started.elapsed() >= time {
                return Ok(has_work);
            }
        }
    }
}

/// Applies commands until a signal arrives and everything that the source had then is applied. Then
/// it restores the expiry times in `slots`, and compares both sides.
pub(super) fn run(
    args: &Options,
    (nodes, slots): (&mut Nodes, &SlotSet),
    mut streams: Vec<Stream<'_>>,
    progress: &mut Progress,
    destination: &mut Destination,
    report: &mut Report,
) -> Result<()> {
    let mut switch = Switch {
        times: args.postpones.then(|| Times::new(args, nodes.current(), slots)).transpose()?,
        verifier: (!args.no_compare).then(|| Verifier::new(args)),
    };
    apply_all(args, (nodes, &mut streams), &mut switch, progress, destination, report)?;

    if let Some(times) = switch.times {
        times.finish(nodes.current(), destination, report)?;
    }
    destination.remove_receipts()?;

    if let Some(mut verifier) = switch.verifier {
        for stream in &mut streams {
            stream.note_late(&mut verifier);
        }
        drop(streams);
        let bar = progress_bar(args.json).with_message("comparing");
        bar.tick();
        report.comparison = Some(verifier.finish(nodes, destination)?);
        bar.finish_and_clear();
    }
    Ok(())
}

/// Applies commands and prepares the switch, until the switch can begin.
fn apply_all(
    args: &Options,
    (nodes, streams): (&mut Nodes, &mut [Stream<'_>]),
    switch: &mut Switch<'_>,
    progress: &mut Progress,
    destination: &mut Destination,
    report: &mut Report,
) -> Result<()> {
    let source = nodes.current().clone();
    let mut status = Status::new(args, &source);
    let mut tidied = Instant::now();
    let mut is_switching = false;
    let mut last_offset = u64::MAX;
    let mut timeout = Duration::ZERO;

    loop {
        let started = Instant::now();
        for stream in streams.iter_mut() {
            stream.advance(timeout, switch, destination, report)?;
        }
        let applied: u64 = streams.iter().map(|stream| stream.spool.applied()).sum();
        let lag = streams.iter().map(|stream| stream.spool.received()).sum::<u64>() - applied;

        // The preparation gets as much time as the commands, so it ends even if they never pause.
        // Once the switch has begun, it does only what cannot wait.
        let assumed_lag = if is_switching { u64::MAX } else { lag };
        let has_work = switch.work(started.elapsed(), assumed_lag, nodes, destination)?;

        if !is_switching && interrupt::is_asked_to_finish()? {
            is_switching = true;
            // Only the times of a Strandline source are not postponed.
            if args.postpones {
                last_offset = replication_offset(&source)?;
            } else {
                for stream in streams.iter() {
                    stream.spool.request_mark();
                }
            }
        }
        if streams.iter().all(|stream| stream.is_marked || stream.spool.applied() >= last_offset) {
            status.bar.finish_and_clear();
            return Ok(());
        }

        if tidied.elapsed() >= REPORT_INTERVAL {
            tidied = Instant::now();
            destination.remove_receipts()?;
            progress.advance(&report.positions);
            progress.save(destination)?;
        }

        let is_idle = lag == streams.iter().map(|stream| stream.buffer.len() as u64).sum::<u64>()
            && (is_switching || !has_work);
        timeout = if is_idle { POLL_INTERVAL / streams.len() as u32 } else { Duration::ZERO };
        status.show(switch.is_prepared(), report.changes, applied, lag);
    }
}

/// Shows the lag, and says when the switch is prepared.
struct Status<'a> {
    source: &'a Endpoint,
    bar: ProgressBar,
    is_announced: bool,
    next_report: Instant,
}

impl<'a> Status<'a> {
    fn new(args: &Options, source: &'a Endpoint) -> Self {
        let next_report = Instant::now() + FIRST_REPORT_DELAY;
        Status { source, bar: progress_bar(args.json), is_announced: false, next_report }
    }

    fn show(&mut self, is_prepared: bool, changes: u64, applied: u64, lag: u64) {
        if is_prepared && !std::mem::replace(&mut self.is_announced, true) {
            self.next_report = Instant::now() + REPORT_INTERVAL;
            self.bar.suspend(|| {
                print_error(format_args!(
                    "following {}; to switch over, stop writing to it and press Ctrl-C",
                    self.source
                ));
            });
        }

        let stage = if is_prepared { "" } else { "; preparing the switch" };
        let text = format!("applied {changes} changes, {lag} bytes behind{stage}");
        if !std::io::stderr().is_terminal() && Instant::now() >= self.next_report {
            self.next_report = Instant::now() + REPORT_INTERVAL;
            print_error(format_args!("{text}"));
        }
        self.bar.set_length(applied + lag);
        self.bar.set_position(applied);
        self.bar.set_message(text);
    }
}

/// Checks that the source allows the commands of the switch, before the application is stopped for
/// it.
pub(super) fn check_source(args: &Options, source: &Endpoint) -> Result<()> {
    let mut client = Destination::of_source(source)?;
    if !client.is_strandline() {
        replication_offset(source)?;
    }
    if args.no_compare {
        return Ok(());
    }

    let time = if client.is_old() { "PTTL k" } else { "PEXPIRETIME k" };
    let advice = ", or add --no-compare, because the source cannot be compared at the end";
    client.check_allowed(&["DBSIZE", "SCAN 0 COUNT 1", "EXISTS k", "DUMP k", time], advice)?;
    match client.databases()?.last() {
        Some(1..) => client.check_allowed(&["SELECT 0"], advice),
        _ => Ok(()),
    }
}

fn replication_offset(source: &Endpoint) -> Result<u64> {
    let info = source.connect()?.ask(&[b"INFO", b"replication"]);
    let info = text_of(&info.map_err(broken(&source.to_string()))?);
    let offset = info.lines().find_map(|line| line.strip_prefix("master_repl_offset:"));
    offset.and_then(|offset| offset.parse().ok()).ok_or_else(|| {
        refused(format!(
            "{source} does not report its replication offset; allow INFO for this user"
        ))
    })
}

/// Refuses a command that would also affect the keys that the destination has from elsewhere.
pub(super) fn check_merge(args: &Options, command: &Command) -> Result<()> {
    let name = command.first().map(|name| name.to_ascii_uppercase()).unwrap_or_default();
    if args.merge && name == b"FUNCTION" && flushes_functions(command) {
        return Err(refused(
            "the source has flushed its function libraries, which would also affect those that \
             were merged with them; the import has stopped"
                .into(),
        ));
    }
    if !args.merge || !matches!(&name[..], b"FLUSHALL" | b"FLUSHDB" | b"SWAPDB") {
        return Ok(());
    }
    Err(refused(format!(
        "the source has run {}, which would also affect the keys that were merged with it; the \
         import has stopped",
        name.escape_ascii()
    )))
}

/// Applies the commands of one stream or one series of append-only files.
pub(super) struct Follower<'a> {
    pub(super) args: &'a Options,
    /// The database that the source has selected.
    pub(super) database: u64,
}

impl Follower<'_> {
    /// Follows a `SELECT`. Returns false for any other command.
    fn select(&mut self, command: &Command) -> bool {
        let is_select = has_word(command, 0, "select");
        if is_select {
            let database = command.get(1).and_then(|database| parse_integer(database));
            self.database = database.map_or(u64::MAX, i64::unsigned_abs);
        }
        is_select
    }

    pub(super) fn apply(
        &mut self,
        command: Command,
        destination: &mut Destination,
        report: &mut Report,
    ) -> Result<()> {
        check_merge(self.args, &command)?;
        if self.select(&command) {
            return Ok(());
        }

        let name = command.first().map(|name| String::from_utf8_lossy(name).to_ascii_lowercase());
        match name.as_deref().unwrap_or("ping") {
            // These change no keys. A transaction is replicated only once it has succeeded.
            "ping" | "replconf" | "multi" | "exec" | "publish" | "spublish" | "script" => {
                return Ok(());
            }
            "function" => destination.write_everywhere(&command)?,
            "flushall" | "flushdb" | "swapdb" => {
                destination.select(self.database)?;
                destination.write_everywhere(&command)?;
            }
            name => {
                let extra_len = if COPYING.contains(&name) { usize::MAX / 4 } else { 0 };
                destination.select(self.database)?;
                for mut command in translate(command)? {
                    if self.args.postpones && expiry::postpone_in(&mut command)? {
                        report.postponed_hashes.insert((self.database, command[1].clone()));
                    }
                    if let Some(record) = restored(self.database, &command) {
                        destination.check_record(&record)?;
                        keys::write(&record, destination)?;
                        continue;
                    }
                    destination.write(command, extra_len)?;
                }
            }
        }

        report.changes += 1;
        Ok(())
    }
}

/// Returns whether a command is `FUNCTION FLUSH` or `FUNCTION RESTORE payload FLUSH`.
fn flushes_functions(command: &Command) -> bool {
    has_word(command, 1, "flush") || has_word(command, 3, "flush")
}

/// Returns the key that a `RESTORE` with an absolute time creates. It may be too large for one
/// command.
fn restored(database: u64, command: &Command) -> Option<Record<'_>> {
    let [name, key, time, payload, options @ ..] = &command[..] else { return None };
    let time = parse_integer(time).filter(|_| name.eq_ignore_ascii_case(b"restore"))?;
    if time != 0 && !options.iter().any(|option| option.eq_ignore_ascii_case(b"absttl")) {
        return None;
    }
    Record::of_payload(database, key, Some(time).filter(|time| *time != 0), payload)
}
