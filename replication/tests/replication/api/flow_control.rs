//! How a leader deals with appends that are lost or slow.

use strandline_engine::EngineOptions;
use strandline_replication::{Body, Envelope, Event};

use crate::common::{Cluster, IDLE};

/// A limit on the log that keeps all the entries that a follower lacks.
const ALL: u64 = 1 << 30;

/// Returns a cluster, its leader and a follower.
fn cluster(window: u32, retention_bytes_max: u64) -> (Cluster, u64, u64) {
    let mut cluster = Cluster::of(&[1, 2, 3], 5, |options| {
        options.in_flight_messages_max = window;
        options.retention_bytes_max = retention_bytes_max;
        options.uncommitted_len_max = 16 << 20;
        options.db = EngineOptions { background: false, ..EngineOptions::default() };
        options.db.wal.segment_size = 2 << 20;
        options.db.wal.segment_size_min = 2 << 20;
    });
    let (leader, follower) = cluster.elect_with_follower();
    cluster.rounds(5);
    (cluster, leader, follower)
}

/// Regression: the lost appends filled the window, and each heartbeat freed only one of them.
#[test]
fn a_follower_that_has_lost_a_full_window_gets_entries_or_a_snapshot_after_one_heartbeat() {
    for is_trimmed in [false, true] {
        let (mut cluster, leader, follower) = cluster(256, if is_trimmed { 4 << 20 } else { ALL });
        cluster.crash(follower, false);
        cluster.write_rounds(leader, 300, &[]);

        // The window shrinks once the follower's next entry has left the leader's cache of 16 MiB.
        cluster.write_rounds(leader, 70, &[&[IDLE, &vec![7; 256 << 10]].concat()]);
        if is_trimmed {
            cluster.replica(leader).engine().flush().unwrap();
            cluster.until("trimmed", |cluster| cluster.status(leader).first.0 > 300);
        }

        cluster.open(follower).unwrap();
        let before = cluster.status(follower).last;
        cluster.rounds(30);
        assert!(cluster.status(follower).last > before, "trimmed: {is_trimmed}");
        cluster.converge();
    }
}

/// Runs rounds in which heartbeats reach `follower`, but appends stay on the link. Returns those.
fn hold_appends(cluster: &mut Cluster, leader: u64, follower: u64) -> Vec<Envelope> {
    let is_append =
        |sent: &Envelope| sent.to.0 == follower && matches!(sent.message.body, Body::Append { .. });
    let mut held = Vec::new();
    for _ in 0..100 {
        cluster.step(leader, Event::Tick);
        for _ in 0..3 {
            held.extend(cluster.queue.iter().filter(|sent| is_append(sent)).cloned());
            cluster.queue.retain(|sent| !is_append(sent));
            cluster.exchange();
        }
        let _ = cluster.replica(leader).engine().work();
    }
    held
}

fn count_with_entries(appends: &[Envelope]) -> usize {
    let bodies = appends.iter().map(|sent| &sent.message.body);
    bodies
        .filter(|body| matches!(body, Body::Append { entries, .. } if !entries.is_empty()))
        .count()
}

/// Regression: each heartbeat overtook the appends on a slow link, and made the leader queue
/// another. The link then carried little but copies of the same probe.
#[test]
fn heartbeats_add_no_entries_to_a_slow_link() {
    let (mut cluster, leader, follower) = cluster(4, ALL);
    cluster.crash(follower, false);
    cluster.write_rounds(leader, 100, &[&[7; 1000]]);
    cluster.open(follower).unwrap();

    // The stages are the refusal, the probe and the first window.
    for count_max in [0, 1, 4] {
        let held = hold_appends(&mut cluster, leader, follower);
        assert_eq!(count_with_entries(&held), count_max);
        for envelope in held {
            cluster.step(follower, Event::Received(envelope));
        }
        cluster.turn_disks();
    }
    cluster.converge();
}

#[test]
fn a_lost_probe_is_sent_again() {
    let (mut cluster, leader, follower) = cluster(4, ALL);
    cluster.crash(follower, false);
    cluster.write_rounds(leader, 20, &[]);
    cluster.open(follower).unwrap();

    cluster.drops = |body| matches!(body, Body::Append { entries, .. } if !entries.is_empty());
    cluster.rounds(20);
    assert!(cluster.status(follower).last < cluster.status(leader).last);
    cluster.drops = |_| false;
    cluster.converge();
}
