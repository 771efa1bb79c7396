//! A randomized test of timeline histories.
//!
//! Nodes write, follow, are promoted, lose power, lose their disks and are restored from old
//! copies. After every step, a log that the histories call a prefix of another must really be one,
//! and diverged logs must be equal up to the reported index. The test moves the entries itself, by
//! the rules of the replication stream.

use std::sync::Arc;

use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::{Random, Survival};
use strandline_engine::{Durability, Engine, Index, KeyspaceId};
use strandline_wal::Lsn;

use super::state::ReplicationState;
use super::timeline::{Relation, Timeline};
use crate::config::Target;
use crate::fixture;

const NODES: usize = 3;
const STEPS: usize = 60;

/// A running node.
struct Node {
    disk: Arc<SimulatedDisk>,
    db: Engine,
    replication: ReplicationState,
}

impl Node {
    fn open(disk: Arc<SimulatedDisk>) -> Self {
        let process = disk.mount();
        let replication = ReplicationState::new(fixture::state_file(process.clone()).unwrap());
        let db = fixture::engine(process).unwrap();
        replication.begin(Index(db.log().last().0), "", "", "").unwrap();
        Self { disk, db, replication }
    }

    fn last(&self) -> Index {
        Index(self.db.log().last().0)
    }

    fn settle(&self) {
        self.db.wait(self.last()).unwrap();
    }

    fn write(&self, number: u64, is_waited_for: bool) {
        let batch = fixture::put(KeyspaceId::DEFAULT, &number.to_le_bytes(), b"value");
        let index = self.db.append(&[batch.as_entry()], Durability::Disk).unwrap();
        if is_waited_for {
            self.db.wait(index).unwrap();
        }
    }

    /// Returns all durable entries.
    fn entries(&self) -> Vec<Vec<u8>> {
        let mut reader = self.db.log().reader(Lsn(1));
        let mut entries = Vec::new();
        while let Some(records) = reader.next_records().unwrap() {
            entries.extend(records.iter().map(|record| record.unwrap().1.payload.to_vec()));
        }
        entries
    }

    fn relation(&self, other: &Node) -> Relation {
        let last = self.db.durable();
        let end = other.db.durable();
        self.replication.history().relation(last, &other.replication.history().until(end), end)
    }

    /// Receives up to `count` entries from `primary`, as the stream would deliver them.
    fn take_from(&self, primary: &Node, count: usize, is_waited_for: bool) {
        let entries = primary.entries();
        let history = primary.replication.history();
        let start = usize::try_from(self.last().0).unwrap();
        for (at, payload) in entries.iter().enumerate().skip(start).take(count) {
            let index = Index(u64::try_from(at).unwrap() + 1);
            if let Some(timeline) = history.at(index).filter(|one| one.first == index) {
                self.replication.begin_timeline(timeline).unwrap();
            }
            self.db.append(&[payload], Durability::Disk).unwrap();
        }
        if is_waited_for {
            self.settle();
        }
    }
}

fn check(nodes: &[Node], context: &str) -> (usize, usize) {
    let mut prefixes = 0;
    let mut diverged = 0;
    let entries: Vec<_> = nodes.iter().map(Node::entries).collect();
    for (own, node) in nodes.iter().enumerate() {
        for (other, _) in nodes.iter().enumerate().filter(|(other, _)| *other != own) {
            let mine = &entries[own];
            let theirs = &entries[other];
            match node.relation(&nodes[other]) {
                Relation::Prefix => {
                    prefixes += usize::from(!mine.is_empty());
                    assert!(
                        theirs.starts_with(mine),
                        "{context}: {own} is not a prefix of {other}"
                    );
                }
                Relation::Diverged { common } => {
                    diverged += 1;
                    let common = usize::try_from(common.0).unwrap();
                    assert!(common <= mine.len() && common <= theirs.len(), "{context}");
                    assert_eq!(mine[..common], theirs[..common], "{context}: {own} and {other}");
                }
            }
        }
    }
    (prefixes, diverged)
}

fn run(seed: u64) -> (usize, usize) {
    let mut random = Random::new(seed);
    let mut nodes: Vec<Node> =
        (0..NODES).map(|_| Node::open(SimulatedDisk::new(random.next_u64()))).collect();
    let mut copies: Vec<(usize, Arc<SimulatedDisk>)> = Vec::new();
    let mut written = 0;
    let mut seen = (0, 0);
    for step in 0..STEPS {
        let at = random.index(NODES);
        let other = (at + 1 + random.index(NODES - 1)) % NODES;
        let port = u16::try_from(other).unwrap() + 1;
        let waits = random.chance(700);
        let action = random.below(100);
        let node = &nodes[at];
        match (action, node.replication.follows()) {
            // A client writes to a primary.
            (0..30, None) => {
                written += 1;
                node.write(seed << 32 | written, waits);
            }
            // A replica receives entries.
            (0..65, Some(target)) => {
                node.settle();
                let primary = &nodes[usize::from(target.port) - 1];
                if node.relation(primary) == Relation::Prefix {
                    node.take_from(primary, random.index(5), waits);
                }
            }
            // A primary becomes a replica, if it need not discard anything.
            (30..65, None) => {
                node.settle();
                if node.relation(&nodes[other]) == Relation::Prefix {
                    let target = Target { host: "node".into(), port };
                    node.replication.follow(target, "", None).unwrap();
                }
            }
            (65..75, Some(_)) => {
                let last = || {
                    node.settle();
                    Ok(node.last())
                };
                node.replication.lead(last).unwrap();
            }
            (65..75, None) => copies.push((at, node.disk.fork(random.next_u64()))),
            // A power failure, a lost disk, or a restore from an old copy.
            (75..94, _) => {
                let disk = node.disk.clone();
                disk.set_survival(Survival::draw(&mut random));
                disk.power_cut();
                nodes[at] = Node::open(disk);
            }
            (94..96, _) => nodes[at] = Node::open(SimulatedDisk::new(random.next_u64())),
            _ => {
                if let Some((_, copy)) = copies.get(random.index(copies.len().max(1))) {
                    let disk = copy.fork(random.next_u64());
                    disk.power_cut();
                    nodes[at] = Node::open(disk);
                }
            }
        }
        let (prefixes, diverged) = check(&nodes, &format!("seed {seed}, step {step}"));
        seen = (seen.0 + prefixes, seen.1 + diverged);
    }
    seen
}

#[test]
fn histories_describe_the_logs_correctly() {
    let number = |name: &str, default| {
        std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
    };
    let from = number("STRANDLINE_SEED", 1);
    let mut prefixes = 0;
    let mut diverged = 0;
    for seed in from..from + number("STRANDLINE_SEEDS", 60) {
        let seen = run(seed);
        prefixes += seen.0;
        diverged += seen.1;
    }
    assert!(
        prefixes > 0 && diverged > 0,
        "{prefixes} prefixes, {diverged} diverged: the test covered too little"
    );
}

/// Checks that the test detects a primary that reuses its timeline after a restore.
#[test]
fn a_reused_timeline_is_detected() {
    let disk = SimulatedDisk::new(5);
    let primary = Node::open(disk.clone());
    primary.write(1, true);
    let copy = disk.fork(6);
    let replica = Node::open(SimulatedDisk::new(7));
    primary.write(2, true);
    replica.take_from(&primary, 9, true);
    let restored = Node::open(copy);
    // Simulate the bug: continue the old timeline after opening.
    let before = primary.replication.history().newest().map(|one| one.id).unwrap();
    let again = Timeline { id: before, first: Index(1) };
    restored.replication.begin_timeline(again).unwrap();
    restored.write(3, true);
    let nodes = [replica, restored];
    let found = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| check(&nodes, "")));
    assert!(found.is_err(), "two entries of one timeline at one index");
}
