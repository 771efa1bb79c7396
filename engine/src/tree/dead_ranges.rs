//! Remembers ranges in which every key is deleted, so that scans can seek past them.
//!
//! A queue that reads its first key and deletes it leaves a growing series of tombstones at the
//! start of its range. Compaction removes them eventually, but until then each read would step over
//! all of them. With this cache each tombstone is stepped over about once, whether it is in a
//! memtable or a table.
//!
//! A *span* is such a range, together with the log index `since` from which it is known to be
//! empty.
//!
//! Invariant: no key in a span has a value at any index from `since` to the last applied one. Two
//! rules maintain this:
//!
//! - Before an entry becomes visible, [`DeadRanges::invalidate`] cuts each key that it puts out of
//!   the spans.
//! - A scan knows only that a range was empty at its own index. [`DeadRanges::record`] therefore
//!   cuts out the keys that were put since, which it takes from a short log of recent puts. If the
//!   log does not reach back far enough, nothing is recorded.
//!
//! The cache affects only speed, so it can be emptied at any time. It is dormant, at the cost of
//! one uncontended lock per entry, until a scan finds many consecutive deleted keys.
//!
//! Scans (`visible.rs`) call `record` and `skip`, and the tree calls `invalidate` as it applies
//! entries.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::{Mutex, MutexGuard};

use crate::types::key::{FullRange, full_key, successor};
use crate::{Direction, Index, Op, OpKind};

/// The memory for spans, in bytes. Beyond it the cache is emptied.
const SPANS_SIZE_MAX: usize = 1 << 20;

/// The memory for the log of recent puts, in bytes.
const LOG_SIZE_MAX: usize = 128 << 10;

/// The memory charged for each stored key besides its bytes.
const KEY_OVERHEAD: usize = 48;

/// The cache becomes dormant again after this many puts without helping a scan.
const UNUSED_PUTS_MAX: usize = 1 << 18;

/// Adjacent spans are merged once both are this many entries old. A merged span has the later
/// `since`, and a reader below that index cannot use it. Merging at once would thus take the older
/// span away from readers that are only slightly behind.
const MERGE_AGE: u64 = 256;

/// The key ranges that are known to hold only deleted keys.
#[derive(Default)]
pub(crate) struct DeadRanges(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    /// Disjoint spans, keyed by their inclusive start.
    spans: BTreeMap<Vec<u8>, Span>,
    spans_size: usize,
    /// The index and full key of every put after `logged_after`, oldest first.
    log: VecDeque<(Index, Vec<u8>)>,
    log_size: usize,
    logged_after: Index,
    /// The index of the last entry that wrote anything.
    latest: Index,
    /// The number of puts until the cache becomes dormant, or 0 if it is.
    puts_left: usize,
}

struct Span {
    /// The exclusive end.
    end: Vec<u8>,
    /// The first index at which the span is known to be empty.
    since: Index,
}

impl DeadRanges {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().expect("the dead range lock is not poisoned")
    }

    /// Accounts for the writes of the entry at `index`. Must be called before they become visible.
    pub(crate) fn invalidate<'b>(&self, index: Index, ops: impl Iterator<Item = Op<'b>>) {
        let mut inner = self.lock();
        inner.latest = index;
        if inner.puts_left > 0 {
            for op in ops.filter(|op| matches!(op.kind, OpKind::Put(_))) {
                inner.add_put(index, full_key(op.keyspace, op.key));
                if inner.puts_left == 0 {
                    *inner = Inner { latest: index, ..Inner::default() };
                    break;
                }
            }
        }
        if inner.puts_left == 0 {
            inner.logged_after = index;
        }
    }

    /// Records that no key in `range` has a value at index `at`.
    pub(crate) fn record(&self, range: FullRange, at: Index) {
        let mut inner = self.lock();
        // Start logging puts even if this scan is too old to be recorded, so that the next can be.
        inner.puts_left = UNUSED_PUTS_MAX;
        if at < inner.logged_after {
            return;
        }
        inner.fill_gaps(&range, at);
        let later = inner.log.iter().rev().take_while(|(index, _)| *index > at);
        let later = later.filter(|(_, key)| (&range.start..&range.end).contains(&key));
        for key in later.map(|(_, key)| key.clone()).collect::<Vec<_>>() {
            inner.cut_out(&key);
        }
        inner.enforce_size();
    }

    /// If `key` is in a range that is dead at index `at`, returns the far bound of that range in
    /// `direction`: its exclusive end or its inclusive start.
    pub(crate) fn skip(&self, key: &[u8], at: Index, direction: Direction) -> Option<Vec<u8>> {
        let mut inner = self.lock();
        let is_forward = direction == Direction::Forward;
        let mut last = inner.containing(key).filter(|(_, span)| span.since <= at)?;
        let beyond =
            if is_forward { (Excluded(last.0), Unbounded) } else { (Unbounded, Excluded(last.0)) };

        // Follow the adjacent spans. A busy queue has hundreds that are too young to merge, so this
        // steps from one to the next instead of searching for each. A *seam* is the key at which
        // two spans meet.
        let mut spans = inner.spans.range::<Vec<u8>, _>(beyond);
        let mut seams = Vec::new();
        while let Some(next) = if is_forward { spans.next() } else { spans.next_back() } {
            let ((_, lower), (seam, upper)) = if is_forward { (last, next) } else { (next, last) };
            if lower.end != *seam || next.1.since > at {
                break;
            }
            if inner.may_merge(lower, upper) {
                seams.push(seam.clone());
            }
            last = next;
        }

        let bound = if is_forward { last.1.end.clone() } else { last.0.clone() };
        for seam in seams {
            inner.merge_at(&seam);
        }
        Some(bound)
    }
}

impl Inner {
    /// Returns the last span that starts before `key`.
    fn before(&self, key: &[u8]) -> Option<(&Vec<u8>, &Span)> {
        self.spans.range::<[u8], _>((Unbounded, Excluded(key))).next_back()
    }

    fn containing(&self, key: &[u8]) -> Option<(&Vec<u8>, &Span)> {
        let last = self.spans.range::<[u8], _>((Unbounded, Included(key))).next_back();
        last.filter(|(_, span)| key < &span.end[..])
    }

    /// Adds a span that overlaps no other, unless it is empty.
    fn insert(&mut self, start: Vec<u8>, end: Vec<u8>, since: Index) {
        if start < end {
            self.spans_size += start.len() + end.len() + 2 * KEY_OVERHEAD;
            self.spans.insert(start, Span { end, since });
        }
    }

    fn remove(&mut self, start: &[u8]) -> Span {
        let span = self.spans.remove(start).expect("the span exists");
        self.spans_size -= start.len() + span.end.len() + 2 * KEY_OVERHEAD;
        span
    }

    /// Covers the parts of `range` that no span covers yet.
    fn fill_gaps(&mut self, range: &FullRange, since: Index) {
        let mut from = range.start.clone();
        while from < range.end {
            let end = match self.containing(&from) {
                Some((_, span)) => span.end.clone(),
                None => {
                    let next = self.spans.range::<Vec<u8>, _>(&from..&range.end).next();
                    let end = next.map_or(&range.end, |(start, _)| start).clone();
                    self.insert(from, end.clone(), since);
                    end
                }
            };
            from = end;
        }
    }

    /// Splits the span that contains `key`, leaving that key out.
    fn cut_out(&mut self, key: &[u8]) {
        let Some((start, _)) = self.containing(key) else { return };
        let start = start.clone();
        let Span { end, since } = self.remove(&start);
        self.insert(start, key.to_vec(), since);
        self.insert(successor(key), end, since);
    }

    /// Whether merging two spans would hide neither from recent readers.
    fn may_merge(&self, a: &Span, b: &Span) -> bool {
        a.since == b.since || self.latest.0.saturating_sub(a.since.max(b.since).0) >= MERGE_AGE
    }

    /// Merges the span that ends at `seam` with the one that starts there.
    fn merge_at(&mut self, seam: &[u8]) {
        let start = self.before(seam).expect("a span ends here").0.clone();
        let lower = self.remove(&start);
        let upper = self.remove(seam);
        assert_eq!(lower.end, seam, "only adjacent spans are merged");
        self.insert(start, upper.end, lower.since.max(upper.since));
    }

    fn add_put(&mut self, index: Index, key: Vec<u8>) {
        self.puts_left -= 1;
        self.cut_out(&key);
        self.enforce_size();
        self.log_size += key.len() + KEY_OVERHEAD;
        self.log.push_back((index, key));
        while self.log_size > LOG_SIZE_MAX
            && let Some((index, key)) = self.log.pop_front()
        {
            self.log_size -= key.len() + KEY_OVERHEAD;
            self.logged_after = index;
        }
    }

    fn enforce_size(&mut self) {
        if self.spans_size <= SPANS_SIZE_MAX {
            return;
        }
        // One long scan records many adjacent spans, so merging usually frees enough.
        self.spans_size = 0;
        let mut spans = std::mem::take(&mut self.spans).into_iter().peekable();
        while let Some((start, mut span)) = spans.next() {
            while let Some((_, next)) = spans.next_if(|(next, _)| *next == span.end) {
                span = Span { end: next.end, since: span.since.max(next.since) };
            }
            self.insert(start, span.end, span.since);
        }
        if self.spans_size > SPANS_SIZE_MAX / 2 {
            self.spans.clear();
            self.spans_size = 0;
        }
    }
}
