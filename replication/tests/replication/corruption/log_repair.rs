//! Repair of corrupt log segments with entries from peers.

use crate::common;

use std::path::Path;

use common::{Applied, Cluster, DIR, Recorder, options, voters};
use strandline_replication::{
    Body, Envelope, Event, Index, Message, Options, RaftReplica, RecoveryStatus, ReplicaId, Term,
};

/// A cluster whose memtables are so large that nothing is flushed.
pub(crate) fn cluster(seed: u64, scrub_len: u64) -> Cluster {
    let mut cluster = Cluster::empty(seed);
    for id in 1..=3 {
        let mut options = options(id, &voters(&[1, 2, 3]), seed);
        options.db.engine.memtable_size = 8 << 20;
        cluster.add(options);
        cluster.node(id).scrub_len = scrub_len;
    }
    cluster
}

/// Writes several segments and waits until every replica has applied them.
pub(crate) fn fill(cluster: &mut Cluster) {
    let leader = cluster.elect();
    cluster.write_rounds(leader, 150, &[&[5; 1000]]);
    cluster.converge();
}

/// Corrupts every group in the middle of a segment.
fn corrupt_segment(cluster: &Cluster, id: u64, segment: u64) {
    let path = Path::new(DIR).join(format!("groups/1/log/{segment:016}.segment"));
    for offset in (20 << 10..44 << 10).step_by(4096) {
        cluster.nodes[&id].disk.corrupt(&path, offset, &[0xa5; 300]);
    }
}

pub(crate) fn repaired(cluster: &Cluster, id: u64) -> u64 {
    cluster.status(id).repaired
}

#[test]
fn corruption_at_rest_is_found_and_repaired() {
    let mut cluster = cluster(1, 8 << 10);
    fill(&mut cluster);
    corrupt_segment(&cluster, 2, 4);
    cluster.until("repaired", |cluster| repaired(cluster, 2) > 0);
    assert_eq!(cluster.status(2).corrupt, 0);
    assert!(cluster.replica(2).db().log().corruptions().is_empty());
    cluster.converge();
    // A restart reads the whole log again.
    cluster.reopen(2, true);
    assert!(!cluster.status(2).is_log_corrupt);
    cluster.settle();
}

#[test]
fn a_replica_that_opens_with_corruption_is_repaired_before_it_takes_part() {
    let mut cluster = cluster(2, 0);
    fill(&mut cluster);
    cluster.crash(2, true);
    corrupt_segment(&cluster, 2, 3);
    // Adjacent segments are repaired together.
    corrupt_segment(&cluster, 2, 5);
    corrupt_segment(&cluster, 2, 6);
    cluster.open(2).unwrap();
    let status = cluster.status(2);
    assert!(status.is_log_corrupt && status.corrupt > 0, "{status:?}");
    cluster.step(2, Event::Campaign);
    cluster.await_valid_log(2);
    assert!(repaired(&cluster, 2) > 0);
    cluster.settle();
}

/// Unreadable sectors count as corruption, whether the scrub finds them or a restart does.
#[test]
fn unreadable_sectors_are_repaired() {
    for is_open in [true, false] {
        let mut cluster = cluster(10, if is_open { 8 << 10 } else { 0 });
        fill(&mut cluster);
        if !is_open {
            cluster.crash(2, true);
        }
        let path = Path::new(DIR).join("groups/1/log/0000000000000004.segment");
        for offset in (20 << 10..44 << 10).step_by(4096) {
            cluster.nodes[&2].disk.make_unreadable(&path, offset);
        }
        if !is_open {
            cluster.open(2).unwrap();
            assert!(cluster.status(2).is_log_corrupt);
        }
        cluster.until("repaired", |cluster| repaired(cluster, 2) > 0);
        cluster.reopen(2, true);
        assert!(!cluster.status(2).is_log_corrupt);
        cluster.settle();
    }
}

/// More of a segment becomes corrupt before the known range is repaired. The WAL rejects the
/// partial repair, so the replica must scrub again to find the rest.
#[test]
fn corruption_that_spreads_before_the_repair_is_found() {
    // Just before the known range, at the start of the segment, and after the range.
    for beside in [12 << 10..20 << 10, 4 << 10..8 << 10, 48 << 10..56 << 10] {
        let mut cluster = cluster(2, 0);
        fill(&mut cluster);
        cluster.crash(2, true);
        corrupt_segment(&cluster, 2, 5);
        cluster.isolate(2);
        cluster.open(2).unwrap();
        assert!(cluster.status(2).is_log_corrupt);
        // Let the initial scrub finish.
        cluster.rounds(20);
        let path = Path::new(DIR).join("groups/1/log/0000000000000005.segment");
        for offset in beside.clone().step_by(4096) {
            cluster.nodes[&2].disk.corrupt(&path, offset, &[0xa5; 300]);
        }
        cluster.heal();
        cluster.await_valid_log(2);
        cluster.settle();
        cluster.reopen(2, true);
        assert!(!cluster.status(2).is_log_corrupt, "corrupt at {beside:?}, too");
    }
}

/// Every entry survives on some replica, so none is lost.
#[test]
fn three_replicas_with_different_corrupt_segments_recover() {
    let mut cluster = cluster(3, 0);
    fill(&mut cluster);
    for id in 1..=3 {
        cluster.crash(id, true);
        corrupt_segment(&cluster, id, id + 3);
    }
    for id in 1..=3 {
        cluster.open(id).unwrap();
        assert!(cluster.status(id).is_log_corrupt, "{id}");
    }
    cluster.until("all logs are repaired", |cluster| {
        (1..=3).all(|id| !cluster.status(id).is_log_corrupt)
    });
    cluster.settle();
}

/// No replica has the entries, so all keep reporting the corruption.
#[test]
fn the_same_corruption_on_a_quorum_stops_the_group() {
    let mut cluster = cluster(4, 0);
    fill(&mut cluster);
    for id in 1..=3 {
        cluster.crash(id, true);
        for segment in 3..=5 {
            corrupt_segment(&cluster, id, segment);
        }
    }
    for id in 1..=3 {
        cluster.open(id).unwrap();
    }
    cluster.rounds(300);
    for id in 1..=3 {
        let status = cluster.status(id);
        assert!(status.is_log_corrupt && status.corrupt > 0, "{status:?}");
    }
    assert!(cluster.leader().is_none());
}

/// The leader's log is corrupt where a lagging follower needs it.
#[test]
fn a_leader_repairs_entries_that_a_follower_needs() {
    let mut cluster = cluster(5, 0);
    let leader = cluster.elect();
    let away = (1..=3).find(|id| *id != leader).unwrap();
    cluster.isolate(away);
    fill_without(&mut cluster, leader, away);
    cluster.crash(leader, true);
    corrupt_segment(&cluster, leader, 4);
    cluster.heal();
    cluster.open(leader).unwrap();
    cluster.await_valid_log(leader);
    cluster.settle();
}

fn fill_without(cluster: &mut Cluster, leader: u64, away: u64) {
    cluster.write_rounds(leader, 150, &[&[5; 1000]]);
    cluster.until("the other two have it", |cluster| {
        let last = cluster.status(leader).last;
        (1..=3).filter(|id| *id != away).all(|id| cluster.status(id).applied == last)
    });
}

/// All peers have trimmed the corrupt entries, so the leader sends a snapshot instead.
#[test]
fn a_replica_that_cannot_be_repaired_gets_a_snapshot() {
    let mut cluster = cluster(6, 0);
    let leader = cluster.elect();
    let away = (1..=3).find(|id| *id != leader).unwrap();
    for id in (1..=3).filter(|id| *id != away) {
        cluster.node(id).options.retention_bytes_max = 128 << 10;
        cluster.node(id).options.db.engine.memtable_size = 16 << 10;
        cluster.reopen(id, false);
    }
    cluster.elect();
    fill(&mut cluster);
    cluster.crash(away, true);
    corrupt_segment(&cluster, away, 4);
    let leader = cluster.elect();
    cluster.write_rounds(leader, 200, &[&[6; 1000]]);
    let first = cluster.status(leader).first;
    cluster.open(away).unwrap();
    let status = cluster.status(away);
    assert!(status.is_log_corrupt && status.last < first, "{status:?}, {first}");
    cluster.await_valid_log(away);
    assert_eq!(cluster.status(away).repaired, 0);
    cluster.converge();
    assert_eq!(cluster.status(away).recovery_status, RecoveryStatus::Normal);
}

/// A partitioned leader wrote the corrupt entries, so no peer can ever supply them.
#[test]
fn corrupt_uncommitted_entries_are_discarded() {
    let mut cluster = cluster(7, 0);
    let first = cluster.elect();
    cluster.rounds(20);
    cluster.isolate(first);
    for at in 0..200_u32 {
        cluster.propose(first, &[&at.to_le_bytes(), &[7; 1000]]);
        cluster.turn_disks();
        cluster.replica(first).db().work().unwrap();
    }
    cluster.crash(first, true);
    cluster.queue.clear();
    corrupt_segment(&cluster, first, 1);
    cluster.heal();
    cluster.until("another leader", |cluster| cluster.leader().is_some());
    cluster.open(first).unwrap();
    let status = cluster.status(first);
    assert!(status.is_log_corrupt && status.last.0 > 20, "{status:?}");
    cluster.await_valid_log(first);
    cluster.converge();
    assert_eq!(cluster.status(first).recovery_status, RecoveryStatus::Normal);
}

/// A peer supplies entries only if it has the same entry after the range or, if there is none,
/// before it. Otherwise committed entries could end up next to an uncommitted one, which would then
/// appear to match the leader's log and be applied.
#[test]
fn entries_are_supplied_only_next_to_a_matching_entry() {
    let mut cluster = cluster(9, 0);
    let leader = cluster.elect();
    cluster.write_rounds(leader, 10, &[]);
    cluster.converge();
    let asker = (1..=3).find(|id| *id != leader).unwrap();
    let term = cluster.status(leader).term;
    let mut given = |before_term, end_term| {
        cluster.queue.clear();
        let (from, to) = (ReplicaId(asker), ReplicaId(leader));
        let (first, end) = (Index(5), Index(7));
        let body = Body::RepairRequest { first, end, before_term, end_term, is_tail: false };
        let message = Message { term, body };
        cluster.step(leader, Event::Received(Envelope { from, to, cluster: 1, message }));
        cluster.queue.drain(..).find_map(|envelope| match envelope.message.body {
            Body::Repair { entries, .. } => Some(entries.len()),
            _ => None,
        })
    };
    let (unknown, other) = (Term(0), Term(term.0 + 1));
    assert_eq!(given(term, unknown), Some(2), "the preceding entry matches");
    assert_eq!(given(other, unknown), Some(0), "the preceding entry differs");
    assert_eq!(given(unknown, unknown), Some(0));
    assert_eq!(given(unknown, term), Some(2), "the following entry matches");
    assert_eq!(given(term, other), Some(0), "the following entry differs");
}

/// Every entry is corrupt and the next segment is still empty, so no term is known. raft-rs must
/// not panic.
#[test]
fn a_log_without_any_valid_entry_opens() {
    let mut cluster = Cluster::new(1, 8);
    cluster.elect();
    let path = Path::new(DIR).join(format!("groups/1/log/{:016}.segment", 1));
    let mut opened_corrupt = 0;
    for at in 0..90_u32 {
        cluster.propose(1, &[&at.to_le_bytes(), &[7; 1000]]);
        cluster.replica(1).db().work().unwrap();
        while cluster.nodes[&1].disk.complete_one().is_some() {
            let disk = cluster.nodes[&1].disk.fork(1);
            disk.kill();
            disk.set_stepped(false);
            for offset in (4096..60 << 10).step_by(4096) {
                disk.corrupt(&path, offset, &[0xa5; 300]);
            }
            let machine = Recorder { applied: Applied::default(), count: 0 };
            let options = cluster.nodes[&1].options.clone();
            let opened =
                RaftReplica::open(disk.mount(), Path::new(DIR), options, Box::new(machine));
            opened_corrupt +=
                u32::from(opened.is_ok_and(|replica| replica.status().is_log_corrupt));
            cluster.step(1, Event::LogMoved);
        }
    }
    assert!(opened_corrupt > 0);
}

/// A cluster that can hold more unflushed entries than the log caches. Returns the leader's id
/// first.
fn cluster_with_large_log(seed: u64) -> (Cluster, [u64; 3]) {
    let mut cluster = Cluster::empty(seed);
    for id in 1..=3 {
        let mut options = options(id, &voters(&[1, 2, 3]), seed);
        options.db.engine.memtable_size = 64 << 20;
        options.db.wal.segment_size = 1 << 20;
        options.db.wal.segment_size_min = 1 << 20;
        options.db.wal.group_size_max = 256 << 10;
        options.db.wal.pending_size_max = 512 << 10;
        let (message_len_max, uncommitted_len_max) = (256 << 10, 64 << 20);
        cluster.add(Options { message_len_max, uncommitted_len_max, ..options });
    }
    let leader = cluster.elect();
    cluster.replica(leader).db().request_flush();
    cluster.until("it is in tables", |cluster| cluster.replica(leader).db().flushed().0 > 0);
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    (cluster, [leader, others[0], others[1]])
}

fn propose_much(cluster: &mut Cluster, leader: u64, between: impl Fn(&mut Cluster)) {
    for at in 0..450_u32 {
        cluster.propose(leader, &[&at.to_le_bytes(), &[5; 50_000]]);
        between(cluster);
    }
}

/// The leader cannot read an unflushed entry that one follower lacks, and the other follower is
/// down. Nothing more can be committed, so the leader must flush by itself to send a snapshot.
#[test]
fn a_follower_gets_a_snapshot_if_no_replica_can_read_its_entries() {
    let (mut cluster, [leader, lost, away]) = cluster_with_large_log(11);
    cluster.isolate(away);
    propose_much(&mut cluster, leader, Cluster::round);
    cluster.until("both have it", |cluster| {
        let last = cluster.status(leader).last;
        [leader, lost].iter().all(|id| cluster.status(*id).applied == last)
    });
    cluster.crash(lost, true);
    corrupt_segment(&cluster, leader, 4);
    cluster.heal();
    cluster.commit(leader, &[b"after"]);
    cluster.converge();
}

/// The leader cannot read an entry that it has not replicated, so it can never commit again.
#[test]
fn a_leader_that_cannot_read_an_unreplicated_entry_resigns() {
    let (mut cluster, [leader, ..]) = cluster_with_large_log(12);
    propose_much(&mut cluster, leader, |cluster| {
        cluster.turn_disks();
        cluster.queue.clear();
    });
    corrupt_segment(&cluster, leader, 4);
    cluster.await_successor(leader);
    cluster.converge();
}

/// A replica raises its term in a failed campaign and then finds its log corrupt. It can neither
/// follow the older leader nor discard its log on that leader's answer, so its repair request must
/// depose the leader.
#[test]
fn a_log_corrupt_replica_with_a_higher_term_recovers() {
    let mut cluster = Cluster::empty(13);
    for id in 1..=3 {
        let mut options = options(id, &voters(&[1, 2, 3]), 13);
        options.db.engine.memtable_size = if id == 3 { 8 << 20 } else { 16 << 10 };
        cluster.add(Options { retention_bytes_max: 128 << 10, ..options });
    }
    let leader = cluster.elect();
    if leader == 3 {
        cluster.transfer(3, 1);
    }
    fill(&mut cluster);
    let leader = cluster.leader().unwrap();
    let term = cluster.status(leader).term;
    cluster.isolate(leader);
    cluster.paused = leader;
    (1..=3)
        .filter(|id| *id != leader)
        .for_each(|id| cluster.step(id, Event::Lost(ReplicaId(leader))));
    while cluster.replica(3).hard_state().term == term {
        cluster.step(3, Event::Tick);
        cluster.deliver();
    }
    cluster.crash(3, true);
    cluster.queue.clear();
    cluster.paused = 0;
    cluster.heal();
    corrupt_segment(&cluster, 3, 4);
    cluster.write_rounds(leader, 200, &[&[6; 1000]]);
    assert_eq!(cluster.status(leader).term, term);
    cluster.open(3).unwrap();
    assert!(cluster.status(3).is_log_corrupt);
    cluster.await_valid_log(3);
    cluster.converge();
}
