//! Keeps recently written groups in memory for readers, and reuses their buffers afterwards.
//!
//! The write path adds each group when it becomes durable. Segments usually bypass the page cache,
//! so a reader that follows the end of the log would otherwise have to read from the disk.

use std::collections::VecDeque;
use std::sync::Arc;

use strandline_disk::Buffer;

use crate::Lsn;
use crate::format::group::Group;

/// The memory for recent groups, in bytes. It holds a few of the largest groups, which is enough
/// for a reader that runs after every sync.
const RECENT_SIZE_MAX: usize = 4 << 20;
/// Larger buffers go back to the allocator.
const POOLED_BUFFER_SIZE_MAX: usize = 2 << 20;
/// The most buffers kept for reuse. Unsynced writes can fill this many groups during one sync, and
/// the page faults of a new buffer take longer than filling it.
const POOLED_BUFFERS_MAX: usize = 32;

/// Unused group buffers.
#[derive(Default)]
pub(super) struct BufferPool(Vec<Buffer>);

impl BufferPool {
    /// Takes any pooled buffer, or allocates one of `capacity` bytes.
    pub(super) fn take(&mut self, capacity: usize) -> Buffer {
        self.0.pop().unwrap_or_else(|| Buffer::with_capacity(capacity))
    }

    /// Takes a pooled buffer that holds at least `len` bytes.
    pub(super) fn take_at_least(&mut self, len: usize) -> Option<Buffer> {
        let at = self.0.iter().position(|buffer| buffer.capacity() >= len)?;
        Some(self.0.swap_remove(at))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Frees buffers until the rest take at most `size_max` bytes.
    pub(super) fn shrink_to(&mut self, size_max: usize) {
        while self.0.iter().map(Buffer::capacity).sum::<usize>() > size_max {
            self.0.pop();
        }
    }

    /// Keeps the buffer for reuse, unless a reader still holds it.
    pub(super) fn put(&mut self, bytes: Arc<Buffer>) {
        if let Ok(buffer) = Arc::try_unwrap(bytes)
            && buffer.capacity() <= POOLED_BUFFER_SIZE_MAX
            && self.0.len() < POOLED_BUFFERS_MAX
        {
            self.0.push(buffer);
        }
    }
}

/// The newest durable groups, oldest first.
#[derive(Default)]
pub(super) struct RecentGroups {
    groups: VecDeque<Group>,
    /// Their memory, in bytes.
    size: usize,
}

impl RecentGroups {
    /// Adds a group and evicts the oldest ones into `buffers` if the cache is over its limit. The
    /// two together keep at most `memory_max` bytes, or just the new group.
    pub(super) fn push(&mut self, group: Group, buffers: &mut BufferPool, memory_max: usize) {
        self.size += group.memory();
        self.groups.push_back(group);

        // The evicted buffers need room as well, or none would ever be reused.
        let size_max = RECENT_SIZE_MAX.min(memory_max / 2);
        while self.size > size_max && self.groups.len() > 1 {
            let Some(oldest) = self.groups.pop_front() else { break };
            self.size -= oldest.memory();
            buffers.put(oldest.bytes);
        }
        buffers.shrink_to(memory_max.saturating_sub(self.size));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// The cached group that contains `lsn`.
    pub(super) fn find(&self, lsn: Lsn) -> Option<&Group> {
        let group = self.groups.iter().rfind(|group| group.header.first <= lsn)?;
        (group.header.end() > lsn).then_some(group)
    }

    /// Drops the groups that contain records after `last`.
    pub(super) fn truncate(&mut self, last: Lsn) {
        let kept = self.groups.partition_point(|group| group.header.end() <= last.next());
        self.size -= self.groups.drain(kept..).map(|group| group.memory()).sum::<usize>();
    }
}
