//! Applies the source's commands after the snapshot, and switches over.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use strandline_client::{REPLY_LEN_MAX, Reply, Scanner};
use strandline_redis::resp::parse_integer;

use super::compare::{self, Client, Comparison};
use super::destination::{Command, Destination, broken, command, text_of};
use super::source::Source;
use super::spool::Spool;
use super::translate::translate;
use super::{ImportArgs, expiry, refused};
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

/// Applies commands until a signal arrives and everything that the source had then is applied.
/// Returns their number.
pub(super) fn run(
    args: &ImportArgs,
    source: &Source,
    spool: &Spool,
    database: u64,
    destination: &mut Destination,
) -> Result<u64> {
    let (bar, mut reported) = (progress_bar(args.target.json), Instant::now());
    let mut follower = Follower { args, destination, database, changes: 0 };
    let (mut buffer, mut last_offset) = (Vec::new(), None);
    let (mut scanner, address) = (Scanner::new(REPLY_LEN_MAX), source.to_string());
    loop {
        let offset = spool.read(&mut buffer, POLL_INTERVAL)?;
        let mut used = 0;
        while let Some(len) = scanner.scan(&buffer[used..]).map_err(broken(&address))? {
            let reply = Reply::decode(&buffer[used..used + len]).map_err(broken(&address))?;
            follower
                .apply(reply.items().iter().filter_map(Reply::bytes).map(Vec::from).collect())?;
            used += len;
        }
        buffer.drain(..used);
        follower.destination.flush()?;
        let applied = offset - buffer.len() as u64;
        spool.set_applied(applied);

        if last_offset.is_none() && interrupt::check().is_err() {
            last_offset = Some(replication_offset(source)?);
        }
        if last_offset.is_some_and(|last| applied >= last) {
            bar.finish_and_clear();
            return Ok(follower.changes);
        }
        let (changes, lag) = (follower.changes, spool.received() - applied);
        let status = format!("applied {changes} changes, {lag} bytes behind");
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
pub(super) fn check_source(args: &ImportArgs, source: &Source) -> Result<()> {
    replication_offset(source)?;
    if args.no_compare {
        return Ok(());
    }

    let mut connection = source.connect()?;
    for probe in ["DBSIZE", "SCAN 0 COUNT 1", "EXISTS k", "DUMP k", "PTTL k", "PEXPIRETIME k"] {
        let words: Vec<&[u8]> = probe.split(' ').map(str::as_bytes).collect();
        let reply = connection.ask(&words).map_err(broken(&source.to_string()))?;
        // An error about the key, such as MOVED, says nothing about the keys that exist. A source
        // without PEXPIRETIME is old, and is asked with PTTL.
        if let Reply::Error(text) = reply
            && (text.contains("to run") || text.contains("unknown") && probe != "PEXPIRETIME k")
        {
            return Err(refused(format!(
                "{source} cannot be compared at the end, because it replies: {text}; allow that \
                 command, or add --no-compare"
            )));
        }
    }
    Ok(())
}

fn replication_offset(source: &Source) -> Result<u64> {
    let info = source.connect()?.ask(&[b"INFO", b"replication"]);
    let info = text_of(&info.map_err(broken(&source.to_string()))?);
    let offset = info.lines().find_map(|line| line.strip_prefix("master_repl_offset:"));
    offset.and_then(|offset| offset.parse().ok()).ok_or_else(|| {
        refused(format!(
            "{source} does not report its replication offset; allow INFO for this user"
        ))
    })
}

struct Follower<'a> {
    args: &'a ImportArgs,
    destination: &'a mut Destination,
    database: u64,
    changes: u64,
}

impl Follower<'_> {
    fn apply(&mut self, command: Command) -> Result<()> {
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
            "function" if self.args.merge && flushes_functions(&command) => {
                return Err(refused(
                    "the source has flushed its function libraries, which would also affect those \
                     that were merged with them; the import has stopped"
                        .into(),
                ));
            }
            "function" => self.destination.write_everywhere(&command)?,
            name @ ("flushall" | "flushdb" | "swapdb") if self.args.merge => {
                return Err(refused(format!(
                    "the source has run {}, which would also affect the keys that were merged with \
                     it; the import has stopped",
                    name.to_ascii_uppercase()
                )));
            }
            "flushall" | "flushdb" | "swapdb" => {
                self.destination.select(self.database)?;
                self.destination.write_everywhere(&command)?;
            }
            name => {
                let extra_len = if COPYING.contains(&name) { usize::MAX / 4 } else { 0 };
                self.destination.select(self.database)?;
                for mut command in translate(command)? {
                    expiry::postpone_in(&mut command);
                    self.destination.write(command, extra_len)?;
                }
            }
        }
        self.changes += 1;
        Ok(())
    }
}

/// Returns whether a command is `FUNCTION FLUSH` or `FUNCTION RESTORE payload FLUSH`.
fn flushes_functions(command: &Command) -> bool {
    [1, 3].iter().any(|at| command.get(*at).is_some_and(|it| it.eq_ignore_ascii_case(b"flush")))
}

/// Restores the real expiry times, and compares the destination with the source.
pub(super) fn finish(
    args: &ImportArgs,
    source: &Source,
    destination: &mut Destination,
) -> Result<Option<Comparison>> {
    let bar = progress_bar(args.target.json).with_message("restoring the expiry times");
    let mut client = Client::connect(source)?;
    // Such a source replicates relative times, which the lag has made late, so it is asked again.
    let is_old = client.is_old();
    for database in destination.databases()? {
        client.select(database)?;
        destination.select(database)?;
        destination.scan(|destination, keys| {
            let asked = if is_old { client.expiry_times(keys)? } else { vec![None; keys.len()] };
            let times = destination.read(b"PEXPIRETIME", keys)?;
            for ((key, time), asked) in keys.iter().zip(times).zip(asked) {
                let Reply::Integer(time) = time else {
                    return Err(refused(format!("cannot read an expiry time: {time:?}")));
                };
                if let Some(time) = expiry::original(time) {
                    let time = asked.unwrap_or(time).to_string();
                    destination.write(command(&[b"PEXPIREAT", key, time.as_bytes()]), 0)?;
                }
            }
            bar.tick();
            Ok(())
        })?;
    }
    bar.finish_and_clear();
    (!args.no_compare).then(|| compare::with_source(args, source, destination)).transpose()
}
