//! Checks that a request with a receipt is executed at most once, and that its result is not lost.
//!
//! A sender repeats its recent requests on any node of their group, as if it had lost their
//! replies. Sometimes the first attempt is delayed until after a repetition. The simulator sees the
//! reply to every copy.
//!
//! | request | its result |
//! |---|---|
//! | `INCR`, alone or in a transaction | the new value of a counter |
//! | `BLPOP` | a job, each of which is pushed once by a request with a receipt |
//!
//! All copies must get the same reply or `UNKNOWN`, which excludes a second execution. No two
//! requests may get the same result, which they would if the first one's write were lost.

use std::collections::BTreeMap;

use easy_ext::ext;
use strandline_engine::GroupId;
use strandline_redis::executor::{OPCODE_COMMAND, OPCODE_TRANSACTION, Stop, Transaction};
use strandline_redis::request::{Envelope, Receipt};
use strandline_replication::group::Completion;
use strandline_simulation::driver::{Address, World};
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::violation::{CheckResult, ensure};

use super::commands::Space;
use super::{Purpose, RedisProposals, Serving};

/// Only this many of a group's latest requests are sent again.
const RECENT_MAX: usize = 8;
/// A node forgets its oldest blocked copy when it has more than this many.
const TICKETS_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Increment,
    Transaction,
    Push,
    Pop,
}

/// A request, and what has happened to its copies.
#[derive(Debug)]
struct Sent {
    kind: Kind,
    group: GroupId,
    receipt: Receipt,
    /// Whether its first attempt is still on its way.
    is_delayed: bool,
    reply: Option<Vec<u8>>,
}

impl Sent {
    fn encode(&self, space: Space, ticket: u64, is_repeated: bool) -> Vec<u8> {
        let line = space.expand(&match self.kind {
            Kind::Increment | Kind::Transaction => "incr ~counter".to_owned(),
            Kind::Push => format!("rpush ~tasks job{}", self.receipt.id),
            Kind::Pop => "blpop ~tasks 0".to_owned(),
        });
        let words = line.split(' ').map(str::as_bytes);
        let mut transaction = Transaction::default();
        let mut arguments = vec![&b""[..]];
        let opcode = if self.kind == Kind::Transaction {
            transaction.push(words);
            arguments.extend(transaction.arguments());
            OPCODE_TRANSACTION
        } else {
            arguments.extend(words);
            OPCODE_COMMAND
        };

        let receipt = Some(self.receipt);
        let envelope = Envelope { ticket, receipt, is_repeated, ..Envelope::internal(opcode) };
        space.enclose(envelope, &arguments)
    }
}

/// The history of the requests with receipts.
#[derive(Debug, Default)]
pub(super) struct Receipts {
    /// By the id of their receipt.
    sent: BTreeMap<u64, Sent>,
    /// The request that has got each value of the counter and each job.
    results: BTreeMap<Vec<u8>, u64>,
}

impl Receipts {
    /// Checks the reply to a copy of a request. Returns whether an earlier copy has got it too.
    fn check(&mut self, id: u64, reply: &[u8]) -> CheckResult<bool> {
        if reply.is_empty() || reply.starts_with(b"-") {
            return Ok(false);
        }
        let sent = self.sent.get_mut(&id).expect("the request was sent");
        let text = reply.escape_ascii();
        if let Some(first) = &sent.reply {
            let first_text = first.escape_ascii();
            ensure!(first == reply, ExactlyOnce, "request {id} got {first_text} and then {text}");
            return Ok(true);
        }
        sent.reply = Some(reply.to_vec());

        if sent.kind != Kind::Push {
            let result = reply.strip_prefix(b"*1\r\n").unwrap_or(reply);
            let owner = *self.results.entry(result.to_vec()).or_insert(id);
            ensure!(owner == id, Linearizability, "the requests {owner} and {id} both got {text}");
        }
        Ok(false)
    }
}

#[ext(ReceiptWorkload)]
pub(crate) impl<S: Serving> World<S> {
    /// Sometimes sends a new request with a receipt to a node, or a copy of a recent one.
    fn add_attempt(&mut self, id: S::Address) -> CheckResult {
        if !self.is_workload_due(300) {
            return Ok(());
        }
        let random = self.stream(FaultClass::Transactions);
        let kind = [Kind::Increment, Kind::Transaction, Kind::Push, Kind::Pop][random.index(4)];
        let age = random.index(2 * RECENT_MAX);
        let is_delayed = random.chance(300);
        let token = self.next_serial();
        let sent_ms = self.nodes[&id].clock.wall_ms(self.queue.now());

        let all = &mut self.state.workloads().receipts.sent;
        let recent = all.values().rev().filter(|sent| sent.group == id.group()).take(RECENT_MAX);
        let number = recent.map(|sent| sent.receipt.id).nth(age).unwrap_or(token);
        let receipt = Receipt { id: token, sent_ms };
        let new = Sent { kind, group: id.group(), receipt, is_delayed: true, reply: None };
        let sent = all.entry(number).or_insert(new);

        let is_first = sent.is_delayed && !is_delayed;
        sent.is_delayed &= !is_first;
        let ticket = if sent.kind == Kind::Pop { token } else { 0 };
        let request = sent.encode(Space::of::<S>(3, "{0}"), ticket, !is_first);

        let Some(process) = self.process_mut(id) else { return Ok(()) };
        let server = &mut process.program;
        if ticket != 0 {
            server.attempts.push_back((number, server.redis.waiters.register(ticket)));
            if server.attempts.len() > TICKETS_MAX {
                server.attempts.pop_front();
            }
        }
        self.propose(id, token, Purpose::Attempt(number), vec![request])
    }

    /// Takes the outcome of a copy of the request whose receipt has the id `receipt`.
    fn finish_attempt(&mut self, receipt: u64, mut done: Completion) -> CheckResult {
        Stop::take(&mut done.replies);
        let is_replayed = self.state.workloads().receipts.check(receipt, &done.replies)?;
        self.stats.replayed += u64::from(is_replayed);
        Ok(())
    }

    /// Checks the replies that have reached the blocked copies on a node.
    fn read_served_attempts(&mut self, id: S::Address) -> CheckResult {
        let Some(process) = &self.nodes[&id].process else { return Ok(()) };
        for (receipt, ticket) in &process.program.attempts {
            if let Some(delivery) = ticket.take_delivery() {
                self.state.workloads().receipts.check(*receipt, &delivery.reply)?;
            }
        }
        Ok(())
    }
}
