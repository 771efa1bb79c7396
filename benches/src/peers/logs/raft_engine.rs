//! raft-engine, the log of TiKV. It uses group commit with one writer at a time and `fdatasync`.
//!
//! Log files are prefilled and recycled, so that a sync does not allocate. Entries of this size are
//! not compressed. Each thread appends to its own *region*, which is the log of one Raft group, to
//! avoid contention on the index. It compacts the region periodically to bound its memory.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ::protobuf::well_known_types::BytesValue;
use ::raft_engine::internals::FilePipeLog;
use ::raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};
use anyhow::Result;

use super::counted_files::CountedFiles;
use crate::workloads::writes::{Opener, Store, Writer};

/// The size of a log file, equal to Strandline's segment size.
const FILE_MIB: u64 = 64;
/// The log size above which files are recycled. Opening prefills 1.5 times this amount.
const PURGE_MIB: u64 = 256;
/// A region is compacted after this many entries.
const COMPACT_EVERY: u64 = 1024;
/// Files are purged after this many entries in total, long before the prefilled files run out.
const PURGE_EVERY: u64 = 1 << 16;

pub(super) const OPENER: Opener = Opener { name: "raft-engine", open };

fn open(dir: &Path) -> Result<Box<dyn Store>> {
    let files = Arc::new(CountedFiles::default());
    let engine = Engine::open_with_file_system(config(dir), files.clone())?;
    Ok(Box::new(Log { engine, files, appended: AtomicU64::new(0) }))
}

fn config(dir: &Path) -> Config {
    Config {
        dir: dir.to_string_lossy().into_owned(),
        target_file_size: ReadableSize::mb(FILE_MIB),
        purge_threshold: ReadableSize::mb(PURGE_MIB),
        enable_log_recycle: true,
        prefill_for_recycle: true,
        ..Config::default()
    }
}

/// An entry that stores its index in its first eight bytes.
struct Indexed;

impl Indexed {
    /// Returns an entry with the bytes of `value`, of which `index` replaces the first eight.
    fn entry(index: u64, value: &[u8]) -> BytesValue {
        let mut entry = BytesValue::new();
        entry.value = value.to_vec();
        entry.value[..8].copy_from_slice(&index.to_le_bytes());
        entry
    }
}

impl MessageExt for Indexed {
    type Entry = BytesValue;

    fn index(entry: &BytesValue) -> u64 {
        let head = entry.value.first_chunk().expect("values are longer than an index");
        u64::from_le_bytes(*head)
    }
}

/// raft-engine with a sync counter.
type Counted = Engine<CountedFiles, FilePipeLog<CountedFiles>>;

struct Log {
    engine: Counted,
    files: Arc<CountedFiles>,
    /// The number of entries appended, updated at each compaction.
    appended: AtomicU64,
}

impl Store for Log {
    fn syncs(&self) -> Option<u64> {
        Some(self.files.syncs())
    }

    fn writer(&self, thread: usize) -> Result<Writer<'_>> {
        let region = thread as u64 + 1;
        let mut batch = LogBatch::with_capacity(1);
        // Continue where the previous turn ended.
        let mut index = self.engine.last_index(region).unwrap_or(0);

        Ok(Box::new(move |_, value| {
            index += 1;
            batch.add_entries::<Indexed>(region, &[Indexed::entry(index, value)])?;

            // `true` asks for a sync. Writing also empties the batch.
            self.engine.write(&mut batch, true)?;

            if index.is_multiple_of(COMPACT_EVERY) {
                self.engine.compact_to(region, index);
                let appended = self.appended.fetch_add(COMPACT_EVERY, Ordering::Relaxed);
                if appended.is_multiple_of(PURGE_EVERY) {
                    self.engine.purge_expired_files()?;
                }
            }
            Ok(())
        }))
    }
}
