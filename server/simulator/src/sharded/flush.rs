//! Moves a key that has just been flushed and written again.
//!
//! The flushed head is deleted in the background, often while the move runs. This is the last phase
//! of a run, because a flush also deletes the keys of the other workloads.

use easy_ext::ext;
use strandline_replication::cluster::{MapChange, SlotSet};
use strandline_simulation::world::violation::{CheckResult, ensure};

use super::checks::ShardChecks;
use super::clients::RegisterReads;
use super::moves::SlotMoves;
use super::replicas::{Origin, ShardReplicas};
use super::spreading::SpreadOperator;
use super::{GROUPS, ShardedRun, World, owner_in, slot_in, unreadable};
use crate::redis::commands::Space;

const KEY: &str = "flushed";

#[ext(Flushes)]
pub(super) impl World {
    fn flush_and_move(&mut self) -> CheckResult {
        let slot = slot_in(self.newest_map(), KEY);
        let from = owner_in(self.newest_map(), slot);
        let (leader, _) = self.leader_of(from).expect("the cluster is at rest");

        let lines = [format!("set {KEY} 1"), "flushall".into(), format!("set {KEY} 2")];
        let entries = lines.iter().map(|line| Space::PLAIN.line(0, line)).collect();
        self.propose_for(Origin::Flush, leader, entries)?;

        // A leader can be replaced even without faults, and the outcome is then unknown.
        let deadline = self.queue.now().after(super::clients::TIMEOUT);
        self.run_while(|world| !world.state.has_flushed && world.queue.now() < deadline)?;
        if !self.state.has_flushed {
            return Ok(());
        }

        let to = GROUPS.into_iter().find(|group| *group != from).expect("there are several");
        self.change_map(&MapChange::StartMove { slots: SlotSet::range(slot..=slot), from, to });
        self.settle(World::unsettled)?;

        for (place, process) in self.processes_of(owner_in(self.newest_map(), slot)) {
            let value = process.read_number(&format!("get {KEY}"));
            let value = value.map_err(|error| unreadable(place, error))?;
            ensure!(value == 2, Durability, "{place} has lost a write that followed a flush");
        }
        Ok(())
    }

    fn answer_flush(&mut self, reply: Option<&[u8]>) {
        self.state.has_flushed = reply == Some(b"+OK\r\n+OK\r\n+OK\r\n");
    }
}
