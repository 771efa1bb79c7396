//! Mistakes produce typed errors and change nothing.

use std::sync::Arc;
use std::time::Duration;

use strandline_disk::RealDisk;
use strandline_node::{
    Changes, Entry, Error, GroupHandle, GroupId, Joining, KeyspaceId, Machine, Node, NodeId,
    NodeOptions, Refusal, ReplyBuffer, Secret, StorageError,
};

use crate::cluster::{Cluster, Counter, Writes, get, wait_for};

#[test]
fn a_malformed_or_unprotected_list_of_nodes_is_rejected() {
    for join in ["", "host", "host:0x", "1=host:1", "a:1,a:1"] {
        assert!(matches!(NodeOptions::new("a:1", join), Err(Error::PeerList(_))), "{join}");
    }
    let public = NodeOptions::new("10.0.0.1:7101", "10.0.0.1:7101").unwrap();
    assert!(matches!(Node::open("unused", public.clone()), Err(Error::Unauthenticated)));
    assert!(matches!(Node::open("unused", public.secret_file("/missing")), Err(Error::Secret(_))));
}

#[test]
fn a_wrong_secret_is_named_as_the_reason_for_having_no_leader() {
    let mut cluster = Cluster::new(2);
    cluster.options.request_timeout = Duration::from_millis(100);
    cluster.start_all(|_, options| options);
    cluster.start_all(|id, options| {
        options.secret(Secret::new(format!("the secret of node {id}").as_bytes()).unwrap())
    });
    wait_for(|| match cluster.groups[0].put("key", b"value") {
        Err(Error::WrongSecret { peer: NodeId(2) }) => Some(()),
        Ok(_) => panic!("the write succeeded"),
        Err(_) => None,
    });
}

#[test]
fn a_wrong_secret_is_named_as_the_reason_for_waiting() {
    let cluster = Cluster::new(2);
    let joining = cluster.start_joining(|id, options| {
        options.secret(Secret::new(format!("the secret of node {id}").as_bytes()).unwrap())
    });
    wait_for(|| match joining[0].wait(Duration::ZERO) {
        Err(Error::Waiting(reason)) => reason.contains("secret").then_some(()),
        other => panic!("{other:?}"),
    });
}

#[test]
fn a_younger_cluster_at_the_address_of_a_member_is_fenced_and_left_intact() {
    let mut cluster = Cluster::start(3);
    cluster.groups[0].put("key", b"value").unwrap();
    assert!(cluster.groups.iter().all(|group| get(group, "key").is_some()));
    cluster.groups.clear();

    // While the others are down, the third node founds a cluster in another directory.
    let dir = cluster.dir.path().join("other");
    let options = cluster.node_options(3).init(true);
    let stranger = Node::open(&dir, options.clone()).unwrap();
    let group = stranger.group(cluster.options.clone(), Counter).unwrap();
    group.put("key", b"other").unwrap();

    let members = [1, 2].map(|id| cluster.open(id, cluster.node_options(id)).unwrap());
    let cause = wait_for(|| stranger.fenced().map(str::to_owned));
    assert!(cause.contains("cluster"), "{cause}");
    assert!(group.put("key", b"late").is_err());
    assert!(matches!(group.read_stale(Duration::from_secs(60)), Err(Error::Fenced(_))));
    assert_eq!(get(&members[0], "key"), Some(b"value".to_vec()));

    // A fenced node closes its groups on a thread of its own, which keeps the port until it is done.
    drop((group, stranger));
    let refusal = || Node::open(&dir, options.clone()).unwrap_err().to_string();
    wait_for(|| refusal().contains(&cause).then_some(()));
    assert!(GroupId::FIRST.dir(&dir).exists());
}

/// Declares the given keyspaces.
struct Declares(Vec<(&'static str, KeyspaceId)>);

impl Machine for Declares {
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        &self.0
    }

    fn apply(
        &mut self,
        _: &Entry<'_>,
        _: &mut Changes<'_>,
        _: ReplyBuffer<'_>,
    ) -> Result<(), StorageError> {
        Ok(())
    }
}

#[test]
fn keyspace_names_that_are_invalid_reserved_or_repeated_are_rejected() {
    let cluster = Cluster::new(1);
    let node = Node::open(&cluster.dir, cluster.node_options(1)).unwrap();
    for names in [&[""][..], &["default"], &["same", "same"]] {
        let machine = Declares(names.iter().copied().zip((1..).map(KeyspaceId)).collect());
        let opened = node.group(cluster.options.clone(), machine);
        assert!(matches!(opened, Err(Error::InvalidInput(_))), "{names:?}");
    }
}

/// Panics on every command.
struct Broken;

impl Machine for Broken {
    fn apply(
        &mut self,
        _: &Entry<'_>,
        _: &mut Changes<'_>,
        _: ReplyBuffer<'_>,
    ) -> Result<(), StorageError> {
        panic!("a bug in the machine")
    }
}

#[test]
fn a_local_group_does_not_open_after_a_panic_during_replay() {
    let Cluster { dir, options, .. } = Cluster::new(1);
    let (dir, options) = (dir.path(), options.db);
    let disk = Arc::new(RealDisk::open(dir, None).unwrap());
    let group = GroupHandle::open_local(disk.clone(), dir, options.clone(), Counter).unwrap();
    assert_eq!(group.execute(b"count").unwrap(), [1]);
    group.close().unwrap();

    let error = GroupHandle::open_local(disk.clone(), dir, options.clone(), Broken).unwrap_err();
    assert!(matches!(error, StorageError::ApplyPanicked { .. }), "{error}");
    assert!(error.to_string().contains("a bug in the machine"), "{error}");

    let group = GroupHandle::open_local(disk, dir, options, Counter).unwrap();
    assert_eq!(get(&group, "count"), Some(vec![1]));
}

#[test]
fn a_replica_serves_nothing_after_a_panic_during_replay() {
    let mut cluster = Cluster::start(1);
    assert_eq!(cluster.groups.remove(0).execute(b"count").unwrap(), [1]);

    // A replica replays its log only after it has opened and learned what is committed.
    let node = Node::open(cluster.dir.path().join("1"), cluster.node_options(1)).unwrap();
    let group = node.group(cluster.options.clone(), Broken).unwrap();
    assert!(matches!(group.read(), Err(Error::Refused(Refusal::Stopped))));
    assert!(matches!(group.put("key", b"value"), Err(Error::Refused(Refusal::Stopped))));
    assert!(!group.is_readable(Duration::from_secs(3600)));
    assert!(group.failure().is_some_and(|reason| reason.contains("a bug in the machine")));
    drop((group, node));

    cluster.start_all(|_, options| options);
    assert_eq!(get(&cluster.groups[0], "count"), Some(vec![1]));
}

/// Regression: the node founded its cluster again, and so returned to version 1 of the map.
#[test]
fn the_only_founder_does_not_start_after_its_map_was_deleted() {
    let mut cluster = Cluster::start(1);
    cluster.groups[0].put("key", b"value").unwrap();
    cluster.groups.clear();

    let dir = cluster.dir.path().join("1");
    std::fs::remove_file(dir.join("cluster-map")).unwrap();
    let joining = Joining::start(&dir, cluster.node_options(1)).unwrap();
    let error = joining.init().unwrap_err().to_string();
    assert!(error.contains("is node 1 of cluster"), "{error}");
}
