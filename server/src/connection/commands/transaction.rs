//! `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! `WATCH` registers its keys with the executor, and `EXEC` sends it the data commands as one
//! request. A transaction that only reads and has no watch reads one view instead. Server commands
//! such as `INFO` touch no data, so they run afterwards, and their replies are merged in at the
//! right positions.

use std::time::Duration;

use strandline_client::split_array;
use strandline_node::platform::clock::Instant;
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{BRIEF_ARGS_MAX, Command, Trait, numbers};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::error::{CommandError, Result};
use strandline_redis::executor::{
    Executed, OPCODE_TRANSACTION, OPCODE_WATCH, Sender, Transaction, watched_len,
};
use strandline_redis::resp::{Args, Reply};
use strandline_redis::state::budget::READ_REPLY_LEN_MAX;

use super::{encode_failure, forwarding, lanes, scripts};
use crate::clients::commands::connection::named_database;
use crate::clients::state::TicketGuard;
use crate::clients::state::transaction::{DISCARDED, Queue, Watches, selected_by};
use crate::clients::{Context, Next, Wait};
use crate::connection::batch::{Role, append_reply};
use crate::connection::io::TimeSlice;
use crate::connection::proposal::with_source;
use crate::connection::{Connection, OUTPUT_LEN_MAX, Step, admission, dispatch};
use crate::core::CommandId;
use crate::core::memory::NO_ROOM;
use crate::core::routing::Miss;
use crate::core::routing::NO_REPLICA;
use crate::core::scripts::NO_SCRIPT;
use crate::fanout;
use crate::proxy::{OK, OwnCommands, encode_error};

/// The maximum size of the watched keys of one connection in bytes.
const WATCHES_LEN_MAX: usize = 8 << 20;
/// The size that a watch counts for in addition to its key.
const WATCH_OVERHEAD: usize = 64;
/// The maximum size of the queued commands in bytes.
const QUEUE_LEN_MAX: usize = 40 << 20;

/// The time for counting the receivers of a transaction's messages on this node. The replies to its
/// later messages keep the count of the leader.
const COUNTING_TIME_MAX: Duration = Duration::from_millis(100);

const SCRIPTS_TOO_LARGE: &str =
    "ERR the transaction is too large with the sources of its scripts; nothing was executed";

/// The reply to a transaction whose script may have been evicted, or may be on a silent node. It
/// would otherwise run without a script that the client has sent.
const SCRIPT_LOST: &str =
    "EXECABORT Transaction discarded because of: NOSCRIPT No matching script. Please use EVAL.";

/// Returns whether the store answers a command of a transaction, and not the connection.
fn needs_store(command: &Command) -> bool {
    command.has_data() || command.is_scripting()
}

/// Returns whether the executor's reply to a merged transaction has an element for a command.
fn is_in_request(command: &Command) -> bool {
    needs_store(command) || command.has(Trait::Selects)
}

/// The way in which the executor's reply to a transaction reaches the client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    /// The executor runs every command, and the batch passes its reply on.
    Whole { is_muted: bool },
    /// The connection runs the server commands, and merges their replies in.
    Merged,
}

/// Adds the current request to the open transaction.
pub(in crate::connection) fn enqueue(connection: &mut Connection, id: CommandId) -> Step {
    let command = id.command();
    let args = connection.input.args();
    // The commands after `SELECT` would run in a database that the connection cannot enter.
    let leaves_group = command.has(Trait::Selects)
        && match numbers::database(args.at(1)) {
            Ok(number) => number > 0 && connection.state.route.is_sharded(),
            Err(_) => named_database(&connection.server, args.at(1)).is_some(),
        };
    if leaves_group || !command.fits_transaction(args) {
        return connection.refuse("ERR Command not allowed inside a transaction");
    }

    let is_kept = connection.state.session.queue.as_ref().is_some_and(|queue| !queue.is_aborted);
    if is_kept && !connection.may_keep(connection.input.request_len()) {
        return connection.refuse(NO_ROOM);
    }
    if let Some(queue) = connection.state.session.queue.as_mut().filter(|queue| !queue.is_aborted) {
        let args = OwnedArgs::new(args.from(0));
        queue.size += args.size();
        if queue.size > QUEUE_LEN_MAX {
            let text = format!("ERR the transaction is over the limit of {QUEUE_LEN_MAX} bytes");
            return connection.refuse(&text);
        }
        queue.has_writes |= command.may_write() || command.changes_functions(args.args());
        queue.has_scripts |= command.is_scripting();
        queue.needs_merging |= !command.has_data() && !command.has(Trait::Stateless);
        queue.selected = selected_by(command, args.args()).or(queue.selected);
        queue.commands.push((id, args));
        connection.state.session.report(&connection.client);
        connection.count_memory();
    }
    connection.respond(|reply| reply.simple("QUEUED"))
}

/// Adds the current request, which is `WATCH key [key ...]`, to the batch.
pub(in crate::connection) fn collect_watch(connection: &mut Connection) -> Step {
    let ticket = connection.draw_ticket();
    let args = connection.input.args();
    let held_len = watched_len(args.from(1));
    let has_room = connection.may_keep(held_len);
    let (header, mut envelope) =
        connection.request_start(OPCODE_WATCH, true, slot_of(args.at(1)), 0);
    let watches = &mut connection.state.session.watches;
    let store = connection.state.route.store();
    let size: usize = args.from(1).map(|key| key.len() + WATCH_OVERHEAD).sum();
    if watches.size + size > WATCHES_LEN_MAX {
        let text = format!("ERR the watched keys are over the limit of {WATCHES_LEN_MAX} bytes");
        return connection.refuse(&text);
    }
    if !has_room {
        // The client may not look at the reply before it sends `EXEC`.
        watches.is_broken = true;
        return connection.refuse(NO_ROOM);
    }
    watches.size += size;
    watches.held_len += held_len;
    let first = *watches.slot.get_or_insert(header.slot);
    watches.spans_slots |= args.from(1).any(|key| slot_of(key) != first);

    let is_first = watches.guard.is_none();
    if is_first {
        watches.user = connection.state.login.user().cloned();
    }
    let guard = watches.guard.get_or_insert_with(|| TicketGuard::new(store, ticket).into()).clone();
    watches.is_broken |= !guard.is_in(store);
    envelope.ticket = guard.ticket();
    let flag = [u8::from(is_first)];
    let arguments = [&flag[..]].into_iter().chain(args.from(1));
    let role = Role::Watch { guard, is_first };
    let is_muted = connection.state.take_muting();
    connection.batch.push((header, envelope), arguments, role, (connection.output.len(), is_muted));
    connection.count_memory();
    connection.collected()
}

/// Adds the open transaction to the batch.
pub(in crate::connection) fn collect_exec(connection: &mut Connection) -> Step {
    let (queue, watches) = connection.state.session.end_transaction(&connection.client);
    if let Some(reply) = check_transaction(connection, &queue, &watches) {
        let reply = lanes::refuse_unrecorded(connection, reply);
        return connection.respond(|out| out.raw(&reply));
    }
    for (id, args) in &queue.commands {
        connection.add_to_stats(*id);
        connection.show_to_monitors(args.args());
        connection.audit(id.command(), args.args());
    }
    connection.show_to_monitors(connection.input.args());
    let is_muted = connection.state.take_muting();
    push_transaction(connection, &queue, watches, Delivery::Whole { is_muted });
    connection.collected()
}

/// Returns the reply to `EXEC` if it is certain that the transaction cannot run.
fn check_transaction(connection: &Connection, queue: &Queue, watches: &Watches) -> Option<Vec<u8>> {
    let error = |text: &str| {
        connection.server.stats.count_error(text);
        Some(encode_error(text))
    };
    // Permissions and the role of the node may have changed since the commands were queued.
    let flags = connection.server.admission_flags();
    let mut database = connection.state.database;
    for (command, args) in queue.commands() {
        database = selected_by(command, args).unwrap_or(database);
        if let Err(denied) = connection.authorize(command, args, database) {
            return error(&format!("{DISCARDED}: {denied}"));
        }
        if let Some(text) = admission::refused_now(command, flags) {
            return error(&format!("{DISCARDED}: {text}"));
        }
    }

    if !queue.commands().any(|(command, _)| needs_store(command)) && watches.is_empty() {
        return None;
    }
    let Some(store) = connection.state.route.get() else { return error(NO_REPLICA) };
    let is_elsewhere = watches.guard.as_ref().is_some_and(|guard| !guard.is_in(store));

    // The outcome would tell a user who has lost a watched key whether that has changed.
    let has_other_user =
        !watches.is_empty() && watches.user.as_ref() != connection.state.login.user();
    (watches.is_broken || is_elsewhere || has_other_user)
        .then(|| connection.encode_reply(|reply| reply.null_array()))
}

/// Adds the request for a transaction to the batch.
fn push_transaction(
    connection: &mut Connection,
    queue: &Queue,
    watches: Watches,
    delivery: Delivery,
) {
    let is_whole = delivery != Delivery::Merged;
    let began = Instant::now();
    let publishes = queue
        .commands()
        .enumerate()
        .filter(|(_, (command, _))| is_whole && command.has(Trait::Publishes));
    let receivers = publishes.take_while(|_| began.elapsed() < COUNTING_TIME_MAX);
    let receivers = receivers.filter_map(|(at, (command, args))| {
        Some((at, connection.state.local_receivers(&connection.server, command, args)?))
    });
    let receivers = receivers.collect();

    // The leader's cache may lack a script, so this node's is consulted here and in order.
    let commands = queue.commands().filter(|(command, _)| is_whole || is_in_request(command));
    let is_muted = delivery == Delivery::Whole { is_muted: true };
    let mut steps = Vec::new();
    let mut sources_len = 0;
    for (command, args) in commands {
        // Each short `EVALSHA` is replaced by the whole source of its script.
        let resolved = resolve_script(connection, command, args);
        let refusal = match &resolved {
            Some(Ok(command)) => {
                sources_len += command.args().at(1).len();
                match sources_len {
                    len if len > QUEUE_LEN_MAX => Some(SCRIPTS_TOO_LARGE),
                    len => (!connection.may_keep(len)).then_some(NO_ROOM),
                }
            }
            Some(Err(_)) if command.names_script() => {
                scripts::may_be_lost(connection).then_some(SCRIPT_LOST)
            }
            _ => None,
        };
        if let Some(text) = refusal {
            connection.server.stats.count_error(text);
            let reply = lanes::refuse_unrecorded(connection, encode_error(text));
            if !is_muted {
                connection.output.extend(reply);
            }
            return;
        }
        steps.push((args, resolved));
    }

    let mut transaction = Transaction::default();
    for (args, resolved) in &steps {
        match resolved {
            None => transaction.push(args.from(0)),
            Some(Ok(command)) => transaction.push(command.args().from(0)),
            Some(Err(reply)) => transaction.push_reply(reply),
        }
    }

    let is_brief = queue.len() <= BRIEF_ARGS_MAX
        && queue.commands().all(|(command, args)| command.is_brief(args));
    let seed = connection.randomness.draw();
    let (header, mut envelope) = connection.request_start(OPCODE_TRANSACTION, is_brief, 0, seed);
    envelope.ticket = watches.guard.as_ref().map_or(0, |guard| guard.ticket());
    let user = if queue.has_scripts { connection.state.login.description() } else { &[] };
    let arguments = [user].into_iter().chain(transaction.arguments());
    let role =
        Role::Transaction { has_scripts: queue.has_scripts, watch: watches.guard, receivers };
    connection.batch.push((header, envelope), arguments, role, (connection.output.len(), is_muted));
}

/// Returns the command that replaces a scripting command of a transaction, or else its reply.
fn resolve_script(
    connection: &Connection,
    command: &Command,
    args: Args<'_>,
) -> Option<Result<OwnedArgs, Vec<u8>>> {
    let scripts = &connection.server.scripts;
    if command.names_script() {
        let Some(source) = scripts.source(&args.at(1).to_ascii_lowercase()) else {
            return Some(Err(encode_error(NO_SCRIPT)));
        };
        return Some(Ok(with_source(args, &source)));
    }
    if command.carries_script() {
        scripts.remember(args.at(1));
    } else if command.loads_script(args) {
        // The executor compiles it, because all scripts of a transaction together can take long.
        if let Err(failure) = scripts.remember_as_loaded(args.at(2)) {
            return Some(Err(encode_failure(&connection.server, failure)));
        }
    } else if command.has(Trait::ManagesScripts) {
        return Some(Err(connection.encode_reply(|reply| {
            let managed = scripts.manage(args, reply);
            managed
                .unwrap_or_else(|failure| reply.raw(&encode_failure(&connection.server, failure)));
        })));
    }
    None
}

/// Executes the open transaction by itself. Returns false if the connection must close.
pub(in crate::connection) async fn execute_transaction(connection: &mut Connection) -> bool {
    let (queue, watches) = connection.state.session.end_transaction(&connection.client);
    let refusal = check_transaction(connection, &queue, &watches);
    if refusal.is_none() {
        for (command, args) in queue.commands() {
            connection.audit(command, args);
        }
    }

    let (replies, is_from_executor) = match refusal {
        Some(reply) => (lanes::refuse_unrecorded(connection, reply), false),
        None => match read_transaction(connection, &queue, &watches).await {
            Some(replies) => (replies, false),
            None => {
                let push = |this: &mut Connection| {
                    push_transaction(this, &queue, watches, Delivery::Merged)
                };
                (connection.execute_alone(push).await, true)
            }
        },
    };

    let mut stays_open = true;
    match split_array(&replies) {
        Some(mut elements) => {
            // The executor has followed `SELECT` too, but the connection gives its own reply.
            let mut sent = queue.commands().filter(|(command, _)| is_in_request(command));
            elements.retain(|_| {
                !is_from_executor
                    || sent.next().is_some_and(|(command, _)| !command.has(Trait::Selects))
            });
            stays_open = merge_replies(connection, &queue, elements).await;
        }
        None => connection.output.extend_from_slice(&replies),
    }
    connection.show_to_monitors(OwnedArgs::new([&b"exec"[..]]).args());
    stays_open
}

/// Returns the array of the replies of the data commands, or an error, unless the transaction
/// needs the executor.
async fn read_transaction(
    connection: &mut Connection,
    queue: &Queue,
    watches: &Watches,
) -> Option<Vec<u8>> {
    let is_stamped = connection.state.lane.stamp.is_some();
    if queue.has_writes || queue.has_scripts || !watches.is_empty() || is_stamped {
        return None;
    }
    let commands = queue.data_commands(connection.state.database);
    if commands.is_empty() {
        return Some(connection.encode_reply(|reply| reply.array(0)));
    }

    // Only the executor sees all the keys that a transaction uses together.
    if connection.state.route.division().tried().is_some() && connection.may_do_upkeep() {
        return None;
    }
    if let Err(miss) = connection.make_readable().await {
        lanes::return_if_needed(connection, &miss).await;
        return Some(encode_error(&miss.text));
    }

    let reads = connection.read_together(&commands, true).await;

    // The executor also waits for a slot that is being handed over, or redirects the client.
    if (reads.needs_upkeep || reads.closed.is_some()) && connection.may_do_upkeep() {
        return None;
    }
    Some(reads.closed.map_or(reads.replies, |closed| encode_error(&Miss::moving(closed.slot).text)))
}

/// Writes the reply of `EXEC`, running each server command when its position is reached.
/// Returns false if the connection must close.
async fn merge_replies(
    connection: &mut Connection,
    queue: &Queue,
    data_replies: Vec<&[u8]>,
) -> bool {
    Reply::new(&mut connection.output, connection.state.protocol).array(queue.len());
    let mut data_replies = data_replies.into_iter();
    let mut stays_open = true;
    let mut slice = TimeSlice::default();

    for (id, args) in &queue.commands {
        if slice.is_over() {
            tokio::task::yield_now().await;
        }
        connection.add_to_stats(*id);
        connection.show_to_monitors(args.args());

        let command = id.command();
        if needs_store(command) {
            let reply = data_replies.next().expect("each has a reply");
            if command.has(Trait::ManagesScripts) && args.args().is(1, "flush") && reply == OK {
                let needs_all = connection.state.uses_forward_port();
                let flush = fanout::scripts::complete_flush(&connection.server, needs_all);
                if let Err(failure) = Box::pin(flush).await {
                    connection.output.extend(encode_failure(&connection.server, failure));
                    continue;
                }
            }

            let receivers =
                connection.state.local_receivers(&connection.server, command, args.args());
            append_reply(&mut connection.output, reply, receivers);
            continue;
        }

        stays_open &= finish_server_command(connection, *id, args.args()).await;
    }
    stays_open
}

/// Writes the reply of a transaction that the proxy has forwarded without its server commands, and
/// runs those. Returns false if the connection must close.
pub(super) async fn merge_forwarded(
    connection: &mut Connection,
    reply: &[u8],
    own: OwnCommands,
) -> bool {
    let Some(elements) = split_array(reply) else {
        connection.output.extend_from_slice(reply);
        return true;
    };

    // The group has followed `SELECT` too, but the connection gives its own reply.
    let id_of = |args: &OwnedArgs| CommandId::of(args.args().at(0));
    let is_select = |args: &OwnedArgs| id_of(args).command().has(Trait::Selects);
    let count = elements.len() + own.iter().filter(|(_, args)| !is_select(args)).count();
    Reply::new(&mut connection.output, connection.state.protocol).array(count);

    let mut elements = elements.into_iter();
    let mut own = own.into_iter().peekable();
    let mut stays_open = true;
    let mut slice = TimeSlice::default();
    for position in 0..count {
        let Some((_, args)) = own.next_if(|(at, _)| *at == position) else {
            connection.output.extend_from_slice(elements.next().unwrap_or_default());
            continue;
        };
        if is_select(&args) {
            elements.next();
        }
        if slice.is_over() {
            tokio::task::yield_now().await;
        }

        // The permissions may have changed since the command was queued.
        let id = id_of(&args);
        if let Err(error) =
            connection.authorize(id.command(), args.args(), connection.state.database)
        {
            connection.answer_error(&error.to_string());
            continue;
        }

        connection.server.stats.count_call(id.index());
        connection.server.stats.count_part(id.index());
        connection.show_to_monitors(args.args());
        connection.audit(id.command(), args.args());
        stays_open &= finish_server_command(connection, id, args.args()).await;
    }
    stays_open
}

/// Runs a server command of a transaction with its further action. Returns false if the connection
/// must close.
async fn finish_server_command(connection: &mut Connection, id: CommandId, args: Args<'_>) -> bool {
    let route = &connection.state.route;
    let is_elsewhere =
        connection.state.proxy.is_some() && (!route.is_direct() || route.division().is_spread());

    let next = match run_server_command(connection, id, args) {
        // A transaction cannot wait, so it only counts the copies that exist.
        Next::Replicas(wait) if is_elsewhere => {
            let counts = Box::pin(forwarding::count_copies_now(connection, wait, args)).await;
            connection.output.extend_from_slice(&counts);
            Next::Continue
        }
        Next::Replicas(wait) => Next::Replicas(Wait { replicas: 0, timeout_ms: 1, ..wait }),
        next => next,
    };
    Box::pin(connection.perform(next)).await
}

fn run_server_command(connection: &mut Connection, id: CommandId, args: Args<'_>) -> Next {
    let is_over_limit = connection.output.len() > READ_REPLY_LEN_MAX;
    connection.count_memory();
    let lacks_room =
        connection.output.len() > OUTPUT_LEN_MAX && connection.server.client_memory.must_wait(0);
    let mut reply = Reply::new(&mut connection.output, connection.state.protocol);
    // `SELECT` runs even when the reply is too large. The data commands queued after it have
    // already run in the new database, so the connection must switch to it too.
    if is_over_limit && !id.command().has(Trait::Selects) {
        let limit = READ_REPLY_LEN_MAX;
        let unit = "bytes in one reply";
        reply.error(&CommandError::OverBudget { limit, unit }.to_string());
        return Next::Continue;
    }
    if lacks_room && !id.command().has(Trait::Selects) {
        reply.error(NO_ROOM);
        return Next::Continue;
    }

    let server = &connection.server;
    let mark = reply.mark();
    let mut context =
        Context { core: &server.core, client: &connection.client, state: &mut connection.state };
    let started = Instant::now();
    let done = dispatch::execute(server, id, &mut context, args, &mut reply);
    let done = done.map_err(|failure| server.error_of(failure));

    let sender = Sender::Client(connection.client.id);
    let elapsed = started.elapsed();
    let lookups = Default::default();
    let error = done.as_ref().err();
    let database = connection.state.database;
    server.record(&Executed { place: id.index(), args, database, sender, elapsed, lookups, error });
    done.unwrap_or_else(|error| {
        reply.rewind(mark);
        reply.error(&error.to_string());
        Next::Continue
    })
}
