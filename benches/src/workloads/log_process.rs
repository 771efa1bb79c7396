//! Runs a log in a child process and kills it with SIGKILL.
//!
//! Recovery cost and memory use can only be measured in a process that does nothing else. `compare`
//! therefore starts itself with [`ROLE`] as its first argument. The child opens the log, appends
//! records, prints a [`Measurement`] and waits to be killed. It also exits if its parent does.
//!
//! Both logs get the same synced batches. Bytes read are the kernel's `rchar` counter, and memory
//! is its `RssAnon` counter.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Instant;

use ::raft_engine::{Engine, LogBatch, ReadableSize};
use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use strandline_disk::RealDisk;
use strandline_wal::{Options, Wal};

use crate::measure::process::Process;
use crate::random::Random;
use crate::workloads::raft_engine::{Indexed, config};

/// The first argument of the child process.
pub const ROLE: &str = "run_and_kill-log";
/// The number of records per sync.
const BATCH: u64 = 64;
/// Memory is first sampled after `1 / SETTLED_PART` of the records have been written, to exclude
/// the log's fixed overhead.
const SETTLED_PART: u64 = 4;
/// A purge threshold high enough that raft-engine never removes a file.
const PURGE_GIB: u64 = 64;
/// The length of the random data from which payloads are taken.
const NOISE_LEN: usize = 8 << 20;
/// The raft-engine region that holds the records.
const REGION: u64 = 1;

/// A log implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Log {
    /// Strandline's WAL.
    Strandline,
    /// raft-engine.
    RaftEngine,
}

impl Log {
    /// Both logs, with Strandline first.
    pub const ALL: [Log; 2] = [Log::Strandline, Log::RaftEngine];

    /// Returns the name in the report.
    pub fn name(self) -> &'static str {
        match self {
            Log::Strandline => "strandline",
            Log::RaftEngine => "raft-engine",
        }
    }
}

/// The child process's report.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Measurement {
    /// The time to open the log, in microseconds.
    pub open_us: f64,
    /// The bytes read while opening.
    pub bytes_read: f64,
    /// The growth in memory per record, over the last three quarters of the records.
    pub memory_per_record: f64,
}

/// Starts a process that opens the log in `dir` and appends `records` records of `len` bytes, then
/// kills it.
///
/// # Errors
///
/// Fails if the process cannot be started or prints no valid report.
pub fn run_and_kill(log: Log, dir: &Path, records: u64, len: usize) -> Result<Measurement> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args([ROLE, log.name()]).arg(dir).args([records.to_string(), len.to_string()]);
    let mut child = Process(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);

    let stdout = child.0.stdout.take().expect("it was asked for");
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line)?;
    serde_json::from_str(&line).context("the process has printed no report")
}

/// Runs the child's side if the command line asks for it, and returns `None` otherwise. The child
/// returns only if it fails.
pub fn run_if_requested() -> Option<anyhow::Error> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [role, name, dir, records, len] = &arguments[..] else { return None };
    if role != ROLE {
        return None;
    }
    let log = Log::ALL.into_iter().find(|log| log.name() == name)?;
    let (records, len) = (records.parse().ok()?, len.parse().ok()?);
    let measurement = match log {
        Log::Strandline => run_strandline(Path::new(dir), records, len),
        Log::RaftEngine => run_raft_engine(Path::new(dir), records, len),
    };
    measurement.err()
}

/// Measures `open` and then `append`, which syncs that many records. Prints the report and waits to
/// be killed.
fn measure<L>(
    records: u64,
    open: impl FnOnce() -> Result<L>,
    mut append: impl FnMut(&L, u64) -> Result<()>,
) -> Result<()> {
    let started = Instant::now();
    let read_before = proc_counter("/proc/self/io", "rchar:");
    let log = open()?;
    let open_us = started.elapsed().as_secs_f64() * 1e6;
    let bytes_read = proc_counter("/proc/self/io", "rchar:") - read_before;
    let memory_per_record = fill(records, &mut |count| append(&log, count))?;

    let line = serde_json::to_string(&Measurement { open_us, bytes_read, memory_per_record })?;
    writeln!(std::io::stdout(), "{line}")?;
    // Standard input closes if the parent exits.
    let _ = std::io::stdin().read(&mut [0]);
    std::process::abort();
}

fn run_strandline(dir: &Path, records: u64, len: usize) -> Result<()> {
    let mut payloads = Payloads::new(len);
    let open = || Ok(Wal::open(Arc::new(RealDisk::open(dir, None)?), dir, Options::default())?.0);
    measure(records, open, |wal, count| {
        for _ in 1..count {
            wal.append(payloads.cut())?;
        }
        Ok(wal.wait(wal.append(payloads.cut())?)?)
    })
}

fn run_raft_engine(dir: &Path, records: u64, len: usize) -> Result<()> {
    let mut config = config(dir);
    config.purge_threshold = ReadableSize::gb(PURGE_GIB);
    // No file is ever recycled here, and prefilling would write half of the purge threshold.
    config.prefill_for_recycle = false;
    config.enable_log_recycle = false;

    let mut payloads = Payloads::new(len);
    let mut batch = LogBatch::with_capacity(1);
    let open = || Ok(Engine::open(config)?);
    measure(records, open, |engine, count| {
        let last = engine.last_index(REGION).unwrap_or(0);
        let entries = (last + 1..=last + count).map(|index| Indexed::entry(index, payloads.cut()));
        batch.add_entries::<Indexed>(REGION, &Vec::from_iter(entries))?;
        Ok(engine.write(&mut batch, true).map(drop)?)
    })
}

/// Appends the records in batches and returns the growth in memory per record.
fn fill(records: u64, append: &mut dyn FnMut(u64) -> Result<()>) -> Result<f64> {
    let settled = records / SETTLED_PART;
    let (mut done, mut first) = (0, None);
    while done < records {
        if done >= settled && first.is_none() {
            first = Some((done, proc_counter("/proc/self/status", "RssAnon:")));
        }
        let count = BATCH.min(records - done);
        append(count)?;
        done += count;
    }
    let Some((at, memory)) = first else { return Ok(0.0) };
    let grown = (proc_counter("/proc/self/status", "RssAnon:") - memory) * 1024.0;
    Ok(grown / crate::measure::tally::f64_of(records - at))
}

/// Incompressible payloads, taken in sequence from random data that is longer than a compressor's
/// window. Repeating one payload would favour a log that compresses its batches.
struct Payloads {
    noise: Vec<u8>,
    len: usize,
    /// The offset of the next payload.
    at: usize,
}

impl Payloads {
    /// Payloads have at least eight bytes, because the raft-engine adapter stores the index there.
    fn new(len: usize) -> Payloads {
        let len = len.max(8);
        Payloads { noise: Random::new(7).bytes(NOISE_LEN.max(len)), len, at: 0 }
    }

    fn cut(&mut self) -> &[u8] {
        if self.at + self.len > self.noise.len() {
            self.at = 0;
        }
        let start = self.at;
        self.at += self.len;
        &self.noise[start..self.at]
    }
}

/// Reads a counter of this process from a file in `/proc`. Returns 0 if it is missing.
fn proc_counter(file: &str, name: &str) -> f64 {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_counts_this_process() {
        assert!(proc_counter("/proc/self/status", "RssAnon:") > 0.0);
        assert!(proc_counter("/proc/self/io", "rchar:") > 0.0);
        assert_eq!(
            proc_counter("/proc/self/io", "no such name").total_cmp(&0.0),
            std::cmp::Ordering::Equal
        );
    }

    #[test]
    fn all_records_are_appended_in_batches() {
        let mut counts = Vec::new();
        fill(150, &mut |count| {
            counts.push(count);
            Ok(())
        })
        .unwrap();
        assert_eq!(counts, [64, 64, 22]);
        assert_eq!(fill(0, &mut |_| Ok(())).unwrap().total_cmp(&0.0), std::cmp::Ordering::Equal);
    }

    #[test]
    fn payloads_differ_until_the_random_data_wraps() {
        let mut payloads = Payloads::new(NOISE_LEN / 2 - 1);
        let [first, second, third] = [(); 3].map(|()| payloads.cut().to_vec());
        assert_ne!(first, second);
        assert_eq!(first, third, "from the beginning");
        assert_eq!(Payloads::new(1).cut().len(), 8);
    }

    #[test]
    fn an_ordinary_command_line_does_not_start_the_child_role() {
        assert!(run_if_requested().is_none());
    }
}
