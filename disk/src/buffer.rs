//! A byte buffer that is aligned for direct I/O, implemented without `unsafe`.
//!
//! Large buffers use huge pages where available. The kernel describes each physically contiguous
//! range to the device separately, so writing 1 MiB from 256 scattered pages takes 50% longer than
//! writing it from one huge page.

use std::ops::{Deref, DerefMut};

use memmap2::MmapMut;

use super::{ALIGNMENT_MAX, platform};

/// The usual size of a huge page. If the real size differs, only address space is wasted.
const HUGE_PAGE_LEN: usize = 2 << 20;
/// The smallest buffer that uses huge pages. Rounding up then at most doubles its memory.
const HUGE_LEN_MIN: usize = HUGE_PAGE_LEN / 2;

/// A growable byte buffer whose address is a multiple of [`ALIGNMENT_MAX`].
pub struct Buffer {
    memory: Memory,
    /// The index in `memory` of the first aligned byte, where the contents start.
    start: usize,
    /// The index at which the contents end.
    end: usize,
    /// The largest possible value of `end`.
    end_max: usize,
}

/// An allocation that never moves.
enum Memory {
    Heap(Vec<u8>),
    HugePages(MmapMut),
}

impl Memory {
    /// Allocates zeroed memory for `capacity` bytes plus alignment padding.
    fn new(capacity: usize) -> Memory {
        // Miri does not support `madvise`.
        if capacity >= HUGE_LEN_MIN && !cfg!(miri) {
            let len = capacity.next_multiple_of(HUGE_PAGE_LEN);
            let mapped = MmapMut::map_anon(len + HUGE_PAGE_LEN);
            if let Ok(mapped) = mapped {
                platform::advise_huge_pages(&mapped);
                return Memory::HugePages(mapped);
            }
        }
        Memory::Heap(vec![0; capacity + ALIGNMENT_MAX])
    }
}

impl Deref for Memory {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        match self {
            Memory::Heap(bytes) => bytes,
            Memory::HugePages(bytes) => bytes,
        }
    }
}

impl DerefMut for Memory {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Memory::Heap(bytes) => bytes,
            Memory::HugePages(bytes) => bytes,
        }
    }
}

impl std::fmt::Debug for Buffer {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Buffer").field("len", &self.len()).finish()
    }
}

impl Buffer {
    /// Creates an empty buffer that can hold at least `capacity` bytes.
    pub fn with_capacity(capacity: usize) -> Self {
        let memory = Memory::new(capacity);
        let alignment = match &memory {
            Memory::Heap(_) => ALIGNMENT_MAX,
            Memory::HugePages(_) => HUGE_PAGE_LEN,
        };
        let start = memory.as_ptr().align_offset(alignment).min(alignment);
        // The alignment padding is never accessed, so it uses no physical memory.
        let end_max = start + memory.len() - alignment;
        Self { memory, start, end: start, end_max }
    }

    /// Creates a buffer of `len` zeros.
    pub fn zeroed(len: usize) -> Self {
        let mut buffer = Self::with_capacity(len);
        buffer.resize(len);
        buffer
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.end - self.start
    }

    /// Returns whether the length is zero.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns how many bytes the buffer can hold without reallocating.
    pub fn capacity(&self) -> usize {
        self.end_max - self.start
    }

    /// Returns the contents.
    pub fn as_slice(&self) -> &[u8] {
        &self.memory[self.start..self.end]
    }

    /// Returns the contents for modification.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.end]
    }

    /// Appends `more`, reallocating if necessary.
    pub fn extend(&mut self, more: &[u8]) {
        self.reserve(more.len());
        let end = self.end + more.len();
        self.memory[self.end..end].copy_from_slice(more);
        self.end = end;
    }

    /// Appends zeros until the length is a multiple of `block`.
    pub fn pad_to(&mut self, block: usize) {
        self.resize(self.len().next_multiple_of(block));
    }

    /// Truncates the buffer, or extends it with zeros.
    pub fn resize(&mut self, len: usize) {
        self.reserve(len.saturating_sub(self.len()));
        let end = self.start + len;
        if end > self.end {
            self.memory[self.end..end].fill(0);
        }
        self.end = end;
    }

    /// Empties the buffer but keeps its allocation.
    pub fn clear(&mut self) {
        self.end = self.start;
    }

    fn reserve(&mut self, more: usize) {
        if self.len() + more <= self.capacity() {
            return;
        }
        let mut larger = Self::with_capacity((self.len() + more).next_power_of_two());
        larger.extend(self.as_slice());
        *self = larger;
    }
}

impl From<&[u8]> for Buffer {
    fn from(bytes: &[u8]) -> Self {
        let mut buffer = Self::with_capacity(bytes.len());
        buffer.extend(bytes);
        buffer
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl Deref for Buffer {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.as_slice()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stays_aligned_and_keeps_content_when_it_grows() {
        let mut buffer = Buffer::with_capacity(10);
        for round in 0..2000_u32 {
            buffer.extend(&round.to_le_bytes());
            assert_eq!(buffer.as_ptr().align_offset(ALIGNMENT_MAX), 0);
        }
        buffer.pad_to(ALIGNMENT_MAX);
        assert_eq!(buffer.len(), 8192);
        assert_eq!(buffer[4..8], 1_u32.to_le_bytes());
        buffer.clear();
        assert!(buffer.is_empty());
    }

    /// Covers heap memory, huge pages and the transition between them.
    #[test]
    fn growing_a_reused_buffer_adds_zeros() {
        let lens = [5000, HUGE_LEN_MIN - 1, HUGE_LEN_MIN, HUGE_PAGE_LEN, 5 << 20];
        // Miri has no huge pages and needs minutes per MiB.
        for len in lens.into_iter().take(if cfg!(miri) { 1 } else { lens.len() }) {
            let mut buffer = Buffer::with_capacity(len);
            let memory = buffer.as_ptr();
            let room = buffer.capacity();
            assert!(room >= len && buffer.is_empty());
            buffer.extend(&vec![7; room]);
            assert_eq!(buffer.as_ptr(), memory, "{room} bytes fit without reallocation");
            buffer.resize(100);
            buffer.resize(room);
            assert!(buffer[..100].iter().all(|byte| *byte == 7));
            assert!(buffer[100..].iter().all(|byte| *byte == 0));
            buffer.extend(b"more");
            assert_ne!(buffer.as_ptr(), memory, "the buffer was reallocated");
            assert_eq!(buffer.as_ptr().align_offset(ALIGNMENT_MAX), 0);
            assert_eq!((buffer.len(), buffer[99], &buffer[room..]), (room + 4, 7, &b"more"[..]));
        }
    }
}
