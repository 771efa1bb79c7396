//! Fills the disks of some or all replicas with the group's own data, and empties them again.
//!
//! `snapshot/full_disk.rs` runs these scenarios as tests, and `canaries.rs` runs some with
//! deliberate bugs. The *reserve* is the disk space that a store keeps for flushes and compactions.
//! A follower that reaches it reports a full disk to its leader. The leader refuses writes that add
//! data if no quorum has room, but must still accept deletions.

use std::time::Duration;

use strandline_engine::{Batch, KeyspaceId};
use strandline_replication::{Body, Event, Refusal, ReplicaId, Role};

use super::Cluster;

const SMALL: u64 = 8 << 20;
const LARGE: u64 = 64 << 20;
const VALUE_LEN: usize = 16 << 10;
/// Half as much again as a small disk holds.
const KEY_COUNT: u64 = SMALL * 3 / 2 / VALUE_LEN as u64;

/// Starts three replicas whose leader is 1. Those in `small` have a small disk.
fn start(small: &[u64], seed: u64) -> Cluster {
    let mut cluster = Cluster::new(3, seed);
    for id in 1..=3 {
        let node = cluster.node(id);
        node.has_reserve = true;
        node.disk.set_capacity(Some(if small.contains(&id) { SMALL } else { LARGE }));
        cluster.reopen(id, false);
    }
    cluster.step(1, Event::Campaign);
    assert_eq!(cluster.elect(), 1);
    cluster
}

/// Runs a round of 50 ms, with the work of the background threads.
fn round(cluster: &mut Cluster) {
    cluster.round();
    for node in cluster.nodes.values() {
        node.disk.advance_clock(Duration::from_millis(50));
    }
    work(cluster);
}

fn work(cluster: &Cluster) {
    for node in cluster.nodes.values() {
        let db = node.replica.as_ref().unwrap().engine();
        for _ in 0..4 {
            let _ = db.work();
        }
    }
}

/// Lets 15 s pass without writes, in which the stores compact and reclaim space.
fn idle(cluster: &mut Cluster) {
    for _ in 0..10 {
        for _ in 0..30 {
            round(cluster);
        }
        for node in cluster.nodes.values() {
            node.replica.as_ref().unwrap().engine().reclaim_space().unwrap();
        }
    }
}

fn propose(cluster: &mut Cluster, leader: u64, batch: &Batch) -> u64 {
    cluster.token += 1;
    let token = cluster.token;
    cluster.proposed.insert(token, vec![batch.encoded().to_vec()]);
    cluster.step(leader, Event::Propose { token, entries: vec![batch.as_entry().to_vec()] });
    token
}

/// Commits a batch. Returns false if it is refused for lack of space.
fn write(cluster: &mut Cluster, batch: &Batch) -> bool {
    for _ in 0..200 {
        let leader = cluster.leader().unwrap_or(1);
        let token = propose(cluster, leader, batch);

        match cluster.refusal(leader, token) {
            Some(Refusal::DiskFull) => return false,
            Some(_) => round(cluster),
            None => {
                let is_committed = (0..200).any(|_| {
                    round(cluster);
                    cluster.acknowledged.contains(&token)
                });
                assert!(is_committed, "an accepted write is not committed");
                return true;
            }
        }
    }
    panic!("no leader accepts writes");
}

fn random_put(cluster: &mut Cluster, key: u64) -> Batch {
    let (mut batch, mut value) = (Batch::new(), vec![0; VALUE_LEN]);
    cluster.random.fill(&mut value);
    batch.put(KeyspaceId::DEFAULT, format!("{key:08}").as_bytes(), &value).unwrap();
    batch
}

fn put(cluster: &mut Cluster, key: u64) -> bool {
    let batch = random_put(cluster, key);
    write(cluster, &batch)
}

fn delete_all(cluster: &mut Cluster) {
    let mut batch = Batch::new();
    for key in 0..KEY_COUNT {
        batch.delete(KeyspaceId::DEFAULT, format!("{key:08}").as_bytes()).unwrap();
    }
    assert!(write(cluster, &batch), "a deletion is refused");
}

/// Lets another program take the whole reserve of a follower, until its log cannot even take
/// deletions. Then frees less than its next flush needs, and checks that the follower catches up.
pub fn spend_the_reserve_of_a_follower(seed: u64) {
    let mut cluster = start(&[3], seed);
    assert!((0..20).all(|key| put(&mut cluster, key)));

    let disk = cluster.node(3).disk.clone();
    disk.set_capacity(Some(0));
    assert!(put(&mut cluster, 20));

    let mut filler = Batch::new();
    filler.delete(KeyspaceId::DEFAULT, &[b'x'; 4000]).unwrap();
    while cluster.replica(3).status().last.0 + 20 > cluster.replica(1).status().last.0 {
        assert!(write(&mut cluster, &filler));
    }

    // The follower must also learn of a new leader while it is stuck.
    cluster.transfer(1, 2);

    delete_all(&mut cluster);
    disk.set_capacity(Some(disk.used() + VALUE_LEN as u64));
    idle(&mut cluster);
    cluster.converge();
}

/// Lets another program fill the disk of a follower, which gets more than its reserve before the
/// leader hears of that. Deleting the data must still be enough to get it out.
pub fn outrun_the_report_of_a_follower(seed: u64) {
    let mut cluster = start(&[3], seed);
    assert!((0..200).all(|key| put(&mut cluster, key)));
    idle(&mut cluster);

    let disk = cluster.disk(3).clone();
    disk.set_capacity(Some(disk.used()));

    // A follower reports a full disk only on a tick, and this loop has none.
    for key in 200..400 {
        let batch = random_put(&mut cluster, key);
        propose(&mut cluster, 1, &batch);
        cluster.exchange();
        cluster.exchange();
        work(&cluster);
    }
    let reserve = cluster.replica(3).engine().reserve().unwrap();
    reserve.measure();
    assert!(reserve.spare() > 8 * VALUE_LEN as u64, "only {} bytes are left", reserve.spare());

    idle(&mut cluster);
    delete_all(&mut cluster);
    idle(&mut cluster);
    cluster.converge();
}

/// Offers a follower a snapshot that is larger than its disk, and then enlarges the disk.
pub fn offer_too_large_a_snapshot(seed: u64) {
    let mut cluster = start(&[3], seed);
    cluster.converge();
    cluster.node(1).options.retention_bytes_max = 128 << 10;
    cluster.node(2).options.retention_bytes_max = 128 << 10;
    cluster.isolate(3);
    cluster.reopen(1, false);
    cluster.reopen(2, false);
    assert!((0..KEY_COUNT).all(|key| put(&mut cluster, key)));
    idle(&mut cluster);

    cluster.heal();
    cluster.until("the leader learns that 3 has no room", |cluster| {
        assert!(cluster.disk(3).used() < SMALL / 2, "the transfer fills the disk");
        let peers = cluster.leader().map(|id| cluster.status(id).peers).unwrap_or_default();
        cluster.status(3).lacks_room && peers.iter().any(|peer| peer.is_disk_full)
    });

    cluster.disk(3).set_capacity(Some(LARGE));
    idle(&mut cluster);
    cluster.converge();
    assert!(!cluster.status(3).lacks_room);
}

/// Writes more than the replicas in `small` can store, deletes it, and checks that all replicas
/// take writes again. Returns whether writes were refused in between.
pub fn fill_and_empty(small: &[u64], seed: u64) -> bool {
    let mut cluster = start(small, seed);
    let was_refused = !(0..KEY_COUNT).all(|key| put(&mut cluster, key));

    for id in small {
        cluster.reopen(*id, seed.is_multiple_of(2));
    }
    delete_all(&mut cluster);

    idle(&mut cluster);
    assert!((0..100).all(|key| put(&mut cluster, key)), "writes have not resumed");
    cluster.converge();
    was_refused
}

/// Starts three replicas whose leader is 1, and writes until the log of 3 takes no more entries.
/// Snapshots are lost, so that 3 has seen none.
fn stall_a_follower(seed: u64) -> Cluster {
    // A disk without a capacity has no preallocated reserve file to shrink, so the log gets stuck
    // as soon as the disk is full.
    let mut cluster = Cluster::new(3, seed);
    cluster.node(3).has_reserve = true;
    cluster.reopen(3, false);
    cluster.step(1, Event::Campaign);
    assert_eq!(cluster.elect(), 1);
    cluster.converge();

    cluster.drops = |body| matches!(body, Body::Snapshot(_));
    cluster.disk(3).set_full(true);

    assert!((0..40).all(|key| put(&mut cluster, key)));
    cluster.rounds(200);
    assert!(cluster.status(1).peers.iter().any(|peer| peer.is_disk_full));
    cluster
}

pub fn a_stalled_follower_learns_of_a_new_leader(seed: u64) {
    let mut cluster = stall_a_follower(seed);

    cluster.transfer(1, 2);
    cluster.until("3 follows 2", |cluster| cluster.status(3).leader == Some(ReplicaId(2)));
}

pub fn a_stalled_follower_keeps_its_leader_in_office(seed: u64) {
    let mut cluster = stall_a_follower(seed);

    cluster.isolate(2);
    for _ in 0..200 {
        cluster.round();
        assert_eq!(cluster.status(1).role, Role::Leader);
    }
}

pub fn a_stalled_follower_fetches_a_snapshot(seed: u64) {
    let mut cluster = stall_a_follower(seed);

    cluster.drops = |_| false;
    cluster.until("3 tries to fetch a snapshot", |cluster| {
        let status = cluster.status(3);
        status.receiving.is_some() || status.lacks_room
    });
}
