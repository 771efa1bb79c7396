//! Mistakes produce typed errors and change nothing.

use std::sync::Arc;
use std::time::Duration;

use strandline_disk::RealDisk;
use strandline_node::{
    Error, GroupHandle, GroupId, Joining, KeyspaceId, NodeId, NodeOptions, Refusal, StorageError,
};

use crate::cluster::{Cluster, Counter, Stub, Writes, get, open_node, wait_for, wait_until};

#[test]
fn a_malformed_or_unprotected_list_of_nodes_is_rejected() {
    for join in ["", "host", "host:0x", "1=host:1", "a:1,a:1"] {
        assert!(matches!(NodeOptions::new("a:1", join), Err(Error::PeerList(_))), "{join}");
    }
    let public = NodeOptions::new("10.0.0.1:7101", "10.0.0.1:7101").unwrap();
    assert!(matches!(Joining::start("unused", public.clone()), Err(Error::Unauthenticated)));
    let missing = NodeOptions { secret_file: Some("/missing".into()), ..public };
    assert!(matches!(Joining::start("unused", missing), Err(Error::Secret(_))));
}

#[test]
fn a_wrong_secret_is_named_as_the_reason_for_having_no_leader() {
    let mut cluster = Cluster::new(2);
    cluster.options.request_timeout = Duration::from_millis(100);
    cluster.start_all();
    // The cluster now exists. Restart its nodes, each with a different secret.
    cluster.set_secrets(false);
    cluster.start_all();
    wait_for(|| match cluster.groups[0].put("key", b"value") {
        Err(Error::WrongSecret { peer: NodeId(2) }) => Some(()),
        Ok(_) => panic!("the write succeeded"),
        Err(_) => None,
    });
}

#[test]
fn a_wrong_secret_is_named_as_the_reason_for_waiting() {
    let mut cluster = Cluster::new(2);
    cluster.set_secrets(false);
    let joining = cluster.start_joining();
    wait_for(|| match joining[0].wait(Duration::ZERO) {
        Err(Error::Waiting(reason)) => reason.contains("secret").then_some(()),
        other => panic!("{other:?}"),
    });
}

#[test]
#[ignore = "slow"]
fn a_younger_cluster_at_the_address_of_a_member_is_fenced_and_left_intact() {
    let mut cluster = Cluster::start(3);
    cluster.groups[0].put("key", b"value").unwrap();
    assert!(cluster.groups.iter().all(|group| get(group, "key").is_some()));
    cluster.groups.clear();

    // While the others are down, the third node founds a cluster in another directory.
    let options = NodeOptions { must_init: true, ..cluster.nodes[2].clone() };
    let open_stranger = || open_node(cluster.dir(0), options.clone());
    let stranger = open_stranger().unwrap();
    let group = cluster.group(&stranger);
    group.put("key", b"other").unwrap();

    let members = [1, 2].map(|id| cluster.group(&cluster.open(id)));
    let cause = wait_for(|| stranger.fenced().map(ToString::to_string));
    assert!(cause.contains("cluster"), "{cause}");
    assert!(group.put("key", b"late").is_err());
    assert!(matches!(group.catch_up(Duration::from_secs(60)), Err(Error::Fenced(_))));
    assert_eq!(get(&members[0], "key"), Some(b"value".to_vec()));

    // A fenced node closes its groups on a thread of its own, which keeps the port until it is done.
    drop((group, stranger));
    wait_until(|| open_stranger().unwrap_err().to_string().contains(&cause));
    assert!(GroupId::FIRST.dir(&cluster.dir(0)).exists());
}

#[test]
fn keyspace_names_that_are_invalid_reserved_or_repeated_are_rejected() {
    let cluster = Cluster::new(1);
    let node = cluster.open(1);
    for names in [&[""][..], &["default"], &["same", "same"]] {
        let keyspaces = names.iter().copied().zip((1..).map(KeyspaceId)).collect();
        let opened = node.group(cluster.options.clone(), Stub { keyspaces, apply: |_| Ok(()) });
        assert!(matches!(opened, Err(Error::InvalidInput(_))), "{names:?}");
    }
}

const BROKEN: Stub = Stub { keyspaces: Vec::new(), apply: |_| panic!("a bug in the machine") };

#[test]
fn a_local_group_does_not_open_after_a_panic_during_replay() {
    let cluster = Cluster::new(1);
    let dir = &cluster.dir(1);
    let options = cluster.options.db.clone();
    let disk = Arc::new(RealDisk::open(dir, None).unwrap());
    let group = GroupHandle::open_local(disk.clone(), dir, options.clone(), Counter).unwrap();
    assert_eq!(group.execute(b"count").unwrap(), [1]);
    group.close().unwrap();

    let error = GroupHandle::open_local(disk.clone(), dir, options.clone(), BROKEN).unwrap_err();
    assert!(matches!(error, StorageError::ApplyPanicked { .. }), "{error}");
    assert!(error.to_string().contains("a bug in the machine"), "{error}");

    let group = GroupHandle::open_local(disk, dir, options, Counter).unwrap();
    assert_eq!(get(&group, "count"), Some(vec![1]));
}

#[test]
#[ignore = "slow"]
fn a_replica_serves_nothing_after_a_panic_during_replay() {
    let mut cluster = Cluster::start(1);
    assert_eq!(cluster.groups.remove(0).execute(b"count").unwrap(), [1]);

    // A replica replays its log only after it has opened and learned what is committed.
    let node = cluster.open(1);
    let group = node.group(cluster.options.clone(), BROKEN).unwrap();
    assert!(matches!(group.catch_up(Duration::ZERO), Err(Error::Refused(Refusal::Stopped))));
    assert!(matches!(group.put("key", b"value"), Err(Error::Refused(Refusal::Stopped))));
    assert!(!group.is_readable(Duration::from_secs(3600)));
    assert!(group.failure().is_some_and(|reason| reason.contains("a bug in the machine")));
    drop((group, node));

    cluster.start_all();
    assert_eq!(get(&cluster.groups[0], "count"), Some(vec![1]));
}

/// Regression: the node founded its cluster again, and so returned to version 1 of the map.
#[test]
#[ignore = "slow"]
fn the_only_founder_does_not_start_after_its_map_was_deleted() {
    let mut cluster = Cluster::start(1);
    cluster.groups[0].put("key", b"value").unwrap();
    cluster.groups.clear();

    std::fs::remove_file(cluster.dir(1).join("cluster-map")).unwrap();
    let error = cluster.start_joining()[0].init().unwrap_err().to_string();
    assert!(error.contains("is node 1 of cluster"), "{error}");
}
