//! The end of a run: the cluster settles, loses power, settles again, and its replicas are
//! compared.

use std::collections::{BTreeMap, BTreeSet};

use strandline_engine::Index;
use strandline_replication::{Participation, RecoveryStatus, ReplicaId};

use crate::simulation::checkers::{durability, linearizability, staleness};
use crate::simulation::cluster::node::{Node, host};
use crate::simulation::{Event, Phase, Simulation};
use crate::world::time::{MILLISECOND, SECOND, Time};
use crate::world::violation::{CheckResult, Checker, Violation};

impl Simulation {
    /// The periodic check that compares replicas with the oracle and advances the phase of the run.
    pub(crate) fn check_progress(&mut self, settles_within: u64) -> CheckResult {
        self.queue.after(100 * MILLISECOND, Event::CheckProgress);
        self.list_new_nodes()?;
        self.update_plan()?;
        match self.phase {
            Phase::Faults => {
                self.mark_recovered_disks();
                let running = self.running();
                if !running.is_empty() && self.random.chance(200) {
                    let id = running[self.random.index(running.len())];
                    self.compare(id)?;
                    self.check_proposals_finished(id)?;
                    self.audit(id)?;
                }
                Ok(())
            }
            Phase::Settling { until } => {
                self.lower_min_in_sync()?;
                if !self.is_settled(until)? {
                    return self.intervene_as_operator(until);
                }
                self.compare_all()?;
                self.trace(|| "settled; cutting power to all nodes".to_owned());
                self.blackout();
                for client in &mut self.clients {
                    client.finished = 0;
                }
                for client in 0..self.clients.len() {
                    self.queue.after(MILLISECOND, Event::ClientActs { client });
                }
                let until = self.queue.now().after(settles_within);
                self.phase = Phase::LastSettling { until };
                Ok(())
            }
            Phase::LastSettling { until } => {
                if !self.is_settled(until)? {
                    return self.intervene_as_operator(until);
                }
                self.compare_all()?;
                self.phase = Phase::Over;
                Ok(())
            }
            Phase::Over => Ok(()),
        }
    }

    /// Acts as the operator when the cluster has not settled after 20 seconds.
    ///
    /// A replica cannot repair a part of its log that no other node has. If another replica is also
    /// recovering its tail, no leader can be elected. The operator then gives the corrupt replica
    /// an empty disk, as the manual advises. This does not increase the number of corrupt disks.
    ///
    /// The operator also removes lost machines, empties the disk of a wanted node whose replica is
    /// fenced, and recovers a cluster that has lost a majority.
    fn intervene_as_operator(&mut self, until: Time) -> CheckResult {
        let gone = self.wanted.iter().copied().find(|id| self.nodes[id].is_gone);
        if let Some(gone) = gone.filter(|_| self.leader().is_some()) {
            self.wanted.remove(&gone);
        }
        // Each intervention is given time to take effect.
        let left = until.since(self.queue.now());
        if left > 40 * SECOND || left % (8 * SECOND) >= 100 * MILLISECOND {
            return Ok(());
        }
        let is_leaderless = self.leader().is_none();
        let is_useless = |node: &&Node| {
            node.replica().map(|replica| replica.status()).is_some_and(|status| {
                let is_corrupt = status.is_log_corrupt || status.state_corruption.is_some();
                is_corrupt && node.health.is_corrupt && is_leaderless
                    || status.participation == Participation::Fenced
                        && self.wanted.contains(&node.id)
            })
        };
        match self.nodes.values().find(is_useless).map(|node| node.id) {
            Some(id) => self.lose(id),
            None => self.recover_lost_majority()?,
        }
        Ok(())
    }

    /// Returns true if the voters are the wanted nodes, and the map knows that all others have
    /// left.
    fn follows_plan(&self) -> bool {
        let leader = self.leader().and_then(|id| self.nodes[&id].replica());
        leader.zip(self.plan()).is_some_and(|(leader, plan)| {
            let voters = leader.status().membership.voters();
            let is_voter = |id: &ReplicaId| {
                let replica = self.nodes[id].replica();
                replica.is_some_and(|replica| voters.contains(&replica.hard_state().id))
            };
            plan.leaving.is_empty()
                && voters.len() == self.wanted.len()
                && self.wanted.iter().all(is_voter)
        })
    }

    /// Returns whether the executor of a node has a request that is not answered yet.
    fn is_executing(&self, id: ReplicaId) -> bool {
        let execution = self.nodes[&id].group().and_then(|group| group.execution());
        execution.is_some_and(|execution| execution.has_unfinished())
    }

    /// Returns true once every client has completed a write, every member has applied everything,
    /// and no executor has a request left.
    fn is_settled(&self, until: Time) -> CheckResult<bool> {
        let waiting = self.clients.iter().filter(|client| client.finished == 0).count();
        let last = self.oracle.last();
        let members = self.present_members();
        let behind: Vec<(ReplicaId, Index)> = self
            .nodes
            .values()
            .filter(|node| members.contains(&node.id))
            .map(|node| (node.id, node.replica().map_or(Index(0), |r| r.db().applied())))
            .filter(|(id, applied)| *applied < last || self.has_corrupt_state(*id))
            .collect();
        let is_quiet =
            !matches!(self.phase, Phase::LastSettling { .. }) || self.is_at_rest(&members);
        let is_served = waiting == 0 && behind.is_empty() && self.follows_plan();
        let is_served = is_served && !members.iter().any(|id| self.is_executing(*id));
        if is_served && is_quiet && !self.has_unrepaired_state() && !self.has_expired_keys() {
            return Ok(true);
        }
        if self.queue.now() < until {
            return Ok(false);
        }
        let mut reason = format!(
            "the cluster did not settle: {waiting} of {} clients still wait; the last command is \
             at index {last}",
            self.clients.len()
        );
        for node in self.nodes.values() {
            reason += &match node.replica() {
                None => format!("; {} is down", node.id),
                Some(replica) => {
                    let status = replica.status();
                    format!(
                        "; {} is {:?} in term {}, committed {}, applied {}, durable {}, last {}, {:?}{}",
                        node.id,
                        status.role,
                        status.term,
                        status.committed,
                        status.applied,
                        status.durable,
                        status.last,
                        status.recovery_status,
                        if status.is_log_corrupt { ", log corrupt" } else { "" }
                    )
                }
            };
        }
        let leader = self.leader().and_then(|id| self.nodes[&id].replica());
        for peer in leader.map(|replica| replica.status().peers).unwrap_or_default() {
            let (id, state, matched) = (peer.id, peer.state, peer.matched);
            let sending = peer.sending.map(|transfer| (transfer.bytes, transfer.bytes_total));
            reason +=
                &format!("; the leader sees {id} as {state:?} at {matched}, sending {sending:?}");
        }
        reason += &format!("; the operator wants {:?}; the plan is {:?}", self.wanted, self.plan());
        Err(Violation::new(Checker::Liveness, reason))
    }

    /// Returns true if no member is recovering and every member's log is durable and applied.
    fn is_at_rest(&self, members: &BTreeSet<ReplicaId>) -> bool {
        let replicas = members.iter().filter_map(|id| self.nodes[id].replica());
        let mut statuses = replicas.map(strandline_replication::RaftReplica::status);
        statuses.all(|status| {
            let is_written = status.last == status.durable && status.last == status.committed;
            is_written
                && status.last == status.applied
                && status.recovery_status == RecoveryStatus::Normal
        })
    }

    /// Reads the state of corrupt disks and returns true if one of them still needs to be replaced.
    fn has_unrepaired_state(&self) -> bool {
        let corrupt = self.nodes.values().filter(|node| node.health.is_corrupt);
        let is_unreadable =
            |node: &Node| node.replica().is_some_and(|replica| replica.db().digest().is_err());
        corrupt.into_iter().any(|node| is_unreadable(node) && self.has_corrupt_state(node.id))
    }

    /// Returns the leader's membership without lost machines. Removed nodes need not catch up.
    fn present_members(&self) -> BTreeSet<ReplicaId> {
        let leader = self.leader().and_then(|id| self.nodes[&id].replica());
        let mut members: BTreeSet<ReplicaId> = match leader
            .map(|replica| replica.status().membership)
        {
            Some(membership) => membership.members.iter().map(|member| host(member.id)).collect(),
            None => self.nodes.keys().copied().collect(),
        };
        members.retain(|id| !self.nodes[id].is_gone);
        members
    }

    /// Checks that all replicas have the same state and that it holds every acknowledged write.
    fn compare_all(&mut self) -> CheckResult {
        durability::check_oracle(&self.history, &self.oracle)?;
        let members = self.present_members();
        let mut digests: BTreeMap<Index, (ReplicaId, u64)> = BTreeMap::new();
        for id in self.running() {
            if self.swarm.is_witness(id) {
                continue;
            }
            self.compare(id)?;
            self.check_proposals_finished(id)?;
            let node = &self.nodes[&id];
            let unreadable = |error| {
                let reason = format!("replica {id} cannot read its state: {error}");
                Violation::new(Checker::Durability, reason)
            };
            let (index, pairs) = node.pairs().map_err(unreadable)?;
            let who = format!("replica {id}");
            if members.contains(&id) {
                durability::check_state(&self.history, &who, &pairs)?;
            }
            let Some(replica) = node.replica() else { continue };
            let digest = replica.db().digest().map_err(unreadable)?;
            let (first, other) = *digests.entry(index).or_insert((id, digest));
            if other != digest {
                let reason = format!(
                    "at index {index} the digest of replica {id} is {digest:016x}, that of \
                     {first} {other:016x}"
                );
                return Err(Violation::new(Checker::Agreement, reason));
            }
        }
        Ok(())
    }

    /// Checks that a replica that has applied the leader's whole log has no unfinished proposals.
    /// Applying its own log is not enough, because truncated entries can return from other nodes.
    ///
    /// The leader's log must end with an entry of its own term. A new leader with a full disk may
    /// be unable to append one. Until such an entry is committed, an earlier leader can be elected
    /// again and commit its proposals, so their outcome is still open.
    fn check_proposals_finished(&self, id: ReplicaId) -> CheckResult {
        let node = &self.nodes[&id];
        let Some(group) = node.group().filter(|_| !node.needs_flush) else { return Ok(()) };
        let Some(leader) = self.leader().and_then(|id| self.nodes[&id].replica()) else {
            return Ok(());
        };
        let (status, leader) = (group.replica().status(), leader.status());
        let is_caught_up = (status.term, status.applied) == (leader.term, leader.last);
        // A request in the executor need not be in the log. If it is stuck, the run never settles.
        let is_waiting =
            group.has_logged_proposals() || group.has_pending_proposals() && !self.is_executing(id);
        if is_caught_up && leader.last_term == leader.term && is_waiting {
            let reason = format!(
                "replica {id} has applied the leader's log up to index {}, and a proposal still \
                 waits for its outcome",
                leader.last
            );
            return Err(Violation::new(Checker::Replies, reason));
        }
        Ok(())
    }

    /// Runs the checks that need the complete history.
    pub(crate) fn check_history(&mut self) -> CheckResult {
        durability::check_oracle(&self.history, &self.oracle)?;
        let checked = linearizability::check(&self.history)?;
        self.stats.operations_checked += checked.operations;
        self.stats.registers_checked += checked.registers;
        self.stats.inconclusive += checked.inconclusive;
        staleness::check(&self.stale, &self.oracle)?;
        self.stats.executed = u64::try_from(self.oracle.indexes().count()).unwrap_or(u64::MAX);
        Ok(())
    }
}
