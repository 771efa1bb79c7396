//! Installing snapshots on replicas that cannot catch up from the log.

use crate::common;

use common::{Cluster, options, voters};
use strandline_replication::{Body, Event, MemberRole, Options, ReplicaId, SnapshotBody};

/// A cluster that retains so little log that a replica needs a snapshot after a short outage.
fn cluster(seed: u64) -> Cluster {
    let mut cluster = Cluster::empty(seed);
    for id in 1..=3 {
        cluster.add(small(options(id, &voters(&[1, 2, 3]), seed)));
    }
    cluster
}

fn small(options: Options) -> Options {
    Options { retention_bytes_max: 128 << 10, snapshot_bytes_per_tick: 8 << 10, ..options }
}

fn fill(cluster: &mut Cluster, leader: u64, count: u32) {
    for at in 0..count {
        cluster.propose(leader, &[&at.to_le_bytes(), &[5; 1000]]);
        cluster.round();
    }
}

/// Writes until the leader has trimmed entries that `id` lacks.
fn leave_behind(cluster: &mut Cluster, leader: u64, id: u64) {
    let replica = cluster.nodes.get(&id).and_then(|node| node.replica.as_ref());
    let last = replica.map_or(1, |replica| replica.status().last.0);
    for _ in 0..40 {
        fill(cluster, leader, 10);
        if cluster.status(leader).first.0 > last + 1 {
            return;
        }
    }
    panic!("the log is not trimmed: {:?}", cluster.status(leader));
}

/// Partitions a follower after `count` proposals until it needs a snapshot. Returns the healed
/// cluster, the leader and that follower.
fn left_behind(seed: u64, count: u32) -> (Cluster, u64, u64) {
    let mut cluster = cluster(seed);
    let leader = cluster.elect();
    let away = (1..=3).find(|id| *id != leader).unwrap();
    fill(&mut cluster, leader, count);
    cluster.isolate(away);
    leave_behind(&mut cluster, leader, away);
    cluster.heal();
    (cluster, leader, away)
}

#[test]
fn a_lagging_follower_gets_a_snapshot_and_then_the_log() {
    let (mut cluster, leader, away) = left_behind(1, 5);
    let mut seen = false;
    for _ in 0..400 {
        cluster.round();
        seen |= cluster.status(away).receiving.is_some();
        seen |= cluster.status(leader).peers.iter().any(|peer| peer.sending.is_some());
    }
    assert!(seen, "it took a snapshot");
    cluster.converge();
    fill(&mut cluster, leader, 3);
    cluster.converge();
    cluster.reopen(away, true);
    cluster.converge();
}

#[test]
fn a_new_member_gets_a_snapshot() {
    let mut cluster = cluster(2);
    let leader = cluster.elect();
    leave_behind(&mut cluster, leader, 99);
    cluster.add(small(options(4, &[], 2)));
    cluster.change(vec![common::set(4, MemberRole::Voter)]);
    cluster.until("it is up to date", |cluster| {
        cluster.status(4).applied == cluster.status(leader).applied
    });
    assert_eq!(cluster.status(4).membership.voters().len(), 4);
    cluster.converge();
}

/// The sender or the receiver loses power at varying points of the transfer.
#[test]
fn a_snapshot_survives_crashes_of_either_side() {
    let mut installed = 0;
    for seed in (0..40).step_by(common::stride()) {
        let (mut cluster, leader, away) = left_behind(seed, 3);
        (cluster.loss, cluster.duplication, cluster.reordering) = (100, 100, 500);
        let rounds = 5 + seed * 3;
        cluster.rounds(usize::try_from(rounds).unwrap());
        let victim = if seed % 3 == 0 { leader } else { away };
        let operations = cluster.nodes[&victim].disk.operations();
        let fault = strandline_disk::simulated::Fault::PowerCut;
        cluster.nodes[&victim].disk.fail_at(operations + 1 + seed % 40, fault);
        while cluster.nodes[&victim].stopped.is_none() {
            fill(&mut cluster, leader, 1);
        }
        let node = cluster.node(victim);
        node.replica = None;
        node.disk.restart();
        node.disk.clear_faults();
        cluster.rounds(5);
        cluster.open(victim).unwrap();
        (cluster.loss, cluster.duplication, cluster.reordering) = (0, 0, 0);
        cluster.settle();
        installed += u64::from(cluster.status(away).first.0 > 1);
    }
    assert!(installed * u64::try_from(common::stride()).unwrap() > 20, "{installed}");
}

/// The snapshot resets the log while writes hang. If its `Ready` waited for those writes, it would
/// be reported so late that raft-rs panics.
#[test]
fn a_snapshot_is_installed_while_log_writes_hang() {
    for ended in 0..4 {
        let mut cluster = cluster(4);
        let away = cluster.elect();
        fill(&mut cluster, away, 3);
        cluster.converge();
        cluster.hangs = away;
        cluster.isolate(away);
        for at in 0..100_u8 {
            cluster.propose(away, &[&[at]]);
        }
        for _ in 0..ended {
            cluster.nodes[&away].disk.complete_one();
            cluster.step(away, Event::LogMoved);
        }
        let before = cluster.status(away);
        let leader = cluster.await_successor(away);
        while cluster.status(leader).first <= before.committed {
            fill(&mut cluster, leader, 1);
        }
        cluster.step(leader, Event::Unreachable(ReplicaId(away)));
        cluster.heal();
        cluster.until("the snapshot is installed", |cluster| {
            cluster.status(away).applied > before.applied
        });
        let status = cluster.status(away);
        assert!(status.applied < before.last, "{before:?}, {status:?}");
        cluster.hangs = 0;
        cluster.converge();
        fill(&mut cluster, leader, 3);
        cluster.converge();
        cluster.reopen(away, true);
        cluster.converge();
    }
}

#[test]
fn a_deposed_leader_installs_a_snapshot_over_its_uncommitted_entries() {
    let mut cluster = cluster(4);
    let leader = cluster.elect();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    // The first entry reaches the followers, but their acknowledgements are lost.
    for other in &others {
        cluster.cut.insert((*other, leader));
    }
    let kept = cluster.propose(leader, &[b"kept"]);
    cluster.exchange();
    cluster.isolate(leader);
    let lost = cluster.propose(leader, &[b"lost"]);
    let second = cluster.await_successor(leader);
    leave_behind(&mut cluster, second, leader);
    cluster.heal();
    cluster.converge();
    let at = |token: u64| cluster.taken[&token][0].index;
    assert!(!cluster.executions(leader, b"kept").is_empty());
    assert!(cluster.executions(leader, b"lost").is_empty());
    assert_ne!(cluster.history[&at(lost)].1, b"lost");
    assert_eq!(cluster.history[&at(kept)].1, b"kept");
}

#[test]
fn a_snapshot_in_a_newer_format_is_reported_as_unusable() {
    let (mut cluster, leader, away) = left_behind(1, 5);
    for _ in 0..400 {
        (1..=3).for_each(|id| cluster.step(id, Event::Tick));
        cluster.replica(leader).db().work().unwrap();
        for envelope in &mut cluster.queue {
            if let Body::Snapshot(SnapshotBody::Chunk { file: 0, offset: 0, bytes, .. }) =
                &mut envelope.message.body
            {
                *bytes = with_format_version(bytes, 9).into();
            }
        }
        cluster.exchange();
    }
    let reason = cluster.status(away).unusable_snapshot.unwrap();
    assert!(reason.contains("version 9"), "{reason}");
    cluster.converge();
    assert_eq!(cluster.status(away).unusable_snapshot, None);
}

/// The manifest's header ends in its own CRC, so the CRC of the whole file does not change.
fn with_format_version(manifest: &[u8], version: u16) -> Vec<u8> {
    let mut bytes = manifest.to_vec();
    bytes[8..10].copy_from_slice(&version.to_le_bytes());
    let checksum = crc32fast::hash(&bytes[..36]);
    bytes[36..40].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// A full disk delays the snapshot but does not stop the replica.
#[test]
fn a_snapshot_waits_for_room() {
    let (mut cluster, _, away) = left_behind(5, 5);
    let disk = cluster.nodes[&away].disk.clone();
    for more in [0, 4 << 10, 20 << 10, 60 << 10] {
        disk.set_capacity(Some(disk.used() + more));
        cluster.rounds(300);
        assert!(cluster.nodes[&away].stopped.is_none(), "{:?}", cluster.nodes[&away].stopped);
    }
    disk.set_capacity(None);
    cluster.converge();
}

/// If the retained entries were kept, they would block all writes, and eventually elections.
#[test]
fn a_full_disk_reclaims_the_log_retained_for_peers() {
    let mut cluster = Cluster::new(3, 6);
    let leader = cluster.elect();
    fill(&mut cluster, leader, 300);
    for node in cluster.nodes.values() {
        node.disk.set_capacity(Some(node.disk.used() + (600 << 10)));
    }
    for round in 0..3 {
        let before = cluster.acknowledged.len();
        for _ in 0..1000 {
            if let Some(leader) = cluster.leader() {
                cluster.propose(leader, &[&[5; 1000]]);
            }
            cluster.round();
        }
        assert!(
            cluster.acknowledged.len() > before + 300,
            "{round}: {}",
            cluster.acknowledged.len()
        );
        (1..=3).for_each(|id| cluster.reopen(id, true));
        cluster.elect();
    }
}

/// These entries never fill a memtable, so the log can be trimmed only after a forced flush.
#[test]
fn a_full_disk_reclaims_entries_that_wrote_nothing() {
    let mut cluster = Cluster::new(3, 7);
    cluster.elect();
    let command = [common::IDLE, &[5; 1000]].concat();
    for node in cluster.nodes.values() {
        node.disk.set_capacity(Some(node.disk.used() + (600 << 10)));
    }
    let before = cluster.acknowledged.len();
    for _ in 0..3000 {
        if let Some(leader) = cluster.leader() {
            cluster.propose(leader, &[&command]);
        }
        cluster.round();
    }
    let acknowledged = cluster.acknowledged.len() - before;
    assert!(acknowledged > 2000, "{acknowledged}");
}
