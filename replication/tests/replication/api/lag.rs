//! Log retention and backpressure for replicas that lag.
//!
//! A *round* ticks every node once and advances the network and the disks. In `crash` and `reopen`,
//! `true` cuts the power and `false` kills only the process. `slow` is the id of a node with a slow
//! disk and clock, and `hangs` that of a node whose log writes never complete. 0 means no node.

use strandline_replication::{PeerStatus, Refusal};

use crate::common::Cluster;

/// The lag in bytes beyond which the leader refuses writes, in the tests that set a limit.
const BOUND: u64 = 12 << 10;

fn cluster(seed: u64, lag_bytes_max: Option<u64>) -> Cluster {
    Cluster::of(&[1, 2, 3], seed, |options| {
        options.lag_bytes_max = lag_bytes_max;
        options.retention_bytes_max = 256 << 10;
        // Heartbeats then rarely coincide with the quorum check on every tenth tick.
        options.heartbeat_ticks = 3;
    })
}

fn peer(cluster: &Cluster, leader: u64, id: u64) -> PeerStatus {
    let status = cluster.status(leader);
    status.peers.into_iter().find(|peer| peer.id.0 == id).unwrap()
}

/// Proposes in every round. Returns the number of rejections and the peer's largest lag in bytes.
fn flood(cluster: &mut Cluster, leader: u64, id: u64, rounds: u32) -> (u32, u64) {
    let (mut refused, mut lag) = (0, 0);
    for _ in 0..rounds {
        for _ in 0..2 {
            let token = cluster.propose(leader, &[&cluster.token.to_le_bytes(), &[3; 1000]]);
            match cluster.refusal(leader, token) {
                None => {}
                Some(Refusal::Overloaded) => refused += 1,
                Some(other) => panic!("{other:?}"),
            }
        }
        cluster.round();
        lag = lag.max(peer(cluster, leader, id).lag_bytes);
    }
    (refused, lag)
}

/// Runs [`flood`] while one follower has a slow disk and clock.
fn slowed(seed: u64, lag_bytes_max: Option<u64>) -> (u32, u64) {
    let mut cluster = cluster(seed, lag_bytes_max);
    let (leader, slow) = cluster.elect_with_follower();
    cluster.rounds(5);
    cluster.slow = slow;
    cluster.disk_speed = 900;
    let seen = flood(&mut cluster, leader, slow, 150);
    cluster.slow = 0;
    cluster.disk_speed = 1000;
    cluster.converge();
    seen
}

/// With this seed, the slow disk never pauses for two election timeouts. The leader would then stop
/// waiting for it, as `the_leader_waits_for_a_voter_that_stalls_briefly` shows.
#[test]
fn a_lag_limit_makes_the_leader_wait_for_a_slow_voter() {
    let (refused, lag) = slowed(4, None);
    assert_eq!(refused, 0);
    assert!(lag > 2 * BOUND, "without a limit the lag keeps growing: {lag}");
    let (refused, lag) = slowed(4, Some(BOUND));
    assert!(refused > 10, "{refused}");
    assert!(lag <= BOUND + (2 << 10), "{lag}");
}

#[test]
fn the_leader_does_not_wait_for_a_dead_or_returning_voter() {
    let mut cluster = cluster(2, Some(BOUND));
    let (leader, dead) = cluster.elect_with_follower();
    cluster.rounds(5);
    cluster.crash(dead, true);
    // The leader stops waiting after two election timeouts of ten ticks.
    flood(&mut cluster, leader, dead, 25);
    let (refused, lag) = flood(&mut cluster, leader, dead, 50);
    assert_eq!(refused, 0);
    assert!(lag > 2 * BOUND);
    cluster.open(dead).unwrap();
    let (refused, _) = flood(&mut cluster, leader, dead, 20);
    assert_eq!(refused, 0, "a voter that is catching up does not block writes");
    cluster.converge();
}

/// A follower whose disk hangs for less than two election timeouts still counts as in sync.
#[test]
fn the_leader_waits_for_a_voter_that_stalls_briefly() {
    for seed in 0..5 {
        let mut cluster = cluster(seed, Some(BOUND));
        let leader = cluster.elect();
        cluster.rounds(5);
        let slow = cluster.follower();
        cluster.hangs = slow;
        let (refused, lag) = flood(&mut cluster, leader, slow, 18);
        assert!(refused > 10, "seed {seed}: {refused}");
        assert!(lag <= BOUND + (2 << 10), "seed {seed}: {lag}");
        // After that it no longer blocks writes.
        flood(&mut cluster, leader, slow, 7);
        let (refused, _) = flood(&mut cluster, leader, slow, 30);
        assert_eq!(refused, 0, "seed {seed}");
        cluster.hangs = 0;
        cluster.converge();
    }
}

#[test]
fn the_disk_cannot_fill_behind_a_dead_follower() {
    let mut cluster = cluster(3, None);
    let (leader, dead) = cluster.elect_with_follower();
    cluster.crash(dead, true);
    let mut used = Vec::new();
    for _ in 0..4 {
        flood(&mut cluster, leader, dead, 250);
        let replica = cluster.replica(leader);
        let segments = replica.engine().log().stats().segments_in_use;
        // Four retained segments, plus the unflushed entries and the active segment.
        assert!(segments <= 4 + 3, "{segments} segments of 64 KiB");
        let status = replica.status();
        used.push((cluster.disk(leader).used(), status.last.0 - status.first.0));
        assert!(peer(&cluster, leader, dead).lag_ticks > 200);
    }
    let (first, last) = (used[0].0, used[3].0);
    assert!(last < first + first / 2, "{used:?}");
    cluster.open(dead).unwrap();
    cluster.converge();
}

/// A lagging follower catches up from segment files.
#[test]
fn a_follower_catches_up_from_segment_files() {
    let mut cluster = Cluster::of(&[1, 2, 3], 4, |options| options.message_len_max = 16 << 10);
    for away in 1..=3 {
        let leader = cluster.elect();
        let others = cluster.others(away);
        let had = cluster.replica(away).engine().log().last();
        cluster.crash(away, true);
        let leader = if leader == away { cluster.elect() } else { leader };
        let before = cluster.status(leader).last.0;
        for _ in 0..20 {
            let commands: Vec<[u8; 1000]> = (0..7).map(|number| [number; 1000]).collect();
            let commands: Vec<&[u8]> = commands.iter().map(|command| &command[..]).collect();
            cluster.commit(leader, &commands);
        }
        assert!(cluster.status(leader).last.0 > before + 100);
        // Restarting discards the cached entries.
        for id in &others {
            cluster.reopen(*id, true);
        }
        cluster.elect();
        cluster.open(away).unwrap();
        cluster.converge();
        // After a snapshot its log would start later.
        assert!(cluster.replica(away).engine().log().first() <= had.next(), "{away}");
    }
}

/// The follower's write buffer is full because its disk hangs. It must still answer heartbeats, or
/// the leader of this group of two would lose its quorum. The same stall occurs while a follower
/// waits for a new log segment, which a large value can need at any time.
#[test]
fn a_follower_whose_log_takes_no_entries_keeps_its_leader_in_office() {
    let mut cluster = Cluster::of(&[1, 2], 5, |options| {
        options.db.wal.pending_size_max = options.db.wal.group_size_max
    });
    let leader = cluster.elect();
    let follower = 3 - leader;
    cluster.converge();
    let term = cluster.status(leader).term;

    cluster.hangs = follower;
    flood(&mut cluster, leader, follower, 200);
    let status = cluster.status(leader);
    assert!(cluster.status(follower).last < status.last, "the follower is stalled");
    assert_eq!((cluster.leader(), status.term), (Some(leader), term));

    cluster.hangs = 0;
    cluster.converge();
}
