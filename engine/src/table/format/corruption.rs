//! Decoding errors that do not have a file name yet.
//!
//! Decoders work on slices and report a [`Corruption`]. The caller, which knows the path, converts
//! it to [`Error::Corruption`](strandline_wal::Error::Corruption).

use std::borrow::Cow;
use std::path::Path;

/// Describes corrupt bytes in a table file.
#[derive(Debug)]
pub(in crate::table) struct Corruption {
    /// The file offset of the corrupt structure.
    pub(in crate::table) offset: u64,
    /// A description of the expected contents.
    pub(in crate::table) expected: Cow<'static, str>,
    /// A description of the actual contents.
    pub(in crate::table) found: Cow<'static, str>,
}

impl Corruption {
    /// Describes finding `found` instead of `expected` at `offset`.
    pub(in crate::table) fn new(
        offset: u64,
        expected: impl Into<Cow<'static, str>>,
        found: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self { offset, expected: expected.into(), found: found.into() }
    }

    /// Describes a checksum mismatch.
    pub(in crate::table) fn checksum(offset: u64, expected: u32, found: u32) -> Self {
        Self::new(offset, format!("checksum {expected:#010x}"), format!("{found:#010x}"))
    }

    /// Converts this to an error for the file at `path`.
    pub(in crate::table) fn of(self, path: &Path) -> crate::Error {
        crate::Error::Wal(strandline_wal::Error::Corruption {
            path: path.to_path_buf(),
            offset: self.offset,
            expected: self.expected.into_owned(),
            found: self.found.into_owned(),
        })
    }
}

impl std::fmt::Display for Corruption {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "CORRUPT at {}: expected {}, found {}", self.offset, self.expected, self.found)
    }
}
