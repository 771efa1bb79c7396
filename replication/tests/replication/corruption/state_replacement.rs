//! Replacement of a corrupt state with a snapshot from the leader.

use crate::common;

use std::path::Path;

use common::corrupt_state::{
    check_resigns, check_valid, cluster, cluster_of, corrupt_table, cut_power_throughout, files,
    fill, follower, is_corrupt, read_all, replaced, tables, write,
};
use strandline_disk::Disk as _;
use strandline_replication::{Body, Event, RejectReason, ReplicaId};

/// Each file of the state gets a flipped bit at its start, middle or end, or is deleted.
#[test]
fn corruption_in_any_state_file_is_repaired() {
    let mut cluster = cluster(1);
    fill(&mut cluster);
    let mut count = 0;
    for kind in 0..4 {
        let places = files(&cluster, follower(&cluster)).len();
        for place in 0..places {
            let id = follower(&cluster);
            let files = files(&cluster, id);
            let Some((path, len)) = files.get(place) else { break };
            cluster.crash(id, place % 2 == 0);
            let disk = &cluster.nodes[&id].disk;
            match kind {
                0 => disk.flip_bit(path, 8 * 8),
                1 => disk.flip_bit(path, 8 * (len / 2)),
                2 => disk.flip_bit(path, 8 * (len - 9)),
                _ => disk.remove(path).unwrap(),
            }
            let context = format!("{} of {len} bytes, kind {kind}", path.display());
            cluster.open(id).unwrap();
            let hard = cluster.replica(id).hard_state();
            read_all(&cluster, id);
            cluster.step(id, Event::Tick);
            if is_corrupt(&cluster, id) {
                count += 1;
                read_all(&cluster, id);
                let token = cluster.read(id);
                assert_eq!(cluster.refusal(id, token), Some(RejectReason::Corrupt), "{context}");
            }
            cluster.until(&context, |cluster| !is_corrupt(cluster, id));
            assert!(cluster.replica(id).hard_state().term >= hard.term);
            assert_eq!(
                cluster.replica(id).hard_state().recovery_status,
                hard.recovery_status,
                "{context}"
            );
            check_valid(&mut cluster, id, &context);
            write(&mut cluster, 3);
        }
    }
    // Some cases go undetected, because the marker at the end of a manifest holds no data.
    assert!(count > 40, "{count}");
}

#[test]
fn a_leader_with_a_corrupt_state_transfers_leadership() {
    let mut cluster = cluster(2);
    fill(&mut cluster);
    let id = follower(&cluster);
    corrupt_table(&mut cluster, id, 0, |_| 60);
    cluster.open(id).unwrap();
    let leader = cluster.elect();
    cluster.transfer(leader, id);
    cluster.elect();
    write(&mut cluster, 10);
    read_all(&cluster, id);
    check_resigns(&mut cluster, id);
    cluster.step(id, Event::Campaign);
    cluster.until("replaced", |cluster| replaced(cluster, id) == 1);
    check_valid(&mut cluster, id, "replaced");
}

/// Both followers have the whole log, but one has a corrupt state.
#[test]
fn a_replica_with_a_corrupt_state_is_not_chosen_as_successor() {
    for seed in 40..44 {
        let mut cluster = cluster(seed);
        fill(&mut cluster);
        let (leader, id) = (cluster.elect(), follower(&cluster));
        let third = (1..=3).find(|other| *other != id && *other != leader).unwrap();
        corrupt_table(&mut cluster, id, 0, |len| len - 9);
        cluster.open(id).unwrap();
        let is_known = |cluster: &common::Cluster| {
            let status = cluster.status(leader);
            let peer = status.peers.iter().find(|peer| peer.id == ReplicaId(id));
            peer.is_some_and(|peer| peer.is_corrupt && peer.is_active)
        };
        for _ in 0..200 {
            // Drop the leader's snapshot messages.
            cluster.queue.retain(|sent| {
                !matches!(&sent.message.body, Body::Snapshot(_)) || sent.from == ReplicaId(id)
            });
            if is_known(&cluster) {
                break;
            }

            cluster.round();
        }
        assert!(is_known(&cluster));
        let status = cluster.status(leader);
        assert_eq!(status.successor().map(|peer| peer.id), Some(ReplicaId(third)));
        cluster.until("replaced", |cluster| replaced(cluster, id) == 1);
    }
}

/// The scrub finds corruption that no read touches.
#[test]
fn corruption_at_rest_is_found() {
    let mut cluster = cluster(9);
    fill(&mut cluster);
    let id = follower(&cluster);
    let path = tables(&cluster, id).last().unwrap().0.clone();
    cluster.node(id).scrub_len = 4 << 10;
    cluster.crash(id, true);
    cluster.nodes[&id].disk.flip_bit(&path, 8 * 60);
    cluster.open(id).unwrap();
    assert!(!is_corrupt(&cluster, id));
    cluster.until("replaced", |cluster| replaced(cluster, id) == 1);
    check_valid(&mut cluster, id, "replaced");
}

/// The replica's log is intact, so it counts toward a quorum while it waits for a snapshot.
#[test]
fn a_replica_with_a_corrupt_state_acknowledges_and_votes() {
    let mut cluster = cluster(3);
    fill(&mut cluster);
    let id = follower(&cluster);
    let leader = cluster.leader().unwrap();
    corrupt_table(&mut cluster, id, 0, |len| len - 9);
    cluster.open(id).unwrap();
    assert!(is_corrupt(&cluster, id));
    let third = (1..=3).find(|other| *other != id && *other != leader).unwrap();
    cluster.crash(third, false);
    cluster.reopen(leader, false);
    for _ in 0..400 {
        cluster.queue.retain(|sent| !matches!(sent.message.body, Body::Snapshot(_)));
        cluster.step(leader, Event::Tick);
        cluster.step(id, Event::Tick);
        for _ in 0..3 {
            cluster.queue.retain(|sent| !matches!(sent.message.body, Body::Snapshot(_)));
            cluster.exchange();
        }
    }
    assert_eq!(cluster.leader(), Some(leader), "the corrupt replica votes and does not campaign");
    let before = cluster.acknowledged.len();
    for at in 0..20_u32 {
        cluster.propose(leader, &[&at.to_le_bytes()]);
        for _ in 0..5 {
            // Drop all snapshot messages.
            cluster.queue.retain(|sent| !matches!(sent.message.body, Body::Snapshot(_)));
            cluster.exchange();
        }
    }
    assert_eq!(cluster.acknowledged.len(), before + 20);
    assert!(is_corrupt(&cluster, id), "the state was corrupt throughout");
    cluster.open(third).unwrap();
    cluster.until("replaced", |cluster| replaced(cluster, id) == 1);
    cluster.converge();
}

/// Only the corrupt table is transferred. The corrupt file is kept for inspection.
#[test]
fn intact_tables_are_not_sent() {
    let mut cluster = cluster(4);
    fill(&mut cluster);
    let id = follower(&cluster);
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
    assert!(cluster.nodes[&id].disk.exists(&aside).unwrap());
    assert!(!cluster.nodes[&id].disk.exists(&path).unwrap());
    cluster.converge();
    cluster.reopen(id, true);
    assert!(cluster.nodes[&id].disk.exists(&aside).unwrap(), "the corrupt file is kept");
    cluster.converge();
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
fn a_power_cut_leaves_the_corruption_or_a_valid_state() {
    for (lost, first) in [(None, 0), (Some("CURRENT"), 1), (Some("MANIFEST"), 2)] {
        let damage = |cluster: &mut common::Cluster, id| {
            let Some(lost) = lost else { return corrupt_table(cluster, id, 0, |_| 60) };
            let is_lost =
                |path: &Path| path.file_name().unwrap().to_string_lossy().starts_with(lost);
            let (path, _) = files(cluster, id).into_iter().find(|(path, _)| is_lost(path)).unwrap();
            cluster.crash(id, true);
            cluster.nodes[&id].disk.remove(&path).unwrap();
            path
        };
        cut_power_throughout(6, first, damage, |cluster, id, _, at| check_valid(cluster, id, at));
    }
}

/// An untrimmed log rebuilds the state without a snapshot.
#[test]
fn a_complete_log_rebuilds_the_state() {
    for lost in [true, false] {
        let mut cluster = cluster(7);
        for id in 1..=3 {
            cluster.node(id).options.retention_bytes_max = 1 << 30;
            cluster.reopen(id, false);
        }
        write(&mut cluster, 60);
        cluster.converge();
        let id = follower(&cluster);
        assert_eq!(cluster.status(id).first.0, 1);
        let (path, len) = tables(&cluster, id)[0].clone();
        let manifest = files(&cluster, id).pop().unwrap().0;
        cluster.crash(id, true);
        let disk = cluster.nodes[&id].disk.clone();
        match lost {
            true => disk.remove(&manifest).unwrap(),
            false => disk.flip_bit(&path, 8 * (len - 9)),
        }
        cluster.open(id).unwrap();
        assert!(cluster.replica(id).db().rebuilt().is_some() && !is_corrupt(&cluster, id));
        cluster.settle();
        write(&mut cluster, 60);
        cluster.reopen(id, true);
        assert!(cluster.replica(id).db().rebuilt().is_none() && !is_corrupt(&cluster, id));
        cluster.settle();
        assert!(cluster.replica(id).db().verify().unwrap().is_clean());
    }
}

/// Only the corrupt replica has the end of the log, so it leads until another voter has it too.
#[test]
fn a_replica_with_a_corrupt_state_leads_as_a_last_resort() {
    let mut cluster = cluster(8);
    fill(&mut cluster);
    let leader = cluster.leader().unwrap();
    let (path, len) = tables(&cluster, leader)[0].clone();
    cluster.cut_power((1..=3).filter(|id| *id != leader));
    cluster.propose(leader, &[b"only here"]);
    cluster.turn_disks();
    cluster.crash(leader, false);
    cluster.queue.clear();
    cluster.nodes[&leader].disk.flip_bit(&path, 8 * (len - 9));
    for id in 1..=3 {
        cluster.open(id).unwrap();
        if id != leader {
            cluster.isolate(id);
        }
    }
    // One follower returns. Its log is too short to win, so the corrupt replica must campaign.
    cluster.cut.clear();
    let other = (1..=3).find(|id| *id != leader).unwrap();
    let third = (1..=3).find(|id| *id != leader && *id != other).unwrap();
    cluster.crash(third, false);
    cluster.until("replaced", |cluster| replaced(cluster, leader) == 1);
    cluster.open(third).unwrap();
    cluster.settle();
}
