//! Finds the entry that belongs to a time, in an archive whose clock has gone back.
//!
//! `Restore::group` calls this for a restore to a time, and then replays the log up to that entry.
//!
//! An archiver starts a new *era* whenever the clock goes back by more than 2 s. Within an era,
//! times ascend, so a restore can simply stop at the first entry after the wanted time. Across
//! eras, the log can pass a time more than once, or only by jumping over it:
//!
//! ```text
//!   entry    1    2    3        4        5    6
//!   time     100  101  900100   900101   110  112      the clock was ahead for a moment
//!                    `-- a jump        `-- a step back of about the same size
//! ```
//!
//! The state at 111 is the one after entry 5, although entry 3 is the first with a later time. The
//! state at 105 is unknown, because entries 3 and 4 may be from before or after it. A restore
//! refuses such a time, and also one that the clock has really shown twice.
//!
//! The search reads the whole log, and works in three steps:
//!
//! 1. It collects every *crossing*, where two consecutive entries enclose the wanted time, and
//!    every step back of the clock.
//! 2. It discards the crossings that are jumps, which a step back of a similar size undoes.
//! 3. It succeeds if a crossing is left, and no step back over the wanted time lies between those
//!    that are left.

use strandline_engine::{Entry, Index};

use crate::{Archive, Backup, Catalog, EMBEDDED, Error, Progress, Result, format_time};

/// Times may go back by this much within an era. The clocks of two leaders differ a little.
pub(crate) const SKEW_MAX_MS: u64 = 2000;

/// A change of the time between two consecutive entries.
#[derive(Clone, Copy, Debug)]
struct Change {
    from_ms: u64,
    to_ms: u64,
}

/// A place at which the log passes the wanted time.
#[derive(Clone, Copy, Debug)]
struct Crossing<'a> {
    timeline: &'a str,
    /// The last entry before it.
    index: u64,
    change: Change,
    /// How often the clock had gone back over the wanted time before this crossing.
    pass: usize,
}

/// Collects the crossings of one time, and the steps back.
#[derive(Debug, Default)]
struct Search<'a> {
    /// The wanted time.
    time_ms: u64,
    timeline: &'a str,
    /// The last entry that was visited.
    index: u64,
    /// The highest time since the last step back.
    clock_ms: u64,
    /// How often the clock has gone back over the wanted time so far.
    pass: usize,
    crossings: Vec<Crossing<'a>>,
    steps: Vec<Change>,
}

impl<'a> Search<'a> {
    /// Notes the time of the next entry.
    fn visit(&mut self, index: u64, time_ms: u64) {
        let change = Change { from_ms: self.clock_ms, to_ms: time_ms };
        if time_ms.saturating_add(SKEW_MAX_MS) < self.clock_ms {
            self.step_back(time_ms);
        } else if (change.from_ms..change.to_ms).contains(&self.time_ms) {
            let Search { timeline, index, pass, .. } = *self;
            self.crossings.push(Crossing { timeline, index, change, pass });
        }

        self.clock_ms = self.clock_ms.max(time_ms);
        self.index = index;
    }

    fn step_back(&mut self, to_ms: u64) {
        self.pass += usize::from((to_ms..self.clock_ms).contains(&self.time_ms));
        self.steps.push(Change { from_ms: self.clock_ms, to_ms });
        self.clock_ms = to_ms;
    }

    /// Returns whether a gap between the times of two entries was a jump of the clock, and not just
    /// a time without writes. It was one if a step back overlaps it, and `gap / 2 <= size of the
    /// step <= gap + SKEW_MAX_MS`.
    fn is_jump(&self, gap: Change) -> bool {
        let gap_ms = gap.to_ms - gap.from_ms;
        self.steps.iter().any(|step| {
            let overlaps = step.to_ms < gap.to_ms && step.from_ms > gap.from_ms;
            overlaps && (gap_ms / 2..=gap_ms + SKEW_MAX_MS).contains(&(step.from_ms - step.to_ms))
        })
    }

    /// Returns the only place at which the clock has shown the time. Timelines that cover the same
    /// period agree on it, and the newest is used.
    fn result(&self) -> Option<Crossing<'a>> {
        let mut shown = self.crossings.iter().filter(|crossing| !self.is_jump(crossing.change));
        let last = *shown.next_back()?;
        shown.all(|crossing| crossing.pass == last.pass).then_some(last)
    }
}

impl Archive {
    /// Returns the last entry at a time, and the backup from which it is reached. This reads the
    /// whole log.
    pub(crate) fn locate(
        &self,
        catalog: &Catalog,
        time_ms: u64,
        progress: &Progress,
    ) -> Result<(Backup, u64)> {
        let segments = self.segments()?;
        let mut search = Search { time_ms, ..Search::default() };
        let mut seen = Vec::new();
        let mut buffer = Vec::new();
        let mut era = 0;

        // Search each timeline (an unbroken sequence of archived entries) once, from its oldest
        // backup.
        for Backup(first) in &catalog.backups {
            if seen.contains(&&first.timeline) {
                continue;
            }
            seen.push(&first.timeline);
            if first.era > era && first.time_ms < search.clock_ms {
                search.step_back(first.time_ms);
            }
            search.timeline = &first.timeline;
            search.index = first.index;
            search.clock_ms = first.time_ms;

            // The catalog's tips were read before the segments were listed, so the listing
            // includes every entry that a tip promises.
            let (run, reached) = segments.after_base(first);
            for name in run.into_iter().filter(|name| name.last > first.index) {
                // This only checks for cancellation.
                progress.advance(0)?;
                let segment = self.read_segment(name, &mut buffer)?;
                let known = search.index;
                for (index, entry) in (name.first..).zip(&segment.entries).filter(|e| e.0 > known) {
                    match Entry::decode(Index(index), entry)?.header.time_ms {
                        // An embedded store's entries have no time, so that of the segment is used.
                        _ if first.program == EMBEDDED => search.visit(index, segment.time_ms),
                        0 => search.index = index,
                        time_ms => search.visit(index, time_ms),
                    }
                }
            }

            let tip = catalog.tips.get(&first.timeline).filter(|tip| tip.index <= reached);
            if let Some(tip) = &tip {
                // The tip says that nothing else was written up to its time, inclusive.
                search.visit(reached, tip.time_ms + 1);
            }
            era = tip.map_or(first.era, |tip| tip.era);
        }

        let found = search.result().ok_or_else(|| self.unknown_time(&search))?;
        let backup = catalog.backups.iter().rfind(|Backup(manifest)| {
            manifest.timeline == found.timeline && manifest.index <= found.index
        });
        Ok((backup.expect("the search began at a backup").clone(), found.index))
    }

    fn unknown_time(&self, search: &Search<'_>) -> Error {
        let url = self.url();
        let time = format_time(search.time_ms);
        let indexes: Vec<_> = search.crossings.iter().map(|one| one.index.to_string()).collect();
        if indexes.is_empty() {
            return Error::NoBackup(format!(
                "the log in {url} does not cover {time}; choose another time or the latest state"
            ));
        }
        Error::NoBackup(format!(
            "the server's clock has jumped over {time} or shown it twice, so the state at that \
             time is unknown; the log in {url} passes it after index {}; name an index or another \
             time",
            indexes.join(" and after index ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_found_only_if_the_clock_has_shown_it_once() {
        // Each list has the times of the entries 0, 1, 2 and so on, in seconds.
        let ahead = [100, 101, 900_100, 900_101, 110, 112];
        let behind = [900_100, 900_102, 5, 6, 900_110, 900_112];
        let set_back = [100, 110, 120, 130, 102, 112, 122, 132, 4000];
        for (times, time_s, expected) in [
            (&ahead[..], 100, Some(0)),
            (&ahead, 105, None),
            (&ahead, 111, Some(4)),
            (&ahead, 113, None),
            (&behind, 900_101, Some(0)),
            (&behind, 900_105, None),
            (&behind, 900_111, Some(4)),
            (&set_back, 101, Some(0)),
            (&set_back, 115, None),
            (&set_back, 2000, Some(7)),
        ] {
            let mut search =
                Search { time_ms: time_s * 1000, clock_ms: times[0] * 1000, ..Search::default() };
            for (index, time_s) in (0..).zip(times) {
                search.visit(index, time_s * 1000);
            }
            assert_eq!(search.result().map(|found| found.index), expected, "{time_s} in {times:?}");
        }
    }
}
