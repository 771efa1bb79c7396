//! The end of a run: the cluster settles, loses power, settles again, and its replicas are
//! compared.

use std::collections::{BTreeMap, BTreeSet};

use easy_ext::ext;
use strandline_engine::{Index, KeyspaceId, Range, Read};
use strandline_replication::{Participation, RecoveryStatus, ReplicaId, Status};
use strandline_simulation::driver::SETTLES_WITHIN;
use strandline_simulation::driver::node::{Node, host};
use strandline_simulation::world::time::{MILLISECOND, SECOND};
use strandline_simulation::world::violation::{CheckResult, Checker, Violation, ensure};

use crate::redis::bank::BankWorkload;
use crate::simulation::checkers::{durability, linearizability, staleness};
use crate::simulation::control::Controllers;
use crate::simulation::faults::membership::MembershipFaults;
use crate::simulation::faults::modes::ModeFaults;
use crate::simulation::faults::nemesis::Nemesis;
use crate::simulation::faults::node_loss::NodeLoss;
use crate::simulation::replicas::ReplicaChecks;
use crate::simulation::workload::expiry::ExpiryWorkload;
use crate::simulation::{Event, OneGroup, Simulation};

#[ext(Settling)]
pub(crate) impl Simulation {
    /// The periodic check that compares replicas with the oracle and advances the phase of the run.
    fn check_progress(&mut self) -> CheckResult {
        self.queue.after(100 * MILLISECOND, Event::CheckProgress);
        self.list_new_nodes()?;
        self.update_plan()?;
        if self.has_faults {
            self.mark_recovered_disks();
            return self.check_random_replica();
        }

        if self.state.settlings == 0 {
            self.lower_min_in_sync()?;
        }
        if !self.is_settled() {
            ensure!(self.queue.now() < self.state.deadline, Liveness, "{}", self.describe());
            return self.intervene_as_operator();
        }

        self.compare_all()?;
        self.state.settlings += 1;
        if self.state.settlings == 1 {
            self.trace(|| "settled; cutting power to all nodes".to_owned());
            self.blackout();
            for client in 0..self.state.clients.len() {
                self.state.clients[client].has_finished = false;
                self.queue.after(MILLISECOND, Event::ClientActs { client });
            }
            self.state.deadline = self.queue.now().after(SETTLES_WITHIN);
        }
        Ok(())
    }

    fn check_random_replica(&mut self) -> CheckResult {
        let running = self.running();
        if running.is_empty() || !self.random.chance(200) {
            return Ok(());
        }
        let id = self.pick(&running);
        self.compare(id)?;
        self.check_proposals_finished(id)?;
        self.audit(id)
    }

    /// Acts as the operator when the cluster has not settled after 20 seconds.
    ///
    /// A replica cannot repair a part of its log that no other node has. If another replica is also
    /// recovering its tail, no leader can be elected. The operator then gives the corrupt replica
    /// an empty disk, as the manual advises. This does not increase the number of corrupt disks.
    ///
    /// The operator also removes lost machines, empties the disk of a wanted node whose replica is
    /// fenced, and recovers a cluster that has lost a majority.
    fn intervene_as_operator(&mut self) -> CheckResult {
        let gone = self.state.wanted.iter().copied().find(|id| self.nodes[id].is_gone);
        if let Some(gone) = gone
            && self.leader().is_some()
        {
            self.state.wanted.remove(&gone);
        }
        // Each intervention is given time to take effect.
        let left = self.state.deadline.since(self.queue.now());
        if left > 40 * SECOND || left % (8 * SECOND) >= 100 * MILLISECOND {
            return Ok(());
        }
        let is_leaderless = self.leader().is_none();
        let is_useless = |node: &&Node<OneGroup>| {
            node.status().is_some_and(|status| {
                let is_corrupt = status.is_log_corrupt || status.state_corruption.is_some();
                is_corrupt && node.health.is_corrupt && is_leaderless
                    || status.participation == Participation::Fenced
                        && self.state.wanted.contains(&node.id)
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
        self.leader_status().zip(self.plan()).is_some_and(|(leader, plan)| {
            let voters = leader.membership.voters();
            let is_voter = |id: &ReplicaId| {
                let replica = self.nodes[id].replica();
                replica.is_some_and(|replica| voters.contains(&replica.hard_state().id))
            };
            plan.leaving.is_empty()
                && voters.len() == self.state.wanted.len()
                && self.state.wanted.iter().all(is_voter)
        })
    }

    /// Returns whether the executor of a node has a request that is not answered yet.
    fn is_executing(&self, id: ReplicaId) -> bool {
        let execution = self.process(id).and_then(|process| process.group.execution());
        execution.is_some_and(|execution| execution.has_unfinished())
    }

    /// Returns true once every client has completed a write, every member has applied everything,
    /// and no executor has a request left.
    fn is_settled(&self) -> bool {
        let members = self.present_members();
        let has_caught_up = |id: &ReplicaId| {
            let applied = self.process(*id).map_or(Index(0), |process| process.engine().applied());
            applied >= self.state.oracle.last() && !self.nodes[id].has_corrupt_state()
        };
        let mut statuses = members.iter().filter_map(|id| self.nodes[id].status());

        self.state.clients.iter().all(|client| client.has_finished)
            && members.iter().all(|id| has_caught_up(id) && !self.is_executing(*id))
            && self.follows_plan()
            && (self.state.settlings == 0 || statuses.all(|status| is_at_rest(&status)))
            && !self.has_unrepaired_state()
            && !self.has_expired_keys()
    }

    /// Describes a cluster that has not settled.
    fn describe(&self) -> String {
        let waiting = self.state.clients.iter().filter(|client| !client.has_finished).count();
        let mut text = format!(
            "the cluster did not settle: {waiting} of {} clients still wait; the last command is \
             at index {}",
            self.state.clients.len(),
            self.state.oracle.last()
        );
        for (id, node) in &self.nodes {
            let Some(status) = node.status() else {
                text += &format!("; {id} is down");
                continue;
            };
            let Status { role, term, committed, applied, durable, last, .. } = status;
            let corrupt = if status.is_log_corrupt { ", log corrupt" } else { "" };
            text += &format!(
                "; {id} is {role:?} in term {term}, committed {committed}, applied {applied}, \
                 durable {durable}, last {last}, {:?}{corrupt}",
                status.recovery_status
            );
        }

        for peer in self.leader_status().map(|status| status.peers).unwrap_or_default() {
            let sending = peer.sending.map(|transfer| (transfer.bytes, transfer.bytes_total));
            text += &format!(
                "; the leader sees {} as {:?} at {}, sending {sending:?}",
                peer.id, peer.state, peer.matched
            );
        }
        format!("{text}; the operator wants {:?}; the plan is {:?}", self.state.wanted, self.plan())
    }

    /// Reads the state of corrupt disks and returns true if one of them still needs to be replaced.
    fn has_unrepaired_state(&self) -> bool {
        self.nodes.values().filter(|node| node.health.is_corrupt).any(|node| {
            let is_unreadable = node.replica().is_some_and(|replica| {
                // The digest covers only the keyspaces that have names.
                let view = replica.engine().view();
                view.digest().is_err()
                    || view.range(KeyspaceId::FRAGMENTS, Range::all()).any(|row| row.is_err())
            });
            is_unreadable && node.has_corrupt_state()
        })
    }

    /// Returns the leader's membership without lost machines. Removed nodes need not catch up.
    fn present_members(&self) -> BTreeSet<ReplicaId> {
        let members = match self.leader_status() {
            Some(status) => {
                status.membership.members.iter().map(|member| host(member.id)).collect()
            }
            None => self.ids(),
        };
        members.into_iter().filter(|id| !self.nodes[id].is_gone).collect()
    }

    /// Checks that all replicas have the same state and that it holds every acknowledged write.
    fn compare_all(&mut self) -> CheckResult {
        durability::check_oracle(&self.state.history, &self.state.oracle)?;
        let members = self.present_members();
        let mut digests: BTreeMap<Index, (ReplicaId, u64)> = BTreeMap::new();
        for id in self.running() {
            if self.swarm.is_witness(id) {
                continue;
            }
            self.compare(id)?;
            self.check_proposals_finished(id)?;

            let unreadable = |error| {
                let reason = format!("replica {id} cannot read its state: {error}");
                Violation::new(Checker::Durability, reason)
            };
            let mut pairs = BTreeMap::new();
            let index = self.visit(id, |key, value| drop(pairs.insert(key, value.to_vec())));
            let index = index.map_err(unreadable)?;
            if members.contains(&id) {
                durability::check_state(&self.state.history, id, &pairs)?;
            }

            let Some(process) = self.process(id) else { continue };
            let view = process.engine().view();
            let fragment = view.range(KeyspaceId::FRAGMENTS, Range::all()).next();
            let is_last = self.leader_status().is_some_and(|leader| {
                (leader.last, leader.last_term) == (view.index(), leader.term)
            });
            let is_left = fragment.transpose().map_err(unreadable)?.is_some() && is_last;
            ensure!(
                !is_left || self.is_logging_fragments(),
                Agreement,
                "replica {id} keeps the fragments of an entry that was given up"
            );

            let digest = process.engine().digest().map_err(unreadable)?;
            let (first, other) = *digests.entry(index).or_insert((id, digest));
            ensure!(
                other == digest,
                Agreement,
                "replicas {first} and {id} differ at index {index}"
            );
        }
        Ok(())
    }

    fn is_logging_fragments(&self) -> bool {
        let mut processes = self.running().into_iter().filter_map(|id| self.process(id));
        processes.any(|process| process.group.is_logging_fragments())
    }

    /// Checks that a replica that has applied the leader's whole log has no unfinished proposals.
    /// Applying its own log is not enough, because truncated entries can return from other nodes.
    ///
    /// The leader's log must end with an entry of its own term. A new leader with a full disk may
    /// be unable to append one. Until such an entry is committed, an earlier leader can be elected
    /// again and commit its proposals, so their outcome is still open.
    fn check_proposals_finished(&self, id: ReplicaId) -> CheckResult {
        let process = self.process(id).filter(|process| !process.needs_flush);
        let Some((process, leader)) = process.zip(self.leader_status()) else { return Ok(()) };
        let group = &process.group;
        let status = group.replica().status();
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
    fn check_history(&mut self) -> CheckResult {
        durability::check_oracle(&self.state.history, &self.state.oracle)?;
        linearizability::check(&self.state.history, &mut self.stats)?;
        staleness::check(&self.state.stale, &self.state.oracle)?;
        self.stats.executed = self.state.oracle.executions().count() as u64;
        Ok(())
    }
}

/// Returns true if a replica is not recovering, and its log is durable and applied.
fn is_at_rest(status: &Status) -> bool {
    [status.durable, status.committed, status.applied] == [status.last; 3]
        && status.recovery_status == RecoveryStatus::Normal
}
