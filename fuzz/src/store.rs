//! A small store on a simulated disk, shared by several targets.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::SimulatedDisk;
use strandline_engine::{Changes, Engine, EngineOptions, Entry, Options, Result, StateMachine};

/// The store's directory.
pub(crate) const DIR: &str = "/store";

/// A state machine that interprets every command as a write batch.
pub(crate) struct Batches;

impl StateMachine for Batches {
    fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
        changes.put_batch(entry.command)
    }

    fn state(&self) -> Vec<u8> {
        b"state".to_vec()
    }
}

/// Returns options with segments and groups so small that a few writes fill them.
pub(crate) fn wal_options() -> strandline_wal::Options {
    strandline_wal::Options {
        segment_size: 64 << 10,
        preallocated_segments: 1,
        group_size_max: 8 << 10,
        pending_size_max: 32 << 10,
        background: false,
        new_log_id: 7,
        ..strandline_wal::Options::default()
    }
}

/// Returns options with memtables, tables and levels so small that a few writes fill them.
fn options() -> EngineOptions {
    EngineOptions {
        wal: wal_options(),
        engine: Options {
            memtable_size: 8 << 10,
            block_cache_size: 64 << 10,
            block_size: 256,
            table_size: 4 << 10,
            level_0_trigger: 2,
            level_0_max: 8,
            large_value_len_min: 64,
            ..Options::default()
        },
        background: false,
        ..EngineOptions::default()
    }
}

/// Opens the store.
pub(crate) fn open(disk: &Arc<SimulatedDisk>) -> Result<Engine> {
    Engine::open_with(disk.mount(), Path::new(DIR), options(), Box::new(Batches))
}
