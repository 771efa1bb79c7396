//! Replicas take their identity from the cluster map, and the leader follows the map's plan.
//!
//! The *plan* lists the wanted replicas of a group. A new directory gets a replica id of a higher
//! *generation*. A replica that the map no longer lists is *fenced*, and neither votes nor serves.

use strandline_disk::Disk as _;
use strandline_replication::cluster::ClusterMap;
use strandline_replication::group::{ClusterId, Input, NodeId};
use strandline_replication::{MemberRole, Participation};

use crate::common;
use crate::common::groups::{GROUP, Groups};

#[test]
fn an_unusable_directory_is_set_aside_and_replaced() {
    let mut groups = Groups::start(3, &[]);
    assert!(groups.write(1, b"kept"));
    groups.stop(2);
    let path = common::group_file("hard-state");
    // Corrupt both copies of the hard state, so that the replica has lost its identity and vote.
    for at in [33, 4096 + 33] {
        groups.disks[&2].flip_bit(&path, 8 * at);
    }
    groups.open(2);
    let aside = groups.running[&2].replica().repairs().set_aside.clone().unwrap().path;
    assert!(groups.disks[&2].exists(&aside.join("hard-state")).unwrap());
    groups.settle();
    assert!(groups.has(2, b"kept") && groups.status(2).id.generation() > 0);
}

/// Node 1 founded the cluster alone. With an empty disk and `cluster init`, it founds another one
/// in which it has the same replica id.
#[test]
fn a_cluster_that_is_founded_again_exchanges_no_messages_with_the_first() {
    let mut groups = Groups::start(1, &[]);
    let mut second =
        ClusterMap { cluster: ClusterId(7), version: 100, ..ClusterMap::clone(&groups.map) };
    for id in [2, 3] {
        groups.add(id);
    }
    groups.settle();
    groups.transfer(2);
    groups.stop(1);
    groups.disks.remove(&1);
    groups.open_in(second.cluster, 1);
    let placement = &mut second.groups.get_mut(&GROUP).unwrap().replicas[0];
    placement.directory = Some(groups.status(1).directory);
    groups.step(1, Input::Map(second.into()));
    groups.rounds(50);
    // Node 2 now has a majority only if node 1, which is in the other cluster, answers it.
    groups.stop(3);
    assert!(!groups.write(2, b"unsafe"), "the empty node has acknowledged under its old id");
}

#[test]
fn a_replaced_disk_that_returns_is_fenced() {
    let mut groups = Groups::start(3, &[]);
    let old = groups.wipe(3);
    groups.settle();
    groups.stop(3);
    groups.disks.insert(3, old);
    groups.open(3);
    groups.rounds(20);
    assert_eq!(groups.status(3).participation, Participation::Fenced);
}

#[test]
fn a_leader_that_is_removed_transfers_leadership_first() {
    let mut groups = Groups::start(3, &[]);
    groups.transfer(1);
    groups.remove(1);
    let id = groups.status(1).id;
    while groups.leader() == Some(1) {
        assert!(
            groups.status(1).membership.get(id).is_some() && groups.map.hosts(GROUP, NodeId(1))
        );
        groups.advance();
    }
    groups.settle();
    groups.rounds(2);
    assert!(!groups.map.hosts(GROUP, NodeId(1)));
    assert_eq!(groups.status(1).participation, Participation::Fenced);
}

/// A process of the library can have more entries in flight than a peer may lag by.
#[test]
fn a_learner_is_promoted_while_thousands_of_entries_are_in_flight() {
    let mut groups = Groups::start_with(3, &[], Default::default(), |options| {
        options.uncommitted_len_max = 1 << 20;
    });
    groups.transfer(1);
    groups.add(4);
    let has_learner_with_log = |groups: &Groups| {
        groups.status(1).peers.iter().any(|peer| !peer.role.votes() && peer.matched.0 > 0)
    };
    while !has_learner_with_log(&groups) {
        groups.advance();
    }

    groups.deliver_all();
    groups.propose(1, &[&b"key"[..]; 5000]);
    assert!(has_learner_with_log(&groups) && !groups.status(1).is_changing);

    // The leader reviews its peers once in five ticks.
    for _ in 0..5 {
        groups.step(1, Input::Tick);
    }
    assert!(groups.status(1).is_changing);
}

/// The leader fails for good after each message in turn, while it promotes the learner 4 to a
/// voter. `settle` panics unless the others elect a leader and finish the promotion.
#[test]
fn a_leader_is_elected_if_the_last_one_fails_during_a_promotion() {
    for delivered in (0..40).step_by(common::stride()) {
        let mut groups = Groups::start(3, &[]);
        groups.transfer(1);
        groups.add(4);
        let is_promoting = |groups: &Groups| {
            let status = groups.status(1);
            let member = status.membership.on_node(NodeId(4));
            let is_learner = member.is_some_and(|member| member.role == MemberRole::Learner);
            is_learner && !status.membership.is_joint() && status.is_changing && {
                status.peers.iter().any(|peer| !peer.role.votes() && peer.matched.0 > 0)
            }
        };
        while !is_promoting(&groups) {
            groups.advance();
        }
        for _ in 0..delivered {
            groups.advance();
        }
        groups.stop(1);
        groups.queue.retain(|(from, ..)| *from != 1);
        groups.settle();
    }
}
