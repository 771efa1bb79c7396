//! The portable backend, for every system other than 64-bit Linux.
//!
//! The parent module forwards its calls here. A function for a feature that only Linux has does
//! nothing, or reports that the feature is missing. The module `linux` says what each one is for.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use memmap2::MmapMut;
use rustix::fd::{AsFd, BorrowedFd};

use super::{DirectAlignment, Location, Quota, Socket, fsync, socket_pair, write_to_drive};
use crate::SyncMethod;

/// Returns the sync method for a disk on which no method can be tried.
pub(crate) fn fallback_sync_method() -> SyncMethod {
    SyncMethod::PortableFsync
}

/// Syncs all metadata too, because not every system has a durable `fdatasync`.
pub(crate) fn fdatasync(file: &File) -> io::Result<()> {
    fsync(file)
}

/// Finds no quotas.
pub(crate) fn quotas(_: &Path) -> Vec<Quota> {
    Vec::new()
}

/// Reports that blocks cannot be reserved. The caller then only sets the length.
pub(crate) fn fallocate(_: &File, _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn own_blocks(_: &File) -> io::Result<()> {
    Ok(())
}

pub(crate) fn has_holes(_: &File) -> bool {
    false
}

pub(crate) fn has_write_back(_: &File) -> bool {
    true
}

/// Writes the whole file and waits for it, because the system cannot do that in the background.
pub(crate) fn write_back(file: &File, _: Range<u64>) -> io::Result<()> {
    write_to_drive(file)
}

/// Does nothing, because no sync method of this backend uses direct I/O.
pub(crate) fn bypass_page_cache(_: &mut OpenOptions) {}

pub(crate) fn direct_alignment(_: &File) -> DirectAlignment {
    DirectAlignment::Impossible
}

pub(crate) fn disable_copy_on_write(_: &File) {}

pub(crate) fn file_system_magic(_: &Path) -> Option<u64> {
    None
}

pub(crate) fn device_directory(_: &Path) -> Option<PathBuf> {
    None
}

pub(crate) fn locate(_: &Path) -> Option<Location> {
    None
}

pub(crate) fn advise_huge_pages(_: &MmapMut) {}

/// Does nothing. The system then reads ahead by its own rules, and needs no [`prefetch`].
pub(crate) fn disable_read_ahead(_: &File) {}

pub(crate) fn prefetch(_: &File, _: u64, _: u64) {}

/// Answers no, because no portable read refuses to wait for the disk.
pub(crate) fn read_cached(_: &File, _: &mut [u8], _: u64) -> bool {
    false
}

/// A non-blocking socket pair that stands in for an `eventfd`.
#[derive(Debug)]
pub(crate) struct Notifier {
    reader: Socket,
    writer: Socket,
}

impl Notifier {
    pub(crate) fn new() -> io::Result<Self> {
        let (reader, writer) = socket_pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;
        Ok(Self { reader, writer })
    }

    /// Makes the descriptor readable.
    pub(crate) fn notify(&self) {
        // This only fails if the socket's buffer is full, and then the descriptor is readable.
        let _ = (&self.writer).write_all(&[1]);
    }

    /// Makes the descriptor unreadable.
    pub(crate) fn reset(&self) {
        let mut bytes = [0; 256];
        while (&self.reader).read(&mut bytes).is_ok_and(|count| count == bytes.len()) {}
    }
}

impl AsFd for Notifier {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.reader.as_fd()
    }
}
