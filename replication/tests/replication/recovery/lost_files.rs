//! Replicas detect missing or unreadable files and recover their contents.
//!
//! To *scrub* is to verify checksums in the background. A *round* ticks every node once and
//! advances the network and the disks. In `crash` and `reopen`, `true` cuts the power and `false`
//! kills only the process.

use crate::common::corrupt_state::{check_valid, cluster, fill, replaced, tables, write};
use crate::common::outdated_files::OldLog;
use crate::common::{Cluster, group_file, remove_files};

/// A table that the leader never reads is corrupt. Only the rejected snapshot reveals it.
#[test]
fn a_leader_scrubs_its_tables_after_a_rejected_snapshot() {
    let mut cluster = cluster(62);
    fill(&mut cluster);
    let (leader, id) = cluster.elect_with_follower();
    cluster.crash(id, true);
    let before = tables(&cluster, leader);
    write(&mut cluster, 200);
    assert_eq!(cluster.elect(), leader);
    // Choose a table that the follower lacks, because others are not transferred.
    let (path, len) =
        tables(&cluster, leader).into_iter().find(|one| !before.contains(one)).unwrap();
    cluster.crash(leader, false);
    // The offset is in bits, so this is the middle of the table.
    cluster.disk(leader).flip_bit(&path, 4 * len);
    cluster.open(leader).unwrap();
    let other = cluster.elect();
    let noticed = cluster.status(leader).state_corruption;
    assert_eq!(noticed, None, "with this seed, no compaction reads the corrupt table");
    cluster.transfer(other, leader);
    // The follower rejects the snapshot. The leader must then find its own corruption, and have its
    // state replaced.
    cluster.open(id).unwrap();
    cluster.until("replaced", |cluster| replaced(cluster, leader) == 1);
    check_valid(&mut cluster, id, "filled");
}

#[test]
fn a_running_replica_restores_its_hard_state() {
    let mut cluster = Cluster::new(3, 64);
    let leader = cluster.elect();
    cluster.node(leader).scrub_len = 1 << 20;

    // The file is scrubbed at most once a second.
    remove_files(cluster.disk(leader), "hard-state");
    cluster.now_us = Some(1_000_000);
    let repairs = |cluster: &mut Cluster| cluster.replica(leader).engine().stats().0.scrub_repairs;
    while repairs(&mut cluster) == 0 {
        cluster.rounds(1);
        assert!(
            cluster.replica(leader).engine().scrub_passes() < 10_000,
            "the loss goes unnoticed"
        );
    }
    assert!(cluster.disk(leader).durable_content(&group_file("hard-state")).is_some());

    let before = cluster.replica(leader).hard_state();
    cluster.reopen(leader, true);
    let after = cluster.replica(leader).hard_state();
    assert_eq!((after.term, after.vote), (before.term, before.vote));
    assert_eq!(after.directory, before.directory);
}

#[test]
fn a_replica_that_has_forgotten_a_vote_does_not_open() {
    crate::common::outdated_files::forget_a_vote(65);
}

#[test]
fn an_older_log_is_noticed_although_the_tables_cover_the_commit_point() {
    for kind in [OldLog::Shorter, OldLog::Longer] {
        crate::common::outdated_files::put_back_a_log_behind_the_tables(66, kind);
    }
}

#[test]
fn an_older_and_longer_log_is_noticed_although_its_last_entry_is_corrupt() {
    for kind in [OldLog::LongerWithCorruptEnd, OldLog::LongerWithCorruptPoint] {
        crate::common::outdated_files::put_back_a_log_behind_the_tables(66, kind);
    }
}

#[test]
fn the_only_replica_is_no_established_leader_in_a_term_that_it_could_repeat() {
    crate::common::outdated_files::repeat_an_unlogged_term(68);
}

#[test]
fn the_only_replica_repeats_no_term_that_it_has_forgotten() {
    crate::common::outdated_files::forget_a_term(67);
}
