//! How long the change feed of a local store keeps its commits.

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
    assert!(oldest <= Position(40));
    assert_eq!(drain(db.changes(oldest).unwrap()).len() as u64, 60 - oldest.0);
    db.close().unwrap();
    let db = options.open(&dir).unwrap();
    db.compact_range(..).unwrap();
    assert_eq!(drain(db.changes(Position(40)).unwrap()).len(), 20);
}
