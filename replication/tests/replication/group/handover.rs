//! A member that resigns, stops, leaves or is deposed. Node 1 leads at first.
//!
//! A round is one tick of 10 ms. A node in `frozen` is not stepped, and one in `apart` is
//! partitioned. The bodies of the first tests are in `member_rules`, because `canaries.rs` runs
//! them too.

use strandline_replication::ReplicaId;
use strandline_replication::cluster::MapChange;
use strandline_replication::group::{Input, NodeId};

use crate::common::groups::{GROUP, Groups};
use crate::common::member_rules::{self, start};

#[test]
fn a_follower_closes_only_when_its_forwarded_write_is_decided() {
    member_rules::stop_a_follower();
}

#[test]
fn a_leader_closes_only_when_it_has_a_successor() {
    member_rules::stop_a_leader();
}

/// Regression: they passed it around until they closed.
#[test]
fn nodes_that_stop_together_let_the_leadership_rest() {
    member_rules::resign_together();
}

#[test]
fn a_node_that_leaves_the_cluster_refuses_writes() {
    member_rules::write_on_a_leaving_node();
}

/// Regression test: a new leader that had not heard from the leaving one took it for dead, and
/// removed it at once. The leaving node then had no time to finish its clients' requests.
#[test]
fn a_leader_that_leaves_gets_its_grace_period_before_its_successor_has_heard_it() {
    let mut groups = start();
    groups.remove(1);
    while groups.running[&1].is_leader() {
        groups.advance();
    }
    groups.frozen.insert(1);
    groups.rounds(50);
    assert!(groups.status(2).membership.contains(ReplicaId(1)));

    groups.until("1 is removed", |groups| !groups.status(2).membership.contains(ReplicaId(1)));
}

#[test]
fn a_member_that_reaches_nobody_closes_at_its_deadline() {
    let mut groups = start();
    groups.apart.insert(2);
    groups.propose(2, &[b"undecided"]);
    groups.step(2, Input::Stop);

    // The deadline is 500 ms, or 50 rounds.
    groups.rounds(49);
    assert!(!groups.running[&2].may_close());
    groups.rounds(1);
    assert!(groups.running[&2].may_close());
}

#[test]
fn a_leader_that_has_resigned_passes_on_the_leadership() {
    let mut groups = start();
    groups.step(1, Input::Resign);
    groups.until("another node leads", |groups| groups.leader().is_some_and(|id| id != 1));

    groups.rounds(50);
    assert!(groups.redials.is_empty());
}

#[test]
fn a_deposed_leader_with_clients_redials_a_successor_that_does_not_hear_it() {
    let mut groups = start();
    groups.drops = Box::new(|from, _, _| from == 1);
    groups.propose(1, &[b"undecided"]);
    groups.until("node 1 redials", |groups| !groups.redials.is_empty());

    groups.rounds(50);
    assert_eq!(groups.redials, [(1, NodeId(groups.leader().unwrap()))]);
}

/// Returns a group whose preferred leader, node 3, has failed twice and has just come back.
fn after_two_failures() -> Groups {
    let mut groups = Groups::start(3, &[]);
    groups.change(&MapChange::PreferLeader { group: GROUP, node: NodeId(3), instead_of: None });

    for _ in 0..2 {
        // One failure does not delay the return.
        groups.rounds(300);
        assert_eq!(groups.leader(), Some(3));

        groups.frozen.insert(3);
        groups.until("another node leads", |groups| groups.leader() != Some(3));
        groups.frozen.clear();
    }
    groups
}

#[test]
fn a_node_that_keeps_failing_leads_again_only_after_a_healthy_time() {
    let mut groups = after_two_failures();
    let stays_away = |groups: &mut Groups| {
        for _ in 0..100 {
            groups.rounds(10);
            assert_ne!(groups.leader(), Some(3));
        }
    };
    stays_away(&mut groups);

    // A failure as a follower starts the time again. A leader that hands over chooses the other
    // node, which knows of the failures too.
    for id in [1, 2] {
        groups.step(id, Input::Suspected([NodeId(3)].into()));
        groups.step(id, Input::Tick);
        groups.step(id, Input::Suspected([].into()));
    }
    let first = groups.leader().unwrap();
    groups.step(first, Input::Resign);
    stays_away(&mut groups);
    assert_ne!(groups.leader(), Some(first));

    groups.until("node 3 leads again", |groups| groups.leader() == Some(3));
}

#[test]
fn an_operator_can_make_a_node_lead_that_keeps_failing() {
    let mut groups = after_two_failures();
    groups.rounds(50);

    groups.transfer(3);
    groups.rounds(300);
    assert_eq!(groups.leader(), Some(3));
}
