//! A random workload with random faults.
//!
//! The seed determines message loss, duplication and reordering, the speed of disks and apply
//! tasks, and the rate of crashes, partitions and leadership transfers. The harness checks that
//! each term has one leader and each index one entry, that no acknowledged entry is lost and no
//! read is stale, and that all replicas converge once the faults end.
//!
//! `api/random.rs` and `canaries.rs` run it. All probabilities are per thousand.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used)]

use strandline_replication::{Event, ReplicaId};

use crate::common::{Cluster, options, voters};

/// Runs one seed. Returns the numbers of acknowledged proposals and completed reads.
pub fn run(seed: u64) -> (usize, u64) {
    let count = [1, 2, 3, 3, 3, 5][usize::try_from(seed % 6).unwrap()];
    let mut cluster = Cluster::empty(seed);
    let ids: Vec<u64> = (1..=count).collect();
    // Half of the clusters retain so little log that a replica needs a snapshot after an outage.
    let is_small = cluster.random.chance(500);
    for id in ids.iter().copied() {
        let mut options = options(id, &voters(&ids), seed);
        if is_small {
            options.retention_bytes_max = 64 << 10;
            options.db.engine.memtable_size = 8 << 10;
            options.snapshot_bytes_per_tick = 16 << 10;
        }
        cluster.add(options);
    }
    let filler = vec![1; if is_small { 2000 } else { 300 }];
    // Each fault is off for half of the seeds, and otherwise has a random rate below `most`.
    let fault = |cluster: &mut Cluster, most: u32| match cluster.random.chance(500) {
        true => 0,
        false => u32::try_from(cluster.random.below(u64::from(most))).unwrap(),
    };
    cluster.loss = fault(&mut cluster, 300);
    cluster.duplication = fault(&mut cluster, 200);
    cluster.reordering = fault(&mut cluster, 1000);
    cluster.disk_speed = 1000 - fault(&mut cluster, 900);
    cluster.apply_speed = [1000, 500, 100][usize::try_from(seed / 6 % 3).unwrap()];
    let crashes = fault(&mut cluster, 40);
    let partitions = fault(&mut cluster, 40);
    let transfers = fault(&mut cluster, 40);
    cluster.slow = if cluster.random.chance(300) { 1 + cluster.random.below(count) } else { 0 };

    let mut down: Vec<u64> = Vec::new();
    for _ in 0..300 {
        let node = 1 + cluster.random.below(count);
        if cluster.random.chance(crashes) {
            match down.iter().position(|id| *id == node) {
                Some(at) => {
                    down.remove(at);
                    cluster.open(node).unwrap();
                }
                None => {
                    let power_cut = cluster.random.chance(500);
                    cluster.crash(node, power_cut);
                    down.push(node);
                }
            }
        }
        if cluster.random.chance(partitions) {
            match cluster.cut.is_empty() {
                true if cluster.random.chance(500) => cluster.isolate(node),
                true => {
                    let other = 1 + cluster.random.below(count);
                    cluster.cut.insert((node, other));
                }
                false => cluster.heal(),
            }
        }
        if cluster.random.chance(transfers) {
            let to = ReplicaId(1 + cluster.random.below(count));
            cluster.step(node, Event::Transfer { to });
        }
        if !down.contains(&node) {
            let value = cluster.token.to_le_bytes();
            match cluster.random.below(6) {
                0 => {
                    cluster.read(node);
                }
                1 => {
                    cluster.propose(node, &[&value, b"more", &filler]);
                }
                _ => {
                    cluster.propose(node, &[&value]);
                }
            }
        }
        match cluster.random.below(3) {
            0 => cluster.round(),
            1 => cluster.deliver(),
            _ => cluster.turn_disks(),
        }
    }
    cluster.heal();
    cluster.loss = 0;
    cluster.duplication = 0;
    cluster.disk_speed = 1000;
    cluster.slow = 0;
    for id in down {
        cluster.open(id).unwrap();
    }
    for node in cluster.nodes.values() {
        assert!(node.stopped.is_none(), "{:?}", node.stopped);
        assert!(node.refused_messages.is_empty(), "{:?}", node.refused_messages);
    }
    cluster.settle();
    (cluster.acknowledged.len(), cluster.reads_done)
}
