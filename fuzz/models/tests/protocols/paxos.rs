//! Single-decree Paxos, by which the nodes decide each version of the cluster map: at most one
//! value is chosen. An *attempt* is one ballot of one proposer.
//!
//! The model runs the real [`Acceptor`], [`Proposer`] and [`Learner`] with three acceptors and two
//! proposers. A message that was sent stays in the network for ever and may be delivered at any time,
//! any number of times or never, which covers loss, duplication and reordering. An acceptor may crash
//! at any time and then has only what it saved. A proposer that crashes forgets everything and
//! starts again with a new nonce and a new value, while its old messages are still on their way.

use std::collections::BTreeSet;

use stateright::{Model, Property};
use strandline_replication::cluster::paxos::{
    Acceptor, Ballot, Learner, Proposal, Proposer, Reply, Request,
};
use strandline_replication::group::NodeId;

use crate::{check, check_violates};

const ACCEPTORS: usize = 3;
const INVARIANT: &str = "at most one value is chosen";

/// The position of the attempt that first proposed the value.
type Value = usize;

/// A rule that the model breaks on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    PromiseIsNotSaved,
    AcceptedValueIsNotSaved,
    PromiseIsBroken,
    ReportedValueIsIgnored,
    QuorumIsAMinority,
    BallotIsReusedAfterARestart,
}

#[derive(Clone, Copy, Debug)]
struct Paxos {
    /// The round, node and nonce of each attempt. All have sent their `Prepare` at the start.
    attempts: &'static [(u64, u64, u64)],
    bug: Option<Bug>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    memory: [Acceptor<Value>; ACCEPTORS],
    disk: [Acceptor<Value>; ACCEPTORS],
    /// The `Accept` that each attempt has sent, by attempt.
    proposals: Vec<Option<Proposal<Value>>>,
    /// The replies that were sent, with their acceptors and attempts.
    replies: BTreeSet<(usize, usize, Reply<Value>)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Action {
    /// An acceptor receives the `Prepare` of an attempt.
    Prepare {
        acceptor: usize,
        attempt: usize,
    },
    /// An attempt receives these promises in this order, and proposes.
    Propose {
        attempt: usize,
        promises: Vec<(usize, Reply<Value>)>,
    },
    /// An acceptor receives the `Accept` of an attempt.
    Accept {
        acceptor: usize,
        attempt: usize,
    },
    Crash {
        acceptor: usize,
    },
}

fn node(acceptor: usize) -> NodeId {
    NodeId(acceptor as u64 + 1)
}

impl Paxos {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn quorum(&self) -> usize {
        ACCEPTORS / 2 + usize::from(!self.has(Bug::QuorumIsAMinority))
    }

    fn ballot(&self, attempt: usize) -> Ballot {
        let (round, node, nonce) = self.attempts[attempt];
        let nonce = if self.has(Bug::BallotIsReusedAfterARestart) { 0 } else { nonce };
        Ballot { round, node: NodeId(node), nonce }
    }

    fn answer(&self, state: &mut State, acceptor: usize, attempt: usize, request: Request<Value>) {
        let is_accept = matches!(request, Request::Accept(_));
        if is_accept && self.has(Bug::PromiseIsBroken) {
            state.memory[acceptor] = Acceptor::default();
        }
        let reply = state.memory[acceptor].handle(request);
        if !self.has(if is_accept { Bug::AcceptedValueIsNotSaved } else { Bug::PromiseIsNotSaved })
        {
            state.disk[acceptor] = state.memory[acceptor].clone();
        }
        // A rejection only ends an attempt, and any attempt may end at any time.
        let is_needed = match reply {
            Reply::Promise { .. } => state.proposals[attempt].is_none(),
            Reply::Accepted { .. } => true,
            Reply::Rejected { .. } => false,
        };
        state.replies.extend(is_needed.then_some((acceptor, attempt, reply)));
    }

    fn propose(
        &self,
        attempt: usize,
        promises: Vec<(usize, Reply<Value>)>,
    ) -> Option<Proposal<Value>> {
        let mut proposer = Proposer::new(self.ballot(attempt), self.quorum());
        for (acceptor, reply) in promises {
            let Reply::Promise { ballot, accepted } = reply else { continue };
            let accepted = accepted.filter(|_| !self.has(Bug::ReportedValueIsIgnored));
            proposer.on_promise(node(acceptor), ballot, accepted);
        }
        proposer.propose(|| Some(attempt))
    }

    /// The values that a learner would find chosen if it received every reply.
    fn chosen(&self, state: &State) -> BTreeSet<Value> {
        let learn = |proposal: &Proposal<Value>| {
            let mut learner = Learner::new(proposal.clone(), self.quorum());
            for (acceptor, _, reply) in &state.replies {
                if let Reply::Accepted { ballot } = reply {
                    learner.on_accepted(node(*acceptor), *ballot);
                }
            }
            learner.chosen().copied()
        };
        state.proposals.iter().flatten().filter_map(learn).collect()
    }
}

impl Model for Paxos {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { proposals: vec![None; self.attempts.len()], ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for acceptor in 0..ACCEPTORS {
            actions.push(Action::Crash { acceptor });
            for (attempt, proposal) in state.proposals.iter().enumerate() {
                actions.push(Action::Prepare { acceptor, attempt });
                actions.extend(proposal.as_ref().map(|_| Action::Accept { acceptor, attempt }));
            }
        }
        for attempt in (0..self.attempts.len()).filter(|at| state.proposals[*at].is_none()) {
            let replies = state.replies.iter().filter(|(_, to, _)| *to == attempt);
            let promises: Vec<_> = replies.map(|(from, _, reply)| (*from, reply.clone())).collect();
            // A proposer acts on its first quorum. A pair may hold the same promise twice.
            for first in &promises {
                for second in &promises {
                    let promises = vec![first.clone(), second.clone()];
                    actions.push(Action::Propose { attempt, promises });
                }
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Prepare { acceptor, attempt } => {
                self.answer(&mut state, acceptor, attempt, Request::Prepare(self.ballot(attempt)));
            }
            Action::Propose { attempt, promises } => {
                state.proposals[attempt] = Some(self.propose(attempt, promises)?);
                // Nothing reads this attempt's promises again.
                state.replies.retain(|(_, to, _)| *to != attempt);
            }
            Action::Accept { acceptor, attempt } => {
                let request = Request::Accept(last.proposals[attempt].clone()?);
                self.answer(&mut state, acceptor, attempt, request);
            }
            Action::Crash { acceptor } => state.memory[acceptor] = last.disk[acceptor].clone(),
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(INVARIANT, |model: &Paxos, state| model.chosen(state).len() <= 1),
            Property::sometimes(
                "a proposer finishes another's value",
                |model: &Paxos, state: &State| {
                    let last = state.proposals.last().and_then(Option::as_ref);
                    last.is_some_and(|last| last.value == 0) && model.chosen(state).contains(&0)
                },
            ),
        ]
    }
}

/// Proposer 1 restarts once and repeats its round.
const ONE_RESTART: Paxos = Paxos { attempts: &[(1, 1, 1), (1, 1, 2), (1, 2, 1)], bug: None };

#[test]
fn at_most_one_value_is_chosen() {
    check(ONE_RESTART);
}

#[test]
fn at_most_one_value_is_chosen_in_four_ballots() {
    check(Paxos { attempts: &[(1, 1, 1), (1, 2, 1), (2, 1, 1), (2, 2, 2)], bug: None });
}

#[test]
fn breaking_any_rule_is_found() {
    for bug in [
        Bug::PromiseIsNotSaved,
        Bug::AcceptedValueIsNotSaved,
        Bug::PromiseIsBroken,
        Bug::ReportedValueIsIgnored,
        Bug::QuorumIsAMinority,
        Bug::BallotIsReusedAfterARestart,
    ] {
        // Two attempts suffice for each bug: those of proposer 1 before and after its restart.
        check_violates(Paxos { attempts: &ONE_RESTART.attempts[..2], bug: Some(bug) }, INVARIANT);
    }
}
