//! Decides which backups to keep. The server, the command line and the library share this rule.
//!
//! The *period* is `every * keep`, counted back from the newest backup. A restore to a moment needs
//! an earlier backup and the log from there on, so the last backup before the period stays too.
//! Taking more backups never shortens the period. The *extra* ones are thinned out instead, because
//! an earlier backup and its log restore the same moments. With `keep = 3`:
//!
//! ```text
//!                 |<------------- period ------------>|
//!   b---------B-------b---B---b---b---B---b---b---B-B-B      B is kept, and b is deleted
//!   expired   |<- every ->|                       newest three
//! ```
//!
//! No clock is read, so an archive that gets no more backups loses none. The *age* of a backup is
//! the sum of the gaps between the backups from there on. Each gap counts as at most `every`,
//! forwards or backwards. An outage or a clock that jumps ahead therefore uses up one interval at
//! most, and setting the clock back returns it.
//!
//! Thinning leaves no gap above `every`, so it changes no age. Any two adjacent gaps that it leaves
//! exceed `every` together, so about `3 * keep` backups remain at most. A backup that begins a
//! *timeline*, an unbroken run of archived log, is never extra, and comes on top of that number.
//! So does one whose details differ from those of the backup before it.
//!
//! A server records its retention in the details of each backup, and prunes by the longest one that
//! the archive still has. A shorter setting thus takes effect only when the earlier backups have
//! expired by their own.

use std::time::Duration;

use serde_json::{Value, json};
use strandline_disk::canary;

use crate::{Backup, Catalog};

/// After the clock has gone back, backups from before that are kept until they are a day old. A
/// clock that was ahead has expired keys too early, and only those backups still have them.
const BEFORE_JUMP_KEPT_MS: u64 = 86_400_000;

/// The history that [pruning](crate::Archive::prune) keeps: every moment of the last `keep`
/// intervals before the newest backup, however many backups were taken in them.
///
/// ```
/// use std::time::Duration;
/// use strandline_backup::Retention;
///
/// let day = Duration::from_secs(24 * 3600);
/// assert_eq!(Retention { every: day, keep: 7 }.period(), 7 * day);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The interval between regular backups. More frequent ones are thinned out to about one in
    /// each interval.
    pub every: Duration,
    /// The number of intervals. This many of the newest backups are also kept, whatever their ages.
    pub keep: usize,
}

impl Retention {
    /// Keeps the newest `keep` backups, and no period. Earlier moments can no longer be restored,
    /// however recent they are.
    pub fn only_newest(keep: usize) -> Retention {
        Retention { every: Duration::ZERO, keep }
    }

    /// The period that stays restorable, which is `every * keep`.
    pub fn period(&self) -> Duration {
        self.every.saturating_mul(u32::try_from(self.keep).unwrap_or(u32::MAX))
    }

    /// Returns the retention with the longest period, among this one and those that the backups in
    /// `catalog` have recorded.
    #[doc(hidden)]
    #[must_use]
    pub fn or_longer_recorded(self, catalog: &Catalog) -> Retention {
        let recorded = catalog.backups.iter().filter_map(Retention::recorded_in);
        recorded.filter(|one| one.period() > self.period()).max_by_key(Self::period).unwrap_or(self)
    }

    pub(crate) fn record_in(self, details: &mut Value) {
        if let Some(fields) = details.as_object_mut() {
            let every_ms = u64::try_from(self.every.as_millis()).unwrap_or(u64::MAX);
            fields.insert("retention".into(), json!({ "every_ms": every_ms, "keep": self.keep }));
        }
    }

    fn recorded_in(backup: &Backup) -> Option<Retention> {
        let field = |name| backup.details().get("retention")?.get(name)?.as_u64();
        let every = Duration::from_millis(field("every_ms")?);
        Some(Retention { every, keep: field("keep")?.try_into().ok()? })
    }

    /// Returns whether the backups in `catalog` reach back over the whole period.
    #[doc(hidden)]
    pub fn is_filled_by(&self, catalog: &Catalog) -> bool {
        catalog.backups.len() >= self.keep && self.are_old(&catalog.backups).first() == Some(&true)
    }

    /// Returns the backups that have not expired, oldest first. Some of them may be extra.
    #[doc(hidden)]
    pub fn unexpired<'a>(&self, catalog: &'a Catalog) -> Vec<&'a Backup> {
        let backups = &catalog.backups;
        let are_old = self.are_old(backups);
        let latest = catalog.latest().map(Backup::name);
        let (era, now_ms) = catalog.present();
        let recent = now_ms.saturating_sub(BEFORE_JUMP_KEPT_MS)..=now_ms;

        let mut unexpired = Vec::new();
        for (position, backup) in backups.iter().enumerate() {
            // A backup on another timeline takes over only once the log of this one has ended.
            let takes_over = |Backup(later): &Backup| {
                later.timeline == backup.0.timeline
                    || (later.era, later.time_ms) >= catalog.reach(backup)
            };
            let successor = (position + 1..backups.len()).find(|at| takes_over(&backups[*at]));
            let serves_period = !are_old[position] || successor.is_none_or(|at| !are_old[at]);

            let is_newest = backups.len() - position <= self.keep;
            let precedes_jump = backup.0.era < era && recent.contains(&backup.time_ms());
            if serves_period || is_newest || precedes_jump || Some(backup.name()) == latest {
                unexpired.push(backup);
            }
        }
        unexpired
    }

    /// Returns the `unexpired` backups without the extra ones. `leads_to(earlier, later)` tells
    /// whether the archive has all objects to restore the state of `later` from `earlier`.
    pub(crate) fn thin_out<'a>(
        &self,
        catalog: &Catalog,
        unexpired: &[&'a Backup],
        leads_to: impl Fn(&Backup, &Backup) -> bool,
    ) -> Vec<&'a Backup> {
        let latest = catalog.latest().map(Backup::name);
        let mut kept: Vec<&Backup> = Vec::new();
        for (position, backup) in unexpired.iter().enumerate() {
            let is_protected =
                unexpired.len() - position <= self.keep || Some(backup.name()) == latest;
            let earlier = kept.iter().rfind(|earlier| earlier.0.timeline == backup.0.timeline);
            let is_extra = !is_protected
                && earlier.zip(unexpired.get(position + 1)).is_some_and(|(earlier, next)| {
                    let gap = Duration::from_millis(next.time_ms().abs_diff(earlier.time_ms()));
                    earlier.0.era == next.0.era && gap <= self.every && leads_to(earlier, backup)
                });
            if !is_extra {
                kept.push(backup);
            }
        }
        kept
    }

    /// Returns for each backup whether its age has reached the period.
    fn are_old(&self, backups: &[Backup]) -> Vec<bool> {
        let to_ms = |time: Duration| i128::try_from(time.as_millis()).unwrap_or(i128::MAX);
        let every_ms = to_ms(self.every);
        let period_ms = if canary!("backup/period-ignored") { 0 } else { to_ms(self.period()) };

        let mut are_old = vec![period_ms == 0; backups.len()];
        let mut age_ms = 0;
        for (position, pair) in backups.windows(2).enumerate().rev() {
            let gap_ms = i128::from(pair[1].time_ms()) - i128::from(pair[0].time_ms());
            age_ms += gap_ms.clamp(-every_ms, every_ms);
            are_old[position] = age_ms >= period_ms;
        }
        are_old
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{Base, Manifest, Tip};

    const HOUR_MS: u64 = 3_600_000;
    const WEEK: Retention = Retention { every: Duration::from_millis(24 * HOUR_MS), keep: 7 };

    /// Adds a backup at `hour` to a timeline and prunes. Returns the hours of those that remain.
    fn back_up(catalog: &mut Catalog, timeline: &str, hour: u64) -> Vec<u64> {
        let time_ms = hour * HOUR_MS;
        let era_after = |Backup(last): &Backup| last.era + u64::from(time_ms < last.time_ms);
        catalog.backups.push(Backup(Manifest {
            program: String::new(),
            details: serde_json::Value::Null,
            timeline: timeline.into(),
            era: catalog.backups.last().map_or(0, era_after),
            time_ms,
            index: 0,
            position: None,
            digest: 0,
            base: Base { index: 0, replication_state_len: 0, files: Vec::new() },
            checks: Vec::new(),
        }));

        let kept = WEEK.thin_out(catalog, &WEEK.unexpired(catalog), |_, _| true);
        catalog.backups = kept.into_iter().cloned().collect();
        catalog.backups.iter().map(|backup| backup.time_ms() / HOUR_MS).collect()
    }

    /// Returns the hours that remain of backups at `hours` on one timeline.
    fn kept_of(hours: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut catalog = Catalog::default();
        hours.into_iter().map(|hour| back_up(&mut catalog, "a", hour)).last().unwrap()
    }

    fn days(range: std::ops::RangeInclusive<u64>) -> impl Iterator<Item = u64> {
        range.map(|day| day * 24)
    }

    fn the_period_is_kept_at_any_rate_of_backups() {
        for step in [1, 5, 13, 24, 25, 200] {
            let mut catalog = Catalog::default();
            for hour in (0..3000).step_by(step) {
                let kept = back_up(&mut catalog, "a", hour);
                assert!(kept[0] <= hour.saturating_sub(7 * 24), "{kept:?}");
                assert!(kept.len() <= 3 * WEEK.keep, "{kept:?}");
                assert!(step > 24 || hour - kept[0] <= 8 * 24, "{kept:?}");
            }
        }
        assert_eq!(kept_of(0..=60), [0, 24, 48, 54, 55, 56, 57, 58, 59, 60]);
    }

    fn an_outage_or_a_wrong_clock_uses_up_one_interval_at_most() {
        assert_eq!(kept_of(days(0..=20).chain(90_000..90_010))[0], 14 * 24);

        // Two nodes take turns, and the clock of one is far ahead or far behind.
        for wrong in [90_000, 0] {
            let turns = (1..20).flat_map(|hour| [wrong + hour, 20 * 24 + hour]);
            let kept = kept_of(days(0..=20).chain(turns).chain(days(21..=21)));
            assert!(kept[0] <= 14 * 24, "{kept:?}");
        }
        assert_eq!(kept_of([0, 90_000].into_iter().chain(days(1..=20)))[0], 13 * 24);
    }

    fn each_timeline_keeps_the_backup_that_its_log_needs() {
        // The log of the first timeline goes on until day 5, beside a backup on another.
        let mut catalog = Catalog::default();
        let time_ms = 5 * 24 * HOUR_MS;
        let tip = Tip { time_ms, ..Tip::default() };
        catalog.tips.insert("a".into(), tip);
        back_up(&mut catalog, "a", 0);
        back_up(&mut catalog, "b", 1);

        for hour in 2..20 * 24 {
            let kept = back_up(&mut catalog, "c", hour);
            assert!(hour >= 12 * 24 || kept[0] == 0, "{kept:?}");
            assert!(hour >= 7 * 24 || kept[..3] == [0, 1, 2], "{kept:?}");
            assert!(hour <= 13 * 24 || kept[0] > 2, "{kept:?}");
        }
    }

    /// This is one test, because a canary is switched on for the whole process.
    #[test]
    fn backups_are_kept_while_a_moment_of_the_period_needs_them() {
        the_period_is_kept_at_any_rate_of_backups();
        an_outage_or_a_wrong_clock_uses_up_one_interval_at_most();
        each_timeline_keeps_the_backup_that_its_log_needs();

        #[cfg(debug_assertions)]
        {
            canary::switch_on("backup/period-ignored");
            assert!(std::panic::catch_unwind(the_period_is_kept_at_any_rate_of_backups).is_err());
        }
    }
}
