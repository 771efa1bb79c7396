//! Random workloads for the whole store on the simulated disk, and the fixtures that tests share.
//!
//! `integration/simulation.rs` expects each workload to pass. `canaries.rs` switches on deliberate
//! bugs, and expects the same workloads to fail.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

pub(crate) mod bit_rot;
pub(crate) mod compactions;
pub(crate) mod failed_flush;
pub(crate) mod full_disk;
pub(crate) mod ingestion;
pub(crate) mod no_links;
pub(crate) mod paced;
pub(crate) mod sustained;
pub(crate) mod writers;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use strandline_disk::SimulatedDisk;
use strandline_engine::{
    Engine, EngineOptions, KeyspaceId, Options, Range, Read, Result, View, Worked,
};

pub(crate) const DIR: &str = "/store";
pub(crate) const KEYSPACE: KeyspaceId = KeyspaceId::DEFAULT;

/// The pairs of a state.
pub(crate) type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns the default settings, without background threads.
pub(crate) fn defaults() -> EngineOptions {
    EngineOptions { background: false, ..EngineOptions::default() }
}

/// Returns small memtables and segments, so that a short workload flushes and compacts.
pub(crate) fn options() -> EngineOptions {
    EngineOptions {
        wal: strandline_wal::Options {
            segment_size: 64 << 10,
            preallocated_segments: 1,
            group_size_max: 8 << 10,
            pending_size_max: 32 << 10,
            new_log_id: 7,
            ..strandline_wal::Options::default()
        },
        engine: Options { memtable_size: 64 << 10, ..Options::default() },
        ..defaults()
    }
}

pub(crate) fn open(disk: &SimulatedDisk, options: &EngineOptions) -> Result<Engine> {
    Engine::open_on_disk(disk.mount(), Path::new(DIR), options.clone())
}

/// Runs background work until there is none left.
pub(crate) fn work(engine: &Engine) -> Result<()> {
    while engine.work()? == Worked::Done {}
    Ok(())
}

pub(crate) fn contents(view: &View) -> Result<Pairs> {
    let pairs = view.range(KEYSPACE, Range::all());
    pairs.map(|pair| pair.map(|(key, value)| (key, value.to_vec()))).collect()
}

/// Lists the files whose paths contain `part`.
pub(crate) fn files(disk: &SimulatedDisk, part: &str) -> Vec<PathBuf> {
    let paths = disk.files().into_iter().map(|file| file.path);
    paths.filter(|path| path.to_string_lossy().contains(part)).collect()
}
