//! Writes on their way into the log: proposed here if this node leads, and forwarded to the leader if not.
//!
//! What sessions hand over together is offered to the replica together, as far as it is small. What is accepted
//! is registered under the index that it has, before the replica can apply it.
//!
//! A forward that surely was not sent is refused with a word that clients retry; one that was sent is
//! answered by the leader, or not at all, and then the session calls its outcome unknown.

use std::sync::Arc;

use strandline_engine::{EntryHeader, Index};
use strandline_replication::{Outcome, Output, RejectReason, ReplicaId, Role, Term};

use super::Frame;
use super::answer::refusal_text;
use super::driver::Driver;
use super::forward::{Answer, Forward};
use super::group::Proposal;
use super::question::LogId;
use crate::runtime::submission::{Mailbox, ProposalBatch};
use strandline_node::clock;
use strandline_redis::resp::Reply;

/// Bytes of entries that are offered together at the most. What is larger is offered alone, so that nobody else is
/// refused because it is too large.
const OFFER_LEN_MAX: usize = 64 << 10;

/// Runs whose entries follow one another.
#[derive(Default)]
struct Offer {
    payloads: Vec<Vec<u8>>,
    len: usize,
    /// How many entries each has, and who waits for their answers.
    runs: Vec<(u64, Option<ProposalBatch>)>,
}

impl Driver {
    /// Proposes runs here, or forwards them to the leader.
    pub(super) fn propose(&mut self, proposals: Vec<Proposal>) {
        // Time is the leader's (D4), and whoever wrote them may have gone by another one's.
        let now_ms = clock::now_ms();
        let mut offer = Offer::default();
        for proposal in proposals {
            let Some(Proposal { payloads, run }) = self.admit(proposal, now_ms) else { continue };
            let len: usize = payloads.iter().map(Vec::len).sum();
            if offer.len + len > OFFER_LEN_MAX {
                self.offer(std::mem::take(&mut offer));
            }
            offer.len += len;
            offer.runs.push((u64::try_from(payloads.len()).expect("a length is a word"), run));
            offer.payloads.extend(payloads);
        }
        self.offer(offer);
    }

    /// What is to be proposed by this node now. All else is held back, forwarded or refused.
    fn admit(&mut self, proposal: Proposal, now_ms: u64) -> Option<Proposal> {
        let Proposal { mut payloads, run } = self.hold(proposal)?;
        if self.role != Role::Leader {
            let leader = self.group.status().and_then(|status| status.leader);
            if let Some(leader) = leader.filter(|leader| *leader != self.group.own) {
                self.forward(leader, payloads, run);
                return None;
            }
        } else if self.prepared_in != self.term() {
            self.refuse(run, &RejectReason::Overloaded);
            return None;
        }
        let mut entries = payloads.iter_mut();
        if let Err(error) = entries.try_for_each(|entry| EntryHeader::stamp_time(entry, now_ms)) {
            self.refuse(run, &RejectReason::Invalid { reason: error.to_string() });
            return None;
        }
        Some(Proposal { payloads, run })
    }

    /// All of it is accepted, or nothing.
    fn offer(&mut self, offer: Offer) {
        if offer.payloads.is_empty() {
            return;
        }
        let reason = match self.offer_entries(offer.payloads) {
            Some(Outcome::Accepted { first, term, .. }) => {
                return self.register(offer.runs, first, term);
            }
            Some(Outcome::Refused { reason, .. }) => {
                self.health.refused(&reason);
                reason
            }
            _ => RejectReason::Stopped,
        };
        for (_, run) in offer.runs {
            self.refuse(run, &reason);
        }
    }

    /// Offers entries to the replica: all are accepted, or none. No outcome if that has stopped it.
    pub(super) fn offer_entries(&mut self, entries: Vec<Vec<u8>>) -> Option<Outcome> {
        let token = self.token();
        let mut offered = Output::default();
        let failed = self.replica.offer(token, entries, None, &mut offered);
        self.note_failure(failed);
        offered.outcomes.pop()
    }

    /// The first entry of the first run stands at `first`.
    fn register(&self, runs: Vec<(u64, Option<ProposalBatch>)>, mut first: Index, term: Term) {
        let mut submissions = self.submissions.lock();
        for (count, run) in runs {
            submissions.extend(run.map(|run| ProposalBatch { first, term: term.0, ..run }));
            first.0 += count;
        }
    }

    pub(super) fn term(&self) -> Term {
        self.replica.hard_state().term
    }

    fn forward(&mut self, leader: ReplicaId, payloads: Vec<Vec<u8>>, run: Option<ProposalBatch>) {
        // Nobody forwards for others twice, and housekeeping is the leader's own.
        let Some(run) = run else { return };
        if Arc::ptr_eq(&run.mailbox, &self.remote) {
            return self.refuse(Some(run), &RejectReason::NotLeader { leader: None });
        }
        let id = self.token();
        let forward = Forward { id, protocol: run.protocol, payloads };
        if self.peers.send(leader, Frame::Forward(forward.encode())) {
            self.forwarded.insert(id, run, leader);
        } else {
            self.refuse(Some(run), &RejectReason::NotLeader { leader: Some(leader) });
        }
    }

    /// Answers a run of which nothing was proposed.
    pub(super) fn refuse(&self, run: Option<ProposalBatch>, reason: &RejectReason) {
        let Some(run) = run else { return };
        self.answer(run, refusal_text(reason).as_bytes());
    }

    fn answer(&self, mut run: ProposalBatch, text: &[u8]) {
        if Arc::ptr_eq(&run.mailbox, &self.remote) {
            let answer = Answer { id: run.number, mark: LogId::default(), outcome: Err(text) };
            self.peers.send(ReplicaId(run.session), Frame::ForwardAnswer(answer.encode()));
            return;
        }
        run.replies.clear();
        let text = String::from_utf8_lossy(text);
        for _ in 0..run.count {
            Reply::new(&mut run.replies, run.protocol).error(&text);
        }
        Mailbox::deliver(run);
    }

    pub(super) fn take_forward(&mut self, from: ReplicaId, forward: Forward) {
        let run = ProposalBatch {
            first: Index(0),
            term: 0,
            count: u64::try_from(forward.payloads.len()).unwrap_or(u64::MAX),
            answered: 0,
            protocol: forward.protocol,
            session: from.0,
            number: forward.id,
            cost: 0,
            replies: Vec::new(),
            mailbox: self.remote.clone(),
        };
        self.propose(vec![Proposal { payloads: forward.payloads, run: Some(run) }]);
    }

    pub(super) fn take_answer(&mut self, answer: &Answer<'_>) {
        let Some(mut run) = self.forwarded.take(answer.id) else { return };
        match answer.outcome {
            Ok(replies) => {
                // Its last entry is all that is asked for from here on.
                (run.first, run.answered) = (answer.mark.index, 1);
                run.term = answer.mark.term;
                run.replies.clear();
                run.replies.extend_from_slice(replies);
                Mailbox::deliver(run);
            }
            Err(reason) => self.answer(run, reason),
        }
    }

    /// Sends the answers of runs that other nodes forwarded.
    pub(super) fn answer_remote(&self) {
        let mut runs = Vec::new();
        self.remote.take(&mut runs);
        for run in runs {
            let (id, mark) = (run.number, run.mark());
            let answer = Answer { id, mark, outcome: Ok(&run.replies) };
            self.peers.send(ReplicaId(run.session), Frame::ForwardAnswer(answer.encode()));
        }
    }
}
