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
    assert!(oldest <= Position(40));
    assert_eq!(drain(db.changes(oldest).unwrap()).len() as u64, 60 - oldest.0);
    db.close().unwrap();
    let db = options.open(&dir).unwrap();
    db.compact_range(..).unwrap();
    assert_eq!(drain(db.changes(Position(40)).unwrap()).len(), 20);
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
