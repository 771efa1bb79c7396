//! The logs with which `compare wal` compares Strandline's WAL: raft-engine and the raw disk.

mod counted_files;
mod raft_engine;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use durability_bench::disk::{FILE_LEN, RawFile};

use super::{Peer, strandline};
use crate::workloads::writes::{Opener, Store, Writer};

/// The raw disk, which writes every append separately. A log with group commit can be faster.
pub const RAW_DISK: Peer = Peer::of(Opener { name: "disk", open: open_raw_disk });

/// Returns the peers for small appends.
pub fn append_peers() -> [Peer; 2] {
    [Peer::of(raft_engine::OPENER), RAW_DISK]
}

/// Returns Strandline's WAL with each fixed sync method.
pub fn sync_methods() -> [Peer; 4] {
    strandline::LOG_BY_SYNC_METHOD.map(Peer::of)
}

struct RawDisk {
    file: Arc<RawFile>,
    /// The number of completed writes.
    writes: AtomicU64,
}

fn open_raw_disk(dir: &Path) -> Result<Box<dyn Store>> {
    let file = RawFile::create(dir, "blocks", FILE_LEN)?;
    Ok(Box::new(RawDisk { file, writes: AtomicU64::new(0) }))
}

impl Store for RawDisk {
    fn durable_by(&self) -> String {
        strandline::system_call(self.file.sync_method()).into()
    }

    fn syncs(&self) -> Option<u64> {
        Some(self.writes.load(Ordering::Relaxed))
    }

    fn writer(&self, _: usize) -> Result<Writer<'_>> {
        let mut writer = self.file.writer()?;
        Ok(Box::new(move |_, value| {
            writer.append(value)?;
            self.writes.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }))
    }
}
