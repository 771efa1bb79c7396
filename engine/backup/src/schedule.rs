//! Decides when a backup is due, and when the log is archived. The library and the server each run
//! a [`Schedule`] for every store that they back up.
//!
//! The schedule counts from the newest backup in the target, so restarts do not postpone it. From
//! then on it uses the monotonic clock, so that a wall clock that jumps neither stops it nor causes
//! extra backups.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use strandline_disk::runtime;
use strandline_engine::Index;

use crate::{Archiver, Created, Error, Result, Retention};

/// The time without progress after which the archive counts as failed. It leaves another node the
/// time to stand in.
pub const STALLED_AFTER: Duration = Duration::from_secs(45);
/// How long a shutdown waits for the last entries to be archived.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(8);
/// The clocks of the nodes are assumed to agree to within this many milliseconds.
pub const SKEW_MAX_MS: u64 = 60_000;

/// The interval between searches for deleted objects. An object store charges for listings, so it
/// grows by as much for each [`OBJECTS_PER_INTERVAL`] objects.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const OBJECTS_PER_INTERVAL: usize = 5000;
/// A backup is overdue after one and a half intervals and this much more.
const OVERDUE_GRACE: Duration = Duration::from_secs(60);

/// Returns whether the backup after one of this `age` is overdue, under a schedule that has been
/// `running` for so long.
pub fn is_overdue(age: Duration, every: Duration, running: Duration) -> bool {
    let limit = every.saturating_add(every / 2).saturating_add(OVERDUE_GRACE);
    age > limit && running > OVERDUE_GRACE
}

/// The program that runs a [`Schedule`].
pub trait Program {
    /// The store's time, in milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;

    /// Takes a backup, and prunes the earlier ones.
    ///
    /// # Errors
    ///
    /// As for [`Archiver::backup`].
    fn back_up(&self, archiver: &mut Archiver) -> Result<Created>;

    /// Reports that the log no longer continues the archive after `last`. A backup follows.
    fn report_gap(&self, last: Index);

    /// Reports that the newest state can no longer be restored. A backup follows.
    fn report_damage(&self, error: &Error);
}

/// The times at which one store was last backed up, archived and checked.
#[derive(Debug)]
pub struct Schedule {
    /// When the log was last archived.
    archived: Option<Instant>,
    /// When the target is next searched for deleted objects.
    next_check: Instant,
    /// The period that was configured at the last round of work.
    period: Duration,
    newest: Age,
}

impl Schedule {
    /// Creates a schedule whose first round is due at once.
    pub fn new(retention: Retention) -> Self {
        let period = retention.period();
        Self { archived: None, next_check: runtime::now(), period, newest: Age::default() }
    }

    /// Does whatever is due, and returns whether there was anything. The log is archived every
    /// `log_interval`, or sooner if it grows fast.
    ///
    /// # Errors
    ///
    /// If the target or the store fails. The work then stays due.
    pub fn work(
        &mut self,
        archiver: &mut Archiver,
        retention: Retention,
        log_interval: Duration,
        program: &impl Program,
    ) -> Result<bool> {
        // A restart may forget a longer period, so a backup must record it at once.
        let has_longer_period = retention.period() > self.period;
        let is_log_due = self.archived.is_none_or(|at| runtime::since(at) >= log_interval)
            || archiver.is_log_urgent();
        if self.until_backup(archiver, retention, program).is_zero() {
            // An earlier run of this node or another node may have taken one.
            archiver.resume()?;
        } else if !is_log_due && !has_longer_period {
            return Ok(false);
        }

        let started = runtime::now();
        match archiver.archive_log() {
            Err(Error::Gap(index)) if self.archived.is_some() => program.report_gap(index),
            Err(Error::Gap(_)) => {}
            archived => archived?,
        }
        self.archived = None;

        if has_longer_period
            || self.until_backup(archiver, retention, program).is_zero()
            || self.lacks_objects(archiver, program)?
        {
            let created = program.back_up(archiver)?;
            self.newest = Age::since(created.backup.time_ms(), started);
        }
        self.period = retention.period();
        self.archived = Some(started);
        Ok(true)
    }

    /// Returns the time until the next backup is due.
    pub fn until_backup(
        &mut self,
        archiver: &Archiver,
        retention: Retention,
        program: &impl Program,
    ) -> Duration {
        let age = |(time_ms, _)| self.newest.age(time_ms, program.now_ms());
        let age = archiver.times_ms().and_then(age);
        age.map_or(Duration::ZERO, |age| retention.every.saturating_sub(age))
    }

    /// Returns whether the newest state can no longer be restored, if a check is due. The check
    /// then stays due, so a new backup is tried until one succeeds.
    fn lacks_objects(&mut self, archiver: &Archiver, program: &impl Program) -> Result<bool> {
        if runtime::now() < self.next_check {
            return Ok(false);
        }

        match archiver.check_objects() {
            Ok(objects) => {
                let intervals = 1 + (objects / OBJECTS_PER_INTERVAL) as u32;
                self.next_check = runtime::now() + CHECK_INTERVAL * intervals;
                Ok(false)
            }
            // The backup has just been pruned, which the next round of archiving notices.
            Err(Error::NoBackup(_)) => Ok(false),
            Err(error) if error.is_damage() => {
                program.report_damage(&error);
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }
}

/// The state of the backups in the configured target. Times are Unix times in milliseconds, and 0
/// means "never" or "not known yet".
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The time of the newest backup.
    pub last_backup_ms: u64,
    /// All writes that were acknowledged before this time can be restored.
    pub last_archive_ms: u64,
    /// The reason why the last attempt failed, if it did.
    pub error: Option<String>,
    /// Whether there is a group for which no node has reported a backup.
    #[serde(skip)]
    pub awaits_first_backup: bool,
    /// Whether the later writes of some group cannot be restored until it has a new backup.
    #[serde(skip)]
    pub has_gap: bool,
}

impl Status {
    /// Takes in a later report, which may know less.
    pub fn merge(&mut self, report: Status, now_ms: u64) {
        // A time from a clock that was ahead must not hide the later reports.
        let limit_ms = now_ms + SKEW_MAX_MS;
        let merge = |known_ms: u64, reported_ms: u64| {
            let replaces = known_ms > limit_ms && reported_ms != 0;
            if replaces { reported_ms } else { known_ms.max(reported_ms) }
        };

        self.last_backup_ms = merge(self.last_backup_ms, report.last_backup_ms);
        self.last_archive_ms = merge(self.last_archive_ms, report.last_archive_ms);
        self.error = report.error;
    }
}

/// The age of the newest backup. The wall clock is read only when a backup is first seen.
#[derive(Debug, Default)]
pub struct Age(Option<(u64, Duration, Instant)>);

impl Age {
    /// A backup may seem to be this far in the future, because it has the time of the leader.
    const AHEAD_MAX_MS: u64 = 2000;

    /// Returns the age of a backup that this node has begun at `started`.
    fn since(time_ms: u64, started: Instant) -> Age {
        Age(Some((time_ms, Duration::ZERO, started)))
    }

    /// Returns the age of the backup with this time, or `None` if the clock has been set back
    /// since.
    pub fn age(&mut self, time_ms: u64, now_ms: u64) -> Option<Duration> {
        if self.0.is_none_or(|(known_ms, ..)| known_ms != time_ms) {
            let age = Duration::from_millis(now_ms.saturating_sub(time_ms));
            let is_past = time_ms <= now_ms + Self::AHEAD_MAX_MS;
            self.0 = is_past.then(|| (time_ms, age, runtime::now()));
        }
        self.0.map(|(_, age, seen)| age + runtime::since(seen))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_of_a_backup_does_not_follow_a_clock_that_jumps() {
        const DAY_MS: u64 = 86_400_000;
        let mut age = Age::default();
        let day = Duration::from_millis(DAY_MS);
        for now_ms in [11 * DAY_MS, 400 * DAY_MS, 0] {
            assert!((day..2 * day).contains(&age.age(10 * DAY_MS, now_ms).unwrap()));
        }
        assert_eq!(age.age(400 * DAY_MS, 11 * DAY_MS), None);
    }
}
