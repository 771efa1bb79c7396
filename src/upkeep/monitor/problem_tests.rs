//! Causes problems that the public API cannot cause, and removes their causes again. The tests of
//! the API have the other kinds.

use std::panic::Location;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use strandline_disk::SimulatedDisk;

use crate::api::operating::backup::{Retention, Target};
use crate::fixture::{open_replicated, open_replicated_with, wait_until};
use crate::roles::local::journal::PageCache;
use crate::{Db, ProblemKind, Severity};

/// Waits until `db` has such a problem, calls `remedy`, and waits until it has none of that kind.
fn appears_and_clears(db: &Db, (kind, least): (ProblemKind, Severity), remedy: impl FnOnce()) {
    let severity = || {
        let found = db.health().problems.into_iter().find(|problem| problem.kind == kind);
        found.map(|problem| problem.severity)
    };
    wait_until(|| severity() >= Some(least));
    remedy();
    wait_until(|| severity().is_none());
}

/// Chooses syncs by their place in the source, which a durable write of the WAL lacks.
type Syncs = fn(Option<&Location<'_>>) -> bool;

/// A flag that is set until this is dropped, so that a failed test leaves no thread behind.
struct Raised(Arc<AtomicBool>);

impl Raised {
    /// Also returns a function that reads the flag.
    fn new() -> (Self, impl Fn() -> bool + Clone + Send + Sync) {
        let flag = Arc::new(AtomicBool::new(true));
        (Self(Arc::clone(&flag)), move || flag.load(Ordering::Relaxed))
    }
}

impl Drop for Raised {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// Makes some syncs of `disk` hang until the result is dropped.
fn hang(disk: &SimulatedDisk, is_chosen: Syncs) -> Raised {
    let (hang, lasts) = Raised::new();
    disk.watch_syncs(move |_, caller| wait_until(|| !is_chosen(caller) || !lasts()));
    hang
}

#[test]
#[ignore = "slow"]
fn a_disk_that_hangs_is_reported_until_it_works_again() {
    let cases: [(_, Syncs); 2] = [
        ((ProblemKind::DiskSlow, Severity::Critical), |caller| caller.is_none()),
        ((ProblemKind::WritesStalled, Severity::Warning), |caller| {
            caller.is_some_and(|at| at.file().contains("table"))
        }),
    ];
    for (problem, syncs) in cases {
        let disk = SimulatedDisk::new(1);
        let options = Db::options().memtable_size(64 << 10);
        let db = Db::open_on(disk.mount(), "/db".as_ref(), &options, |_| PageCache::UNKNOWN);
        let db = &db.unwrap();

        std::thread::scope(|scope| {
            let hang = hang(&disk, syncs);
            let (_load, lasts) = Raised::new();
            let repeat = |step: Box<dyn Fn(u32) + Send>| {
                let lasts = lasts.clone();
                scope.spawn(move || {
                    for number in (0..u32::MAX).take_while(|_| lasts()) {
                        step(number);
                        std::thread::sleep(Duration::from_millis(2));
                    }
                });
            };
            let writer = db.clone();
            repeat(Box::new(move |key| writer.put(key.to_string(), [7; 900]).unwrap()));
            // A throttled writer waits by the disk's clock, which otherwise moves only with I/O.
            let clock = Arc::clone(&disk);
            repeat(Box::new(move |_| clock.advance_clock(Duration::from_millis(100))));
            appears_and_clears(db, problem, || drop(hang));
        });
    }
}

#[test]
fn a_time_that_is_ahead_of_the_clock_is_reported_until_it_is_reset() {
    let dir = tempfile::tempdir().unwrap();
    for db in [Db::temporary().unwrap(), open_replicated(dir.path())] {
        db.put("key", "").unwrap();
        // A command has run while the clock was an hour ahead.
        let floor_ms = db.store().now_ms() + 3_600_000;
        db.store().writer().unwrap().machine().time_floor().raise(floor_ms);
        appears_and_clears(&db, (ProblemKind::ClockWrong, Severity::Warning), || {
            db.reset_time().unwrap()
        });
    }
}

/// Regression: nothing was reported until the request had reached the target's time limit.
#[test]
#[ignore = "slow"]
fn a_backup_target_that_hangs_is_reported_before_its_request_fails() {
    let check = |is_replicated: bool| {
        let dir = tempfile::tempdir().unwrap();
        let volume = SimulatedDisk::new(1);
        let target = Target::on_disk(volume.clone(), "/backups".as_ref());
        let daily = Retention { every: Duration::from_secs(24 * 3600), keep: 1 };
        let options = Db::options().backups(target, daily);
        let db = if is_replicated {
            open_replicated_with(dir.path(), &options)
        } else {
            options.open(&dir).unwrap()
        };
        wait_until(|| db.statistics().unwrap().last_backup.is_some());

        let hang = hang(&volume, |_| true);
        db.put("key", "").unwrap();
        appears_and_clears(&db, (ProblemKind::BackupLate, Severity::Warning), || {
            let health = db.health().to_string();
            assert!(health.contains("/backups has not answered"), "{health}");
            drop(hang);
        });
    };
    std::thread::scope(|scope| {
        scope.spawn(|| check(true));
        check(false);
    });
}
