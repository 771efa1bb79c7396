//! A state with unreadable sectors is replaced like a corrupt one.
//!
//! The *state* is the tables, the manifest and `CURRENT`. `fill` writes until the logs are trimmed,
//! so that only a snapshot can restore a damaged state. In a table, byte 60 is in the first data
//! block and byte `len - 9` is in the footer. `crash(id, true)` cuts the power, and `false` kills
//! only the process.

use std::path::{Path, PathBuf};
use std::time::Duration;

use strandline_disk::Disk as _;
use strandline_engine::Worked;
use strandline_replication::{Event, Refusal};

use crate::common::Cluster;
use crate::common::corrupt_state::{
    check_valid, cluster, cluster_of, cut_power_throughout, files, fill, is_corrupt, read_all,
    replaced, tables, write,
};

/// Checks that the state is valid again and that the unreadable file is gone.
fn check_replaced(cluster: &mut Cluster, id: u64, path: &Path, context: &str) {
    check_valid(cluster, id, context);
    let disk = cluster.disk(id);
    // `CURRENT` is replaced by a file of the same name.
    let is_current = path.ends_with("CURRENT");
    assert!(is_current || !disk.exists(path).unwrap(), "{context}: it is still there");
    // A corrupt file is kept as `*.aside-1` for inspection, but an unreadable one is not.
    let kept =
        disk.files().into_iter().filter(|file| file.path.to_string_lossy().contains("aside"));
    assert_eq!(kept.count(), 0, "{context}: an unreadable file is not kept");
}

/// Runs the merges that a store starts when it has time. They could otherwise replace a file before
/// anything has read its bad sector.
fn finish_compactions(cluster: &Cluster, id: u64) {
    cluster.disk(id).advance_clock(Duration::from_secs(60));
    while cluster.replica(id).engine().work().unwrap() == Worked::Done {}
}

/// Each file of the state becomes unreadable at its start, middle or end, while the replica is open
/// or closed. A read or the scrub detects it.
#[test]
#[ignore = "slow"]
fn any_unreadable_state_file_is_replaced() {
    let mut cluster = cluster(21);
    for id in 1..=3 {
        cluster.node(id).scrub_len = 16 << 10;
    }
    fill(&mut cluster);
    let mut count = 0;
    // The replica is closed for the kinds 0 to 2, and open for 3 to 5. `kind % 3` selects the
    // offset.
    for kind in 0..6 {
        let places = files(&cluster, cluster.follower()).len();
        for place in 0..places {
            let id = cluster.follower();
            finish_compactions(&cluster, id);
            let files = files(&cluster, id);
            let Some((path, len)) = files.get(place) else { break };
            let is_open = kind >= 3;
            if is_open && path.extension().is_none() {
                // The manifest is read only on open.
                continue;
            }
            let offset = [8, len / 2, len - 9][kind % 3];
            let context = format!("{} at {offset} of {len}, kind {kind}", path.display());
            if !is_open {
                cluster.crash(id, place % 2 == 0);
            }
            cluster.disk(id).make_unreadable(path, offset);
            if !is_open {
                cluster.open(id).unwrap();
            }
            let before = replaced(&cluster, id);
            let hard = cluster.replica(id).hard_state();
            // A read finds the fault in half of the files. The others are left to the scrub.
            if place % 2 == 0 {
                read_all(&cluster, id);
                cluster.step(id, Event::Tick);
            }
            if is_corrupt(&cluster, id) {
                read_all(&cluster, id);
                let token = cluster.read(id);
                assert_eq!(cluster.refusal(id, token), Some(Refusal::Corrupt), "{context}");
            }
            cluster.until(&context, |cluster| replaced(cluster, id) > before);
            count += 1;
            assert_eq!(cluster.status(id).recovery_status, hard.recovery_status, "{context}");
            // Replaced files that were open are deleted by background work.
            cluster.rounds(10);
            check_replaced(&mut cluster, id, path, &context);
            write(&mut cluster, 3);
        }
    }
    assert!(count > 40, "{count}");
}

/// The leader detects the fault while it sends a snapshot. The third replica then repairs both.
#[test]
fn a_leader_that_cannot_read_its_snapshot_resigns() {
    let mut cluster = cluster(23);
    fill(&mut cluster);
    let (leader, id) = cluster.elect_with_follower();
    // The manifest is the last file. Without it, the follower needs a snapshot.
    let manifest = files(&cluster, id).pop().unwrap().0;
    let (path, len) = tables(&cluster, leader)[0].clone();
    for offset in (0..len).step_by(512) {
        cluster.disk(leader).make_unreadable(&path, offset);
    }
    cluster.crash(id, true);
    cluster.disk(id).remove(&manifest).unwrap();
    cluster.open(id).unwrap();
    cluster.until("replaced", |cluster| replaced(cluster, id) == 1);
    cluster.until("replaced", |cluster| replaced(cluster, leader) == 1);
    cluster.rounds(10);
    check_replaced(&mut cluster, leader, &path, "the leader");
}

/// Every reader retries a failed read once.
#[test]
fn a_transient_read_error_does_not_replace_the_state() {
    let mut cluster = cluster(24);
    fill(&mut cluster);
    for place in 0..files(&cluster, cluster.follower()).len() {
        let id = cluster.follower();
        let Some((path, len)) = files(&cluster, id).get(place).cloned() else { break };
        for offset in [0, len / 2, len - 1] {
            cluster.crash(id, false);
            cluster.disk(id).fail_reads(&path, offset, 1);
            cluster.open(id).unwrap();
            read_all(&cluster, id);
            cluster.replica(id).engine().scrub_tables(1 << 30);
            cluster.step(id, Event::Tick);
            assert!(!is_corrupt(&cluster, id), "{} at {offset}", path.display());
            cluster.elect();
            // Stop if opening has replaced the manifest under test.
            if !cluster.disk(id).exists(&path).unwrap() {
                break;
            }
        }
    }
    cluster.converge();
    assert!((1..=3).all(|id| replaced(&cluster, id) == 0));
}

/// No peer can supply a snapshot. Reading or opening fails with an error that names the sector.
#[test]
fn a_sole_replica_reports_the_unreadable_sector() {
    let mut cluster = cluster_of(&[1], 25);
    fill(&mut cluster);
    let (path, len) = tables(&cluster, 1)[0].clone();
    let disk = cluster.disk(1).clone();
    cluster.crash(1, true);
    // A bad data block fails only the reads that need it. Its sector of 512 bytes starts at 1024.
    disk.make_unreadable(&path, 1030);
    cluster.open(1).unwrap();
    let error = cluster.replica(1).engine().digest().unwrap_err().to_string();
    assert!(error.contains(&format!("{} at offset 1024 failed", path.display())), "{error}");
    cluster.round();
    assert!(!is_corrupt(&cluster, 1) && cluster.nodes[&1].stopped.is_none());
    write(&mut cluster, 3);
    cluster.crash(1, true);
    // A bad footer prevents opening.
    disk.make_unreadable(&path, len - 9);
    let error = cluster.open(1).unwrap_err().to_string();
    let sector = (len - 9) / 512 * 512;
    assert!(error.contains(&format!("{} at offset {sector} failed", path.display())), "{error}");
    assert!(disk.exists(&path).unwrap());
}

/// The power fails at points throughout the replacement and after it.
#[test]
#[ignore = "slow"]
fn a_power_cut_leaves_the_bad_sector_or_a_valid_state() {
    // The three cases are a table's data, a table's footer and the manifest.
    for kind in 0..3 {
        let damage = |cluster: &mut Cluster, id| {
            let (path, len) = match kind {
                2 => files(cluster, id).pop().unwrap(),
                _ => tables(cluster, id)[0].clone(),
            };
            cluster.crash(id, true);
            cluster.disk(id).make_unreadable(&path, if kind == 1 { len - 9 } else { 60 });
            path
        };
        cut_power_throughout(26, kind, damage, |cluster, id, path, at| {
            cluster.rounds(10);
            check_replaced(cluster, id, path, at);
        });
    }
}

/// The unreadable table is no longer part of the state and is kept only for the transfer. The
/// leader stays healthy, so it must abandon that checkpoint.
#[test]
fn an_unreadable_checkpoint_is_replaced_by_a_newer_one() {
    let mut cluster = Cluster::of(&[1, 2, 3], 9, |options| {
        options.db.engine.memtable_size = 4 << 10;
        options.db.engine.table_size = 1 << 10;
        options.retention_bytes_max = 128 << 10;
        // One chunk is sent per tick.
        options.snapshot_bytes_per_tick = 6 << 10;
    });
    let (leader, away) = cluster.elect_with_follower();
    cluster.isolate(away);
    let last = cluster.status(away).last;
    while cluster.status(leader).first.0 <= last.0 + 1 {
        write(&mut cluster, 1);
    }
    cluster.heal();
    cluster.until("the transfer has started", |cluster| cluster.status(away).receiving.is_some());
    cluster.isolate(away);
    // Write until compaction has replaced one of the tables that are being sent.
    let pinned = tables(&cluster, leader);
    let old = |cluster: &Cluster| -> Option<PathBuf> {
        let current = tables(cluster, leader);
        pinned.iter().rev().find(|table| !current.contains(table)).map(|(path, _)| path.clone())
    };
    while old(&cluster).is_none() {
        write(&mut cluster, 1);
    }
    let path = old(&cluster).unwrap();
    cluster.disk(leader).make_unreadable(&path, 60);
    cluster.heal();
    cluster.until("it has a newer one", |cluster| cluster.status(away).applied > last);
    cluster.converge();
    assert!(!is_corrupt(&cluster, leader));
}
