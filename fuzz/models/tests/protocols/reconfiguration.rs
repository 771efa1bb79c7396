//! The election rules for replicas that lose data while the membership changes.
//!
//! The rules are stated in `replication/src/raft/recovery/rejoin.rs`, and the model calls the functions
//! that a replica uses to apply them. [`election`](crate::election) covers several terms with fixed
//! voters. This model covers one leader that changes the voters, and the election that follows,
//! which may start at any moment. It has the same two faults.
//!
//! The leader's log holds the membership changes and then one ordinary entry. It appends an entry
//! only after the one before is committed. All entries have the same term, so a log is represented
//! by its length.
//!
//! A replica that may have lost entries is *recovering*. The comments below refer to these rules:
//!
//! | rule | summary |
//! |---|---|
//! | 1 | A vote by or for a recovering replica usually counts only in a unanimous election. |
//! | 2 | Recovery ends when the replica has caught up with the leader. |
//! | 3 | A replica remembers the newest committed membership change, even if it loses the entry. |
//! | 4 | A recovering replica trusts a commit index only as far as it has acknowledged entries. |

use stateright::{Model, Property};
use strandline_replication::election_rules::{self as rules, Admission, CandidateLog};
use strandline_replication::{HardState, Index, Term};

use crate::{check, check_violates};

const REPLICAS: [usize; 4] = [0, 1, 2, 3];
const LEADER: usize = 0;
/// The term of the leader, and so of every entry.
const TERM: Term = Term(1);
const COMPLETE: &str = "the winner has every committed entry that a voter still holds";
const WITHIN_LOG: &str = "a commit index is never beyond the end of the log";

/// A rule that the model breaks on purpose, to show that the search would notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    ChangeIsForgotten,
    AnyCandidateGetsTheVote,
    HoldingTheChangeIsEnough,
    HeartbeatIsTrusted,
}

#[derive(Clone, Copy, Debug)]
struct Reconfiguration {
    /// The successive sets of voters. A joint membership comes between each two.
    voters: &'static [&'static [usize]],
    faults_max: u8,
    bug: Option<Bug>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Replica {
    len: u8,
    /// Its commit index, up to which it has also applied the changes.
    committed: u8,
    /// The index of the newest committed change, as recorded in its hard state.
    saved: u8,
    /// The last index that the leader believes this replica to have.
    matched: u8,
    /// The last index that it has acknowledged since it lost entries, while it is recovering.
    acknowledged: Option<u8>,
    is_recovering: bool,
    /// Whether it has left the first term, and so ignores the leader.
    has_moved_on: bool,
    is_gone: bool,
}

impl Replica {
    fn hard_state(&self) -> HardState {
        let (committed, committed_in) = (index(self.saved), term_at(self.saved));
        let state = HardState { term: TERM, committed, committed_in, ..HardState::default() };
        if self.is_recovering { state.without_tail() } else { state }
    }
}

fn index(number: u8) -> Index {
    Index(number.into())
}

fn term_at(index: u8) -> Term {
    if index == 0 { Term(0) } else { TERM }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Campaign {
    candidate: usize,
    /// For each replica that has granted its vote, whether the vote counts by itself.
    votes: [Option<bool>; 4],
    is_won: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    replicas: [Replica; 4],
    committed: u8,
    faults: u8,
    campaign: Option<Campaign>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Propose,
    /// The follower receives and acknowledges its next entry.
    Append(usize),
    Heartbeat(usize),
    Commit,
    Campaign(usize),
    Vote(usize),
    Win,
    LoseTail {
        replica: usize,
        keep: u8,
    },
    LoseDisk(usize),
}

impl Reconfiguration {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// The number of membership entries: one to enter each joint membership, and one to leave it.
    fn changes(&self) -> u8 {
        2 * (self.voters.len() as u8 - 1)
    }

    /// Returns the sets of voters that each need a majority once `index` is applied.
    fn membership(&self, index: u8) -> &'static [&'static [usize]] {
        let applied = usize::from(index.min(self.changes()));

        // An odd number of changes ends in a joint membership, which has two sets.
        &self.voters[applied / 2..=applied.div_ceil(2)]
    }

    fn voters_at(&self, index: u8) -> impl Iterator<Item = usize> {
        self.membership(index).iter().flat_map(|voters| voters.iter().copied())
    }

    fn is_quorum(&self, index: u8, agrees: impl Fn(usize) -> bool) -> bool {
        let count = |voters: &[usize]| voters.iter().filter(|id| agrees(**id)).count();
        self.membership(index).iter().all(|voters| 2 * count(voters) > voters.len())
    }

    fn learn(&self, replica: &mut Replica, committed: u8) {
        replica.committed = replica.committed.max(committed);
        if !self.has(Bug::ChangeIsForgotten) {
            replica.saved = replica.saved.max(committed.min(self.changes()));
        }
    }

    fn append(&self, state: &mut State, follower: usize) {
        let (last, replica) = (state.replicas[LEADER].len, &mut state.replicas[follower]);

        // The leader has appended the new entry only after all earlier ones were committed.
        self.learn(replica, replica.len);
        replica.len += 1;
        replica.matched = replica.len;

        // Rule 2.
        replica.is_recovering &=
            !rules::has_caught_up((TERM, index(last)), (TERM, index(replica.len)));
        replica.acknowledged = replica.is_recovering.then_some(replica.len);
    }

    fn heartbeat(&self, state: &mut State, follower: usize) {
        let replica = &mut state.replicas[follower];
        let mut committed = index(replica.matched.min(state.committed));

        // Rule 4.
        if replica.is_recovering && !self.has(Bug::HeartbeatIsTrusted) {
            let acknowledged = replica.acknowledged.map(|last| (TERM, index(last)));
            committed = rules::trusted_commit(TERM, committed, acknowledged);
        }
        self.learn(replica, u8::try_from(committed.0).unwrap());
    }

    fn commit(&self, state: &mut State) -> Option<()> {
        let last = state.replicas[LEADER].len;
        let has_entry = |id: usize| id == LEADER || state.replicas[id].matched == last;
        self.is_quorum(state.committed, has_entry).then_some(())?;
        state.committed = last;
        self.learn(&mut state.replicas[LEADER], last);
        Some(())
    }

    fn campaign(&self, state: &mut State, candidate: usize) -> Option<()> {
        let replica = &mut state.replicas[candidate];
        // Rule 3.
        let knows_membership =
            rules::has_applied_changes(&replica.hard_state(), index(replica.committed));
        let is_voter = self.voters_at(replica.committed).any(|id| id == candidate);
        (knows_membership && is_voter).then_some(())?;
        replica.has_moved_on = true;
        let mut votes = [None; 4];
        votes[candidate] = Some(true);
        state.campaign = Some(Campaign { candidate, votes, is_won: false });
        Some(())
    }

    fn vote(&self, state: &mut State, voter: usize) -> Option<()> {
        let campaign = state.campaign.as_mut()?;
        let (asking, asked) = (state.replicas[campaign.candidate], &mut state.replicas[voter]);

        // Rule 3.
        let log = CandidateLog {
            last: index(asking.len),
            last_term: term_at(asking.len),
            committed: index(asking.committed),
        };
        let is_admitted =
            match rules::admit_candidate(&asked.hard_state(), asked.len >= asked.saved, log) {
                Admission::Pass => true,
                Admission::Inform if self.has(Bug::HoldingTheChangeIsEnough) => true,
                Admission::Inform | Admission::Ignore => self.has(Bug::AnyCandidateGetsTheVote),
            };
        (is_admitted || !asked.is_recovering).then_some(())?;

        asked.has_moved_on = true;
        if asking.len >= asked.len {
            // Rule 1. A leader that has lost entries has restarted since its election.
            let has_led = campaign.candidate == LEADER && !asking.is_recovering;
            let elected_in = if has_led { TERM } else { Term(0) };
            let lost_in = asked.hard_state().lost_in;
            campaign.votes[voter] =
                Some(rules::vote_counts(&asking.hard_state(), elected_in, lost_in));
        }
        Some(())
    }

    /// Rule 1. Every lost disk counts as known before the election, which allows more than the rule
    /// does. The difference matters only with a further term.
    fn win(&self, state: &mut State) -> Option<()> {
        let campaign = state.campaign.as_mut()?;
        let (votes, applied) = (campaign.votes, state.replicas[campaign.candidate].committed);
        let is_unanimous = rules::is_unanimous(
            campaign.candidate,
            Term(TERM.0 + 1),
            self.voters_at(applied),
            |id| votes[id].is_some(),
            |id| state.replicas[id].is_gone.then_some(TERM),
        );
        let counts = |id: usize| votes[id].is_some_and(|counts| counts || is_unanimous);
        campaign.is_won = self.is_quorum(applied, counts);
        Some(())
    }

    fn lose_tail(replica: &mut Replica, keep: u8) {
        // An entry proves that the one before it is committed.
        let proven = keep.saturating_sub(1);
        replica.committed = if replica.saved <= keep { proven.max(replica.saved) } else { proven };
        replica.len = keep;
        replica.acknowledged = None;
        replica.is_recovering = true;
    }
}

impl Model for Reconfiguration {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let is_present =
            |id: &usize| self.voters.concat().contains(id) && !state.replicas[*id].is_gone;
        let present = || REPLICAS.into_iter().filter(is_present);
        let leader = state.replicas[LEADER];
        if !leader.is_recovering && !leader.has_moved_on && !leader.is_gone {
            match leader.len > state.committed {
                true => actions.push(Action::Commit),
                false => actions.extend((leader.len <= self.changes()).then_some(Action::Propose)),
            }
            for id in present().filter(|id| *id != LEADER && !state.replicas[*id].has_moved_on) {
                actions.extend((state.replicas[id].len < leader.len).then_some(Action::Append(id)));
                actions.push(Action::Heartbeat(id));
            }
        }
        match state.campaign {
            None => actions.extend(present().map(Action::Campaign)),
            Some(Campaign { is_won: true, .. }) => {}
            Some(Campaign { candidate, votes, .. }) => {
                let asked = self.voters_at(state.replicas[candidate].committed);
                let asked = asked.filter(|id| is_present(id) && votes[*id].is_none());
                actions.extend(asked.map(Action::Vote));
                actions.push(Action::Win);
            }
        }
        // A fault of the candidate would only end its campaign.
        let is_candidate = |id: &usize| state.campaign.is_some_and(|it| it.candidate == *id);
        for replica in present().filter(|id| state.faults < self.faults_max && !is_candidate(id)) {
            let lengths = 0..state.replicas[replica].len;
            actions.extend(lengths.map(|keep| Action::LoseTail { replica, keep }));
            actions.push(Action::LoseDisk(replica));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = *last;
        match action {
            Action::Propose => state.replicas[LEADER].len += 1,
            Action::Append(follower) => self.append(&mut state, follower),
            Action::Heartbeat(follower) => self.heartbeat(&mut state, follower),
            Action::Commit => self.commit(&mut state)?,
            Action::Campaign(candidate) => self.campaign(&mut state, candidate)?,
            Action::Vote(voter) => self.vote(&mut state, voter)?,
            Action::Win => self.win(&mut state)?,
            Action::LoseTail { replica, keep } => {
                Self::lose_tail(&mut state.replicas[replica], keep);
                state.faults += 1;
            }
            Action::LoseDisk(at) => {
                let matched = state.replicas[at].matched;
                state.replicas[at] = Replica { matched, is_gone: true, ..Replica::default() };
                state.faults += 1;
            }
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(COMPLETE, |model: &Self, state: &State| {
                let Some(won) = state.campaign.filter(|it| it.is_won) else { return true };
                // The entry at `index` was committed by the voters of the membership before it.
                let survives = |index: &u8| {
                    model.voters_at(index - 1).any(|id| state.replicas[id].len >= *index)
                };
                (1..=state.committed)
                    .filter(survives)
                    .all(|index| state.replicas[won.candidate].len >= index)
            }),
            Property::always(WITHIN_LOG, |_, state: &State| {
                state.replicas.iter().all(|replica| replica.committed <= replica.len)
            }),
            Property::sometimes("a conditional vote elects a leader", |model, state: &State| {
                let is_conditional = |it: Campaign| it.is_won && it.votes.contains(&Some(false));
                state.committed > model.changes() && state.campaign.is_some_and(is_conditional)
            }),
        ]
    }
}

const GROW: Reconfiguration =
    Reconfiguration { voters: &[&[0], &[0, 1, 2]], faults_max: 3, bug: None };
const SHRINK_AND_GROW: Reconfiguration =
    Reconfiguration { voters: &[&[0, 1], &[0], &[0, 2]], faults_max: 2, bug: None };
const REPLACE: Reconfiguration =
    Reconfiguration { voters: &[&[0, 1, 2], &[0, 1, 3]], faults_max: 2, bug: None };

#[test]
fn a_leader_has_every_committed_entry_that_survives_a_change_of_voters() {
    for model in [GROW, SHRINK_AND_GROW, REPLACE] {
        check(model);
    }
}

#[test]
fn breaking_any_rule_is_found() {
    for (model, bug, property) in [
        (GROW, Bug::ChangeIsForgotten, COMPLETE),
        (SHRINK_AND_GROW, Bug::AnyCandidateGetsTheVote, COMPLETE),
        (REPLACE, Bug::HoldingTheChangeIsEnough, COMPLETE),
        (GROW, Bug::HeartbeatIsTrusted, WITHIN_LOG),
    ] {
        check_violates(Reconfiguration { bug: Some(bug), ..model }, property);
    }
}
