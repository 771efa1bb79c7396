//! Describes a load, and generates its operations for `bench` and for the comparisons with other
//! stores.
//!
//! A [`Workload`] is the description, and a [`Preset`] is a workload with a name. An [`Executor`]
//! runs workloads on any store that is a [`Target`]. It chooses operations on numbered records,
//! turns each number into a key and a value, and verifies what it reads.

mod choice;
mod executor;
pub(crate) mod flags;
mod records;
mod versions;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

pub use executor::{Executor, Pair, Target, Visitor};
use records::Records;

/// The number of records that a preset loads, if it loads any.
const PRESET_KEYS: u64 = 100_000;

/// A load on a store. The field names are those of the JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// Where a write is when it is acknowledged.
    pub level: Level,
    /// The number of threads.
    pub threads: usize,
    /// The async operations that all threads together have in flight, or `None` if each thread
    /// makes one blocking call at a time.
    pub in_flight: Option<usize>,
    /// The length of a key.
    pub key_bytes: usize,
    /// The length of a value.
    pub value_bytes: usize,
    /// The share of a value that compression can remove, from 0 to 90.
    #[serde(default)]
    pub compressible_percent: usize,
    /// The number of records that exist before the load starts.
    pub keys: u64,
    /// The share of the operations that are reads, from 0 to 100. The others are writes.
    pub read_percent: u64,
    /// What a read does.
    pub read_kind: ReadKind,
    /// What a write does.
    pub write_kind: WriteKind,
    /// How an operation chooses among the existing records.
    pub distribution: Distribution,
    /// The number of records in one write.
    pub batch: usize,
    /// The operations per second of all threads together, or `None` for as many as possible.
    pub rate: Option<u64>,
}

/// Where a write is when it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Not yet synced.
    Memory,
    /// Synced to the disk.
    Disk,
    /// Synced by a majority of the replicas.
    Replicated,
}

/// What a read does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReadKind {
    /// Reads one record.
    Get,
    /// Reads 1 to 100 records in key order.
    Scan,
}

/// What a write does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WriteKind {
    /// Adds new records.
    Insert,
    /// Overwrites existing records.
    Update,
    /// Reads existing records and then overwrites them, without a transaction.
    ReadModifyWrite,
}

/// How an operation chooses among the existing records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// All keys are equally popular.
    Uniform,
    /// A few scattered keys get most operations.
    Zipfian,
    /// Like zipfian, and the newest keys are the most popular.
    Latest,
}

/// A workload with a name. Those of YCSB are the core workloads of Cooper et al., *Benchmarking
/// Cloud Serving Systems with YCSB*, 2010.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Preset {
    /// Puts that wait for a sync.
    SyncedPuts,
    /// Puts that do not wait for a sync.
    UnsyncedPuts,
    /// Unsynced batches of 100 keys.
    Batches,
    /// Reads of random keys.
    Reads,
    /// 50% reads and 50% updates.
    YcsbA,
    /// 95% reads and 5% updates.
    YcsbB,
    /// Only reads.
    YcsbC,
    /// 95% reads that prefer the newest keys, and 5% inserts.
    YcsbD,
    /// 95% scans and 5% inserts.
    YcsbE,
    /// 50% reads, and 50% reads that are followed by an update.
    YcsbF,
}

impl Preset {
    /// Returns the load with this name.
    pub const fn workload(self) -> Workload {
        let puts = Workload {
            level: Level::Disk,
            threads: 8,
            in_flight: None,
            key_bytes: 16,
            value_bytes: 256,
            compressible_percent: 0,
            keys: 0,
            read_percent: 0,
            read_kind: ReadKind::Get,
            write_kind: WriteKind::Insert,
            distribution: Distribution::Uniform,
            batch: 1,
            rate: None,
        };
        let reads = Workload {
            keys: PRESET_KEYS,
            read_percent: 100,
            write_kind: WriteKind::Update,
            ..puts
        };
        let ycsb = Workload {
            key_bytes: 24,
            value_bytes: 1000,
            distribution: Distribution::Zipfian,
            ..reads
        };
        let growing = Workload { read_percent: 95, write_kind: WriteKind::Insert, ..ycsb };

        match self {
            Preset::SyncedPuts => puts,
            Preset::UnsyncedPuts => Workload { level: Level::Memory, ..puts },
            Preset::Batches => Workload { level: Level::Memory, batch: 100, ..puts },
            Preset::Reads => reads,
            Preset::YcsbA => Workload { read_percent: 50, ..ycsb },
            Preset::YcsbB => Workload { read_percent: 95, ..ycsb },
            Preset::YcsbC => ycsb,
            Preset::YcsbD => Workload { distribution: Distribution::Latest, ..growing },
            Preset::YcsbE => Workload { read_kind: ReadKind::Scan, ..growing },
            Preset::YcsbF => {
                Workload { read_percent: 50, write_kind: WriteKind::ReadModifyWrite, ..ycsb }
            }
        }
    }
}

impl Workload {
    pub(crate) fn has_reads(&self) -> bool {
        self.read_percent > 0
    }

    pub(crate) fn has_writes(&self) -> bool {
        self.read_percent < 100
    }

    pub(crate) fn has_inserts(&self) -> bool {
        self.has_writes() && self.write_kind == WriteKind::Insert
    }

    /// Returns the most operations that are running at one moment.
    pub(crate) fn concurrency(&self) -> usize {
        self.in_flight.unwrap_or(self.threads)
    }

    /// Returns the size of a key and its value.
    pub(crate) fn pair_bytes(&self) -> u64 {
        (self.key_bytes + self.value_bytes) as u64
    }

    /// Returns the size of a record in the WAL, roughly.
    pub(crate) fn record_bytes(&self) -> u64 {
        const HEADER_BYTES: u64 = 16;
        HEADER_BYTES + self.pair_bytes()
    }

    /// Returns the size of one write, roughly.
    pub(crate) fn write_bytes(&self) -> u64 {
        self.record_bytes() * self.batch as u64
    }
}

impl Level {
    /// The levels that this build measures.
    pub(crate) const MEASURED: &[Level] = &[
        Level::Memory,
        Level::Disk,
        #[cfg(feature = "replicated")]
        Level::Replicated,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Level::Memory => "memory",
            Level::Disk => "disk",
            Level::Replicated => "3 replicas",
        }
    }

    /// Returns how often the data is stored.
    pub(crate) fn copies(self) -> u64 {
        if self == Level::Replicated { 3 } else { 1 }
    }
}
