//! The memory-mapped contents of an immutable file.
//!
//! On a real disk, mapped bytes are read when they are first accessed, and a read error kills the
//! process with `SIGBUS`. Code that can handle the error should call [`Map::touch`] first. This is
//! not a guarantee, because the kernel may evict a page and read it again at any time. However, a
//! process killed in this way gets a proper error when it touches the same bytes after restarting.

use std::ops::{Deref, Range};
use std::sync::Arc;

use crate::Result;

/// Loads a range of bytes into memory.
type Touch = dyn Fn(Range<usize>) -> Result<()> + Send + Sync;

/// The shared contents of an immutable file: a mapping on a real disk, a copy on a simulated one.
#[derive(Clone)]
pub struct Map {
    bytes: Arc<dyn AsRef<[u8]> + Send + Sync>,
    /// `None` if all bytes are already in memory.
    touch: Option<Arc<Touch>>,
}

impl Map {
    /// Wraps bytes that are already in memory and will not change.
    pub fn new(bytes: Arc<dyn AsRef<[u8]> + Send + Sync>) -> Self {
        Self { bytes, touch: None }
    }

    /// Wraps bytes that are loaded on demand. `touch` loads a range and reports read errors.
    pub(super) fn with_touch(
        bytes: Arc<dyn AsRef<[u8]> + Send + Sync>,
        touch: impl Fn(Range<usize>) -> Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self { bytes, touch: Some(Arc::new(touch)) }
    }

    /// Loads `range` into memory so that it can be accessed safely. Bytes past the end are ignored.
    ///
    /// On a real disk this needs Linux 5.14 or later, and does nothing on other systems.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`](crate::Error::Io) with the offset that cannot be read.
    pub fn touch(&self, range: Range<usize>) -> Result<()> {
        let range = range.start..range.end.min(self.len());
        match &self.touch {
            Some(touch) if !range.is_empty() => touch(range),
            _ => Ok(()),
        }
    }
}

impl std::fmt::Debug for Map {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Map").field("len", &self.len()).finish()
    }
}

impl Deref for Map {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        (*self.bytes).as_ref()
    }
}
