//! How fast spares are filled while the log is in use.
//!
//! Whatever is made durable beside a large write waits for it: while a spare was filled at full speed, a
//! durable write took up to 70 times as long. So the zeros go in slices, and each waits until the log has used
//! its share of the room that is left, so that the spares are there just before they are needed. Where an
//! append waits for a spare, or one would come too late, nothing is held back.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::Result;
use crate::wal::Shared;
use crate::write::core::Core;

/// Zeros are written in slices of this many bytes beside appends, and of this many where a spare is needed at once.
const SLICE_LEN: usize = 256 << 10;
pub(crate) const SLICE_LEN_MAX: usize = 1 << 20;
/// How often it is looked how far the log is.
const LOOK: Duration = Duration::from_millis(1);
/// How long all slices of a spare wait at the most, if it is not longer than a GiB: a log that is hardly written to has its
/// spares after that, too.
const PATIENCE: Duration = Duration::from_secs(5);

/// How far the log is, and what it has.
#[derive(Clone, Copy, Debug)]
struct Need {
    /// Bytes that the active segment has for groups yet.
    room: u64,
    /// Spares that are whole.
    spares: u64,
    /// How long a segment is.
    len: u64,
}

impl Need {
    /// How many bytes the log may take before the next slice of a spare goes, `left` bytes of which are missing. Moving on
    /// takes one spare and one that is kept for a failing write; both are to be there while a quarter of a segment is free.
    /// While there is none at all nothing waits: a write that fails would be the last one.
    fn share(self, left: u64) -> u64 {
        let Need { room, spares, len } = self;
        let Some(further) = spares.checked_sub(1) else { return 0 };
        let ahead = room + len * further;
        let slice = u64::try_from(SLICE_LEN).expect("a slice is small");
        slice.saturating_mul(ahead.saturating_sub(len / 4)) / left.max(1)
    }
}

impl Core {
    fn need(&self) -> Need {
        Need {
            room: self.active.groups_end().saturating_sub(self.next_offset),
            spares: u64::try_from(self.spares()).expect("a log has few spares"),
            len: self.options.segment_size,
        }
    }
}

impl Shared {
    /// Waits until the next slice of a spare is due, `left` bytes of which are not filled. Returns how long it is. `last` is
    /// the room that the log had when the slice before went.
    ///
    /// # Errors
    ///
    /// What the log has ended with: it needs no spare any more.
    pub(crate) fn await_slice(&self, last: &Cell<u64>, left: u64) -> Result<usize> {
        let began = Instant::now();
        let need = self.lock().core.need();
        let due = need.share(left);
        let slices = need.len / u64::try_from(SLICE_LEN).expect("a slice is small");
        let patience = PATIENCE / u32::try_from(slices).unwrap_or(u32::MAX).max(1);
        let mut before = last.get();
        loop {
            {
                let core = &self.lock().core;
                if let Some(error) = core.failure() {
                    return Err(error);
                }
                let room = core.need().room;
                let is_idle = room == before && core.flights() == 0;
                // More room than before is that of another segment.
                let is_due = room > last.get() || last.get() - room >= due;
                // Until all spares are there a disk that was full is taken for full.
                let is_awaited = core.spares_wanted > 0 || core.is_full || self.is_spare_awaited();
                if is_idle || is_due || is_awaited || began.elapsed() >= patience {
                    last.set(room);
                    let is_late = is_awaited || (due == 0 && need.spares > 0);
                    return Ok(if is_late { SLICE_LEN_MAX } else { SLICE_LEN });
                }
                before = room;
            }
            std::thread::sleep(LOOK);
            // Nobody else does while a spare is being made, and opening reads what has none.
            self.write_footers();
        }
    }

    /// Whether somebody waits for a spare.
    fn is_spare_awaited(&self) -> bool {
        self.spares_awaited.load(Ordering::Acquire) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: u64 = 64 << 20;

    /// Uses segments up from the first one on, and fills what is missing by the way. Returns how much was free of the
    /// active one whenever the log moved on to the next.
    fn spares_when_moving_on(segments: u64) -> Vec<u64> {
        let mut need = Need { room: LEN, spares: 1, len: LEN };
        let (mut left, mut seen) = (LEN, Vec::new());
        for _ in 0..segments {
            while need.room > 0 {
                let share = if need.spares == 3 { need.room } else { need.share(left) };
                if share >= need.room {
                    // The next slice goes in the next segment.
                    break;
                }
                need.room -= share;
                left -= u64::try_from(SLICE_LEN).unwrap();
                if left == 0 {
                    need.spares += 1;
                    left = LEN;
                }
            }
            seen.push(need.spares);
            need.room = LEN;
            need.spares -= 1;
        }
        seen
    }

    #[test]
    fn there_are_two_spares_whenever_the_log_moves_on() {
        let seen = spares_when_moving_on(100);
        assert!(seen.iter().all(|spares| *spares >= 2), "{seen:?}");
    }

    #[test]
    fn what_is_late_does_not_wait() {
        let need = Need { room: LEN / 4, spares: 1, len: LEN };
        assert_eq!(need.share(LEN), 0);
        assert!(Need { room: LEN, ..need }.share(LEN) > 0);
        assert!(Need { spares: 2, ..need }.share(LEN) > 0);
        assert_eq!(Need { room: LEN, spares: 0, len: LEN }.share(LEN), 0);
    }
}
