//! Decides which of a process's queued writes are proposed now.
//!
//! The *window* is the writes that are in flight. It is bounded by bytes, so a process can make at
//! most `window size / round trip` bytes of writes a second.
//!
//! Writes that share an *attempt*, which is one proposal, take less processor time. A few writes
//! may therefore be held back for a moment, to let others join them. An attempt starts if any of
//! these holds:
//!
//! | condition | reason |
//! |---|---|
//! | Fewer than 4 writes are in flight. | There is no load to save time on. |
//! | It has as many writes as are in flight. | Two attempts then overlap, and neither is small. |
//! | It has reached 4 MiB. | It could not grow. |
//! | The last attempt began `attempts in flight * 250 us` ago. | No write waits for a reply to another. |
//!
//! The last rule adapts to the link. At a round trip of 30 ms, 11 attempts are in flight, and one
//! starts every 2.7 ms. If no reply comes for 10 s, there are only 280.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use crate::commit::Write;

/// The size of the window, unless a memory budget lowers it. It holds 8,192 writes of up to 1.7 KiB
/// each, and fills a link of 8 Gbit/s at a round trip of 30 ms.
pub(crate) const WINDOW_SIZE_MAX: usize = 32 << 20;

/// The smallest window that a budget imposes. It holds about 200 small writes.
pub(super) const WINDOW_SIZE_MIN: usize = 512 << 10;

/// The memory of a write in flight besides its own bytes: its log entry's header, its keys in the
/// history, and the channels that bring its outcome back.
const WRITE_OVERHEAD: usize = 2 << 10;

/// An attempt takes further writes only while it stays below this many bytes. It thus has fewer than
/// 2,048 writes, which a replica appends without delaying its heartbeats.
const ATTEMPT_SIZE_MAX: usize = 4 << 20;

/// An attempt of any size starts while fewer than this many writes are in flight.
const OVERLAP_MAX: usize = 4;

/// The longest that an attempt is held back, for each attempt in flight.
const HOLD_STEP: Duration = Duration::from_micros(250);

/// Returns the bytes of the window that a write takes.
pub(crate) fn cost(write: &Write) -> usize {
    let proof_len = write.reads.as_ref().map_or(0, |reads| reads.proof.len());
    write.size() + proof_len + WRITE_OVERHEAD
}

/// The next step for the queued writes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Propose the writes at these positions.
    Now(Range<usize>),
    /// Ask again at this time.
    At(Instant),
    /// No write is queued, or none fits.
    Nothing,
}

/// The sizes of the unfinished writes, whether they are in flight or queued.
pub(super) struct Window {
    size: usize,
    /// For each write, from the oldest, the sum of the costs of all writes up to it.
    ends: VecDeque<u64>,
    /// The same sum for the last finished write.
    start: u64,
    last_attempt: Instant,
}

impl Window {
    pub(super) fn new(size: usize, now: Instant) -> Self {
        Self { size, ends: VecDeque::new(), start: 0, last_attempt: now }
    }

    /// Follows a change of the memory budget.
    pub(super) fn resize(&mut self, size: usize) {
        self.size = size;
    }

    pub(super) fn push(&mut self, cost: usize) {
        self.ends.push_back(self.ends.back().unwrap_or(&self.start) + cost as u64);
    }

    /// Removes the oldest write.
    pub(super) fn pop(&mut self) {
        self.start = self.ends.pop_front().expect("a finished write was in the window");
    }

    pub(super) fn note_attempt(&mut self, now: Instant) {
        self.last_attempt = now;
    }

    /// Returns the end of the writes from `first` on that fit into `size` bytes. The first always
    /// fits.
    fn end_within(&self, first: usize, size: usize) -> usize {
        let start = first.checked_sub(1).map_or(self.start, |before| self.ends[before]);
        self.ends.partition_point(|end| *end <= start + size as u64).max(first + 1)
    }

    /// Returns whether a queued write does not fit behind the first `sent` ones.
    pub(super) fn is_full(&self, sent: usize) -> bool {
        sent < self.ends.len() && sent >= self.end_within(0, self.size)
    }

    /// `room` is the positions that the session would accept. The writes before it are in flight,
    /// in this many `attempts`.
    pub(super) fn next(
        &self,
        room: Range<usize>,
        attempts: usize,
        now: impl FnOnce() -> Instant,
    ) -> Next {
        let sent = room.start;
        assert!(sent <= self.ends.len(), "each request in flight has its write");
        let allowed = room.end.min(self.ends.len());
        if sent >= allowed || self.is_full(sent) {
            return Next::Nothing;
        }

        let allowed = allowed.min(self.end_within(0, self.size));
        let end = allowed.min(self.end_within(sent, ATTEMPT_SIZE_MAX));
        let due = self.last_attempt + HOLD_STEP * u32::try_from(attempts).unwrap_or(u32::MAX);
        if sent < OVERLAP_MAX || end - sent >= sent || end < allowed || now() >= due {
            Next::Now(sent..end)
        } else {
            Next::At(due)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(size: usize, costs: impl IntoIterator<Item = usize>) -> Window {
        let mut window = Window::new(size, Instant::now());
        for cost in costs {
            window.push(cost);
        }
        window
    }

    #[test]
    fn a_few_writes_are_held_back_only_for_a_moment() {
        let window = window(WINDOW_SIZE_MAX, [100; 32]);
        let began = window.last_attempt;
        let due = began + 2 * HOLD_STEP;
        for (room, now, expected) in [
            (3..4, began, Next::Now(3..4)),
            (16..32, began, Next::Now(16..32)),
            (16..31, began, Next::At(due)),
            (31..99, due, Next::Now(31..32)),
            (32..99, due, Next::Nothing),
        ] {
            assert_eq!(window.next(room, 2, || now), expected);
        }
    }

    #[test]
    fn attempts_and_the_window_are_bounded_by_bytes_but_take_any_single_write() {
        let mut window = window(10 << 20, [3 << 20, 1 << 20, 5 << 20, 20 << 20]);
        let next = |window: &Window, sent| window.next(sent..usize::MAX, 1, Instant::now);
        let expected = [Next::Now(0..2), Next::Now(2..3), Next::Nothing];
        assert_eq!([0, 2, 3].map(|sent| next(&window, sent)), expected);

        for sent in [2, 1, 0] {
            window.pop();
            assert_eq!(window.is_full(sent), sent > 0);
        }
        assert_eq!(next(&window, 0), Next::Now(0..1));
    }
}
