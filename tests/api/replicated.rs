//! Failover and membership of a replicated store.
//!
//! Node IDs start at 1, so `cluster.dir(0)` serves as a scratch directory.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_lite::future::{block_on, poll_once};
use strandline::backup::{Point, Progress, Target};
use strandline::replicated::{self, Node, NodeOptions};
use strandline::{Change, Db, Error, Position, Result, Value};

use crate::changes::drain;
use crate::cluster::{Cluster, Relay, slow_link, store, unused_address, voters};
use crate::{PATIENCE, keys, wait_for};

fn number(value: Option<Value>) -> u64 {
    value.map_or(0, |value| u64::from_le_bytes(value[..].try_into().unwrap()))
}

fn leader(db: &Db) -> u64 {
    wait_for(|| db.group().unwrap().status().unwrap().leader)
}

#[test]
#[ignore = "slow"]
fn transfers_are_applied_exactly_once_while_leaders_stop() {
    let cluster = Cluster::new(3);
    let open = |id| cluster.open(id);
    let mut nodes = [1, 2, 3].map(open);
    nodes[0].put([0], 900_u64.to_le_bytes()).unwrap();
    let (acknowledged, is_done) = (AtomicU64::new(0), AtomicBool::new(false));

    let transfer = |db: &Db| {
        db.transact(|tx| {
            let count = number(tx.get(db, "count")?);
            let (from, to) = ([(count % 3) as u8], [((count + 1) % 3) as u8]);
            let (source, target) = (number(tx.get(db, from)?), number(tx.get(db, to)?));
            tx.put(db, from, (source - source / 2).to_le_bytes())?;
            tx.put(db, to, (target + source / 2).to_le_bytes())?;
            tx.put(db, "count", (count + 1).to_le_bytes())
        })
    };
    let make_progress = || {
        let before = acknowledged.load(Ordering::Relaxed);
        wait_for(|| (acknowledged.load(Ordering::Relaxed) > before + 10).then_some(()));
    };

    for _ in 0..3 {
        let stopped = leader(&nodes[0]);
        is_done.store(false, Ordering::Relaxed);
        std::thread::scope(|scope| {
            for (_, db) in (1..).zip(&nodes).filter(|(id, _)| *id != stopped).cycle().take(4) {
                scope.spawn(|| {
                    while !is_done.load(Ordering::Relaxed) {
                        transfer(db).unwrap();
                        acknowledged.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            make_progress();
            nodes[stopped as usize - 1].clone().close().unwrap();
            make_progress();
            is_done.store(true, Ordering::Relaxed);
        });
        nodes[stopped as usize - 1] = open(stopped);
    }

    for db in &nodes {
        assert_eq!(number(db.get("count").unwrap()), acknowledged.load(Ordering::Relaxed));
        assert_eq!((0..3).map(|account| number(db.get([account]).unwrap())).sum::<u64>(), 900);
    }
}

#[test]
fn more_async_writes_than_the_window_holds_take_effect_once_and_in_order_while_the_leader_stops() {
    const WRITES: u32 = 20_000;
    let cluster = Cluster::new(3);
    let nodes = [1, 2, 3].map(|id| cluster.open(id));
    nodes[0].put("first", "").unwrap();
    let stopped = leader(&nodes[0]) as usize - 1;
    let db = &nodes[(stopped + 1) % 3];
    let mut feed = db.changes(db.batch().commit().unwrap()).unwrap();

    // The first poll gives a write its place in the order.
    let mut writes = Vec::new();
    for number in 0..WRITES {
        let mut batch = db.batch();
        batch.put(db, "key", number.to_le_bytes()).unwrap();
        let mut write = Box::pin(batch.commit_async());
        writes.push(block_on(poll_once(&mut write)).ok_or(write));
    }
    nodes[stopped].clone().close().unwrap();

    let mut commits = std::iter::from_fn(|| Some(wait_for(|| feed.try_next().unwrap())));
    for (number, write) in (0..WRITES).zip(writes) {
        let position = write.unwrap_or_else(block_on).unwrap();
        let is_own = |commit: &strandline::Commit| matches!(&commit.changes[..], [Change::Put { key, .. }] if key == b"key");
        let commit = commits.find(is_own).unwrap();
        assert_eq!(commit.position, position);
        assert!(
            matches!(&commit.changes[0], Change::Put { value, .. } if value[..] == number.to_le_bytes())
        );
    }
    assert_eq!(db.get("key").unwrap().unwrap()[..], (WRITES - 1).to_le_bytes());
}

#[test]
#[ignore = "slow"]
fn without_a_majority_requests_fail_and_say_whether_they_may_have_an_effect() {
    let cluster = Cluster::new(2);
    let options = cluster.options(1).request_timeout(Duration::from_millis(300));
    let db = cluster.open_with(1, options).unwrap();
    assert!(matches!(db.put("key", "refused"), Err(Error::Unavailable(_))));
    assert!(matches!(db.get("key"), Err(Error::Unavailable(_))));
    assert!(matches!(db.snapshot().get(&db, "key"), Err(Error::Unavailable(_))));

    let other = cluster.open(2);
    assert_eq!(other.get("key").unwrap(), None);
    wait_for(|| db.put("key", "first").ok());
    other.close().unwrap();
    assert!(matches!(db.put("key", "second"), Err(Error::Unknown | Error::Unavailable(_))));

    // Even if the outcome of `second` is unknown, it must never take effect after `third`.
    let other = cluster.open(2);
    wait_for(|| db.put("key", "third").ok());
    assert_eq!(other.get("key").unwrap().unwrap(), "third");
}

#[test]
#[ignore = "slow"]
fn invalid_settings_are_reported_by_open() {
    let cluster = Cluster::new(1);
    for (case, node) in [
        ("empty", NodeOptions::new("", "")),
        ("no port", NodeOptions::new("127.0.0.1:1", "host")),
        ("no secret", NodeOptions::new("10.0.0.1:7101", "10.0.0.1:7101")),
        ("endless election", cluster.options(1).election_timeout(Duration::MAX)),
    ] {
        assert!(matches!(cluster.open_with(1, node), Err(Error::InvalidArgument(_))), "{case}");
    }

    cluster.open(1).put("key", "").unwrap();
    assert!(matches!(Db::open(cluster.dir(1)), Err(Error::Incompatible(_))));
    assert_eq!(keys(cluster.open(1).iter()), "key");
}

/// Regression: an empty local store was created beside the node's stores.
#[test]
fn the_directory_of_a_node_is_not_opened_as_a_local_store() {
    let cluster = Cluster::new(1);
    store(&cluster.node(1), "orders").put("key", "").unwrap();
    for is_read_only in [false, true] {
        let opened = Db::options().read_only(is_read_only).open(cluster.dir(1));
        assert!(matches!(opened, Err(Error::Incompatible(_))), "{opened:?}");
    }
}

#[test]
fn the_group_of_a_closed_store_reports_it() {
    let cluster = Cluster::new(1);
    let db = cluster.open(1);
    db.clone().close().unwrap();
    assert!(matches!(db.group().unwrap().status(), Err(Error::Closed)));
}

#[test]
#[ignore = "slow"]
fn a_keyspace_that_all_nodes_create_and_one_drops_changes_once() {
    let cluster = Cluster::new(3);
    let nodes = [1, 2, 3].map(|id| cluster.open(id));
    let handles = std::thread::scope(|scope| {
        let threads = nodes.each_ref().map(|db| scope.spawn(|| db.keyspace("moons").unwrap()));
        threads.map(|thread| thread.join().unwrap())
    });
    nodes[0].drop_keyspace(&handles[0]).unwrap();

    for (db, moons) in nodes.iter().zip(handles) {
        assert!(matches!(moons.put("io", ""), Err(Error::KeyspaceDropped { .. })));
        let expected =
            [Change::CreateKeyspace("moons".into()), Change::DropKeyspace("moons".into())];
        assert_eq!(drain(db.changes(Position::START).unwrap()).concat(), expected);
    }
}

#[test]
#[ignore = "slow"]
fn membership_calls_change_only_their_own_store() {
    let cluster = Cluster::new(3);
    let nodes = [1, 2, 3].map(|id| cluster.node(id));
    let [first, orders] =
        ["default", "orders"].map(|name| nodes.each_ref().map(|node| store(node, name)));
    orders[0].put("key", "").unwrap();

    let options = cluster.options_at(&unused_address().to_string());
    let fourth = Node::open(cluster.dir(4), options).unwrap();
    let joined = store(&fourth, "orders");
    assert_eq!(keys(joined.iter()), "key");

    orders[0].group().unwrap().remove_node(3).unwrap();
    assert_eq!((voters(&first[0]), voters(&orders[0])), (vec![1, 2, 3], vec![1, 2, 4]));
    first[2].put("key", "").unwrap();
}

/// Regression: requests waited for their timeout, and the feed for ever.
#[test]
#[ignore = "slow"]
fn a_node_that_has_left_the_cluster_says_so() {
    let cluster = Cluster::new(3);
    let nodes = [1, 2, 3].map(|id| cluster.open(id));
    let mut feed = nodes[2].changes(Position::START).unwrap();

    let waited = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| feed.next_timeout(PATIENCE));
        nodes[0].group().unwrap().remove_node(3).unwrap();
        waiting.join().unwrap()
    });
    assert_removed(waited);
    assert_removed(nodes[2].get("key"));
    assert_removed(nodes[2].put("key", ""));
    assert!(nodes[2].group().unwrap().status().unwrap().failure.is_some());

    nodes[2].clone().close().unwrap();
    assert_removed(cluster.open(3).get("key"));
}

#[track_caller]
fn assert_removed<T: std::fmt::Debug>(result: Result<T>) {
    assert!(matches!(result, Err(Error::Removed { .. })), "{result:?}");
}

#[test]
#[ignore = "slow"]
fn a_node_that_has_left_one_store_returns_with_an_empty_directory() {
    let cluster = Cluster::new(3);
    let nodes = [1, 2, 3].map(|id| cluster.node(id));
    let open = |node| store(node, "orders");
    let [first, _second, third] = nodes.each_ref().map(open);
    third.put("key", "").unwrap();

    let group = first.group().unwrap();
    group.remove_node(3).unwrap();
    let dir = wait_for(|| match third.get("key") {
        Err(Error::Removed { dir }) => Some(dir),
        _ => None,
    });
    third.close().unwrap();
    std::fs::remove_dir_all(dir).unwrap();

    let third = open(&nodes[2]);
    assert_eq!(keys(third.iter()), "key");

    third.checkpoint(cluster.dir(0)).unwrap();
    assert_eq!(keys(Db::open(cluster.dir(0)).unwrap().iter()), "key");
}

/// Regression: the write got `Unknown` after ten seconds, although its data was still flowing.
#[test]
#[ignore = "slow"]
fn a_write_outlasts_the_request_timeout_on_a_full_link() {
    let cluster = Cluster::new(3);
    let nodes = [1, 2, 3].map(|id| {
        let address = &cluster.peers[id as usize - 1];
        let options = NodeOptions::new(address, &cluster.peers.join(","));
        cluster.open_with(id, options.listen(slow_link(address).to_string())).unwrap()
    });
    wait_for(|| nodes[0].put("small", "").ok());

    // At 100 kB/s this takes 11 s, and the default request timeout is 10 s.
    nodes[leader(&nodes[0]) as usize - 1].put("large", vec![7; 1_100_000]).unwrap();
}

/// Regression: the feed looked like that of an idle store.
#[test]
#[ignore = "slow"]
fn a_feed_without_a_leader_says_so_and_then_continues() {
    let cluster = Cluster::new(2);
    let options = cluster.options(1).request_timeout(Duration::from_secs(1));
    let (first, second) = (cluster.open_with(1, options).unwrap(), cluster.open(2));
    second.put("before", "").unwrap();
    let mut feed = wait_for(|| first.changes(second.position()).ok());
    second.close().unwrap();

    let errors = [
        feed.next_timeout(PATIENCE).unwrap_err(),
        wait_for(|| feed.next_timeout(Duration::from_millis(1)).err()),
        wait_for(|| feed.try_next().err()),
    ];
    assert!(errors.iter().all(|error| matches!(error, Error::Unavailable(_))), "{errors:?}");

    let second = cluster.open(2);
    second.put("after", "").unwrap();
    let commit = wait_for(|| feed.try_next().ok()?);
    assert!(matches!(&commit.changes[..], [Change::Put { key, .. }] if key == b"after"));
}

/// Real threads flush, compact and apply while the snapshot is sent, unlike in the simulator.
#[test]
#[cfg(unix)] // On Windows, creating a symbolic link needs a privilege.
fn a_node_that_needs_a_snapshot_converges_while_writes_continue() {
    use strandline::{ProblemKind, Severity};

    use crate::monitoring::{await_problem, find};

    let cluster = Cluster::new(3);
    let open = |id| {
        let node = cluster.options(id).retention_bytes(1);
        Db::options().memtable_size(256 << 10).replicated(node).open(cluster.dir(id)).unwrap()
    };
    let [first, second, third] = [1, 2, 3].map(open);
    let timeline = third.timeline().unwrap();
    let missed = third.index_of(third.position()).unwrap() + 10;
    third.close().unwrap();

    let pair = |number: usize| (format!("{number:06}").into_bytes(), vec![number as u8; 16_000]);
    let mut count = 0;
    let mut write = || {
        let (key, value) = pair(count);
        first.put(key, value).unwrap();
        count += 1;
    };

    // Write until both running nodes have trimmed entries that node 3 lacks, so that it needs a
    // snapshot.
    let is_trimmed = |db: &Db| {
        // The read makes the node learn the epoch of that entry.
        db.get("key").unwrap();
        matches!(db.changes(db.position_of(missed)), Err(Error::ChangesTrimmed { .. }))
    };
    wait_for(|| {
        write();
        (is_trimmed(&first) && is_trimmed(&second)).then_some(())
    });

    // At first, a dangling link keeps the node from creating its directory for snapshots.
    let staging = cluster.dir(3).join("groups/1/state.incoming");
    std::os::unix::fs::symlink("missing", &staging).unwrap();
    let third = open(3);

    // If the link leads to a file, the node cannot clean up either, which stops it.
    let target = staging.with_file_name("missing");
    std::fs::write(&target, "").unwrap();
    let reason = wait_for(|| third.group().unwrap().status().unwrap().failure);
    assert!(reason.contains("state.incoming"), "{reason}");
    let _ = third.close();

    std::fs::remove_file(target).unwrap();
    let third = open(3);
    let failure = || third.group().unwrap().status().unwrap().snapshot_failure;
    let reason = wait_for(failure);
    assert!(reason.contains("state.incoming") && reason.contains("check this node"), "{reason}");
    await_problem(&third, ProblemKind::NodeBehind, Some((Severity::Critical, None)));
    let seen_by_leader =
        || [&first, &second].iter().find_map(|db| find(db, ProblemKind::NodeBehind));
    assert_eq!(wait_for(seen_by_leader), (Severity::Warning, Some(3)));

    std::fs::remove_file(staging).unwrap();
    wait_for(|| {
        write();
        (third.position() > first.position_of(missed) && failure().is_none()).then_some(())
    });
    for db in [&first, &second, &third] {
        await_problem(db, ProblemKind::NodeBehind, None);
    }

    for db in [&first, &second, &third] {
        let found = db.iter().map(Result::unwrap).map(|(key, value)| (key, value.to_vec()));
        assert!(found.eq((0..count).map(pair)));
        assert_eq!(db.timeline().unwrap(), timeline);
    }
}

#[test]
#[ignore = "slow"]
fn preferred_leader_returns() {
    let cluster = Cluster::new(3);
    let election_timeout = Duration::from_millis(150);
    let open = |id| cluster.open_with(id, cluster.options(id).election_timeout(election_timeout));
    let mut nodes = Vec::from([1, 2, 3].map(|id| open(id).unwrap()));
    let group = nodes[0].group().unwrap();
    let preferred = || group.status().unwrap().preferred_leader;
    let await_leader = |id| wait_for(|| (group.status().unwrap().leader == Some(id)).then_some(()));
    assert_eq!(preferred(), None);

    for id in [3, 2] {
        group.set_preferred_leader(Some(id)).unwrap();
        assert_eq!(preferred(), Some(id));
        await_leader(id);

        nodes.remove(id as usize - 1).close().unwrap();
        nodes[0].put("key", "").unwrap();
        nodes.insert(id as usize - 1, open(id).unwrap());
        await_leader(id);
    }

    let refused = group.set_preferred_leader(Some(9));
    assert!(matches!(refused, Err(Error::InvalidArgument(_))), "{refused:?}");
    assert_eq!(preferred(), Some(2));

    // A transfer has replaced the preference by the time that it returns.
    let second = nodes[1].group().unwrap();
    wait_for(|| second.transfer_leadership(3).ok());
    assert_eq!(second.status().unwrap().preferred_leader, Some(3));
    group.set_preferred_leader(None).unwrap();
    assert_eq!(preferred(), None);
}

/// Regression: the feed noticed the gap only after the next write.
#[test]
#[ignore = "slow"]
fn a_waiting_feed_learns_that_a_snapshot_has_skipped_its_commits() {
    let cluster = Cluster::new(3);
    let relay = Relay::new(&cluster.peers[2]);
    let open = |id, node: NodeOptions| cluster.open_with(id, node.retention_bytes(1)).unwrap();
    let nodes = [1, 2].map(|id| open(id, cluster.options(id)));
    let third = open(3, cluster.options(3).listen(relay.destination.to_string()));
    let group = third.group().unwrap();
    wait_for(|| (leader(&third) != 3 || group.transfer_leadership(1).is_ok()).then_some(()));
    let mut feed = third.changes(Position::START).unwrap();

    // Cut node 3 off, and write until both other nodes have trimmed entries that it lacks.
    relay.set_cut(true);
    wait_for(|| {
        for _ in 0..10 {
            nodes[0].put("key", [1; 100_000]).unwrap();
        }
        let is_trimmed = |db: &Db| {
            db.compact_range(..).unwrap();
            let feed = db.changes(db.position_of(third.index_of(third.position()).unwrap() + 10));
            matches!(feed, Err(Error::ChangesTrimmed { .. }))
        };
        (nodes.each_ref().map(is_trimmed) == [true; 2]).then_some(())
    });

    relay.set_cut(false);
    let waited = feed.next_timeout(PATIENCE).map(|commit| commit.map(|commit| commit.position));
    assert!(matches!(waited, Err(Error::ChangesTrimmed { .. })), "{waited:?}");
}

#[test]
fn a_restored_cluster_refuses_the_positions_of_the_commits_that_it_has_lost() {
    let [old, new] = [Cluster::new(1), Cluster::unfounded(2)];
    let target = Target::open(old.dir(0).to_str().unwrap()).unwrap();
    let db = old.open(1);
    db.put("kept", "").unwrap();
    db.archiver(&target).unwrap().backup(&Progress::default()).unwrap();
    db.put("lost", "").unwrap();
    let saved = db.position();
    db.close().unwrap();

    let restored = replicated::restore(&target, new.dir(1), &Point::Latest).unwrap();
    // This would be the position of the same entry after a recovery in release 0.1.
    let unknown = Point::Index(restored[0].index.0 + (1 << 32));
    assert!(replicated::restore(&target, new.dir(0), &unknown).is_err());

    let hosts = [1, 2].map(|id| Node::open(new.dir(id), new.options(id)).unwrap());
    for db in &hosts.each_ref().map(|host| store(host, "default")) {
        assert!(db.contains_key("kept").unwrap());
        let feed = db.changes(db.position()).unwrap();
        for _ in 0..5 {
            db.put("new", "").unwrap();
        }
        assert!(matches!(db.changes(saved), Err(Error::ChangesTrimmed { .. })));
        assert!(db.contains_key("new").unwrap());
        assert_eq!(drain(feed).len(), 5);
    }
}

#[test]
#[ignore = "slow"]
fn a_named_store_is_backed_up_with_the_default_store_and_restored_as_a_new_cluster() {
    let cluster = Cluster::new(1);
    let target = Target::open(cluster.dir(0).to_str().unwrap()).unwrap();
    let back_up = |db: &Db| db.archiver(&target)?.backup(&Progress::default()).map(drop);
    let restore = || replicated::restore(&target, cluster.dir(2), &Point::Latest);

    let node = cluster.node(1);
    let orders = store(&node, "orders");
    orders.put("order:1", "paid").unwrap();
    let timeline = orders.timeline().unwrap();
    back_up(&orders).unwrap();

    let default = store(&node, "default");
    default.put("copied", "").unwrap();
    let mut archiver = default.archiver(&target).unwrap();
    archiver.backup(&Progress::default()).unwrap();
    // The restore replays the fragments of this value.
    default.put("logged", vec![7; 3 << 20]).unwrap();
    archiver.archive_log().unwrap();
    node.close().unwrap();

    assert!(restore().unwrap().missing.is_empty());
    let node = Node::open(cluster.dir(2), cluster.options(1)).unwrap();
    let orders = store(&node, "orders");
    assert_eq!(orders.get("order:1").unwrap().unwrap(), "paid");
    assert_ne!(orders.timeline().unwrap(), timeline);
    assert_eq!(keys(store(&node, "default").iter()), "copied logged");
}

#[test]
#[ignore = "slow"]
fn a_witness_serves_no_reads_and_a_lone_survivor_is_read_if_stale_data_is_asked_for() {
    let cluster = Cluster::unfounded(2);
    let hosts = [1, 2].map(|id| Node::open(cluster.dir(id), cluster.options(id).witness(id == 2)));
    let nodes = hosts.map(|host| store(&host.unwrap(), "default"));
    nodes[1].put("flushed", "").unwrap();
    assert_eq!(keys(nodes[0].iter()), "flushed");
    assert!(matches!(nodes[1].get("flushed"), Err(Error::InvalidArgument(_))));
    assert!(matches!(nodes[1].changes(Position::START), Err(Error::InvalidArgument(_))));

    nodes[0].compact_range(..).unwrap();
    nodes[0].put("logged", "").unwrap();
    drop(nodes);

    // The store `default` has the ID 1, and there is no store 2.
    let open = |node, store| Db::options().stale_replica(store).open(cluster.dir(node));
    assert!(matches!(open(1, 2), Err(Error::NotFound { .. })));
    // A witness has the data only for as long as it has the whole log. It may therefore fail, but
    // must not report the key as missing.
    assert!(!matches!(open(2, 1).and_then(|witness| witness.get("flushed")), Ok(None)));

    let survivor = open(1, 1).unwrap();
    assert_eq!(keys(survivor.iter()), "flushed logged");
    assert!(matches!(survivor.changes(survivor.position()), Err(Error::InvalidArgument(_))));
    survivor.checkpoint(cluster.dir(0)).unwrap();
    assert_eq!(keys(Db::open(cluster.dir(0)).unwrap().iter()), "flushed logged");
}

/// Regression: the uncommitted entries of a deposed leader were applied on top of a snapshot.
#[test]
fn a_stale_replica_applies_only_a_log_that_continues_its_tables() {
    use strandline_engine::{Commit, Engine, EngineOptions, Entry, EntryHeader, EntryKind};

    let cluster = Cluster::new(1);
    let dir = cluster.dir(1);
    let db = cluster.open(1);
    db.put("flushed", "").unwrap();
    db.compact_range(..).unwrap();
    db.put("logged", "").unwrap();
    db.close().unwrap();

    for (term_offset, expected) in [(0, "flushed logged"), (1, "flushed")] {
        let options = EngineOptions { commit: Commit::External, ..EngineOptions::default() };
        let engine = Engine::open(&dir, options).unwrap();
        let flushed = engine.flushed();
        let mut entries = Vec::new();
        let mut reader = engine.log().reader(strandline_wal::Lsn(flushed.0 + 1));
        while let Some(records) = reader.next_records().unwrap() {
            entries.extend(records.iter().map(|record| record.unwrap().1.payload.to_vec()));
        }
        drop(reader);

        // A crash between the installation of a snapshot and the reset of the log can leave an
        // entry of another term at the flushed index.
        let term = Entry::decode(flushed, &entries[0]).unwrap().header.term + term_offset;
        let first = EntryHeader { term, ..EntryHeader::of_kind(EntryKind::NOOP) }.encode();
        engine.reset_log(flushed).unwrap();
        for entry in [first.to_vec()].iter().chain(&entries) {
            engine.log().wait(engine.log().append(entry).unwrap()).unwrap();
        }
        engine.close().unwrap();

        let files = crate::contents(&dir);
        assert_eq!(keys(Db::options().stale_replica(1).open(&dir).unwrap().iter()), expected);
        assert!(crate::contents(&dir) == files, "the reader has changed the directory");
    }
}

/// Regression: a worker that outlived its parent kept the directory locked and the port bound.
#[cfg(target_os = "linux")]
#[test]
#[allow(unsafe_code)]
#[ignore = "slow"]
fn a_forked_child_holds_neither_the_lock_nor_the_port() {
    let cluster = Cluster::new(1);
    let db = cluster.open(1);
    db.put("key", "").unwrap();

    // SAFETY: the child only makes system calls, and never returns.
    let child = unsafe { libc::fork() };
    if child == 0 {
        // SAFETY: as above.
        unsafe {
            libc::sleep(PATIENCE.as_secs() as u32);
            libc::_exit(0);
        }
    }

    // Wait until the child's fork handler has given up the node's files. Reopening alone would prove
    // nothing about the lock, because `close` unlocks for both processes, unlike the parent's
    // death.
    let dir = cluster.dir(1).canonicalize().unwrap();
    wait_for(|| {
        let mut open = std::fs::read_dir(format!("/proc/{child}/fd")).unwrap().flatten();
        let is_of_node = |path: std::path::PathBuf| path.starts_with(&dir);
        (!open.any(|entry| entry.path().read_link().is_ok_and(is_of_node))).then_some(())
    });
    db.close().unwrap();
    let reopened = cluster.open_with(1, cluster.options(1));

    // SAFETY: the child has not been waited for, so the id is still its own.
    let is_alive = unsafe {
        let is_alive = libc::waitpid(child, std::ptr::null_mut(), libc::WNOHANG) == 0;
        if is_alive {
            libc::kill(child, libc::SIGKILL);
            libc::waitpid(child, std::ptr::null_mut(), 0);
        }
        is_alive
    };
    assert!(is_alive);
    assert_eq!(keys(reopened.unwrap().iter()), "key");
}
