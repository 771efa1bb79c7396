//! The program in each process. It does what the library's proposer thread does, in virtual time.
//!
//! A round has up to three requests: transfers that read two accounts or scan all of them, and
//! writes that read nothing. Transfers read the local replica however far it lags, and the earlier
//! writes of their round, so only the validation on the replicas keeps the total. An account with
//! the balance 0 is deleted, so absent keys are validated too.

use std::collections::VecDeque;

use strandline::replicated::protocol::{Outcome, Reply, Session, Snapshot};
use strandline_engine as engine;
use strandline_engine::{Batch, KeyspaceId};
use strandline_replication::ReplicaId;
use strandline_replication::group::{Completion, Failure, Tag};

use super::audit::{ACCOUNT_PREFIX, ACCOUNTS, balance, client_key, receipt_key};
use super::{ClientEvent, GROUP, World};
use crate::driver::replicas::stopped;
use crate::simulation::workload::machine::lock;
use crate::world::time::{MILLISECOND, Time};
use crate::world::violation::{CheckResult, Checker, Violation};

const ATTEMPT_TIMEOUT: u64 = 100 * MILLISECOND;

pub(crate) struct Client {
    id: u64,
    session: Session,
    /// The unfinished requests of the round.
    round: VecDeque<Request>,
    /// The time at which the round is given up.
    deadline: Time,
    /// The token of the attempt that the client is waiting for.
    awaited: Option<u64>,
    /// Whether a transfer has been committed after the end of the faults.
    has_settled: bool,
}

struct Request {
    serial: u64,
    is_transfer: bool,
    body: Vec<u8>,
}

impl Client {
    pub(super) fn new(id: u64) -> Self {
        let session = Session::new(u32::try_from(id).expect("a run is short"));
        let round = VecDeque::new();
        Self { id, session, round, deadline: Time(0), awaited: None, has_settled: false }
    }

    pub(super) fn has_finished(&self) -> bool {
        self.has_settled && self.round.is_empty()
    }
}

impl World {
    /// Proposes the unfinished requests of the round, or of a new one.
    pub(super) fn act(&mut self, node: ReplicaId) -> CheckResult {
        if self.queue.now() >= self.client(node).deadline {
            self.give_up(node);
        }
        if self.client(node).has_finished() {
            return Ok(());
        }
        if self.client(node).round.is_empty() {
            self.begin_round(node).map_err(|error| stopped((GROUP, node), error))?;
        }

        let token = self.next_serial();
        let client = self.client(node);
        client.awaited = Some(token);
        let encode = |(position, request): (u64, &Request)| {
            [&client.session.entry_prefix(position, 0)[..], &request.body].concat()
        };
        let entries = match client.session.opening_entry() {
            Some(entry) => vec![entry],
            None => (0..).zip(&client.round).map(encode).collect(),
        };

        // Some proposals are held up on their way, and arrive after later ones.
        let is_late = self.has_faults() && self.random.chance(30);
        let delay = if is_late { self.random.below(3 * ATTEMPT_TIMEOUT) } else { 50 };
        self.schedule(node, delay, ClientEvent::Propose { token, entries });
        self.schedule(node, ATTEMPT_TIMEOUT, ClientEvent::TimeOut { token });
        Ok(())
    }

    fn begin_round(&mut self, node: ReplicaId) -> engine::Result<()> {
        let mut view = Snapshot::new(self.running(node).expect("the node runs").db().view());
        let id = self.client(node).id;
        let count = 1 + self.random.below(3);
        let round =
            (0..count).map(|_| self.choose(id, &mut view)).collect::<engine::Result<_>>()?;
        let deadline = self.queue.now().after(self.random.below(4 * ATTEMPT_TIMEOUT));

        let client = self.client(node);
        client.session.begin_round();
        (client.round, client.deadline) = (round, deadline);
        Ok(())
    }

    fn choose(&mut self, client: u64, view: &mut Snapshot) -> engine::Result<Request> {
        let kind = self.random.below(100);

        // Every write leaves a receipt, and records that it is its client's latest.
        let (serial, mut batch) = (self.next_serial(), Batch::new());
        batch.put(KeyspaceId::DEFAULT, &receipt_key(serial), b"")?;
        batch.put(KeyspaceId::DEFAULT, &client_key(client), &serial.to_le_bytes())?;
        if kind < 30 {
            let body = view.write(&[], &[], &batch)?;
            return Ok(Request { serial, is_transfer: false, body });
        }

        let from = self.random.index(ACCOUNTS.len());
        let to = (from + 1 + self.random.index(ACCOUNTS.len() - 1)) % ACCOUNTS.len();
        let amount = [1, 2][self.random.index(2)];
        for (account, change) in [(ACCOUNTS[from], -amount), (ACCOUNTS[to], amount)] {
            match balance(view.state(), account)? + change {
                0 => batch.delete(KeyspaceId::DEFAULT, account)?,
                balance => batch.put(KeyspaceId::DEFAULT, account, &balance.to_le_bytes())?,
            }
        }

        self.stats.transactions += 1;
        let body = match kind {
            ..50 => view.write(&[], &[ACCOUNT_PREFIX], &batch)?,
            _ => view.write(&[ACCOUNTS[from], ACCOUNTS[to]], &[], &batch)?,
        };
        Ok(Request { serial, is_transfer: true, body })
    }

    fn give_up(&mut self, node: ReplicaId) {
        let client = self.client(node);
        if client.round.is_empty() {
            return;
        }
        let (round, is_unknown) = (std::mem::take(&mut client.round), client.session.give_up());

        for serial in round.iter().map(|request| request.serial) {
            self.trace(|| format!("node {node} abandons write {serial}; unknown: {is_unknown}"));
            if is_unknown {
                self.stats.unknown += 1;
            } else {
                self.stats.refused += 1;
                lock(&self.state.audit).reject(serial);
            }
        }
    }

    pub(super) fn time_out(&mut self, node: ReplicaId, token: u64) -> CheckResult {
        let unknown = Completion {
            tag: Tag { sequence: token, ..Tag::default() },
            replies: Vec::new(),
            executed: 0,
            last: Default::default(),
            failure: Some(Failure::Unknown),
        };
        self.complete(node, &unknown)
    }

    /// Ends an attempt, unless it has ended before.
    pub(super) fn complete(&mut self, node: ReplicaId, done: &Completion) -> CheckResult {
        let client = self.client(node);
        if client.awaited.take_if(|token| *token == done.tag.sequence).is_none() {
            return Ok(());
        }

        if client.session.opening_entry().is_some() {
            client.session.finish_opening(done);
        } else {
            let finished = client.session.finish_attempt(done);
            let (replies, is_forgotten) =
                finished.map_err(|error| stopped((GROUP, node), error))?;
            replies.iter().try_for_each(|reply| self.finish_request(node, reply))?;
            if is_forgotten {
                self.give_up(node);
            }
            self.stats.retries += u64::from(!self.client(node).round.is_empty());
        }

        self.hash = self.hash.bytes(&done.replies);
        let pause = self.random.below(20 * MILLISECOND);
        self.schedule(node, pause, ClientEvent::Act);
        Ok(())
    }

    fn finish_request(&mut self, node: ReplicaId, reply: &Reply) -> CheckResult {
        let is_settling = !self.has_faults();
        let client = self.client(node);
        let request = client.round.pop_front().expect("each reply has a request");
        client.has_settled |= is_settling && request.is_transfer && reply.outcome == Outcome::Done;
        self.trace(|| format!("node {node} gets {reply:?} for write {:?}", request.serial));

        match reply.outcome {
            Outcome::Done => {
                self.stats.acknowledged += 1;
                lock(&self.state.audit).acknowledge(request.serial, reply.index);
            }
            Outcome::Conflict if request.is_transfer => {
                self.stats.refused += 1;
                lock(&self.state.audit).reject(request.serial);
            }
            _ => {
                let reason = format!("node {node} gets the impossible reply {reply:?}");
                return Err(Violation::new(Checker::Replies, reason));
            }
        }
        Ok(())
    }
}
