//! The flags that describe a workload, and the combinations of them that are refused.

use clap::builder::RangedU64ValueParser;
use clap::{Args, value_parser};
use strandline_cli_common::error::{Error, Result};
use strandline_engine::{BATCH_LEN_MAX, KEY_LEN_MAX};

use super::{Distribution, Level, PRESET_KEYS, Preset, Records, Workload, WriteKind};
use crate::VALUE_BYTES_MAX;

const THREADS_MAX: u64 = 1024;
const IN_FLIGHT_MAX: u64 = 1 << 16;
const KEYS_MAX: u64 = 1 << 40;
const BATCH_MAX: u64 = 1 << 20;
const RATE_MAX: u64 = 1_000_000_000;
/// Keys of this length allow four billion inserts.
const INSERTED_KEY_BYTES_MIN: usize = 4;
/// The most memory for the writes that all threads are making at one moment.
const PENDING_BYTES_MAX: u64 = 4 << 30;

/// The flags of a workload.
#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Your own load")]
pub(crate) struct WorkloadArgs {
    /// Run only this load, which the flags below change. Without it, they change synced-puts.
    #[arg(long, value_name = "NAME")]
    workload: Option<Preset>,
    /// The number of keys to load beforehand. The presets of puts and batches then overwrite those.
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(0..=KEYS_MAX))]
    keys: Option<u64>,
    /// The size of a key.
    #[arg(long, value_name = "N", value_parser = size(1, KEY_LEN_MAX as u64))]
    key_bytes: Option<usize>,
    /// The size of a value.
    #[arg(long, value_name = "N", value_parser = size(0, VALUE_BYTES_MAX))]
    value_bytes: Option<usize>,
    /// The share of a value that compression can remove, from 0 to 90.
    #[arg(long, value_name = "N", value_parser = size(0, 90))]
    compressible_percent: Option<usize>,
    /// The share of the operations that are reads, from 0 to 100.
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(0..=100))]
    read_percent: Option<u64>,
    /// How reads and updates choose their keys.
    #[arg(long, value_name = "NAME")]
    distribution: Option<Distribution>,
    /// The number of keys in one write.
    #[arg(long, value_name = "N", value_parser = size(1, BATCH_MAX))]
    batch: Option<usize>,
    /// The number of threads.
    #[arg(long, value_name = "N", value_parser = size(1, THREADS_MAX))]
    threads: Option<usize>,
    /// Keep this many async operations in flight in total, by default on one thread.
    #[arg(long, value_name = "N", value_parser = size(1, IN_FLIGHT_MAX))]
    in_flight: Option<usize>,
    /// Where a write is when it is acknowledged.
    #[arg(long, value_name = "LEVEL")]
    durability: Option<Level>,
    /// Start this many operations per second in total, and count latency from the intended start.
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..=RATE_MAX))]
    rate: Option<u64>,
}

pub(crate) fn size(min: u64, max: u64) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(min..=max)
}

impl WorkloadArgs {
    /// Returns the workload that the flags describe, or `None` if none of them was given. A store
    /// that `has_nodes`, each in a process of its own, always gets a workload.
    pub(crate) fn workload(&self, has_nodes: bool) -> Result<Option<Workload>> {
        if *self == WorkloadArgs::default() && !has_nodes {
            return Ok(None);
        }
        let is_local = self.durability.is_some_and(|level| level != Level::Replicated);
        if has_nodes && (is_local || self.workload == Some(Preset::UnsyncedPuts)) {
            let reason = "a replicated store syncs every write on a majority of its nodes; omit \
                          --durability, and choose another workload than unsynced-puts";
            return Err(Error::Usage { reason: reason.into() });
        }

        let preset = self.workload.unwrap_or(Preset::SyncedPuts).workload();
        let read_percent = self.read_percent.unwrap_or(preset.read_percent);
        let needs_keys = preset.keys > 0 || read_percent > 0 || self.distribution.is_some();
        let keys = self.keys.unwrap_or(if needs_keys { PRESET_KEYS } else { 0 });
        let overwrites = preset.keys == 0 && keys > 0;

        let workload = Workload {
            level: if has_nodes {
                Level::Replicated
            } else {
                self.durability.unwrap_or(preset.level)
            },
            threads: self.threads.or(self.in_flight.and(Some(1))).unwrap_or(preset.threads),
            in_flight: self.in_flight,
            key_bytes: self.key_bytes.unwrap_or(preset.key_bytes),
            value_bytes: self.value_bytes.unwrap_or(preset.value_bytes),
            compressible_percent: self.compressible_percent.unwrap_or(0),
            keys,
            read_percent,
            read_kind: preset.read_kind,
            write_kind: if overwrites { WriteKind::Update } else { preset.write_kind },
            distribution: self.distribution.unwrap_or(preset.distribution),
            batch: self.batch.unwrap_or(preset.batch),
            rate: self.rate,
        };
        match self.mistake_in_keys(&workload).or_else(|| self.mistake_in_writes(&workload)) {
            Some(reason) => Err(Error::Usage { reason }),
            None => Ok(Some(workload)),
        }
    }

    fn mistake_in_keys(&self, workload: &Workload) -> Option<String> {
        let Workload { keys, key_bytes, .. } = *workload;
        let capacity = Records::capacity(key_bytes);
        let chooses_keys = workload.has_reads() || !workload.has_inserts();

        if chooses_keys && keys == 0 {
            Some("this load reads or updates existing keys, so --keys must be at least 1".into())
        } else if !chooses_keys && self.distribution.is_some() {
            Some("this load only inserts new keys, so --distribution has no effect; omit it".into())
        } else if keys > capacity {
            Some(format!(
                "--key-bytes {key_bytes} allows only {capacity} keys, but this load has {keys}; \
                 raise --key-bytes or lower --keys"
            ))
        } else if workload.has_inserts() && key_bytes < INSERTED_KEY_BYTES_MIN {
            Some(format!(
                "this load inserts new keys, so --key-bytes must be at least \
                 {INSERTED_KEY_BYTES_MIN}"
            ))
        } else {
            None
        }
    }

    fn mistake_in_writes(&self, workload: &Workload) -> Option<String> {
        if !Level::MEASURED.contains(&workload.level) {
            Some(crate::without_replicas())
        } else if workload.concurrency() < workload.threads {
            Some("each thread needs an operation; raise --in-flight or lower --threads".into())
        } else if !workload.has_writes() && self.batch.is_some() {
            Some("this load only reads, so --batch has no effect; omit it".into())
        } else if workload.write_bytes() > BATCH_LEN_MAX as u64 {
            Some(format!(
                "a batch would exceed the limit of {} MiB; lower --batch or --value-bytes",
                BATCH_LEN_MAX >> 20
            ))
        } else if workload.write_bytes() * workload.concurrency() as u64 > PENDING_BYTES_MAX {
            Some(format!(
                "the writes of all threads would take more than {} GiB of memory; lower \
                 --threads, --in-flight, --batch or --value-bytes",
                PENDING_BYTES_MAX >> 30
            ))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: WorkloadArgs,
    }

    fn parse(line: &str) -> std::result::Result<Option<Workload>, String> {
        let words = ["bench"].into_iter().chain(line.split_whitespace());
        let line = Line::try_parse_from(words).map_err(|error| error.to_string())?;
        line.args.workload(false).map_err(|error| error.to_string())
    }

    #[test]
    fn flags_change_a_preset() {
        let puts = Preset::SyncedPuts.workload();
        let updates = Workload { keys: PRESET_KEYS, write_kind: WriteKind::Update, ..puts };
        for (line, expected) in [
            ("--threads 3", Workload { threads: 3, ..puts }),
            ("--in-flight 9", Workload { threads: 1, in_flight: Some(9), ..puts }),
            ("--keys 256 --key-bytes 1", Workload { keys: 256, key_bytes: 1, ..updates }),
            ("--read-percent 10", Workload { read_percent: 10, ..updates }),
            ("--distribution latest", Workload { distribution: Distribution::Latest, ..updates }),
            ("--workload ycsb-d --keys 5", Workload { keys: 5, ..Preset::YcsbD.workload() }),
        ] {
            assert_eq!(parse(line), Ok(Some(expected)), "{line}");
        }
        assert_eq!(parse(""), Ok(None));
    }

    #[test]
    fn nonsense_is_refused() {
        for (line, expected) in [
            ("--threads 0", "1..=1024"),
            ("--read-percent 101", "0..=100"),
            ("--threads 3 --in-flight 2", "raise --in-flight"),
            ("--rate 0", "--rate"),
            ("--workload ycsb-g", "ycsb-f"),
            ("--workload ycsb-a --keys 0", "--keys must be at least 1"),
            ("--keys 257 --key-bytes 1", "allows only 256 keys"),
            ("--key-bytes 3", "at least 4"),
            ("--workload ycsb-c --batch 2", "--batch has no effect"),
            ("--keys 0 --distribution zipfian", "--distribution has no effect"),
            ("--batch 1000 --value-bytes 1000000", "limit of 128 MiB"),
            ("--threads 1000 --value-bytes 16000000", "4 GiB of memory"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
