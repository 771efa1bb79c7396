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

use anyhow::{Context, Result};

use crate::measure::synced;
use crate::peers::strandline;
use crate::workloads::writes::{Opener, Store, Writer};

pub(super) const OPENER: Opener = Opener { name: "disk", open };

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
fn segments(dir: &Path) -> Result<(Vec<PathBuf>, usize)> {
    drop((strandline::LOG.open)(dir)?);
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "segment") {
            files.push((path.metadata()?.len(), path));
        }
    }
    let longest = files.iter().map(|(len, _)| *len).max();
    let longest = longest.context("the WAL has no segments")?;
    let paths = files.into_iter().filter(|(len, _)| *len == longest).map(|(_, path)| path);
    Ok((paths.collect(), usize::try_from(longest).expect("a segment fits in memory")))
}

fn open(dir: &Path) -> Result<Box<dyn Store>> {
    let (paths, file_len) = segments(dir)?;
    let opened = paths.iter().map(|path| synced::open(path));
    let (files, calls): (Vec<_>, Vec<_>) = opened.collect::<Result<_, _>>()?;
    Ok(Box::new(Disk { files, file_len, durable_by: calls[0], next: 0.into(), writes: 0.into() }))
}

impl Store for Disk {
    fn durable_by(&self) -> String {
        self.durable_by.into()
    }

    fn syncs(&self) -> Option<u64> {
        Some(self.writes.load(Ordering::Relaxed))
    }

    fn writer(&self, _: usize) -> Result<Writer<'_>> {
        let mut buffer = Vec::new();
        Ok(Box::new(move |_, value| {
            let bytes = synced::in_blocks(&mut buffer, value);

            // Divide each file into whole slots, so that no write extends a file.
            let slots = self.file_len / bytes.len();
            let slot = self.next.fetch_add(1, Ordering::Relaxed);
            let file = &self.files[slot / slots % self.files.len()];
            file.write_all_at(bytes, (slot % slots * bytes.len()) as u64)?;
            self.writes.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }))
    }
}
