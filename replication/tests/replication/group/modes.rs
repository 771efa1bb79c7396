//! The route `chain`, the commit rule `all`, and the preferred leader of a new group.
//!
//! With `chain`, entries pass from node to node. With `all`, a commit waits for the whole *in-sync
//! set*, which the cluster map records. A round is one tick of 10 ms, and a node in `frozen` is not
//! stepped. `write(groups, node, n)` waits for `n` election timeouts.

use strandline_engine::EngineOptions;
use strandline_replication::cluster::{CommitRule, MapChange, Mode, ModeChange, Route};
use strandline_replication::group::{Failure, Input, NodeId, PeerMessage, Refusal};
use strandline_replication::{Body, Envelope, Event, Message, Options, ReplicaId};

use crate::common::groups::{GROUP, Groups};

const ELECTION_TICKS: usize = 10;
const VALUE: [u8; 4000] = [7; 4000];
const CHAIN: Mode = Mode { route: Route::Chain, commit: CommitRule::Majority, min_in_sync: 1 };
const PIPELINE: Mode = Mode { commit: CommitRule::All, ..CHAIN };
const ACKNOWLEDGED: Option<Result<(), Failure>> = Some(Ok(()));

/// Starts a group that node 1 leads.
fn start(count: u64, witnesses: &[u64], mode: Mode) -> Groups {
    led_by_first(Groups::start_with(count, witnesses, mode, |_| {}))
}

fn led_by_first(mut groups: Groups) -> Groups {
    groups.transfer(1);
    groups.rounds(2 * ELECTION_TICKS);
    groups
}

/// Proposes a write, and returns its outcome if it has one after this many election timeouts.
fn write(groups: &mut Groups, id: u64, timeouts: usize) -> Option<Result<(), Failure>> {
    groups.propose(id, &[&VALUE]);
    outcome(groups, timeouts)
}

fn outcome(groups: &mut Groups, timeouts: usize) -> Option<Result<(), Failure>> {
    groups.outcome(timeouts * ELECTION_TICKS).map(|outcome| outcome.map(drop))
}

/// The sender and the receiver of each link on which entries travel, as node 1 sees them.
fn hops(groups: &Groups) -> Vec<(u64, u64)> {
    groups.running[&1].mode_status().hops.iter().map(|hop| (hop.from.0, hop.to.0)).collect()
}

fn in_sync(groups: &Groups) -> Vec<u64> {
    groups.plan().in_sync.iter().map(|id| id.0).collect()
}

#[test]
fn the_leader_of_a_chain_sends_each_entry_once_even_if_the_members_windows_differ() {
    for window in [256, 2] {
        let mut groups = led_by_first(Groups::start_with(5, &[], CHAIN, move |options| {
            options.in_flight_messages_max = window;
            options.message_len_max = Options::default().message_len_max;
            options.uncommitted_len_max = Options::default().uncommitted_len_max;
            options.db = EngineOptions { background: false, ..EngineOptions::default() };
            options.db.wal.segment_size = 2 << 20;
            options.db.wal.segment_size_min = 2 << 20;
        }));
        groups.sent.clear();
        for _ in 0..200 {
            // New writes arrive while earlier ones are at different places in the chain.
            groups.propose(1, &[&VALUE]);
            for _ in 0..groups.queue.len().min(3) {
                groups.advance();
            }
        }

        groups.rounds(2);
        let completions = groups.completions.lock().unwrap();
        assert_eq!(completions.iter().filter(|done| done.failure.is_none()).count(), 200);
        // Each of the up to four messages for a write also has 28 bytes for the leader's term.
        let len_max = VALUE.len() * 11 / 10 + 4 * 28;
        assert!(groups.sent[&1] < 200 * len_max, "{}", groups.sent[&1]);
        assert_eq!(groups.status(5).durable, groups.status(1).last);
    }
}

#[test]
fn every_node_reports_its_neighbours_and_accepts_writes() {
    let mut groups = start(5, &[], PIPELINE);
    for id in 1..=5 {
        assert_eq!(write(&mut groups, id, 1), ACKNOWLEDGED);
        let status = groups.running[&id].mode_status();
        assert_eq!(status.upstream, (id > 1).then_some(NodeId(id - 1)));
        assert_eq!(status.downstream, Vec::from_iter((id < 5).then_some(NodeId(id + 1))));
    }
}

#[test]
fn the_chain_bypasses_a_failed_member_and_takes_it_back() {
    let mut groups = start(5, &[], PIPELINE);
    groups.frozen.insert(3);
    assert_eq!(write(&mut groups, 1, 3), None, "the failed member is still in the set");
    assert_eq!(outcome(&mut groups, 3), ACKNOWLEDGED);
    assert_eq!(hops(&groups), [(1, 2), (2, 4), (4, 5), (1, 3)]);
    assert_eq!(in_sync(&groups), [1, 2, 4, 5]);
    assert!(groups.running[&1].mode_status().hops[3].lag_ms >= 500);

    groups.frozen.clear();
    groups.rounds(20 * ELECTION_TICKS);
    assert_eq!(hops(&groups), [(1, 2), (2, 3), (3, 4), (4, 5)]);
    assert_eq!(in_sync(&groups), [1, 2, 3, 4, 5]);
}

#[test]
fn the_chain_avoids_a_cut_link_without_losing_a_member() {
    for is_noticed in [true, false] {
        let mut groups = start(5, &[], PIPELINE);
        groups.drops = Box::new(|from, to, _| matches!((from, to), (2, 3) | (3, 2)));
        if is_noticed {
            groups.step(2, Input::Suspected([NodeId(3)].into()));
        }
        assert_eq!(write(&mut groups, 1, if is_noticed { 1 } else { 3 }), ACKNOWLEDGED);
        assert_eq!(hops(&groups).iter().filter(|(from, _)| *from == 1).count(), 1);
        assert!(!hops(&groups).contains(&(2, 3)));
        assert_eq!(in_sync(&groups), [1, 2, 3, 4, 5]);
    }
}

#[test]
fn the_leader_waits_for_a_failed_member_until_the_map_has_removed_it() {
    let mut groups = start(5, &[], PIPELINE);
    groups.is_map_available = false;
    assert_eq!(write(&mut groups, 1, 1), ACKNOWLEDGED, "writes need no decision");
    groups.frozen.insert(5);
    assert_eq!(write(&mut groups, 1, 20), None);
    groups.is_map_available = true;
    assert_eq!(outcome(&mut groups, 2), ACKNOWLEDGED);
}

#[test]
fn a_backup_takes_over_with_the_help_of_a_witness() {
    let mode = Mode { commit: CommitRule::All, ..Mode::default() };
    let mut groups = start(3, &[3], mode);
    assert_eq!(in_sync(&groups), [1, 2]);
    groups.frozen.insert(1);
    groups.rounds(10 * ELECTION_TICKS);
    assert_eq!(write(&mut groups, 2, 1), ACKNOWLEDGED);
    assert_eq!(in_sync(&groups), [2]);
}

#[test]
fn no_write_is_acknowledged_while_too_few_replicas_are_in_sync() {
    let mode = Mode { commit: CommitRule::All, min_in_sync: 2, ..Mode::default() };
    let mut groups = start(3, &[3], mode);
    groups.frozen.insert(2);
    assert_eq!(write(&mut groups, 1, 6), Some(Err(Failure::Unknown)));
    let refused = Failure::Refused(Refusal::TooFewInSync { in_sync: 1, min: 2 });
    for id in [1, 3] {
        assert_eq!(write(&mut groups, id, 1), Some(Err(refused.clone())));
    }
    groups.frozen.clear();
    groups.rounds(2 * ELECTION_TICKS);
    assert_eq!(write(&mut groups, 1, 1), ACKNOWLEDGED);
}

#[test]
fn a_follower_with_an_old_map_acknowledges_no_write_that_has_too_few_copies() {
    let mode = Mode { commit: CommitRule::All, min_in_sync: 3, ..Mode::default() };
    let mut groups = start(3, &[], mode);
    groups.frozen.insert(3);
    // Node 2 learns neither that the set has shrunk nor the leader's reply. It must not conclude
    // from its own log that the write has succeeded.
    groups.without_maps.insert(2);
    groups.drops = Box::new(|_, _, message| matches!(message, PeerMessage::ForwardReply { .. }));
    assert_eq!(write(&mut groups, 2, 8), None);
    assert_eq!(in_sync(&groups), [1, 2]);

    groups.step(2, Input::Interrupted(NodeId(1)));
    assert_eq!(outcome(&mut groups, 3), Some(Err(Failure::Unknown)));
}

#[test]
fn a_new_group_returns_to_a_preferred_leader_that_has_resigned_only_after_its_restart() {
    let mut groups = start(3, &[], Mode::default());
    let node = NodeId(1);
    groups.change(&MapChange::PreferLeader { group: GROUP, node, instead_of: None });

    groups.rounds(1);
    groups.step(1, Input::Replica(Event::Transfer { to: ReplicaId(2) }));
    groups.rounds(4 * ELECTION_TICKS);
    assert!(groups.running[&2].is_leader());

    // To node 2, a restart of node 1 looks like a suspicion that ends.
    groups.step(2, Input::Suspected([node].into()));
    groups.step(2, Input::Suspected([].into()));
    groups.rounds(2 * ELECTION_TICKS);
    assert!(groups.running[&1].is_leader());
}

#[test]
fn a_new_group_returns_at_once_to_a_leader_that_was_not_preferred_when_it_resigned() {
    let mut groups = start(3, &[], Mode::default());
    let node = NodeId(2);

    groups.transfer(2);
    groups.rounds(2);
    let mut groups = led_by_first(groups);
    groups.change(&MapChange::PreferLeader { group: GROUP, node, instead_of: None });
    groups.rounds(2 * ELECTION_TICKS);
    assert!(groups.running[&2].is_leader());
}

/// Regression test: the node resigned because of its disk, and got the leadership back each time.
#[test]
fn a_preferred_leader_does_not_lead_while_its_disk_is_full() {
    let mut groups = start(3, &[], Mode::default());
    let node = NodeId(2);
    let message =
        Message { term: groups.status(1).term, body: Body::DiskFull { room: 0, spare: 0 } };
    let cluster = groups.map.cluster.0;
    let report = Envelope {
        from: ReplicaId(2),
        to: ReplicaId(1),
        cluster,
        message,
        history: Default::default(),
    };

    groups.change(&MapChange::PreferLeader { group: GROUP, node, instead_of: None });
    for _ in 0..30 * ELECTION_TICKS {
        groups.step(1, Input::Received(node, PeerMessage::Raft(report.clone())));
        groups.rounds(1);
        assert!(groups.running[&1].is_leader());
    }

    groups.until("2 leads once the reports end", |groups| groups.running[&2].is_leader());
}

#[test]
fn the_first_set_is_recorded_once_every_replica_knows_the_new_rule() {
    let mut groups = start(5, &[], Mode::default());
    // Node 4 cannot learn of the new rule, so the switch stays pending and a majority still
    // commits.
    groups.frozen.insert(4);
    let change =
        ModeChange { commit: Some(CommitRule::All), min_in_sync: Some(3), ..ModeChange::default() };
    groups.change(&MapChange::SetMode(change));
    assert_eq!(write(&mut groups, 1, 6), ACKNOWLEDGED);
    assert!(groups.running[&1].mode_status().is_commit_pending && in_sync(&groups).is_empty());
    groups.frozen.clear();
    groups.rounds(4 * ELECTION_TICKS);
    assert_eq!(in_sync(&groups), [1, 2, 3, 4, 5]);
}
