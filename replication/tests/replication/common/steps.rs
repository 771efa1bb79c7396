//! The steps of which most scenarios consist.
//!
//! These extend the test harness `Cluster` of the parent module. A *round* ticks every node once
//! and advances the network and the disks. In `crash` and `reopen`, `true` cuts the power and
//! `false` kills only the process. Each method that waits runs rounds, and panics after 2,000.

use strandline_replication::{
    Body, Envelope, Event, MemberRole, MembershipChange, Message, Options, Outcome, ReplicaId,
    Status, Term,
};

use super::{Cluster, options, remove_files, voters};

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

    /// Two voters and the witness 3, each retaining about this many bytes of log.
    pub fn with_a_witness(seed: u64, retention_bytes_max: u64) -> Self {
        Self::of(&[1, 2, 3], seed, |options| {
            options.members[2].role = MemberRole::Witness;
            options.is_witness = options.id == ReplicaId(3);
            options.retention_bytes_max = retention_bytes_max;
        })
    }

    /// Waits for a leader, and returns it with the first of its followers.
    pub fn elect_with_follower(&mut self) -> (u64, u64) {
        (self.elect(), self.follower())
    }

    pub fn follower(&self) -> u64 {
        self.others(self.leader().unwrap())[0]
    }

    pub fn is_readable(&self, id: u64, read: u64) -> bool {
        let mut outcomes = self.nodes[&id].outcomes.iter();
        outcomes.any(|outcome| matches!(outcome, Outcome::Readable { token, .. } if *token == read))
    }

    /// Hands a replica a message that no peer has produced.
    pub fn forge(&mut self, from: u64, to: u64, term: Term, body: Body) {
        let message = Message { term, body };
        let envelope = Envelope {
            from: ReplicaId(from),
            to: ReplicaId(to),
            cluster: 1,
            message,
            history: Default::default(),
        };
        self.step(to, Event::Received(envelope));
    }

    /// Delivers one message and completes writes. The nodes tick only if no message is queued.
    pub fn advance(&mut self) {
        if self.queue.is_empty() {
            for id in self.others(self.paused) {
                self.step(id, Event::Tick);
            }
        }
        self.deliver_oldest();
        self.turn_disks();
    }

    /// Restarts a node without its log. It keeps its identity and its tables.
    pub fn lose_log(&mut self, id: u64) {
        self.crash(id, true);
        remove_files(self.disk(id), "/log/");
        self.open(id).unwrap();
    }

    /// Opens a node again after a fault has been injected into its disk.
    pub fn revive(&mut self, id: u64) {
        self.node(id).replica = None;
        self.disk(id).clear_faults();
        if self.disk(id).restart().is_none() {
            self.disk(id).power_cut();
        }
        self.open(id).unwrap();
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

    /// Makes `count` proposals, with a tick only after every twentieth.
    pub fn flood(&mut self, leader: u64, count: u32, value: &[u8]) {
        for at in 0..count {
            self.propose(leader, &[&at.to_le_bytes(), value]);
            self.exchange();
            if at % 20 == 0 {
                self.round();
            }
        }
    }

    /// Proposes a membership change on the leader and returns its token.
    pub fn change(&mut self, changes: Vec<MembershipChange>) -> u64 {
        self.token += 1;
        let token = self.token;
        self.proposed.insert(token, vec![Vec::new()]);
        self.step(self.leader().unwrap(), Event::ChangeMembership { token, changes });
        token
    }

    /// Proposes a membership change, and waits until the leader accepts proposals again.
    pub fn commit_change(&mut self, changes: Vec<MembershipChange>) {
        let token = self.change(changes);
        self.await_acknowledgement(token);
        self.until("the joint membership is left", |cluster| {
            cluster.leader().is_some_and(|id| !cluster.replica(id).is_changing())
        });
    }

    pub fn await_acknowledgement(&mut self, token: u64) {
        self.until("the acknowledgement", |cluster| cluster.acknowledged.contains(&token));
    }

    pub fn await_leader(&mut self, id: u64) {
        self.until(&format!("{id} leads"), |cluster| cluster.leader() == Some(id));
    }

    pub fn await_any_leader(&mut self) -> u64 {
        self.await_successor(0)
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

    pub fn await_valid_log(&mut self, id: u64) {
        self.until("a log without corruption", |cluster| !cluster.status(id).is_log_corrupt);
    }

    /// Cuts the power of these nodes.
    pub fn cut_power(&mut self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            self.crash(id, true);
        }
    }

    /// Waits for a leader, and then until all running replicas have the same state.
    pub fn settle(&mut self) {
        self.elect();
        self.converge();
    }
}
