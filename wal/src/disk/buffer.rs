//! Memory whose start is aligned for direct I/O, without `unsafe`.
//!
//! Large buffers lie in huge pages where the system has them. A disk is told of each stretch of physical memory by
//! itself: writing 1 MiB takes half as long again from 256 scattered pages as from one (`docs/decisions/0053-huge-pages-for-large-groups.md`).

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU64, Ordering};

use memmap2::{Advice, MmapMut};

use super::ALIGNMENT_MAX;

/// Bytes of a huge page, on most machines; where it is another size this costs address space, and nothing else.
const HUGE_PAGE_LEN: usize = 2 << 20;
/// From so many bytes on, buffers have huge pages. Each takes whole ones, and so at the most twice what it needs.
const HUGE_LEN_MIN: usize = HUGE_PAGE_LEN / 2;

/// A growable byte buffer that starts at a multiple of [`ALIGNMENT_MAX`] in memory.
pub struct Buffer {
    memory: Memory,
    /// Where the content starts: the first aligned byte.
    start: usize,
    /// Where it ends.
    end: usize,
    /// Where it may end at the most.
    end_max: usize,
    /// The number of the memory, which no other has or had.
    allocation: u64,
}

/// Bytes that stay where they are.
enum Memory {
    Heap(Vec<u8>),
    HugePages(MmapMut),
}

impl Memory {
    /// Room for `capacity` bytes and their alignment, all zero.
    fn new(capacity: usize) -> Memory {
        // Miri knows no advice.
        if capacity >= HUGE_LEN_MIN && !cfg!(miri) {
            let len = capacity.next_multiple_of(HUGE_PAGE_LEN);
            let mapped = MmapMut::map_anon(len + HUGE_PAGE_LEN);
            if let Ok(mapped) = mapped {
                // Small pages serve as well, only slower.
                let _ = mapped.advise(Advice::HugePage);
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
    /// An empty buffer with room for `capacity` bytes.
    pub fn with_capacity(capacity: usize) -> Self {
        let memory = Memory::new(capacity);
        let alignment = match &memory {
            Memory::Heap(_) => ALIGNMENT_MAX,
            Memory::HugePages(_) => HUGE_PAGE_LEN,
        };
        let start = memory.as_ptr().align_offset(alignment).min(alignment);
        // What is there for the alignment alone is never touched, and takes no memory.
        let end_max = start + memory.len() - alignment;
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let allocation = NEXT.fetch_add(1, Ordering::Relaxed);
        Self { memory, start, end: start, end_max, allocation }
    }

    /// The number of the memory that holds the content: another one after it moved, and never the
    /// one of memory that was freed.
    pub(super) fn allocation(&self) -> u64 {
        self.allocation
    }

    /// Count of content bytes.
    pub fn len(&self) -> usize {
        self.end - self.start
    }

    /// Whether there is no content.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// How many content bytes fit without moving.
    pub fn capacity(&self) -> usize {
        self.end_max - self.start
    }

    /// The content.
    pub fn as_slice(&self) -> &[u8] {
        &self.memory[self.start..self.end]
    }

    /// The content, to be changed in place.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.end]
    }

    /// Appends `more`, moving to a larger aligned allocation if it does not fit.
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

    /// Sets the length, adding zeros or dropping bytes at the end.
    pub fn resize(&mut self, len: usize) {
        self.reserve(len.saturating_sub(self.len()));
        let end = self.start + len;
        if end > self.end {
            self.memory[self.end..end].fill(0);
        }
        self.end = end;
    }

    /// Drops the content, keeps the memory.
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

    /// From the heap and from huge pages, and from one to the other.
    #[test]
    fn memory_that_is_used_again_is_zero_where_it_grows() {
        let lens = [5000, HUGE_LEN_MIN - 1, HUGE_LEN_MIN, HUGE_PAGE_LEN, 5 << 20];
        // Miri has no huge pages, and takes minutes for a MiB.
        for len in lens.into_iter().take(if cfg!(miri) { 1 } else { lens.len() }) {
            let mut buffer = Buffer::with_capacity(len);
            let (memory, room) = (buffer.allocation(), buffer.capacity());
            assert!(room >= len && buffer.is_empty());
            buffer.extend(&vec![7; room]);
            assert_eq!(buffer.allocation(), memory, "it had room for {room} bytes");
            buffer.resize(100);
            buffer.resize(room);
            assert!(buffer[..100].iter().all(|byte| *byte == 7));
            assert!(buffer[100..].iter().all(|byte| *byte == 0));
            buffer.extend(b"more");
            assert_ne!(buffer.allocation(), memory, "it has moved");
            assert_eq!(buffer.as_ptr().align_offset(ALIGNMENT_MAX), 0);
            assert_eq!((buffer.len(), buffer[99], &buffer[room..]), (room + 4, 7, &b"more"[..]));
        }
    }
}
