//! Replacement of a corrupt state with a snapshot from the leader.
//!
//! The *state* is the tables, the manifest and `CURRENT`. `fill` writes until the logs are trimmed,
//! so that only a snapshot can restore a damaged state. In a table, byte 60 is in the first data
//! block and byte `len - 9` is in the footer. `crash(id, true)` cuts the power, and `false` kills
//! only the process.

use std::path::Path;

use strandline_disk::Disk as _;
use strandline_engine::Index;
use strandline_replication::{Body, Event, Refusal};

use crate::common;
use crate::common::Cluster;
use crate::common::corrupt_state::{
    check_valid, cluster, cluster_of, corrupt_table, cut_power_throughout, files, fill, is_corrupt,
    read_all, replaced, write,
};
use crate::common::transfers::{damage_chunks, watched_round};

/// Each file of the state gets a flipped bit at its start, middle or end, or is deleted.
#[test]
#[ignore = "slow"]
fn corruption_in_any_state_file_is_repaired() {
    let mut cluster = cluster(1);
    fill(&mut cluster);
    let mut count = 0;
    for kind in 0..4 {
        let places = files(&cluster, cluster.follower()).len();
        for place in 0..places {
            let id = cluster.follower();
            let files = files(&cluster, id);
            let Some((path, len)) = files.get(place) else { break };
            cluster.crash(id, place % 2 == 0);
            let disk = cluster.disk(id);
            match kind {
                0 => disk.flip_bit(path, 8 * 8),
                1 => disk.flip_bit(path, 8 * (len / 2)),
                2 => disk.flip_bit(path, 8 * (len - 9)),
                _ => disk.remove(path).unwrap(),
            }
            let context = format!("{} of {len} bytes, kind {kind}", path.display());
            cluster.open(id).unwrap();
            // The log is intact, so the replacement must neither lower the term nor mark the
            // replica as having lost entries.
            let hard = cluster.replica(id).hard_state();
            read_all(&cluster, id);
            cluster.step(id, Event::Tick);
            if is_corrupt(&cluster, id) {
                count += 1;
                read_all(&cluster, id);
                let token = cluster.read(id);
                assert_eq!(cluster.refusal(id, token), Some(Refusal::Corrupt), "{context}");
            }
            cluster.until(&context, |cluster| !is_corrupt(cluster, id));
            assert!(cluster.replica(id).hard_state().term >= hard.term);
            assert_eq!(cluster.status(id).recovery_status, hard.recovery_status, "{context}");
            check_valid(&mut cluster, id, &context);
            write(&mut cluster, 3);
        }
    }
    // Some cases go undetected, because the marker at the end of a manifest holds no data.
    assert!(count > 40, "{count}");
}

/// Only the corrupt table is transferred. The corrupt file is kept for inspection.
#[test]
fn intact_tables_are_not_sent() {
    let mut cluster = cluster(4);
    fill(&mut cluster);
    let id = cluster.follower();
    let path = corrupt_table(&mut cluster, id, 1, |len| len - 9);
    cluster.open(id).unwrap();
    let mut transfer = None;
    for _ in 0..400 {
        if replaced(&cluster, id) > 0 {
            break;
        }
        cluster.round();
        transfer = cluster.status(id).receiving.or(transfer);
    }
    let transfer = transfer.unwrap();
    assert!(transfer.bytes_reused * 2 > transfer.bytes_total, "{transfer:?}");
    let aside = path.with_file_name(format!("{}.aside-1", path.file_name().unwrap().display()));
    assert!(cluster.disk(id).exists(&aside).unwrap());
    assert!(!cluster.disk(id).exists(&path).unwrap());
    cluster.converge();
    cluster.reopen(id, true);
    assert!(cluster.disk(id).exists(&aside).unwrap(), "the corrupt file is kept");
    cluster.converge();
}

/// Regression: after each refusal, the leader took the follower for fit to lead.
#[test]
fn a_follower_that_refuses_snapshots_counts_as_corrupt_until_it_stops_asking() {
    let mut cluster = cluster(4);
    fill(&mut cluster);
    let (leader, id) = cluster.elect_with_follower();
    let path = corrupt_table(&mut cluster, id, 1, |_| 60);
    cluster.open(id).unwrap();
    read_all(&cluster, id);

    let counts_as_corrupt =
        |cluster: &Cluster| cluster.status(leader).peers.iter().any(|peer| peer.is_corrupt);
    cluster.until("the follower has asked", counts_as_corrupt);
    for _ in 0..300 {
        watched_round(&mut cluster, |cluster| {
            damage_chunks(cluster);
            assert!(counts_as_corrupt(cluster));
        });
    }
    assert!(cluster.status(id).snapshot_failure.is_some());

    // The operator repairs the file, so no snapshot is ever installed.
    cluster.crash(id, false);
    cluster.disk(id).flip_bit(&path, 8 * 60);
    cluster.open(id).unwrap();
    cluster.until("the leader has forgotten it", |cluster| !counts_as_corrupt(cluster));
    assert_eq!(replaced(&cluster, id), 0);
}

/// Regression: the follower panicked, because its state was ahead of Raft until Raft had restarted.
#[test]
fn a_follower_installs_a_snapshot_that_is_in_its_log_but_ahead_of_its_commit_index() {
    let mut cluster = cluster(4);
    fill(&mut cluster);
    let (leader, id) = cluster.elect_with_follower();
    let hide_commits = |cluster: &mut Cluster| {
        for envelope in cluster.queue.iter_mut().filter(|envelope| envelope.to.0 == id) {
            if let Body::Append { committed, .. } | Body::Heartbeat { committed, .. } =
                &mut envelope.message.body
            {
                *committed = Index(0);
            }
        }
    };
    for value in 0..40 {
        cluster.propose(leader, &[&[value; 1000]]);
        watched_round(&mut cluster, hide_commits);
    }
    let known = cluster.status(id).committed;
    assert!(cluster.replica(leader).engine().flushed() > known);

    corrupt_table(&mut cluster, id, 1, |len| len - 9);
    cluster.open(id).unwrap();
    for _ in 0..400 {
        watched_round(&mut cluster, hide_commits);
    }
    assert!(replaced(&cluster, id) == 1 && cluster.status(id).committed > known);
    check_valid(&mut cluster, id, "after the installation");
}

/// No peer can supply a snapshot, so opening fails with an error that names the file.
#[test]
fn a_sole_replica_with_a_corrupt_state_does_not_open() {
    let mut cluster = cluster_of(&[1], 5);
    write(&mut cluster, 200);
    assert!(cluster.status(1).first.0 > 1);
    let path = corrupt_table(&mut cluster, 1, 0, |len| len - 9);
    let error = cluster.open(1).unwrap_err().to_string();
    assert!(error.contains(&path.display().to_string()), "{error}");
}

/// The power fails at points throughout the replacement and after it.
#[test]
#[ignore = "slow"]
fn a_power_cut_leaves_the_corruption_or_a_valid_state() {
    for (lost, first) in [(None, 0), (Some("CURRENT"), 1), (Some("MANIFEST"), 2)] {
        let damage = |cluster: &mut common::Cluster, id| {
            let Some(lost) = lost else { return corrupt_table(cluster, id, 0, |_| 60) };
            let is_lost =
                |path: &Path| path.file_name().unwrap().to_string_lossy().starts_with(lost);
            let (path, _) = files(cluster, id).into_iter().find(|(path, _)| is_lost(path)).unwrap();
            cluster.crash(id, true);
            cluster.disk(id).remove(&path).unwrap();
            path
        };
        cut_power_throughout(6, first, damage, |cluster, id, _, at| check_valid(cluster, id, at));
    }
}
