//! Snapshot transfers: resuming, reusing files, and how long the leader keeps a checkpoint.
//!
//! `away` is the follower that needs the snapshot. It has installed one when its log's `first`
//! index is beyond its former `last`. A *round* ticks every node once and advances the network and
//! the disks. In `crash` and `reopen`, `true` cuts the power and `false` kills only the process.

use std::collections::VecDeque;

use strandline_disk::simulated::Fault;
use strandline_replication::{Body, Envelope, Event, SnapshotBody};

use crate::common;
use crate::common::Cluster;
use crate::common::transfers::{
    cluster_with, fill, leave_behind, left_behind, offers_until, outrun_a_transfer, watched_round,
};

/// A cluster with small tables that retains little log.
fn cluster(seed: u64) -> Cluster {
    cluster_with(seed, |options| options.db.engine.table_size = 32 << 10)
}

/// The bytes of snapshot chunks queued for a replica.
fn queued_chunk_bytes(cluster: &Cluster, to: u64) -> u64 {
    let to_it = cluster.queue.iter().filter(|envelope| envelope.to.0 == to);
    let len = |body: &Body| match body {
        Body::Snapshot(SnapshotBody::Chunk { bytes, .. }) => u64::try_from(bytes.len()).unwrap(),
        _ => 0,
    };
    to_it.map(|envelope| len(&envelope.message.body)).sum()
}

/// Runs at most 1,000 rounds until `is_over`. Returns the bytes of chunks sent to `to`.
fn count_chunk_bytes(
    cluster: &mut Cluster,
    to: u64,
    mut is_over: impl FnMut(&Cluster) -> bool,
) -> u64 {
    let mut sent = 0;
    for _ in 0..1000 {
        if is_over(cluster) {
            return sent;
        }
        for id in 1..=3 {
            cluster.step(id, Event::Tick);
        }
        for _ in 0..3 {
            sent += queued_chunk_bytes(cluster, to);
            cluster.exchange();
        }
    }
    panic!("never: {:?}", cluster.status(to));
}

/// The range of operations on the receiver's disk from the first offer to the installation.
fn operations_of_a_transfer() -> (u64, u64) {
    let mut cluster = cluster(1);
    let (_, away) = left_behind(&mut cluster);
    let first = cluster.disk(away).operations();
    let last = cluster.status(away).last;
    cluster.until("installed", |cluster| cluster.status(away).first > last);
    let end = cluster.disk(away).operations();
    assert!(end - first > 60, "{first} to {end}");
    (first, end)
}

#[test]
#[ignore = "slow"]
fn the_receiver_survives_a_full_disk_at_every_operation() {
    let (first, last) = operations_of_a_transfer();
    for at in (first + 1..last).rev().step_by(common::stride()) {
        let mut cluster = cluster(1);
        let (_, away) = left_behind(&mut cluster);
        cluster.node(away).disk.fail_at(at, Fault::Enospc);
        cluster.converge();
        assert!(cluster.nodes[&away].stopped.is_none(), "{at}: {:?}", cluster.nodes[&away].stopped);
    }
}

#[test]
#[ignore = "slow"]
fn the_receiver_survives_a_crash_at_every_operation() {
    let (first, last) = operations_of_a_transfer();
    for fault in [Fault::PowerCut, Fault::Kill] {
        let stride = if fault == Fault::Kill { 7 } else { 2 };
        let stride = stride * common::stride();
        for at in (first + 1..last).step_by(stride) {
            let mut cluster = cluster(1);
            let (_, away) = left_behind(&mut cluster);
            assert_eq!(cluster.disk(away).operations(), first);
            cluster.node(away).disk.fail_at(at, fault);
            cluster.until("it dies", |cluster| cluster.nodes[&away].stopped.is_some());
            cluster.revive(away);
            cluster.converge();
        }
    }
}

/// The receiver crashes twice, and each time resumes from its staged files.
#[test]
fn a_crashed_receiver_resumes_the_transfer() {
    // With these sizes the snapshot has few files, and the rounds below transfer most of them.
    let mut cluster = cluster_with(2, |options| {
        options.db.engine.memtable_size = 54 << 10;
        options.db.engine.table_size = 160 << 10;
    });
    let (leader, away) = left_behind(&mut cluster);
    let mut sent = 0;
    for (rounds, power_cut) in [(7, false), (4, true)] {
        sent += count_chunk_bytes(&mut cluster, away, |cluster| {
            cluster.status(away).receiving.is_some()
        });
        let mut left = 0..rounds;
        sent += count_chunk_bytes(&mut cluster, away, |_| left.next().is_none());
        let transfer = cluster.status(away).receiving.unwrap();
        let theirs = cluster.status(leader);
        let theirs = theirs.peers.iter().find(|peer| peer.id.0 == away).unwrap().sending.unwrap();
        assert_eq!(theirs.bytes_total, transfer.bytes_total);
        assert!(theirs.bytes + transfer.bytes_reused >= transfer.bytes, "{theirs:?} {transfer:?}");
        assert!(transfer.files < transfer.files_total && transfer.files > 2, "{transfer:?}");
        cluster.reopen(away, power_cut);
    }
    cluster.until("it is offered again", |cluster| cluster.status(away).receiving.is_some());
    let transfer = cluster.status(away).receiving.unwrap();
    assert!(transfer.bytes_reused * 2 > transfer.bytes_total, "{transfer:?}");
    let total = transfer.bytes_total;
    sent +=
        count_chunk_bytes(&mut cluster, away, |cluster| cluster.status(away).receiving.is_none());
    // Each crash loses only the chunks in the window, which are whole files here.
    assert!(sent < total + total / 2, "{sent} bytes were sent of {total}");
    cluster.converge();
}

/// After the first snapshot both sides share tables, so the second transfers only new ones.
#[test]
fn tables_that_the_receiver_has_are_not_sent() {
    let mut cluster = cluster(3);
    let (leader, away) = left_behind(&mut cluster);
    cluster.converge();
    cluster.reopen(away, true);
    assert_eq!(cluster.elect(), leader, "both snapshots must come from the same leader");
    leave_behind(&mut cluster, leader, away);
    let mut reused = 0;
    for _ in 0..1000 {
        cluster.round();
        match cluster.status(away).receiving {
            Some(transfer) => reused = transfer.bytes_reused,
            None if reused > 0 => break,
            None => {}
        }
    }
    assert!(reused > 0, "the first snapshot is still there");
    cluster.converge();
    assert!(cluster.disk(away).files().iter().all(|file| {
        !file.path.to_string_lossy().contains("incoming") || file.path.ends_with("PROGRESS")
    }));
}

#[test]
fn a_dead_receiver_does_not_pin_files_and_log_for_ever() {
    let mut cluster = cluster(4);
    let (leader, away) = left_behind(&mut cluster);
    cluster.until("it receives", |cluster| cluster.status(away).receiving.is_some());
    cluster.crash(away, true);
    let sending = |cluster: &Cluster| {
        let status = cluster.status(leader);
        status.peers.iter().find(|peer| peer.id.0 == away).unwrap().sending
    };
    let snapshot_len = sending(&cluster).unwrap().bytes_total;
    let mut longest = 0;
    for _ in 0..60 {
        fill(&mut cluster, leader, 10);
        longest = longest.max(cluster.replica(leader).engine().log().stats().live_bytes);
    }
    // During a transfer, the limit is `4 * retention_bytes_max + 2 * snapshot_len`. The log may
    // pass it by two segments before the next tick.
    let limit = 4 * (128 << 10) + 2 * snapshot_len;
    assert!(longest <= limit + (128 << 10), "{longest} bytes, with a limit of {limit}");
    cluster.rounds(1200);
    assert!(sending(&cluster).is_none());
    cluster.open(away).unwrap();
    cluster.converge();
}

/// Verifying one table takes twenty election timeouts. The leader must not abandon the transfer and
/// offer a new checkpoint.
#[test]
fn the_leader_waits_for_a_slow_verification() {
    let mut cluster = cluster(5);
    let (_, away) = left_behind(&mut cluster);
    let last = cluster.status(away).last;
    cluster.until("all files have arrived", |cluster| {
        let transfer = cluster.status(away).receiving;
        transfer.is_some_and(|transfer| transfer.bytes == transfer.bytes_total)
    });
    // Verification advances on the receiver's ticks. Give it one tick for every 200 of the leader.
    cluster.paused = away;
    let installed = (0..60).find(|_| {
        cluster.rounds(200);
        cluster.step(away, Event::Tick);
        cluster.status(away).first > last
    });
    assert!(installed.is_some_and(|ticks| ticks > 5), "{installed:?}");
    cluster.paused = 0;
    cluster.converge();
}

/// Under continuous writes, trimming right after the installation would make the peer need one
/// snapshot after another.
#[test]
fn the_log_after_a_snapshot_is_kept_until_the_peer_has_it() {
    let mut cluster = cluster_with(6, |options| options.in_flight_messages_max = 2);
    let (leader, away) = left_behind(&mut cluster);
    let offers = offers_until(&mut cluster, leader, |cluster| {
        cluster.status(away).applied.0 + 20 > cluster.status(leader).last.0
    });
    assert_eq!(offers, 1);
    cluster.converge();
}

/// Regression: the writers outran the transfer, the log after the snapshot was trimmed, and the peer
/// got one snapshot after another.
#[test]
fn writers_that_outrun_a_transfer_are_slowed_until_the_peer_has_caught_up() {
    outrun_a_transfer(8);
}

#[test]
fn a_limping_peer_that_gets_a_snapshot_costs_the_writers_at_most_a_third() {
    crate::common::transfers::outrun_a_limping_peer(8);
}

/// The peer disappears while writers wait for it. When it returns, the log after its snapshot is
/// gone. If the transfer had been abandoned too, a large state might never arrive.
#[test]
fn a_stalled_transfer_loses_its_log_and_delays_no_writer_but_completes() {
    let mut cluster = cluster_with(8, |options| options.snapshot_bytes_per_tick = 2 << 10);
    let (leader, away) = left_behind(&mut cluster);
    let before = cluster.status(away).first;
    offers_until(&mut cluster, leader, |cluster| cluster.replica(leader).is_throttling());

    cluster.isolate(away);
    let pinned = cluster.status(leader).first;
    offers_until(&mut cluster, leader, |cluster| cluster.status(leader).first > pinned);
    let status = cluster.status(leader);
    assert!(status.first > pinned && status.peers.iter().any(|peer| peer.sending.is_some()));

    cluster.heal();
    cluster.until("installed", |cluster| cluster.status(away).first > before);
    assert!(cluster.status(leader).first > cluster.status(away).applied);
    cluster.converge();
}

/// Regression: an idle follower kept up to `retention_bytes_max` of log for ever.
#[test]
fn a_follower_keeps_its_log_only_while_the_group_is_busy() {
    let mut cluster = cluster_with(9, |options| {
        options.retention_bytes_max = 1 << 30;
        options.db.engine.memtable_size = 64 << 20;
    });
    let (leader, follower) = cluster.elect_with_follower();
    let log_len = |cluster: &Cluster| cluster.replica(follower).engine().log().stats().live_bytes;
    while log_len(&cluster) < 9 << 20 {
        cluster.propose(leader, &[&[7; 20_000]]);
        cluster.round();
    }

    assert_eq!(cluster.status(follower).first.0, 1);
    cluster.until("the log is trimmed", |cluster| cluster.status(follower).first.0 > 1);
    cluster.converge();
}

/// On a slow link, retries must not use up most of the bandwidth.
#[test]
fn slow_chunks_are_not_sent_repeatedly() {
    let mut cluster = cluster(7);
    let (_, away) = left_behind(&mut cluster);
    let last = cluster.status(away).last;
    let (mut sent, mut total, mut late) = (0, 0, VecDeque::new());
    for round in 0..3000 {
        watched_round(&mut cluster, |cluster| {
            sent += queued_chunk_bytes(cluster, away);
            let (parts, rest) = cluster.queue.drain(..).partition(|envelope| {
                matches!(envelope.message.body, Body::Snapshot(SnapshotBody::Chunk { .. }))
            });
            cluster.queue = rest;
            // Delay every chunk by 30 ticks, which is three election timeouts.
            late.push_back((round + 30, parts));
            while late.front().is_some_and(|(due, _)| *due <= round) {
                let (_, parts): (_, VecDeque<Envelope>) = late.pop_front().unwrap();
                for part in parts {
                    cluster.step(away, Event::Received(part));
                }
            }
        });
        let status = cluster.status(away);
        total = status.receiving.map_or(total, |transfer| transfer.bytes_total);
        if status.first > last {
            assert!(sent < total + total / 2, "{sent} bytes were sent of {total}");
            return;
        }
    }
    panic!("never: {:?}", cluster.status(away));
}
