//! Repair of corrupt log segments with entries from peers.
//!
//! `corrupt_log::segment(cluster, node, number)` damages the bytes from 20 to 44 KiB of a segment.
//! A *group* is the records of one WAL write. A *round* ticks every node once and advances the
//! network and the disks. In `crash` and `reopen`, `true` cuts the power and `false` kills only the
//! process.

use std::path::Path;

use strandline_replication::{Body, Event, Index, RaftReplica, Term};

use crate::common::corrupt_log::{self, LogGroup};
use crate::common::{Applied, Cluster, DIR, Recorder};

/// A cluster whose memtables are so large that nothing is flushed. Each node verifies `scrub_len`
/// bytes per tick in the background.
fn cluster(seed: u64, scrub_len: u64) -> Cluster {
    let mut cluster =
        Cluster::of(&[1, 2, 3], seed, |options| options.db.engine.memtable_size = 8 << 20);
    for node in cluster.nodes.values_mut() {
        node.scrub_len = scrub_len;
    }
    cluster
}

/// Writes several segments and waits until every replica has applied them.
fn fill(cluster: &mut Cluster) {
    let leader = cluster.elect();
    cluster.write_rounds(leader, 150, &[&[5; 1000]]);
    cluster.converge();
}

fn repaired(cluster: &Cluster, id: u64) -> u64 {
    cluster.status(id).repaired
}

#[test]
fn corruption_at_rest_is_found_and_repaired() {
    let mut cluster = cluster(1, 8 << 10);
    fill(&mut cluster);
    corrupt_log::segment(&cluster, 2, 4);
    cluster.until("repaired", |cluster| repaired(cluster, 2) > 0);
    assert_eq!(cluster.status(2).corrupt, 0);
    assert!(cluster.replica(2).engine().log().corruptions().is_empty());
    cluster.converge();
    // A restart reads the whole log again.
    cluster.reopen(2, true);
    assert!(!cluster.status(2).is_log_corrupt);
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
        let path = corrupt_log::segment_path(4);
        for offset in (20 << 10..44 << 10).step_by(4096) {
            cluster.disk(2).make_unreadable(&path, offset);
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
        corrupt_log::segment(&cluster, 2, 5);
        cluster.isolate(2);
        cluster.open(2).unwrap();
        assert!(cluster.status(2).is_log_corrupt);
        // Let the initial scrub finish.
        cluster.rounds(20);
        corrupt_log::blocks(&cluster, 2, 5, beside.clone());
        cluster.heal();
        cluster.await_valid_log(2);
        cluster.settle();
        cluster.reopen(2, true);
        assert!(!cluster.status(2).is_log_corrupt, "corrupt at {beside:?}, too");
    }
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
    let asker = cluster.follower();
    let term = cluster.status(leader).term;
    // Requests the entries 5 and 6, naming the terms of the entries 4 and 7. Returns how many
    // entries the leader supplies.
    let mut given = |before_term, end_term| {
        cluster.queue.clear();
        let (first, end) = (Index(5), Index(7));
        let body = Body::RepairRequest { first, end, before_term, end_term, is_tail: false };
        cluster.forge(asker, leader, term, body);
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
    let path = corrupt_log::segment_path(1);
    let mut opened_corrupt = 0;
    for at in 0..90_u32 {
        cluster.propose(1, &[&at.to_le_bytes(), &[7; 1000]]);
        cluster.replica(1).engine().work().unwrap();
        while cluster.disk(1).complete_one().is_some() {
            // After each write, damage the first segment on a copy of the disk, and open the copy.
            // Some copies are taken just as the second segment starts.
            let disk = cluster.disk(1).fork(1);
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
    let mut cluster = Cluster::of(&[1, 2, 3], seed, |options| {
        options.db.engine.memtable_size = 64 << 20;
        options.db.wal.segment_size = 1 << 20;
        options.db.wal.segment_size_min = 1 << 20;
        options.db.wal.group_size_max = 256 << 10;
        options.db.wal.pending_size_max = 512 << 10;
        options.message_len_max = 256 << 10;
        options.uncommitted_len_max = 64 << 20;
    });
    let leader = cluster.elect();
    cluster.replica(leader).engine().request_flush();
    cluster.until("it is in tables", |cluster| cluster.replica(leader).engine().flushed().0 > 0);
    let others = cluster.others(leader);
    (cluster, [leader, others[0], others[1]])
}

/// Proposes about 22 MB, so that the oldest entries leave the cache and must be read from the disk.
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
    corrupt_log::segment(&cluster, leader, 4);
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
    corrupt_log::segment(&cluster, leader, 4);
    cluster.await_successor(leader);
    cluster.converge();
}

/// The corrupt groups of two replicas alternate and the third replica is down. Neither can read the
/// whole range that the other requests, so each must supply the part that it can.
#[test]
fn replicas_with_interleaved_corruption_repair_each_other() {
    // Each pair is a node and its corrupt groups, counted from the middle of the log.
    for corrupt_groups in [[(1, [1, 3]), (2, [2, 4])], [(1, [1, 2]), (2, [3, 5])]] {
        let mut cluster = cluster(11, 0);
        fill(&mut cluster);
        cluster.cut_power(1..=3);
        let groups = |id| corrupt_log::groups(&cluster, id);
        let firsts: Vec<u64> = groups(1).iter().map(|group| group.first).collect();
        let from = firsts.len() / 2;
        let mut lost = Vec::new();
        for (id, places) in corrupt_groups {
            for at in places {
                let all = groups(id);
                let at = all.iter().rposition(|group| group.first <= firsts[from + at]).unwrap();
                let group = &all[at];
                corrupt_log::group(&cluster, id, group);
                lost.push((group.first, all[at + 1].first));
            }
        }
        lost.sort_unstable();
        assert!(
            lost.windows(2).all(|pair| pair[0].1 <= pair[1].0),
            "every entry survives on one of them"
        );
        for id in [1, 2] {
            cluster.open(id).unwrap();
            assert!(cluster.status(id).is_log_corrupt, "{id}");
        }
        cluster.elect();
        cluster.open(3).unwrap();
        cluster.converge();
        assert!(repaired(&cluster, 1) > 0 && repaired(&cluster, 2) > 0);
    }
}

/// The last group of one segment and the first group of the next are corrupt.
#[test]
fn corruption_on_both_sides_of_a_segment_boundary_is_repaired() {
    let mut cluster = cluster(2, 0);
    fill(&mut cluster);
    cluster.crash(2, true);
    let groups = corrupt_log::groups(&cluster, 2);
    let ends = |pair: &&[LogGroup]| pair[0].path != pair[1].path && pair[0].first > 40;
    for group in groups.windows(2).find(ends).unwrap() {
        corrupt_log::group(&cluster, 2, group);
    }
    cluster.open(2).unwrap();
    assert!(cluster.status(2).is_log_corrupt);
    cluster.await_valid_log(2);
}
