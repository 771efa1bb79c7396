//! The election rules for replicas that lose data, in a group of three voters.
//!
//! The rules are stated in `replication/src/raft/recovery/rejoin.rs`. In short, a replica that may
//! have lost entries is *recovering* until it has caught up or is elected, and its vote is
//! *conditional*. Such a vote counts by itself only for an intact candidate that has led the term
//! of the loss or a later one. Otherwise the election must be unanimous, apart from voters whose
//! disks were known to be lost before it began.
//!
//! The model calls the functions that a replica uses to apply the rules. The rest is Raft with two
//! kinds of fault: a replica restarts without some suffix of its log, or loses its disk. The
//! cluster map gives a new disk a new id, so to this group of voters the replica is gone for ever.
//!
//! A request and its effect on the recipient are one step, and the sender acts on the answers in a
//! later one. A leader can therefore commit by an acknowledgement, and a candidate can win by a
//! vote, whose sender has lost data since. An entry is represented by its term. The membership is
//! fixed; [`reconfiguration`](crate::reconfiguration) covers rules 3 and 4.

use stateright::{Checker, HasDiscoveries, Model, Property};
use strandline_replication::{HardState, Index, Term, election_rules as rules};

use crate::check;

const REPLICAS: [usize; 3] = [0, 1, 2];
const ONE_LEADER: &str = "a term has at most one leader";
const COMPLETE: &str = "a leader has every entry that was committed in an earlier term";

/// A rule that the model breaks on purpose, to show that the search would notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    EmptyDiskKeepsItsId,
    DiskLostDuringTheElectionCounts,
    ConditionalVoteCounts,
    AnyEarlierLeaderCountsTheVote,
    RecoveryEndsWithTheFirstAcknowledgement,
}

#[derive(Clone, Copy, Debug)]
struct Election {
    term_max: u8,
    faults_max: u8,
    bug: Option<Bug>,
}

/// Each leader appends one entry, so a log is the set of its entries' terms, as a bit mask.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Log(u8);

impl Log {
    /// The term of the last entry, which also ranks logs by how up to date they are.
    fn last_term(self) -> u8 {
        self.0.checked_ilog2().map_or(0, |term| term as u8)
    }

    fn last(self) -> Index {
        Index(self.0.count_ones().into())
    }

    fn up_to(self, term: u8) -> Log {
        Log(self.0 & ((2 << term) - 1))
    }

    /// Returns whether `other` is a prefix of this log.
    fn contains(self, other: Log) -> bool {
        self.up_to(other.last_term()) == other
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Role {
    #[default]
    Follower,
    Candidate {
        /// For each voter that has granted its vote, whether the vote counts by itself.
        votes: [Option<bool>; 3],
        /// Whether each voter had lost its disk when the election began.
        was_gone: [bool; 3],
    },
    /// Whether a follower has acknowledged this leader's entry.
    Leader(bool),
    /// The replica has lost its disk.
    Gone,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Replica {
    term: u8,
    has_voted: bool,
    log: Log,
    /// The term in which the replica has lost entries, or 0 if it is not recovering.
    lost_in: u8,
    /// The last term in which it was elected since its last restart, or 0.
    elected_in: u8,
    role: Role,
}

impl Replica {
    /// Returns a hard state for the real rules, which is recovering unless `lost_in` is 0.
    fn hard_state(&self) -> HardState {
        HardState { term: Term(self.lost_in.into()), ..HardState::default() }.without_tail()
    }

    /// Returns false if a message of `term` is ignored.
    fn receives(&mut self, term: u8) -> bool {
        if self.role == Role::Gone || term < self.term {
            return false;
        }
        if term > self.term {
            self.term = term;
            self.has_voted = false;
            self.role = Role::Follower;
        }
        true
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    replicas: [Replica; 3],
    faults: u8,
    /// The longest committed log. Its last entry has the term in which it was committed.
    committed: Log,
    /// The terms that have had a leader, as a bit mask.
    led: u8,
    has_second_leader: bool,
    has_used_conditional_vote: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Campaign(usize),
    Vote {
        candidate: usize,
        voter: usize,
    },
    Win(usize),
    /// The follower receives the leader's log up to the entry of this term, and acknowledges it.
    Append {
        leader: usize,
        follower: usize,
        up_to: u8,
    },
    Commit(usize),
    /// The replica restarts with only the entries up to the term `keep`.
    LoseTail {
        replica: usize,
        keep: u8,
    },
    LoseDisk(usize),
}

impl Election {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn vote(&self, state: &mut State, candidate: usize, voter: usize) -> Option<()> {
        let asking = state.replicas[candidate];
        let Role::Candidate { mut votes, was_gone } = asking.role else { return None };
        let asked = &mut state.replicas[voter];
        let is_granted = asked.receives(asking.term)
            && !asked.has_voted
            && asking.log.last_term() >= asked.log.last_term();
        if is_granted {
            asked.has_voted = true;
            let elected_in = match self.bug {
                Some(Bug::AnyEarlierLeaderCountsTheVote) if asking.elected_in > 0 => asking.term,
                _ => asking.elected_in,
            };
            let lost_in = asked.hard_state().lost_in;
            let counts = rules::vote_counts(&asking.hard_state(), Term(elected_in.into()), lost_in)
                || self.has(Bug::ConditionalVoteCounts);
            votes[voter] = Some(counts);
            state.replicas[candidate].role = Role::Candidate { votes, was_gone };
        }
        Some(())
    }

    fn win(&self, state: &mut State, at: usize) -> Option<()> {
        let Role::Candidate { votes, was_gone } = state.replicas[at].role else { return None };
        let has_granted = |id: usize| votes[id].is_some();
        let term = Term(state.replicas[at].term.into());

        // The term in which a voter's disk became known as lost. 0 stands for any earlier term.
        let loss_known_in = |id: usize| {
            let is_early = was_gone[id] || self.has(Bug::DiskLostDuringTheElectionCounts);
            (state.replicas[id].role == Role::Gone).then_some(if is_early { Term(0) } else { term })
        };
        let is_unanimous = REPLICAS.into_iter().any(has_granted)
            && rules::is_unanimous(at, term, REPLICAS, has_granted, loss_known_in);

        // With the candidate's own vote, one that counts makes two of three.
        let has_majority = votes.contains(&Some(true));
        if !has_majority && !is_unanimous {
            return None;
        }
        state.has_used_conditional_vote |= !has_majority;
        let leader = &mut state.replicas[at];
        leader.role = Role::Leader(false);
        leader.lost_in = 0;
        leader.elected_in = leader.term;
        leader.log.0 |= 1 << leader.term;
        state.has_second_leader |= state.led & 1 << leader.term != 0;
        state.led |= 1 << leader.term;
        Some(())
    }

    fn append(&self, state: &mut State, leader: usize, follower: usize, up_to: u8) -> Option<()> {
        let Replica { term, log, .. } = state.replicas[leader];
        let (sent, replica) = (log.up_to(up_to), &mut state.replicas[follower]);
        replica.receives(term).then_some(())?;
        replica.role = Role::Follower;
        if !replica.log.contains(sent) {
            replica.log = sent;
        }

        let term = Term(term.into());
        if rules::has_caught_up((term, log.last()), (term, sent.last()))
            || self.has(Bug::RecoveryEndsWithTheFirstAcknowledgement)
        {
            replica.lost_in = 0;
        }
        if sent == log {
            state.replicas[leader].role = Role::Leader(true);
        }
        Some(())
    }
}

impl Model for Election {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        // By symmetry, replica 0 is the first to campaign.
        Vec::from_iter(self.next_state(&State::default(), Action::Campaign(0)))
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for (at, replica) in state.replicas.iter().enumerate() {
            let others = REPLICAS.into_iter().filter(move |other| *other != at);

            // The terms at which a prefix of the log can end. Term 0 stands for the empty prefix.
            let terms = (0..=replica.term).filter(|term| (replica.log.0 | 1) & 1 << term != 0);
            match replica.role {
                Role::Gone => continue,
                Role::Follower => {}
                Role::Candidate { .. } => {
                    actions.extend(others.map(|voter| Action::Vote { candidate: at, voter }));
                    actions.push(Action::Win(at));
                }
                Role::Leader(is_acknowledged) => {
                    for follower in others {
                        let append = |up_to| Action::Append { leader: at, follower, up_to };
                        actions.extend(terms.clone().map(append));
                    }
                    actions.extend(is_acknowledged.then_some(Action::Commit(at)));
                }
            }
            actions.extend((replica.term < self.term_max).then_some(Action::Campaign(at)));
            if state.faults < self.faults_max && replica.term > 0 {
                actions.extend(terms.map(|keep| Action::LoseTail { replica: at, keep }));
                actions.push(Action::LoseDisk(at));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = *last;
        match action {
            Action::Campaign(at) => {
                let replica = &mut state.replicas[at];
                replica.term += 1;
                replica.has_voted = true;
                let was_gone = last.replicas.map(|replica| replica.role == Role::Gone);
                replica.role = Role::Candidate { votes: [None; 3], was_gone };
            }
            Action::Vote { candidate, voter } => self.vote(&mut state, candidate, voter)?,
            Action::Win(at) => self.win(&mut state, at)?,
            Action::Append { leader, follower, up_to } => {
                self.append(&mut state, leader, follower, up_to)?;
            }
            Action::Commit(at) => {
                let log = state.replicas[at].log;
                if log.last_term() > state.committed.last_term() {
                    state.committed = log;
                }
            }
            Action::LoseTail { replica, keep } => {
                let replica = &mut state.replicas[replica];
                replica.log = replica.log.up_to(keep);
                replica.lost_in = replica.term;
                replica.role = Role::Follower;
                replica.elected_in = 0;
                state.faults += 1;
            }
            Action::LoseDisk(at) => {
                let role =
                    if self.has(Bug::EmptyDiskKeepsItsId) { Role::Follower } else { Role::Gone };
                state.replicas[at] = Replica { role, ..Replica::default() };
                state.faults += 1;
            }
        }
        (state != *last).then_some(state)
    }

    /// No rule can help once every copy of a committed entry is lost.
    fn within_boundary(&self, state: &State) -> bool {
        state.replicas.iter().any(|replica| replica.log.contains(state.committed))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_LEADER, |_, state: &State| !state.has_second_leader),
            Property::always(COMPLETE, |_, state: &State| {
                let is_later_leader = |replica: &&Replica| {
                    matches!(replica.role, Role::Leader(_))
                        && replica.term >= state.committed.last_term()
                };
                state
                    .replicas
                    .iter()
                    .filter(is_later_leader)
                    .all(|it| it.log.contains(state.committed))
            }),
            Property::sometimes("conditional votes elect a leader", |_, state: &State| {
                state.has_used_conditional_vote && state.committed.0.count_ones() > 1
            }),
        ]
    }
}

const ONE_FAULT: Election = Election { term_max: 3, faults_max: 1, bug: None };

#[test]
fn a_leader_has_every_committed_entry_that_survives() {
    for model in [ONE_FAULT, Election { term_max: 2, faults_max: 3, bug: None }] {
        check(model);
    }
}

#[test]
fn the_rules_hold_with_more_terms_and_faults() {
    check(Election { term_max: 3, faults_max: 3, bug: None });
}

#[test]
fn breaking_any_rule_is_found() {
    for (bug, faults_max) in [
        (Bug::EmptyDiskKeepsItsId, 1),
        (Bug::DiskLostDuringTheElectionCounts, 2),
        (Bug::ConditionalVoteCounts, 1),
        (Bug::AnyEarlierLeaderCountsTheVote, 1),
        (Bug::RecoveryEndsWithTheFirstAcknowledgement, 1),
    ] {
        let checker = Election { bug: Some(bug), faults_max, ..ONE_FAULT }.checker();
        let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
        let path = checker.discovery(COMPLETE).or_else(|| checker.discovery(ONE_LEADER));
        println!(
            "{bug:?}: {:?}",
            path.unwrap_or_else(|| panic!("{bug:?} was not found")).into_actions()
        );
    }
}
