//! Repair of single corrupt WAL groups, mainly in the active segment.

use super::log_repair::{cluster, fill, repaired};
use crate::common;

use common::Cluster;
use common::log_groups::{LogGroup, log_groups};
use strandline_replication::RecoveryStatus;

/// The groups of a replica's newest segment, in order.
fn newest_groups(cluster: &Cluster, id: u64) -> Vec<LogGroup> {
    let mut groups = log_groups(cluster, id);
    let newest = groups.iter().max_by_key(|group| group.first).unwrap().path.clone();
    groups.retain(|group| group.has_entries && group.path == newest);
    groups.sort_by_key(|group| group.first);
    groups
}

/// Corrupts a group of the newest segment that is not the last. Returns its first index.
fn corrupt_newest(cluster: &Cluster, id: u64, at: usize) -> u64 {
    let groups = newest_groups(cluster, id);
    assert!(groups.len() > at + 1, "other groups follow it");
    cluster.nodes[&id].disk.corrupt(&groups[at].path, groups[at].offset + 100, &[0xff; 8]);
    groups[at].first
}

/// Writes until every replica's newest segment has at least six groups.
fn write_some(cluster: &mut Cluster, leader: u64) {
    while cluster.nodes.keys().any(|id| newest_groups(cluster, *id).len() < 6) {
        cluster.propose(leader, &[&[7; 30]]);
        cluster.round();
    }
    cluster.rounds(10);
}

#[test]
fn corruption_in_the_newest_segment_is_repaired() {
    for at in [0, 2, 4] {
        let mut cluster = Cluster::new(3, 66);
        let leader = cluster.elect();
        write_some(&mut cluster, leader);
        let id = leader % 3 + 1;
        cluster.crash(id, true);
        let lost = corrupt_newest(&cluster, id, at);
        cluster.open(id).unwrap();
        let status = cluster.status(id);
        assert!(status.is_log_corrupt && status.last.0 > lost, "{status:?}");
        cluster.await_valid_log(id);
        assert_eq!(cluster.replica(id).hard_state().recovery_status, RecoveryStatus::Normal);
        assert!(repaired(&cluster, id) > 0);
        cluster.crash(leader, true);
        cluster.elect();
        cluster.open(leader).unwrap();
        cluster.converge();
    }
}

/// If their logs were cut at the corruption, they would elect a leader that lacks committed
/// entries.
#[test]
fn replicas_with_different_corrupt_groups_repair_each_other() {
    let mut cluster = Cluster::new(3, 67);
    let leader = cluster.elect();
    write_some(&mut cluster, leader);
    let others = [leader % 3 + 1, (leader + 1) % 3 + 1];
    cluster.cut_power(1..=3);
    let lost = others.map(|id| corrupt_newest(&cluster, id, if id == others[0] { 1 } else { 3 }));
    assert_ne!(lost[0], lost[1]);
    others.iter().for_each(|id| cluster.open(*id).unwrap());
    cluster.elect();
    cluster.rounds(20);
    assert!(others.iter().all(|id| repaired(&cluster, *id) > 0));
    cluster.check_acknowledged();
    cluster.open(leader).unwrap();
    cluster.converge();
}

/// No peer has the missing entries, so the replica stays log-corrupt and keeps the rest of its log.
#[test]
fn a_sole_voter_does_not_skip_corrupt_entries() {
    let mut cluster = Cluster::new(1, 68);
    cluster.elect();
    write_some(&mut cluster, 1);
    let last = cluster.status(1).last;
    cluster.crash(1, true);
    corrupt_newest(&cluster, 1, 2);
    for _ in 0..2 {
        cluster.open(1).unwrap();
        cluster.rounds(200);
        let status = cluster.status(1);
        assert!(status.is_log_corrupt && status.last == last, "{status:?}");
        cluster.crash(1, true);
    }
}

/// The corrupt groups of two replicas alternate and the third replica is down. Neither can read the
/// whole range that the other requests, so each must supply the part that it can.
#[test]
fn replicas_with_interleaved_corruption_repair_each_other() {
    for corrupt_groups in [[(1, [1, 3]), (2, [2, 4])], [(1, [1, 2]), (2, [3, 5])]] {
        let mut cluster = cluster(11, 0);
        fill(&mut cluster);
        cluster.cut_power(1..=3);
        let groups = |id| {
            let mut groups = log_groups(&cluster, id);
            groups.retain(|group| group.has_entries);
            groups.sort_by_key(|group| group.first);
            groups
        };
        let firsts: Vec<u64> = groups(1).iter().map(|group| group.first).collect();
        let from = firsts.len() / 2;
        let mut lost = Vec::new();
        for (id, places) in corrupt_groups {
            for at in places {
                let all = groups(id);
                let at = all.iter().rposition(|group| group.first <= firsts[from + at]).unwrap();
                let group = &all[at];
                cluster.nodes[&id].disk.corrupt(&group.path, group.offset + 100, &[0xa5; 30]);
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

/// Flushes some entries, writes a few more and crashes the node. Returns its flushed index.
fn flushed_and_more(cluster: &mut Cluster, id: u64) -> u64 {
    let leader = cluster.elect();
    write_some(cluster, leader);
    cluster.replica(id).db().flush().unwrap();
    let flushed = cluster.replica(id).db().flushed().0;
    for _ in 0..3 {
        cluster.propose(leader, &[&[8; 30]]);
        cluster.rounds(3);
    }
    cluster.crash(id, true);
    flushed
}

fn corrupt_last_before(cluster: &Cluster, id: u64, index: u64) {
    let groups = log_groups(cluster, id);
    let before = groups.iter().filter(|group| group.has_entries && group.first <= index);
    let last = before.max_by_key(|group| group.first).unwrap();
    cluster.nodes[&id].disk.corrupt(&last.path, last.offset + 70, &[0xff; 8]);
}

/// The entry at the flushed index shows whether the log continues the tables, so it must be
/// repaired even though the tables contain it.
#[test]
fn a_corrupt_entry_at_the_flushed_index_is_repaired_first() {
    let mut cluster = Cluster::new(3, 70);
    let id = cluster.elect() % 3 + 1;
    let flushed = flushed_and_more(&mut cluster, id);
    corrupt_last_before(&cluster, id, flushed);
    cluster.open(id).unwrap();
    assert!(cluster.status(id).is_log_corrupt);
    cluster.await_valid_log(id);
    cluster.converge();
}

/// A sole voter cannot have received a snapshot, so it need not check the entry at the flushed
/// index.
#[test]
fn a_sole_voter_ignores_corruption_in_flushed_entries() {
    let mut cluster = Cluster::new(1, 68);
    let flushed = flushed_and_more(&mut cluster, 1);
    corrupt_last_before(&cluster, 1, flushed);
    cluster.open(1).unwrap();
    assert!(!cluster.status(1).is_log_corrupt);
    cluster.settle();
}

/// The last group of one segment and the first group of the next are corrupt.
#[test]
fn corruption_on_both_sides_of_a_segment_boundary_is_repaired() {
    let mut cluster = cluster(2, 0);
    fill(&mut cluster);
    cluster.crash(2, true);
    let mut groups = log_groups(&cluster, 2);
    groups.retain(|group| group.has_entries);
    groups.sort_by_key(|group| group.first);
    let ends = |pair: &&[LogGroup]| pair[0].path != pair[1].path && pair[0].first > 40;
    for group in groups.windows(2).find(ends).unwrap() {
        cluster.nodes[&2].disk.corrupt(&group.path, group.offset + 100, &[0xa5; 30]);
    }
    cluster.open(2).unwrap();
    assert!(cluster.status(2).is_log_corrupt);
    cluster.await_valid_log(2);
}
