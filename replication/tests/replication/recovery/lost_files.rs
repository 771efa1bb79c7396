//! Replicas detect missing or unreadable files and recover their contents.

use crate::common;

use std::path::PathBuf;

use common::corrupt_state::{check_valid, cluster, fill, follower, replaced, tables, write};
use common::{Cluster, options, set, voters};
use strandline_disk::Disk as _;
use strandline_replication::{MemberRole, Options, RecoveryStatus, Role};

/// The files of a replica whose paths contain `part`.
fn files_of(cluster: &Cluster, id: u64, part: &str) -> Vec<PathBuf> {
    let files = cluster.nodes[&id].disk.files().into_iter().map(|file| file.path);
    files.filter(|path| path.to_string_lossy().contains(part)).collect()
}

fn remove(cluster: &Cluster, id: u64, part: &str) {
    let files = files_of(cluster, id, part);
    assert!(!files.is_empty());
    files.iter().for_each(|path| cluster.nodes[&id].disk.remove(path).unwrap());
}

/// The log directory is empty, as if its volume were not mounted. It must not pass for a new log.
#[test]
fn a_replica_without_its_log_does_not_elect_an_outdated_candidate() {
    for is_flushed in [false, true] {
        let mut cluster = Cluster::new(3, 61);
        let leader = cluster.elect();
        cluster.rounds(20);
        let [id, away] = [1, 2].map(|at| (leader + at - 1) % 3 + 1);
        cluster.isolate(away);
        cluster.commit(leader, &[b"acknowledged"]);
        if is_flushed {
            cluster.replica(id).db().flush().unwrap();
        }
        cluster.crash(id, true);
        remove(&cluster, id, "/log/");
        cluster.open(id).unwrap();
        assert_eq!(
            cluster.replica(id).hard_state().recovery_status,
            RecoveryStatus::RecoveringTail
        );
        cluster.heal();
        cluster.isolate(leader);
        cluster.queue.clear();
        cluster.rounds(100);
        assert_ne!(cluster.status(away).role, Role::Leader);
        cluster.heal();
        cluster.settle();
    }
}

/// The cluster grew from one node, whose options list no peers. Without its manifest it must not
/// conclude that no peer can repair it.
#[test]
fn the_initial_member_recovers_its_manifest_from_later_members() {
    let mut cluster = Cluster::empty(62);
    let small = |mut options: Options| {
        options.db.engine.memtable_size = 16 << 10;
        Options { retention_bytes_max: 64 << 10, ..options }
    };
    cluster.add(small(options(1, &voters(&[1]), 62)));
    assert_eq!(cluster.elect(), 1);
    for id in [2, 3] {
        cluster.add(small(options(id, &[], 62)));
        for role in [MemberRole::Learner, MemberRole::Voter] {
            cluster.commit_change(vec![set(id, role)]);
            cluster.rounds(20);
        }
    }
    fill(&mut cluster);
    cluster.node(1).may_be_corrupt = true;
    cluster.crash(1, true);
    remove(&cluster, 1, "/state/MANIFEST");
    cluster.open(1).unwrap();
    cluster.until("replaced", |cluster| replaced(cluster, 1) == 1);
    check_valid(&mut cluster, 1, "replaced");
}

/// A table that the leader never reads is corrupt. Only the rejected snapshot reveals it.
#[test]
fn a_leader_scrubs_its_tables_after_a_rejected_snapshot() {
    let mut cluster = cluster(63);
    fill(&mut cluster);
    let (leader, id) = (cluster.elect(), follower(&cluster));
    cluster.crash(id, true);
    let before = tables(&cluster, leader);
    write(&mut cluster, 200);
    assert_eq!(cluster.elect(), leader);
    // Choose a table that the follower lacks, because others are not transferred.
    let (path, len) =
        tables(&cluster, leader).into_iter().find(|one| !before.contains(one)).unwrap();
    cluster.crash(leader, false);
    cluster.nodes[&leader].disk.flip_bit(&path, 4 * len);
    cluster.open(leader).unwrap();
    let other = cluster.elect();
    cluster.transfer(other, leader);
    cluster.open(id).unwrap();
    cluster.until("replaced", |cluster| replaced(cluster, leader) == 1);
    check_valid(&mut cluster, id, "filled");
}

/// One slot of the hard state is unreadable, and cannot be partially overwritten.
#[test]
fn one_hard_state_slot_is_enough() {
    let mut cluster = Cluster::new(3, 64);
    cluster.elect();
    cluster.rounds(20);
    for slot in [0, 1] {
        let id = follower(&cluster);
        cluster.crash(id, true);
        let [path] = &files_of(&cluster, id, "hard-state")[..] else { panic!("there is one") };
        cluster.nodes[&id].disk.make_unreadable(path, slot * 4096);
        cluster.open(id).unwrap();
        assert_eq!(cluster.replica(id).hard_state().recovery_status, RecoveryStatus::Normal);
        cluster.rounds(5);
    }
    cluster.settle();
}

/// The log tail and one slot of the hard state are corrupt. The other slot must still record the
/// membership change.
#[test]
fn both_hard_state_slots_record_a_membership_change() {
    for slot in [0, 1] {
        let corruption = |cluster: &Cluster| {
            let [path] = &files_of(cluster, 1, "hard-state")[..] else { panic!("there is one") };
            cluster.nodes[&1].disk.flip_bit(path, 8 * (4096 * slot + 30));
        };
        let mut cluster = common::grown::lose_membership_change(65, corruption);
        for _ in 0..200 {
            cluster.round();
            assert_ne!(cluster.status(1).role, Role::Leader, "slot {slot}");
        }
        cluster.open(2).unwrap();
        cluster.settle();
    }
}

#[test]
fn a_running_replica_restores_its_hard_state() {
    let mut cluster = Cluster::new(3, 64);
    let leader = cluster.elect();
    let path = files_of(&cluster, leader, "hard-state").remove(0);
    cluster.nodes.get_mut(&leader).unwrap().scrub_len = 1 << 20;

    // The file is scrubbed at most once a second.
    remove(&cluster, leader, "hard-state");
    cluster.node(leader).replica.as_mut().unwrap().set_time(1_000_000);
    let repairs = |cluster: &mut Cluster| cluster.replica(leader).db().stats().0.scrub_repairs;
    while repairs(&mut cluster) == 0 {
        cluster.rounds(1);
        assert!(cluster.replica(leader).db().scrub_passes() < 10_000, "the loss goes unnoticed");
    }
    assert!(cluster.nodes[&leader].disk.durable_content(&path).is_some());

    let before = cluster.replica(leader).hard_state();
    cluster.crash(leader, true);
    cluster.open(leader).unwrap();
    let after = cluster.replica(leader).hard_state();
    assert_eq!((after.term, after.vote), (before.term, before.vote));
    assert_eq!(after.directory, before.directory);
}
