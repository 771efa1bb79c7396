//! The leader's side of the commit rule `all`: whom it waits for, and how it changes the set.
//!
//! The *in-sync set* is stored in the cluster map. **Every member of the set holds every committed
//! entry.** The idea is that of PacificA (Lin et al., 2008) and of Kafka's in-sync replicas. These
//! rules keep the invariant, and `fuzz/models` checks them exhaustively:
//!
//! 1. A new leader commits nothing until the map records its term. Changes by earlier leaders are
//!    refused from then on. The same change adds the leader, unless it is a witness.
//! 2. To **remove** a member, the leader first has the map changed, and then stops waiting for it.
//! 3. To **add** a member, the leader first starts waiting for it, then lets it sync all committed
//!    entries, and has the map changed last. A leader knows which entries are committed only once
//!    it has committed one of its own term.
//! 4. The set has an *epoch*, a version number. A change applies only to the epoch that it names.
//!    Until the leader sees a later epoch, the change may still take effect, so the leader repeats
//!    the same change and waits for the members of both the old and the new set.
//! 5. After the rule has changed from `majority` to `all`, the set stays empty until every replica
//!    has confirmed that it has the new rule on disk. A replica without it could be elected and
//!    commit by majority.
//!
//! The leader calls `review` on each tick and for each new map. It proposes the returned change to
//! the map, and gives the result of `gate` to Raft, which then waits for those members.

use std::collections::BTreeSet;

use strandline_disk::canary;

use crate::cluster::{CommitRule, GroupPlan, InSyncChange};
use crate::{CommitGate, Index, ReplicaId, Term};

/// A leader's knowledge when it reviews the in-sync set.
#[derive(Clone, Debug)]
pub struct LeaderView {
    /// The leader.
    pub id: ReplicaId,
    /// Its term.
    pub term: Term,
    /// Its commit index, once an entry of its term is committed.
    pub committed: Option<Index>,
    /// The voters that hold data and have not failed, including the leader unless it is a witness.
    pub healthy: Vec<Candidate>,
    /// Whether every replica has confirmed in this term that it knows the commit rule.
    pub is_rule_confirmed: bool,
}

/// A replica that may be in the in-sync set.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// The replica.
    pub id: ReplicaId,
    /// The last entry that it has on disk.
    pub matched: Index,
    /// Whether it lags so little that waiting for it would not hold up writes for long.
    pub is_caught_up: bool,
}

/// Maintains the in-sync set for one leader in one term. Servers use it through
/// [`GroupMember`](crate::group::GroupMember); it is public for the model check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct InSyncTracker {
    /// The replicas that are waited for, but are not in the set yet.
    joining: BTreeSet<ReplicaId>,
    /// The change whose outcome is unknown.
    undecided: Option<InSyncChange>,
}

impl InSyncTracker {
    /// Returns the change that the map needs, if any. Call [`gate`](Self::gate) afterwards, before
    /// anything else is committed.
    pub fn review(&mut self, plan: &GroupPlan, view: &LeaderView) -> Option<&InSyncChange> {
        // Either no set is needed, or the map has recorded a later leader and this one is deposed.
        if plan.commit == CommitRule::Majority || plan.in_sync_term > view.term {
            *self = Self::default();
            return None;
        }
        let joins = |member: &&Candidate| member.is_caught_up || self.joining.contains(&member.id);
        let joining = view.healthy.iter().filter(joins).map(|member| member.id);
        self.joining = joining.filter(|id| !plan.in_sync.contains(id)).collect();

        // Once the epoch has changed, the change has either been applied or never will be (rule 4).
        self.undecided.take_if(|change| change.epoch != plan.in_sync_epoch);
        if self.undecided.is_none() {
            let members = self.next_set(plan, view);
            if members != plan.in_sync || plan.in_sync_term != view.term {
                // Rule 3. A member that commits do not wait for could lack an entry by the time
                // that the map lists it.
                let mut added = members.difference(&plan.in_sync);
                assert!(
                    added.all(|id| *id == view.id || self.joining.contains(id)),
                    "the leader waits for a replica before it adds it to the in-sync set"
                );

                let epoch = plan.in_sync_epoch;
                let term = view.term;
                self.undecided = Some(InSyncChange { epoch, term, members });
            }
        }
        self.undecided.as_ref()
    }

    /// The members that must hold an entry before it is committed, or `None` if a majority is
    /// enough.
    pub fn gate(&self, plan: &GroupPlan) -> Option<CommitGate> {
        if plan.commit == CommitRule::Majority {
            return None;
        }
        let mut gate = CommitGate { term: plan.in_sync_term, members: plan.in_sync.clone() };
        if !canary!("group/undecided-member-not-awaited") {
            gate.members.extend(&self.joining);
            gate.members.extend(self.undecided.iter().flat_map(|change| &change.members));
        }
        if let Some(change) = &self.undecided {
            if canary!("group/removed-before-decision") {
                gate.members.retain(|id| change.members.contains(id));
            }
            if canary!("group/commit-before-term-recorded") && gate.term != change.term {
                return None;
            }
        }
        Some(gate)
    }

    /// Returns the members that the set can safely have now.
    fn next_set(&self, plan: &GroupPlan, view: &LeaderView) -> BTreeSet<ReplicaId> {
        // `commit_changed_in` is set from a switch to `all` until the map has a set that is not
        // empty (rule 5).
        let is_first_set = plan.commit_changed_in.is_some();
        if is_first_set && !view.is_rule_confirmed {
            return BTreeSet::new();
        }
        let is_synced = |member: &Candidate| {
            view.committed.is_some_and(|committed| member.matched >= committed)
                || canary!("group/added-before-synced")
        };
        let is_ready = |member: &Candidate| self.joining.contains(&member.id) && is_synced(member);
        // The first set waits until all joining members are ready. If it started with only some of
        // them, `min_in_sync` could refuse writes until the others are added.
        let mut joining = view.healthy.iter().filter(|member| self.joining.contains(&member.id));
        if is_first_set && !joining.all(is_ready) {
            return BTreeSet::new();
        }
        // Raft elects only a replica that has all committed entries on disk (rule 1).
        let is_new_leader = |id| id == view.id && plan.in_sync_term != view.term && !is_first_set;
        let belongs = |member: &&Candidate| {
            plan.in_sync.contains(&member.id) || is_new_leader(member.id) || is_ready(member)
        };
        view.healthy.iter().filter(belongs).map(|member| member.id).collect()
    }
}
