//! Replicas whose disks are slow or hung. `group/slow_disks.rs` and `canaries.rs` run these.

use std::collections::BTreeMap;

use strandline_replication::cluster::Mode;
use strandline_replication::group::{Cause, Delay, Failure, Input, NodeId, Reason, Refusal};
use strandline_replication::{Event, HUNG_AFTER_US, MembershipChange, Options, ReplicaId, Role};

use super::Cluster;
use super::groups::Groups;

/// Lets the disk tasks of a node run again.
fn resume_disk(cluster: &mut Cluster, id: u64) {
    cluster.node(id).is_disk_stalled = false;
    cluster.step(id, Event::LogMoved);
}

/// Makes `leader` transfer to `to`, and stops it once `to` has begun its election.
fn start_election(cluster: &mut Cluster, leader: u64, to: u64) {
    cluster.step(leader, Event::Transfer { to: ReplicaId(to) });
    while cluster.status(to).role != Role::Candidate {
        assert!(!cluster.queue.is_empty(), "the transfer starts an election");
        cluster.deliver_oldest();
    }
    cluster.crash(leader, false);
}

/// A sole voter wins at once, but must not lead before its term is durable.
pub fn elect_a_sole_voter(seed: u64) {
    let mut cluster = Cluster::new(1, seed);
    cluster.elect();
    cluster.node(1).is_disk_stalled = true;
    cluster.reopen(1, false);

    for _ in 0..100 {
        cluster.round();
        let status = cluster.status(1);
        let saved = cluster.replica(1).hard_state().term;
        assert!(status.role != Role::Leader || saved == status.term, "it leads an unsaved term");
    }
    resume_disk(&mut cluster, 1);
    cluster.elect();
}

/// A vote that takes many election timeouts to save still elects its candidate.
pub fn vote_slowly(seed: u64) {
    let mut cluster = Cluster::new(3, seed);
    let leader = cluster.elect();
    cluster.converge();
    let [candidate, voter] = cluster.others(leader)[..] else { unreachable!() };

    cluster.node(voter).is_disk_stalled = true;
    start_election(&mut cluster, leader, candidate);
    let term = cluster.status(candidate).term;
    cluster.rounds(200);
    assert_eq!(cluster.leader(), None, "the vote is not durable yet");

    resume_disk(&mut cluster, voter);
    assert_eq!(cluster.elect(), candidate);
    assert_eq!(cluster.status(candidate).term, term);
}

/// A candidate among five has its own vote, a late one, and a pre-vote for its next election.
pub fn mix_a_late_vote_with_a_pre_vote(seed: u64) {
    let mut cluster = Cluster::new(5, seed);
    let leader = cluster.elect();
    cluster.converge();
    let [candidate, voter, pre_voter, absent] = cluster.others(leader)[..] else { unreachable!() };

    cluster.crash(absent, false);
    cluster.isolate(pre_voter);
    cluster.node(voter).is_disk_stalled = true;
    start_election(&mut cluster, leader, candidate);
    cluster.deliver();
    cluster.heal();
    cluster.rounds(200);

    resume_disk(&mut cluster, voter);
    cluster.deliver_oldest();
    let status = cluster.status(candidate);
    assert_ne!(status.role, Role::Leader, "it has only two of five votes");
    cluster.elect();
}

/// A leader that waits for its disk stays in office, until the disk counts as hung.
pub fn stall_the_leader(seed: u64) {
    let mut cluster = Cluster::new(4, seed);
    cluster.now_us = Some(0);
    let (leader, removed) = cluster.elect_with_follower();
    cluster.converge();
    let term = cluster.status(leader).term;

    // The leader saves its hard state when the change is committed.
    cluster.node(leader).is_disk_stalled = true;
    cluster.change(vec![MembershipChange::Remove(ReplicaId(removed))]);
    cluster.rounds(300);
    for id in cluster.ids() {
        let status = cluster.status(id);
        assert_eq!((status.term, status.leader), (term, Some(ReplicaId(leader))));
    }

    cluster.now_us = cluster.now_us.map(|now_us| now_us + HUNG_AFTER_US);
    cluster.await_successor(leader);
}

/// Starts three nodes, of which the first leads.
pub fn start() -> Groups {
    let mut groups = Groups::start(3, &[]);
    groups.transfer(1);
    groups.rounds(20);
    groups
}

/// Writes through node 1 ten times a second for `rounds` of 10 ms, while a write to the log of each
/// node takes the given number of rounds.
pub fn write_on_slow_disks(groups: &mut Groups, rounds: usize, sync_rounds: [usize; 3]) {
    let mut waited = BTreeMap::new();
    for disk in groups.disks.values() {
        disk.set_stepped(true);
    }

    for round in 0..rounds {
        if round % 10 == 0 {
            groups.propose(1, &[b"key"]);
        }
        groups.rounds(1);

        for (id, needed) in (1..).zip(sync_rounds) {
            let disk = groups.disks[&id].clone();
            let waited = waited.entry(id).or_insert(0);
            *waited = if disk.in_flight().is_empty() { 0 } else { *waited + 1 };
            if *waited >= needed {
                *waited = 0;
                while disk.complete_one().is_some() {}
                groups.step(id, Input::Flush);
            }
        }
    }
}

/// The leader stays among disks that are a little faster than its own, and its writes only wait.
pub fn slow_down_all_disks() {
    let mut groups = start();
    write_on_slow_disks(&mut groups, 1200, [250, 150, 200]);

    assert!(groups.transfers.iter().all(|(.., reason)| *reason == Reason::Operator));
    assert_eq!(groups.leader(), Some(1));
    let completions = groups.completions.lock().unwrap();
    assert!(!completions.is_empty() && completions.iter().all(|done| done.failure.is_none()));
}

/// A write that cannot enter the log of a hung group is refused, so its outcome is known.
pub fn hold_a_write_on_hung_disks() {
    let mut groups = start();
    for disk in groups.disks.values() {
        disk.set_stepped(true);
    }

    // The leader appends nothing behind a membership change that is not committed.
    groups.add(4);
    groups.until("the change begins", |groups| groups.status(1).is_changing);
    groups.propose(1, &[b"held"]);
    assert_eq!(groups.outcome(400), None);
    assert_eq!(groups.outcome(200), Some(Err(Failure::Refused(Refusal::Overloaded))));
}

/// Returns the cause that a node gives for a request that has timed out.
fn cause_on(groups: &Groups, id: u64) -> Refusal {
    groups.running[&id].shared().delays(groups.now().steady_us).explain(Refusal::NoQuorum)
}

/// A hung disk is blamed on its own node, and on the others once they cannot do without it.
pub fn hang_the_disks_of_the_followers() {
    let mut groups = start();
    groups.disks[&2].set_stepped(true);
    assert!(groups.write(1, b"committed"));
    groups.rounds(600);
    assert_eq!(
        [1, 2].map(|id| cause_on(&groups, id)),
        [Refusal::NoQuorum, Refusal::HungDisk(NodeId(2))]
    );

    groups.disks[&3].set_stepped(true);
    assert!(!groups.write(1, b"stuck"));
    groups.rounds(600);
    assert!(matches!(cause_on(&groups, 1), Refusal::HungDisk(NodeId(2 | 3))));

    for id in [2, 3] {
        while groups.disks[&id].complete_one().is_some() {}
        groups.disks[&id].set_stepped(false);
    }
    groups.rounds(100);
    assert!((1..=3).all(|id| cause_on(&groups, id) == Refusal::NoQuorum));
}

/// Writes through node 2 for 10 s while the stores of the `slow` nodes flush nothing. Returns the
/// transfers that this causes.
pub fn write_without_flushes(slow: &[u64]) -> Vec<(u64, u64, Reason)> {
    let small = |options: &mut Options| options.db.engine.memtable_size = 16 << 10;
    let mut groups = Groups::start_with(3, &[], Mode::default(), small);
    groups.transfer(1);
    groups.transfers.clear();

    groups.without_work.extend(slow);
    for number in 0..200_u8 {
        groups.propose(2, &[&[number; 1000]]);
        groups.rounds(5);
    }
    groups.transfers
}

/// Makes large writes through node 1 for 10 s, while the stores of the `hung` nodes flush nothing.
pub fn write_fragments_without_flushes(hung: &[u64]) -> Groups {
    let mut groups = Groups::start_with(3, &[], Mode::default(), |options| {
        options.db.engine.memtable_size = 16 << 10;
        options.fragment_len = 1000;
    });
    groups.transfer(1);
    groups.transfers.clear();

    groups.without_work.extend(hung);
    for number in 0..10_u8 {
        groups.propose(1, &[&vec![number; 20_000]]);
        groups.rounds(100);
    }
    groups
}

/// A leader whose flushes hang hands over, although a large write excuses other waits.
pub fn hang_the_leader_in_a_large_write() {
    let groups = write_fragments_without_flushes(&[1]);
    assert!(matches!(groups.transfers[..], [(1, _, Reason::StoreStalled)]));
    let delays = groups.running[&1].shared().delays(groups.now().steady_us);
    assert_eq!(delays.cause(), Some(Cause::HungDisk(NodeId(1))));
}

/// A read that times out on a follower with a slow disk names that disk.
pub fn blame_a_slow_disk() {
    let mut groups = start();
    let diagnosis = |groups: &Groups| {
        groups.running[&2].shared().delays(groups.now().steady_us).diagnose(Refusal::NoQuorum)
    };
    assert_eq!(diagnosis(&groups), Refusal::NoQuorum);

    write_on_slow_disks(&mut groups, 300, [1, 100, 1]);
    assert_eq!(diagnosis(&groups).to_string(), "the disk of node 2 is slow");

    write_on_slow_disks(&mut groups, 100, [1, 1, 1]);
    assert_eq!(diagnosis(&groups), Refusal::NoQuorum);
}

/// A node with a fast disk learns that an election waits for the slow disk of another one.
pub fn wait_for_the_vote_of_a_slow_node() {
    let mut groups = start();
    groups.disk_delay_us.insert(3, 2_000_000);
    groups.stop(1);
    groups.rounds(150);

    assert_eq!(groups.leader(), None);
    assert!(groups.delayed_us(2, &[Delay::SlowDisk]) + 200_000 > groups.now().steady_us);
    groups.until("an election", |groups| groups.leader().is_some());
}
