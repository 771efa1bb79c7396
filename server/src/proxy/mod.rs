//! The proxy on `forward-port`, which hides the shards from clients that know nothing about them.
//!
//! A connection on that port is an ordinary one for authentication, permissions, pub/sub and
//! administration. A simple data command runs on the node's own replica of its group, as on a
//! follower of an unsharded cluster, and [bypasses](Proxy::is_bypassed) the proxy. The proxy takes
//! the rest: pipelines that use several groups, transactions, blocking commands, and commands for
//! a group that has no usable replica on this node.
//!
//! ```text
//!            +- plan: split by slot -+  +- forward --+--> lane in memory --> own replica of group 1
//! pipeline --+                       +--+            |
//!  replies <-+- merge, in order -----+  +- gather ---+--> lane in a tunnel --> leader of group 2
//! ```
//!
//! A client has a lane for each group that it has used lately, so a slow shard or a blocking
//! command delays no other client. A lane needs no socket and no login.

mod forward;
mod gather;
mod lane;
mod merge;
mod plan;
mod resp;
mod transaction;
mod tunnel;

use std::collections::BTreeSet;
use std::ops::Range;

use strandline_node::GroupId;
use strandline_redis::commands::{Command, Handler, Trait, functions};
use strandline_redis::resp::Args;
use tokio::sync::mpsc;

use crate::core::Core;
use crate::core::routing::CROSS_SLOT;
use forward::{Forwarder, Request};
use gather::Gather;
use merge::{Merger, Shape};
use plan::{Plan, runs, slot_of_command};
use resp::encode;
use transaction::{Transaction, may_notify};

pub use forward::{Caller, Cluster, OpenLane};
pub use lane::{LEAVING, Opening, RECALL, STAMP, Stamp, WITHDRAWN, farewell};
pub use merge::Piece;
pub(crate) use resp::{
    OK, combine_function_replies, encode_error, last_entry_id, last_entry_request, scan_page,
};
pub use transaction::OwnCommands;
pub(crate) use tunnel::{Tunnel, Tunnels};

/// A batch is forwarded when it reaches this many commands or [`BATCH_LEN_MAX`] bytes.
const BATCH_COMMANDS_MAX: usize = 1024;
const BATCH_LEN_MAX: usize = 1 << 20;

/// A long `MGET` is executed in parts of this many requests.
const REQUESTS_MAX: usize = 4096;

const ABORTED: &str = "EXECABORT Transaction discarded because of previous errors.";

/// The proxy's state for one client.
#[derive(Debug, Default)]
pub struct Proxy {
    forwarder: Forwarder,
    /// The token under which the nodes report the client's requests, or 0.
    tracking_token: u64,
    /// The commands that will be forwarded together, and their size in bytes.
    batch: Vec<Plan>,
    batch_len: usize,
    /// The server commands of the transaction that is the whole batch.
    own_commands: OwnCommands,
    /// Whether this batch, or else the previous one, has a command that cannot bypass the proxy.
    is_needed: bool,
    /// Whether the last command of the batch is `WAIT` or `WAITAOF`.
    is_counting_copies: bool,
    transaction: Option<Transaction>,
    /// The slots of the watched keys.
    watched: BTreeSet<u16>,
}

impl Proxy {
    /// Has the nodes report the client's requests under its tracking token, or stops that.
    pub fn set_tracking(&mut self, token: Option<u64>) {
        self.tracking_token = token.unwrap_or(0);
    }

    /// Returns the token of [`set_tracking`](Self::set_tracking), or 0.
    pub fn tracking_token(&self) -> u64 {
        self.tracking_token
    }

    /// Returns whether the proxy executes this command, and not the client's own node.
    pub fn handles(&self, command: &Command, args: Args<'_>, is_sharded: bool) -> bool {
        match command.name {
            "quit" | "reset" => false,
            _ if self.transaction.is_some() => true,
            // In a sharded database, any node can send a message to all others.
            "publish" => !is_sharded,
            "wait" | "waitaof" => true,
            "function" => functions::needs_executor(args),
            _ if command.runs_script() || command.group == "transactions" => true,
            _ => !matches!(command.handler, Handler::Server),
        }
    }

    /// Returns whether a command that the proxy executes is sent to one group after another.
    pub fn visits_groups(&self, command: &Command, is_sharded: bool) -> bool {
        is_sharded && !self.in_transaction() && Gather::of(command).is_some()
    }

    /// Returns whether the next command can bypass the proxy if this node can execute it.
    pub fn may_be_bypassed(&self) -> bool {
        !(self.in_transaction() || self.has_batch() && self.is_needed)
    }

    /// Decides whether the connection executes the next command itself. `is_local` says that it
    /// could, and `is_last` that the command ends its pipeline.
    ///
    /// A command that needs the proxy must wait for those that have bypassed it, whereas one batch
    /// runs in all groups at once. A client whose pipelines need the proxy therefore stays with it.
    pub fn is_bypassed(&mut self, is_local: bool, is_last: bool) -> bool {
        if self.has_batch() {
            self.is_needed |= !is_local;
            return false;
        }

        let is_bypassed = is_local && (is_last || !self.is_needed);
        if !is_bypassed {
            self.is_needed = !is_local;
        }
        is_bypassed
    }

    /// Returns whether a command may write, or `None` if it only joins a transaction.
    pub fn writes(&self, command: &Command, args: Args<'_>) -> Option<bool> {
        match &self.transaction {
            Some(transaction) => (command.name == "exec").then(|| transaction.has_writes()),
            None => Some(command.may_write() || command.changes_functions(args)),
        }
    }

    /// Returns whether the client is between `MULTI` and `EXEC`.
    pub fn in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Returns the numbered database that a `SELECT` of the open transaction has chosen.
    pub fn selected(&self) -> Option<usize> {
        self.transaction.as_ref()?.selected()
    }

    /// Returns the bytes of the open transaction.
    pub fn kept_len(&self) -> usize {
        self.transaction.as_ref().map_or(0, Transaction::len)
    }

    /// Returns the bytes of the batch, which is copied once more when it is forwarded.
    pub fn buffered_len(&self) -> usize {
        2 * self.batch_len
    }

    /// Returns whether a command would be kept in the open transaction.
    pub fn queues(&self, command: &Command) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| !transaction.has_failed())
            && !command.has(Trait::NotQueued)
    }

    /// Makes an open transaction fail, because one of its commands was refused.
    pub fn abort_transaction(&mut self) {
        if let Some(transaction) = &mut self.transaction {
            transaction.fail();
        }
    }

    /// Returns whether any command waits to be forwarded.
    pub fn has_batch(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Returns whether the batch must be forwarded before another command is added.
    pub fn is_full(&self) -> bool {
        self.batch.len() >= BATCH_COMMANDS_MAX || self.batch_len >= BATCH_LEN_MAX
    }

    /// Returns whether the batch is one command that may wait without a limit.
    pub fn is_blocking(&self) -> bool {
        self.batch.last().is_some_and(Plan::is_blocking)
    }

    /// Returns whether the batch is `WAIT` or `WAITAOF`, which block but remove nothing.
    pub fn is_counting_copies(&self) -> bool {
        self.is_counting_copies
    }

    /// Takes the server commands of the transaction that is the whole batch. The connection must
    /// run them if the transaction succeeds, and merge their replies in.
    pub fn take_own_commands(&mut self) -> OwnCommands {
        std::mem::take(&mut self.own_commands)
    }

    /// Returns whether a command must be the only one in its batch.
    pub fn runs_alone(&self, command: &Command, args: Args<'_>) -> bool {
        match &self.transaction {
            Some(transaction) => {
                matches!(command.name, "exec" | "discard")
                    && (!self.watched.is_empty() || transaction.has_own_commands())
            }
            None => command.name != "multi" && Plan::runs_alone(command, args),
        }
    }

    /// Returns whether a command must wait for the batch, because it could tell another client about
    /// a write that is still on its way to another shard.
    pub fn must_follow_batch(&self, command: &Command, args: Args<'_>) -> bool {
        let slot = match &self.transaction {
            Some(transaction) if command.name == "exec" && transaction.may_notify() => {
                transaction.slots().first().copied()
            }
            None if may_notify(command) => slot_of_command(command, args),
            _ => return false,
        };

        self.batch.iter().flat_map(Plan::written_slots).any(|earlier| earlier != slot.unwrap_or(0))
    }

    /// Adds a command of valid shape to the batch.
    pub fn add(&mut self, core: &Core, is_sharded: bool, command: &Command, args: Args<'_>) {
        let plan = match (command.name, self.transaction.take()) {
            ("multi", None) => {
                self.transaction = Some(Transaction::default());
                Plan::Reply(OK.to_vec())
            }
            ("exec", None) => Plan::Reply(encode_error("ERR EXEC without MULTI")),
            ("discard", None) => Plan::Reply(encode_error("ERR DISCARD without MULTI")),
            ("exec", Some(transaction)) => self.plan_exec(transaction),
            ("discard", Some(_)) | ("unwatch", None) => Plan::Unwatch(OK.to_vec()),
            (_, Some(transaction)) => {
                Plan::Reply(self.transaction.insert(transaction).queue(is_sharded, command, args))
            }
            (_, None) => Plan::new(core, is_sharded, command, args),
        };

        self.batch_len += args.from(0).map(<[u8]>::len).sum::<usize>();
        self.is_counting_copies = Gather::of(command) == Some(Gather::Wait);
        self.batch.push(plan);
    }

    fn plan_exec(&mut self, transaction: Transaction) -> Plan {
        if transaction.has_failed() {
            return Plan::Unwatch(encode_error(ABORTED));
        }
        let spans_slots = transaction.slots().union(&self.watched).count() > 1;
        if spans_slots && !self.forwarder.has_lost_watch() {
            return Plan::Unwatch(encode_error(CROSS_SLOT));
        }

        self.batch_len += transaction.len();
        let is_empty = transaction.needs_no_group() && self.watched.is_empty();
        let (request, own_commands) = transaction.into_request(self.watched.pop_first());
        self.watched.clear();
        self.own_commands = own_commands;
        if is_empty { Plan::Reply(b"*0\r\n".to_vec()) } else { Plan::Single(request) }
    }

    /// Forwards the batch. `sender` gets the pieces of the replies when there are many or they are
    /// long, and the last ones are returned. Without it, each piece is a whole reply.
    pub async fn forward(
        &mut self,
        cluster: &Cluster,
        sender: Option<&mpsc::Sender<Vec<Piece>>>,
    ) -> Vec<Piece> {
        let batch = std::mem::take(&mut self.batch);
        self.batch_len = 0;
        self.forwarder.prepare(&cluster.caller);
        let _running = cluster.tunnels.delay_removal();
        let is_watched = matches!(&batch[..], [Plan::Single(request)] if request.is_watched);

        let mut merger = Merger::new(&cluster.core.client_memory, sender);
        let mut requests = Vec::new();
        for plan in batch {
            self.begin(cluster, plan, &mut requests, &mut merger).await;
        }
        self.forwarder.execute(cluster, requests, &mut merger).await;

        if is_watched {
            self.forwarder.unwatch(true);
        }
        merger.into_rest()
    }

    /// Adds the requests of a command to `requests`, or executes a command that runs alone.
    async fn begin(
        &mut self,
        cluster: &Cluster,
        plan: Plan,
        requests: &mut Vec<Request>,
        merger: &mut Merger<'_>,
    ) {
        let shape = match plan {
            Plan::Reply(reply) => Shape::Ready(reply),
            Plan::Single(request) => {
                requests.push(request);
                Shape::Whole
            }
            Plan::Split(parts) => {
                let shape = Shape::Sum { parts: parts.len(), is_write: !parts[0].is_read };
                requests.extend(parts);
                shape
            }
            Plan::Values(args) => {
                return self.begin_values(cluster, args.args(), requests, merger).await;
            }
            Plan::Tail { slot, args, keys } => {
                match self.resolve_last_ids(cluster, slot, args.args(), keys).await {
                    Ok(request) => {
                        requests.push(request);
                        Shape::Whole
                    }
                    Err(reply) => Shape::Ready(reply),
                }
            }
            Plan::Gather(kind, args) => {
                Shape::Ready(kind.run(&mut self.forwarder, cluster, args.args()).await)
            }
            Plan::Watch(request) => {
                self.watched.insert(request.slot);
                Shape::Ready(self.forwarder.watch(cluster, request).await)
            }
            Plan::FailedWatch(slot) => {
                self.watched.insert(slot);
                self.forwarder.break_watch();
                Shape::Ready(encode_error(CROSS_SLOT))
            }
            Plan::Unwatch(reply) => {
                self.watched.clear();
                self.forwarder.unwatch(false);
                Shape::Ready(reply)
            }
        };

        merger.expect(shape);
    }

    /// Adds the requests of an `MGET`. A long one is executed meanwhile, so that its requests do
    /// not take many times its own size.
    async fn begin_values(
        &mut self,
        cluster: &Cluster,
        args: Args<'_>,
        requests: &mut Vec<Request>,
        merger: &mut Merger<'_>,
    ) {
        merger.expect(Shape::Values { parts: runs(args).count(), count: args.len() - 1 });

        for (slot, keys) in runs(args) {
            let words = [0].into_iter().chain(keys).map(|at| args.at(at));
            requests.push(Request::read(slot, encode(words)));
            if requests.len() >= REQUESTS_MAX {
                self.forwarder.execute(cluster, std::mem::take(requests), merger).await;
            }
        }
    }

    /// Returns the group and the stamp of the last batch, if that was a blocking command which has
    /// got `UNKNOWN` although the group may have its receipt.
    pub fn take_abandoned(&mut self) -> Option<(GroupId, Stamp)> {
        self.forwarder.take_abandoned()
    }

    /// Closes the lanes. That ends a batch whose [`forward`](Self::forward) was cancelled.
    pub fn disconnect(&mut self) {
        self.forwarder.disconnect();
    }

    /// Replaces each `$` of an `XREAD` by the id of the last entry of its stream, so that the command
    /// can be repeated without skipping entries. An error is returned as its encoded reply.
    async fn resolve_last_ids(
        &mut self,
        cluster: &Cluster,
        slot: u16,
        args: Args<'_>,
        keys: Range<usize>,
    ) -> Result<Request, Vec<u8>> {
        let mut words: Vec<Vec<u8>> = args.from(0).map(<[u8]>::to_vec).collect();
        for (key_at, id_at) in keys.clone().zip(keys.end..).filter(|(_, at)| args.at(*at) == b"$") {
            let last = Request::read(slot, encode(last_entry_request(args.at(0), args.at(key_at))));
            let reply = self.forwarder.execute_one(cluster, last).await;
            words[id_at] = last_entry_id(&reply).ok_or_else(|| reply.clone())?.to_vec();
        }

        let bytes = encode(words.iter().map(Vec::as_slice));
        Ok(Request { is_blocking: true, ..Request::read(slot, bytes) })
    }
}
