//! Failover, state machines and membership of a replicated store.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use strandline::backup::{Point, Progress, Target};
use strandline::replicated::{self, Command, Machine, Node, NodeOptions};
use strandline::{Change, Db, Error, Position, Result, Value};

use crate::changes::drain;
use crate::cluster::{Cluster, Relay, unused_address};
use crate::{PATIENCE, keys, wait_for};

fn number(value: Option<Value>) -> u64 {
    value.map_or(0, |value| u64::from_le_bytes(value[..].try_into().unwrap()))
}

fn leader(db: &Db) -> u64 {
    wait_for(|| db.group().unwrap().status().unwrap().leader)
}

#[test]
fn transfers_are_applied_exactly_once_while_leaders_stop() {
    let cluster = Cluster::new(3);
    let open = |id| cluster.open(id, &Db::options());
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
fn without_a_majority_requests_fail_and_say_whether_they_may_have_an_effect() {
    let cluster = Cluster::new(2);
    let options = cluster.options(1).request_timeout(Duration::from_millis(300));
    let db = Db::options().replicated(options).open(cluster.dir(1)).unwrap();
    assert!(matches!(db.put("key", "refused"), Err(Error::Unavailable(_))));
    assert!(matches!(db.get("key"), Err(Error::Unavailable(_))));
    assert!(matches!(db.snapshot().get(&db, "key"), Err(Error::Unavailable(_))));

    let other = cluster.open(2, &Db::options());
    assert_eq!(other.get("key").unwrap(), None);
    wait_for(|| db.put("key", "first").ok());
    other.close().unwrap();
    assert!(matches!(db.put("key", "second"), Err(Error::Unknown | Error::Unavailable(_))));

    let other = cluster.open(2, &Db::options());
    wait_for(|| db.put("key", "third").ok());
    assert_eq!(other.get("key").unwrap().unwrap(), "third");
}

#[test]
fn invalid_settings_are_reported_by_open() {
    let cluster = Cluster::new(1);
    let open = |node| Db::options().replicated(node).open(cluster.dir(1));
    for [address, join] in [["", ""], ["127.0.0.1:1", "host"], ["10.0.0.1:7101"; 2]] {
        assert!(matches!(open(NodeOptions::new(address, join)), Err(Error::InvalidArgument(_))));
    }
    open(cluster.options(1)).unwrap().put("key", "").unwrap();
    assert!(matches!(Db::open(cluster.dir(1)), Err(Error::Incompatible(_))));
    assert_eq!(keys(open(cluster.options(1)).unwrap().iter()), "key");
}

/// Regression: an empty local store was created beside the node's stores.
#[test]
fn the_directory_of_a_node_is_not_opened_as_a_local_store() {
    let cluster = Cluster::new(1);
    cluster.node(1).store("orders", &Db::options()).unwrap().put("key", "").unwrap();
    for is_read_only in [false, true] {
        let opened = Db::options().read_only(is_read_only).open(cluster.dir(1));
        assert!(matches!(opened, Err(Error::Incompatible(_))), "{opened:?}");
    }
}

#[test]
fn the_group_of_a_closed_store_reports_it() {
    let cluster = Cluster::new(1);
    let db = cluster.open(1, &Db::options());
    db.clone().close().unwrap();
    assert!(matches!(db.group().unwrap().status(), Err(Error::Closed)));
}

#[test]
fn a_witness_writes_but_serves_no_reads() {
    let cluster = Cluster::unfounded(2);
    let nodes = [1, 2].map(|id| Node::open(cluster.dir(id), cluster.options(id).witness(id == 2)));
    let [db, witness] = nodes.map(|node| node.unwrap().store("default", &Db::options()).unwrap());
    witness.put("key", "").unwrap();
    assert_eq!(keys(db.iter()), "key");
    assert!(matches!(witness.get("key"), Err(Error::Unavailable(_))));
    assert!(matches!(witness.changes(Position::START), Err(Error::Unavailable(_))));
}

#[test]
fn a_keyspace_that_all_nodes_create_and_one_drops_changes_once() {
    let cluster = Cluster::new(3);
    let nodes = [1, 2, 3].map(|id| cluster.open(id, &Db::options()));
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

/// Implements a range of versions. Version `n` adds `n` to a sum, and from version 2 on each
/// command is also recorded in the keyspace `audit`.
struct Counter(u32, u32);

impl Machine for Counter {
    fn name(&self) -> &str {
        "counter"
    }

    fn oldest_version(&self) -> u32 {
        self.0
    }

    fn version(&self) -> u32 {
        self.1
    }

    fn apply(&self, command: &mut Command<'_, '_>) -> Result<Vec<u8>> {
        assert!((self.0..=self.1).contains(&command.version()));
        let sum = number(command.get("default", "sum")?) + u64::from(command.version());
        command.put("default", "sum", sum.to_le_bytes())?;
        if command.version() >= 2 {
            command.put("audit", sum.to_string(), command.bytes())?;
        }
        Ok(vec![sum as u8])
    }
}

fn open_counter(cluster: &Cluster, id: u64, machine: Counter) -> Result<Db> {
    cluster.node(id).store_with("default", &Db::options(), machine)
}

fn add(db: &Db) -> Result<u8> {
    Ok(db.group().unwrap().execute("add")?[0])
}

#[test]
fn a_rolling_upgrade_changes_only_later_commands() {
    let cluster = Cluster::new(3);
    let mut nodes: Vec<_> =
        (1..=3).map(|id| open_counter(&cluster, id, Counter(1, 1)).unwrap()).collect();
    assert_eq!(add(&nodes[0]).unwrap(), 1);

    for id in 1..=3 {
        drop(nodes.remove(0));
        nodes.push(open_counter(&cluster, id, Counter(1, 2)).unwrap());
        assert_eq!(add(&nodes[2]).unwrap(), id as u8 + 1);
        let upgraded = wait_for(|| match nodes[2].group().unwrap().upgrade_machine() {
            Err(Error::Unavailable(_)) => None,
            upgraded => Some(upgraded),
        });
        assert_eq!(matches!(upgraded, Err(Error::MachineMismatch(_))), id < 3, "{upgraded:?}");
    }

    // A command that fails leaves nothing behind.
    assert_eq!(nodes[0].group().unwrap().machine_version().unwrap(), Some(2));
    assert!(
        matches!(add(&nodes[0]), Err(Error::InvalidArgument(reason)) if reason.contains("audit"))
    );
    let audit = nodes[1].keyspace("audit").unwrap();
    assert_eq!(add(&nodes[0]).unwrap(), 6);
    assert_eq!(keys(audit.iter()), "6");
    assert!(nodes.iter().all(|db| number(db.get("sum").unwrap()) == 6));

    let changes = drain(nodes[1].changes(Position::START).unwrap()).concat();
    assert_eq!(changes.iter().filter(|change| matches!(change, Change::Command(_))).count(), 5);
}

/// Regression: the empty node was sent the whole log, with the commands of version 1.
#[test]
fn an_empty_node_needs_no_version_that_is_out_of_force() {
    let cluster = Cluster::new(3);
    let open_all = |oldest, newest| {
        [1, 2, 3].map(|id| open_counter(&cluster, id, Counter(oldest, newest)).unwrap())
    };
    let nodes = open_all(1, 1);
    nodes[0].keyspace("audit").unwrap();
    add(&nodes[0]).unwrap();
    drop(nodes);

    let nodes = open_all(1, 2);
    wait_for(|| nodes[0].group().unwrap().upgrade_machine().ok());
    assert!(nodes.iter().all(|db| number(db.get("sum").unwrap()) == 1));
    drop(nodes);

    // One node replaces its disk, and another is added.
    std::fs::remove_dir_all(cluster.dir(3)).unwrap();
    let nodes = open_all(2, 2);
    assert_eq!(add(&nodes[0]).unwrap(), 3);
    assert_eq!(number(nodes[2].get("sum").unwrap()), 3);

    let options = cluster.options_at(&unused_address().to_string());
    let fourth = Node::open(cluster.dir(4), options).unwrap();
    let fourth = fourth.store_with("default", &Db::options(), Counter(2, 2)).unwrap();
    assert_eq!(add(&fourth).unwrap(), 5);
}

#[test]
fn a_directory_refuses_a_machine_that_lacks_its_version() {
    let cluster = Cluster::new(1);
    add(&open_counter(&cluster, 1, Counter(1, 1)).unwrap()).unwrap();
    assert!(matches!(open_counter(&cluster, 1, Counter(2, 2)), Err(Error::MachineMismatch(_))));
    let without = Db::options().replicated(cluster.options(1)).open(cluster.dir(1));
    assert!(matches!(without, Err(Error::MachineMismatch(_))));
    assert_eq!(add(&open_counter(&cluster, 1, Counter(1, 2)).unwrap()).unwrap(), 2);
}

#[test]
fn a_replica_with_another_version_stops_instead_of_diverging() {
    let cluster = Cluster::new(3);
    let nodes = [(1, 1), (2, 1), (3, 2)]
        .map(|(id, version)| open_counter(&cluster, id, Counter(version, version)).unwrap());
    let groups = nodes.each_ref().map(|db| db.group().unwrap());
    wait_for(|| (leader(&nodes[0]) != 3 || groups[2].transfer_leadership(1).is_ok()).then_some(()));

    assert_eq!((add(&nodes[0]).unwrap(), add(&nodes[1]).unwrap()), (1, 2));
    assert!(matches!(nodes[2].get("sum"), Err(Error::MachineMismatch(_))));
    assert!(groups[2].status().unwrap().failure.unwrap().contains("counter version 1"));
}

/// Has the versions of `Counter(1, 1)`, but another name.
struct Stranger;

impl Machine for Stranger {
    fn name(&self) -> &str {
        "stranger"
    }

    fn version(&self) -> u32 {
        1
    }

    fn apply(&self, _: &mut Command<'_, '_>) -> Result<Vec<u8>> {
        unreachable!("the commands are for another machine")
    }
}

#[test]
fn a_machine_with_another_name_and_the_same_version_is_refused_on_every_start() {
    let cluster = Cluster::new(3);
    let open_stranger = |id| cluster.node(id).store_with("default", &Db::options(), Stranger);
    let [first, second] = [1, 2].map(|id| open_counter(&cluster, id, Counter(1, 1)).unwrap());
    let third = open_stranger(3).unwrap();
    wait_for(|| {
        (leader(&first) != 3 || third.group().unwrap().transfer_leadership(1).is_ok()).then_some(())
    });

    assert_eq!(add(&first).unwrap(), 1);
    assert!(matches!(third.get("sum"), Err(Error::MachineMismatch(_))));
    drop(third);
    let read = open_stranger(3).and_then(|db| db.get("sum"));
    assert!(matches!(read, Err(Error::MachineMismatch(_))), "{read:?}");

    assert_eq!(number(second.get("sum").unwrap()), 1);
    drop(second);
    assert!(matches!(open_stranger(2), Err(Error::MachineMismatch(_))));
}

#[test]
fn membership_calls_change_only_their_own_store() {
    let cluster = Cluster::new(3);
    let nodes = [1, 2, 3].map(|id| cluster.node(id));
    let [first, orders] = ["default", "orders"]
        .map(|name| nodes.each_ref().map(|node| node.store(name, &Db::options()).unwrap()));
    orders[0].put("key", "").unwrap();
    let voters = |db: &Db| db.group().unwrap().status().unwrap().voters;

    let options = cluster.options_at(&unused_address().to_string());
    let fourth = Node::open(cluster.dir(4), options).unwrap();
    let joined = fourth.store("orders", &Db::options()).unwrap();
    assert_eq!(keys(joined.iter()), "key");

    orders[0].group().unwrap().remove_node(3).unwrap();
    assert_eq!((voters(&first[0]), voters(&orders[0])), (vec![1, 2, 3], vec![1, 2, 4]));
    first[2].put("key", "").unwrap();
}

/// Regression: requests waited for their timeout, and the feed for ever.
#[test]
fn a_node_that_has_left_the_cluster_says_so() {
    let cluster = Cluster::new(3);
    let nodes = [1, 2, 3].map(|id| cluster.open(id, &Db::options()));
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
    assert_removed(cluster.open(3, &Db::options()).get("key"));
}

#[track_caller]
fn assert_removed<T: std::fmt::Debug>(result: Result<T>) {
    assert!(matches!(result, Err(Error::Removed { .. })), "{result:?}");
}

#[test]
fn a_node_that_has_left_one_store_returns_with_an_empty_directory() {
    let cluster = Cluster::new(3);
    let nodes = [1, 2, 3].map(|id| cluster.node(id));
    let open = |node: &Node| node.store("orders", &Db::options()).unwrap();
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

/// Regression: the feed noticed the gap only after the next write.
#[test]
fn a_waiting_feed_learns_that_a_snapshot_has_skipped_its_commits() {
    let cluster = Cluster::new(3);
    let relay = Relay::new(&cluster.peers[2]);
    let open = |id, node: NodeOptions| {
        Db::options().replicated(node.retention_bytes(1)).open(cluster.dir(id)).unwrap()
    };
    let nodes = [1, 2].map(|id| open(id, cluster.options(id)));
    let third = open(3, cluster.options(3).listen(relay.destination.to_string()));
    let group = third.group().unwrap();
    wait_for(|| (leader(&third) != 3 || group.transfer_leadership(1).is_ok()).then_some(()));
    let mut feed = third.changes(Position::START).unwrap();

    relay.set_cut(true);
    wait_for(|| {
        (0..10).for_each(|_| nodes[0].put("key", [1; 100_000]).unwrap());
        let is_trimmed = |db: &Db| {
            db.compact_range(..).unwrap();
            let feed = db.changes(Position(third.position().0 + 10));
            matches!(feed, Err(Error::ChangesTrimmed { .. }))
        };
        (nodes.each_ref().map(is_trimmed) == [true; 2]).then_some(())
    });

    relay.set_cut(false);
    let waited = feed.next_timeout(PATIENCE).map(|commit| commit.map(|commit| commit.position));
    assert!(matches!(waited, Err(Error::ChangesTrimmed { .. })), "{waited:?}");
}

/// Regression: the backups of a program that had only named stores could not be restored.
#[test]
fn a_named_store_is_backed_up_together_with_the_default_store() {
    let cluster = Cluster::new(1);
    let target = Target::open(cluster.dir(0).to_str().unwrap()).unwrap();
    let back_up = |db: &Db| db.archiver(&target)?.backup(&Progress::default()).map(drop);
    let restore = || replicated::restore(&target, cluster.dir(2), &Point::Latest, |_| None);

    let node = cluster.node(1);
    let orders = node.store("orders", &Db::options()).unwrap();
    orders.put("order:1", "paid").unwrap();
    let error = back_up(&orders).unwrap_err();
    assert!(error.to_string().contains("the store `default`"), "{error}");

    let default = node.store("default", &Db::options()).unwrap();
    back_up(&orders).unwrap();
    let error = restore().unwrap_err();
    assert!(error.to_string().contains("no backup of group 1"), "{error}");
    assert_eq!(keys(default.iter()), "");
    back_up(&default).unwrap();
    node.close().unwrap();

    restore().unwrap();
    let node = Node::open(cluster.dir(2), cluster.options(1)).unwrap();
    let orders = node.store("orders", &Db::options()).unwrap();
    assert_eq!(orders.get("order:1").unwrap().unwrap(), "paid");
}

#[test]
fn a_backup_is_restored_as_a_new_cluster() {
    let cluster = Cluster::new(1);
    let db = open_counter(&cluster, 1, Counter(1, 1)).unwrap();
    let target = Target::open(cluster.dir(0).to_str().unwrap()).unwrap();
    add(&db).unwrap();
    let mut archiver = db.archiver(&target).unwrap();
    archiver.backup(&Progress::default()).unwrap();
    add(&db).unwrap();
    archiver.archive_log().unwrap();
    drop((archiver, db));

    let machine = |_| Some(Box::new(Counter(1, 1)) as _);
    replicated::restore(&target, cluster.dir(2), &Point::Latest, machine).unwrap();
    let node = Node::open(cluster.dir(2), cluster.options(1)).unwrap();
    assert_eq!(
        add(&node.store_with("default", &Db::options(), Counter(1, 1)).unwrap()).unwrap(),
        3
    );
}
