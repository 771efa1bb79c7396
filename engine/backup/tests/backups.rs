//! Backups, restores and pruning on simulated disks, with a fault at every operation.
//!
//! A backup consists of a *base*, which is a checkpoint of the tables, and the log after it. The
//! archived entries of one history form a *timeline*, and its *tip* records where it ends. A
//! *rival* is a store with another history that writes to the same archive.
//!
//! Two stores that get the same calls of `write` have the same entries, and so stand in for
//! replicas. `prune(ONE, false, ..)` keeps one backup, and is not a dry run.

#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use strandline_backup::{
    Archive, Archiver, Backup, Created, Embedded, Error, Point, Progress, Restore, Restored,
    Result, Retention, Source, Target, details_at,
};
use strandline_disk::simulated::{Fault, Random, Survival};
use strandline_disk::{Disk, SimulatedDisk, replace_file};
use strandline_engine::{
    Batch, Durability, Engine, EngineOptions, GroupId, Index, KeyspaceId, Range, with_reserve,
};

const DIR: &str = "/store";
const ONE: Retention = Retention { every: Duration::ZERO, keep: 1 };

fn options() -> EngineOptions {
    let mut options = EngineOptions { background: false, ..EngineOptions::default() };
    options.wal.segment_size = 256 << 10;
    options.wal.group_size_max = 16 << 10;
    options
}

fn open(disk: &Arc<SimulatedDisk>) -> Engine {
    Engine::open_on_disk(disk.clone(), Path::new(DIR), options()).unwrap()
}

fn archive(disk: &Arc<SimulatedDisk>) -> Archive {
    Target::on_disk(disk.clone(), Path::new("/backups")).archive("store-1", GroupId::FIRST)
}

fn archiver(db: &Engine, target: &Arc<SimulatedDisk>) -> Archiver {
    Archiver::new(Embedded(db.clone()), archive(target))
}

/// Writes incompressible values of 256 bytes to the keys in `keys`, in one entry.
fn write(db: &Engine, keys: impl Iterator<Item = u64>) -> u64 {
    let mut batch = Batch::new();
    for key in keys {
        let mut value = [0; 256];
        Random::new((db.applied().0 << 32) | key).fill(&mut value);
        batch.put(KeyspaceId::DEFAULT, format!("{key:06}").as_bytes(), &value).unwrap();
    }
    db.write(&batch, Durability::Disk).unwrap().0
}

fn restore_on(disk: &Arc<SimulatedDisk>, archive: &Archive, point: &Point) -> Result<Restored> {
    let restore = Restore::begin(disk.clone(), Path::new(DIR))?;
    let restored = restore.group(archive, point, options(), |_| Ok(None), &Progress::default())?;
    restore.finish(None).map(|()| restored)
}

/// Restores to a new disk, cuts the power, and returns the digest of all pairs in the store.
fn restore(archive: &Archive, point: &Point) -> Result<u64> {
    let disk = SimulatedDisk::new(7);
    let restored = restore_on(&disk, archive, point)?;
    disk.power_cut();
    let db = open(&disk);
    assert_eq!(db.applied(), restored.index);
    let Restored { backup, index, digest, .. } = restored;
    assert_eq!(digest == backup.digest(), index == backup.index());
    Ok(db.digest().unwrap())
}

/// A backup, and the digest of all pairs that its store had.
#[derive(Clone)]
struct Saved {
    backup: Backup,
    contents: u64,
}

impl Saved {
    /// Describes a backup of the present state of `db`.
    fn of(db: &Engine, created: Created) -> Saved {
        assert_eq!(created.backup.index(), db.applied());
        Saved { backup: created.backup, contents: db.digest().unwrap() }
    }

    fn name(&self) -> String {
        self.backup.name()
    }
}

fn assert_restorable(archive: &Archive, backups: &[Saved]) {
    for saved in backups {
        assert_eq!(restore(archive, &Point::Backup(saved.name())).unwrap(), saved.contents);
    }
}

/// A store and a target with three backups on two bases, and more log after them.
fn history() -> (Engine, Arc<SimulatedDisk>, Vec<Saved>) {
    let (db, target) = (open(&SimulatedDisk::new(1)), SimulatedDisk::new(2));
    let (mut archiver, mut backups) = (archiver(&db, &target), Vec::new());
    for keys in [0..40, 5..6, 0..40] {
        write(&db, keys);
        db.compact_range(KeyspaceId::DEFAULT, &Range::all()).unwrap();
        backups.push(Saved::of(&db, archiver.backup(&Progress::default()).unwrap()));
    }
    write(&db, 50..52);
    archiver.archive_log().unwrap();
    (db, target, backups)
}

/// Runs `operation` on a copy of `disk` with a fault at each step in turn, and then `check`.
fn with_each_fault<T>(
    disk: &Arc<SimulatedDisk>,
    operation: impl Fn(&Arc<SimulatedDisk>) -> Result<T>,
    check: impl Fn(&Arc<SimulatedDisk>, Result<T>),
) {
    let trial = disk.fork(0);
    let first = trial.operations();
    operation(&trial).unwrap();
    for step in first..trial.operations() {
        for fault in [Fault::Kill, Fault::PowerCut, Fault::Enospc] {
            println!("{fault:?} at operation {step}");
            let disk = disk.fork(step);
            disk.fail_at(step, fault);
            let result = operation(&disk);
            disk.restart();
            disk.clear_faults();
            check(&disk, result);
        }
    }
}

/// Returns an empty store with a backup on each of two timelines, the archiver of the older one,
/// and the path of its tip.
fn two_timelines() -> (Engine, Arc<SimulatedDisk>, Archiver, PathBuf) {
    let db = open(&SimulatedDisk::new(1));
    let target = SimulatedDisk::new(2);
    let mut scheduled = archiver(&db, &target);
    scheduled.backup(&Progress::default()).unwrap();
    let tips = Path::new("/backups/store-1/group-1/heads");
    let tip = tips.join(&target.list(tips).unwrap()[0]);

    // The name of a backup has its time in milliseconds.
    std::thread::sleep(Duration::from_millis(5));
    // The log is empty, so a second archiver starts a timeline of its own.
    archiver(&db, &target).backup(&Progress::default()).unwrap();
    (db, target, scheduled, tip)
}

#[test]
fn an_archiver_whose_backups_were_pruned_asks_for_a_new_backup() {
    let (db, target, mut scheduled, _) = two_timelines();
    archive(&target).prune(ONE, false, &Progress::default()).unwrap();
    write(&db, 0..1);
    assert!(matches!(scheduled.archive_log(), Err(Error::Gap(_))));
    assert_eq!(scheduled.times_ms(), None);
    assert!(scheduled.has_rival());
}

#[test]
fn a_corrupt_tip_does_not_hide_the_newest_log() {
    // The newest backup is on the second timeline, but the log continues on the first.
    let (db, target, mut scheduled, tip) = two_timelines();
    write(&db, 0..1);
    scheduled.archive_log().unwrap();
    target.corrupt(&tip, 20, b"!");
    let archive = archive(&target);
    assert!(matches!(restore(&archive, &Point::Latest), Err(Error::Corrupt { .. })));
    assert!(matches!(archive.prune(ONE, false, &Progress::default()), Err(Error::Corrupt { .. })));
}

type Hook<From, To> = Box<dyn Fn(&From) -> To + Send>;

/// An embedded store whose clock, details and connection to its group the test controls.
struct Controlled {
    store: Embedded,
    clock: Hook<Embedded, u64>,
    details: Hook<Engine, Option<u64>>,
    is_cut_off: Arc<AtomicBool>,
}

impl Controlled {
    fn new(db: &Engine) -> Controlled {
        Controlled {
            store: Embedded(db.clone()),
            clock: Box::new(Embedded::now_ms),
            details: Box::new(|_| None),
            is_cut_off: Arc::default(),
        }
    }

    /// Returns a store whose details are the number of its entries.
    fn counting(db: &Engine, clock: fn(&Embedded) -> u64) -> Controlled {
        let details = Box::new(|db: &Engine| Some(db.applied().0));
        Controlled { clock: Box::new(clock), details, ..Controlled::new(db) }
    }
}

impl Source for Controlled {
    fn engine(&self) -> &Engine {
        self.store.engine()
    }

    fn program(&self) -> &str {
        self.store.program()
    }

    fn committed(&self) -> Index {
        self.store.committed()
    }

    fn details(&self) -> serde_json::Value {
        (self.details)(self.engine()).into()
    }

    fn now_ms(&self) -> u64 {
        (self.clock)(&self.store)
    }

    fn confirm(&self) -> std::result::Result<(), String> {
        if self.is_cut_off.load(Ordering::Relaxed) { Err("it is cut off".into()) } else { Ok(()) }
    }
}

#[test]
fn details_that_change_after_a_backup_are_restored_too() {
    let (db, target) = (open(&SimulatedDisk::new(1)), SimulatedDisk::new(2));
    let archives = [archive(&target)];
    // The time and the details are both the number of entries.
    let source = Controlled::counting(&db, |store| store.0.applied().0);
    let mut archiver = Archiver::new(source, archive(&target));
    write(&db, 0..1);
    let name = archiver.backup(&Progress::default()).unwrap().backup.name();
    for _ in 2..=3 {
        write(&db, 0..1);
        archiver.archive_log().unwrap();
    }
    for (point, expected) in [(Point::Backup(name), 1), (Point::Time(2), 2), (Point::Latest, 3)] {
        assert_eq!(details_at(&archives, &point).unwrap(), Some(expected.into()));
    }
    let dir = Path::new("/backups/store-1/group-1/details");
    target.remove(&dir.join("0000000000003.json")).unwrap();
    assert!(matches!(details_at(&archives, &Point::Latest), Err(Error::Missing { .. })));
    assert_eq!(archives[0].verify(&Progress::default()).unwrap().problems.len(), 1);

    write(&db, 0..1);
    archiver.backup(&Progress::default()).unwrap();
    archives[0].prune(ONE, false, &Progress::default()).unwrap();
    assert_eq!(target.list(dir).unwrap().len(), 1);
    assert_eq!(details_at(&archives, &Point::Latest).unwrap(), Some(4.into()));
}

/// Regression: the segments had a later time than the tip, so the restore left them out.
#[test]
fn a_restore_to_the_archived_time_has_the_archived_entries() {
    // The clock ticks at every third reading, so each phase puts the ticks between other steps.
    for phase in 0..3 {
        let db = open(&SimulatedDisk::new(1));
        let target = SimulatedDisk::new(2);
        let archive = archive(&target);
        let readings = Arc::new(std::sync::atomic::AtomicU64::new(0));
        let clock = Arc::clone(&readings);
        let mut source = Controlled::new(&db);
        source.clock = Box::new(move |_| clock.fetch_add(1, Ordering::Relaxed) / 3);
        let mut archiver = Archiver::new(source, archive.clone());
        let backup = archiver.backup(&Progress::default()).unwrap().backup;

        let mut listed = Vec::new();
        for round in 1..=2 {
            let last = write(&db, 0..1);
            readings.store(3000 * round + phase, Ordering::Relaxed);
            archiver.archive_log().unwrap();
            let (index, time_ms) = archive.catalog().unwrap().archived_until(&backup);
            assert_eq!(index.0, last);
            listed.push((index, time_ms));
        }
        for (index, time_ms) in listed {
            let at = |ms| restore_on(&SimulatedDisk::new(3), &archive, &Point::Time(ms)).unwrap();
            assert_eq!(at(time_ms).index, index, "phase {phase}");
            assert_eq!(at(time_ms - 1).index.0, index.0 - 1, "phase {phase}");
        }
    }
}

/// Regression: a restore to a time during a backup lacked a database that was dropped after it.
#[test]
fn a_backup_has_the_details_of_its_start() {
    let (db, target) = (open(&SimulatedDisk::new(1)), SimulatedDisk::new(2));
    // The store is written to whenever the backup has read the clock.
    let source = Controlled::counting(&db, |store| write(&store.0, 0..1));
    let mut archiver = Archiver::new(source, archive(&target));
    let time_ms = archiver.backup(&Progress::default()).unwrap().backup.time_ms();
    let details = details_at(&[archive(&target)], &Point::Time(time_ms)).unwrap();
    assert_eq!(details, Some(time_ms.into()));
}

/// Regression: after `cluster recover`, the survivor appended to the log that the lost nodes had
/// archived, and no later backup could be restored.
#[test]
fn a_survivor_that_lacks_archived_entries_starts_a_new_timeline() {
    // The survivor's log may be shorter or longer, and the lost node may not have written its tip.
    for (new_entries, is_tip_written) in [(1, true), (3, true), (1, false), (3, false)] {
        let [survivor, lost] = [1, 2].map(|seed| open(&SimulatedDisk::new(seed)));
        let (target, is_cut_off) = (SimulatedDisk::new(3), Arc::new(AtomicBool::new(false)));
        let (archive, progress) = (archive(&target), Progress::default());
        let replica = Controlled { is_cut_off: is_cut_off.clone(), ..Controlled::new(&survivor) };
        let mut first = Archiver::new(replica, archive.clone());
        assert_eq!(write(&survivor, 0..40), write(&lost, 0..40));
        let backup = first.backup(&progress).unwrap().backup;
        let tips = Path::new("/backups/store-1/group-1/heads");
        let tip = tips.join(&target.list(tips).unwrap()[0]);
        let old_tip = target.visible_content(&tip).unwrap();

        // The survivor is cut off. The other node takes over, and archives two more entries. The
        // survivor's archiver must not move the tip back.
        is_cut_off.store(true, Ordering::Relaxed);
        let mut second = archiver(&lost, &target);
        second.resume().unwrap();
        for key in 0..2 {
            write(&lost, key..key + 1);
        }
        second.archive_log().unwrap();
        first.archive_log().unwrap();
        assert_eq!(archive.catalog().unwrap().archived_until(&backup).0, lost.applied());
        if !is_tip_written {
            replace_file(&*target, &tip, &old_tip).unwrap();
        }

        // The group is recovered from the survivor, which writes other entries at the same indexes.
        is_cut_off.store(false, Ordering::Relaxed);
        for key in 0..new_entries {
            write(&survivor, key + 10..key + 11);
        }
        assert!(!first.has_rival());
        assert!(matches!(first.archive_log(), Err(Error::Gap(_))));
        assert!(first.has_rival());
        let name = first.backup(&progress).unwrap().backup.name();
        assert_eq!(restore(&archive, &Point::Backup(name)).unwrap(), survivor.digest().unwrap());
        assert!(archive.verify(&progress).unwrap().problems.is_empty());
    }
}

/// Regression: a restore silently applied the survivor's entries to the lost node's tables.
#[test]
fn a_survivor_starts_a_new_timeline_if_the_entries_that_it_lacks_have_been_pruned() {
    let [survivor, lost] = [1, 2].map(|seed| open(&SimulatedDisk::new(seed)));
    let (target, progress) = (SimulatedDisk::new(3), Progress::default());
    let (archive, mut first) = (archive(&target), archiver(&survivor, &target));
    assert_eq!(write(&survivor, 0..1), write(&lost, 0..1));
    first.backup(&progress).unwrap();

    let mut second = archiver(&lost, &target);
    second.resume().unwrap();
    // This entry is large enough for a new base, so pruning deletes its segment. Only the tip then
    // shows that the timeline has it.
    write(&lost, 0..40);
    second.backup(&progress).unwrap();
    archive.prune(ONE, false, &progress).unwrap();
    assert!(target.list(Path::new("/backups/store-1/group-1/log")).unwrap().is_empty());

    for key in 50..52 {
        write(&survivor, key..key + 1);
    }
    assert!(matches!(first.archive_log(), Err(Error::Gap(_))));
    let name = first.backup(&progress).unwrap().backup.name();
    assert_eq!(restore(&archive, &Point::Backup(name)).unwrap(), survivor.digest().unwrap());
}

#[test]
fn two_replicas_share_a_timeline() {
    let replicas = [1, 2].map(|seed| open(&SimulatedDisk::new(seed)));
    let target = SimulatedDisk::new(3);
    let mut archivers = replicas.each_ref().map(|db| archiver(db, &target));
    for round in 0..6 {
        for db in &replicas {
            write(db, round..round + 2);
        }
        match &mut archivers[round as usize % 2] {
            archiver if round < 2 => drop(archiver.backup(&Progress::default()).unwrap()),
            archiver => archiver.archive_log().unwrap(),
        }
    }

    assert_eq!(target.list(Path::new("/backups/store-1/group-1/heads")).unwrap().len(), 1);
    assert!(archive(&target).verify(&Progress::default()).unwrap().problems.is_empty());
    assert_eq!(restore(&archive(&target), &Point::Latest).unwrap(), replicas[0].digest().unwrap());
}

#[test]
fn segments_of_two_histories_are_reported() {
    let [one, other] = [1, 2].map(|seed| open(&SimulatedDisk::new(seed)));
    assert_eq!(write(&one, 0..1), write(&other, 0..1));
    let target = SimulatedDisk::new(3);
    archiver(&one, &target).backup(&Progress::default()).unwrap();

    // Each store continues its own copy of the archive, and the copies are then merged.
    let copy = target.fork(4);
    for (db, target, keys) in [(&one, &target, 1..2), (&other, &copy, 2..4)] {
        let mut archiver = archiver(db, target);
        archiver.resume().unwrap();
        for key in keys {
            write(db, key..key + 1);
        }
        archiver.archive_log().unwrap();
    }
    let log = Path::new("/backups/store-1/group-1/log");
    for path in copy.list(log).unwrap().iter().map(|name| log.join(name)) {
        replace_file(&*target, &path, &copy.visible_content(&path).unwrap()).unwrap();
    }

    assert!(matches!(restore(&archive(&target), &Point::Latest), Err(Error::Corrupt { .. })));
    assert_eq!(archive(&target).verify(&Progress::default()).unwrap().problems.len(), 1);
}

#[test]
fn every_archived_index_is_restored_exactly() {
    let (db, target) = (open(&SimulatedDisk::new(1)), SimulatedDisk::new(2));
    let mut archiver = archiver(&db, &target);
    archiver.backup(&Progress::default()).unwrap();
    let mut digests = vec![(0, db.digest().unwrap())];
    for round in 1..=20 {
        digests.push((write(&db, round..round + 9), db.digest().unwrap()));
        match round % 8 {
            0 => drop(archiver.backup(&Progress::default()).unwrap()),
            2 | 4 => archiver.archive_log().unwrap(),
            _ => db.flush().unwrap(),
        }
    }
    let archive = archive(&target);
    for (index, digest) in digests {
        assert_eq!(restore(&archive, &Point::Index(index)).unwrap(), digest, "index {index}");
    }
    assert_eq!(restore(&archive, &Point::Latest).unwrap(), db.digest().unwrap());
    assert!(matches!(restore(&archive, &Point::Index(21)), Err(Error::NoBackup(_))));
    assert!(matches!(restore(&archive, &Point::Time(1)), Err(Error::NoBackup(_))));
    assert!(matches!(restore(&archive, &Point::Time(u64::MAX / 2)), Err(Error::NoBackup(_))));
}

#[test]
fn a_small_change_uploads_little_even_after_every_table_was_rewritten() {
    let (db, target) = (open(&SimulatedDisk::new(1)), SimulatedDisk::new(2));
    for round in 0..20 {
        write(&db, round * 100..round * 100 + 100);
    }
    let mut archiver = archiver(&db, &target);
    let full = archiver.backup(&Progress::default()).unwrap().uploaded_bytes;
    write(&db, (0..2000).step_by(100));
    db.compact_range(KeyspaceId::DEFAULT, &Range::all()).unwrap();
    let next = archiver.backup(&Progress::default()).unwrap();
    assert!(next.uploaded_bytes < full / 50, "{} of {full}", next.uploaded_bytes);
    assert_restorable(&archive(&target), &[Saved::of(&db, next)]);
}

#[test]
fn the_log_is_kept_until_it_is_archived() {
    let (db, target) = (open(&SimulatedDisk::new(1)), SimulatedDisk::new(2));
    let mut archiver = archiver(&db, &target);
    write(&db, 0..1);
    archiver.backup(&Progress::default()).unwrap();
    let churn = || {
        for _ in 0..30 {
            db.flush().unwrap();
            write(&db, 0..100);
        }
    };
    churn();
    archiver.archive_log().unwrap();
    assert_eq!(restore(&archive(&target), &Point::Latest).unwrap(), db.digest().unwrap());

    // Without an archiver, the log is trimmed past the archive's end, which leaves a gap.
    drop(archiver);
    churn();
    let mut archiver = self::archiver(&db, &target);
    archiver.resume().unwrap();
    assert!(matches!(archiver.archive_log(), Err(Error::Gap(_))));
    archiver.backup(&Progress::default()).unwrap();
    assert_eq!(restore(&archive(&target), &Point::Latest).unwrap(), db.digest().unwrap());
}

#[test]
fn only_the_same_history_continues_a_timeline() {
    let (db, target, _) = history();
    let mut same = archiver(&db, &target);
    same.resume().unwrap();
    assert!(same.times_ms().is_some());

    let other = open(&SimulatedDisk::new(3));
    for key in 0..9 {
        write(&other, key..key + 1);
    }
    let mut other = archiver(&other, &target);
    other.resume().unwrap();
    assert!(other.times_ms().is_none());
}

#[test]
#[ignore = "slow"]
fn an_interrupted_backup_leaves_the_earlier_ones_restorable() {
    let (db, target, backups) = history();
    write(&db, 100..140);
    let backup = |target: &Arc<SimulatedDisk>| archiver(&db, target).backup(&Progress::default());
    with_each_fault(&target, backup, |target, result| {
        // The next backup may adopt objects that were never synced.
        let next = backup(target).unwrap();
        target.power_cut();
        let archive = archive(target);
        assert!(archive.verify(&Progress::default()).unwrap().problems.is_empty());
        assert_restorable(&archive, &backups);
        assert_restorable(&archive, &[Saved::of(&db, result.unwrap_or(next))]);
    });
}

/// A writer syncs the name of a directory only while that is empty, and the names of the chunks
/// only once. A killed writer may have left either unsynced.
#[test]
#[ignore = "slow"]
fn a_backup_survives_a_power_cut_whatever_the_first_writer_has_left_unsynced() {
    for has_windows_rules in [false, true] {
        let db = open(&SimulatedDisk::new(1));
        let target = SimulatedDisk::new(2);
        target.set_windows_rules(has_windows_rules);
        target.set_survival(Survival::NOTHING);
        let backup = |target: &Arc<_>| archiver(&db, target).backup(&Progress::default());

        // The first backup creates most directories, and the second that of the log.
        for keys in [0..40, 5..6] {
            write(&db, keys);
            with_each_fault(&target, backup, |target, _| {
                let next = Saved::of(&db, backup(target).unwrap());
                target.power_cut();
                assert_restorable(&archive(target), &[next]);
                assert_eq!(
                    restore(&archive(target), &Point::Latest).unwrap(),
                    db.digest().unwrap()
                );
            });
            backup(&target).unwrap();
        }
    }
}

#[test]
fn the_chunks_of_a_backup_share_one_sync_of_their_directory() {
    let db = open(&SimulatedDisk::new(1));
    let target = SimulatedDisk::new(2);
    for key in 0..3 {
        write(&db, key..key + 1);
        db.flush().unwrap();
    }
    let created = archiver(&db, &target).backup(&Progress::default()).unwrap();

    // The others are for the log, the manifest, and the tip before and after that.
    assert!(target.list(Path::new("/backups/store-1/group-1/chunks")).unwrap().len() > 1);
    assert_eq!(target.counters().directory_syncs, 5);
    target.set_survival(Survival::NOTHING);
    target.power_cut();
    assert_restorable(&archive(&target), &[Saved::of(&db, created)]);
}

#[test]
fn interrupted_pruning_leaves_every_listed_backup_restorable() {
    let (db, target, backups) = history();
    let prune =
        |target: &Arc<SimulatedDisk>| archive(target).prune(ONE, false, &Progress::default());
    with_each_fault(&target, prune, |target, _| {
        target.power_cut();
        let archive = archive(target);
        let saved = |listed: &Backup| backups.iter().find(|saved| saved.name() == listed.name());
        for listed in archive.catalog().unwrap().backups {
            assert_restorable(&archive, &[saved(&listed).unwrap().clone()]);
        }
        assert_eq!(restore(&archive, &Point::Latest).unwrap(), db.digest().unwrap());
    });
    let files = target.files().len();
    let planned = archive(&target).prune(ONE, true, &Progress::default()).unwrap();
    assert_eq!(planned.expired, [backups[0].name(), backups[1].name()]);
    assert_eq!(target.files().len(), files);
    prune(&target).unwrap();
    assert!(planned.objects > planned.expired.len());
    assert_eq!(prune(&target).unwrap().objects, 0);
}

#[test]
#[ignore = "slow"]
fn an_interrupted_restore_is_never_opened_and_can_be_repeated() {
    let (db, target, _) = history();
    let (archive, digest) = (archive(&target), db.digest().unwrap());
    let restore = |disk: &Arc<SimulatedDisk>| restore_on(disk, &archive, &Point::Latest);
    with_each_fault(&SimulatedDisk::new(4), restore, |disk, result| {
        let is_marked = Engine::refuse_incomplete_restore(&**disk, Path::new(DIR)).is_err();
        assert!(!is_marked || result.is_err());
        if is_marked || disk.list(Path::new(DIR)).unwrap_or_default().is_empty() {
            restore(disk).unwrap();
        }
        assert_eq!(open(disk).digest().unwrap(), digest);
    });
}

#[test]
fn a_restore_needs_an_empty_directory_and_enough_space() {
    let (_db, target, _) = history();
    let disk = SimulatedDisk::new(5);
    disk.set_capacity(Some(16 << 10));
    let restore = || restore_on(&disk, &archive(&target), &Point::Latest);
    assert!(matches!(restore(), Err(Error::DiskFull { .. })));
    disk.set_capacity(None);
    restore().unwrap();
    assert!(matches!(restore(), Err(Error::NotEmpty { .. })));
}

#[test]
fn damage_to_any_object_is_detected_and_never_restored() {
    let (db, target, backups) = history();
    let objects = target.files().into_iter().map(|file| file.path);
    for path in objects.filter(|path| target.exists(path).unwrap()) {
        let len = target.visible_content(&path).unwrap().len() as u64;
        for offset in [Some(0), Some(len / 2), Some(len - 1), None] {
            let damaged = target.fork(1);
            match offset {
                Some(offset) => damaged.flip_bit(&path, offset * 8),
                // Deleting a manifest is how a backup expires.
                None if path.parent().unwrap().ends_with("backups") => continue,
                None => damaged.remove(&path).unwrap(),
            }
            let archive = archive(&damaged);
            let problems = archive.verify(&Progress::default()).unwrap().problems;
            assert!(!problems.is_empty(), "{path:?} at {offset:?}");
            let points = backups.iter().map(|one| (Point::Backup(one.name()), one.contents));
            for (point, digest) in points.chain([(Point::Latest, db.digest().unwrap())]) {
                match restore(&archive, &point) {
                    Ok(found) => assert_eq!(found, digest),
                    Err(error) => assert!(error.is_damage(), "{error}"),
                }
            }
        }
    }
}

#[test]
fn a_deleted_object_is_noticed_and_the_next_backup_does_without_it() {
    for dir in ["chunks", "log"] {
        let db = open(&SimulatedDisk::new(1));
        let target = SimulatedDisk::new(2);
        let mut archiver = archiver(&db, &target);
        write(&db, 0..40);
        archiver.backup(&Progress::default()).unwrap();
        write(&db, 40..41);
        archiver.archive_log().unwrap();
        archiver.check_objects().unwrap();

        let dir = Path::new("/backups/store-1/group-1").join(dir);
        target.remove(&dir.join(&target.list(&dir).unwrap()[0])).unwrap();
        assert!(archiver.check_objects().unwrap_err().is_damage());

        // The name of a backup has its time in milliseconds.
        std::thread::sleep(Duration::from_millis(5));
        archiver.backup(&Progress::default()).unwrap();
        archiver.check_objects().unwrap();
        assert_eq!(restore(&archive(&target), &Point::Latest).unwrap(), db.digest().unwrap());
    }
}

/// Regression: the archiver started another timeline, which lacked the entries before its base.
#[test]
fn the_log_of_a_new_store_that_has_crashed_continues_its_empty_backup() {
    let (db, target) = (open(&SimulatedDisk::new(1)), SimulatedDisk::new(2));
    archiver(&db, &target).backup(&Progress::default()).unwrap();
    let (index, digest) = (write(&db, 0..1), db.digest().unwrap());
    write(&db, 0..1);

    archiver(&db, &target).backup(&Progress::default()).unwrap();
    assert_eq!(restore(&archive(&target), &Point::Index(index)).unwrap(), digest);
}

/// Regression: pruning kept a number of backups, so extra ones deleted the history.
#[test]
fn extra_backups_are_thinned_out_and_every_moment_stays_restorable() {
    // An object of the first backup may go missing before the fourth is taken.
    for lost in [None, Some("chunks"), Some("log")] {
        let db = open(&SimulatedDisk::new(1));
        let target = SimulatedDisk::new(2);
        let archive = archive(&target);
        let progress = Progress::default();
        let retention = Retention { every: Duration::from_secs(3600), keep: 2 };
        let mut archiver = archiver(&db, &target);

        let mut states = Vec::new();
        for round in 0..8 {
            if let Some(dir) = lost.filter(|_| round == 3) {
                let dir = Path::new("/backups/store-1/group-1").join(dir);
                for name in target.list(&dir).unwrap() {
                    target.remove(&dir.join(name)).unwrap();
                }
                states.clear();
            }
            states.push((write(&db, 0..40), db.digest().unwrap()));
            archiver.backup(&progress).unwrap();
            let pruned = archive.prune(retention, false, &progress).unwrap();
            assert_eq!(pruned.extra, pruned.expired.len());
        }

        assert!(lost.is_some() || archive.catalog().unwrap().backups.len() == 3);
        for (index, digest) in states {
            assert_eq!(restore(&archive, &Point::Index(index)).unwrap(), digest, "{lost:?}");
        }
    }
}

/// Regression: thinning deleted a backup whose manifest was the only record of new details.
#[test]
fn a_backup_with_new_details_is_not_extra() {
    let (db, target) = (open(&SimulatedDisk::new(1)), SimulatedDisk::new(2));
    let archives = [archive(&target)];
    let progress = Progress::default();
    // The time is the number of entries, and the details change with the third one.
    let mut source = Controlled::counting(&db, |store| store.0.applied().0);
    source.details = Box::new(|db| Some(u64::from(db.applied().0 >= 3)));
    let mut archiver = Archiver::new(source, archive(&target));
    for _ in 1..=6 {
        write(&db, 0..1);
        archiver.backup(&progress).unwrap();
    }

    let retention = Retention { every: Duration::from_secs(3600), keep: 1 };
    let pruned = archives[0].prune(retention, false, &progress).unwrap();
    for (time_ms, expected) in [(2, 0), (3, 1), (5, 1)] {
        assert_eq!(details_at(&archives, &Point::Time(time_ms)).unwrap(), Some(expected.into()));
    }
    assert_eq!(pruned.extra, 3);
}

#[test]
fn pruning_waits_for_the_lease_of_a_restore() {
    let (_db, target, _) = history();
    let (archive, progress) = (archive(&target), Progress::default());
    let restore = Restore::begin(SimulatedDisk::new(6), Path::new(DIR)).unwrap();
    let prune_meanwhile = |_: &Backup| {
        assert!(matches!(archive.prune(ONE, false, &progress), Err(Error::Busy { .. })));
        Ok(None)
    };
    restore.group(&archive, &Point::Latest, options(), prune_meanwhile, &progress).unwrap();
    assert_eq!(archive.prune(ONE, false, &progress).unwrap().kept, 1);
}

/// Regression: a backup from a clock that was ahead stayed the newest, and a restore to a later
/// time stopped at the first entry of that period.
#[test]
fn a_clock_that_was_wrong_for_a_moment_misleads_neither_restores_nor_pruning() {
    const START: u64 = 1_000_000_000;
    for wrong_ms in [2 * START, 1000] {
        let db = open(&SimulatedDisk::new(1));
        let target = SimulatedDisk::new(2);
        let archives = [archive(&target)];
        let archive = &archives[0];
        let mut digests = Vec::new();
        for (time_ms, is_backup) in [
            (START, true),
            (START + 10_000, false),
            (wrong_ms, true),
            (START + 30_000, false),
            (START + 40_000, true),
            (START + 50_000, false),
        ] {
            let mut source = Controlled::new(&db);
            source.clock = Box::new(move |_| time_ms);
            source.details = Box::new(move |_| Some(time_ms));
            let mut archiver = Archiver::new(source, archive.clone());
            archiver.resume().unwrap();
            write(&db, 0..1);
            digests.push(db.digest().unwrap());
            if is_backup {
                archiver.backup(&Progress::default()).unwrap();
            }
            archiver.archive_log().unwrap();
            assert_eq!(details_at(&archives, &Point::Latest).unwrap(), Some(time_ms.into()));
        }

        // The clock was wrong around 20 s, and the log ends before 60 s, so both times are refused.
        let at = |offset_ms| restore(archive, &Point::Time(START + offset_ms)).ok();
        let expected = [Some(digests[0]), None, Some(digests[3]), Some(digests[5]), None];
        assert_eq!([5000, 20_000, 35_000, 50_000, 60_000].map(at), expected, "{wrong_ms}");

        archive.prune(ONE, false, &Progress::default()).unwrap();
        let kept: Vec<_> = archive.catalog().unwrap().backups.iter().map(Backup::time_ms).collect();
        // Pruning also keeps the recent backup from before the jump, but not the misdated one.
        assert_eq!(kept, [START, START + 40_000]);
        assert_eq!(restore(archive, &Point::Latest).unwrap(), digests[5]);
    }
}

#[test]
fn an_archive_without_a_backup_passes_no_check() {
    let (db, target, backups) = history();
    for backup in backups {
        let path = format!("/backups/store-1/group-1/backups/{}.json", backup.name());
        target.remove(Path::new(&path)).unwrap();
    }

    let problems = archive(&target).verify(&Progress::default()).unwrap().problems;
    assert!(matches!(problems[..], [Error::NoBackup(_)]), "{problems:?}");
    assert!(matches!(archiver(&db, &target).check_objects(), Err(Error::NoBackup(_))));
}

/// Returns the path of a backup's manifest.
fn manifest_of(backup: &Backup) -> PathBuf {
    format!("/backups/store-1/group-1/backups/{}.json", backup.name()).into()
}

/// Regression: the chunks of a backup that the target did not show yet were deleted.
#[test]
fn pruning_keeps_the_objects_of_a_backup_that_is_not_visible_yet() {
    // The tip that names the backup may lag too, and there may be no earlier backup.
    for (count, does_tip_lag) in [(1, false), (1, true), (3, false), (3, true)] {
        let (db, target) = (open(&SimulatedDisk::new(1)), SimulatedDisk::new(2));
        let (archive, progress) = (archive(&target), Progress::default());
        let mut archiver = archiver(&db, &target);
        let mut before = target.fork(3);
        for _ in 0..count {
            before = target.fork(3);
            write(&db, 0..40);
            archiver.backup(&progress).unwrap();
        }

        let newest = archive.catalog().unwrap().backups.pop().unwrap();
        let tips = Path::new("/backups/store-1/group-1/heads");
        let mut lagging = vec![manifest_of(&newest)];
        lagging.extend(does_tip_lag.then(|| tips.join(&target.list(tips).unwrap()[0])));
        let written = target.fork(4);
        let show = |from: &SimulatedDisk| {
            for path in &lagging {
                if from.exists(path).unwrap() {
                    replace_file(&*target, path, &from.visible_content(path).unwrap()).unwrap();
                } else {
                    target.remove(path).unwrap();
                }
            }
        };

        show(&before);
        for _ in 0..2 {
            assert_eq!(archive.prune(ONE, false, &progress).is_ok(), does_tip_lag);
        }
        show(&written);
        assert_restorable(&archive, &[Saved { backup: newest, contents: db.digest().unwrap() }]);
    }
}

#[test]
fn an_orphan_is_deleted_once_the_backups_of_its_time_have_expired() {
    let (db, target, _) = history();
    let orphan = Path::new("/backups/store-1/group-1/chunks/orphan");
    replace_file(&*target, orphan, b"").unwrap();
    let two = Retention::only_newest(2);

    for is_kept in [true, true, false] {
        archive(&target).prune(two, false, &Progress::default()).unwrap();
        assert_eq!(target.exists(orphan).unwrap(), is_kept);
        write(&db, 0..1);
        archiver(&db, &target).backup(&Progress::default()).unwrap();
    }
    assert!(target.list(Path::new("/backups/store-1/group-1/orphans")).unwrap().is_empty());
}

/// Regression: the restore returned an older state, and verification found nothing.
#[test]
fn the_loss_of_the_newest_manifest_is_reported_until_the_next_backup() {
    for is_new_timeline in [false, true] {
        let (db, target, _) = history();
        let (archive, progress) = (archive(&target), Progress::default());
        for _ in 0..if is_new_timeline { 30 } else { 1 } {
            db.flush().unwrap();
            write(&db, 0..100);
        }
        let lost = archiver(&db, &target).backup(&progress).unwrap().backup;
        target.remove(&manifest_of(&lost)).unwrap();

        let problems = archive.verify(&progress).unwrap().problems;
        assert!(matches!(&problems[..], [Error::Missing { url }] if url.contains(&lost.name())));
        // On the same timeline, the log still leads to the latest state.
        match restore(&archive, &Point::Latest) {
            Ok(digest) => assert_eq!((digest, is_new_timeline), (db.digest().unwrap(), false)),
            Err(error) => assert!(is_new_timeline && error.is_damage(), "{error}"),
        }

        write(&db, 0..1);
        archiver(&db, &target).backup(&progress).unwrap();
        assert!(archive.verify(&progress).unwrap().problems.is_empty());
        assert_eq!(restore(&archive, &Point::Latest).unwrap(), db.digest().unwrap());
    }
}

/// Regression: the files of macOS counted as corrupt manifests and tips, and stopped all pruning.
#[test]
fn files_that_a_system_adds_to_the_target_are_ignored() {
    let (db, target, _) = history();
    let objects = target.files().into_iter().map(|file| file.path);
    for object in objects.filter(|path| target.exists(path).unwrap()).collect::<Vec<_>>() {
        for path in object.ancestors().filter(|path| path.starts_with("/backups/store-1")) {
            let companion = format!("._{}", path.file_name().unwrap().display());
            for name in [&*companion, ".DS_Store", "Thumbs.db", "Desktop.ini"] {
                replace_file(&*target, &path.with_file_name(name), b"metadata").unwrap();
            }
        }
    }

    let (archive, progress) = (archive(&target), Progress::default());
    assert!(archive.verify(&progress).unwrap().problems.is_empty());
    write(&db, 0..1);
    archiver(&db, &target).backup(&progress).unwrap();
    assert_eq!(archive.prune(ONE, false, &progress).unwrap().kept, 1);
    assert_eq!(restore(&archive, &Point::Latest).unwrap(), db.digest().unwrap());
}

/// The cost of a backup, and the proof that its digest gives.
mod digests {
    use strandline_engine::{Changes, Entry, EntryHeader, EntryKind, StateMachine};

    use super::*;

    fn fill(db: &Engine, keys: u64) {
        for first in (0..keys).step_by(500) {
            write(db, first..first + 500);
        }
    }

    /// Returns the bytes that a backup after 100 puts reads from the store and from the target, and
    /// its operations on the target. `earlier` backups with the same change come before it.
    fn cost_of_backup(keys: u64, earlier: u64) -> [u64; 3] {
        let (disk, target) = (SimulatedDisk::new(1), SimulatedDisk::new(2));
        let db = open(&disk);
        fill(&db, keys);
        archiver(&db, &target).backup(&Progress::default()).unwrap();

        let change = |db: &Engine| {
            for number in 0..100 {
                db.put(KeyspaceId::DEFAULT, format!("{:06}", number * 37).as_bytes(), b"").unwrap();
            }
        };
        for _ in 0..earlier {
            change(&db);
            archiver(&db, &target).backup(&Progress::default()).unwrap();
        }
        change(&db);
        // The block cache would hide reads.
        drop(db);
        let db = open(&disk);

        let count = || {
            let target = target.counters();
            [disk.counters().bytes_read, target.bytes_read, target.operations]
        };
        let before = count();
        let created = archiver(&db, &target).backup(&Progress::default()).unwrap();
        let after = count();
        assert_restorable(&archive(&target), &[Saved::of(&db, created)]);
        [0, 1, 2].map(|at| after[at] - before[at])
    }

    /// Regression: every backup read all data for its digest, and the manifests of all others.
    #[test]
    fn a_backup_costs_the_same_in_a_large_store_and_after_many_backups() {
        let [store, target, operations] = cost_of_backup(4000, 0);
        let large = cost_of_backup(40_000, 0);
        assert!(large[0] <= 2 * store && large[0] < 40_000 * 256 / 8, "{large:?}, {store}");
        assert!(large[1] <= 2 * target, "{large:?}, {target}");
        assert_eq!(large[2], operations);
        assert!(cost_of_backup(4000, 8)[2] <= operations);
    }

    /// Executes the commands `p`, `d` and `r`, which put, delete or delete a prefix. It skips the
    /// command that it holds, as a faulty or a later version might.
    struct Skipping(&'static str);

    impl StateMachine for Skipping {
        fn apply(
            &mut self,
            entry: &Entry<'_>,
            changes: &mut Changes<'_>,
        ) -> strandline_engine::Result<()> {
            match entry.command {
                command if command == self.0.as_bytes() => Ok(()),
                [b'p', key @ ..] => changes.put(KeyspaceId::DEFAULT, &key[..6], b"new"),
                [b'd', key @ ..] => changes.delete(KeyspaceId::DEFAULT, key),
                command => changes.delete_range(KeyspaceId::DEFAULT, &Range::prefix(&command[1..])),
            }
        }
    }

    #[test]
    fn a_replay_that_gives_other_data_is_refused_whichever_backup_it_precedes() {
        // The change may be in the memtable or in a table when it is backed up.
        for is_flushed in [false, true] {
            let (disk, target) = (SimulatedDisk::new(1), SimulatedDisk::new(2));
            let db = Engine::open_with(disk, Path::new(DIR), options(), Box::new(Skipping("")));
            let db = db.unwrap();
            let mut archiver = archiver(&db, &target);
            write(&db, 0..100);
            archiver.backup(&Progress::default()).unwrap();

            let commands = ["p000001", "p000500", "d000002", "r00003", "p000001 again"];
            for command in commands {
                let header = EntryHeader::of_kind(EntryKind::COMMAND).encode();
                let entry = [&header[..], command.as_bytes()].concat();
                db.wait(db.append(&[&entry], Durability::Disk).unwrap()).unwrap();
                if is_flushed {
                    db.flush().unwrap();
                }
                archiver.backup(&Progress::default()).unwrap();
            }
            archive(&target).prune(ONE, false, &Progress::default()).unwrap();

            for skipped in commands {
                let restore = Restore::begin(SimulatedDisk::new(3), Path::new(DIR)).unwrap();
                let machine = |_: &Backup| Ok(Some(Box::new(Skipping(skipped)) as _));
                let progress = Progress::default();
                match restore.group(
                    &archive(&target),
                    &Point::Latest,
                    options(),
                    machine,
                    &progress,
                ) {
                    // Skipping a write that changes nothing gives the same data.
                    Ok(_) => assert!(skipped.ends_with("again"), "{skipped}"),
                    Err(Error::DigestMismatch { .. }) => assert!(!skipped.ends_with("again")),
                    Err(error) => panic!("{error}"),
                }
            }
        }
    }

    /// Executes commands like [`Skipping`], and then puts one more pair.
    struct Adding(&'static str, &'static str);

    impl StateMachine for Adding {
        fn apply(
            &mut self,
            entry: &Entry<'_>,
            changes: &mut Changes<'_>,
        ) -> strandline_engine::Result<()> {
            Skipping("").apply(entry, changes)?;
            if entry.command != b"p000050" {
                return Ok(());
            }
            changes.put(KeyspaceId::DEFAULT, self.0.as_bytes(), self.1.as_bytes())
        }
    }

    /// Regression: a restore read only the keys that the original had written.
    #[test]
    fn a_replay_that_changes_another_key_is_refused() {
        let target = SimulatedDisk::new(2);
        let machine = Box::new(Skipping(""));
        let db = Engine::open_with(SimulatedDisk::new(1), Path::new(DIR), options(), machine);
        let db = db.unwrap();
        let mut archiver = archiver(&db, &target);
        write(&db, 0..100);
        db.put(KeyspaceId::DEFAULT, b"old", b"same").unwrap();
        archiver.backup(&Progress::default()).unwrap();

        for commands in [&["p000010", "p000050", "p000090", "r00002"][..], &["p000060"]] {
            for command in commands {
                let header = EntryHeader::of_kind(EntryKind::COMMAND).encode();
                let entry = [&header[..], command.as_bytes()].concat();
                db.wait(db.append(&[&entry], Durability::Disk).unwrap()).unwrap();
            }
            archiver.backup(&Progress::default()).unwrap();
        }

        // The extra key sorts before, among or after the listed ones, and may be in the base.
        for (key, value, is_harmless) in [
            ("", "extra", false),
            ("000030", "extra", false),
            ("000050 ", "", false),
            ("z", "extra", false),
            ("old", "other", false),
            ("old", "same", true),
            ("000025", "deleted with its range", true),
        ] {
            let restore = Restore::begin(SimulatedDisk::new(3), Path::new(DIR)).unwrap();
            let machine = |_: &Backup| Ok(Some(Box::new(Adding(key, value)) as _));
            let progress = Progress::default();
            match restore.group(&archive(&target), &Point::Latest, options(), machine, &progress) {
                Ok(_) => assert!(is_harmless, "{key}"),
                Err(Error::DigestMismatch { .. }) => assert!(!is_harmless, "{key}"),
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// The restore sees such a deletion, although no list has its key.
    #[test]
    fn a_deletion_that_compaction_has_dropped_is_restored() {
        let db = open(&SimulatedDisk::new(1));
        let target = SimulatedDisk::new(2);
        let mut archiver = archiver(&db, &target);
        write(&db, 0..100);
        archiver.backup(&Progress::default()).unwrap();

        write(&db, 200..201);
        for key in ["000007", "000200"] {
            db.delete(KeyspaceId::DEFAULT, key.as_bytes()).unwrap();
        }
        db.compact_range(KeyspaceId::DEFAULT, &Range::all()).unwrap();
        let created = archiver.backup(&Progress::default()).unwrap();
        assert_restorable(&archive(&target), &[Saved::of(&db, created)]);
    }

    #[test]
    fn a_backup_does_not_inherit_a_list_of_keys_that_is_lost() {
        let (db, target) = (open(&SimulatedDisk::new(1)), SimulatedDisk::new(2));
        let mut archiver = archiver(&db, &target);
        let dir = Path::new("/backups/store-1/group-1/chunks");
        write(&db, 0..100);
        archiver.backup(&Progress::default()).unwrap();
        let of_base = target.list(dir).unwrap();

        write(&db, 0..1);
        archiver.backup(&Progress::default()).unwrap();
        let list = target.list(dir).unwrap().into_iter().find(|name| !of_base.contains(name));
        target.remove(&dir.join(list.unwrap())).unwrap();
        assert!(archiver.check_objects().unwrap_err().is_damage());

        write(&db, 1..2);
        let next = archiver.backup(&Progress::default()).unwrap();
        assert_restorable(&archive(&target), &[Saved::of(&db, next)]);
    }

    #[test]
    #[ignore = "slow"]
    fn the_manifest_stays_small_however_many_backups_share_a_base() {
        let (db, target) = (open(&SimulatedDisk::new(1)), SimulatedDisk::new(2));
        let mut archiver = archiver(&db, &target);
        fill(&db, 4000);
        let mut lens = Vec::new();
        for key in 0..260 {
            write(&db, key..key + 1);
            let backup = archiver.backup(&Progress::default()).unwrap().backup;
            lens.push(target.visible_content(&manifest_of(&backup)).unwrap().len());
        }
        assert!(lens[259] < lens[10], "{lens:?}");
        assert_eq!(restore(&archive(&target), &Point::Latest).unwrap(), db.digest().unwrap());
    }

    /// Its table is flushed but not compacted, so that every build can read it.
    #[test]
    #[ignore = "writes into the repository"]
    fn write_missing_archive_of_version_2() {
        let kept = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/v2/archive");
        if kept.exists() {
            return;
        }

        let (db, target) = (open(&SimulatedDisk::new(1)), SimulatedDisk::new(2));
        let mut archiver = archiver(&db, &target);
        write(&db, 0..40);
        archiver.backup(&Progress::default()).unwrap();
        write(&db, 5..7);
        let mut batch = Batch::new();
        batch.delete(KeyspaceId::DEFAULT, b"000009").unwrap();
        db.write(&batch, Durability::Disk).unwrap();
        archiver.backup(&Progress::default()).unwrap();

        for file in target.files() {
            let Ok(name) = file.path.strip_prefix("/backups/store-1/group-1") else { continue };
            std::fs::create_dir_all(kept.join(name).parent().unwrap()).unwrap();
            std::fs::write(kept.join(name), target.visible_content(&file.path).unwrap()).unwrap();
        }
        println!("the digest of its pairs is {:#x}", db.digest().unwrap());
    }

    /// The kept archive has a base and checks with both kinds of probe. It is never changed.
    #[test]
    fn an_archive_of_version_2_is_restored() {
        let kept = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/v2/archive");
        let target = SimulatedDisk::new(2);
        for dir in kept.read_dir().unwrap().map(|dir| dir.unwrap()) {
            let to = Path::new("/backups/store-1/group-1").join(dir.file_name());
            target.create_dir_all(&to).unwrap();
            for file in dir.path().read_dir().unwrap().map(|file| file.unwrap()) {
                let bytes = std::fs::read(file.path()).unwrap();
                replace_file(&*target, &to.join(file.file_name()), &bytes).unwrap();
            }
        }

        assert!(archive(&target).verify(&Progress::default()).unwrap().problems.is_empty());
        assert_eq!(restore(&archive(&target), &Point::Latest).unwrap(), 0x65c1_19f8_8941_7710);
    }
}

/// Stores that record their backups in their directories. A fork of a disk is like the clone of a
/// virtual machine: nothing in it shows that it is a copy.
mod owners {
    use super::*;

    struct Store {
        disk: Arc<SimulatedDisk>,
        db: Engine,
    }

    impl Store {
        fn on(disk: Arc<SimulatedDisk>) -> Store {
            Store { db: open(&disk), disk }
        }

        /// Returns a store with one backup in `target`.
        fn backed_up(target: &Arc<SimulatedDisk>) -> Store {
            let store = Store::on(SimulatedDisk::new(1));
            write(&store.db, 0..40);
            store.back_up(target).unwrap();
            store
        }

        fn fork(&self) -> Store {
            let disk = self.disk.fork(9);
            disk.restart();
            Store::on(disk)
        }

        fn archiver(&self, target: &Arc<SimulatedDisk>) -> Result<Archiver> {
            let (disk, dir) = (self.disk.clone(), Path::new(DIR));
            let archive = target_on(target).archive_of(disk, dir, None, GroupId::FIRST)?;
            Ok(Archiver::new(Embedded(self.db.clone()), archive))
        }

        /// Takes a backup and deletes all earlier ones.
        fn back_up(&self, target: &Arc<SimulatedDisk>) -> Result<Archiver> {
            let mut archiver = self.archiver(target)?;
            archiver.backup(&Progress::default())?;
            archiver.archive().prune(ONE, false, &Progress::default())?;
            Ok(archiver)
        }

        /// Writes until the log no longer has the archived entries.
        fn churn(&self, first_key: u64) {
            for _ in 0..30 {
                self.db.flush().unwrap();
                write(&self.db, first_key..first_key + 100);
            }
        }

        fn assert_is_latest_in(&self, archive: &Archive) {
            assert_eq!(restore(archive, &Point::Latest).unwrap(), self.db.digest().unwrap());
        }
    }

    fn target_on(disk: &Arc<SimulatedDisk>) -> Target {
        Target::on_disk(disk.clone(), Path::new("/backups"))
    }

    /// Regression: the clone became the latest backup of the original, and pruned the others.
    #[test]
    fn a_clone_that_has_diverged_gets_an_archive_of_its_own() {
        let divergences: [fn(&Store, u64); 3] = [
            |store, key| _ = write(&store.db, key..key + 1),
            Store::churn,
            // The last entries of the two logs are equal.
            |store, key| _ = [key..key + 1, 0..1].map(|keys| write(&store.db, keys)),
        ];
        for diverge in divergences {
            let target = SimulatedDisk::new(2);
            let original = Store::backed_up(&target);
            let clone = original.fork();
            diverge(&original, 100);
            let first = original.back_up(&target).unwrap();

            diverge(&clone, 200);
            let pruned =
                clone.archiver(&target).unwrap().archive().prune(ONE, false, &Progress::default());
            assert!(matches!(pruned, Err(Error::OtherHistory { .. })));
            let second = clone.back_up(&target).unwrap();

            original.assert_is_latest_in(first.archive());
            clone.assert_is_latest_in(second.archive());
            assert!(matches!(target_on(&target).only_store(), Err(Error::InvalidInput(_))));
        }
    }

    #[test]
    fn a_running_archiver_leaves_the_archive_that_a_clone_has_written() {
        for is_new_timeline in [false, true] {
            let target = SimulatedDisk::new(2);
            let original = Store::backed_up(&target);
            let mut running = original.back_up(&target).unwrap();
            let clone = original.fork();
            if is_new_timeline {
                clone.churn(200);
            }
            write(&clone.db, 200..201);
            let mut other = clone.archiver(&target).unwrap();
            other.backup(&Progress::default()).unwrap();

            write(&original.db, 100..101);
            assert!(matches!(running.archive_log(), Err(Error::Gap(_))));
            running.backup(&Progress::default()).unwrap();
            original.assert_is_latest_in(running.archive());
            clone.assert_is_latest_in(other.archive());
        }
    }

    #[test]
    fn a_store_without_a_record_continues_its_archive_unless_it_lacks_entries() {
        let target = SimulatedDisk::new(2);
        let original = Store::backed_up(&target);
        let forget = |store: &Store| store.disk.remove(Path::new("/store/BACKUP-HISTORY")).unwrap();
        let clone = original.fork();

        forget(&original);
        original.churn(100);
        original.back_up(&target).unwrap();
        original.assert_is_latest_in(&target_on(&target).only_store().unwrap()[0]);

        forget(&clone);
        clone.back_up(&target).unwrap();
        assert_eq!(target_on(&target).stores().unwrap().len(), 2);
    }

    #[test]
    #[ignore = "slow"]
    fn a_store_keeps_its_archive_after_a_fault_in_either_disk() {
        let target = SimulatedDisk::new(2);
        let store = Store::backed_up(&target);
        write(&store.db, 50..51);
        let check = |store: &Store, target: &Arc<SimulatedDisk>| {
            store.archiver(target).unwrap().backup(&Progress::default()).unwrap();
            store.assert_is_latest_in(&target_on(target).only_store().unwrap()[0]);
        };

        let back_up = |target: &_| store.fork().archiver(target)?.backup(&Progress::default());
        let recorded = store.fork();
        recorded.archiver(&target.fork(3)).unwrap().backup(&Progress::default()).unwrap();
        with_each_fault(&target, back_up, |target, _| check(&recorded.fork(), target));

        for step in 0.. {
            let (store, target) = (store.fork(), target.fork(step));
            store.disk.fail_at(store.disk.operations() + step, Fault::PowerCut);
            let is_complete = store.back_up(&target).is_ok();
            let Store { disk, db } = store;
            drop(db);
            disk.clear_faults();
            disk.power_cut();
            check(&Store::on(disk), &target);
            if is_complete {
                break;
            }
        }
    }

    #[test]
    fn a_store_whose_disk_is_full_is_still_archived() {
        let target = SimulatedDisk::new(2);
        let store = Store::backed_up(&target);
        let mut archiver = store.back_up(&target).unwrap();
        write(&store.db, 50..51);
        store.disk.set_capacity(Some(store.disk.used()));

        archiver.archive_log().unwrap();
        archiver.backup(&Progress::default()).unwrap();
        store.assert_is_latest_in(&target_on(&target).only_store().unwrap()[0]);
    }

    /// Regression: the backups went to the disk below the mount point.
    #[test]
    fn a_target_that_has_become_empty_is_not_written_without_permission() {
        let store = Store::backed_up(&SimulatedDisk::new(2));
        let unmounted = SimulatedDisk::new(3);
        assert!(matches!(store.back_up(&unmounted), Err(Error::Vanished { .. })));
        assert!(unmounted.files().is_empty());

        unmounted.create_dir_all(Path::new("/backups")).unwrap();
        replace_file(&*unmounted, Path::new("/backups/BEGIN-AFRESH"), b"").unwrap();
        store.assert_is_latest_in(store.back_up(&unmounted).unwrap().archive());
    }
}

/// Opens a store on a disk of 16 MiB.
fn open_small(disk: &Arc<SimulatedDisk>) -> Engine {
    disk.set_capacity(Some(16 << 20));
    let dir = Path::new(DIR);
    Engine::open_on_disk(with_reserve(disk.clone(), dir), dir, options()).unwrap()
}

/// Writes 256 KiB of incompressible values for each number in `parts`, and flushes them.
fn write_parts(db: &Engine, parts: impl Iterator<Item = u64>) {
    let mut value = vec![0; 8 << 10];
    for part in parts {
        for key in part * 32..part * 32 + 32 {
            Random::new(db.applied().0).fill(&mut value);
            let mut batch = Batch::new();
            batch.put(KeyspaceId::DEFAULT, format!("{key:06}").as_bytes(), &value).unwrap();
            db.write(&batch, Durability::Disk).unwrap();
        }
        db.flush().unwrap();
    }
}

/// Regression: the log was kept for the archive until the disk was full.
#[test]
fn the_log_of_a_stuck_archiver_is_given_up_before_the_disk_is_full() {
    let db = open_small(&SimulatedDisk::new(1));
    let targets = [2, 3].map(SimulatedDisk::new);
    let [mut stuck, mut healthy] = targets.each_ref().map(|target| archiver(&db, target));
    write(&db, 0..1);
    let index = stuck.backup(&Progress::default()).unwrap().backup.index();
    healthy.backup(&Progress::default()).unwrap();

    for _ in 0..80 {
        write_parts(&db, 0..1);
        db.compact_range(KeyspaceId::DEFAULT, &Range::all()).unwrap();
        if healthy.is_log_urgent() {
            healthy.archive_log().unwrap();
        }
    }
    assert_eq!(healthy.gap_monitor().gap(&db), None);
    assert_eq!(stuck.gap_monitor().gap(&db), Some(index));

    stuck.backup(&Progress::default()).unwrap();
    assert_eq!(stuck.gap_monitor().gap(&db), None);
    assert_eq!(restore(stuck.archive(), &Point::Latest).unwrap(), db.digest().unwrap());
}

/// Regression: a backup that hung kept the space of all its tables.
#[test]
fn a_backup_that_hangs_gives_up_the_tables_that_have_been_replaced() {
    let disk = SimulatedDisk::new(1);
    let db = open_small(&disk);
    write_parts(&db, 0..36);

    // A backup waits in its target for as long as this lease exists.
    let target = SimulatedDisk::new(2);
    let leases = Path::new("/backups/store-1/group-1/leases");
    let lease = leases.join(format!("prune-{}-1", Embedded(db.clone()).now_ms() + 300_000));
    target.create_dir_all(leases).unwrap();
    replace_file(&*target, &lease, b"").unwrap();
    let mut archiver = archiver(&db, &target);
    let backup = std::thread::spawn(move || archiver.backup(&Progress::default()));
    let await_true = |condition: &dyn Fn() -> bool| {
        while !condition() {
            assert!(!backup.is_finished());
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    // The backup writes its own lease after it has taken its checkpoint.
    await_true(&|| target.list(leases).unwrap().len() > 1);

    let mut batch = Batch::new();
    batch.delete_range(KeyspaceId::DEFAULT, &Range::all()).unwrap();
    db.write(&batch, Durability::Disk).unwrap();
    // The checkpoint has 9 MiB of tables, so usage falls this low only if it is given up.
    await_true(&|| {
        db.compact_range(KeyspaceId::DEFAULT, &Range::all()).unwrap();
        disk.used() < 8 << 20
    });

    target.remove(&lease).unwrap();
    assert!(matches!(backup.join().unwrap(), Err(Error::TooSlow)));
}

/// Regression: a target whose volume was not mounted filled the data disk.
#[test]
fn a_target_on_the_data_disk_leaves_room_for_the_data() {
    // The store is simulated, but its directory also exists beside the target.
    let temp = tempfile::tempdir().unwrap();
    std::fs::create_dir(GroupId::parent_dir(temp.path())).unwrap();
    let disk = SimulatedDisk::new(1);
    let db = Engine::open_on_disk(with_reserve(disk.clone(), temp.path()), temp.path(), options());
    let db = db.unwrap();
    let target = Target::open(temp.path().join("backups").to_str().unwrap()).unwrap();
    let archive = target.archive("store-1", GroupId::FIRST);
    let mut archiver = Archiver::new(Embedded(db.clone()), archive);
    archiver.backup(&Progress::default()).unwrap();

    write(&db, 0..1);
    disk.set_capacity(Some(disk.used() + (64 << 10)));
    db.reserve().unwrap().measure();
    assert!(archiver.archive_log().unwrap_err().to_string().contains("same disk"));
}

#[cfg(feature = "encryption")]
mod encryption {
    use strandline_backup::Key;

    use super::*;

    /// Returns a target with the key that consists of `letter`.
    fn keyed(disk: &Arc<SimulatedDisk>, letter: Option<u8>) -> Target {
        let key = letter.map(|letter| Key::new(&[letter; 32]).unwrap());
        Target::on_disk(disk.clone(), Path::new("/backups")).with_key(key)
    }

    fn back_up(db: &Engine, target: &Target, group: u64) -> Result<Archiver> {
        let archive = target.archive("store-1", GroupId(group));
        let mut archiver = Archiver::new(Controlled::counting(db, Embedded::now_ms), archive);
        archiver.backup(&Progress::default()).map(|_| archiver)
    }

    /// A store, and a target that has objects of every kind.
    fn encrypted() -> (Engine, Arc<SimulatedDisk>) {
        let db = open(&SimulatedDisk::new(1));
        let disk = SimulatedDisk::new(2);
        db.put(KeyspaceId::DEFAULT, b"secret", b"table").unwrap();
        let mut archiver = back_up(&db, &keyed(&disk, Some(b'a')), 1).unwrap();
        db.put(KeyspaceId::DEFAULT, b"secret", b"log").unwrap();
        archiver.archive_log().unwrap();
        (db, disk)
    }

    fn objects(disk: &SimulatedDisk) -> Vec<(PathBuf, Vec<u8>)> {
        let paths = disk.files().into_iter().map(|file| file.path);
        let paths = paths.filter(|path| disk.exists(path).unwrap());
        paths.map(|path| (path.clone(), disk.visible_content(&path).unwrap())).collect()
    }

    #[test]
    fn the_target_sees_no_contents_and_only_the_key_restores_them() {
        let (db, disk) = encrypted();
        let before = objects(&disk);
        for (path, bytes) in &before {
            let text = String::from_utf8_lossy(bytes);
            assert!(text.starts_with("SLBE"), "{path:?}");
            assert!(!text.contains("secret") && !text.contains("sha256"), "{path:?}");
        }

        for (letter, reason) in [(None, "no key was given"), (Some(b'b'), "another key")] {
            let target = keyed(&disk, letter);
            let archive = &target.only_store().unwrap()[0];
            for error in [
                restore(archive, &Point::Latest).unwrap_err(),
                archive.verify(&Progress::default()).unwrap_err(),
                archive.prune(ONE, false, &Progress::default()).unwrap_err(),
                back_up(&db, &target, 1).unwrap_err(),
                back_up(&db, &target, 2).unwrap_err(),
            ] {
                assert!(matches!(error, Error::WrongKey { .. }), "{error}");
                assert!(error.to_string().contains(reason), "{error}");
            }
        }
        assert_eq!(objects(&disk), before);

        let key = Key::new(&[b'a'; 32]).unwrap();
        let store = Target::on_disk(disk, Path::new("/backups/store-1/")).with_key(key);
        let archive = &store.only_store().unwrap()[0];
        assert_eq!(restore(archive, &Point::Latest).unwrap(), db.digest().unwrap());
    }

    #[test]
    fn an_object_that_is_swapped_truncated_or_plain_is_never_accepted() {
        let (db, disk) = encrypted();
        let plain = SimulatedDisk::new(3);
        back_up(&db, &keyed(&plain, None), 1).unwrap();
        let catalog = keyed(&plain, Some(b'a')).only_store().unwrap()[0].catalog();
        assert!(catalog.unwrap_err().to_string().contains("is not encrypted"));

        let all = [objects(&disk), objects(&plain)].concat();
        for (path, own) in objects(&disk) {
            let others = all.iter().map(|(_, bytes)| &bytes[..]).filter(|bytes| **bytes != own[..]);
            for forged in others.chain([&own[..own.len() - 1], &[]]) {
                let disk = disk.fork(1);
                replace_file(&*disk, &path, forged).unwrap();
                let archive = &keyed(&disk, Some(b'a')).only_store().unwrap()[0];
                match archive.verify(&Progress::default()) {
                    Ok(verified) => assert!(!verified.problems.is_empty(), "{path:?}"),
                    Err(error) => assert!(matches!(error, Error::WrongKey { .. }), "{error}"),
                }
            }
        }
    }
}
