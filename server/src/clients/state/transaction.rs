//! The state of a transaction and of its watches, and the commands that only change that state.

use std::sync::Arc;

use strandline_redis::acl::User;
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{Command, Trait, numbers, table};
use strandline_redis::resp::{Args, Reply};

use super::{Session, TicketGuard};
use crate::clients::{Context, Next, Result, coded_error, error};
use crate::core::CommandId;
use crate::core::client::Client;
use crate::core::routing::{CROSS_SLOT, Cause, Miss, slot_of_command};

/// The start of the reply to an `EXEC` that was itself refused.
pub(crate) const DISCARDED: &str = "EXECABORT Transaction discarded because of";

/// The spare capacity that a queued command takes in addition to its size.
const QUEUED_OVERHEAD: usize = 96;

/// The commands of an open transaction.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    /// Each command, and its arguments.
    pub(crate) commands: Vec<(CommandId, OwnedArgs)>,
    pub(crate) size: usize,
    pub(crate) has_writes: bool,
    pub(crate) has_scripts: bool,
    /// The database of the last valid `SELECT`.
    pub(crate) selected: Option<usize>,
    /// Whether the connection must do more than pass on the executor's reply.
    pub(crate) needs_merging: bool,
    /// Whether a command was refused, so that `EXEC` must fail.
    pub(crate) is_aborted: bool,
}

impl Queue {
    pub(crate) fn len(&self) -> usize {
        self.commands.len()
    }

    pub(crate) fn commands(&self) -> impl Iterator<Item = (&'static Command, Args<'_>)> {
        self.commands.iter().map(|(id, args)| (id.command(), args.args()))
    }

    /// Returns the data commands with their databases, if the transaction starts in `database`.
    pub(crate) fn data_commands(&self, mut database: usize) -> Vec<(usize, Args<'_>)> {
        let mut commands = Vec::new();
        for (command, args) in self.commands() {
            database = selected_by(command, args).unwrap_or(database);
            if command.has_data() {
                commands.push((database, args));
            }
        }
        commands
    }
}

/// Returns the numbered database that a command selects, if it is a valid `SELECT`.
pub(crate) fn selected_by(command: &Command, args: Args<'_>) -> Option<usize> {
    command.has(Trait::Selects).then(|| numbers::database(args.at(1)).ok()).flatten()
}

/// The keys that a connection watches.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    pub(crate) guard: Option<Arc<TicketGuard>>,
    /// The user, with its permissions at the first `WATCH`.
    pub(crate) user: Option<Arc<User>>,
    /// The slot of the first key, and whether another key is in a different one.
    pub(crate) slot: Option<u16>,
    pub(crate) spans_slots: bool,
    pub(crate) size: usize,
    /// The memory that they take in the executor.
    pub(crate) held_len: usize,
    /// Whether a key may not have been registered, so that `EXEC` must fail.
    pub(crate) is_broken: bool,
}

impl Watches {
    pub(crate) fn is_empty(&self) -> bool {
        self.guard.is_none()
    }
}

impl Session {
    /// Returns the bytes of the queued commands and of the watched keys.
    pub(crate) fn transaction_len(&self) -> usize {
        let queued = self.queue.as_ref().map(|queue| queue.size + QUEUED_OVERHEAD * queue.len());
        queued.unwrap_or(0) + self.watches.held_len
    }

    /// Returns the slot of the open transaction and of the watched keys, in a sharded database.
    pub(crate) fn slot(&self) -> Result<Option<u16>, Miss> {
        let Some(queue) = self.queue.as_ref().filter(|queue| !queue.is_aborted) else {
            return Ok(None);
        };
        if self.watches.spans_slots {
            return Err(Miss::new(Cause::Impossible, CROSS_SLOT));
        }
        let watched = self.watches.slot.map(Ok);
        let queued = queue
            .commands()
            .filter_map(|(command, args)| slot_of_command(command, args).transpose());
        queued.chain(watched).try_fold(None, |first, slot| match (first, slot?) {
            (Some(first), slot) if first != slot => Err(Miss::new(Cause::Impossible, CROSS_SLOT)),
            (_, slot) => Ok(Some(slot)),
        })
    }

    /// Returns the database of the next command of a connection that is in `current`. A queued
    /// `SELECT` has not changed that yet.
    pub(crate) fn database(&self, current: usize) -> usize {
        self.queue.as_ref().and_then(|queue| queue.selected).unwrap_or(current)
    }

    /// Makes the next `EXEC` fail if the executor has not confirmed a `WATCH` of its `ticket`.
    pub(crate) fn break_watch(&mut self, ticket: u64) {
        let guard = self.watches.guard.as_ref();
        self.watches.is_broken |= guard.is_some_and(|guard| guard.ticket() == ticket);
    }

    /// Returns whether `EXEC` would be one request whose reply goes to the client as it is.
    pub(crate) fn can_collect_exec(&self, is_collecting: bool) -> bool {
        self.queue.as_ref().is_some_and(|queue| {
            let needs_executor =
                queue.has_writes || queue.has_scripts || self.is_watching() || is_collecting;
            needs_executor && !queue.is_aborted && !queue.needs_merging
        })
    }

    /// Returns whether `command` is an `EXEC` that would write.
    pub(crate) fn commits_writes(&self, command: &Command) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.has_writes && command.has(Trait::Commits))
    }

    /// Returns whether `command` must be queued and not executed.
    pub(crate) fn queues(&self, command: &Command) -> bool {
        self.in_transaction() && !command.has(Trait::NotQueued)
    }

    /// Makes the open transaction fail because the request `args` was refused with the error
    /// `text`. Returns another error to reply with if the request was `EXEC`, which ends the
    /// transaction.
    pub(crate) fn abort(&mut self, args: Args<'_>, text: &str, client: &Client) -> Option<String> {
        *self.queue.as_mut()? = Queue { is_aborted: true, ..Queue::default() };
        if table::find(args.at(0)).is_none_or(|command| !command.has(Trait::Commits)) {
            return None;
        }
        self.end_transaction(client);
        Some(format!("{DISCARDED}: {}", text.strip_prefix("ERR ").unwrap_or(text)))
    }

    /// Ends the transaction and the watches, and returns them.
    pub(crate) fn end_transaction(&mut self, client: &Client) -> (Queue, Watches) {
        let ended = (self.queue.take().unwrap_or_default(), std::mem::take(&mut self.watches));
        self.report(client);
        ended
    }
}

/// `MULTI`
pub(crate) fn multi(context: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let session = &mut context.state.session;
    if session.in_transaction() {
        return Err(error("MULTI calls can not be nested"));
    }
    session.queue = Some(Queue::default());
    session.report(context.client);
    reply.ok();
    Ok(Next::Continue)
}

/// `DISCARD`
pub(crate) fn discard(context: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if !context.state.session.in_transaction() {
        return Err(error("DISCARD without MULTI"));
    }
    context.state.session.end_transaction(context.client);
    reply.ok();
    Ok(Next::Continue)
}

/// `EXEC`
pub(crate) fn exec(context: &mut Context<'_>, _: Args<'_>, _: &mut Reply<'_>) -> Result {
    let text = match &context.state.session.queue {
        Some(queue) if !queue.is_aborted => return Ok(Next::Exec),
        Some(_) => "EXECABORT Transaction discarded because of previous errors.",
        None => return Err(error("EXEC without MULTI")),
    };
    context.state.session.end_transaction(context.client);
    Err(coded_error(text))
}

/// `WATCH` after `MULTI`. Any other goes to the executor.
pub(crate) fn nested_watch(_: &mut Context<'_>, _: Args<'_>, _: &mut Reply<'_>) -> Result {
    Err(error("WATCH inside MULTI is not allowed"))
}

/// `UNWATCH`
pub(crate) fn unwatch(context: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    context.state.session.watches = Watches::default();
    reply.ok();
    Ok(Next::Continue)
}
