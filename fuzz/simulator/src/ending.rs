//! How a run ends: everything settles, loses power once more, settles again, and is compared.

use std::collections::{BTreeMap, BTreeSet};

use strandline_engine::Index;
use strandline_replication::{MembershipChange, RecoveryStatus, ReplicaId};

use crate::checkers::{durability, linearizability, staleness};
use crate::node::Node;
use crate::simulation::{Happening, Phase, Simulation};
use crate::time::{MILLISECOND, SECOND, Time};
use crate::violation::{Checker, Verdict, Violation};

impl Simulation {
    /// A look at how far everything is.
    pub(crate) fn looks(&mut self, settles_within: u64) -> Verdict {
        self.agenda.after(100 * MILLISECOND, Happening::Looks);
        match self.phase {
            Phase::Trouble => {
                self.forgive_corruption();
                let running = self.running();
                if !running.is_empty() && self.random.chance(200) {
                    let id = running[self.random.index(running.len())];
                    self.compare(id)?;
                }
                Ok(())
            }
            Phase::Settling { until } => {
                if !self.is_settled(until)? {
                    return self.help_the_wounded(until);
                }
                self.compare_all()?;
                self.tell(|| "settled; the power goes once more".to_owned());
                self.blackout();
                for client in &mut self.clients {
                    client.finished = 0;
                }
                for client in 0..self.clients.len() {
                    self.agenda.after(MILLISECOND, Happening::Acts { client });
                }
                let until = self.agenda.now().after(settles_within);
                self.phase = Phase::LastSettling { until };
                Ok(())
            }
            Phase::LastSettling { until } => {
                if !self.is_settled(until)? {
                    return self.help_the_wounded(until);
                }
                self.compare_all()?;
                self.phase = Phase::Over;
                Ok(())
            }
            Phase::Over => Ok(()),
        }
    }

    /// A replica that lacks a part of its log which nobody else has stays apart, and with another one in
    /// doubt of its tail nobody may lead. Whoever runs the cluster does what the manual says: puts an empty
    /// disk under it. It is corrupt already, so no more is corrupt then than before.
    ///
    /// Who is in doubt may have to hear all voters. If one of them is gone for good it is taken out, or begins anew with an
    /// empty disk where nobody leads.
    fn help_the_wounded(&mut self, until: Time) -> Verdict {
        if until.since(self.agenda.now()) > 40 * SECOND {
            return Ok(());
        }
        let mut statuses = self.nodes.values().filter_map(|node| Some(node.replica()?.status()));
        let is_recovering =
            statuses.find(|status| status.recovery_status != RecoveryStatus::Normal);
        let missed = is_recovering.and_then(|_| self.gone_member());
        if let Some(leader) = self.leader() {
            let Some(gone) = missed else { return Ok(()) };
            return self.ask_for_members(leader, vec![MembershipChange::Remove(gone)]);
        }
        let mut nodes = self.nodes.values().filter(|node| node.health.is_corrupt);
        let is_log_corrupt = |node: &&Node| {
            node.replica()
                .map(strandline_replication::Replica::status)
                .is_some_and(|status| status.is_log_corrupt || status.state_corruption.is_some())
        };
        if let Some(id) = nodes.find(is_log_corrupt).map(|node| node.id) {
            self.lose(id);
        } else if let Some(id) = missed.or_else(|| self.removed_in_vain()) {
            self.replaces(id);
        }
        Ok(())
    }

    /// Whether every client has written once more, and every replica has executed everything.
    fn is_settled(&self, until: Time) -> Verdict<bool> {
        let waiting = self.clients.iter().filter(|client| client.finished == 0).count();
        let last = self.truth.last();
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
        if waiting == 0 && behind.is_empty() && !self.meets_corruption() && is_quiet {
            return Ok(true);
        }
        if self.agenda.now() < until {
            return Ok(false);
        }
        let mut reason = format!(
            "all is repaired for long, and {waiting} of {} clients still wait; the last command is \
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
                        if status.is_log_corrupt { ", wounded" } else { "" }
                    )
                }
            };
        }
        let leader = self.leader().and_then(|id| self.nodes[&id].replica());
        for peer in leader.map(|replica| replica.status().peers).unwrap_or_default() {
            let (id, state, matched) = (peer.id, peer.state, peer.matched);
            let sending = peer.sending.map(|transfer| (transfer.bytes, transfer.bytes_total));
            reason +=
                &format!("; the leader has {id} as {state:?} at {matched}, sends {sending:?}");
        }
        Err(Violation::new(Checker::Liveness, reason))
    }

    /// Whether every member is sure of itself, and has all of its log on disk and committed.
    fn is_at_rest(&self, members: &BTreeSet<ReplicaId>) -> bool {
        let replicas = members.iter().filter_map(|id| self.nodes[id].replica());
        let mut statuses = replicas.map(strandline_replication::Replica::status);
        statuses.all(|status| {
            let is_written = status.last == status.durable && status.last == status.committed;
            is_written && status.recovery_status == RecoveryStatus::Normal
        })
    }

    /// Whether a disk was corrupt where nobody has read since: then that state is replaced first.
    fn meets_corruption(&self) -> bool {
        let corrupt = self.nodes.values().filter(|node| node.health.is_corrupt);
        corrupt.into_iter().any(|node| node.pairs().is_err() && self.has_corrupt_state(node.id))
    }

    /// The members as the leader has them, without those that are gone. Whoever has been taken away may stay behind for ever.
    fn present_members(&self) -> BTreeSet<ReplicaId> {
        let leader = self.leader().and_then(|id| self.nodes[&id].replica());
        let mut members: BTreeSet<ReplicaId> =
            match leader.map(|replica| replica.status().membership) {
                Some(membership) => membership.members.iter().map(|member| member.id).collect(),
                None => self.nodes.keys().copied().collect(),
            };
        members.retain(|id| !self.nodes[id].is_gone);
        members
    }

    /// Every replica has everything, the same everything, and all that was acknowledged.
    fn compare_all(&mut self) -> Verdict {
        durability::check_truth(&self.history, &self.truth)?;
        let members = self.present_members();
        let mut digests: BTreeMap<Index, (ReplicaId, u64)> = BTreeMap::new();
        for id in self.running() {
            if self.swarm.is_witness(id) {
                continue;
            }
            self.compare(id)?;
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

    /// The checks that need the whole history.
    pub(crate) fn check_history(&mut self) -> Verdict {
        durability::check_truth(&self.history, &self.truth)?;
        let checked = linearizability::check(&self.history)?;
        self.figures.operations_checked += checked.operations;
        self.figures.registers_checked += checked.registers;
        self.figures.inconclusive += checked.inconclusive;
        staleness::check(&self.stale, &self.truth)?;
        self.figures.executed = u64::try_from(self.truth.places().count()).unwrap_or(u64::MAX);
        Ok(())
    }
}
