//! A disk loses its last synced writes at the moment when the group depends on them.
//!
//! 1. A minority is cut off, so that every commit needs the victim's disk.
//! 2. The victim loses power, and the last writes to its log with it.
//! 3. The minority returns, and the nodes that have those entries are cut off instead.
//!
//! The victim and the minority are now a quorum, and must not elect a leader. The writes are lost
//! only after the log's watermark covers them, because an earlier loss cannot be detected.

use easy_ext::ext;
use strandline_disk::simulated::Fault;
use strandline_replication::ReplicaId;
use strandline_simulation::driver::DriverEvent;
use strandline_simulation::world::swarm::FaultClass::{LostWrites, Membership};
use strandline_simulation::world::time::{MILLISECOND, SECOND};

use crate::simulation::faults::nemesis::Nemesis;
use crate::simulation::faults::stale_leader::StaleLeaderScript;
use crate::simulation::{Event, Simulation};

#[ext(LostWriteFaults)]
pub(super) impl Simulation {
    /// Step 1.
    fn start_lost_writes(&mut self, victim: ReplicaId) {
        if !self.may_lose_writes(victim) {
            return;
        }

        let (lagging, _) = self.split_peers(victim);
        let cut = self.cut_off(&lagging);
        let duration = 20 * MILLISECOND + self.stream(LostWrites).below(400 * MILLISECOND);
        self.queue.after(duration, Event::FaultEnds(LostWrites, victim));
        self.queue.after(duration, DriverEvent::Heal(cut));
    }

    /// Steps 2 and 3.
    fn lose_writes(&mut self, victim: ReplicaId) {
        if !self.may_lose_writes(victim) {
            return;
        }
        let Some(replica) = self.nodes[&victim].replica() else { return };

        // Another fault may keep the watermark from being saved. This is then a plain power cut.
        let log = replica.engine().log();
        let is_detectable = log.prepare(true).is_ok() && log.is_watermark_current();
        self.crash(victim, Fault::PowerCut);
        if !is_detectable {
            return;
        }

        let count = 1 + self.stream(LostWrites).index(8);
        self.trace(|| format!("the disk of {victim} loses {count} synced writes"));
        self.node(victim).disk.lose_durable_writes(count);
        self.node(victim).health.corrupt();
        self.stats.corruptions += 1;

        let (_, intact) = self.split_peers(victim);
        let cut = self.cut_off(&intact);
        let duration = SECOND / 2 + self.stream(LostWrites).below(2 * SECOND);
        self.queue.after(duration, DriverEvent::Heal(cut));
    }

    fn may_lose_writes(&self, victim: ReplicaId) -> bool {
        // Runs with membership changes lose whole disks but have no other corruption.
        self.has_faults
            && !self.swarm.has(Membership)
            && !self.is_scenario_running()
            && self.may_corrupt(victim)
    }

    /// Divides the other nodes into the largest minority and the rest.
    fn split_peers(&self, victim: ReplicaId) -> (Vec<ReplicaId>, Vec<ReplicaId>) {
        let mut minority = self.ids();
        minority.retain(|id| *id != victim);
        let rest = minority.split_off(minority.len() / 2);
        (minority, rest)
    }
}
