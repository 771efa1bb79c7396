//! Counters of the server, and the log of slow commands.

pub(crate) mod figures;
pub mod histogram;
pub mod latency;
mod per_thread;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_node::NodeId;
use strandline_redis::commands::table::{COMMANDS, own_name};
use strandline_redis::state::reader::Lookups;

use self::latency::{BUCKETS, Histogram, Latencies, Spikes};
pub use self::per_thread::Counter;
use self::per_thread::{Count, PerThread};
use crate::config::{self, backup_url};
use crate::sync::lock;

/// The most error codes that are counted separately, as in Redis. Scripts can invent any number.
const ERROR_CODES_MAX: usize = 128;

/// The counters of one command, added up over all threads.
#[derive(Debug, Default)]
pub struct CommandStats {
    /// The number of calls.
    pub calls: u64,
    /// Those of the calls that another node has forwarded, and has counted too.
    pub forwarded: u64,
    /// The total execution time, excluding waits for the disk.
    pub nanoseconds: u64,
    /// The number of calls refused before execution.
    pub rejected: u64,
    /// The number of calls that were executed and returned an error.
    pub failed: u64,
    /// The execution times.
    pub histogram: Histogram,
}

/// One thread's part of [`CommandStats`]. It shares no cache line with that of another thread.
#[derive(Debug, Default)]
#[repr(align(128))]
struct CommandCounts {
    calls: Count,
    forwarded: Count,
    /// The calls that clients have made through the proxy, which only their lanes count as `calls`.
    proxied: Count,
    /// Those of the `calls` that came through a lane. One `MGET` can cause hundreds.
    parts: Count,
    nanoseconds: Count,
    rejected: Count,
    failed: Count,
    histogram: [Count; BUCKETS],
}

/// The counters of the commands that one thread has used, in command table order.
#[derive(Debug)]
struct UsedCommands(Box<[OnceLock<Box<CommandCounts>>]>);

impl Default for UsedCommands {
    fn default() -> Self {
        Self(COMMANDS.iter().map(|_| OnceLock::new()).collect())
    }
}

/// Counters since the start, or since `CONFIG RESETSTAT`.
#[derive(Debug, Default)]
pub struct Stats {
    /// Accepted connections.
    pub connections: AtomicU64,
    /// Connections refused because there were too many.
    pub rejected_connections: AtomicU64,
    /// Clients disconnected because slow ones held too much memory.
    pub evicted_clients: AtomicU64,
    /// Commands that have exceeded `slowlog-log-slower-than`.
    pub slow_commands: AtomicU64,
    /// Commands called within the last second.
    pub calls_per_second: AtomicU64,
    /// Lookups that found their key.
    pub hits: Counter,
    /// Lookups that did not find their key.
    pub misses: Counter,
    /// The times that reads of the committed state have waited for the disk. Reads that are in
    /// flight together count once.
    pub cold_read_rounds: Counter,
    /// Bytes read from clients.
    pub input_bytes: Counter,
    /// Bytes written to clients.
    pub output_bytes: Counter,
    /// Keys deleted because they expired.
    pub expired_keys: AtomicU64,
    /// Full syncs and exports that this server has begun to send.
    pub full_syncs: AtomicU64,
    /// Requests of replicas for a stream of entries that were accepted.
    pub partial_syncs: AtomicU64,
    /// Those that were refused.
    pub refused_syncs: AtomicU64,
    /// Error replies.
    pub errors: AtomicU64,
    /// Error replies, by their code.
    error_codes: Mutex<BTreeMap<String, u64>>,
    /// Writes whose outcome was not known in time.
    pub unknown_outcomes: AtomicU64,
    /// Whether `BGSAVE` or `BACKUP CREATE` is running on this node.
    pub is_backing_up: AtomicBool,
    commands: PerThread<UsedCommands>,
    /// The slow log.
    slow: Mutex<SlowLog>,
    spikes: Mutex<Spikes>,
}

impl Stats {
    /// Sets all counters to zero.
    pub fn reset(&self) {
        let counters = [
            &self.connections,
            &self.rejected_connections,
            &self.evicted_clients,
            &self.expired_keys,
            &self.full_syncs,
            &self.partial_syncs,
            &self.refused_syncs,
            &self.errors,
            &self.unknown_outcomes,
        ];
        for counter in counters {
            counter.store(0, Ordering::Relaxed);
        }

        let Self { hits, misses, cold_read_rounds, input_bytes, output_bytes, .. } = self;
        for counter in [hits, misses, cold_read_rounds, input_bytes, output_bytes] {
            counter.reset();
        }
        for counts in self.all_counts() {
            let CommandCounts {
                calls,
                forwarded,
                proxied,
                parts,
                nanoseconds,
                rejected,
                failed,
                histogram,
            } = counts;
            for count in [calls, forwarded, proxied, parts, nanoseconds, rejected, failed]
                .into_iter()
                .chain(histogram)
            {
                count.reset();
            }
        }
        self.error_codes().clear();
    }

    /// Counts an error reply, whose text starts with its code.
    pub fn count_error(&self, text: &str) {
        self.errors.fetch_add(1, Ordering::Relaxed);
        let is_code = |word: &&str| {
            (1..=32).contains(&word.len())
                && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        };
        let code = text.split(' ').next().filter(is_code).unwrap_or("ERR");
        let mut codes = self.error_codes();
        if let Some(count) = codes.get_mut(code) {
            *count += 1;
        } else if codes.len() < ERROR_CODES_MAX {
            codes.insert(code.to_owned(), 1);
        }
    }

    /// Locks the numbers of error replies by their code.
    pub fn error_codes(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        lock(&self.error_codes)
    }

    /// Returns this thread's counters of the command at `place` in the table.
    fn own_counts(&self, place: usize) -> &CommandCounts {
        self.commands.own().0[place].get_or_init(Box::default)
    }

    fn all_counts(&self) -> impl Iterator<Item = &CommandCounts> {
        let used = self.commands.all().flat_map(|used| used.0.iter());
        used.filter_map(|counts| Some(&**counts.get()?))
    }

    /// Counts a call of the command at `place` in the table.
    pub(crate) fn count_call(&self, place: usize) {
        self.own_counts(place).calls.add(1);
    }

    /// Notes that a call has come from another node.
    pub(crate) fn count_forwarded(&self, place: usize) {
        self.own_counts(place).forwarded.add(1);
    }

    /// Notes that a client's command has been left to the proxy.
    pub(crate) fn count_proxied(&self, place: usize) {
        self.own_counts(place).proxied.add(1);
    }

    /// Notes that a call carries out all or a part of such a command.
    pub(crate) fn count_part(&self, place: usize) {
        self.own_counts(place).parts.add(1);
    }

    /// Counts a call that was refused before its execution.
    pub(crate) fn count_rejection(&self, place: usize) {
        self.own_counts(place).rejected.add(1);
    }

    /// Adds the time and the outcome of an execution. Returns the command's earlier time on this
    /// thread, in nanoseconds.
    pub(crate) fn count_execution(&self, place: usize, elapsed: Duration, has_failed: bool) -> u64 {
        let counts = self.own_counts(place);
        let nanoseconds = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        let before = counts.nanoseconds.total();
        counts.nanoseconds.add(nanoseconds);
        counts.histogram[Histogram::bucket_of(nanoseconds / 1000)].add(1);
        counts.failed.add(has_failed.into());
        before
    }

    /// Returns the name and the counters of each command in the table.
    pub fn commands(&self) -> impl Iterator<Item = (&'static str, CommandStats)> {
        COMMANDS.iter().enumerate().map(|(place, command)| {
            let mut sum = CommandStats::default();
            for counts in self.commands.all().filter_map(|used| used.0[place].get()) {
                sum.calls += counts.calls.get();
                sum.forwarded += counts.forwarded.get();
                sum.nanoseconds += counts.nanoseconds.get();
                sum.rejected += counts.rejected.get();
                sum.failed += counts.failed.get();
                sum.histogram.add(counts.histogram.each_ref().map(Count::get));
            }
            (command.name, sum)
        })
    }

    /// Returns the total number of commands called.
    pub fn calls(&self) -> u64 {
        self.all_counts().map(|counts| counts.calls.get()).sum()
    }

    /// Returns the calls of this node's clients and scripts, wherever they were executed.
    pub(crate) fn own_calls(&self) -> u64 {
        let own = |counts: &CommandCounts| {
            let all = counts.calls.get() + counts.proxied.get();
            all.saturating_sub(counts.forwarded.get() + counts.parts.get())
        };
        self.all_counts().map(own).sum()
    }

    /// Adds a command's hits and misses.
    pub fn count_lookups(&self, lookups: Lookups) {
        for (counter, count) in [(&self.hits, lookups.hits), (&self.misses, lookups.misses)] {
            if count > 0 {
                counter.add(count);
            }
        }
    }

    /// Locks the history of commands that exceeded `latency-monitor-threshold`.
    pub fn spikes(&self) -> MutexGuard<'_, Spikes> {
        lock(&self.spikes)
    }

    /// Returns a copy of the spikes and of the histograms.
    pub(crate) fn latencies(&self) -> Latencies {
        let used = self.commands().filter(|(_, stats)| !stats.histogram.cumulative().is_empty());
        let histograms = used.map(|(name, stats)| (name.to_owned(), stats.histogram)).collect();
        Latencies { spikes: self.spikes().clone(), histograms }
    }

    /// Locks the slow log.
    pub fn slow(&self) -> MutexGuard<'_, SlowLog> {
        lock(&self.slow)
    }
}

/// One slow command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlowCommand {
    /// A unique id, starting at 0.
    pub id: u64,
    /// The time of execution, in Unix microseconds. No two entries of a log have the same.
    pub time_us: u64,
    /// The execution time.
    pub microseconds: u64,
    /// The truncated arguments.
    pub arguments: Vec<Vec<u8>>,
    /// The client's address.
    pub address: String,
    /// The client's name.
    pub name: String,
    /// The node and the id of the client, if another node has forwarded the command.
    #[serde(skip)]
    pub origin: Option<(NodeId, u64)>,
}

/// The slow commands, newest first.
#[derive(Debug, Default)]
pub struct SlowLog {
    pub(crate) entries: VecDeque<SlowCommand>,
    next_id: u64,
}

/// The limits on a slow command's arguments are the same as in Redis.
const SLOW_ARGUMENTS_MAX: usize = 32;
const SLOW_ARGUMENT_LEN_MAX: usize = 128;

impl SlowLog {
    /// Adds a command and drops the oldest ones beyond `len_max`.
    pub fn push(&mut self, mut command: SlowCommand, len_max: usize) {
        command.id = self.next_id;
        self.next_id += 1;
        let earliest_us = self.entries.front().map_or(0, |newest| newest.time_us + 1);
        command.time_us = command.time_us.max(earliest_us);

        self.entries.push_front(command);
        self.entries.truncate(len_max);
    }

    /// Prepares arguments for the slow log: truncates them and redacts passwords.
    pub fn keep<'a>(arguments: impl ExactSizeIterator<Item = &'a [u8]>) -> Vec<Vec<u8>> {
        let all: Vec<&[u8]> = arguments.collect();
        let name = all.first().map_or("", |name| own_name(name));
        let names_secret = |word: &&[u8]| std::str::from_utf8(word).is_ok_and(config::is_secret);
        let shown = match name {
            "auth" => 1,
            "hello" | "acl" => 2,
            "config" if all.iter().skip(2).any(names_secret) => 2,
            _ => all.len(),
        };

        let takes_url = matches!(name, "backup" | "config");
        let count = all.len();
        let kept = if count > SLOW_ARGUMENTS_MAX { SLOW_ARGUMENTS_MAX - 1 } else { count };

        let words = all.into_iter().take(kept).enumerate().map(|(at, word)| match word {
            _ if at >= shown => b"(redacted)".to_vec(),
            word if takes_url => shorten(&backup_url::redact(word)),
            word => shorten(word),
        });
        let rest = (kept < count).then(|| format!("... ({} more arguments)", count - kept));
        words.chain(rest.map(String::into_bytes)).collect()
    }
}

/// Truncates one argument of a slow command.
fn shorten(argument: &[u8]) -> Vec<u8> {
    match argument.split_at_checked(SLOW_ARGUMENT_LEN_MAX) {
        None | Some((_, [])) => argument.to_vec(),
        Some((start, rest)) => {
            [start, format!("... ({} more bytes)", rest.len()).as_bytes()].concat()
        }
    }
}
