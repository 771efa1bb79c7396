//! The proxy on `forward-port`, which hides the shards from clients that know nothing about them.
//!
//! A connection on that port is an ordinary one for authentication, permissions, pub/sub and
//! administration. Its data commands go to the client ports of the groups' leaders, as those of a
//! cluster-aware client would:
//!
//! ```text
//!            +- plan: split by slot -+  +- forward: follow MOVED -+--> leader of group 1
//! pipeline --+                       +--+                         +--> leader of group 2
//!  replies <-+- merge, in order -----+  +- gather: visit groups --+--> ...
//! ```
//!
//! Each client has its own connections to the leaders. That costs more sockets than sharing them,
//! but a slow shard or a blocking command delays no other client, and each node checks the client's
//! own permissions.
//!
//! The proxy reaches its own node through a pipe in memory. Simple commands for that node usually
//! [bypass](Proxy::is_bypassed) the proxy altogether, and run as they do on the client port.

mod breakers;
mod forward;
mod gather;
mod plan;
mod resp;
mod upstream;

use std::collections::BTreeSet;
use std::ops::Range;

use strandline_redis::commands::{Command, Handler, Trait};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::resp::{Args, Protocol, Reply};
use tokio::sync::mpsc;

use crate::core::routing::CROSS_SLOT;
use forward::{Forwarder, Request};
use gather::Gather;
use plan::{Plan, exec_reply, slot_of_command};
use resp::encode;

pub use breakers::Breakers;
pub(crate) use breakers::dial;
pub use forward::{Cluster, OpenPipe};
pub(crate) use resp::{
    OK, combine_function_replies, encode_error, last_entry_id, last_entry_request, scan_page,
};
pub use upstream::{FAREWELL, RECALL};

/// A batch is forwarded when it reaches this many commands or [`BATCH_LEN_MAX`] bytes.
const BATCH_COMMANDS_MAX: usize = 256;
const BATCH_LEN_MAX: usize = 1 << 20;

/// The replies of a batch are buffered together, so the number of its commands is chosen to make
/// them about this long, if they are like those of the previous batch.
const REPLIES_LEN_TARGET: usize = 1 << 20;
/// The most commands in a client's first batch.
const FIRST_BATCH_COMMANDS_MAX: usize = 16;

const ABORTED: &str = "EXECABORT Transaction discarded because of previous errors.";

/// A transaction that has not been forwarded yet.
#[derive(Debug, Default)]
struct Transaction {
    commands: Vec<u8>,
    count: usize,
    /// The slot of the first key of each command.
    slots: BTreeSet<u16>,
    has_writes: bool,
    /// Whether [`may_notify`] holds for one of the commands.
    may_notify: bool,
    has_failed: bool,
}

/// The proxy's state for one client.
#[derive(Debug, Default)]
pub struct Proxy {
    forwarder: Forwarder,
    /// The user name and password with which the client has authenticated.
    credentials: Option<(Vec<u8>, Vec<u8>)>,
    /// The command that tells the nodes under which token to report the client's requests.
    tracking: Option<Vec<u8>>,
    /// The commands that will be forwarded together, and their size in bytes.
    batch: Vec<Plan>,
    batch_len: usize,
    /// Whether this batch, or else the previous one, has a command that cannot bypass the proxy.
    is_needed: bool,
    /// Whether the last command of the batch is `WAIT` or `WAITAOF`.
    is_counting_copies: bool,
    /// The mean length of the replies to the previous batch.
    reply_len: Option<usize>,
    transaction: Option<Transaction>,
    /// The slots of the watched keys.
    watched: BTreeSet<u16>,
}

impl Proxy {
    /// Remembers the client's credentials, to present them to the other nodes.
    pub fn log_in(&mut self, user: &[u8], password: &[u8]) {
        self.credentials = Some((user.to_vec(), password.to_vec()));
    }

    /// Has the nodes report the client's requests under its tracking token, or stops that. `name` is
    /// the name of `CLIENT`, which may have been changed.
    pub fn set_tracking(&mut self, name: &[u8], token: Option<u64>) {
        let command = |token: u64| encode([name, b"tracking", b"as", token.to_string().as_bytes()]);
        self.tracking = token.map(command);
    }

    /// Returns whether the proxy executes this command, and not the client's own node.
    pub fn handles(&self, command: &Command, is_sharded: bool) -> bool {
        match command.name {
            "quit" | "reset" => false,
            _ if self.transaction.is_some() => true,
            // In a sharded database, any node can send a message to all others.
            "publish" => !is_sharded,
            "wait" | "waitaof" => true,
            _ if command.is_scripting() || command.group == "transactions" => true,
            _ => !matches!(command.handler, Handler::Server),
        }
    }

    /// Returns whether the next command can bypass the proxy if this node can execute it.
    pub fn may_be_bypassed(&self) -> bool {
        !(self.in_transaction() || self.has_batch() && self.is_needed)
    }

    /// Decides whether the connection executes the next command itself. `is_local` says that it
    /// could, and `is_last` that the command ends its pipeline.
    ///
    /// A command that needs the proxy must wait for those that have bypassed it, whereas one batch
    /// runs on all nodes at once. A client whose pipelines need the proxy therefore stays with it.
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
            Some(transaction) => (command.name == "exec").then_some(transaction.has_writes),
            None => Some(command.may_write() || command.changes_functions(args)),
        }
    }

    /// Returns whether the client is between `MULTI` and `EXEC`.
    pub fn in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Returns the bytes of the open transaction, and of the credentials with their copy in the
    /// handshake.
    pub fn kept_len(&self) -> usize {
        let credentials = self.credentials.as_ref().map(|(user, secret)| user.len() + secret.len());
        let queued = self.transaction.as_ref().map(|transaction| transaction.commands.len());
        2 * credentials.unwrap_or(0) + queued.unwrap_or(0)
    }

    /// Returns the bytes of the batch, which is copied once more when it is forwarded.
    pub fn buffered_len(&self) -> usize {
        2 * self.batch_len
    }

    /// Returns whether a command would be kept in the open transaction.
    pub fn queues(&self, command: &Command) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| !transaction.has_failed)
            && !command.has(Trait::NotQueued)
    }

    /// Returns whether the batch is one read, whose reply can be passed on while it arrives.
    pub fn is_single_read(&self) -> bool {
        matches!(&self.batch[..], [Plan::Single(request)] if request.is_read && !request.is_blocking)
    }

    /// Makes [`forward`](Self::forward) pass the start of a long reply to `relay` in pieces, and
    /// return only its end. That is empty if the reply has broken off.
    pub fn set_relay(&mut self, relay: Option<mpsc::Sender<Vec<u8>>>) {
        assert!(relay.is_none() || self.is_single_read(), "only one reply can be relayed");
        self.forwarder.relay = relay;
    }

    /// Makes an open transaction fail, because one of its commands was refused.
    pub fn abort_transaction(&mut self) {
        self.transaction.iter_mut().for_each(Transaction::fail);
    }

    /// Returns whether any command waits to be forwarded.
    pub fn has_batch(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Returns whether the batch must be forwarded before another command is added.
    pub fn is_full(&self) -> bool {
        let fitting =
            self.reply_len.map_or(FIRST_BATCH_COMMANDS_MAX, |len| REPLIES_LEN_TARGET / len);
        self.batch.len() >= fitting.min(BATCH_COMMANDS_MAX) || self.batch_len >= BATCH_LEN_MAX
    }

    /// Returns whether the batch ends with a command that may wait without a limit.
    pub fn is_blocking(&self) -> bool {
        self.batch.last().is_some_and(Plan::is_blocking)
    }

    /// Returns whether the batch ends with `WAIT` or `WAITAOF`, which block but remove nothing.
    pub fn is_counting_copies(&self) -> bool {
        self.is_counting_copies
    }

    /// Returns whether a command must be the only one in its batch.
    pub fn runs_alone(&self, command: &Command, args: Args<'_>) -> bool {
        match self.transaction {
            // Only a transaction with a watch is bound to one connection.
            Some(_) => matches!(command.name, "exec" | "discard") && !self.watched.is_empty(),
            None => command.name != "multi" && Plan::runs_alone(command, args),
        }
    }

    /// Returns whether a command must wait for the batch, because it could tell another client about
    /// a write that is still on its way to another shard.
    pub fn must_follow_batch(&self, command: &Command, args: Args<'_>) -> bool {
        let slot = match &self.transaction {
            Some(transaction) if command.name == "exec" && transaction.may_notify => {
                transaction.slots.first().copied()
            }
            None if may_notify(command) => slot_of_command(command, args),
            _ => return false,
        };

        let mut earlier = self.batch.iter().flat_map(Plan::requests);
        earlier.any(|request| !request.is_read && request.slot != slot.unwrap_or(0))
    }

    /// Adds a command of valid shape to the batch.
    pub fn add(&mut self, cluster: &Cluster<'_>, command: &Command, args: Args<'_>) {
        let plan = match (command.name, self.transaction.take()) {
            ("multi", None) => {
                self.transaction = Some(Transaction::default());
                Plan::Reply(OK.to_vec())
            }
            ("exec", None) => Plan::Reply(encode_error("ERR EXEC without MULTI")),
            ("discard", None) => Plan::Reply(encode_error("ERR DISCARD without MULTI")),
            ("exec", Some(Transaction { has_failed: true, .. })) => {
                Plan::Unwatch(encode_error(ABORTED))
            }
            // A node would answer `MOVED` for the slot that it does not lead, and so would the
            // next.
            ("exec", Some(transaction))
                if transaction.slots.union(&self.watched).count() > 1 && cluster.is_sharded() =>
            {
                Plan::Unwatch(encode_error(CROSS_SLOT))
            }
            ("exec", Some(transaction)) => {
                self.batch_len += transaction.commands.len();
                Plan::Exec(transaction.into_request())
            }
            ("discard", Some(_)) | ("unwatch", None) => Plan::Unwatch(OK.to_vec()),
            (_, Some(transaction)) => {
                Plan::Reply(self.transaction.insert(transaction).queue(cluster, command, args))
            }
            (_, None) => Plan::new(cluster, command, args),
        };

        self.batch_len += args.from(0).map(<[u8]>::len).sum::<usize>();
        self.is_counting_copies = Gather::of(command) == Some(Gather::Wait);
        self.batch.push(plan);
    }

    /// Forwards the batch, and returns one reply for each of its commands.
    pub async fn forward(&mut self, cluster: &Cluster<'_>) -> Vec<Vec<u8>> {
        let batch = std::mem::take(&mut self.batch);
        self.batch_len = 0;
        self.forwarder.set_handshake(self.handshake(cluster));

        let reply = match &batch[..] {
            [Plan::Exec(request)] if !self.watched.is_empty() => {
                self.watched.clear();
                self.exec(cluster, request).await
            }
            [Plan::Watch(request)] => {
                self.watched.insert(request.slot);
                self.forwarder.watch(cluster, request).await
            }
            [Plan::Unwatch(reply)] => {
                self.watched.clear();
                self.forwarder.unwatch();
                reply.clone()
            }
            [Plan::Tail(request, args, keys)] => {
                let resolved = self.resolve_last_ids(cluster, args.args(), keys.clone()).await;
                let request = resolved.as_ref().unwrap_or(request);
                self.forwarder.execute(cluster, &[request]).await.remove(0)
            }
            [Plan::Gather(kind, args)] => kind.run(&mut self.forwarder, cluster, args.args()).await,
            _ => {
                let requests: Vec<&Request> = batch.iter().flat_map(Plan::requests).collect();
                let mut replies = self.forwarder.execute(cluster, &requests).await.into_iter();
                let merged: Vec<_> = batch.iter().map(|plan| plan.merge(&mut replies)).collect();
                let len: usize = merged.iter().map(Vec::len).sum();
                self.reply_len = len.checked_div(merged.len()).map(|mean| mean.max(1));
                return merged;
            }
        };
        vec![reply]
    }

    /// Closes the connections to the nodes, after [`forward`](Self::forward) was cancelled.
    pub fn disconnect(&mut self) {
        self.forwarder.disconnect();
    }

    /// Replaces each `$` of an `XREAD` by the id of the last entry of its stream, so that the command
    /// can be repeated on another node. Returns `None` if an id cannot be read.
    async fn resolve_last_ids(
        &mut self,
        cluster: &Cluster<'_>,
        args: Args<'_>,
        keys: Range<usize>,
    ) -> Option<Request> {
        let read =
            |key: &[u8], bytes| Request { is_read: true, ..Request::write(slot_of(key), bytes) };
        let mut words: Vec<Vec<u8>> = args.from(0).map(<[u8]>::to_vec).collect();
        for (key_at, id_at) in keys.clone().zip(keys.end..).filter(|(_, at)| args.at(*at) == b"$") {
            let key = args.at(key_at);
            let last = read(key, encode(last_entry_request(key)));
            let reply = self.forwarder.execute(cluster, &[&last]).await.pop()?;
            words[id_at] = last_entry_id(&reply)?.to_vec();
        }

        let bytes = encode(words.iter().map(Vec::as_slice));
        Some(Request { is_blocking: true, ..read(args.at(keys.start), bytes) })
    }

    async fn exec(&mut self, cluster: &Cluster<'_>, request: &Request) -> Vec<u8> {
        let Some(replies) = self.forwarder.exec(cluster, request).await else {
            let mut conflict = Vec::new();
            Reply::new(&mut conflict, cluster.protocol).null_array();
            return conflict;
        };
        exec_reply(request, replies)
    }

    /// Returns the commands that give a new connection the state of the client's.
    fn handshake(&self, cluster: &Cluster<'_>) -> Vec<Vec<u8>> {
        let mut commands = vec![encode([&b"proxied"[..]])];
        if let Some((user, password)) = &self.credentials {
            commands.push(encode([&b"auth"[..], user, password]));
        }
        if cluster.protocol == Protocol::Resp3 {
            commands.push(encode([&b"hello"[..], b"3"]));
        }
        let user = self.credentials.as_ref().and_then(|(user, _)| std::str::from_utf8(user).ok());
        for name in cluster.selections(user) {
            commands.push(encode([&b"select"[..], name.as_bytes()]));
        }
        commands.extend(self.tracking.clone());
        commands
    }
}

/// Returns whether a command can hand a job to a waiting client, or a message to a subscriber.
fn may_notify(command: &Command) -> bool {
    let adds_to_list = matches!(
        command.name,
        "lpush" | "rpush" | "lpushx" | "rpushx" | "linsert" | "lmove" | "rpoplpush"
    );
    let adds_job = adds_to_list || matches!(command.name, "xadd" | "zadd" | "zincrby");
    adds_job || command.has(Trait::Publishes) || command.runs_script()
}

impl Transaction {
    /// Makes `EXEC` fail, and frees the commands.
    fn fail(&mut self) {
        self.has_failed = true;
        self.commands = Vec::new();
    }

    /// Adds a command and returns its reply.
    fn queue(&mut self, cluster: &Cluster<'_>, command: &Command, args: Args<'_>) -> Vec<u8> {
        let needs_all_keys =
            !matches!(Gather::of(command), None | Some(Gather::Broadcast | Gather::Wait));
        let bytes = encode(args.from(0));
        let refusal = match command.name {
            "multi" => return encode_error("ERR MULTI calls can not be nested"),
            "watch" => return encode_error("ERR WATCH inside MULTI is not allowed"),
            // It would change only one of the connections that stand for the client.
            "select" => "ERR SELECT is not allowed inside a transaction on the forward port",
            _ if !command.fits_transaction(args) => "ERR Command not allowed inside a transaction",
            _ if needs_all_keys && cluster.is_sharded() => {
                "ERR a transaction runs on one shard, so send this command outside of it"
            }
            _ if self.commands.len() + bytes.len() > strandline_redis::COMMAND_LEN_MAX => {
                "ERR the transaction is too large"
            }
            _ if self.has_failed => return b"+QUEUED\r\n".to_vec(),
            _ => {
                self.slots.extend(slot_of_command(command, args));
                self.commands.extend_from_slice(&bytes);
                self.count += 1;
                self.has_writes |= command.may_write() || command.changes_functions(args);
                self.may_notify |= may_notify(command);
                return b"+QUEUED\r\n".to_vec();
            }
        };
        self.fail();
        encode_error(refusal)
    }

    fn into_request(self) -> Request {
        let slot = self.slots.first().copied().unwrap_or(0);
        let bytes = [encode([&b"multi"[..]]), self.commands, encode([&b"exec"[..]])].concat();
        Request { reply_count: self.count + 2, ..Request::write(slot, bytes) }
    }
}
