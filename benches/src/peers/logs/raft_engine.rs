//! raft-engine, the log of TiKV. It uses group commit with one writer at a time and `fdatasync`.
//!
//! Log files are prefilled and recycled, so that a sync does not allocate. Entries of this size are
//! not compressed. Each thread appends to its own region to avoid contention on the index, and
//! compacts the region periodically to bound its memory.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ::protobuf::well_known_types::BytesValue;
use ::raft_engine::internals::FilePipeLog;
use ::raft_engine::{Engine, LogBatch};

use super::counted_files::CountedFiles;
use crate::workloads::raft_engine::{Indexed, config};
use crate::workloads::writes::{KEY_LEN, Opener, Store, Writer};
use crate::{Error, Result};

const NAME: &str = "raft-engine";
/// A region is compacted after this many entries.
const COMPACT_EVERY: u64 = 1024;
/// Files are purged after this many entries in total, long before the prefilled files run out.
const PURGE_EVERY: u64 = 1 << 16;

pub(super) const OPENER: Opener = Opener { name: NAME, open };

fn open(dir: &Path) -> Result<Box<dyn Store>> {
    let files = Arc::new(CountedFiles::default());
    let engine = Engine::open_with_file_system(config(dir), files.clone())
        .map_err(Error::store(NAME, "open"))?;
    Ok(Box::new(Log { engine, files, appended: AtomicU64::new(0) }))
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
    fn durable_by(&self) -> String {
        "fdatasync".into()
    }

    fn syncs(&self) -> Option<u64> {
        Some(self.files.syncs())
    }

    fn writer(&self, thread: usize) -> Result<Box<dyn Writer + '_>> {
        let region = u64::try_from(thread).expect("few threads") + 1;
        let batch = LogBatch::with_capacity(1);
        // Continue where the previous turn ended.
        let index = self.engine.last_index(region).unwrap_or(0);
        Ok(Box::new(Region {
            engine: &self.engine,
            appended: &self.appended,
            region,
            index,
            batch,
        }))
    }
}

struct Region<'a> {
    engine: &'a Counted,
    appended: &'a AtomicU64,
    region: u64,
    index: u64,
    batch: LogBatch,
}

impl Writer for Region<'_> {
    fn write(&mut self, _: &[u8; KEY_LEN], value: &[u8]) -> Result<()> {
        self.index += 1;
        let mut entry = BytesValue::new();
        entry.value = value.to_vec();
        entry.value[..8].copy_from_slice(&self.index.to_le_bytes());
        self.batch
            .add_entries::<Indexed>(self.region, &[entry])
            .map_err(Error::store(NAME, "encode"))?;
        self.engine.write(&mut self.batch, true).map_err(Error::store(NAME, "append"))?;
        if self.index.is_multiple_of(COMPACT_EVERY) {
            self.engine.compact_to(self.region, self.index);
            if self.appended.fetch_add(COMPACT_EVERY, Ordering::Relaxed).is_multiple_of(PURGE_EVERY)
            {
                self.engine.purge_expired_files().map_err(Error::store(NAME, "purge"))?;
            }
        }
        Ok(())
    }
}
