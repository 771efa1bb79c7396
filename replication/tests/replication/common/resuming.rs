//! Replicas that resume after an error of their disk. `recovery/resuming.rs` and `canaries.rs` run
//! these.

use strandline_disk::simulated::Fault;
use strandline_replication::cluster::Mode;
use strandline_replication::{Event, ReplicaId, Role};

use super::Cluster;
use super::groups::Groups;

/// The longest pause between two attempts.
const PAUSE_US_MAX: u64 = 60_000_000;

/// Opens voters that resume, and that retain so little log that an outage needs a snapshot.
pub fn cluster(ids: &[u64], seed: u64) -> Cluster {
    let mut cluster = Cluster::of(ids, seed, |options| {
        options.resumes = true;
        options.retention_bytes_max = 64 << 10;
        options.db.engine.memtable_size = 8 << 10;
    });
    cluster.now_us = Some(0);
    for id in ids {
        // Two failed reads count as corruption.
        cluster.node(*id).may_be_corrupt = true;
    }
    cluster
}

fn skip_the_pause(cluster: &mut Cluster) {
    cluster.now_us = cluster.now_us.map(|now_us| now_us + PAUSE_US_MAX);
}

/// Ends all faults, and waits until every replica runs and has the same state.
pub fn recover(cluster: &mut Cluster) {
    for id in cluster.ids() {
        cluster.disk(id).clear_faults();
    }
    for _ in 0..3 {
        cluster.rounds(30);
        skip_the_pause(cluster);
    }
    cluster.rounds(3);
    for node in cluster.nodes.values() {
        assert!(node.stopped.is_none(), "replica {}: {:?}", node.id, node.stopped);
    }
    cluster.settle();
}

/// The disk of a leader fails for a while. It stops leading, and later serves again.
pub fn fail_the_disk_of_the_leader() {
    let mut groups = Groups::start_with(3, &[], Mode::default(), |options| options.resumes = true);
    groups.transfer(1);
    let engine = groups.running[&1].replica().engine().clone();
    let disk = groups.disks[&1].clone();
    disk.fail_writes_from(disk.operations(), u64::MAX);
    groups.propose(1, &[b"unknown"]);

    groups.until("the leader stops", |groups| groups.running[&1].replica().has_stopped());
    groups.rounds(2);
    assert_eq!((groups.status(1).role, groups.status(1).leader), (Role::Follower, None));
    assert!(groups.running[&1].shared().failure().is_some());

    // The first attempt fails.
    groups.rounds(600);
    assert!(groups.write(2, b"meanwhile") && !groups.write(1, b"refused"));
    disk.clear_faults();
    groups.until("it resumes", |groups| groups.has(1, b"meanwhile"));
    assert_eq!(groups.running[&1].shared().failure(), None);

    groups.transfer(1);
    assert!(groups.write(1, b"afterwards"));
    assert_eq!(engine.applied(), groups.status(1).applied, "an earlier handle still works");
}

/// Also returns the replica that has stopped, because it could not save its vote.
fn resume_a_voter(seed: u64) -> (Cluster, u64) {
    let mut cluster = cluster(&[1, 2, 3], seed);
    let leader = cluster.elect();
    cluster.converge();
    let [candidate, voter] = cluster.others(leader)[..] else { unreachable!() };

    cluster.disk(voter).fail_writes_from(cluster.disk(voter).operations(), u64::MAX);
    cluster.transfer(leader, candidate);
    cluster.until("the voter stops", |cluster| cluster.replica(voter).has_stopped());
    recover(&mut cluster);
    (cluster, voter)
}

/// A vote that could not be saved is on the disk before the replica takes part again.
pub fn fail_to_save_a_vote(seed: u64) {
    let (mut cluster, voter) = resume_a_voter(seed);
    let believed = cluster.replica(voter).hard_state();
    cluster.reopen(voter, true);
    let saved = cluster.replica(voter).hard_state();
    assert_eq!((saved.term, saved.vote), (believed.term, believed.vote));
}

/// A replica that could not save a vote saves later ones, and can lead.
pub fn lead_after_failing_to_save_a_vote(seed: u64) {
    let (mut cluster, voter) = resume_a_voter(seed);
    cluster.transfer(cluster.leader().unwrap(), voter);
}

/// Writes, reads and transfers, while the disks fail now and then. Returns the number of rounds in
/// which a replica was stopped.
pub fn fail_disks_at_random(seed: u64) -> usize {
    let count = [1, 3, 3][usize::try_from(seed % 3).unwrap()];
    let mut cluster = cluster(&Vec::from_iter(1..=count), seed);
    cluster.apply_speed = if seed.is_multiple_of(2) { 1000 } else { 300 };
    cluster.elect();

    let mut stopped = 0;
    for _ in 0..250 {
        let id = 1 + cluster.random.below(count);
        let disk = cluster.disk(id).clone();
        let at = disk.operations() + cluster.random.below(30);
        match cluster.random.below(100) {
            0..2 => disk.fail_writes_from(at, 1 + cluster.random.below(12)),
            2 => disk.fail_at(at, Fault::Eio),
            3..8 => skip_the_pause(&mut cluster),
            8..11 => {
                cluster.step(cluster.leader().unwrap_or(id), Event::Transfer { to: ReplicaId(id) })
            }
            11..20 => drop(cluster.read(id)),
            _ => {
                let key = cluster.token.to_le_bytes();
                cluster.propose(cluster.leader().unwrap_or(id), &[&key, &[1; 2000]]);
            }
        }
        cluster.round();
        stopped += usize::from(cluster.nodes.values().any(|node| node.stopped.is_some()));
    }

    // The writes that the resumed replicas have acknowledged must be durable.
    recover(&mut cluster);
    for id in cluster.ids() {
        cluster.reopen(id, true);
    }
    cluster.settle();
    stopped
}
