//! Installing snapshots on replicas that cannot catch up from the log.
//!
//! A *round* ticks every node once and advances the network and the disks. In `crash` and `reopen`,
//! `true` cuts the power and `false` kills only the process. `converge` panics unless all running
//! replicas reach the same state. `hangs` is the id of the node whose log writes do not complete,
//! or 0.

use std::collections::BTreeSet;

use strandline_disk::simulated::Fault;
use strandline_replication::{Body, Event, MemberRole, SnapshotBody};

use crate::common;
use crate::common::Cluster;

/// A cluster that retains so little log that a replica needs a snapshot after a short outage.
fn cluster(seed: u64) -> Cluster {
    common::transfers::cluster_with(seed, |options| options.snapshot_bytes_per_tick = 8 << 10)
}

fn fill(cluster: &mut Cluster, leader: u64, count: u32) {
    cluster.write_rounds(leader, count, &[&[5; 1000]]);
}

/// Partitions a follower after `count` proposals until it needs a snapshot. Returns the healed
/// cluster, the leader and that follower.
fn left_behind(seed: u64, count: u32) -> (Cluster, u64, u64) {
    let mut cluster = cluster(seed);
    let (leader, away) = cluster.elect_with_follower();
    fill(&mut cluster, leader, count);
    cluster.isolate(away);
    while cluster.status(leader).first.0 <= cluster.status(away).last.0 + 1 {
        assert!(cluster.token < u64::from(count) + 400, "the log is not trimmed");
        fill(&mut cluster, leader, 10);
    }
    cluster.heal();
    (cluster, leader, away)
}

/// The sender or the receiver loses power at varying points of the transfer.
#[test]
fn a_snapshot_survives_crashes_of_either_side() {
    let mut installed = 0;
    for seed in (0..40).step_by(common::stride()) {
        let (mut cluster, leader, away) = left_behind(seed, 3);
        // These are chances per thousand messages.
        cluster.loss = 100;
        cluster.duplication = 100;
        cluster.reordering = 500;
        let rounds = 5 + seed * 3;
        cluster.rounds(usize::try_from(rounds).unwrap());
        let victim = if seed % 3 == 0 { leader } else { away };
        let operations = cluster.disk(victim).operations();
        cluster.disk(victim).fail_at(operations + 1 + seed % 40, Fault::PowerCut);
        while cluster.nodes[&victim].stopped.is_none() {
            fill(&mut cluster, leader, 1);
        }
        cluster.node(victim).replica = None;
        cluster.rounds(5);
        cluster.revive(victim);
        cluster.loss = 0;
        cluster.duplication = 0;
        cluster.reordering = 0;
        cluster.settle();
        installed += u64::from(cluster.status(away).first.0 > 1);
    }
    // More than half of the seeds that have run must end with a trimmed log, as a snapshot leaves
    // it.
    assert!(installed * u64::try_from(common::stride()).unwrap() > 20, "{installed}");
}

/// Regression: the replica fetched the snapshot again and again.
#[test]
fn a_replica_without_hard_links_installs_a_snapshot_once_the_copies_fit() {
    let mut cluster = common::transfers::cluster_with(1, |_| {});
    let (_, away) = common::transfers::left_behind(&mut cluster);
    let disk = cluster.disk(away).clone();
    disk.set_hard_links(false);
    cluster.until("all files are staged", |cluster| {
        cluster.status(away).receiving.is_some_and(|all| all.files == all.files_total)
    });

    disk.set_full(true);
    cluster.until("room is lacking", |cluster| cluster.status(away).lacks_room);
    disk.set_full(false);
    cluster.converge();

    cluster.reopen(away, true);
    cluster.settle();
    assert!(cluster.replica(away).engine().verify().unwrap().is_clean());
}

/// Regression: a snapshot whose copy did not fit was fetched, and then kept the disk full.
#[test]
fn a_snapshot_is_fetched_only_if_there_is_room_to_install_it() {
    let mut cluster = common::transfers::cluster_with(1, |_| {});
    let (_, away) = common::transfers::left_behind(&mut cluster);
    cluster.until("a snapshot is offered", |cluster| cluster.status(away).receiving.is_some());
    let size = cluster.status(away).receiving.unwrap().bytes_total;

    let disk = cluster.disk(away).clone();
    disk.set_hard_links(false);
    cluster.node(away).has_reserve = true;
    cluster.reopen(away, false);
    disk.set_capacity(Some(disk.used() + size * 3 / 2));
    for _ in 0..300 {
        cluster.round();
        assert!(cluster.status(away).receiving.is_none());
    }
    assert!(cluster.status(away).lacks_room);

    // With hard links, the same space is enough.
    disk.set_hard_links(true);
    cluster.until("the transfer begins", |cluster| cluster.status(away).receiving.is_some());
    disk.set_capacity(None);
    cluster.converge();
}

/// Like [`left_behind`], for a former leader of whose last log writes only `ended` have completed.
fn left_behind_with_hanging_writes(ended: u32) -> (Cluster, u64, u64) {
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
        cluster.disk(away).complete_one();
        cluster.step(away, Event::LogMoved);
    }
    let before = cluster.status(away);
    let leader = cluster.await_successor(away);
    while cluster.status(leader).first <= before.committed {
        fill(&mut cluster, leader, 1);
    }
    cluster.heal();
    (cluster, leader, away)
}

/// The snapshot resets the log while writes hang. If its `Ready` waited for those writes, it would
/// be reported so late that raft-rs panics.
#[test]
fn a_snapshot_is_installed_while_log_writes_hang() {
    for ended in 0..4 {
        let (mut cluster, leader, away) = left_behind_with_hanging_writes(ended);
        let before = cluster.status(away);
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

/// Raft restarts in order to forget the snapshot, and must then know every entry of the WAL.
#[test]
fn an_installation_that_fills_the_disk_keeps_the_entries_in_flight() {
    let (mut cluster, _, away) = left_behind_with_hanging_writes(0);
    let before = cluster.status(away);
    // Fail the disk operation that follows the first sync of the installation code.
    cluster.disk(away).watch_syncs(|disk, caller| {
        let is_installing = caller.is_some_and(|caller| caller.file().ends_with("install.rs"));
        if is_installing && disk.counters().faults == 0 {
            disk.fail_at(disk.operations() + 1, Fault::Enospc);
        }
    });

    cluster.until("the installation fails", |cluster| cluster.disk(away).counters().faults > 0);
    let status = cluster.status(away);
    assert_eq!((status.applied, status.last), (before.applied, before.last));

    cluster.hangs = 0;
    cluster.converge();
}

/// A snapshot for a new member must list that member, so the leader needs a flush first. No flush
/// runs in the loop below. If the leader sealed another memtable for each message from the member,
/// its engine would stall.
#[test]
fn a_slow_flush_for_a_new_member_does_not_stall_writes() {
    let (mut cluster, leader, _) = left_behind(1, 5);
    cluster.converge();
    cluster.add(common::options(4, &[], 1));
    cluster.change(vec![common::set(4, MemberRole::Learner)]);

    for _ in 0..100 {
        cluster.propose(leader, &[b"small"]);
        for id in 1..=4 {
            cluster.step(id, Event::Tick);
        }
        cluster.exchange();
        for id in 1..=4 {
            cluster.turn_apply_thread(id);
        }
        assert!(!cluster.replica(leader).engine().stalled());
    }
    cluster.converge();
}

#[test]
fn a_snapshot_in_a_newer_format_is_reported_as_unusable() {
    let (mut cluster, leader, away) = left_behind(1, 5);
    let mut fetched = BTreeSet::new();
    for _ in 0..400 {
        for id in 1..=3 {
            cluster.step(id, Event::Tick);
        }
        cluster.replica(leader).engine().work().unwrap();
        for envelope in &mut cluster.queue {
            if let Body::Snapshot(SnapshotBody::Chunk { file: 0, offset: 0, bytes, id }) =
                &mut envelope.message.body
            {
                fetched.insert(*id);
                *bytes = with_format_version(bytes, 9).into();
            }
        }
        cluster.exchange();
    }
    let reason = cluster.status(away).snapshot_failure.unwrap();
    assert!(reason.contains("version 9"), "{reason}");
    // The pauses between the attempts are 10, 20, 40, 80, 160 and 320 ticks.
    assert!((2..=6).contains(&fetched.len()), "{} snapshots were fetched", fetched.len());

    cluster.converge();
    assert_eq!(cluster.status(away).snapshot_failure, None);
}

#[test]
fn a_replica_whose_snapshots_keep_failing_reports_it_backs_off_and_recovers() {
    common::transfers::fail_to_stage_snapshots(1);
}

#[test]
fn a_transfer_that_stalls_again_and_again_is_reported() {
    let (mut cluster, _, away) = left_behind(1, 5);
    cluster.drops = |body| matches!(body, Body::Snapshot(SnapshotBody::Chunk { .. }));
    cluster.until("it is reported", |cluster| cluster.status(away).snapshot_failure.is_some());
    let reason = cluster.status(away).snapshot_failure.unwrap();
    assert!(reason.starts_with("attempt 2 failed: the transfer has stalled"), "{reason}");

    cluster.drops = |_| false;
    cluster.converge();
    assert_eq!(cluster.status(away).snapshot_failure, None);
}

#[test]
fn a_snapshot_that_is_withdrawn_again_and_again_is_reported() {
    let (mut cluster, _, away) = left_behind(1, 5);
    for _ in 0..400 {
        common::transfers::watched_round(&mut cluster, |cluster| {
            for envelope in &mut cluster.queue {
                if let Body::Snapshot(SnapshotBody::Chunk { id, .. }) = envelope.message.body {
                    envelope.message.body = Body::Snapshot(SnapshotBody::Gone { id });
                }
            }
        });
    }
    let reason = cluster.status(away).snapshot_failure.unwrap();
    assert!(reason.contains("the leader has withdrawn the snapshot"), "{reason}");

    cluster.converge();
    assert_eq!(cluster.status(away).snapshot_failure, None);
}

/// Regression: the leader took a checkpoint for a new offer after every heartbeat.
#[test]
fn a_follower_that_declines_offers_gets_one_in_each_election_timeout() {
    let (mut cluster, _, _) = left_behind(1, 5);
    let mut offered = BTreeSet::new();
    for _ in 0..400 {
        common::transfers::watched_round(&mut cluster, |cluster| {
            common::transfers::damage_chunks(cluster);
            for envelope in &cluster.queue {
                if let Body::Snapshot(SnapshotBody::Offer { id, .. }) = envelope.message.body {
                    offered.insert(id);
                }
            }
        });
    }

    // An election timeout has 10 ticks.
    assert!((10..=41).contains(&offered.len()), "{} offers", offered.len());
    cluster.converge();
}

/// Rewrites the version in a manifest, which is file 0 of a snapshot. The manifest's header ends in
/// its own CRC, so the CRC of the whole file does not change.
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
    let disk = cluster.disk(away).clone();
    for more in [0, 4 << 10, 20 << 10, 60 << 10] {
        disk.set_capacity(Some(disk.used() + more));
        cluster.rounds(300);
        assert!(cluster.nodes[&away].stopped.is_none(), "{:?}", cluster.nodes[&away].stopped);
    }
    disk.set_capacity(None);
    cluster.converge();
}

/// Proposes a command in each round. Returns how many proposals were acknowledged meanwhile.
fn write_to_any_leader(cluster: &mut Cluster, rounds: u32, command: &[u8]) -> usize {
    let before = cluster.acknowledged.len();
    for _ in 0..rounds {
        if let Some(leader) = cluster.leader() {
            cluster.propose(leader, &[command]);
        }
        cluster.round();
    }
    cluster.acknowledged.len() - before
}

/// A replica retains flushed entries for lagging peers. On a full disk it must trim them, or they
/// would block all writes, and eventually elections.
#[test]
fn a_full_disk_reclaims_the_log_retained_for_peers() {
    let mut cluster = Cluster::new(3, 6);
    let leader = cluster.elect();
    fill(&mut cluster, leader, 300);
    for node in cluster.nodes.values() {
        node.disk.set_capacity(Some(node.disk.used() + (600 << 10)));
    }
    for round in 0..3 {
        let acknowledged = write_to_any_leader(&mut cluster, 1000, &[5; 1000]);
        assert!(acknowledged > 300, "{round}: {acknowledged}");
        for id in 1..=3 {
            cluster.reopen(id, true);
        }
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
    let acknowledged = write_to_any_leader(&mut cluster, 3000, &command);
    assert!(acknowledged > 2000, "{acknowledged}");
}
