//! Maps immutable files into memory.
//!
//! Mapping needs `unsafe`, because the type system cannot prove that the file will not change. The
//! callers guarantee it: a file is mapped only after it is sealed, and is then never truncated or
//! written within the mapped range. (A segment's footer is written after that range.) Removing the
//! file does not affect the mapping.
//!
//! If another program truncates the file, accessing the mapping raises `SIGBUS` instead of
//! returning wrong data. So does an unreadable sector, unless it is touched first; see
//! [`Map::touch`].
//!
//! A mapping can outlive the log that created it. The process therefore keeps a table of mapped
//! files, which a log consults before it reuses a segment.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use memmap2::{Mmap, MmapOptions};
use rustix::io::Errno;

use crate::Result;
use crate::disk::{Map, io_error, platform};

/// Identifies a file for as long as it is open or mapped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Identity {
    device: u64,
    inode: u64,
}

impl Identity {
    pub(crate) fn of(metadata: &fs::Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }
}

/// The number of live mappings of each file.
static MAPPED: Mutex<BTreeMap<Identity, usize>> = Mutex::new(BTreeMap::new());

fn mapped_files() -> MutexGuard<'static, BTreeMap<Identity, usize>> {
    // No code panics while holding this lock.
    MAPPED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns whether this process has the file mapped.
pub(crate) fn is_mapped(file: Identity) -> bool {
    mapped_files().contains_key(&file)
}

/// A mapping that is counted in [`MAPPED`] until it is dropped.
struct CountedMap {
    map: Mmap,
    file: Identity,
}

impl CountedMap {
    fn new(map: Mmap, file: Identity) -> Self {
        *mapped_files().entry(file).or_default() += 1;
        Self { map, file }
    }
}

impl AsRef<[u8]> for CountedMap {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}

impl Drop for CountedMap {
    fn drop(&mut self) {
        let mut files = mapped_files();
        if let Some(count) = files.get_mut(&self.file) {
            *count -= 1;
            if *count == 0 {
                files.remove(&self.file);
            }
        }
    }
}

/// Maps the first `len` bytes of a file, or the whole file if it is shorter.
pub(crate) fn map_front(path: &Path, len: u64) -> Result<Map> {
    let file = fs::File::open(path).map_err(|error| io_error("open", path, 0, error))?;
    let metadata = file.metadata().map_err(|error| io_error("stat", path, 0, error))?;
    let len = usize::try_from(metadata.len().min(len)).unwrap_or(usize::MAX);
    if len == 0 {
        return Ok(Map::new(Arc::new(Vec::new())));
    }
    // SAFETY: `Disk::map_front` requires that the file is not truncated and that its first `len`
    // bytes are not written while they are mapped, so the bytes of the slice do not change. The
    // slice ends at `len` even within a page. The tests in `tests/wal/real_disk/files.rs` cover
    // removing the file and writing after the mapped range.
    let mapped = unsafe { MmapOptions::new().len(len).map(&file) };
    let mapped = mapped.map_err(|error| io_error("map", path, 0, error))?;
    let mapped = Arc::new(CountedMap::new(mapped, Identity::of(&metadata)));
    let (touched, path) = (Arc::clone(&mapped), path.to_path_buf());
    Ok(Map::with_touch(mapped, move |range| touch(&touched.map, &path, range)))
}

/// The granularity at which read errors are located.
const PAGE_LEN: usize = 4096;

/// Loads `range` into memory, and reports the offset of the first page that cannot be read.
fn touch(mapped: &Mmap, path: &Path, range: Range<usize>) -> Result<()> {
    let populate =
        |start: usize, len: usize| -> io::Result<()> { platform::populate(mapped, start, len) };
    let Err(error) = populate(range.start, range.len()) else { return Ok(()) };
    match error.raw_os_error().map(Errno::from_raw_os_error) {
        // The system does not support populating a mapping.
        Some(Errno::INVAL) => Ok(()),
        Some(errno) if platform::is_page_fault(errno) => {
            let mut pages = (range.start / PAGE_LEN * PAGE_LEN..range.end).step_by(PAGE_LEN);
            let bad = pages.find(|page| populate(*page, 1).is_err()).unwrap_or(range.start);
            let offset = u64::try_from(bad).expect("an offset in memory fits 64 bits");
            Err(io_error("read", path, offset, Errno::IO.into()))
        }
        _ => Err(io_error("read", path, u64::try_from(range.start).unwrap_or(0), error)),
    }
}

#[cfg(all(test, target_os = "linux", not(strandline_portable)))]
mod tests {
    use super::*;
    use crate::Error;

    /// An access that would raise `SIGBUS` is reported as an error by `touch`.
    #[test]
    fn touching_an_unreadable_page_returns_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sealed");
        fs::write(&path, vec![7; 5 * PAGE_LEN]).unwrap();
        let map = map_front(&path, u64::MAX).unwrap();
        map.touch(0..map.len()).unwrap();
        map.touch(7..usize::MAX).unwrap();
        map.touch(map.len()..map.len() + 1).unwrap();
        // A page past the end of the file faults in the same way as an unreadable one.
        fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(8192).unwrap();
        map.touch(0..8192).unwrap();
        let error = map.touch(100..map.len()).unwrap_err();
        assert!(matches!(error, Error::Io { operation: "read", offset: 8192, .. }), "{error}");
        assert!(error.is_unreadable(), "{error}");
    }
}
