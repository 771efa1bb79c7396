//! The program in each process. It does what the library's proposer does, in virtual time.
//!
//! It makes up to three requests at a time, often while earlier ones are in flight: transfers that
//! read two accounts or scan all of them, and writes that read nothing. Transfers read the local
//! replica however far it lags, and the writes that were made with them, so only the validation on
//! the replicas keeps the total. Some have a deadline. An account with the balance 0 is deleted, so
//! absent keys are validated too.

use std::collections::VecDeque;

use easy_ext::ext;
use strandline::replicated::protocol::{Outcome, Reply, Session, Setback, Snapshot};
use strandline_engine as engine;
use strandline_engine::{Batch, KeyspaceId};
use strandline_replication::ReplicaId;
use strandline_replication::group::{Completion, Failure, Tag};
use strandline_simulation::world::time::{MILLISECOND, Time};
use strandline_simulation::world::violation::{CheckResult, Checker, Violation};

use super::audit::{ACCOUNT_PREFIX, ACCOUNTS, balance, client_key, receipt_key};
use super::{Event, LibraryRun, World};
use crate::lock;

const ATTEMPT_TIMEOUT: u64 = 100 * MILLISECOND;

pub(crate) struct Client {
    id: u64,
    session: Session,
    unfinished: VecDeque<Request>,
    /// The time at which they are given up.
    deadline: Time,
    /// Whether a transfer has been committed after the end of the faults.
    has_settled: bool,
}

pub(super) struct Request {
    serial: u64,
    is_transfer: bool,
    body: Vec<u8>,
}

impl Client {
    pub(super) fn new(id: u64) -> Self {
        let session = Session::new(u32::try_from(id).expect("a run is short"));
        Self { id, session, unfinished: VecDeque::new(), deadline: Time(0), has_settled: false }
    }

    pub(super) fn has_finished(&self) -> bool {
        self.has_settled && self.unfinished.is_empty()
    }
}

#[ext(Clients)]
pub(super) impl World {
    /// Starts an attempt if the session has room for one.
    fn act(&mut self, node: ReplicaId) -> CheckResult {
        let now = self.queue.now();
        let client = self.client(node);
        let is_lost =
            client.session.setback() == Some(&Setback::Forgotten) && client.session.uncertain() > 0;
        if is_lost || now >= client.deadline {
            self.give_up(node);
        } else if client.session.setback().is_some() {
            client.session.resume();
            self.stats.retries += 1;
        }
        if self.client(node).has_finished() {
            return Ok(());
        }

        let pause_max = if self.random.chance(300) { MILLISECOND } else { 40 * MILLISECOND };
        let pause = self.random.below(pause_max);
        self.schedule(node, pause, Event::Act(node));

        let client = self.client(node);
        let room = client.session.room();
        let has_room = !room.is_empty() && room.start == client.unfinished.len();
        if has_room
            && !client.has_settled
            && let Err(error) = self.make_requests(node)
        {
            return self.stops(node, &error.into());
        }
        self.propose(node);
        Ok(())
    }

    fn propose(&mut self, node: ReplicaId) {
        let token = self.next_serial();
        let Client { session, unfinished, .. } = self.client(node);
        let room = session.room();
        let positions = room.start..room.end.min(unfinished.len());
        if positions.is_empty() {
            return;
        }

        let entries = match session.begin_opening(token) {
            Some(entry) => vec![entry],
            None => {
                let prefixes = session.begin_attempt(token, positions.len());
                let requests = prefixes.iter().zip(unfinished.range(positions));
                requests.map(|(prefix, request)| [&prefix[..], &request.body].concat()).collect()
            }
        };

        // Some proposals are held up on their way, and arrive after later ones.
        let is_late = self.has_faults && self.random.chance(30);
        let delay = if is_late { self.random.below(3 * ATTEMPT_TIMEOUT) } else { 50 };
        self.schedule(node, delay, Event::Propose { node, token, entries });
        self.schedule(node, ATTEMPT_TIMEOUT, Event::TimeOut { node, token });
    }

    fn make_requests(&mut self, node: ReplicaId) -> engine::Result<()> {
        let mut view = Snapshot::new(self.process(node).expect("the node runs").db().view());
        let id = self.client(node).id;
        for _ in 0..1 + self.random.below(3) {
            let request = self.choose(id, &mut view)?;
            self.client(node).unfinished.push_back(request);
        }

        let deadline = self.queue.now().after(self.random.below(4 * ATTEMPT_TIMEOUT));
        self.client(node).deadline = deadline;
        Ok(())
    }

    fn choose(&mut self, client: u64, view: &mut Snapshot) -> engine::Result<Request> {
        let kind = self.random.below(100);

        // Every write leaves a receipt, and records that it is its client's latest.
        let (serial, mut batch) = (self.next_serial(), Batch::new());
        batch.put(KeyspaceId::DEFAULT, &receipt_key(serial), b"")?;
        batch.put(KeyspaceId::DEFAULT, &client_key(client), &serial.to_le_bytes())?;
        if kind < 30 {
            let body = view.write(&[], &[], None, &batch)?;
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
        let deadline = (kind >= 90).then(|| lock(&self.state.audit).limit(serial, 2 * (kind - 90)));
        let body = match kind {
            ..50 => view.write(&[], &[ACCOUNT_PREFIX], None, &batch)?,
            _ => view.write(&[ACCOUNTS[from], ACCOUNTS[to]], &[], deadline, &batch)?,
        };
        Ok(Request { serial, is_transfer: true, body })
    }

    fn give_up(&mut self, node: ReplicaId) {
        let client = self.client(node);
        let unknown = client.session.give_up();

        for (position, request) in std::mem::take(&mut client.unfinished).iter().enumerate() {
            let serial = request.serial;
            let is_unknown = position < unknown;
            self.trace(|| format!("node {node} abandons write {serial}; unknown: {is_unknown}"));
            if is_unknown {
                self.stats.unknown += 1;
            } else {
                self.stats.refused += 1;
                lock(&self.state.audit).reject(serial);
            }
        }
    }

    fn time_out(&mut self, node: ReplicaId, token: u64) -> CheckResult {
        let unknown = Completion {
            tag: Tag { sequence: token, ..Tag::default() },
            replies: Vec::new(),
            executed: 0,
            last: Default::default(),
            failure: Some(Failure::Unknown),
        };
        self.complete(node, unknown)
    }

    /// Ends an attempt, unless it has ended before.
    fn complete(&mut self, node: ReplicaId, done: Completion) -> CheckResult {
        let replies = self.client(node).session.finish_attempt(done);
        replies.iter().try_for_each(|reply| self.finish_request(node, reply))
    }

    fn finish_request(&mut self, node: ReplicaId, reply: &Reply) -> CheckResult {
        let is_settling = !self.has_faults;
        let client = self.client(node);
        let request = client.unfinished.pop_front().expect("each reply has a request");
        client.has_settled |= is_settling && request.is_transfer && reply.outcome == Outcome::Done;
        self.trace(|| format!("node {node} gets {reply:?} for write {:?}", request.serial));

        match reply.outcome {
            Outcome::Done => {
                self.stats.acknowledged += 1;
                lock(&self.state.audit).acknowledge(request.serial, reply.index)?;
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
