//! Tracks the files and buffers registered with a ring. Registration saves the kernel from looking
//! up the file and pinning the memory on every write.
//!
//! | Write size | CPU time of the submitter at depth 4 | With registration |
//! |---|---|---|
//! | 1 MiB | 54 µs | 34 µs |
//! | 64 KiB | 16 µs | 13 µs |
//! | 4 KiB | baseline | no difference |
//!
//! A buffer of at least [`BUFFER_LEN_MIN`] bytes is therefore registered on its first write, and
//! the log reuses its buffers.
//!
//! **Registrations are looked up by a unique ID, never by address or descriptor.** Addresses and
//! descriptors are reused, and the ring would then write from the old memory or to the old file. A
//! registration whose owner is gone is never found again and is eventually evicted. Until then it
//! pins memory or the blocks of a removed file, so the tables are small, and an idle log drops
//! its buffer registrations.
//!
//! **A slot must not change while an unsubmitted entry refers to it**, because the kernel resolves
//! slots at submission. Entries submitted together form a [batch](Slots::begin_batch), and no slot
//! used in the current batch is evicted.
//!
//! Registration is only an optimization. It is turned off if the kernel rejects it, for example
//! because of the locked-memory limit, or if buffers are rarely reused.

use std::fmt;
use std::io;

/// The number of buffer slots, which exceeds the number of large buffers that a log has.
const BUFFERS: usize = 24;
/// The number of file slots: the active segment and the previous one.
const FILES: usize = 2;

/// Registering a smaller buffer gains nothing.
pub(crate) const BUFFER_LEN_MIN: usize = 32 << 10;
/// The log does not reuse larger buffers.
pub(crate) const BUFFER_LEN_MAX: usize = 3 << 20;

/// After this many lookups, registration is turned off if the hit rate is below one third.
const WARMUP_LOOKUPS: u32 = 96;

/// A least-recently-used table of registered files or buffers.
pub(crate) struct Slots {
    slots: Vec<Slot>,
    clock: u64,
    /// The value of `clock` at the start of the current batch.
    batch: u64,
    lookups: u32,
    hits: u32,
    /// Whether registration is enabled.
    is_on: bool,
}

/// One registration.
#[derive(Clone, Copy, Default)]
struct Slot {
    /// The ID of the file or allocation, or 0 if the slot is empty.
    id: u64,
    /// The number of registered bytes.
    len: usize,
    /// The value of `clock` at the last use.
    used: u64,
}

impl fmt::Debug for Slots {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Slots { lookups, hits, is_on, .. } = self;
        write!(out, "{hits} of {lookups}, {}", if *is_on { "on" } else { "off" })
    }
}

impl Slots {
    /// Creates the table of buffers. It is disabled if `make` fails.
    pub(crate) fn for_buffers(make: impl FnOnce(u32) -> io::Result<()>) -> Self {
        Self::new(BUFFERS, make)
    }

    /// Creates the table of files. It is disabled if `make` fails.
    pub(crate) fn for_files(make: impl FnOnce(u32) -> io::Result<()>) -> Self {
        Self::new(FILES, make)
    }

    fn new(count: usize, make: impl FnOnce(u32) -> io::Result<()>) -> Self {
        let is_on = make(u32::try_from(count).expect("a few")).is_ok();
        Self { slots: vec![Slot::default(); count], clock: 0, batch: 0, lookups: 0, hits: 0, is_on }
    }

    /// Returns whether nothing is registered.
    pub(crate) fn is_unused(&self) -> bool {
        self.slots.iter().all(|slot| slot.id == 0)
    }

    /// Starts a new batch. The kernel must have received all earlier entries.
    pub(crate) fn begin_batch(&mut self) {
        self.batch = self.clock;
    }

    /// Returns the slot in which `len` bytes of `id` are registered. On a miss, calls `register`
    /// with the least recently used slot. Returns `None` if the write should not use a
    /// registration.
    pub(crate) fn find(
        &mut self,
        id: u64,
        len: usize,
        register: impl FnOnce(u32) -> io::Result<()>,
    ) -> Option<u16> {
        assert_ne!(id, 0, "IDs start at 1");
        if !self.is_on {
            return None;
        }
        self.clock += 1;
        self.lookups += 1;
        let found = self.slots.iter().position(|slot| slot.id == id);
        let slot = match found {
            Some(slot) if self.slots[slot].len >= len => {
                self.hits += 1;
                self.slots[slot].used = self.clock;
                return Some(u16::try_from(slot).expect("few slots"));
            }
            // A buffer that has grown is registered again in the same slot.
            found => {
                if self.lookups > WARMUP_LOOKUPS && self.hits < self.lookups / 3 {
                    self.is_on = false;
                    return None;
                }
                let oldest = || (0..self.slots.len()).min_by_key(|slot| self.slots[*slot].used);
                let slot = found.or_else(oldest)?;
                if self.slots[slot].used > self.batch {
                    return None;
                }
                // The old registration may be gone even if the call fails.
                self.slots[slot].id = 0;
                if register(u32::try_from(slot).expect("few slots")).is_err() {
                    self.is_on = false;
                    return None;
                }
                slot
            }
        };
        self.slots[slot] = Slot { id, len, used: self.clock };
        Some(u16::try_from(slot).expect("few slots"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_slot_is_evicted() {
        let mut slots = Slots::for_files(|_| Ok(()));
        let put = |slots: &mut Slots, id| {
            slots.begin_batch();
            let mut registered = None;
            let slot = slots.find(id, 1, |slot| {
                registered = Some(slot);
                Ok(())
            });
            (slot, registered.is_some())
        };
        assert_eq!(put(&mut slots, 7), (Some(0), true));
        assert_eq!(put(&mut slots, 8), (Some(1), true));
        assert_eq!(put(&mut slots, 7), (Some(0), false));
        assert_eq!(put(&mut slots, 9), (Some(1), true));
        assert_eq!(put(&mut slots, 8), (Some(0), true));
        // The buffer has grown.
        slots.begin_batch();
        assert_eq!(
            slots.find(9, 2, |slot| (slot == 1).then_some(()).ok_or_else(|| unreachable!())),
            Some(1)
        );
        assert_eq!(slots.find(9, 2, |_| unreachable!()), Some(1));
    }

    /// The kernel resolves slots at submission, so reusing a slot would send the first write to the
    /// third file.
    #[test]
    fn a_slot_is_not_evicted_within_a_batch() {
        let mut slots = Slots::for_files(|_| Ok(()));
        slots.begin_batch();
        let mut find = |id| slots.find(id, 0, |_| Ok(()));
        assert_eq!([7, 8, 9, 7].map(&mut find), [Some(0), Some(1), None, Some(0)]);
        slots.begin_batch();
        assert_eq!(slots.find(9, 0, |_| Ok(())), Some(1));
    }

    #[test]
    fn registration_is_disabled_after_an_error_or_a_low_hit_rate() {
        let refused = || Err(io::Error::from(io::ErrorKind::OutOfMemory));
        assert_eq!(Slots::for_buffers(|_| refused()).find(1, 1, |_| Ok(())), None);
        let mut slots = Slots::for_buffers(|_| Ok(()));
        assert_eq!(slots.find(1, 1, |_| refused()), None);
        assert_eq!(slots.find(1, 1, |_| Ok(())), None, "registration stays disabled");
        let mut slots = Slots::for_buffers(|_| Ok(()));
        let mut find = |id| {
            slots.begin_batch();
            slots.find(id, 1, |_| Ok(()))
        };
        let tried = (1..200).filter(|id| find(*id).is_some()).count();
        assert!(tried <= 100, "{tried}");
    }
}
