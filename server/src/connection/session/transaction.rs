//! `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! `EXEC` puts the watches and the data commands into one log entry. A transaction without writes
//! and watches needs no entry and reads one view instead. Server commands such as `INFO` touch no
//! data, so they run afterwards, and their replies are merged in at the right positions.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use strandline_client::split_array;
use strandline_engine::Index;
use strandline_redis::commands::{Command, Handler, numbers, table};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::error::{CommandError, Result};
use strandline_redis::resp::{Args, Reply};
use strandline_redis::session::{Guard, OwnedArgs, TRANSACTION_LEN_MAX, Transaction};
use strandline_redis::slots::Closed;
use strandline_redis::state::budget::READ_REPLY_LEN_MAX;

use super::{Session, error_text};
use crate::admin::{self, Next};
use crate::connection::client::Client;
use crate::connection::proposal::append_reply;
use crate::connection::{Connection, Context, Step, admission};
use crate::routing::{CROSS_SLOT, Miss, NO_REPLICA, slot_of_command};
use crate::runtime::store::Store;

/// The maximum size of the watched keys of one connection in bytes.
const WATCHES_LEN_MAX: usize = 8 << 20;
/// The size that a watch counts for in addition to its key.
const WATCH_OVERHEAD: usize = 64;
/// The maximum size of the queued commands in bytes.
const QUEUE_LEN_MAX: usize = TRANSACTION_LEN_MAX - WATCHES_LEN_MAX;

/// The start of the reply to an `EXEC` that was itself refused.
const DISCARDED: &str = "EXECABORT Transaction discarded because of";

/// The commands of an open transaction.
#[derive(Debug, Default)]
pub(super) struct Queue {
    /// The position of each command in the table, and its arguments.
    commands: Vec<(usize, OwnedArgs)>,
    size: usize,
    has_writes: bool,
    /// Whether the script thread must execute the transaction.
    has_scripts: bool,
    /// Whether a command was refused, so that `EXEC` must fail.
    is_aborted: bool,
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        self.commands.len()
    }

    /// Returns the data commands with their databases, if the transaction starts in `database`.
    fn data_commands(&self, mut database: usize) -> Vec<(usize, Args<'_>)> {
        let mut commands = Vec::new();
        for (place, args) in &self.commands {
            let (command, args) = (&table::COMMANDS[*place], args.args());
            if command.name == "select" {
                database = numbers::database(args.at(1)).unwrap_or(database);
            } else if is_data_command(command) {
                commands.push((database, args));
            }
        }
        commands
    }
}

/// Returns whether a command is executed atomically with the others, and not afterwards.
fn is_data_command(command: &Command) -> bool {
    !matches!(command.handler, Handler::Server) || command.is_scripting()
}

/// The keys that a connection watches.
#[derive(Debug, Default)]
pub(super) struct Watches {
    /// For each database and key, the applied index and the time of its first `WATCH`.
    keys: BTreeMap<(usize, Vec<u8>), (Index, u64)>,
    size: usize,
    /// The number of times that the state had been replaced before the first `WATCH`.
    restores: u64,
    /// The store of the first `WATCH`. The indexes mean nothing in any other.
    store: Weak<Store>,
}

impl Watches {
    fn are_in(&self, store: &Arc<Store>) -> bool {
        self.store.as_ptr() == Arc::as_ptr(store)
    }
}

impl Session {
    /// Returns the slot of the open transaction and of the watched keys, in a sharded database.
    pub(super) fn slot(&self) -> Result<Option<u16>, Miss> {
        let Some(queue) = self.queue.as_ref().filter(|queue| !queue.is_aborted) else {
            return Ok(None);
        };
        let watched = self.watches.keys.keys().map(|(_, key)| Ok(slot_of(key)));
        let queued = queue.commands.iter().filter_map(|(place, args)| {
            slot_of_command(&table::COMMANDS[*place], args.args()).transpose()
        });
        queued.chain(watched).try_fold(None, |first, slot| match (first, slot?) {
            (Some(first), slot) if first != slot => Err(Miss::permanent(CROSS_SLOT)),
            (_, slot) => Ok(Some(slot)),
        })
    }

    /// Ends the transaction and the watches.
    pub(super) fn discard(&mut self, client: &Client) {
        self.end_transaction(client);
    }

    /// Returns whether `command` is an `EXEC` that would write.
    pub(in crate::connection) fn commits_writes(&self, command: &Command) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.has_writes && command.name == "exec")
    }

    /// Returns whether `command` must be queued and not executed.
    pub(in crate::connection) fn queues(&self, command: &Command) -> bool {
        self.in_transaction()
            && !matches!(command.name, "exec" | "discard" | "multi" | "watch" | "quit" | "reset")
    }

    /// Makes the open transaction fail because the request `args` was refused with the error `text`.
    /// Returns another error to reply with if the request was `EXEC`, which ends the transaction.
    pub(in crate::connection) fn abort(
        &mut self,
        args: Args<'_>,
        text: &str,
        client: &Client,
    ) -> Option<String> {
        *self.queue.as_mut()? = Queue { is_aborted: true, ..Queue::default() };
        if !args.is(0, "exec") {
            return None;
        }
        self.end_transaction(client);
        Some(format!("{DISCARDED}: {}", text.strip_prefix("ERR ").unwrap_or(text)))
    }

    fn end_transaction(&mut self, client: &Client) -> (Queue, Watches) {
        let ended = (self.queue.take().unwrap_or_default(), std::mem::take(&mut self.watches));
        self.report(client);
        ended
    }
}

/// `MULTI`
pub(crate) fn multi(context: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result<Next> {
    let session = &mut context.state.session;
    if session.in_transaction() {
        return Err(CommandError::other("ERR MULTI calls can not be nested").into());
    }
    session.queue = Some(Queue::default());
    session.report(context.client);
    reply.ok();
    Ok(Next::Continue)
}

/// `DISCARD`
pub(crate) fn discard(
    context: &mut Context<'_>,
    _: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<Next> {
    if !context.state.session.in_transaction() {
        return Err(CommandError::other("ERR DISCARD without MULTI").into());
    }
    context.state.session.end_transaction(context.client);
    reply.ok();
    Ok(Next::Continue)
}

/// `EXEC`
pub(crate) fn exec(context: &mut Context<'_>, _: Args<'_>, _: &mut Reply<'_>) -> Result<Next> {
    let text = match &context.state.session.queue {
        Some(queue) if !queue.is_aborted => return Ok(Next::Exec),
        Some(_) => "EXECABORT Transaction discarded because of previous errors.",
        None => return Err(CommandError::other("ERR EXEC without MULTI").into()),
    };
    context.state.session.end_transaction(context.client);
    Err(CommandError::other(text).into())
}

/// `WATCH key [key ...]`
pub(crate) fn watch(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<Next> {
    if context.state.session.in_transaction() {
        return Err(CommandError::other("ERR WATCH inside MULTI is not allowed").into());
    }
    let (watches, store) = (&mut context.state.session.watches, context.state.route.store());
    let size = |key: &[u8]| key.len() + WATCH_OVERHEAD;
    if watches.size + args.from(1).map(size).sum::<usize>() > WATCHES_LEN_MAX {
        let text = format!("ERR the watched keys are over the limit of {WATCHES_LEN_MAX} bytes");
        return Err(CommandError::Other(text.into()).into());
    }
    if watches.keys.is_empty() {
        watches.restores = store.redis().restores.load(Ordering::Acquire);
        watches.store = Arc::downgrade(store);
    } else if !watches.are_in(store) {
        watches.store = Weak::new();
    }
    let since = (store.db().applied(), store.now_ms());
    for key in args.from(1) {
        watches.keys.entry((context.state.database, key.to_vec())).or_insert_with(|| {
            watches.size += size(key);
            since
        });
    }
    reply.ok();
    // Later reads must not use a view or a time from before the watch.
    Ok(Next::Refresh)
}

/// `UNWATCH`
pub(crate) fn unwatch(
    context: &mut Context<'_>,
    _: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<Next> {
    context.state.session.watches = Watches::default();
    reply.ok();
    Ok(Next::Continue)
}

/// Returns whether a command cannot be part of a transaction, because it changes the format of the
/// replies, the permissions of the other commands or the role of the node, or cannot be rolled back.
fn is_forbidden(command: &Command, args: Args<'_>) -> bool {
    match command.name {
        "auth" | "hello" | "monitor" | "save" | "shutdown" => true,
        "inslot" | "sentinel" | "strandline" => true,
        "replicaof" | "slaveof" | "follow" | "failover" | "member" | "status" => true,
        "handshake" => true,
        "client" => args.is(1, "reply"),
        "acl" => args.is(1, "setuser") || args.is(1, "deluser"),
        name => name.ends_with("subscribe"),
    }
}

impl Connection {
    /// Adds the current request to the open transaction.
    pub(in crate::connection) fn enqueue(&mut self, place: usize) -> Step {
        let (command, args) =
            (&table::COMMANDS[place], self.parser.args(&self.input[self.taken..]));
        // The commands after `SELECT` would run in a database that the connection cannot enter.
        let leaves_group = command.name == "select"
            && match numbers::database(args.at(1)) {
                Ok(number) => number > 0 && self.state.route.is_sharded(),
                Err(_) => admin::named_database(&self.server, args.at(1)).is_some(),
            };
        if leaves_group || is_forbidden(command, args) {
            return self.refuse("ERR Command not allowed inside a transaction");
        }
        if let Some(queue) = self.state.session.queue.as_mut().filter(|queue| !queue.is_aborted) {
            let args = OwnedArgs::new(args.from(0));
            queue.size += args.size();
            if queue.size > QUEUE_LEN_MAX {
                let text =
                    format!("ERR the transaction is over the limit of {QUEUE_LEN_MAX} bytes");
                return self.refuse(&text);
            }
            queue.has_writes |= command.is_write() || matches!(command.name, "eval" | "evalsha");
            queue.has_scripts |= command.is_scripting();
            queue.commands.push((place, args));
            self.state.session.report(&self.client);
        }
        self.respond(|reply| reply.simple("QUEUED"))
    }

    /// Executes the open transaction. Returns false if the connection must close.
    pub(in crate::connection) async fn execute_transaction(&mut self) -> bool {
        let (queue, watches) = self.state.session.end_transaction(&self.client);
        let replies = match self.execute_data_commands(&queue, &watches).await {
            Ok(replies) => replies,
            Err(text) => {
                self.answer_error(&text);
                return true;
            }
        };
        let mut stays_open = true;
        match split_array(&replies) {
            Some(elements) => stays_open = self.merge_replies(&queue, elements).await,
            None => self.output.extend_from_slice(&replies),
        }
        self.show_to_monitors(OwnedArgs::new([&b"exec"[..]]).args());
        stays_open
    }

    /// Returns the array of the replies of the data commands, a null array if a watched key has
    /// changed, or an error.
    async fn execute_data_commands(
        &mut self,
        queue: &Queue,
        watches: &Watches,
    ) -> Result<Vec<u8>, String> {
        // Permissions and the role of the node may have changed since the commands were queued.
        let flags = self.server.admission_flags();
        for (place, args) in &queue.commands {
            let (command, login) = (&table::COMMANDS[*place], &self.state.login);
            if let Err(denied) = login.check(command, args.args()) {
                let error = login.deny(denied, &self.server.users, &self.client);
                return Err(format!("{DISCARDED}: {error}"));
            }
            if let Some(text) = admission::refused_now(command, flags) {
                return Err(format!("{DISCARDED}: {text}"));
            }
        }
        let commands = queue.data_commands(self.state.database);
        if commands.is_empty() && watches.keys.is_empty() {
            return Ok(self.encode_reply(|reply| reply.array(0)));
        }
        self.state.route.get().ok_or(NO_REPLICA)?;
        if !queue.has_writes && !queue.has_scripts && watches.keys.is_empty() {
            if !self.is_readable() {
                self.confirm_read().await?;
            }
            let replies = self.read_together(&commands, true);
            let parts = self.state.route.is_sharded().then(|| split_array(&replies)).flatten();
            return match parts.into_iter().flatten().find_map(Closed::parse) {
                Some(closed) => Err(Closed { is_sealed: true, ..closed }.to_string()),
                None => Ok(replies),
            };
        }
        if let Some(text) = admission::write_refused(flags).filter(|_| !queue.has_scripts) {
            return Err(format!("{DISCARDED}: {text}"));
        }
        let restores = self.state.route.store().redis().restores.load(Ordering::Acquire);
        let is_same_history =
            watches.restores == restores && watches.are_in(self.state.route.store());
        if !watches.keys.is_empty() && !is_same_history {
            return Ok(self.encode_reply(|reply| reply.null_array()));
        }
        let mut transaction = Transaction::default();
        for ((database, key), &(index, time_ms)) in &watches.keys {
            transaction.guard(Guard { index, time_ms, database: *database, key: Some(key) });
        }
        if queue.has_scripts {
            let owned =
                commands.iter().map(|(database, args)| (*database, OwnedArgs::new(args.from(0))));
            return Ok(self.run_scripts(owned.collect(), Some(transaction)).await);
        }
        commands.into_iter().for_each(|(database, args)| transaction.push(database, args));
        Ok(self.propose_alone(0, |entry, header| transaction.encode(entry, header)).await)
    }

    /// Writes the reply of `EXEC`, running each server command when its position is reached. Returns
    /// false if the connection must close.
    async fn merge_replies(&mut self, queue: &Queue, data_replies: Vec<&[u8]>) -> bool {
        Reply::new(&mut self.output, self.state.protocol).array(queue.len());
        let (mut data_replies, mut stays_open) = (data_replies.into_iter(), true);
        for (place, args) in &queue.commands {
            self.server.stats.commands[*place].calls.fetch_add(1, Ordering::Relaxed);
            self.show_to_monitors(args.args());
            if is_data_command(&table::COMMANDS[*place]) {
                let reply = data_replies.next().expect("each has a reply");
                let receivers = self.local_receivers(&table::COMMANDS[*place], args.args());
                append_reply(&mut self.output, reply, receivers);
                continue;
            }
            let next = match self.run_server_command(*place, args.args()) {
                Next::Replicas { local, .. } => Next::Replicas { wanted: 0, local, timeout_ms: 1 },
                next => next,
            };
            stays_open &= Box::pin(self.perform(next)).await;
        }
        stays_open
    }

    fn run_server_command(&mut self, place: usize, args: Args<'_>) -> Next {
        let is_over_limit = self.output.len() > READ_REPLY_LEN_MAX;
        let mut reply = Reply::new(&mut self.output, self.state.protocol);
        // `SELECT` runs even when the reply is too large. The data commands queued after it have
        // already run in the new database, so the connection must switch to it too.
        if is_over_limit && table::COMMANDS[place].name != "select" {
            let (limit, unit) = (READ_REPLY_LEN_MAX, "bytes in one reply");
            reply.error(&CommandError::OverBudget { limit, unit }.to_string());
            return Next::Continue;
        }
        let (server, mark) = (&*self.server, reply.mark());
        let mut context = Context { server, client: &self.client, state: &mut self.state };
        admin::handler(place)(&mut context, args, &mut reply).unwrap_or_else(|failure| {
            reply.rewind(mark);
            reply.error(&error_text(server, failure));
            Next::Continue
        })
    }
}
