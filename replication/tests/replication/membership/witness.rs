//! Two that hold data, and a witness that keeps what one of them lacks.
#![allow(clippy::unwrap_used)]

use super::changes::acknowledged;
use crate::common;

use common::Cluster;
use common::log_groups::log_groups;
use strandline_replication::{
    Body, Envelope, Event, Index, Message, Options, RecoveryStatus, ReplicaId, Term,
};

/// Two voters and a witness: one voter may go, and the witness stores nothing.
#[test]
fn a_witness_makes_a_quorum_and_keeps_no_state() {
    for seed in 0..2 {
        let mut cluster = Cluster::with_a_witness(seed, 128 << 10);
        let leader = cluster.elect();
        assert_ne!(leader, 3);
        let other = 3 - leader;
        for at in 0..10_u32 {
            cluster.propose(leader, &[&at.to_le_bytes()]);
            cluster.round();
        }
        cluster.crash(other, true);
        cluster.flood(leader, 800, &[3; 100]);
        cluster.rounds(20);
        let witness = cluster.replica(3).status();
        assert_eq!(witness.applied, cluster.replica(leader).status().applied);
        assert!(witness.first.0 > 1, "its log is trimmed: {witness:?}");
        assert!(cluster.executions(3, &[3; 100]).is_empty());
        // The witness falls so far behind that it needs to be told where the others are.
        cluster.open(other).unwrap();
        cluster.rounds(30);
        cluster.isolate(3);
        cluster.flood(leader, 800, &[4; 100]);
        cluster.heal();
        cluster.until("the witness has caught up", |cluster| {
            cluster.replica(3).status().applied == cluster.replica(leader).status().applied
        });
        // With the witness, the other voter goes on alone.
        cluster.crash(leader, true);
        cluster.until("the other leads", |cluster| cluster.leader() == Some(other));
        let token = cluster.propose(other, &[b"after"]);
        acknowledged(&mut cluster, token);
    }
}

/// The disk of the witness was replaced while a voter lacked entries that it had acknowledged. It was given a checkpoint, began
/// behind them, and was in no doubt any more; the disk of the leader was the only one that had them. Found by reading.
#[test]
fn a_witness_is_whole_when_the_others_are() {
    let mut cluster = Cluster::with_a_witness(6, 4 << 20);
    let leader = cluster.elect();
    let other = 3 - leader;
    cluster.flood(leader, 800, &[3; 100]);
    cluster.replica(leader).db().flush().unwrap();
    cluster.rounds(20);
    assert!(cluster.replica(leader).status().first.0 > 1, "its log is trimmed");
    cluster.isolate(other);
    cluster.flood(leader, 200, &[4; 100]);
    cluster.rounds(20);
    cluster.replica(leader).db().flush().unwrap();
    // It answers questions of the witness, and hears nothing of the leader.
    for pair in [(3, other), (other, 3)] {
        cluster.cut.remove(&pair);
    }
    cluster.replace_disk(3);
    cluster.until("it is heard", |cluster| {
        cluster.replica(3).status().recovery_status == RecoveryStatus::RecoveringTail
    });
    cluster.isolate(other);
    cluster.rounds(200);
    let witness = cluster.replica(3).status();
    assert_eq!(
        (witness.recovery_status, witness.last),
        (RecoveryStatus::RecoveringTail, strandline_engine::Index(0))
    );
    cluster.heal();
    cluster.until("whole", |cluster| {
        cluster.replica(3).status().recovery_status == RecoveryStatus::Normal
    });
    cluster.crash(leader, true);
    cluster.until("the other leads", |cluster| cluster.leader() == Some(other));
    cluster.check_acknowledged();
}

/// A witness whose log had reached its bound dropped all of it that was old enough: when the leader was lost, nobody
/// had what the other data node still lacked.
#[test]
fn a_witness_at_its_bound_keeps_the_newest_part_of_its_log() {
    let mut cluster = Cluster::with_a_witness(35, 12 << 20);
    let leader = cluster.elect();
    let other = 3 - leader;
    cluster.flood(leader, 2000, &[3; 100]);
    cluster.rounds(40);
    cluster.crash(other, true);
    cluster.flood(leader, 1100, &[3; 100]);
    cluster.rounds(20);
    assert!(cluster.replica(3).status().first.0 > 1, "its log is trimmed");
    cluster.crash(leader, true);
    cluster.open(other).unwrap();
    cluster.until("the other leads", |cluster| cluster.leader() == Some(other));
    cluster.check_acknowledged();
}

/// The leader and the witness have what the other lacks since its last entry, which is returned; all that the witness has
/// applied is in its tables.
fn one_lags(seed: u64) -> (Cluster, u64, u64, Index) {
    let mut cluster = Cluster::with_a_witness(seed, 64 << 20);
    let node = cluster.node(3);
    node.options = Options { scrub_bytes_per_tick: 64 << 10, ..node.options.clone() };
    cluster.reopen(3, false);
    let leader = cluster.elect();
    let other = 3 - leader;
    cluster.flood(leader, 5, &[3; 100]);
    cluster.rounds(40);
    let last = cluster.replica(other).status().last;
    assert_eq!(last, cluster.replica(leader).status().last);
    cluster.crash(other, true);
    cluster.flood(leader, 200, &[3; 100]);
    cluster.rounds(20);
    cluster.replica(3).db().flush().unwrap();
    (cluster, leader, other, last)
}

/// Has a byte of a group of the witness go bad: the last that begins at or before this entry.
fn corruption(cluster: &Cluster, index: Index) {
    let groups = log_groups(cluster, 3).into_iter().filter(|group| group.has_entries);
    let group = groups.filter(|group| group.first <= index.0).max_by_key(|group| group.first);
    let group = group.unwrap();
    cluster.nodes[&3].disk.corrupt(&group.path, group.offset + 100, &[0xff; 8]);
}

/// One bad block had the witness let go of the segment, and of all before, as if there were tables that have it. It was the
/// only one left that had what the other lacked. Found by reading.
#[test]
fn a_witness_keeps_the_segment_that_nobody_can_repair() {
    let (mut cluster, leader, other, last) = one_lags(41);
    cluster.crash(leader, true);
    corruption(&cluster, last);
    cluster.until("it is found", |cluster| cluster.replica(3).status().corrupt > 0);
    cluster.rounds(200);
    assert!(cluster.replica(3).status().first <= last, "it keeps what the other lacks");
    cluster.open(other).unwrap();
    cluster.until("the other leads", |cluster| cluster.leader() == Some(other));
    cluster.check_acknowledged();
}

/// A witness whose log cannot be repaired let go of all of it, also of what stood in front of the corruption. Found by reading.
#[test]
fn a_witness_gives_up_no_more_than_what_is_corrupt() {
    let (mut cluster, leader, other, last) = one_lags(42);
    cluster.flood(leader, 100, &[4; 100]);
    cluster.rounds(20);
    cluster.crash(3, true);
    let lost = Index(cluster.replica(leader).status().last.0 - 20);
    corruption(&cluster, lost);
    cluster.open(3).unwrap();
    assert!(cluster.replica(3).status().is_log_corrupt);
    // The leader says that it has let go of what is asked for.
    let asks = |envelope: &Envelope| {
        let is_request = matches!(envelope.message.body, Body::RepairRequest { .. });
        is_request && envelope.to == ReplicaId(leader)
    };
    cluster.queue.clear();
    while !cluster.queue.iter().any(asks) {
        cluster.step(3, Event::Tick);
    }
    let body = Body::Repair {
        end_term: Term(0),
        first: Index(1),
        entries: Vec::new(),
        is_leader: true,
        is_trimmed: true,
        is_tail: false,
    };
    let message = Message { term: cluster.replica(leader).status().term, body };
    let (from, to, group) = (ReplicaId(leader), ReplicaId(3), 1);
    cluster.step(3, Event::Received(Envelope { from, to, group, message }));
    let witness = cluster.replica(3).status();
    assert!(!witness.is_log_corrupt && witness.first <= last, "{witness:?}");
    cluster.until("it is whole", |cluster| {
        cluster.replica(3).status().recovery_status == RecoveryStatus::Normal
    });
    cluster.rounds(50);
    cluster.crash(leader, true);
    cluster.open(other).unwrap();
    cluster.until("the other leads", |cluster| cluster.leader() == Some(other));
    cluster.check_acknowledged();
}

/// Behind corruption that is kept although nobody has what belongs there stood some that the leader could repair: it was never asked.
#[test]
fn a_witness_is_repaired_behind_what_nobody_has() {
    let (mut cluster, leader, _, last) = one_lags(43);
    cluster.node(leader).options.retention_bytes_max = 64 << 10;
    cluster.reopen(leader, false);
    cluster.until("it leads again", |cluster| cluster.leader() == Some(leader));
    cluster.flood(leader, 100, &[4; 100]);
    cluster.rounds(20);
    for id in [leader, 3] {
        cluster.replica(id).db().flush().unwrap();
    }
    cluster.rounds(20);
    let first = cluster.replica(leader).status().first;
    assert!(first > last, "the leader has let go of what is corrupt first");
    corruption(&cluster, last);
    corruption(&cluster, Index(first.0 + 30));
    cluster.until("the second is repaired", |cluster| cluster.replica(3).status().repaired > 0);
    assert!(cluster.replica(3).status().first <= last);
}
