//! The plan of `cluster recover`: which majority is lost, and which survivor the group continues
//! from.
//!
//! There are two majorities. If that of the *acceptors*, which decide the cluster map, is lost, the
//! plan *forces* a new map without Paxos. If that of a group is lost, the group is rebuilt from one
//! survivor, its *seed*.

use std::collections::BTreeMap;

use strandline_replication::cluster::{
    ClusterMap, DirectoryId, NodeReport, RecoveryPlan, Survivor,
};
use strandline_replication::group::NodeId;

use crate::common::groups::{GROUP, Groups};

/// Plans with these acceptors, once the survivors have noticed that their leader is gone.
fn plan(groups: &mut Groups, acceptors: &[u64]) -> (ClusterMap, RecoveryPlan) {
    groups.rounds(60);
    let acceptors = acceptors.iter().map(|id| (NodeId(*id), DirectoryId(*id))).collect();
    let map = ClusterMap { acceptors, ..ClusterMap::clone(&groups.map) };
    let report = |id: &u64| {
        let replicas = Vec::from_iter(Survivor::of(GROUP, &groups.status(*id), false));
        (
            NodeId(*id),
            NodeReport { directory: DirectoryId(*id), map_version: map.version, replicas },
        )
    };
    let reports: BTreeMap<_, _> = groups.running.keys().map(report).collect();
    let plan = RecoveryPlan::new(&map, &reports);
    (map, plan)
}

#[test]
fn a_group_with_a_majority_is_left_alone_when_the_acceptors_are_lost() {
    let mut groups = Groups::start(5, &[]);
    for id in [4, 5] {
        groups.stop(id);
    }
    assert!(plan(&mut groups, &[1, 2, 5]).1.is_empty());
    let (map, plan) = plan(&mut groups, &[3, 4, 5]);
    assert!(plan.forces_map && plan.groups.is_empty());
    assert_eq!(plan.forced_map(&map, 1).unwrap().groups, map.groups);
}

#[test]
fn a_group_continues_from_its_most_up_to_date_survivor() {
    let mut groups = Groups::start(5, &[]);
    groups.transfer(3);
    // Node 1 misses the write, so node 2 will be the only survivor that has it.
    groups.apart.insert(1);
    assert!(groups.write(3, b"late"));
    for id in 3..=5 {
        groups.stop(id);
    }
    groups.queue.clear();
    groups.apart.clear();
    let (_, plan) = plan(&mut groups, &[1, 2, 3]);
    assert!(!plan.forces_map);
    assert_eq!(plan.groups[0].seed.node(), NodeId(2));
    // A change of the map can be applied twice.
    for change in plan.changes().chain(plan.changes()) {
        groups.change(&change);
    }
    groups.settle();
    assert!(groups.has(1, b"late"));
}

#[test]
fn a_leader_that_has_just_lost_its_followers_is_recovered() {
    let mut groups = Groups::start(3, &[]);
    groups.transfer(1);
    for id in [2, 3] {
        groups.stop(id);
    }
    assert_eq!(plan(&mut groups, &[1, 2, 3]).1.groups.len(), 1);
}

#[test]
fn a_replica_that_has_received_nothing_is_not_a_copy() {
    let mut groups = Groups::start(3, &[]);
    for id in 1..=3 {
        groups.stop(id);
    }
    groups.add(4);
    let (_, plan) = plan(&mut groups, &[4]);
    assert!(plan.groups.is_empty() && plan.without_copy == [GROUP], "{plan:?}");
}

/// A replica id is *unbound* until the map binds it to a directory. A map version that no
/// survivor has seen may have done so, and that directory may have voted. A forced map must
/// therefore replace the id with one of a much later generation.
#[test]
fn a_forced_map_gives_no_unbound_id_to_a_directory() {
    let mut groups = Groups::start(3, &[]);
    groups.add(4);
    groups.stop(4);
    let unbound = groups.plan().placement_on(NodeId(4)).unwrap().replica;
    let (map, plan) = plan(&mut groups, &[4]);
    let forced = plan.forced_map(&map, 1).unwrap();
    let id = forced.groups[&GROUP].placement_on(NodeId(4)).unwrap().replica;
    assert!(id.generation() > unbound.generation() + 1000);
}
