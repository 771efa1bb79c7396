//! Timeline histories, which record which primary wrote each part of a log, as in PostgreSQL.
//!
//! A timeline starts with a random id whenever a node starts as a primary or is promoted. Primaries
//! and replicas both record it durably before they append its first entry. Two logs that have the
//! same timeline at the same index are therefore equal up to that index.
//!
//! ```text
//! the primary        | 7f.. from 1        | 31.. from 120       | last 200
//! a replica          | 7f.. from 1        | 31.. from 120  | last 180          a prefix
//! a wiped node       | c0.. from 1   | last 40                                 nothing in common
//! promoted earlier   | 7f.. from 1   | 99.. from 90     | last 130             diverged after 89
//! ```

use strandline_engine::Index;

/// The most timelines in a history. Older ones are forgotten, and a log that ends in one of those
/// counts as diverged.
pub const TIMELINES_MAX: usize = 1024;

/// The entries that one primary wrote between a start or promotion and the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeline {
    /// A random, nonzero id.
    pub id: u128,
    /// The index of its first entry.
    pub first: Index,
}

/// The timelines of one log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimelineHistory {
    /// Strictly ascending by first index, and at most `TIMELINES_MAX` long.
    list: Vec<Timeline>,
}

/// How one log relates to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// It is a prefix of the other, so it can be continued from it.
    Prefix,
    /// It has entries that the other lacks.
    Diverged {
        /// The last entry that both have in common, or 0.
        common: Index,
    },
}

impl TimelineHistory {
    /// Creates a history, or returns `None` if the timelines are invalid or out of order.
    pub fn from_list(list: Vec<Timeline>) -> Option<Self> {
        let is_ascending = list.windows(2).all(|pair| pair[0].first < pair[1].first);
        let is_valid = list.iter().all(|one| one.id != 0 && one.first > Index(0));
        (is_ascending && is_valid && list.len() <= TIMELINES_MAX).then_some(Self { list })
    }

    /// Returns the timelines, oldest first.
    pub fn list(&self) -> &[Timeline] {
        &self.list
    }

    /// Returns the timeline of the entry at `index`.
    pub fn at(&self, index: Index) -> Option<Timeline> {
        let after = self.list.partition_point(|one| one.first <= index);
        after.checked_sub(1).map(|place| self.list[place])
    }

    /// Returns the newest timeline.
    pub fn newest(&self) -> Option<Timeline> {
        self.list.last().copied()
    }

    /// Returns the first timeline that starts after `index`.
    pub fn next_after(&self, index: Index) -> Option<Timeline> {
        self.list.get(self.list.partition_point(|one| one.first <= index)).copied()
    }

    /// Adds a timeline, replacing any that start at or after its first index.
    pub fn begin(&mut self, timeline: Timeline) {
        self.list.retain(|one| one.first < timeline.first);
        self.list.push(timeline);
        let surplus = self.list.len().saturating_sub(TIMELINES_MAX);
        self.list.drain(..surplus);
    }

    /// Starts a primary's new timeline after `last`. If the history was lost, the existing entries
    /// get a timeline too; otherwise a replica whose log ends among them could never continue.
    pub fn begin_after(&mut self, last: Index, random_id: impl Fn() -> u128) {
        if self.list.is_empty() && last > Index(0) {
            self.begin(Timeline { id: random_id(), first: Index(1) });
        }
        self.begin(Timeline { id: random_id(), first: Index(last.0 + 1) });
    }

    /// Forgets the timelines that start beyond `last + 1`, because a crash has lost the entries
    /// before them.
    pub fn keep_until(&mut self, last: Index) {
        self.list.retain(|one| one.first.0 <= last.0 + 1);
    }

    /// Returns the part of the history that covers the entries up to `last`.
    #[must_use]
    pub fn until(&self, last: Index) -> Self {
        let list = self.list.iter().filter(|one| one.first <= last).copied().collect();
        Self { list }
    }

    /// Returns the last entry of timeline `id` in a log that ends at `last`, if it has any.
    fn last_of(&self, id: u128, last: Index) -> Option<Index> {
        let place = self.list.iter().position(|one| one.id == id)?;
        let end = self.list.get(place + 1).map_or(last.0, |next| (next.first.0 - 1).min(last.0));
        (end >= self.list[place].first.0).then_some(Index(end))
    }

    /// Compares this log, which ends at `last`, with another one.
    pub fn relation(&self, last: Index, other: &TimelineHistory, other_last: Index) -> Relation {
        if last == Index(0) {
            return Relation::Prefix;
        }
        for own in self.list.iter().rev().filter(|one| one.first <= last) {
            let Some(own_end) = self.last_of(own.id, last) else { continue };
            let Some(other_end) = other.last_of(own.id, other_last) else { continue };
            if own_end == last && other_end >= last {
                return Relation::Prefix;
            }
            return Relation::Diverged { common: own_end.min(other_end) };
        }
        Relation::Diverged { common: Index(0) }
    }

    /// Formats the timelines as `id:first`, in hexadecimal and decimal, separated by commas.
    pub fn to_text(&self) -> String {
        let parts = self.list.iter().map(|one| format!("{:032x}:{}", one.id, one.first));
        parts.collect::<Vec<_>>().join(",")
    }

    /// Parses the output of [`to_text`](TimelineHistory::to_text).
    pub fn from_text(text: &str) -> Option<Self> {
        let parse = |part: &str| {
            let (id, first) = part.split_once(':')?;
            let id = u128::from_str_radix(id, 16).ok()?;
            Some(Timeline { id, first: Index(first.parse().ok()?) })
        };
        let parts = text.split(',').filter(|part| !part.is_empty());
        TimelineHistory::from_list(parts.map(parse).collect::<Option<Vec<_>>>()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After the state file was recreated by hand, a replica that ended among the older entries
    /// used to be refused forever.
    #[test]
    fn entries_without_a_history_get_a_timeline() {
        let mut own = TimelineHistory::default();
        own.begin_after(Index(500), || 7);
        assert_eq!(own.list().iter().map(|one| one.first.0).collect::<Vec<_>>(), [1, 501]);
        let theirs = own.until(Index(400));
        assert_eq!(theirs.relation(Index(400), &own, Index(500)), Relation::Prefix);
        own.begin_after(Index(600), || 9);
        assert_eq!(own.list().len(), 3);
    }

    fn history(list: &[(u128, u64)]) -> TimelineHistory {
        let one = |(id, first): &(u128, u64)| Timeline { id: *id, first: Index(*first) };
        TimelineHistory::from_list(list.iter().map(one).collect()).unwrap()
    }

    fn relation(own: &[(u128, u64)], last: u64, other: &[(u128, u64)], end: u64) -> Relation {
        history(own).relation(Index(last), &history(other), Index(end))
    }

    fn diverged(common: u64) -> Relation {
        Relation::Diverged { common: Index(common) }
    }

    #[test]
    fn a_log_is_a_prefix_or_has_diverged() {
        let primary = [(7, 1), (31, 120)];
        // An empty log is a prefix of every log.
        assert_eq!(relation(&[], 0, &primary, 200), Relation::Prefix);
        assert_eq!(relation(&[(5, 1)], 0, &[], 0), Relation::Prefix);
        assert_eq!(relation(&primary, 180, &primary, 200), Relation::Prefix);
        assert_eq!(relation(&primary, 200, &primary, 200), Relation::Prefix);
        assert_eq!(relation(&[(7, 1)], 119, &primary, 200), Relation::Prefix);
        assert_eq!(relation(&[(7, 1)], 60, &primary, 200), Relation::Prefix);
        // A timeline without entries does not matter.
        assert_eq!(relation(&[(7, 1), (99, 61)], 60, &primary, 200), Relation::Prefix);
        // The primary was wiped, and may have been written to since.
        assert_eq!(relation(&primary, 180, &[(12, 1)], 0), diverged(0));
        assert_eq!(relation(&primary, 180, &[(12, 1)], 500), diverged(0));
        // The primary lost a tail that this log has.
        assert_eq!(relation(&primary, 180, &[(7, 1), (31, 120)], 170), diverged(170));
        assert_eq!(relation(&primary, 180, &[(7, 1), (31, 120), (40, 171)], 300), diverged(170));
        // This log has one more entry in the old timeline than the primary.
        assert_eq!(relation(&[(7, 1)], 120, &primary, 200), diverged(119));
        // One node was promoted while the other continued.
        assert_eq!(relation(&primary, 200, &[(7, 1), (99, 90)], 130), diverged(89));
        assert_eq!(relation(&[(7, 1), (99, 90)], 130, &primary, 200), diverged(89));
        assert_eq!(relation(&[(7, 1)], 89, &[(7, 1), (99, 90)], 130), Relation::Prefix);
    }

    #[test]
    fn a_new_timeline_replaces_an_empty_one() {
        let mut own = history(&[(7, 1), (31, 120)]);
        own.begin(Timeline { id: 40, first: Index(120) });
        assert_eq!(own, history(&[(7, 1), (40, 120)]));
        own.keep_until(Index(118));
        assert_eq!(own, history(&[(7, 1)]));
        assert_eq!(own.at(Index(500)).map(|one| one.id), Some(7));
        assert_eq!(own.at(Index(0)), None);
        for id in 0..2 * TIMELINES_MAX {
            let id = u64::try_from(id).unwrap();
            own.begin(Timeline { id: u128::from(id) + 1000, first: Index(200 + id) });
        }
        assert_eq!(own.list().len(), TIMELINES_MAX);
    }

    #[test]
    fn text_round_trips_and_invalid_text_is_rejected() {
        for list in [&[][..], &[(7, 1)], &[(u128::MAX, 1), (2, 1 << 40)]] {
            let own = history(list);
            assert_eq!(TimelineHistory::from_text(&own.to_text()), Some(own));
        }
        for text in ["x", "7", "7:", "g:1", "0:1", "7:0", "7:2,8:2", "7:3,8:2", "7:1;8:2"] {
            assert_eq!(TimelineHistory::from_text(text), None, "{text}");
        }
    }
}
