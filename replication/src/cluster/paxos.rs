//! Single-decree Paxos, as in Lamport's "Paxos Made Simple" (2001), section 2.
//!
//! The algorithm chooses one value, although several proposers compete, messages are lost,
//! repeated or reordered, and nodes restart. A value is *chosen* once a quorum of acceptors has
//! accepted it in the same ballot. Any two quorums must have an acceptor in common.
//!
//! ```text
//!   Proposer                              each Acceptor
//!      | 1a  Prepare(ballot) ---------------> | promises to ignore lower ballots
//!      | <-- Promise(ballot, accepted)     1b |
//!      |                                      |
//!      | with a quorum of promises: takes the accepted value of the highest ballot,
//!      | or its own value if there is none    |
//!      |                                      |
//!      | 2a  Accept(ballot, value) ---------> | accepts, unless it has promised a higher ballot
//!   Learner <-- Accepted(ballot)           2b |
//! ```
//!
//! Suppose that a value was chosen in some ballot. The quorum that promises any higher ballot
//! contains an acceptor that accepted the value, and it did so before it promised. By induction on
//! the ballots, the highest proposal that this quorum reports has the chosen value, so every later
//! proposal has it too.
//!
//! These types hold only the rules. The caller sends the messages, never uses a ballot twice, and
//! makes an [`Acceptor`] durable before it sends that acceptor's reply.
//!
//! ```
//! use strandline_replication::cluster::paxos::{Acceptor, Ballot, Learner, Proposer, Reply};
//! use strandline_replication::group::NodeId;
//!
//! let mut acceptors = [(NodeId(1), Acceptor::default()), (NodeId(2), Acceptor::default())];
//! let ballot = Ballot { round: 1, node: NodeId(1), nonce: 7 };
//! let mut proposer = Proposer::new(ballot, 2);
//! for (id, acceptor) in &mut acceptors {
//!     if let Reply::Promise { ballot, accepted } = acceptor.prepare(ballot) {
//!         proposer.on_promise(*id, ballot, accepted);
//!     }
//! }
//! let proposal = proposer.propose(|| Some("blue")).expect("a quorum has promised");
//! let mut learner = Learner::new(proposal.clone(), 2);
//! for (id, acceptor) in &mut acceptors {
//!     if let Reply::Accepted { ballot } = acceptor.accept(proposal.clone()) {
//!         learner.on_accepted(*id, ballot);
//!     }
//! }
//! assert_eq!(learner.chosen(), Some(&"blue"));
//! ```

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use strandline_disk::canary;

use crate::ids::NodeId;

/// The number of one attempt to choose a value. Ballots are ordered by their fields, in order.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ballot {
    /// Starts at 1. A proposer raises it above every round that it has seen.
    pub round: u64,
    /// The proposer. It keeps the ballots of different nodes apart.
    pub node: NodeId,
    /// Differs each time that the proposer starts, so a proposer needs no durable state.
    pub nonce: u64,
}

/// A value that was proposed in a ballot. A ballot has at most one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Proposal<V> {
    /// The ballot.
    pub ballot: Ballot,
    /// The value.
    pub value: V,
}

/// A message from a proposer to an acceptor.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Request<V> {
    /// Phase 1a: asks for a promise.
    Prepare(Ballot),
    /// Phase 2a: asks the acceptor to accept a proposal.
    Accept(Proposal<V>),
}

/// An acceptor's answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Reply<V> {
    /// Phase 1b: the acceptor will accept nothing below `ballot`.
    Promise {
        /// The ballot of the request.
        ballot: Ballot,
        /// The last proposal that the acceptor has accepted.
        accepted: Option<Proposal<V>>,
    },
    /// Phase 2b: the acceptor has accepted the proposal.
    Accepted {
        /// The ballot of the request.
        ballot: Ballot,
    },
    /// The acceptor has promised a higher ballot. This only saves the proposer from waiting.
    Rejected {
        /// The ballot of the request.
        ballot: Ballot,
        /// The higher ballot.
        promised: Ballot,
    },
}

/// The role that votes on proposals. Its whole state must survive a restart, or it could break a
/// promise.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Acceptor<V> {
    promised: Ballot,
    accepted: Option<Proposal<V>>,
}

impl<V> Default for Acceptor<V> {
    fn default() -> Self {
        Self { promised: Ballot::default(), accepted: None }
    }
}

impl<V: Clone> Acceptor<V> {
    /// Answers either kind of request.
    pub fn handle(&mut self, request: Request<V>) -> Reply<V> {
        match request {
            Request::Prepare(ballot) => self.prepare(ballot),
            Request::Accept(proposal) => self.accept(proposal),
        }
    }

    /// Phase 1b: promises `ballot` unless a higher one was promised. A repeated request gets the
    /// promise again, because the first reply may have been lost.
    pub fn prepare(&mut self, ballot: Ballot) -> Reply<V> {
        if ballot < self.promised {
            return Reply::Rejected { ballot, promised: self.promised };
        }
        self.promised = ballot;
        Reply::Promise { ballot, accepted: self.accepted.clone() }
    }

    /// Phase 2b: accepts `proposal` unless a higher ballot was promised.
    pub fn accept(&mut self, proposal: Proposal<V>) -> Reply<V> {
        let ballot = proposal.ballot;
        if ballot < self.promised && !canary!("cluster/promise-broken") {
            return Reply::Rejected { ballot, promised: self.promised };
        }
        // The acceptor may have missed phase 1. Without this promise, a delayed proposal from a
        // lower ballot could replace the one that it accepts now.
        self.promised = ballot;
        self.accepted = Some(proposal);
        Reply::Accepted { ballot }
    }

    /// The highest ballot that was promised, or the default ballot if none was.
    pub fn promised(&self) -> Ballot {
        self.promised
    }

    /// The last proposal that was accepted.
    pub fn accepted(&self) -> Option<&Proposal<V>> {
        self.accepted.as_ref()
    }
}

/// The role that finds out, in phase 1 of one ballot, which value is safe to propose.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Proposer<V> {
    ballot: Ballot,
    quorum: usize,
    promised: BTreeSet<NodeId>,
    /// The proposal with the highest ballot among the promises.
    highest: Option<Proposal<V>>,
}

impl<V> Proposer<V> {
    /// Phase 1a: starts a ballot that needs the promises of `quorum` acceptors. The caller sends
    /// them [`Request::Prepare`].
    pub fn new(ballot: Ballot, quorum: usize) -> Self {
        Self { ballot, quorum, promised: BTreeSet::new(), highest: None }
    }

    /// The ballot.
    pub fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// Records a [`Reply::Promise`]. One for another ballot is ignored.
    pub fn on_promise(&mut self, from: NodeId, ballot: Ballot, accepted: Option<Proposal<V>>) {
        if ballot != self.ballot {
            return;
        }
        self.promised.insert(from);
        let ballot_of =
            |proposal: &Option<Proposal<V>>| proposal.as_ref().map(|proposal| proposal.ballot);
        if ballot_of(&accepted) > ballot_of(&self.highest) {
            self.highest = accepted;
        }
    }

    /// Whether a quorum has promised.
    pub fn is_prepared(&self) -> bool {
        self.promised.len() >= self.quorum
    }

    /// Phase 2a: returns the proposal to send in [`Request::Accept`]. `own` supplies the value only
    /// if no acceptor has reported one, and may decline. Returns `None` without a quorum.
    pub fn propose(self, own: impl FnOnce() -> Option<V>) -> Option<Proposal<V>> {
        if !self.is_prepared() {
            return None;
        }
        let value = match self.highest {
            Some(highest) if !canary!("cluster/accepted-value-ignored") => highest.value,
            _ => own()?,
        };
        Some(Proposal { ballot: self.ballot, value })
    }
}

/// The role that finds out whether a proposal was chosen. Each proposer is the distinguished
/// learner of its own proposals (section 2.3), and tells the other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Learner<V> {
    proposal: Proposal<V>,
    quorum: usize,
    accepted: BTreeSet<NodeId>,
}

impl<V> Learner<V> {
    /// Starts counting the acceptors of `proposal`.
    pub fn new(proposal: Proposal<V>, quorum: usize) -> Self {
        Self { proposal, quorum, accepted: BTreeSet::new() }
    }

    /// The proposal.
    pub fn proposal(&self) -> &Proposal<V> {
        &self.proposal
    }

    /// Records a [`Reply::Accepted`]. One for another ballot is ignored.
    pub fn on_accepted(&mut self, from: NodeId, ballot: Ballot) {
        if ballot == self.proposal.ballot {
            self.accepted.insert(from);
        }
    }

    /// The value, once a quorum has accepted it.
    pub fn chosen(&self) -> Option<&V> {
        (self.accepted.len() >= self.quorum).then_some(&self.proposal.value)
    }
}
