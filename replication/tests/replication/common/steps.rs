//! The steps of which most scenarios consist.

use strandline_replication::{Event, MembershipChange, Options, RecoveryStatus, ReplicaId, Status};

use super::{Cluster, options, voters};

impl Cluster {
    /// Opens these voters, each with the options that `adjust` leaves.
    pub fn of(ids: &[u64], seed: u64, adjust: impl Fn(&mut Options)) -> Self {
        let mut cluster = Self::empty(seed);
        for id in ids {
            let mut options = options(*id, &voters(ids), seed);
            adjust(&mut options);
            cluster.add(options);
        }
        cluster
    }

    pub fn status(&self, id: u64) -> Status {
        self.replica(id).status()
    }

    /// Delivers the queued messages and completes writes, without a tick.
    pub fn exchange(&mut self) {
        self.deliver();
        self.turn_disks();
    }

    /// Proposes a number and `more` in each of `count` rounds.
    pub fn write_rounds(&mut self, leader: u64, count: u32, more: &[&[u8]]) {
        for at in 0..count {
            self.propose(leader, &[&[&at.to_le_bytes()[..]], more].concat());
            self.round();
        }
    }

    /// Proposes commands, and waits until they are acknowledged.
    pub fn commit(&mut self, leader: u64, commands: &[&[u8]]) {
        let token = self.propose(leader, commands);
        self.await_acknowledgement(token);
    }

    /// Proposes a membership change, and waits until it is acknowledged.
    pub fn commit_change(&mut self, changes: Vec<MembershipChange>) {
        let token = self.change(changes);
        self.await_acknowledgement(token);
    }

    pub fn await_acknowledgement(&mut self, token: u64) {
        self.until("the acknowledgement", |cluster| cluster.acknowledged.contains(&token));
    }

    pub fn await_leader(&mut self, id: u64) {
        self.until(&format!("{id} leads"), |cluster| cluster.leader() == Some(id));
    }

    /// Waits for another leader than `old`, and returns it.
    pub fn await_successor(&mut self, old: u64) -> u64 {
        self.until("another leader", |cluster| cluster.leader().is_some_and(|id| id != old));
        self.leader().unwrap()
    }

    /// Transfers leadership, and waits until that has happened.
    pub fn transfer(&mut self, from: u64, to: u64) {
        self.step(from, Event::Transfer { to: ReplicaId(to) });
        self.await_leader(to);
    }

    /// Waits until a replica knows that it has lost no entries.
    pub fn await_recovery(&mut self, id: u64) {
        self.until("the end of recovery", |cluster| {
            cluster.replica(id).hard_state().recovery_status == RecoveryStatus::Normal
        });
    }

    pub fn await_valid_log(&mut self, id: u64) {
        self.until("a log without corruption", |cluster| !cluster.status(id).is_log_corrupt);
    }

    /// Cuts the power of these nodes.
    pub fn cut_power(&mut self, ids: impl IntoIterator<Item = u64>) {
        ids.into_iter().for_each(|id| self.crash(id, true));
    }

    /// Waits for a leader, and then until all running replicas have the same state.
    pub fn settle(&mut self) {
        self.elect();
        self.converge();
    }
}
