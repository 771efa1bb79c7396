//! Groups of two full voters and a witness.

use crate::common;

use common::Cluster;
use common::log_groups::log_groups;
use strandline_replication::{
    Body, Envelope, Event, Index, Message, RecoveryStatus, ReplicaId, Term,
};

#[test]
fn a_witness_makes_a_quorum_and_keeps_no_state() {
    for seed in 0..2 {
        let mut cluster = Cluster::with_a_witness(seed, 128 << 10);
        let leader = cluster.elect();
        assert_ne!(leader, 3);
        let other = 3 - leader;
        cluster.write_rounds(leader, 10, &[]);
        cluster.crash(other, true);
        cluster.flood(leader, 800, &[3; 100]);
        cluster.rounds(20);
        let witness = cluster.status(3);
        assert_eq!(witness.applied, cluster.status(leader).applied);
        assert!(witness.first.0 > 1, "its log is trimmed: {witness:?}");
        assert!(cluster.executions(3, &[3; 100]).is_empty());
        // The witness falls so far behind that it needs a snapshot.
        cluster.open(other).unwrap();
        cluster.rounds(30);
        cluster.isolate(3);
        cluster.flood(leader, 800, &[4; 100]);
        cluster.heal();
        cluster.until("the witness has caught up", |cluster| {
            cluster.status(3).applied == cluster.status(leader).applied
        });
        // The other voter and the witness form a quorum.
        cluster.crash(leader, true);
        cluster.await_leader(other);
        cluster.commit(other, &[b"after"]);
    }
}

/// The witness loses its log while a voter lacks entries that the witness had acknowledged. A
/// snapshot would end its recovery while only the leader's disk has those entries.
#[test]
fn a_witness_finishes_recovery_only_after_the_voters_have_caught_up() {
    let mut cluster = Cluster::with_a_witness(6, 4 << 20);
    let leader = cluster.elect();
    let other = 3 - leader;
    cluster.flood(leader, 800, &[3; 100]);
    cluster.replica(leader).db().flush().unwrap();
    cluster.rounds(20);
    assert!(cluster.status(leader).first.0 > 1, "its log is trimmed");
    cluster.isolate(other);
    cluster.flood(leader, 200, &[4; 100]);
    cluster.rounds(20);
    cluster.replica(leader).db().flush().unwrap();
    cluster.lose_log(3);
    let flushed = cluster.status(3).last;
    cluster.rounds(200);
    let witness = cluster.status(3);
    assert_eq!((witness.recovery_status, witness.last), (RecoveryStatus::RecoveringTail, flushed));
    cluster.heal();
    cluster.until("recovery has finished", |cluster| {
        cluster.status(3).recovery_status == RecoveryStatus::Normal
    });
    cluster.crash(leader, true);
    cluster.await_leader(other);
    cluster.check_acknowledged();
}

/// If the leader fails, only the witness has the entries that the other voter lacks.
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
    assert!(cluster.status(3).first.0 > 1, "its log is trimmed");
    cluster.crash(leader, true);
    cluster.open(other).unwrap();
    cluster.await_leader(other);
    cluster.check_acknowledged();
}

/// A cluster in which one voter is down and lags, and the witness has flushed. Returns the leader,
/// the lagging voter and its last index.
fn one_lags(seed: u64) -> (Cluster, u64, u64, Index) {
    let mut cluster = Cluster::with_a_witness(seed, 64 << 20);
    cluster.node(3).scrub_len = 64 << 10;
    cluster.reopen(3, false);
    let leader = cluster.elect();
    let other = 3 - leader;
    cluster.flood(leader, 5, &[3; 100]);
    cluster.rounds(40);
    let last = cluster.status(other).last;
    assert_eq!(last, cluster.status(leader).last);
    cluster.crash(other, true);
    cluster.flood(leader, 200, &[3; 100]);
    cluster.rounds(20);
    cluster.replica(3).db().flush().unwrap();
    (cluster, leader, other, last)
}

/// Corrupts the last group in the witness's log that starts at or before `index`.
fn corrupt_witness(cluster: &Cluster, index: Index) {
    let groups = log_groups(cluster, 3).into_iter().filter(|group| group.has_entries);
    let group = groups.filter(|group| group.first <= index.0).max_by_key(|group| group.first);
    let group = group.unwrap();
    cluster.nodes[&3].disk.corrupt(&group.path, group.offset + 100, &[0xff; 8]);
}

/// A witness has no tables, so trimming a corrupt segment could remove the only copy of other
/// entries.
#[test]
fn a_witness_keeps_a_segment_that_cannot_be_repaired() {
    let (mut cluster, leader, other, last) = one_lags(41);
    cluster.crash(leader, true);
    corrupt_witness(&cluster, last);
    cluster.until("it is found", |cluster| cluster.status(3).corrupt > 0);
    cluster.rounds(200);
    assert!(cluster.status(3).first <= last, "it keeps the entries that the other voter lacks");
    cluster.open(other).unwrap();
    cluster.await_leader(other);
    cluster.check_acknowledged();
}

/// The entries before the corruption may be the only copies.
#[test]
fn a_witness_keeps_the_entries_before_the_corruption() {
    let (mut cluster, leader, other, last) = one_lags(42);
    cluster.flood(leader, 100, &[4; 100]);
    cluster.rounds(20);
    cluster.crash(3, true);
    let lost = Index(cluster.status(leader).last.0 - 20);
    corrupt_witness(&cluster, lost);
    cluster.open(3).unwrap();
    assert!(cluster.status(3).is_log_corrupt);
    // The leader answers that it has trimmed the requested entries.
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
    let message = Message { term: cluster.status(leader).term, body };
    let (from, to) = (ReplicaId(leader), ReplicaId(3));
    cluster.step(3, Event::Received(Envelope { from, to, cluster: 1, message }));
    let witness = cluster.status(3);
    assert!(!witness.is_log_corrupt && witness.first <= last, "{witness:?}");
    cluster.until("recovery has finished", |cluster| {
        cluster.status(3).recovery_status == RecoveryStatus::Normal
    });
    cluster.rounds(50);
    cluster.crash(leader, true);
    cluster.open(other).unwrap();
    cluster.await_leader(other);
    cluster.check_acknowledged();
}

/// An irreparable range must not block the repair of a later one.
#[test]
fn a_witness_repairs_corruption_after_an_irreparable_range() {
    let (mut cluster, leader, _, last) = one_lags(43);
    cluster.node(leader).options.retention_bytes_max = 64 << 10;
    cluster.reopen(leader, false);
    cluster.await_leader(leader);
    cluster.flood(leader, 100, &[4; 100]);
    cluster.rounds(20);
    for id in [leader, 3] {
        cluster.replica(id).db().flush().unwrap();
    }
    cluster.rounds(20);
    let first = cluster.status(leader).first;
    assert!(first > last, "the leader has trimmed the first corrupt range");
    corrupt_witness(&cluster, last);
    corrupt_witness(&cluster, Index(first.0 + 30));
    cluster.until("the second is repaired", |cluster| cluster.status(3).repaired > 0);
    assert!(cluster.status(3).first <= last);
}
