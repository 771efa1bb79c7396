//! How long the change feed of a local store keeps its commits, and when positions stay valid.

use strandline::backup::{self, Point, Progress, Target};
use strandline::{Change, ChangeFeed, Db, Error, Position};

pub(crate) fn drain(mut feed: ChangeFeed) -> Vec<Vec<Change>> {
    std::iter::from_fn(|| feed.try_next().unwrap()).map(|commit| commit.changes).collect()
}

#[test]
fn retained_commits_survive_flushes_and_restarts_and_older_ones_are_trimmed() {
    let dir = tempfile::tempdir().unwrap();
    let options = Db::options().retain_commits(20).memtable_size(64 << 10);
    let db = options.open(&dir).unwrap();
    let mut stale = db.changes(Position::START).unwrap();
    for _ in 0..60 {
        db.put("key", [1; 100_000]).unwrap();
    }
    db.compact_range(..).unwrap();
    assert!(matches!(stale.try_next(), Err(Error::ChangesTrimmed { .. })));
    assert_eq!(stale.position(), Position::START);
    let Err(Error::ChangesTrimmed { oldest, .. }) = db.changes(Position::START) else {
        panic!("the log was not trimmed");
    };

    // The last 20 of the 60 commits must be retained.
    assert!(oldest <= db.position_of(40));
    assert_eq!(drain(db.changes(oldest).unwrap()).len() as u64, 60 - db.index_of(oldest).unwrap());
    db.close().unwrap();
    let db = options.open(&dir).unwrap();
    db.compact_range(..).unwrap();
    assert_eq!(drain(db.changes(db.position_of(40)).unwrap()).len(), 20);
}

#[test]
fn the_timeline_survives_a_restart_but_not_a_restore_or_a_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let db = Db::open(path("store")).unwrap();
    let timeline = db.timeline().unwrap();
    db.put("key", vec![7; 2 << 20]).unwrap();
    let reader = Db::options().read_only(true).open(path("store")).unwrap();
    assert_eq!(reader.timeline().unwrap(), timeline);

    let target = Target::open(path("backups").to_str().unwrap()).unwrap();
    db.archiver(&target).unwrap().backup(&Progress::default()).unwrap();
    backup::restore(&target, path("restored"), &Point::Latest).unwrap();
    db.checkpoint(path("checkpoint")).unwrap();
    db.close().unwrap();

    let is_same = |name| Db::open(path(name)).unwrap().timeline().unwrap() == timeline;
    assert_eq!(["store", "restored", "checkpoint"].map(is_same), [true, false, false]);
}

#[test]
fn a_reader_that_is_behind_a_copy_is_not_told_that_changes_are_lost() {
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("copy");
    Db::temporary().unwrap().checkpoint(&copy).unwrap();
    let writer = Db::open(&copy).unwrap();
    let reader = Db::options().read_only(true).open(&copy).unwrap();
    writer.put("key", "").unwrap();

    assert!(matches!(reader.changes(writer.position()), Err(Error::InvalidArgument(_))));
    reader.catch_up().unwrap();
    reader.changes(writer.position()).unwrap();
}

#[test]
fn a_copy_refuses_the_positions_of_other_histories_and_continues_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let target = Target::open(path("backups").to_str().unwrap()).unwrap();
    let db = Db::open(path("store")).unwrap();
    db.put("shared", "").unwrap();
    let fork = db.position();
    db.archiver(&target).unwrap().backup(&Progress::default()).unwrap();
    for name in ["restored", "restored again"] {
        backup::restore(&target, path(name), &Point::Latest).unwrap();
    }
    db.checkpoint(path("checkpoint")).unwrap();
    let reader = Db::options().read_only(true).open(path("restored")).unwrap();
    assert_eq!(reader.checkpoint(path("copy of a copy")).unwrap(), fork);

    // Each store makes more commits than the ones before it, and so would pass their positions.
    let mut others = Vec::new();
    db.close().unwrap();
    for name in ["store", "restored", "restored again", "checkpoint", "copy of a copy"] {
        let db = Db::open(path(name)).unwrap();
        let feed = db.changes(fork).unwrap();
        assert_eq!([db.position(), db.snapshot().position(), feed.position()], [fork; 3]);
        assert_eq!(db.transaction().commit().unwrap(), fork);

        let count = 3 * (others.len() + 1);
        for key in 0..count {
            db.put(key.to_string(), "").unwrap();
        }
        assert_eq!(drain(feed).len(), count);
        db.close().unwrap();

        let db = Db::open(path(name)).unwrap();
        assert_eq!(drain(db.changes(fork).unwrap()).len(), count);
        for other in &others {
            assert!(matches!(db.changes(*other), Err(Error::ChangesTrimmed { .. })), "{name}");
        }
        others.push(db.position());
    }
    assert_eq!(reader.catch_up().unwrap(), others[1]);
}

#[test]
fn a_restored_store_is_backed_up_and_restored_to_one_of_its_positions() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let mut db = Db::open(path("first")).unwrap();
    for name in ["second", "third"] {
        let target = Target::open(path(&format!("{name} backups")).to_str().unwrap()).unwrap();
        let mut archiver = db.archiver(&target).unwrap();
        archiver.backup(&Progress::default()).unwrap();
        db.put(name, "").unwrap();
        let position = db.position();
        db.put("undone", "").unwrap();
        archiver.archive_log().unwrap();

        backup::restore(&target, path(name), &Point::Index(position.0)).unwrap();
        db = Db::open(path(name)).unwrap();
        assert_eq!(db.position(), position);
    }
    assert_eq!(crate::keys(db.iter()), "second third");
}

#[test]
fn changes_in_refuses_a_handle_after_the_commit_that_has_made_it_stale() {
    let db = Db::temporary().unwrap();
    let [swapped, dropped, _] = ["a", "b", "c"].map(|name| db.keyspace(name).unwrap());
    let mut feed = db.changes(db.position()).unwrap();
    swapped.put("key", "").unwrap();
    dropped.put("key", "").unwrap();
    db.swap_keyspaces("a", "c").unwrap();
    db.drop_keyspace(&dropped).unwrap();
    db.put("key", "").unwrap();
    let commits = [(); 5].map(|()| feed.try_next().unwrap().unwrap());

    let counts =
        |keyspace| commits.each_ref().map(|commit| Some(commit.changes_in(keyspace).ok()?.len()));
    assert_eq!(counts(&swapped), [Some(1), Some(0), Some(0), None, None]);
    assert_eq!(counts(&dropped), [Some(0), Some(1), Some(0), Some(0), None]);

    let foreign = Db::temporary().unwrap().keyspace("a").unwrap();
    assert!(matches!(commits[0].changes_in(&foreign), Err(Error::InvalidArgument(_))));
}

#[test]
fn feeds_that_are_behind_share_a_part_of_the_memory_budget() {
    let dir = tempfile::tempdir().unwrap();
    let budget = strandline::MemoryBudget::new(8 << 20);
    let db = Db::options().memory_budget(budget.clone()).retain_commits(99).open(&dir).unwrap();
    for key in 0..40_u8 {
        db.put([key], [key; 10_000]).unwrap();
    }

    let before = budget.usage().reserved;
    let mut feeds = Vec::new();
    for _ in 0..20 {
        feeds.push(db.changes(Position::START).unwrap());
        feeds.last_mut().unwrap().try_next().unwrap().unwrap();
    }
    assert!((1..=budget.buffer_share()).contains(&(budget.usage().reserved - before)));
    assert!(feeds.into_iter().all(|feed| drain(feed).len() == 39));
    assert_eq!(budget.usage().reserved, before);
}
