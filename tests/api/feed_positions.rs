//! A consumer of the change feed resumes at a saved position, after its store or cluster has
//! changed.

use std::path::Path;
use std::time::Duration;

use strandline::backup::{Point, Progress, Target};
use strandline::replicated::{self, Node};
use strandline::{Db, Error, Position};

use crate::changes::drain;
use crate::cluster::{Cluster, store, unused_address};
use crate::{copy_dir, keys, wait_for};

/// Regression: the node had only the log after its snapshot, so the consumer had to start again.
#[test]
#[ignore = "slow"]
fn a_node_that_has_just_joined_serves_the_retained_commits() {
    // The first node brings data, so its log has no beginning, and the second needs a snapshot.
    let cluster = Cluster::unfounded(1);
    Db::open(cluster.dir(1)).unwrap().put("old", "").unwrap();
    let options = Db::options().retain_commits(1000);
    let open = |id, node| options.clone().replicated(node).open(cluster.dir(id)).unwrap();
    let first = open(1, cluster.options(1));
    first.put("seen", "").unwrap();
    let saved = first.position();

    // These take several requests, and the large one is logged in fragments.
    for len in [1, 700_000, 3 << 20, 700_000, 1] {
        first.put("key", vec![7; len]).unwrap();
    }
    let second = open(2, cluster.options_at(&unused_address().to_string()));
    first.put("later", "").unwrap();
    wait_for(|| second.get("later").ok()?);

    let expected = drain(first.changes(saved).unwrap());
    assert_eq!(expected.len(), 6);
    assert!(drain(second.changes(saved).unwrap()) == expected);
    assert!(matches!(second.changes(Position::START), Err(Error::ChangesTrimmed { .. })));

    // A call without time to wait leaves its fetch to the next one. The second feed starts between
    // the fragments of the large commit and their `JOIN`.
    let mut feed = first.changes(saved).unwrap();
    let [_, _, large] = [(); 3].map(|()| feed.try_next().unwrap().unwrap().position);
    for (start, expected) in [(saved, &expected[..]), (Position(large.0 - 1), &expected[2..])] {
        wait_for(|| {
            let mut feed = second.changes(start).unwrap();
            let mut calls = 0;
            for changes in expected {
                let commit = wait_for(|| {
                    calls += 1;
                    feed.next_timeout(Duration::ZERO).unwrap()
                });
                assert!(commit.changes == *changes);
            }
            (calls > expected.len()).then_some(())
        });

        let mut feed = second.changes(start).unwrap();
        for changes in expected {
            assert!(feed.next_timeout(crate::PATIENCE).unwrap().unwrap().changes == *changes);
        }
    }
}

/// Regression: new commits got the positions of the lost ones, and the consumer skipped them.
#[test]
#[ignore = "slow"]
fn a_forced_recovery_uses_no_position_again() {
    let cluster = Cluster::new(3);
    let open = |id| {
        let node = cluster.node(id);
        (node.store("default", &Db::options().retain_commits(1000)).unwrap(), node)
    };
    let [(survivor, node), (other, second), (_voter, third)] = [1, 2, 3].map(open);
    survivor.put("kept", "").unwrap();
    survivor.get("kept").unwrap();
    node.close().unwrap();
    other.put("lost", "").unwrap();
    let saved = other.position();
    for node in [second, third] {
        node.close().unwrap();
    }

    let (db, node) = open(1);
    let emptied = [2, 3].map(|id| {
        std::fs::remove_dir_all(cluster.dir(id)).unwrap();
        open(id)
    });
    wait_for(|| node.plan_recovery().ok().filter(|plan| plan.silent_nodes.is_empty()));
    node.recover(&[]).unwrap();

    let target = Target::open(cluster.dir(0).to_str().unwrap()).unwrap();
    let resumed = db.snapshot().position();
    let mut archiver = db.archiver(&target).unwrap();
    archiver.backup(&Progress::default()).unwrap();
    let put = |key: &str| db.transact_with_position(|tx| tx.put(&db, key, "")).unwrap().1;
    let positions = ["a", "b", "c", "d", "e", "f", "g", "h"].map(put);
    assert!(saved < resumed && resumed < positions[0] && positions[7].0 < 1 << 53);

    for db in [&db, &emptied[0].0] {
        wait_for(|| db.get("h").ok()?);
        assert!(matches!(db.changes(saved), Err(Error::ChangesTrimmed { .. })));
        assert!(db.position() >= positions[7]);
    }
    let mut feed = db.changes(resumed).unwrap();
    assert_eq!(positions.map(|_| feed.try_next().unwrap().unwrap().position), positions);

    // An ingestion, a checkpoint and a restore each translate positions too.
    archiver.archive_log().unwrap();
    drop(archiver);
    let mut ingestion = db.ingest();
    ingestion.put(&db, "large", vec![7; 3 << 20]).unwrap();
    assert_eq!(
        ingestion.commit().unwrap(),
        feed.next_timeout(crate::PATIENCE).unwrap().unwrap().position
    );

    let copied = db.checkpoint(cluster.dir(4)).unwrap();
    let copy = Db::open(cluster.dir(4)).unwrap();
    copy.put("copy", "").unwrap();
    assert!(positions[7] < copied && copied < copy.position());

    replicated::restore(&target, cluster.dir(5), &Point::Index(positions[1].0)).unwrap();
    let restored = Node::open(cluster.dir(5), Cluster::new(1).options(1)).unwrap();
    let db = store(&restored, "default");
    assert_eq!(keys(db.iter()), "a b kept");
    db.changes(positions[1]).unwrap();
}

/// Regression: the restored directory could not be opened.
#[test]
fn a_cluster_is_restored_to_the_middle_of_a_large_commit() {
    let [old, new] = [Cluster::new(1), Cluster::unfounded(1)];
    let target = Target::open(old.dir(0).to_str().unwrap()).unwrap();
    let db = old.open(1);
    db.put("kept", "").unwrap();
    let mut archiver = db.archiver(&target).unwrap();
    archiver.backup(&Progress::default()).unwrap();
    let mut batch = db.batch();
    batch.put(&db, "large", vec![7; 3 << 20]).unwrap();
    let large = batch.commit().unwrap();
    archiver.archive_log().unwrap();
    drop(archiver);
    db.close().unwrap();

    let last_fragment = Position(large.0 - 1);
    replicated::restore(&target, new.dir(1), &Point::Index(last_fragment.0)).unwrap();
    let db = new.open(1);
    db.put("new", "").unwrap();
    assert_eq!(keys(db.iter()), "kept new");
    assert!(matches!(db.changes(large), Err(Error::ChangesTrimmed { .. })));
    assert_eq!(drain(db.changes(last_fragment).unwrap()).len(), 1);
}

#[test]
fn a_stale_replica_has_the_positions_of_its_cluster() {
    let cluster = Cluster::new(1);
    let db = cluster.open(1);
    let committed = commit(&db, 1)[0];
    db.close().unwrap();

    // The entry that closes the session may follow the commit.
    let stale = Db::options().stale_replica(1).open(cluster.dir(1)).unwrap();
    assert!(stale.position() >= committed);
    assert_eq!(stale.catch_up().unwrap(), stale.position());
    let db = cluster.open(1);
    let later = commit(&db, 1);
    assert_eq!(positions_after(&db, stale.position()), later);
}

/// Makes `count` commits, and returns their positions.
fn commit(db: &Db, count: usize) -> Vec<Position> {
    let put = |_| db.transact_with_position(|tx| tx.put(db, "key", "")).unwrap().1;
    (0..count).map(put).collect()
}

fn positions_after(db: &Db, saved: Position) -> Vec<Position> {
    let mut feed = db.changes(saved).unwrap();
    std::iter::from_fn(|| feed.try_next().unwrap()).map(|commit| commit.position).collect()
}

#[track_caller]
fn assert_refused(db: &Db, lost: &[Position]) {
    for position in lost {
        assert!(matches!(db.changes(*position), Err(Error::ChangesTrimmed { .. })), "{position}");
    }
}

/// `open` opens the store in `dir`, or creates it.
fn check_other_histories(dir: &Path, open: impl Fn() -> Db) {
    let write = |count| {
        let db = open();
        let positions = commit(&db, count);
        db.close().unwrap();
        positions
    };
    let copy = dir.with_extension("copy");
    let shared = [write(2), write(1)].concat();
    copy_dir(dir, &copy);

    // The second round keeps the inodes of the files, as the rollback of a file system does.
    for keeps_files in [false, true] {
        let lost = write(5);
        for path in crate::contents(dir).keys() {
            if !keeps_files || !copy.join(path.strip_prefix(dir).unwrap()).exists() {
                std::fs::remove_file(path).unwrap();
            }
        }
        copy_dir(&copy, dir);

        let db = open();
        assert_refused(&db, &lost);
        let new = commit(&db, 12);
        assert_refused(&db, &lost);
        assert_eq!(positions_after(&db, Position::START), [&shared[..], &new].concat());
        assert_eq!(positions_after(&db, shared[2]), new);
        db.close().unwrap();
    }

    std::fs::remove_dir_all(dir).unwrap();
    let db = open();
    let new = commit(&db, 12);
    assert_refused(&db, &shared);
    assert_eq!(positions_after(&db, Position::START), new);
    assert!(new[11].0 < 1 << 53);
}

#[test]
fn a_store_that_is_put_back_or_created_again_has_positions_of_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    check_other_histories(&path, || Db::open(&path).unwrap());
}

#[test]
#[ignore = "slow"]
fn a_cluster_that_is_put_back_or_created_again_has_positions_of_its_own() {
    let cluster = Cluster::new(1);
    check_other_histories(&cluster.dir(1), || cluster.open(1));
}

#[test]
fn positions_survive_a_move_and_reach_a_reader_and_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let target = Target::open(path("backups").to_str().unwrap()).unwrap();
    let first = Db::open(path("store")).unwrap();
    let mut all = commit(&first, 1);
    first.archiver(&target).unwrap().backup(&Progress::default()).unwrap();
    first.close().unwrap();

    let reader = Db::options().read_only(true).open(path("store")).unwrap();
    for _ in 0..2 {
        let db = Db::open(path("store")).unwrap();
        let mut archiver = db.archiver(&target).unwrap();
        archiver.resume().unwrap();
        all.extend(commit(&db, 2));
        archiver.archive_log().unwrap();
        assert!(matches!(reader.changes(db.position()), Err(Error::InvalidArgument(_))));
        assert_eq!(reader.catch_up().unwrap(), db.position());
    }
    assert_eq!(positions_after(&reader, Position::START), all);

    copy_dir(&path("store"), &path("moved"));
    assert_eq!(positions_after(&Db::open(path("moved")).unwrap(), all[0]), all[1..]);
    for (index, position) in (1..).zip(all) {
        let dir = path(&position.to_string());
        let restored = strandline::backup::restore(&target, &dir, &Point::Index(position.0));
        assert_eq!(restored.unwrap().index.0, index);
        assert_eq!(Db::open(dir).unwrap().position(), position);
    }
}
