//! Bytes that are not what was written, before a file's name is put to them.
//!
//! Decoders work on slices and know no path. They say what is wrong as [`Corruption`]; whoever has the
//! path turns it into [`Error::Corruption`](strandline_wal::Error::Corruption).

use std::borrow::Cow;
use std::path::Path;

/// What is wrong, and where in the file.
#[derive(Debug)]
pub(in crate::table) struct Corruption {
    /// Of the corrupt structure, in the file, in bytes.
    pub(in crate::table) offset: u64,
    /// What should stand there.
    pub(in crate::table) expected: Cow<'static, str>,
    /// What stands there.
    pub(in crate::table) found: Cow<'static, str>,
}

impl Corruption {
    /// `found` where `expected` belongs.
    pub(in crate::table) fn new(
        offset: u64,
        expected: impl Into<Cow<'static, str>>,
        found: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self { offset, expected: expected.into(), found: found.into() }
    }

    /// A checksum that does not match.
    pub(in crate::table) fn checksum(offset: u64, expected: u32, found: u32) -> Self {
        Self::new(offset, format!("checksum {expected:#010x}"), format!("{found:#010x}"))
    }

    /// The error to be returned for the file `path`.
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

/// Fixed-width numbers out of a slice whose length is known.
#[derive(Clone, Copy)]
pub(in crate::table) struct Bytes<'a>(pub(in crate::table) &'a [u8]);

impl Bytes<'_> {
    /// The number at `at`.
    ///
    /// # Panics
    ///
    /// If the slice ends before it; callers have checked its length.
    pub(in crate::table) fn u16(self, at: usize) -> u16 {
        u16::from_le_bytes(self.array(at))
    }

    /// As [`u16`](Bytes::u16), with four bytes.
    pub(in crate::table) fn u32(self, at: usize) -> u32 {
        u32::from_le_bytes(self.array(at))
    }

    /// As [`u16`](Bytes::u16), with eight bytes.
    pub(in crate::table) fn u64(self, at: usize) -> u64 {
        u64::from_le_bytes(self.array(at))
    }

    fn array<const N: usize>(self, at: usize) -> [u8; N] {
        *self.0[at..].first_chunk().expect("the caller has checked the length")
    }
}
