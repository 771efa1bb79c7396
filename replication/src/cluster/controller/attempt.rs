//! One ballot of this node, from its first request until it succeeds or is rejected.
//!
//! The `Controller` starts an `Attempt` to decide the next version of the cluster map with Paxos.
//! It sends the request from `outstanding`, and passes each reply to `on_reply`. Phase 1 collects
//! promises from a majority of the acceptors, and phase 2 asks them to accept a map. After a
//! rejection, the controller starts another attempt with a higher ballot.

use std::collections::BTreeSet;

use super::codec::Value;
use crate::cluster::paxos::{Ballot, Learner, Proposer, Reply, Request};
use crate::ids::NodeId;

#[derive(Debug)]
enum Phase {
    Prepare(Proposer<Value>),
    Accept(Learner<Value>),
}

#[derive(Debug)]
pub(super) struct Attempt {
    phase: Phase,
    acceptors: BTreeSet<NodeId>,
    quorum: usize,
    /// The acceptors that have answered in the current phase.
    answers: BTreeSet<NodeId>,
}

/// The state of an attempt after a reply.
pub(super) enum Progress {
    /// More replies are needed.
    Waiting(Attempt),
    /// Phase 2 has begun, so there is a new request to send.
    Proposed(Attempt),
    /// Phase 1 has succeeded, but there is nothing to propose.
    Finished,
    /// An acceptor has promised this higher ballot.
    Rejected(Ballot),
    Chosen(Value),
}

impl Attempt {
    pub(super) fn new(ballot: Ballot, acceptors: BTreeSet<NodeId>) -> Attempt {
        let quorum = acceptors.len() / 2 + 1;
        let phase = Phase::Prepare(Proposer::new(ballot, quorum));
        Attempt { phase, acceptors, quorum, answers: BTreeSet::new() }
    }

    /// The request of the current phase, and the acceptors that have not answered it.
    pub(super) fn outstanding(&self) -> (Request<Value>, Vec<NodeId>) {
        let request = match &self.phase {
            Phase::Prepare(proposer) => Request::Prepare(proposer.ballot()),
            Phase::Accept(learner) => Request::Accept(learner.proposal().clone()),
        };
        let silent = self.acceptors.iter().filter(|id| !self.answers.contains(id));
        (request, silent.copied().collect())
    }

    /// Handles a reply. `own` supplies this node's value if phase 1 leaves the choice open.
    pub(super) fn on_reply(
        mut self,
        from: NodeId,
        reply: Reply<Value>,
        own: impl FnOnce() -> Option<Value>,
    ) -> Progress {
        let current = match &self.phase {
            Phase::Prepare(proposer) => proposer.ballot(),
            Phase::Accept(learner) => learner.proposal().ballot,
        };
        let (Reply::Promise { ballot, .. }
        | Reply::Accepted { ballot }
        | Reply::Rejected { ballot, .. }) = reply;

        // A late reply to an earlier ballot must not count toward the majority of this one.
        if ballot != current || !self.acceptors.contains(&from) {
            return Progress::Waiting(self);
        }

        match (self.phase, reply) {
            (_, Reply::Rejected { promised, .. }) => Progress::Rejected(promised),
            (Phase::Prepare(mut proposer), Reply::Promise { accepted, .. }) => {
                self.answers.insert(from);
                proposer.on_promise(from, ballot, accepted);
                if !proposer.is_prepared() {
                    return Progress::Waiting(Attempt { phase: Phase::Prepare(proposer), ..self });
                }
                assert!(2 * self.answers.len() > self.acceptors.len(), "a majority has promised");
                let Some(proposal) = proposer.propose(own) else {
                    return Progress::Finished;
                };
                let phase = Phase::Accept(Learner::new(proposal, self.quorum));
                Progress::Proposed(Attempt { phase, answers: BTreeSet::new(), ..self })
            }
            (Phase::Accept(mut learner), Reply::Accepted { .. }) => {
                self.answers.insert(from);
                learner.on_accepted(from, ballot);
                match learner.chosen() {
                    Some(value) => {
                        assert!(
                            2 * self.answers.len() > self.acceptors.len(),
                            "a majority has accepted a chosen map"
                        );
                        Progress::Chosen(value.clone())
                    }
                    None => Progress::Waiting(Attempt { phase: Phase::Accept(learner), ..self }),
                }
            }
            (phase, _) => Progress::Waiting(Attempt { phase, ..self }),
        }
    }
}
