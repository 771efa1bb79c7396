//! The proxy, which hides the groups of a database from clients that know nothing about them. It
//! serves `forward-port`, and every port while prefixes are spread.
//!
//! A connection with a proxy is an ordinary one for authentication, permissions, pub/sub and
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

mod execution;
mod forward;
mod gather;
mod lane;
mod merge;
mod numbered;
mod order;
mod plan;
mod request;
mod resp;
mod transaction;
mod tunnel;

use strandline_client::split_replies;
use strandline_node::GroupId;
use strandline_redis::commands::{Command, Handler, Trait, functions};
use strandline_redis::resp::Args;
use tokio::sync::mpsc;

use crate::core::routing::{Division, Slots};
use crate::core::trials::{Example, FindingKind};
use execution::Execution;
use forward::Forwarder;
use gather::Gather;
use merge::Merger;
use order::{Pipeline, refusal_after};
use plan::Plan;
use transaction::{Transaction, may_notify, may_publish};

pub use forward::{Caller, Cluster, OpenLane};
pub(crate) use gather::ShareLibraries;
pub use lane::{Opening, PUBLISHED, RECALL, STAMP, Stamp, farewell, leaving};
pub use merge::ReplyPiece;
pub(crate) use order::AwaitMessages;
pub use order::SocketRead;
pub use plan::Scope;
pub use request::Outcome;
pub(crate) use resp::{
    ALL_LIBRARIES, OK, array, changed_library, combine_function_replies, confirm_libraries,
    encode_error, last_entry_id, last_entry_request, scan_page,
};
pub use transaction::OwnCommands;
pub(crate) use tunnel::{Tunnel, Tunnels};

/// A batch is forwarded when it reaches this many commands or [`BATCH_LEN_MAX`] bytes.
const BATCH_COMMANDS_MAX: usize = 1024;
const BATCH_LEN_MAX: usize = 1 << 20;

/// A trial reports a pipeline that would wait this often for its earlier writes.
const SLOW_PIPELINE_WAITS: usize = 8;

const ABORTED: &str = "EXECABORT Transaction discarded because of previous errors.";

/// The keys that a client watches.
#[derive(Clone, Copy, Debug, Default)]
struct Watched {
    slots: Slots,
    /// Their slots after the present trials.
    tried: Slots,
    /// The version of the division at the first `WATCH`.
    version: u64,
}

/// The proxy's state for one client.
#[derive(Debug, Default)]
pub struct Proxy {
    forwarder: Forwarder,
    /// The token under which the nodes report the client's requests, or 0.
    tracking_token: u64,
    /// The commands that will be forwarded together, and their size in bytes.
    batch: Vec<Plan>,
    batch_len: usize,
    /// The division by which they were planned.
    division: Division,
    /// The slots that they may write.
    written: Slots,
    /// The same if the present trials had succeeded, and how often this pipeline would have waited.
    tried_written: Slots,
    tried_waits: usize,
    pipeline: Pipeline,
    /// The slot of the last request that could publish, and the same after the present trials.
    message_slot: Option<u16>,
    tried_message_slot: Option<u16>,
    /// Whether the batch must wait until the client's earlier messages have been delivered.
    awaits_messages: bool,
    /// The server commands of the transaction that is the whole batch.
    own_commands: OwnCommands,
    /// Whether this batch, or else the previous one, has a command that cannot bypass the proxy.
    is_needed: bool,
    /// Whether the last command of the batch is `WAIT` or `WAITAOF`.
    is_counting_copies: bool,
    transaction: Option<Transaction>,
    watched: Option<Watched>,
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

    /// Returns whether a command that the proxy executes is sent to all groups.
    pub fn visits_groups(&self, scope: Scope<'_>, command: &Command, args: Args<'_>) -> bool {
        !self.in_transaction() && scope.gather_of(command, args).is_some()
    }

    /// Returns the slots of a request that works now but will be refused if the present trials
    /// succeed, and its description.
    pub fn conflict(
        &self,
        scope: Scope<'_>,
        command: &Command,
        args: Args<'_>,
    ) -> Option<(Slots, String)> {
        let Watched { slots: watched, tried, .. } = self.watched.unwrap_or_default();
        let refused = |scope: Scope<'_>, watched: Slots| {
            let (slots, is_allowed) = match &self.transaction {
                Some(transaction) if command.name == "exec" => {
                    let (slots, is_separable) = transaction.slots(scope);
                    (slots.and(watched), is_separable && self.watched.is_none())
                }
                Some(_) => return None,
                None if command.has(Trait::Watches) => {
                    (scope.slots_of(command, args).and(watched), false)
                }
                None => {
                    let slots = scope.slots_of(command, args);
                    (slots, scope.allows(command, args, slots))
                }
            };
            (slots.are_several && !is_allowed).then_some(slots)
        };

        let slots = refused(scope.tried()?, tried).filter(|_| refused(scope, watched).is_none())?;
        let text = self.describe(args);
        Some((slots, if self.watched.is_some() { format!("WATCH ...; {text}") } else { text }))
    }

    /// Returns whether the client has sent `WATCH` since its last transaction.
    pub fn is_watching(&self) -> bool {
        self.watched.is_some()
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

    /// Continues a transaction that the client has begun before it had a proxy.
    pub fn adopt_transaction<'a>(
        &mut self,
        scope: Scope<'_>,
        commands: impl Iterator<Item = (&'static Command, Args<'a>)>,
    ) {
        let transaction = self.transaction.insert(Transaction::default());
        for (command, args) in commands {
            transaction.queue(scope, command, args);
        }
    }

    /// Makes the next transaction fail, because the client has watched keys before it had a proxy.
    pub fn adopt_broken_watch(&mut self) {
        self.watched = Some(Watched::default());
        self.forwarder.break_watch();
    }

    /// Passes on the commands that are executed if this one is added: none if it is only queued, and
    /// the data commands of its transaction before an `EXEC`.
    pub fn for_each_executed(
        &self,
        command: &Command,
        args: Args<'_>,
        mut visit: impl FnMut(Args<'_>),
    ) {
        match (&self.transaction, command.name) {
            (Some(transaction), "exec") => transaction.for_each_forwarded(&mut visit),
            (None, _) | (_, "discard") => {}
            _ => return,
        }
        visit(args);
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
                    && (self.is_watching() || transaction.has_own_commands())
            }
            None => command.name != "multi" && Plan::runs_alone(command, args),
        }
    }

    /// Returns whether a command must wait for the batch. It could tell another client about a write
    /// that is still on its way to another group.
    pub fn must_follow_batch(&self, scope: Scope<'_>, command: &Command, args: Args<'_>) -> bool {
        scope.division.is_divided() && self.must_follow(self.written, scope, command, args)
    }

    fn must_follow(
        &self,
        written: Slots,
        scope: Scope<'_>,
        command: &Command,
        args: Args<'_>,
    ) -> bool {
        let notifies = match &self.transaction {
            Some(transaction) => command.name == "exec" && transaction.may_notify(),
            None => may_notify(command, args),
        };
        notifies
            && written.first.is_some()
            && written.and(self.slots_of(scope, command, args)).are_several
    }

    /// Returns whether a command must not bypass the proxy, even if this node could execute it.
    pub fn must_see(&self, scope: Scope<'_>, command: &Command, args: Args<'_>) -> bool {
        self.refusal(scope, command, args).is_some()
            || self.must_await_messages(scope, command, args)
            || scope.leaves_session(command, args)
    }

    /// Returns the reply to a command that could tell another client about a write that has failed.
    fn refusal(&self, scope: Scope<'_>, command: &Command, args: Args<'_>) -> Option<Vec<u8>> {
        let refusal = self.pipeline.refusal()?;
        self.must_follow(self.pipeline.written(), scope, command, args).then(|| refusal.to_vec())
    }

    /// Returns whether the messages of a command could overtake earlier ones of the client.
    fn must_await_messages(&self, scope: Scope<'_>, command: &Command, args: Args<'_>) -> bool {
        self.forwarder.has_published()
            && self
                .slot_of_messages(scope, command, args)
                .is_some_and(|slot| Some(slot) != self.message_slot)
    }

    /// Returns the slot through which a command may publish, if prefixes are spread.
    fn slot_of_messages(&self, scope: Scope<'_>, command: &Command, args: Args<'_>) -> Option<u16> {
        let publishes = match &self.transaction {
            _ if !scope.division.is_spread() => false,
            Some(transaction) => command.name == "exec" && transaction.may_publish(),
            None => may_publish(command),
        };

        // A transaction that is split publishes at home.
        let slots = publishes.then(|| self.slots_of(scope, command, args))?;
        Some(slots.first.filter(|_| !slots.are_several).unwrap_or(0))
    }

    /// Notes a command that is about to run, whether or not it bypasses the proxy.
    pub fn note_request(&mut self, scope: Scope<'_>, command: &Command, args: Args<'_>) {
        if scope.division.is_divided()
            && !self.pipeline.written().are_several
            && self.writes(command, args) == Some(true)
        {
            self.pipeline.note_write(self.slots_of(scope, command, args));
        }
        self.message_slot = self.slot_of_messages(scope, command, args).or(self.message_slot);
    }

    /// Notes `count` replies to commands that have bypassed the proxy.
    pub fn note_replies(&mut self, replies: &[u8], count: usize) {
        if self.pipeline.written().first.is_some() && replies.contains(&b'-') {
            let replies = split_replies(replies, count).unwrap_or_default();
            self.pipeline.note_failure(replies.into_iter().find_map(refusal_after));
        }
    }

    /// Notes that a command which has bypassed the proxy has published a message in `group`.
    pub fn note_published(&mut self, group: GroupId) {
        self.forwarder.note_published(group);
    }

    /// Notes that the commands which have bypassed the proxy will be added after all.
    pub fn take_back(&mut self) {
        self.message_slot = None;
    }

    /// Returns what the present trials would change about a request that would still work, with its
    /// slots and its description.
    pub fn try_side_effects(
        &mut self,
        scope: Scope<'_>,
        command: &Command,
        args: Args<'_>,
    ) -> Vec<(FindingKind, Slots, String)> {
        let Some(scope) = scope.tried().filter(|_| self.writes(command, args) == Some(true)) else {
            return Vec::new();
        };
        let slots = self.slots_of(scope, command, args);

        let slot = self.slot_of_messages(scope, command, args);
        let before = slot.and_then(|slot| self.tried_message_slot.replace(slot));
        let left = before.filter(|_| before != slot && self.forwarder.has_published());

        let effects = [
            (FindingKind::SlowMessages, left.map(|left| slots.and(Slots::of(left)))),
            (FindingKind::SlowSession, scope.leaves_session(command, args).then_some(slots)),
        ];
        let found = |(kind, slots): (_, Option<_>)| Some((kind, slots?, self.describe(args)));
        effects.into_iter().filter_map(found).collect()
    }

    /// Follows a pipeline as if the present trials had succeeded. Returns the slots and the
    /// description of the request with which it would have become slow.
    pub fn try_pipeline(
        &mut self,
        scope: Scope<'_>,
        command: &Command,
        args: Args<'_>,
    ) -> Option<(Slots, String)> {
        let scope = scope.tried()?;
        let is_write = self.writes(command, args)?;
        let slots = self.slots_of(scope, command, args);
        let involved = self.tried_written.and(slots);

        let waits = self.must_follow(self.tried_written, scope, command, args);
        if waits {
            self.tried_written = Slots::default();
            self.tried_waits += 1;
        }
        if is_write {
            self.tried_written = self.tried_written.and(slots);
        }
        (waits && self.tried_waits == SLOW_PIPELINE_WAITS).then(|| (involved, self.describe(args)))
    }

    /// Notes that the requests of a read have their replies. `has_more` returns whether the client
    /// has already sent further ones.
    pub fn end_pipeline(&mut self, read: SocketRead, has_more: impl FnOnce() -> bool) {
        self.pipeline.end(read, has_more);
        self.tried_written = Slots::default();
        self.tried_waits = 0;
    }

    /// Returns the commands and the keys of the request that a command completes.
    fn describe(&self, args: Args<'_>) -> String {
        self.transaction.as_ref().map_or_else(|| Example::of(args), Transaction::describe)
    }

    /// Returns the slots of the request that a command completes.
    fn slots_of(&self, scope: Scope<'_>, command: &Command, args: Args<'_>) -> Slots {
        let slots = match &self.transaction {
            Some(transaction) => transaction.slots(scope).0,
            None => scope.slots_of(command, args),
        };
        if slots.first.is_some() { slots } else { Slots::of(0) }
    }

    /// Adds a command of valid shape to the batch.
    pub fn add(&mut self, scope: Scope<'_>, command: &Command, args: Args<'_>) {
        if !self.has_batch() {
            self.division = scope.division.clone();
        }
        assert_eq!(self.division.version(), scope.division.version(), "a batch has one division");

        if let Some(refusal) = self.refusal(scope, command, args) {
            return self.skip(refusal);
        }

        self.awaits_messages |= self.must_await_messages(scope, command, args);
        self.note_request(scope, command, args);
        if self.writes(command, args) == Some(true) {
            self.written = self.written.and(self.slots_of(scope, command, args));
        }

        let plan = match (command.name, self.transaction.take()) {
            ("multi", None) => {
                self.transaction = Some(Transaction::default());
                Plan::Reply(OK.to_vec())
            }
            ("exec", None) => Plan::Reply(encode_error("ERR EXEC without MULTI")),
            ("discard", None) => Plan::Reply(encode_error("ERR DISCARD without MULTI")),
            ("exec", Some(transaction)) => self.plan_exec(scope, transaction),
            ("discard", Some(_)) | ("unwatch", None) => {
                self.watched = None;
                Plan::Unwatch(OK.to_vec())
            }
            (_, Some(transaction)) => {
                Plan::Reply(self.transaction.insert(transaction).queue(scope, command, args))
            }
            (_, None) if command.has(Trait::Watches) => self.plan_watch(scope, command, args),
            (_, None) => Plan::new(scope, command, args),
        };

        self.batch_len += args.from(0).map(<[u8]>::len).sum::<usize>();
        self.is_counting_copies = Gather::of(command) == Some(Gather::Wait);
        self.batch.push(plan);
    }

    /// Answers a command or a transaction without executing it.
    fn skip(&mut self, refusal: Vec<u8>) {
        self.is_counting_copies = false;
        if self.transaction.take().is_some() {
            self.watched = None;
            self.batch.push(Plan::Unwatch(refusal));
        } else {
            self.batch.push(Plan::Reply(refusal));
        }
    }

    fn plan_watch(&mut self, scope: Scope<'_>, command: &Command, args: Args<'_>) -> Plan {
        let version = scope.division.version();
        let watched = self.watched.get_or_insert(Watched { version, ..Watched::default() });
        watched.slots = watched.slots.and(scope.slots_of(command, args));
        if let Some(tried) = scope.tried() {
            watched.tried = watched.tried.and(tried.slots_of(command, args));
        }

        // Otherwise the client would repeat its transaction for ever, and never learn why.
        let is_refused = scope.division.is_spread() && watched.slots.are_several;
        if is_refused && watched.version == version {
            return Plan::FailedWatch(encode_error(&scope.division.refusal(watched.slots)));
        }
        Plan::new(scope, command, args)
    }

    fn plan_exec(&mut self, scope: Scope<'_>, transaction: Transaction) -> Plan {
        let watched = self.watched.take();
        if transaction.has_failed() {
            return Plan::Unwatch(encode_error(ABORTED));
        }

        // Other rules may give the watched keys other slots, so a conflict can be an illusion.
        let outdated = watched.filter(|watched| watched.version != scope.division.version());
        if outdated.is_some_and(|watched| watched.slots.and(transaction.slots(scope).0).are_several)
        {
            self.forwarder.break_watch();
        }

        self.batch_len += transaction.len();
        let is_empty = transaction.needs_no_group() && watched.is_none();
        let (request, own_commands) = transaction.into_request(watched.is_some());
        self.own_commands = own_commands;
        if is_empty {
            Plan::Reply(b"*0\r\n".to_vec())
        } else if self.forwarder.has_lost_watch() {
            Plan::Single(request)
        } else {
            transaction::plan(scope, request, watched.unwrap_or_default().slots)
        }
    }

    /// Forwards the batch. `sender` gets the pieces of the replies when there are many or they are
    /// long, and the last ones are returned. Without it, each piece is a whole reply.
    pub async fn forward(
        &mut self,
        cluster: &Cluster,
        sender: Option<&mpsc::Sender<Vec<ReplyPiece>>>,
    ) -> Vec<ReplyPiece> {
        let batch = std::mem::take(&mut self.batch);
        self.batch_len = 0;
        self.written = Slots::default();
        if std::mem::take(&mut self.awaits_messages) {
            let groups = self.forwarder.take_published();
            order::await_messages(&cluster.core, &cluster.caller.database, groups).await;
        }

        self.forwarder.prepare(cluster).await;
        let _running = cluster.tunnels.delay_removal();
        let is_watched = matches!(&batch[..], [Plan::Single(request)] if request.is_watched);

        let mut merger = Merger::new(&cluster.core.client_memory, sender);
        let scope = Scope::new(&cluster.core, &self.division, cluster.caller.number);
        let mut execution = Execution::new(&mut self.forwarder, cluster, scope);
        for plan in batch {
            execution.add(plan, &mut merger).await;
        }
        execution.flush(&mut merger).await;
        self.pipeline.note_failure(merger.refusal());

        if is_watched {
            self.forwarder.unwatch(true);
        }
        merger.into_rest()
    }

    /// Returns what has become of the last request of the last batch.
    pub fn last_outcome(&self) -> Outcome {
        self.forwarder.last_outcome()
    }

    /// Closes the lanes. That ends a batch whose [`forward`](Self::forward) was cancelled.
    pub fn disconnect(&mut self) {
        self.forwarder.disconnect();
    }
}
