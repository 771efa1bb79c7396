//! Groups of two full voters and a witness.
//!
//! The *witness*, node 3, votes and stores the log but has no data. If the leader fails while the
//! other voter lags, that voter can get the missing entries only from the witness. A *round* ticks
//! every node once and advances the network and the disks. In `crash` and `reopen`, `true` cuts the
//! power and `false` kills only the process.

use strandline_replication::{Body, Envelope, Event, Index, RecoveryStatus, ReplicaId, Term};

use crate::common::{Cluster, corrupt_log};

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
    cluster.replica(3).engine().flush().unwrap();
    (cluster, leader, other, last)
}

/// The entries before the corruption may be the only copies.
#[test]
fn a_witness_keeps_the_entries_before_the_corruption() {
    let (mut cluster, leader, other, last) = one_lags(42);
    cluster.flood(leader, 100, &[4; 100]);
    cluster.rounds(20);
    cluster.crash(3, true);
    let lost = cluster.status(leader).last.0 - 20;
    corrupt_log::entry(&cluster, 3, lost);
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
    cluster.forge(leader, 3, cluster.status(leader).term, body);
    let witness = cluster.status(3);
    assert!(!witness.is_log_corrupt && witness.first <= last, "{witness:?}");
    cluster.until("recovery has finished", |cluster| {
        cluster.status(3).recovery_status == RecoveryStatus::Normal
    });
    cluster.rounds(50);
    // The lagging voter can now be elected only if the witness still has the entries that it lacks.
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
        cluster.replica(id).engine().flush().unwrap();
    }
    cluster.rounds(20);
    let first = cluster.status(leader).first;
    assert!(first > last, "the leader has trimmed the first corrupt range");
    corrupt_log::entry(&cluster, 3, last.0);
    corrupt_log::entry(&cluster, 3, first.0 + 30);
    cluster.until("the second is repaired", |cluster| cluster.status(3).repaired > 0);
    assert!(cluster.status(3).first <= last);
}
