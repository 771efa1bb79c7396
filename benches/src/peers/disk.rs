//! The bare disk as one more contestant: what a log could reach at the most if it wrote each append by itself.
//!
//! The threads write whole blocks, `O_DIRECT` and `O_DSYNC`, each at the next place of files that were written
//! before, round and round: the same as fio with `--direct=1 --sync=dsync` and as many jobs. A log
//! that puts many appends into one write may be faster than that.
//!
//! The files are the segments of a log that was made for this and closed. On a virtual disk it matters how a file was
//! first filled, and how much is gone round in: 1 MiB takes 2.05 ms in a file that went through the cache of the
//! system and 2.34 ms in one that was filled past it; 0.45 ms within 4 MiB and 0.54 ms within 64 MiB or more.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::strandline;
use crate::workload::{KEY_LEN, Opener, Store, Writer};
use crate::{Error, Result};

const NAME: &str = "disk";
/// What writes are rounded up to.
pub(super) const BLOCK_LEN: usize = 4096;

/// The bare disk.
pub const OPENER: Opener = Opener { name: NAME, open };

struct Disk {
    files: Vec<OwnedFd>,
    /// Bytes of each of them.
    file_len: usize,
    is_direct: bool,
    /// Where the next write goes, counted on over all files and rounds.
    next: AtomicUsize,
    /// Writes made, each of them synced.
    writes: AtomicU64,
}

/// Makes a log in `dir` and closes it; the files of its segments.
pub(super) fn segments(dir: &Path) -> Result<Vec<PathBuf>> {
    drop((strandline::LOG.open)(dir)?);
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(Error::io("list", dir))? {
        paths.push(entry.map_err(Error::io("list", dir))?.path());
    }
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "segment"));
    Ok(paths)
}

/// Bytes of each of those.
pub(super) fn segment_len() -> usize {
    usize::try_from(strandline_wal::Options::default().segment_size)
        .expect("segments fit into memory")
}

fn open(dir: &Path) -> Result<Box<dyn Store>> {
    let (mut files, mut is_direct) = (Vec::new(), true);
    for path in segments(dir)? {
        let flags = OFlags::WRONLY | OFlags::DSYNC | OFlags::CLOEXEC;
        let file = match rustix::fs::open(&path, flags | OFlags::DIRECT, Mode::empty()) {
            Err(Errno::INVAL) => {
                is_direct = false;
                rustix::fs::open(&path, flags, Mode::empty())
            }
            opened => opened,
        };
        files.push(file.map_err(std::io::Error::from).map_err(Error::io("open", &path))?);
    }
    let file_len = segment_len();
    Ok(Box::new(Disk { files, file_len, is_direct, next: 0.into(), writes: 0.into() }))
}

impl Store for Disk {
    fn durable_by(&self) -> String {
        match self.is_direct {
            true => "pwrite(O_DSYNC, O_DIRECT)".into(),
            false => "pwrite(O_DSYNC)".into(),
        }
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
    /// Room for one aligned write.
    bytes: Vec<u8>,
}

impl Writer for Blocks<'_> {
    fn write(&mut self, _: &[u8; KEY_LEN], value: &[u8]) -> Result<()> {
        let len = value.len().next_multiple_of(BLOCK_LEN);
        if self.bytes.len() < len + BLOCK_LEN {
            self.bytes = vec![2; len + BLOCK_LEN];
        }
        let at = self.bytes.as_ptr().align_offset(BLOCK_LEN);
        let bytes = &mut self.bytes[at..at + len];
        bytes[..value.len()].copy_from_slice(value);
        // In whole places, so that none reaches beyond the end.
        let places = self.disk.file_len / len;
        let place = self.disk.next.fetch_add(1, Ordering::Relaxed);
        let file = &self.disk.files[place / places % self.disk.files.len()];
        let offset = u64::try_from(place % places * len).expect("the file is small");
        let path = Path::new("blocks");
        let written = rustix::io::pwrite(file, bytes, offset)
            .map_err(std::io::Error::from)
            .map_err(Error::io("write", path))?;
        self.disk.writes.fetch_add(1, Ordering::Relaxed);
        assert_eq!(written, len, "whole blocks are never written in part");
        Ok(())
    }
}
