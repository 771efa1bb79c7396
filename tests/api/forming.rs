//! Founding, joining and recovering a cluster, and the fencing of a node whose directory is wrong.
//!
//! A *fenced* node has evidence that its directory is wrong, and neither votes nor serves. A
//! directory is *rolled back* by replacing it with an older copy, which these tests keep in
//! `cluster.dir(0)`.

use std::path::Path;
use std::time::Duration;

use strandline::replicated::Node;
use strandline::{Db, Durability, Error, ProblemKind, Severity};
use strandline_replication::cluster::joining::PeerPositions;
use strandline_replication::group::NodeId;

use crate::cluster::{Cluster, store, unused_address, voters};
use crate::monitoring::await_problem;
use crate::{copy_dir, keys, wait_for};

/// Whether the node in `dir` has been told that the log of `peer` has reached `index`.
fn has_seen(dir: &Path, peer: u64, index: u64) -> bool {
    let file = std::fs::read(dir.join("peer-positions")).unwrap();
    let seen = PeerPositions::decode(&file).unwrap_or_default().before_run(NodeId(peer), 0);
    seen.iter().any(|(_, position)| position.group == 1 && position.index >= index)
}

#[test]
#[ignore = "slow"]
fn a_local_store_becomes_a_founder_in_place() {
    // The founder with data need not be the first in the list.
    let cluster = Cluster::unfounded(3);
    let local = Db::options().durability(Durability::Memory).open(cluster.dir(2)).unwrap();
    local.put("flushed", "").unwrap();
    local.compact_range(..).unwrap();
    local.put("logged", "").unwrap();
    local.keyspace("moons").unwrap().put("io", "").unwrap();
    drop(local);

    let nodes = [1, 2, 3].map(|id| cluster.node(id));
    let stores = nodes.each_ref().map(|node| store(node, "default"));
    stores[0].put("replicated", "").unwrap();
    stores[2].keyspace("planets").unwrap().put("mars", "").unwrap();
    for db in &stores {
        assert_eq!(keys(db.iter()), "flushed logged replicated");
        assert_eq!(keys(db.keyspace("moons").unwrap().iter()), "io");
        assert_eq!(keys(db.keyspace("planets").unwrap().iter()), "mars");
    }

    // The data no longer depends on the node that brought it.
    wait_for(|| (voters(&stores[0]) == [1, 2, 3]).then_some(()));
    nodes[1].clone().close().unwrap();
    assert_eq!(keys(stores[0].iter()), "flushed logged replicated");
    assert!(matches!(Db::open(cluster.dir(2)), Err(Error::Incompatible(_))));
}

#[test]
fn two_local_stores_found_no_cluster_and_stay_local() {
    let cluster = Cluster::unfounded(2);
    for id in [1, 2] {
        Db::open(cluster.dir(id)).unwrap().put(id.to_string(), "").unwrap();
    }

    let options = |id| cluster.options(id).join_timeout(Duration::from_millis(100));
    let nodes = [1, 2].map(|id| Node::open(cluster.dir(id), options(id)).unwrap());
    for node in &nodes {
        wait_for(|| match node.store("default", &Db::options()) {
            Err(Error::Unavailable(reason)) => reason.contains("have data").then_some(()),
            other => panic!("{other:?}"),
        });
    }
    for node in nodes {
        node.close().unwrap();
    }

    for id in [1, 2] {
        assert_eq!(keys(Db::open(cluster.dir(id)).unwrap().iter()), id.to_string());
    }
}

#[test]
fn a_node_that_finds_nobody_does_not_serve_alone() {
    let cluster = Cluster::unfounded(2);
    let options = cluster.options(1).join_timeout(Duration::from_secs(1));
    let opened = cluster.open_with(1, options);
    let Err(Error::Unavailable(reason)) = opened else { panic!("{opened:?}") };
    assert!(reason.contains(&cluster.peers[1]), "{reason}");
}

#[test]
#[ignore = "slow"]
fn an_emptied_node_replaces_its_member() {
    let cluster = Cluster::new(3);
    let [first, second, third] = [1, 2, 3].map(|id| cluster.open(id));
    first.put("key", "").unwrap();
    assert!([&second, &third].iter().all(|db| keys(db.iter()) == "key"));

    // The first listed node is the one that would found a second cluster.
    first.close().unwrap();
    std::fs::remove_dir_all(cluster.dir(1)).unwrap();
    let first = cluster.open(1);
    assert_eq!(keys(first.iter()), "key");
    wait_for(|| (voters(&first) == [1, 2, 3]).then_some(()));
}

#[test]
#[ignore = "slow"]
fn a_fourth_node_joins_the_default_store_and_a_named_one() {
    let cluster = Cluster::new(3);
    let nodes = [1, 2, 3].map(|id| cluster.node(id));
    let names = ["default", "orders"];
    let stores = names.map(|name| nodes.each_ref().map(|node| store(node, name)));

    let address = unused_address().to_string();
    let fourth = Node::open(cluster.dir(4), cluster.options_at(&address)).unwrap();
    let addresses: Vec<_> = (1..).zip(cluster.peers.iter().cloned().chain([address])).collect();
    for (name, replicas) in names.into_iter().zip(&stores) {
        replicas[0].put(name, "").unwrap();
        let joined = store(&fourth, name);
        assert_eq!(keys(joined.iter()), name);
        wait_for(|| (voters(&joined) == [1, 2, 3, 4]).then_some(()));
        assert_eq!(joined.group().unwrap().status().unwrap().addresses, addresses);
    }
}

#[test]
#[ignore = "slow"]
fn a_directory_that_was_rolled_back_is_fenced() {
    let cluster = Cluster::new(3);
    let open = |id| cluster.open_with(id, cluster.options(id));
    let [first, second, third] = [1, 2, 3].map(|id| open(id).unwrap());
    third.put("early", "").unwrap();
    third.close().unwrap();
    copy_dir(&cluster.dir(3), &cluster.dir(0));

    let third = open(3).unwrap();
    for _ in 0..20 {
        third.put("late", "").unwrap();
    }

    // The peers can expose the rollback only once they have saved how far node 3's log has reached.
    let reached = third.index_of(third.position()).unwrap();
    wait_for(|| [1, 2].iter().all(|id| has_seen(&cluster.dir(*id), 3, reached)).then_some(()));
    third.close().unwrap();
    std::fs::remove_dir_all(cluster.dir(3)).unwrap();
    std::fs::rename(cluster.dir(0), cluster.dir(3)).unwrap();

    let error = match open(3) {
        Ok(db) => wait_for(|| db.get("late").err()),
        Err(error) => error,
    };
    assert!(error.to_string().contains("rolled back"), "{error}");
    let error = open(3).unwrap_err();
    assert!(error.to_string().contains("rolled back"), "{error}");

    first.put("unharmed", "").unwrap();
    assert_eq!(keys(second.iter()), "early late unharmed");
}

/// Regression: the intact node erased its committed writes to follow the new leader.
#[test]
#[ignore = "slow"]
fn a_node_keeps_the_writes_that_a_rolled_back_majority_has_lost() {
    let cluster = Cluster::new(3);
    let open = |id| cluster.open_with(id, cluster.options(id));
    let all = [1, 2, 3].map(|id| open(id).unwrap());
    all[0].put("common", "").unwrap();
    for db in &all {
        assert_eq!(keys(db.iter()), "common");
    }
    for db in all {
        db.close().unwrap();
    }
    copy_dir(&cluster.dir(2), &cluster.dir(0));

    let write = |ids: [u64; 2], key: &str| {
        let pair = ids.map(|id| open(id).unwrap());
        pair[0].put(key, "").unwrap();
        pair
    };

    // Nodes 1 and 2 commit `old`. Node 2 is then rolled back, and forms a majority with node 3 in
    // which nobody has that write.
    for db in write([1, 2], "old") {
        db.close().unwrap();
    }
    std::fs::remove_dir_all(cluster.dir(2)).unwrap();
    std::fs::rename(cluster.dir(0), cluster.dir(2)).unwrap();

    // Each restart causes an election. The history of nodes 2 and 3 must get the later term, so
    // that its leader prevails over node 1.
    for _ in 0..3 {
        for db in write([3, 2], "other") {
            db.close().unwrap();
        }
    }
    let [third, second] = write([3, 2], "other");

    let first = open(1).unwrap();
    let error = first.get("old").unwrap_err();
    assert!(matches!(error, Error::Diverged(_)), "{error:?}");
    let report = wait_for(|| third.group().unwrap().status().unwrap().diverged.pop());
    assert!(report.0 == 1 && report.1.contains("differ from entry"), "{report:?}");
    for (db, node) in [(&first, None), (&third, Some(1))] {
        await_problem(db, ProblemKind::Diverged, Some((Severity::Critical, node)));
    }
    wait_for(|| cluster.dir(1).join("FENCED").exists().then_some(()));
    for db in [first, second, third] {
        let _ = db.close();
    }
    assert!(matches!(open(1), Err(Error::Diverged(_))));

    // An operator chooses the history of node 1: empty the others, remove the fence, and recover.
    for id in [2, 3] {
        std::fs::remove_dir_all(cluster.dir(id)).unwrap();
    }
    std::fs::remove_file(cluster.dir(1).join("FENCED")).unwrap();
    let node = cluster.node(1);
    let db = store(&node, "default");
    node.recover(&[2, 3]).unwrap();
    db.put("new", "").unwrap();
    assert_eq!(keys(db.iter()), "common new old");
    await_problem(&db, ProblemKind::Diverged, None);
}

/// Regression: the node said that it was removed, and that its directory should be deleted.
#[test]
#[ignore = "slow"]
fn a_removed_node_reports_the_writes_that_a_rolled_back_majority_has_lost() {
    let cluster = Cluster::new(3);
    let close = |stores: Vec<Db>| {
        for db in stores {
            db.close().unwrap();
        }
    };
    let write = |ids: &[u64], key: &str| {
        let stores: Vec<_> = ids.iter().map(|id| cluster.open(*id)).collect();
        for db in &stores {
            db.put(key, "").unwrap();
        }
        stores
    };

    close(write(&[1, 2, 3], "common"));
    copy_dir(&cluster.dir(2), &cluster.dir(0));
    close(write(&[1, 2], "old"));
    std::fs::remove_dir_all(cluster.dir(2)).unwrap();
    std::fs::rename(cluster.dir(0), cluster.dir(2)).unwrap();

    let others = write(&[3, 2], "other");
    others[0].group().unwrap().force_remove_node(1).unwrap();
    let is_gone = |db: &Db| db.group().unwrap().status().unwrap().addresses.len() == 2;
    wait_for(|| others.iter().all(is_gone).then_some(()));

    let first = cluster.open(1);
    wait_for(|| matches!(first.get("old"), Err(Error::Diverged(_))).then_some(()));
    assert_eq!(wait_for(|| others[0].group().unwrap().status().unwrap().diverged.pop()).0, 1);
}

/// Regression: the library had no way to recover, so the survivor's data could not be read.
#[test]
#[ignore = "slow"]
fn a_survivor_recovers_all_its_stores() {
    let cluster = Cluster::new(3);
    let open = |id| {
        let node = cluster.node(id);
        let default = store(&node, "default");
        (node, default)
    };
    let nodes = [1, 2, 3].map(open);
    let orders = nodes.each_ref().map(|(node, _)| store(node, "orders"));
    for db in [&nodes[0].1, &orders[0]] {
        db.put("old", "").unwrap();
        assert_eq!(keys(db.iter()), "old");
    }
    let timelines = [&nodes[0].1, &orders[0]].map(|db| db.timeline().unwrap());
    assert!(!wait_for(|| nodes[0].0.plan_recovery().ok()).is_needed);
    for (node, _) in nodes {
        node.close().unwrap();
    }

    // The survivor starts first. A peer that still waits to dial it again would drop its answer,
    // and the plan would wait for a timeout.
    let (node, default) = open(1);
    let orders = store(&node, "orders");

    // The other nodes answer with empty disks, which saves waiting for silent ones.
    let _emptied = [2, 3].map(|id| {
        std::fs::remove_dir_all(cluster.dir(id)).unwrap();
        open(id)
    });
    let plan = wait_for(|| node.plan_recovery().ok().filter(|plan| plan.silent_nodes.is_empty()));
    assert!(plan.is_needed && plan.rebuilt_stores.len() == 2, "{plan:?}");

    // The argument must list exactly the nodes that do not answer, and there are none.
    assert!(matches!(node.recover(&[2]), Err(Error::InvalidArgument(_))));

    assert_eq!(node.recover(&[]).unwrap(), plan);
    for db in [default, orders] {
        db.put("new", "").unwrap();
        assert!(!timelines.contains(&db.timeline().unwrap()));
        assert_eq!(keys(db.iter()), "new old");
    }
}
