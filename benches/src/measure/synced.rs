//! Synced writes to the raw disk, with `O_DIRECT` and `O_DSYNC`.
//!
//! On file systems without `O_DIRECT`, they use only `O_DSYNC`.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// Writes are rounded up to a multiple of this, which is also the smallest write of a WAL.
pub(crate) const BLOCK_LEN: usize = 4096;

/// Opens a file for synced writes. Also returns the name of the system call that they use.
pub(crate) fn open(path: &Path) -> io::Result<(File, &'static str)> {
    let flags = OFlags::WRONLY | OFlags::DSYNC | OFlags::CLOEXEC;
    let (file, call) = match rustix::fs::open(path, flags | OFlags::DIRECT, Mode::empty()) {
        Err(Errno::INVAL) => (rustix::fs::open(path, flags, Mode::empty()), "pwrite(O_DSYNC)"),
        opened => (opened, "pwrite(O_DSYNC, O_DIRECT)"),
    };
    Ok((file?.into(), call))
}

/// Copies `bytes` into whole, aligned blocks inside `buffer`, and returns those.
pub(crate) fn in_blocks<'a>(buffer: &'a mut Vec<u8>, bytes: &[u8]) -> &'a [u8] {
    let len = bytes.len().next_multiple_of(BLOCK_LEN);
    buffer.resize(buffer.len().max(len + BLOCK_LEN), 2);

    let at = buffer.as_ptr().align_offset(BLOCK_LEN);
    buffer[at..at + bytes.len()].copy_from_slice(bytes);
    &buffer[at..at + len]
}

/// A file of a fixed length, whose blocks are overwritten in rotation.
#[derive(Debug)]
pub(crate) struct Ring {
    file: File,
    /// The system call that writes it.
    pub(crate) durable_by: &'static str,
    len: usize,
    offset: usize,
    buffer: Vec<u8>,
}

impl Ring {
    /// Creates and fills the file, so that no later write allocates space.
    pub(crate) fn create(path: &Path, len: usize) -> io::Result<Self> {
        std::fs::write(path, vec![1; len])?;
        File::open(path)?.sync_all()?;

        let (file, durable_by) = open(path)?;
        Ok(Self { file, durable_by, len, offset: 0, buffer: Vec::new() })
    }

    /// Writes `bytes` to the next blocks, and waits until they are durable.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let blocks = in_blocks(&mut self.buffer, bytes);
        let at = if self.offset + blocks.len() > self.len { 0 } else { self.offset };
        self.offset = at + blocks.len();
        self.file.write_all_at(blocks, at as u64)
    }
}
