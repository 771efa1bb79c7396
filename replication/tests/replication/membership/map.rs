//! Replicas take their identity from the cluster map, and the leader follows the map's plan.

use crate::common;

use std::path::Path;

use common::groups::{GROUP, Groups};
use strandline_disk::Disk as _;
use strandline_replication::cluster::{ClusterMap, MapChange};
use strandline_replication::group::{ClusterId, Input, NodeId};
use strandline_replication::{MemberRole, Participation, RecoveryStatus};

fn lose_log(groups: &mut Groups, id: u64) {
    groups.stop(id);
    common::remove_log(&groups.disks[&id]);
    groups.open(id);
}

#[test]
fn a_wiped_replica_rejoins_under_a_new_id() {
    for (wiped, witnesses) in [(1, &[][..]), (2, &[]), (2, &[3]), (3, &[3])] {
        let mut groups = Groups::start(3, witnesses);
        groups.transfer(1);
        assert!(groups.write(1, b"kept"));
        let old = groups.status(wiped).id;
        groups.wipe(wiped);
        assert_eq!(groups.status(wiped).participation, Participation::Dormant);
        groups.until("it has an id", |groups| groups.status(wiped).id != old);
        groups.settle();
        let members = groups.status(wiped).membership;
        assert!(members.voters().len() == 3 && !members.contains(old), "{members:?}");
        assert!(groups.has(1, b"kept") && groups.has(2, b"kept"));
    }
}

#[test]
fn an_empty_disk_does_not_vote_under_its_old_identity() {
    common::groups::replace_the_disk_of_the_second_copy();
}

#[test]
fn an_unusable_directory_is_set_aside_and_replaced() {
    let mut groups = Groups::start(3, &[]);
    assert!(groups.write(1, b"kept"));
    groups.stop(2);
    let path = Path::new(common::DIR).join("groups/1/hard-state");
    [33, 4096 + 33].into_iter().for_each(|at| groups.disks[&2].flip_bit(&path, 8 * at));
    groups.open(2);
    let aside = groups.running[&2].replica().set_aside().unwrap().path.clone();
    assert!(groups.disks[&2].exists(&aside.join("hard-state")).unwrap());
    groups.settle();
    assert!(groups.has(2, b"kept") && groups.status(2).id.generation() > 0);
}

/// The two empty nodes were a majority of the founders.
#[test]
fn two_disks_replaced_at_once_do_not_elect_each_other() {
    let mut groups = Groups::start(3, &[]);
    [4, 5].into_iter().for_each(|id| groups.add(id));
    groups.settle();
    assert!(groups.write(1, b"kept"));
    (3..=5).for_each(|id| groups.stop(id));
    [1, 2].into_iter().for_each(|id| drop(groups.wipe(id)));
    groups.rounds(200);
    assert_eq!(groups.leader(), None);
    (3..=5).for_each(|id| groups.open(id));
    groups.settle();
    assert!((1..=5).all(|id| groups.has(id, b"kept")));
}

/// Node 2 never learns that it was removed, and reaches only node 1, which has lost its data.
#[test]
fn a_removed_node_cannot_form_a_second_cluster() {
    let mut groups = Groups::start(2, &[]);
    groups.transfer(1);
    groups.remove(2);
    while groups.status(1).membership.contains(groups.status(2).id) {
        groups.advance();
    }
    groups.stop(2);
    groups.queue.clear();
    [3, 4].into_iter().for_each(|id| groups.add(id));
    groups.settle();
    assert!(groups.write(1, b"kept"));
    groups.wipe(1);
    groups.until("it has an id", |groups| groups.status(1).id.generation() > 0);
    groups.apart.extend([1, 2]);
    groups.open(2);
    groups.rounds(200);
    assert!(!groups.write(1, b"forked") && !groups.write(2, b"forked"));
    groups.apart.clear();
    groups.settle();
    assert!(groups.has(1, b"kept"));
    assert_eq!(groups.status(2).participation, Participation::Fenced);
}

/// Node 1 founded the cluster alone. With an empty disk and `cluster init`, it founds another one
/// in which it has the same replica id.
#[test]
fn a_cluster_that_is_founded_again_exchanges_no_messages_with_the_first() {
    let mut groups = Groups::start(1, &[]);
    let mut second =
        ClusterMap { cluster: ClusterId(7), version: 100, ..ClusterMap::clone(&groups.map) };
    [2, 3].into_iter().for_each(|id| groups.add(id));
    groups.settle();
    groups.transfer(2);
    groups.stop(1);
    groups.disks.remove(&1);
    groups.open_in(second.cluster, 1);
    let placement = &mut second.groups.get_mut(&GROUP).unwrap().replicas[0];
    placement.directory = Some(groups.status(1).directory);
    groups.step(1, Input::Map(second.into()));
    groups.rounds(50);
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
fn an_election_does_not_wait_for_a_lost_disk() {
    let mut groups = Groups::start(3, &[]);
    assert!(groups.write(1, b"kept"));
    groups.stop(3);
    lose_log(&mut groups, 2);
    groups.stop(1);
    groups.open(1);
    groups.rounds(100);
    assert_eq!(groups.leader(), None, "node 3 may have entries that node 2 has lost");
    groups.wipe(3);
    groups.settle();
    assert!((1..=3).all(|id| groups.has(id, b"kept")));
}

/// The witness needs a snapshot, which waits for the other data node unless that one's disk is
/// lost.
#[test]
fn a_witness_without_its_log_catches_up_once_the_lost_data_node_has_a_new_disk() {
    let mut groups = Groups::start(3, &[3]);
    groups.transfer(1);
    let mut number = 0_u32;
    while groups.status(1).first.0 <= 1 {
        number += 1;
        assert!(number < 500, "the log is never trimmed");
        assert!(groups.write(1, &number.to_le_bytes().repeat(250)));
    }
    groups.stop(2);
    groups.stop(1);
    groups.open(1);
    groups.until("a leader", |groups| groups.leader() == Some(1));
    lose_log(&mut groups, 3);
    groups.wipe(2);
    groups.settle();
    assert!(groups.write(2, b"after"));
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

#[test]
fn a_voter_stays_until_its_replacement_has_caught_up() {
    let mut groups = Groups::start(3, &[]);
    groups.add(4);
    groups.stop(4);
    groups.remove(3);
    groups.rounds(100);
    assert_eq!(groups.status(1).membership.voters().len(), 3);
    assert!(groups.map.hosts(GROUP, NodeId(3)));
    groups.open(4);
    groups.settle();
    assert_eq!(groups.status(1).membership.on_node(NodeId(3)), None);
}

#[test]
fn a_voter_stays_while_the_others_are_no_healthy_majority() {
    let mut groups = Groups::start(3, &[]);
    groups.transfer(1);
    groups.stop(2);
    groups.rounds(30);
    groups.remove(3);
    groups.rounds(100);
    assert!(groups.write(1, b"still available"));
    groups.open(2);
    groups.settle();
    assert_eq!(groups.status(1).membership.voters().len(), 2);
}

/// The leader fails for good after each message of a promotion in turn.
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

#[test]
fn leadership_follows_the_preference_and_a_manual_transfer_replaces_it() {
    let mut groups = Groups::start(3, &[]);
    groups.transfer(1);
    groups.change(&MapChange::PreferLeader { group: GROUP, node: NodeId(2), instead_of: None });
    groups.until("the preferred node leads", |groups| groups.leader() == Some(2));
    groups.transfer(3);
    groups.rounds(500);
    assert_eq!((groups.leader(), groups.plan().preferred_leader), (Some(3), Some(NodeId(3))));
}

#[test]
fn old_members_are_fenced_after_a_recovery() {
    common::groups::return_after_a_recovery();
}

#[test]
fn a_survivor_that_is_ahead_of_the_seed_is_fenced() {
    common::groups::recover_from_the_older_survivor();
}

#[test]
fn the_other_survivors_of_a_recovery_keep_their_data() {
    let mut groups = Groups::start(5, &[]);
    groups.transfer(3);
    assert!(groups.write(3, b"early"));
    groups.apart.insert(2);
    assert!(groups.write(3, b"late"));
    (3..=5).for_each(|id| groups.stop(id));
    groups.apart.clear();
    groups.recover(1, &[2]);
    groups.settle();
    assert!(groups.has(2, b"early") && groups.has(2, b"late"));
    assert_eq!(groups.status(1).membership.voters().len(), 2);
}

#[test]
fn a_sole_voter_without_its_log_leads_only_after_a_recovery() {
    let mut groups = Groups::start(1, &[]);
    assert!(groups.write(1, b"flushed"));
    groups.running[&1].replica().db().flush().unwrap();
    lose_log(&mut groups, 1);
    groups.rounds(100);
    assert_eq!(groups.leader(), None);
    assert_eq!(groups.status(1).recovery_status, RecoveryStatus::RecoveringTail);
    groups.recover(1, &[]);
    groups.settle();
    assert!(groups.has(1, b"flushed") && groups.write(1, b"new"));
}

/// The seed's log ends in a joint membership, and it loses power after each step of the recovery.
#[test]
fn a_recovery_survives_power_cuts() {
    for ticks in 0..6 {
        let mut groups = Groups::start(3, &[]);
        assert!(groups.write(1, b"kept"));
        groups.add(4);
        while !groups.status(1).membership.is_joint() {
            groups.advance();
        }
        (2..=4).for_each(|id| groups.stop(id));
        groups.recover(1, &[]);
        groups.rounds(ticks);
        groups.disks[&1].power_cut();
        groups.running.remove(&1);
        groups.open(1);
        groups.wipe(2);
        groups.settle();
        assert!(groups.has(2, b"kept"), "after {ticks} ticks");
    }
}
