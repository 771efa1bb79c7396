//! One file of a node is replaced by an older copy of itself.
//!
//! 1. The simulator copies the disks of the running nodes.
//! 2. Later it kills a node, puts back one file that has changed since, and starts the node again.
//!    It may also put back the whole log, or delete a segment that the copy does not have.
//! 3. The node must refuse to open, or remember its term, its vote and its committed entries, or
//!    know that it does not. The checker of the cluster map watches its version and its promises.
//!
//! A node that refuses gets an empty disk. In a cluster of one, it gets its own files back.
//!
//! The evidence against an older copy is written a moment after the file itself. As for lost writes,
//! the fault waits until that has happened, because an earlier one cannot be detected.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use easy_ext::ext;
use strandline_disk::simulated::Fault;
use strandline_disk::{SimulatedDisk, replace_file};
use strandline_engine::Entry;
use strandline_replication::group::GroupId;
use strandline_replication::{
    CommitPoint, HardState, RecoveryStatus, ReplicaId, Status, Term, stored_commit_point,
};
use strandline_simulation::driver::node::DIR;
use strandline_simulation::world::swarm::FaultClass::{
    LostWrites, Membership, MisdirectedWrites, OutdatedFiles, Rot, StateRot,
};
use strandline_simulation::world::violation::{CheckResult, ensure};
use strandline_wal::{Lsn, Wal};

use crate::simulation::Simulation;
use crate::simulation::faults::nemesis::Nemesis;
use crate::simulation::faults::stale_leader::StaleLeaderScript;

/// The state of this fault on all nodes.
#[derive(Default)]
pub(crate) struct OlderCopies {
    /// A copy of each disk, with the status of its replica at that time.
    copies: BTreeMap<ReplicaId, (Arc<SimulatedDisk>, Status)>,
    /// The hard state and commit point that each restarting node had before the fault.
    saved: BTreeMap<ReplicaId, (HardState, Option<CommitPoint>)>,
}

/// The files that one fault changes, each with its older content, or `None` if it is deleted.
type Change = Vec<(PathBuf, Option<Vec<u8>>)>;

#[ext(OutdatedFileFaults)]
pub(crate) impl Simulation {
    /// Whether the group has one replica throughout the run.
    fn is_cluster_of_one(&self) -> bool {
        self.swarm.shape.replicas == 1 && !self.swarm.has(Membership)
    }

    /// Step 2 if the victim's disk has been copied, and step 1 for the nodes that have no copy.
    fn put_back_older_file(&mut self, victim: ReplicaId) {
        if let Some(change) = self.choose_older_files(victim) {
            self.restart_with(victim, change);
        }

        for id in self.running() {
            let Some(status) = self.nodes[&id].status() else { continue };
            let copy = self.state.older_copies.copies.get(&id);
            if copy.is_none_or(|(_, then)| then.directory != status.directory) {
                let disk = self.nodes[&id].disk.fork(0);
                self.state.older_copies.copies.insert(id, (disk, status));
            }
        }
    }

    fn may_get_older_file(&self, victim: ReplicaId) -> bool {
        // Other faults of the same disk can destroy the evidence.
        let node = &self.nodes[&victim];
        let damaging = [Rot, StateRot, MisdirectedWrites, LostWrites];
        let is_damaged = node.health.is_corrupt && damaging.iter().any(|one| self.swarm.has(*one));

        // Runs with membership changes lose whole disks but have no other corruption.
        let is_tolerated = !self.swarm.has(Membership) && self.may_corrupt(victim);
        (is_tolerated || self.is_cluster_of_one())
            && !is_damaged
            && !node.has_seen_disk_errors()
            && !self.is_scenario_running()
    }

    /// Chooses a kind of file, and then one of that kind, so that no kind crowds out the others.
    fn choose_older_files(&mut self, victim: ReplicaId) -> Option<Change> {
        let node = &self.nodes[&victim];
        let status = node.status()?;
        let (copy, then) = self.state.older_copies.copies.get(&victim)?;
        if then.directory != status.directory || !self.may_get_older_file(victim) {
            return None;
        }

        let log = node.replica()?.engine().log();
        let is_log_watched = log.prepare(true).is_ok() && log.is_watermark_current();
        let log_dir = GroupId::FIRST.log_dir(Path::new(DIR));
        let changed = changed_files(copy, &node.disk);
        let mut kinds = BTreeMap::<String, Vec<Change>>::new();
        for (path, old) in &changed {
            let is_of_log = path.starts_with(&log_dir);
            let exists = node.disk.visible_content(path).is_some();
            if exists && if is_of_log { is_log_watched } else { old.is_some() } {
                let kind = path.to_string_lossy().replace(|c: char| c.is_ascii_hexdigit(), "");
                kinds.entry(kind).or_default().push(vec![(path.clone(), old.clone())]);
            }
        }

        // Two more kinds take the watermark back too, so that the log is the only evidence against
        // the hard state, and the commit point against the log.
        let with_prefix = |prefix: &Path| {
            let has_prefix =
                |path: &Path| path.to_string_lossy().starts_with(&*prefix.to_string_lossy());
            vec![changed.iter().filter(|(path, _)| has_prefix(path)).cloned().collect()]
        };

        // An entry that is still being written is no evidence, because the kill can lose it.
        if then.term < durable_term(log, &status) && !status.is_log_corrupt {
            let hard_state = GroupId::FIRST.dir(Path::new(DIR)).join("hard-state");
            kinds.insert("the hard state".into(), with_prefix(&hard_state));
        }
        let point = commit_point(&node.disk);
        if point.is_some_and(|point| (then.last_term, then.last.0) < (point.term, point.index)) {
            kinds.insert("the log".into(), with_prefix(&log_dir));
        }
        if kinds.is_empty() || node.has_seen_disk_errors() {
            return None;
        }

        let random = self.stream(OutdatedFiles);
        let kind = random.index(kinds.len());
        let mut changes = kinds.into_values().nth(kind)?;
        Some(changes.swap_remove(random.index(changes.len())))
    }

    fn restart_with(&mut self, victim: ReplicaId, change: Change) {
        let node = &self.nodes[&victim];
        let Some(replica) = node.replica() else { return };
        node.disk.clear_faults();
        let saved = (replica.hard_state(), commit_point(&node.disk));
        self.state.older_copies.saved.insert(victim, saved);
        self.state.older_copies.copies.remove(&victim);
        self.stats.outdated_files += 1;
        self.crash(victim, Fault::Kill);

        let is_alone = self.is_cluster_of_one();
        let node = self.node(victim);
        if is_alone {
            node.spare_disk = Some(node.disk.fork(node.random.next_u64()));
        } else {
            node.health.corrupt();
        }

        let disk = node.disk.clone();
        for (path, old) in change {
            self.trace(|| format!("{} of {victim} is put back", path.display()));
            match old {
                Some(bytes) => replace_file(&*disk, &path, &bytes).expect("no fault is planned"),
                None => disk.lose(&path),
            }
        }
        self.start_after(victim, 0);
    }

    /// Step 3, for a node that has just opened.
    fn check_memory(&mut self, id: ReplicaId) -> CheckResult {
        let Some((before, point)) = self.state.older_copies.saved.remove(&id) else {
            return Ok(());
        };
        let Some(replica) = self.nodes[&id].replica() else { return Ok(()) };
        let now = replica.hard_state();
        // A new directory gets a new replica id, which has promised nothing.
        if now.directory != before.directory {
            return Ok(());
        }

        let has_vote = before.vote == ReplicaId(0) || now.vote == before.vote;
        let remembers = now.term > before.term
            || now.term == before.term && (has_vote || self.is_cluster_of_one());
        ensure!(remembers, Promises, "replica {id} has gone back from {before:?} to {now:?}");

        let last = replica.status().last.0;
        let is_complete = point.is_none_or(|point| point.index <= last);
        let knows = now.recovery_status != RecoveryStatus::Normal;
        ensure!(is_complete || knows, Durability, "replica {id} has silently lost {point:?}");
        Ok(())
    }
}

fn commit_point(disk: &SimulatedDisk) -> Option<CommitPoint> {
    stored_commit_point(disk, Path::new(DIR), GroupId::FIRST).ok()?
}

/// Returns the term of the last durable entry, or 0 if it is unknown.
fn durable_term(log: &Wal, status: &Status) -> Term {
    if status.durable == status.last {
        return status.last_term;
    }

    let Ok(Some(record)) = log.read(Lsn(status.durable.0)) else { return Term(0) };
    Entry::decode(status.durable, &record).map_or(Term(0), |entry| Term(entry.header.term))
}

/// Returns the files that differ between two disks, each with its content on the older one.
fn changed_files(older: &SimulatedDisk, newer: &SimulatedDisk) -> Change {
    let files = older.files().into_iter().chain(newer.files());
    let all: BTreeMap<_, _> =
        files.map(|file| (file.path.clone(), older.visible_content(&file.path))).collect();
    all.into_iter().filter(|(path, old)| *old != newer.visible_content(path)).collect()
}
