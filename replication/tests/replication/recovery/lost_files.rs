//! Replicas that have lost files, or parts of them: they know that something is missing, and get it back.
#![allow(clippy::unwrap_used)]

use crate::common;

use std::path::PathBuf;

use common::corrupt_state::{check_sound, cluster, fill, follower, replaced, tables, write};
use common::{Cluster, options, set, voters};
use strandline_replication::{Event, MemberRole, Options, RecoveryStatus, ReplicaId, Role};
use strandline_wal::disk::Disk as _;

/// Files of a replica whose path contains this.
fn files_of(cluster: &Cluster, id: u64, part: &str) -> Vec<PathBuf> {
    let files = cluster.nodes[&id].disk.files().into_iter().map(|file| file.path);
    files.filter(|path| path.to_string_lossy().contains(part)).collect()
}

fn remove(cluster: &Cluster, id: u64, part: &str) {
    let files = files_of(cluster, id, part);
    assert!(!files.is_empty());
    files.iter().for_each(|path| cluster.nodes[&id].disk.remove(path).unwrap());
}

/// The log was on a volume that is not there: it was taken for a new one, whose replica had lost nothing, and who lacked what that
/// one had acknowledged was elected by it. Found by reading.
#[test]
fn who_has_lost_its_log_does_not_elect_who_lacks_entries() {
    for is_flushed in [false, true] {
        let mut cluster = Cluster::new(3, 61);
        let leader = cluster.elect();
        cluster.rounds(20);
        let [id, away] = [1, 2].map(|at| (leader + at - 1) % 3 + 1);
        cluster.isolate(away);
        let token = cluster.propose(leader, &[b"acknowledged"]);
        cluster.until("acknowledged", |cluster| cluster.acknowledged.contains(&token));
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
        assert_ne!(cluster.replica(away).status().role, Role::Leader);
        cluster.heal();
        cluster.elect();
        cluster.converge();
    }
}

/// A cluster had grown from one node, whose settings name nobody else. Its manifest was lost, and it was never opened again:
/// there seemed to be nobody who could give it another state. Found by reading.
#[test]
fn a_founder_without_its_manifest_is_filled_by_whom_it_does_not_know() {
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
            let token = cluster.change(vec![set(id, role)]);
            cluster.until("a member", |cluster| cluster.acknowledged.contains(&token));
            cluster.rounds(20);
        }
    }
    fill(&mut cluster);
    cluster.node(1).rots = true;
    cluster.crash(1, true);
    remove(&cluster, 1, "/state/MANIFEST");
    cluster.open(1).unwrap();
    cluster.until("replaced", |cluster| replaced(cluster, 1) == 1);
    check_sound(&mut cluster, 1, "replaced");
}

/// A cold table of the leader was corrupt, and nobody looked: it offered its state again and again to who could not use it.
/// Found by reading.
#[test]
fn a_leader_whose_state_nobody_can_use_looks_for_the_corruption() {
    let mut cluster = cluster(63);
    fill(&mut cluster);
    let (leader, id) = (cluster.elect(), follower(&cluster));
    cluster.crash(id, true);
    let before = tables(&cluster, leader);
    write(&mut cluster, 200);
    assert_eq!(cluster.elect(), leader);
    // What the other one has is not sent.
    let (path, len) =
        tables(&cluster, leader).into_iter().find(|one| !before.contains(one)).unwrap();
    cluster.crash(leader, false);
    cluster.nodes[&leader].disk.flip_bit(&path, 4 * len);
    cluster.open(leader).unwrap();
    let other = cluster.elect();
    cluster.step(other, Event::Transfer { to: ReplicaId(leader) });
    cluster.until("it leads again", |cluster| cluster.leader() == Some(leader));
    cluster.open(id).unwrap();
    cluster.until("replaced", |cluster| replaced(cluster, leader) == 1);
    check_sound(&mut cluster, id, "filled");
}

/// One of the two places of the hard state cannot be read, and not be written in part.
#[test]
fn half_a_hard_state_is_enough() {
    let mut cluster = Cluster::new(3, 64);
    cluster.elect();
    cluster.rounds(20);
    for slot in [0, 1] {
        let id = follower(&cluster);
        cluster.crash(id, true);
        let [path] = &files_of(&cluster, id, "hard-state")[..] else { panic!("there is one") };
        cluster.nodes[&id].disk.make_unreadable(path, slot * 4096);
        cluster.open(id).unwrap();
        assert_eq!(cluster.replica(id).hard_state().recovery_status, RecoveryStatus::RecoveringAll);
        cluster.until("sure", |cluster| {
            cluster.replica(id).hard_state().recovery_status == RecoveryStatus::Normal
        });
    }
    cluster.elect();
    cluster.converge();
}

/// The newest place of the hard state is corrupt as well as the end of the log: only one of the two knew that there had been a
/// change of members. Found by reading.
#[test]
fn both_places_know_of_later_members() {
    for slot in [0, 1] {
        let corruption = |cluster: &Cluster| {
            let [path] = &files_of(cluster, 1, "hard-state")[..] else { panic!("there is one") };
            cluster.nodes[&1].disk.flip_bit(path, 8 * (4096 * slot + 30));
        };
        let mut cluster = common::grown::founder_without_the_newest_members(65, corruption);
        for _ in 0..200 {
            cluster.round();
            assert_ne!(cluster.replica(1).status().role, Role::Leader, "slot {slot}");
        }
        cluster.open(2).unwrap();
        cluster.elect();
        cluster.converge();
    }
}
