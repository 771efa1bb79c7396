//! The in-sync set of the commit rule `all`: every member holds every committed entry.
//!
//! Under that rule, a leader commits an entry only once all members of the set have it. The set is
//! stored in the cluster map, with a version number called its *epoch*, and the leader requests
//! changes to it. `replication/src/group/mode/in_sync.rs` states the rules.
//!
//! The model runs the real [`InSyncTracker`] and the real changes of a [`GroupPlan`] on top of an
//! abstract Raft with three replicas and two terms. The cluster map is one register that each
//! replica learns at any later time. A requested change is applied at any later time or never, so
//! its outcome is unknown, also after its leader has crashed or been deposed. A deposed leader
//! keeps committing on old acknowledgements, and a leader may suspect any replica at any time.

use std::collections::BTreeSet;

use stateright::{Model, Property};
use strandline_replication::cluster::{CommitRule, GroupPlan, InSyncChange};
use strandline_replication::group::{Candidate, InSyncTracker, LeaderView};
use strandline_replication::{Index, ReplicaId, Term};

use crate::{check, check_violates};

const REPLICAS: [usize; 3] = [0, 1, 2];
/// The last replica is the witness, if there is one.
const WITNESS: usize = 2;
const INVARIANT: &str = "every member of the set holds every committed entry";

/// A rule that the model breaks on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    CommitsBeforeItsTermIsRecorded,
    StopsWaitingBeforeTheRemovalIsDecided,
    AddsBeforeTheFirstCommitOfItsTerm,
    GivesUpOnAnUnknownOutcome,
    DoesNotWaitForConfirmations,
}

#[derive(Clone, Copy, Debug)]
struct InSync {
    /// The group starts with this rule. `Majority` may later be changed to `All`.
    commit: CommitRule,
    has_witness: bool,
    /// The most changes of the map.
    epoch_max: u8,
    bug: Option<Bug>,
}

/// The fields of a [`GroupPlan`] that matter here. The epoch also serves as the map's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Plan {
    commit: CommitRule,
    in_sync: [bool; 3],
    /// The latest leader's term that the map has recorded.
    term: u8,
    epoch: u8,
    /// The map version that switched the rule to `All`, while that switch is pending.
    changed_in: Option<u8>,
}

/// The term of each entry, followed by zeros. Logs are compared as Raft's voters compare them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Log([u8; 3]);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Leader {
    tracker: InSyncTracker,
    matched: [u8; 3],
    /// It is 0 until an entry of this term is committed.
    committed: u8,
    /// Whether each replica has confirmed that it knows of the switch to `All`.
    confirmed: [bool; 3],
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Replica {
    term: u8,
    log: Log,
    /// Its copy of the map, which may be stale.
    plan: Plan,
    leader: Option<Leader>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    map: Plan,
    /// The changes that leaders have requested, and that the map may still apply.
    requests: BTreeSet<InSyncChange>,
    replicas: [Replica; 3],
    /// The longest log that any leader has committed.
    committed: Log,
    /// The replica that will lead the second term. Choosing it early saves many states.
    successor: Option<usize>,
}

/// The steps of Raft, and those of the set: `Review` lets a leader request a change, `Decide`
/// applies one to the map, and `Learn` gives a replica the current map. `ChangeRule` switches to
/// `All`, and `Confirm` tells the leader whether a replica knows of that.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Action {
    Elect { candidate: usize, voter: usize },
    Crash(usize),
    Write(usize),
    Replicate { leader: usize, to: usize },
    Commit(usize),
    Review { leader: usize, suspected: Option<usize> },
    Decide(InSyncChange),
    Learn(usize),
    ChangeRule,
    Confirm { leader: usize, by: usize },
}

fn id(replica: usize) -> ReplicaId {
    ReplicaId(u64::try_from(replica).unwrap() + 1)
}

fn small(number: u64) -> u8 {
    u8::try_from(number).unwrap()
}

impl Log {
    fn len(self) -> u8 {
        self.0.iter().map(|term| u8::from(*term != 0)).sum()
    }

    fn term(self, index: u8) -> u8 {
        index.checked_sub(1).map_or(0, |at| self.0[usize::from(at)])
    }

    fn prefix(mut self, len: u8) -> Log {
        self.0[usize::from(len)..].fill(0);
        self
    }

    fn push(&mut self, term: u8) {
        self.0[usize::from(self.len())] = term;
    }

    /// Returns the last term and the length, by which Raft decides which log is more up to date.
    fn rank(self) -> (u8, u8) {
        (self.term(self.len()), self.len())
    }
}

impl Plan {
    fn real(self) -> GroupPlan {
        GroupPlan {
            commit: self.commit,
            in_sync: REPLICAS.into_iter().filter(|at| self.in_sync[*at]).map(id).collect(),
            in_sync_term: Term(self.term.into()),
            in_sync_epoch: self.epoch.into(),
            commit_changed_in: self.changed_in.map(u64::from),
            ..GroupPlan::default()
        }
    }

    fn edit(&mut self, edit: impl FnOnce(&mut GroupPlan)) {
        let mut plan = self.real();
        edit(&mut plan);
        *self = Plan {
            commit: plan.commit,
            in_sync: REPLICAS.map(|at| plan.in_sync.contains(&id(at))),
            term: small(plan.in_sync_term.0),
            epoch: small(plan.in_sync_epoch),
            changed_in: plan.commit_changed_in.map(small),
        };
    }
}

impl State {
    fn elect(&mut self, candidate: usize, voter: usize) -> Option<()> {
        let term = self.replicas.iter().map(|it| it.term).max()? + 1;
        self.successor = None;
        if self.replicas[candidate].log.rank() < self.replicas[voter].log.rank() {
            return None;
        }
        self.replicas[voter].term = term;
        self.replicas[voter].leader = None;
        let elected = &mut self.replicas[candidate];
        elected.term = term;
        elected.leader = Some(Leader::default());
        elected.log.push(term);
        Some(())
    }

    fn replicate(&mut self, leader: usize, to: usize) -> Option<()> {
        let Replica { term, log, .. } = self.replicas[leader];
        self.replicas[leader].leader.as_mut()?.matched[to] = log.len();
        let follower = Some(&mut self.replicas[to]).filter(|it| it.term <= term)?;
        follower.term = term;
        follower.log = log;
        follower.leader = None;
        Some(())
    }

    fn confirm(&mut self, leader: usize, by: usize) -> Option<()> {
        let Replica { term, plan, .. } = self.replicas[by];
        let leader = Some(&mut self.replicas[leader]).filter(|it| it.term == term)?;
        leader.leader.as_mut()?.confirmed[by] = plan.epoch >= leader.plan.changed_in?;
        Some(())
    }
}

impl InSync {
    fn holds_data(&self, replica: usize) -> bool {
        !self.has_witness || replica != WITNESS
    }

    fn commit(&self, state: &mut State, at: usize) -> Option<()> {
        let Replica { term, log, plan, leader } = &mut state.replicas[at];
        let leader = leader.as_mut()?;
        let mut matched = leader.matched;
        matched[at] = log.len();
        let mut sorted = matched;
        sorted.sort_unstable();

        // The median of three indexes is on a majority. It counts only if its entry is of this
        // term.
        let by_majority = Some(sorted[1]).filter(|index| log.term(*index) == *term)?;
        let mut index = by_majority;

        // The gate names the replicas to wait for, and the term that the map has recorded.
        if let Some(mut gate) = leader.tracker.gate(&plan.real()) {
            if gate.term.0 != u64::from(*term)
                && self.bug != Some(Bug::CommitsBeforeItsTermIsRecorded)
            {
                return None;
            }
            if self.bug == Some(Bug::StopsWaitingBeforeTheRemovalIsDecided) {
                gate.members.retain(|it| state.requests.iter().all(|to| to.members.contains(it)));
            }
            let awaited = REPLICAS.into_iter().filter(|at| gate.members.contains(&id(*at)));
            index = awaited.map(|at| matched[at]).fold(by_majority, u8::min);
        }
        if log.term(index) == *term {
            leader.committed = leader.committed.max(index);
        }
        if index > state.committed.len() {
            state.committed = log.prefix(index);
        }
        Some(())
    }

    fn review(&self, state: &mut State, at: usize, suspected: Option<usize>) -> Option<()> {
        let Replica { term, log, plan, leader } = &mut state.replicas[at];
        let leader = leader.as_mut()?;
        if self.bug == Some(Bug::GivesUpOnAnUnknownOutcome) {
            leader.tracker = InSyncTracker::default();
        }
        let candidate = |member: usize| {
            let matched = if member == at { log.len() } else { leader.matched[member] };
            Candidate { id: id(member), matched: Index(matched.into()), is_caught_up: true }
        };
        let healthy =
            REPLICAS.into_iter().filter(|it| self.holds_data(*it) && Some(*it) != suspected);
        let knows_commit =
            leader.committed > 0 || self.bug == Some(Bug::AddsBeforeTheFirstCommitOfItsTerm);
        let view = LeaderView {
            id: id(at),
            term: Term((*term).into()),
            committed: knows_commit.then_some(Index(leader.committed.into())),
            healthy: healthy.map(candidate).collect(),
            is_rule_confirmed: REPLICAS.into_iter().all(|it| it == at || leader.confirmed[it])
                || self.bug == Some(Bug::DoesNotWaitForConfirmations),
        };
        state.requests.extend(leader.tracker.review(&plan.real(), &view).cloned());
        Some(())
    }
}

impl Model for InSync {
    type State = State;
    type Action = Action;

    /// Replica 0 leads in term 1, and the map has recorded that.
    fn init_states(&self) -> Vec<State> {
        let is_all = self.commit == CommitRule::All;
        let in_sync = REPLICAS.map(|at| is_all && self.holds_data(at));
        let map =
            Plan { commit: self.commit, in_sync, term: is_all.into(), epoch: 0, changed_in: None };
        let replicas =
            REPLICAS.map(|_| Replica { term: 0, log: Log::default(), plan: map, leader: None });
        let mut state = State {
            map,
            requests: BTreeSet::new(),
            replicas,
            committed: Log::default(),
            successor: None,
        };
        state.elect(0, 1).unwrap();
        // Without a witness, replicas 1 and 2 are interchangeable.
        let successors = REPLICAS.into_iter().filter(|at| self.has_witness || *at != 2);
        successors.map(|at| State { successor: Some(at), ..state.clone() }).collect()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.map.epoch < self.epoch_max {
            actions.extend(state.requests.iter().cloned().map(Action::Decide));
            actions.push(Action::ChangeRule);
        }
        for at in REPLICAS {
            let others = REPLICAS.into_iter().filter(|other| *other != at);
            actions.push(Action::Learn(at));
            if state.successor == Some(at) {
                actions.extend(others.clone().map(|voter| Action::Elect { candidate: at, voter }));
            }
            if state.replicas[at].leader.is_none() {
                continue;
            }
            actions.extend([Action::Crash(at), Action::Write(at), Action::Commit(at)]);
            actions.push(Action::Review { leader: at, suspected: None });
            for other in others {
                actions.push(Action::Replicate { leader: at, to: other });
                actions.push(Action::Review { leader: at, suspected: Some(other) });
                actions.push(Action::Confirm { leader: at, by: other });
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Elect { candidate, voter } => state.elect(candidate, voter)?,
            Action::Crash(at) => state.replicas[at].leader = None,
            // The first leader appends one write. Each leader also appends an entry when elected.
            Action::Write(at) => {
                let leader = Some(&mut state.replicas[at]).filter(|it| it.log.rank() == (1, 1))?;
                leader.log.push(leader.term);
            }
            Action::Replicate { leader, to } => state.replicate(leader, to)?,
            Action::Commit(at) => self.commit(&mut state, at)?,
            Action::Review { leader, suspected } => self.review(&mut state, leader, suspected)?,
            Action::Decide(change) => state.map.edit(|plan| plan.set_in_sync(&change)),
            Action::Learn(at) => state.replicas[at].plan = state.map,
            Action::ChangeRule => {
                state.map.edit(|plan| plan.set_commit(CommitRule::All, plan.in_sync_epoch + 1));
            }
            Action::Confirm { leader, by } => state.confirm(leader, by)?,
        }
        // A stale map matters only on a replica that leads or will lead.
        for (at, replica) in state.replicas.iter_mut().enumerate() {
            if replica.leader.is_none() && state.successor != Some(at) {
                replica.plan = state.map;
            }
        }
        // A request that can have no effect now can have none later, since the epoch only grows.
        let map = state.map;
        state.requests.retain(|change| {
            let mut after = map;
            after.edit(|plan| plan.set_in_sync(change));
            after != map
        });
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(INVARIANT, |_, state: &State| {
                let holds = |at: usize| state.replicas[at].log.prefix(state.committed.len());
                REPLICAS
                    .into_iter()
                    .all(|at| !state.map.in_sync[at] || holds(at) == state.committed)
            }),
            Property::sometimes("a second leader commits with a set", |_, state: &State| {
                state.committed.rank().0 == 2 && state.map.in_sync.contains(&true)
            }),
        ]
    }
}

const THREE_COPIES: InSync =
    InSync { commit: CommitRule::All, has_witness: false, epoch_max: 2, bug: None };
const PRIMARY_AND_BACKUP: InSync = InSync { has_witness: true, epoch_max: 3, ..THREE_COPIES };
const CHANGED_RULE: InSync =
    InSync { commit: CommitRule::Majority, epoch_max: 2, ..PRIMARY_AND_BACKUP };

#[test]
fn every_member_of_the_set_holds_every_committed_entry() {
    for model in [PRIMARY_AND_BACKUP, CHANGED_RULE] {
        check(model);
    }
}

#[test]
fn the_invariant_holds_with_more_copies_and_more_changes() {
    for model in [THREE_COPIES, CHANGED_RULE] {
        check(InSync { epoch_max: 3, ..model });
    }
}

#[test]
fn breaking_any_rule_is_found() {
    for (model, bug) in [
        (PRIMARY_AND_BACKUP, Bug::CommitsBeforeItsTermIsRecorded),
        (PRIMARY_AND_BACKUP, Bug::StopsWaitingBeforeTheRemovalIsDecided),
        (PRIMARY_AND_BACKUP, Bug::AddsBeforeTheFirstCommitOfItsTerm),
        (PRIMARY_AND_BACKUP, Bug::GivesUpOnAnUnknownOutcome),
        (CHANGED_RULE, Bug::DoesNotWaitForConfirmations),
    ] {
        check_violates(InSync { bug: Some(bug), ..model }, INVARIANT);
    }
}
