//! Helpers for slices of bytes, such as the fixed-width fields of headers.

/// The length of a line of the CPU cache on most processors.
const CACHE_LINE_LEN: usize = 64;

/// Loads `bytes` into the CPU cache. These loads overlap, while those of a decoder each wait for
/// the previous one, which tells where the next is.
#[inline]
pub(crate) fn prefetch(bytes: &[u8]) {
    let lines = bytes.iter().step_by(CACHE_LINE_LEN).fold(0, |sum, byte| sum ^ byte);
    std::hint::black_box(lines ^ bytes.last().unwrap_or(&0));
}

/// Reads little-endian numbers from a slice whose length was already checked.
#[derive(Clone, Copy)]
pub(crate) struct Bytes<'a>(pub(crate) &'a [u8]);

impl Bytes<'_> {
    /// Reads the two-byte number at `at`.
    ///
    /// # Panics
    ///
    /// If the slice is too short.
    #[inline]
    pub(crate) fn u16(self, at: usize) -> u16 {
        u16::from_le_bytes(self.array(at))
    }

    /// Reads the four-byte number at `at`.
    #[inline]
    pub(crate) fn u32(self, at: usize) -> u32 {
        u32::from_le_bytes(self.array(at))
    }

    /// Reads the eight-byte number at `at`.
    #[inline]
    pub(crate) fn u64(self, at: usize) -> u64 {
        u64::from_le_bytes(self.array(at))
    }

    #[inline]
    fn array<const N: usize>(self, at: usize) -> [u8; N] {
        *self.0[at..].first_chunk().expect("the caller has checked the length")
    }
}
