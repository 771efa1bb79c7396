//! Replicas that lack single groups of their logs, of the newest segment above all, and repair one another.
#![allow(clippy::unwrap_used)]

use super::log_repair::{cluster, fill, repaired};
use crate::common;

use common::log_groups::{LogGroup, log_groups};
use common::{Cluster, options, voters};
use strandline_replication::RecoveryStatus;

/// The groups of a replica's newest segment, in order.
fn newest_groups(cluster: &Cluster, id: u64) -> Vec<LogGroup> {
    let mut groups = log_groups(cluster, id);
    let newest = groups.iter().max_by_key(|group| group.first).unwrap().path.clone();
    groups.retain(|group| group.has_entries && group.path == newest);
    groups.sort_by_key(|group| group.first);
    groups
}

/// Damages one of them, behind which others stand; returns its first entry.
fn corruption_newest(cluster: &Cluster, id: u64, at: usize) -> u64 {
    let groups = newest_groups(cluster, id);
    assert!(groups.len() > at + 1, "others stand behind it");
    cluster.nodes[&id].disk.corrupt(&groups[at].path, groups[at].offset + 100, &[0xff; 8]);
    groups[at].first
}

/// Until each newest segment has some groups.
fn write_some(cluster: &mut Cluster, leader: u64) {
    while cluster.nodes.keys().any(|id| newest_groups(cluster, *id).len() < 6) {
        cluster.propose(leader, &[&[7; 30]]);
        cluster.round();
    }
    cluster.rounds(10);
}

/// A byte went bad in the middle of the newest segment: the replica was not opened before somebody had emptied its
/// directory, although all others had what was missing. Found by reading.
#[test]
fn corruption_in_the_newest_segment_is_repaired() {
    for at in [0, 2, 4] {
        let mut cluster = Cluster::new(3, 66);
        let leader = cluster.elect();
        write_some(&mut cluster, leader);
        let id = leader % 3 + 1;
        cluster.crash(id, true);
        let lost = corruption_newest(&cluster, id, at);
        cluster.open(id).unwrap();
        let status = cluster.replica(id).status();
        assert!(status.is_log_corrupt && status.last.0 > lost, "{status:?}");
        cluster.until("whole", |cluster| !cluster.replica(id).status().is_log_corrupt);
        assert_eq!(cluster.replica(id).hard_state().recovery_status, RecoveryStatus::Normal);
        assert!(repaired(&cluster, id) > 0);
        cluster.crash(leader, true);
        cluster.elect();
        cluster.open(leader).unwrap();
        cluster.converge();
        cluster.check_acknowledged();
    }
}

/// Had their logs ended at the corruption, they would have elected one another without what only the rest of them had.
#[test]
fn two_that_are_corrupt_in_two_places_repair_each_other() {
    let mut cluster = Cluster::new(3, 67);
    let leader = cluster.elect();
    write_some(&mut cluster, leader);
    let others = [leader % 3 + 1, (leader + 1) % 3 + 1];
    for id in 1..=3 {
        cluster.crash(id, true);
    }
    let lost =
        others.map(|id| corruption_newest(&cluster, id, if id == others[0] { 1 } else { 3 }));
    assert_ne!(lost[0], lost[1]);
    others.iter().for_each(|id| cluster.open(*id).unwrap());
    cluster.elect();
    cluster.rounds(20);
    assert!(others.iter().all(|id| repaired(&cluster, *id) > 0));
    cluster.check_acknowledged();
    cluster.open(leader).unwrap();
    cluster.converge();
}

/// Nobody else has what is missing: it stays wounded, and loses nothing that can still be read.
#[test]
fn an_only_voter_does_not_go_on_without_what_is_corrupt() {
    let mut cluster = Cluster::empty(68);
    cluster.add(options(1, &voters(&[1]), 68));
    cluster.elect();
    write_some(&mut cluster, 1);
    let last = cluster.replica(1).status().last;
    cluster.crash(1, true);
    corruption_newest(&cluster, 1, 2);
    for _ in 0..2 {
        cluster.open(1).unwrap();
        cluster.rounds(200);
        let status = cluster.replica(1).status();
        assert!(status.is_log_corrupt && status.last == last, "{status:?}");
        cluster.crash(1, true);
    }
}

/// Two lack different groups of one segment in turn, and the third is gone: each was asked for all of the segment from its
/// own corruption on, could not read that far, and gave nothing. Found by reading.
#[test]
fn two_that_lack_groups_of_one_segment_repair_each_other() {
    for damages in [[(1, [1, 3]), (2, [2, 4])], [(1, [1, 2]), (2, [3, 5])]] {
        let mut cluster = cluster(11, 0);
        fill(&mut cluster);
        for id in 1..=3 {
            cluster.crash(id, true);
        }
        let groups = |id| {
            let mut groups = log_groups(&cluster, id);
            groups.retain(|group| group.has_entries);
            groups.sort_by_key(|group| group.first);
            groups
        };
        let firsts: Vec<u64> = groups(1).iter().map(|group| group.first).collect();
        let from = firsts.len() / 2;
        let mut lost = Vec::new();
        for (id, places) in damages {
            for at in places {
                let all = groups(id);
                let at = all.iter().rposition(|group| group.first <= firsts[from + at]).unwrap();
                let group = &all[at];
                cluster.nodes[&id].disk.corrupt(&group.path, group.offset + 100, &[0xa5; 30]);
                lost.push((group.first, all[at + 1].first));
            }
        }
        lost.sort_unstable();
        assert!(lost.windows(2).all(|pair| pair[0].1 <= pair[1].0), "one of them has each");
        for id in [1, 2] {
            cluster.open(id).unwrap();
            assert!(cluster.replica(id).status().is_log_corrupt, "{id}");
        }
        cluster.elect();
        cluster.open(3).unwrap();
        cluster.converge();
        assert!(repaired(&cluster, 1) > 0 && repaired(&cluster, 2) > 0);
    }
}

/// Writes what goes into tables, and some entries more, and ends the process; the last entry in tables.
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

fn corruption_last_before(cluster: &Cluster, id: u64, index: u64) {
    let groups = log_groups(cluster, id);
    let before = groups.iter().filter(|group| group.has_entries && group.first <= index);
    let last = before.max_by_key(|group| group.first).unwrap();
    cluster.nodes[&id].disk.corrupt(&last.path, last.offset + 70, &[0xff; 8]);
}

/// The entry that tells whether the log leads up to the tables is corrupt, and those behind it are not: what is missing is
/// repaired first.
#[test]
fn who_cannot_tell_whether_its_log_leads_up_to_its_tables_is_wounded() {
    let mut cluster = Cluster::new(3, 70);
    let id = cluster.elect() % 3 + 1;
    let flushed = flushed_and_more(&mut cluster, id);
    corruption_last_before(&cluster, id, flushed);
    cluster.open(id).unwrap();
    assert!(cluster.replica(id).status().is_log_corrupt);
    cluster.until("whole", |cluster| !cluster.replica(id).status().is_log_corrupt);
    cluster.converge();
}

/// Only the last group that is in tables is corrupt, and newer ones follow it: nobody else could repair it, and nobody needs it.
#[test]
fn an_only_voter_needs_no_entry_that_its_tables_have() {
    let mut cluster = Cluster::empty(68);
    cluster.add(options(1, &voters(&[1]), 68));
    let flushed = flushed_and_more(&mut cluster, 1);
    corruption_last_before(&cluster, 1, flushed);
    cluster.open(1).unwrap();
    assert!(!cluster.replica(1).status().is_log_corrupt);
    cluster.elect();
    cluster.converge();
}

/// The last group of a segment and the first of the next one are corrupt: the replica was not opened. Found by reading.
#[test]
fn corruption_on_both_sides_of_a_boundary_is_repaired() {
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
    assert!(cluster.replica(2).status().is_log_corrupt);
    cluster.until("whole", |cluster| !cluster.replica(2).status().is_log_corrupt);
}
