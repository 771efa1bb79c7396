//! Applies the source's commands after the snapshot, and switches over.

use std::io::IsTerminal;
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_client::{REPLY_LEN_MAX, Reply, Scanner};
use strandline_redis::rdb::Record;
use strandline_redis::resp::parse_integer;
use strandline_replication::cluster::SlotSet;

use super::destination::{Command, Destination, broken, command, text_of};
use super::extensions::Extensions;
use super::source::Endpoint;
use super::spool::Spool;
use super::translate::translate;
use super::{Options, Report, compare, expiry, keys, refused};
use crate::error::Result;
use crate::harness::{interrupt, progress_bar};
use crate::output::print_error;

/// How often an idle import checks for a signal.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Without a terminal, the lag is printed at this interval.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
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

    /// Applies the next commands, after waiting up to `timeout` for some.
    fn advance(
        &mut self,
        timeout: Duration,
        destination: &mut Destination,
        report: &mut Report,
    ) -> Result<()> {
        let offset = self.spool.read(&mut self.buffer, timeout)?;
        let mut used = 0;
        while let Some(len) =
            self.scanner.scan(&self.buffer[used..]).map_err(broken("the source"))?
        {
            let reply =
                Reply::decode(&self.buffer[used..used + len]).map_err(broken("the source"))?;
            let command: Command =
                reply.items().iter().filter_map(Reply::bytes).map(Vec::from).collect();
            if command.starts_with(&[b"REPLCONF".to_vec(), b"ACK".to_vec()]) {
                // The source sends the missing keys before the next mark.
                self.is_marked = !self.extensions.has_missing_keys();
                if !self.is_marked {
                    self.spool.request_mark();
                }
            }

            let source = (&mut self.follower, &*self.spool);
            self.extensions.apply(command, source, destination, report)?;
            used += len;
        }
        self.buffer.drain(..used);

        destination.flush()?;
        self.spool.set_applied(offset - self.buffer.len() as u64);
        Ok(())
    }
}

/// Applies commands until a signal arrives and everything that the source had then is applied.
pub(super) fn run(
    args: &Options,
    source: &Endpoint,
    is_strandline: bool,
    streams: &mut [Stream<'_>],
    destination: &mut Destination,
    report: &mut Report,
) -> Result<()> {
    let bar = progress_bar(args.json);
    let mut reported = Instant::now();
    let mut is_switching = false;
    let mut last_offset = u64::MAX;
    let mut timeout = Duration::ZERO;
    loop {
        streams.iter_mut().try_for_each(|stream| stream.advance(timeout, destination, report))?;

        if !is_switching && interrupt::is_asked_to_finish()? {
            is_switching = true;
            if is_strandline {
                streams.iter().for_each(|stream| stream.spool.request_mark())
            } else {
                last_offset = replication_offset(source)?;
            }
        }
        if streams.iter().all(|stream| stream.is_marked || stream.spool.applied() >= last_offset) {
            bar.finish_and_clear();
            return Ok(());
        }

        let applied: u64 = streams.iter().map(|stream| stream.spool.applied()).sum();
        let lag = streams.iter().map(|stream| stream.spool.received()).sum::<u64>() - applied;
        let is_idle = lag == streams.iter().map(|stream| stream.buffer.len() as u64).sum::<u64>();
        timeout = if is_idle { POLL_INTERVAL / streams.len() as u32 } else { Duration::ZERO };
        let status = format!("applied {} changes, {lag} bytes behind", report.changes);
        if !std::io::stderr().is_terminal() && reported.elapsed() >= REPORT_INTERVAL {
            reported = Instant::now();
            print_error(format_args!("{status}"));
        }
        bar.set_length(applied + lag);
        bar.set_position(applied);
        bar.set_message(status);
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
    pub(super) fn apply(
        &mut self,
        command: Command,
        destination: &mut Destination,
        report: &mut Report,
    ) -> Result<()> {
        check_merge(self.args, &command)?;

        let name = command.first().map(|name| String::from_utf8_lossy(name).to_ascii_lowercase());
        match name.as_deref().unwrap_or("ping") {
            "select" => {
                let database = command.get(1).and_then(|database| parse_integer(database));
                self.database = database.map_or(u64::MAX, i64::unsigned_abs);
                return Ok(());
            }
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
                    if self.args.postpones {
                        report.has_postponed_fields |= expiry::postpone_in(&mut command)?;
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
    [1, 3].iter().any(|at| command.get(*at).is_some_and(|word| word.eq_ignore_ascii_case(b"flush")))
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

/// Restores the real expiry times in `slots`. `source` is the server that was followed, if there is
/// one.
pub(super) fn restore_times(
    args: &Options,
    source: Option<&Endpoint>,
    slots: &SlotSet,
    destination: &mut Destination,
    report: &Report,
) -> Result<()> {
    let bar = progress_bar(args.json).with_message("restoring the expiry times");
    // An old source replicates relative times, which the lag has made late, so it is asked again.
    let mut old = source.map(Destination::of_source).transpose()?;
    old.take_if(|client| !client.is_old());

    destination.scan_databases(|destination, database, keys| {
        let keys = expiry::in_slots(keys, slots);
        let (postponed, times): (Vec<_>, Vec<_>) =
            expiry::postponed_keys(destination, &keys)?.into_iter().unzip();
        let asked = match &mut old {
            Some(client) => {
                client.select(database)?;
                compare::expiry_times(client, &postponed)?
            }
            None => vec![None; postponed.len()],
        };
        for ((key, time), asked) in postponed.iter().zip(times).zip(asked) {
            let time = asked.unwrap_or(time).to_string();
            destination.write(command(&[b"PEXPIREAT", key, time.as_bytes()]), 0)?;
        }

        if report.has_postponed_fields {
            expiry::restore_fields(destination, &keys)?;
        }
        bar.tick();
        Ok(())
    })?;
    bar.finish_and_clear();
    Ok(())
}
