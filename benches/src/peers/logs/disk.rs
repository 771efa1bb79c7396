//! The raw disk as a peer: the upper bound for a log that writes every append separately.
//!
//! The threads overwrite whole blocks in rotation with `O_DIRECT` and `O_DSYNC`, like fio with
//! `--direct=1 --sync=dsync`. A log with group commit can be faster than this.
//!
//! The files are the segments of a closed WAL, because a virtual disk's speed depends on how a file
//! was first filled and on the size of the region being overwritten. A 1 MiB write took 2.05 ms in
//! a file filled through the page cache and 2.34 ms in one filled directly. In another run it took
//! 0.45 ms within a 4 MiB region and 0.54 ms within 64 MiB.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use rustix::fd::OwnedFd;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::peers::strandline;
use crate::workloads::writes::{KEY_LEN, Opener, Store, Writer};
use crate::{Error, Result};

const NAME: &str = "disk";
/// Writes are rounded up to a multiple of this.
pub(super) const BLOCK_LEN: usize = 4096;

pub(super) const OPENER: Opener = Opener { name: NAME, open };

struct Disk {
    files: Vec<OwnedFd>,
    /// The length of each file.
    file_len: usize,
    is_direct: bool,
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
    let (mut files, mut is_direct) = (Vec::new(), true);
    let (paths, file_len) = segments(dir)?;
    for path in paths {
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
    /// A buffer large enough to contain an aligned write.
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
        // Divide each file into whole slots, so that no write extends a file.
        let slots = self.disk.file_len / len;
        let slot = self.disk.next.fetch_add(1, Ordering::Relaxed);
        let file = &self.disk.files[slot / slots % self.disk.files.len()];
        let offset = u64::try_from(slot % slots * len).expect("the file is small");
        let path = Path::new("blocks");
        let written = rustix::io::pwrite(file, bytes, offset)
            .map_err(std::io::Error::from)
            .map_err(Error::io("write", path))?;
        self.disk.writes.fetch_add(1, Ordering::Relaxed);
        assert_eq!(written, len, "short write");
        Ok(())
    }
}
