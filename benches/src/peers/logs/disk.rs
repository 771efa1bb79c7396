//! The raw disk as a peer: the upper bound for a log that writes every append separately.
//!
//! The threads overwrite whole blocks in rotation with `O_DIRECT` and `O_DSYNC`, like fio with
//! `--direct=1 --sync=dsync`. A log with group commit can be faster than this.
//!
//! The files are the segments of a closed WAL, because a virtual disk's speed depends on how a file
//! was first filled and on the size of the region being overwritten. A 1 MiB write took 2.05 ms in
//! a file filled through the page cache and 2.34 ms in one filled directly. In another run it took
//! 0.45 ms within a 4 MiB region and 0.54 ms within 64 MiB.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use crate::measure::synced;
use crate::peers::strandline;
use crate::workloads::writes::{KEY_LEN, Opener, Store, Writer};
use crate::{Error, Result};

const NAME: &str = "disk";

pub(super) const OPENER: Opener = Opener { name: NAME, open };

struct Disk {
    files: Vec<File>,
    /// The length of each file.
    file_len: usize,
    durable_by: &'static str,
    /// The number of the next write, which determines its file and offset.
    next: AtomicUsize,
    /// The number of completed writes.
    writes: AtomicU64,
}

/// Creates and closes a WAL in `dir`. Returns its largest segment files and their length.
pub(super) fn segments(dir: &Path) -> Result<(Vec<PathBuf>, usize)> {
    drop((strandline::LOG.open)(dir)?);
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(Error::io("list", dir))? {
        let path = entry.map_err(Error::io("list", dir))?.path();
        if path.extension().is_some_and(|extension| extension == "segment") {
            files.push((path.metadata().map_err(Error::io("inspect", &path))?.len(), path));
        }
    }
    let longest = files.iter().map(|(len, _)| *len).max();
    let longest = longest.ok_or_else(|| Error::store(NAME, "open")("the WAL has no segments"))?;
    let paths = files.into_iter().filter(|(len, _)| *len == longest).map(|(_, path)| path);
    Ok((paths.collect(), usize::try_from(longest).expect("a segment fits in memory")))
}

fn open(dir: &Path) -> Result<Box<dyn Store>> {
    let (paths, file_len) = segments(dir)?;
    let opened = paths.iter().map(|path| synced::open(path).map_err(Error::io("open", path)));
    let (files, calls): (Vec<_>, Vec<_>) = opened.collect::<Result<_>>()?;
    Ok(Box::new(Disk { files, file_len, durable_by: calls[0], next: 0.into(), writes: 0.into() }))
}

impl Store for Disk {
    fn durable_by(&self) -> String {
        self.durable_by.into()
    }

    fn syncs(&self) -> Option<u64> {
        Some(self.writes.load(Ordering::Relaxed))
    }

    fn writer(&self, _: usize) -> Result<Box<dyn Writer + '_>> {
        Ok(Box::new(Blocks { disk: self, bytes: Vec::new() }))
    }
}

struct Blocks<'a> {
    disk: &'a Disk,
    /// A buffer large enough to contain an aligned write.
    bytes: Vec<u8>,
}

impl Writer for Blocks<'_> {
    fn write(&mut self, _: &[u8; KEY_LEN], value: &[u8]) -> Result<()> {
        let bytes = synced::in_blocks(&mut self.bytes, value);
        let len = bytes.len();

        // Divide each file into whole slots, so that no write extends a file.
        let slots = self.disk.file_len / len;
        let slot = self.disk.next.fetch_add(1, Ordering::Relaxed);
        let file = &self.disk.files[slot / slots % self.disk.files.len()];
        let offset = u64::try_from(slot % slots * len).expect("the file is small");
        file.write_all_at(bytes, offset).map_err(Error::io("write", "blocks"))?;
        self.disk.writes.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}
