//! Scenarios in which a follower needs a snapshot while writes go on. The tests in `snapshot` share
//! them with `canaries.rs`.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};

use strandline_disk::simulated::{Fault, FileReport, Random};
use strandline_replication::{Body, Event, Options, SnapshotBody};

use super::Cluster;

/// Returns a cluster that retains little log.
pub fn cluster_with(seed: u64, set: impl Fn(&mut Options)) -> Cluster {
    Cluster::of(&[1, 2, 3], seed, |options| {
        options.retention_bytes_max = 128 << 10;
        options.snapshot_bytes_per_tick = 24 << 10;
        set(options);
    })
}

pub fn fill(cluster: &mut Cluster, leader: u64, count: u32) {
    for _ in 0..count {
        write(cluster, leader);
        cluster.round();
    }
}

/// Proposes an entry of 1 KiB.
fn write(cluster: &mut Cluster, leader: u64) {
    // Incompressible data fills many tables.
    let mut random = Random::new(cluster.token);
    let words: Vec<u8> = (0..128).flat_map(|_| random.next_u64().to_le_bytes()).collect();
    // Ascending keys keep compaction from rewriting old tables.
    let key = [format!("{:08}", cluster.token).as_bytes(), &words].concat();
    cluster.propose(leader, &[&key]);
}

/// Partitions a follower until it needs a snapshot. Returns the leader and that follower.
pub fn left_behind(cluster: &mut Cluster) -> (u64, u64) {
    let leader = cluster.elect();
    // Otherwise the follower would save the first membership in the middle of the transfer.
    cluster.converge();
    let away = cluster.follower();
    cluster.isolate(away);
    fill(cluster, leader, 250);
    leave_behind(cluster, leader, away);
    (leader, away)
}

/// Partitions `away` and writes until the leader has trimmed the next entry that `away` needs. Then
/// heals the partition.
pub fn leave_behind(cluster: &mut Cluster, leader: u64, away: u64) {
    cluster.isolate(away);
    let last = cluster.status(away).last.0;
    for _ in 0..60 {
        fill(cluster, leader, 10);
        if cluster.status(leader).first.0 > last + 1 {
            cluster.heal();
            return;
        }
    }
    panic!("the log is not trimmed: {:?}", cluster.status(leader));
}

/// For a while, a follower cannot sync the files that it receives. The rest of its disk works.
pub fn fail_to_stage_snapshots(seed: u64) {
    let mut cluster = cluster_with(seed, |_| {});
    let (leader, away) = left_behind(&mut cluster);
    cluster.disk(away).watch_syncs(|disk, caller| {
        let is_staged = |file: &FileReport| file.path.extension() == Some("part".as_ref());
        if caller.is_some_and(|caller| caller.file().ends_with("staging.rs"))
            && disk
                .files()
                .iter()
                .any(|file| is_staged(file) && disk.visible_content(&file.path).is_some())
        {
            disk.fail_at(disk.operations() + 1, Fault::Eio);
        }
    });

    // The pauses between the attempts are 10, 20, 40, 80, 160 and 320 ticks.
    cluster.rounds(400);
    let attempts = cluster.disk(away).counters().faults;
    assert!((4..=6).contains(&attempts), "{attempts} attempts");
    let reason = cluster.status(away).snapshot_failure.unwrap();
    assert!(reason.starts_with(&format!("attempt {attempts} failed")), "{reason}");
    assert!(reason.contains("state.incoming") && reason.contains("this node's disk"), "{reason}");

    // An offer that was declined says nothing about the leader's files, so it does not scrub them.
    let passes = cluster.replica(leader).engine().scrub_passes();
    cluster.rounds(100);
    assert_eq!(cluster.replica(leader).engine().scrub_passes(), passes);

    cluster.disk(away).watch_syncs(|_, _| {});
    cluster.converge();
    assert_eq!(cluster.status(away).snapshot_failure, None);
}

/// Runs a round in which `look` can inspect or hold back messages before each delivery.
pub fn watched_round(cluster: &mut Cluster, mut look: impl FnMut(&mut Cluster)) {
    for id in cluster.ids() {
        cluster.step(id, Event::Tick);
        let _ = cluster.replica(id).engine().work();
    }
    for _ in 0..3 {
        look(cluster);
        cluster.exchange();
    }
}

/// Replaces the bytes of all chunks that are in the network with zeros.
pub fn damage_chunks(cluster: &mut Cluster) {
    for envelope in &mut cluster.queue {
        if let Body::Snapshot(SnapshotBody::Chunk { bytes, .. }) = &mut envelope.message.body {
            *bytes = vec![0; bytes.len()].into();
        }
    }
}

/// Writes until the condition holds. Returns the number of distinct snapshots offered.
pub fn offers_until(
    cluster: &mut Cluster,
    leader: u64,
    condition: impl Fn(&Cluster) -> bool,
) -> usize {
    let mut offers = BTreeSet::new();
    for _ in 0..600 {
        for _ in 0..4 {
            write(cluster, leader);
        }
        watched_round(cluster, |cluster| {
            offers.extend(cluster.queue.iter().filter_map(
                |envelope| match envelope.message.body {
                    Body::Snapshot(SnapshotBody::Offer { id, .. }) => Some(id),
                    _ => None,
                },
            ));
        });
        if condition(cluster) {
            break;
        }
    }
    offers.len()
}

/// Writes twice as fast as the snapshot is sent. One snapshot must be enough.
pub fn outrun_a_transfer(seed: u64) {
    let mut cluster = cluster_with(seed, |options| options.snapshot_bytes_per_tick = 2 << 10);
    let (leader, away) = left_behind(&mut cluster);
    let throttled_from = Cell::new(None);
    let has_caught_up =
        |cluster: &Cluster| cluster.status(away).applied.0 + 20 > cluster.status(leader).last.0;

    let offers = offers_until(&mut cluster, leader, |cluster| {
        if throttled_from.get().is_none() && cluster.replica(leader).is_throttling() {
            throttled_from.set(Some(cluster.status(leader).last));
        }
        has_caught_up(cluster)
    });
    assert_eq!((offers, has_caught_up(&cluster)), (1, true));

    let throttled_from = throttled_from.get().expect("the writers were slowed");
    assert!(cluster.status(leader).last.0 > throttled_from.0 + 10, "but not stopped");
    cluster.converge();
    assert!(!cluster.replica(leader).is_throttling());
}

/// After its snapshot, a peer takes in only a few entries every 20 rounds. The writers must
/// keep two thirds of their rate, and the peer must catch up once it has recovered.
pub fn outrun_a_limping_peer(seed: u64) {
    const ROUNDS: u64 = 80;
    let mut cluster = cluster_with(seed, |options| {
        options.in_flight_messages_max = 4;
        options.message_len_max = 1;
    });
    let (leader, away) = left_behind(&mut cluster);
    let mut link = VecDeque::new();
    let mut rounds = 0;
    let mut limp = |cluster: &mut Cluster| {
        for _ in 0..4 {
            write(cluster, leader);
        }
        watched_round(cluster, |cluster| {
            let (slow, rest): (VecDeque<_>, _) = cluster.queue.drain(..).partition(|envelope| {
                envelope.to.0 == away && matches!(envelope.message.body, Body::Append { .. })
            });
            cluster.queue = rest;
            link.extend(slow);
        });

        rounds += 1;
        assert!(rounds < 2000, "the writers never wait");
        if rounds % 20 == 0 {
            for envelope in link.drain(..) {
                cluster.step(away, Event::Received(envelope));
            }
        }
    };

    while !cluster.replica(leader).is_throttling() {
        limp(&mut cluster);
    }
    let before = cluster.status(leader).last.0;
    for _ in 0..ROUNDS {
        limp(&mut cluster);
    }
    let written = cluster.status(leader).last.0 - before;
    assert!(written >= 4 * ROUNDS * 2 / 3, "{written} of {} entries were admitted", 4 * ROUNDS);
    cluster.converge();
}
