//! A consumer of the change feed resumes at a saved position, after its cluster has changed.

use std::time::Duration;

use strandline::backup::{Point, Progress, Target};
use strandline::replicated::{self, Node};
use strandline::{Db, Error, Position};

use crate::changes::drain;
use crate::cluster::{Cluster, store, unused_address};
use crate::{keys, wait_for};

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
    assert_eq!(keys(store(&restored, "default").iter()), "a b kept");
}
