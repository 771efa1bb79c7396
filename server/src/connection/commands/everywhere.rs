//! Executes the commands that concern several groups or all nodes, one group after another.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use strandline_node::platform::clock::Instant;
use strandline_redis::commands::{Command, Handler, functions, table};
use strandline_redis::encoding::key;
use strandline_redis::executor::OPCODE_COMMAND;
use strandline_redis::resp::{Args, Reply, parse_unsigned};
use strandline_redis::slots::Ownership;
use strandline_redis::state::budget::READ_REPLY_LEN_MAX;
use strandline_replication::cluster::SlotSet;

use super::functions::{digest_of, manage_functions};
use super::{copies, encode_failure, lanes, messages};
use crate::clients::{Context, Next};
use crate::cluster::roles::parse_wait;
use crate::connection::admission::READ_ONLY;
use crate::connection::parts::LastWrites;
use crate::connection::routing::{WAIT_SLICE, spans_slots};
use crate::connection::{Connection, admission, dispatch};
use crate::core::Store;
use crate::core::routing::{Miss, Need, UNKNOWN, peers};
use crate::fanout::clients;
use crate::proxy::{OK, encode_error, scan_page};

/// The reply to `CLIENT PAUSE` or `CLIENT UNPAUSE` if it may not be in effect everywhere.
const PAUSE_INCOMPLETE: &str =
    "UNKNOWN a node or a leader has not confirmed the change of the pause; repeat the command";

const INSLOT_USAGE: &str =
    "ERR INSLOT needs a sharded database, a slot, and a command such as SCAN that has no keys";

/// The reason why a command has not covered its groups.
enum Unfinished {
    /// It has had no effect.
    Missed(Miss),
    /// This encoded error is its result.
    Failed(Vec<u8>),
}

impl From<Miss> for Unfinished {
    fn from(miss: Miss) -> Self {
        Self::Missed(miss)
    }
}

/// Returns whether a command counts copies, which `INSLOT` does for one group.
pub(super) fn is_wait(command: &Command) -> bool {
    matches!(command.name, "wait" | "waitaof")
}

/// Returns the slots of a store, if they include `slot` and none is being handed over.
fn settled_slots(store: &Store, slot: u16) -> Option<Arc<Ownership>> {
    Some(store.redis().slots.owned())
        .filter(|slots| slots.sealed.is_empty() && slots.open.contains(slot))
}

/// Executes `CLUSTER` or `DATABASE`.
pub(in crate::connection) async fn manage_cluster(connection: &mut Connection, args: Args<'_>) {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, connection.state.protocol);
    let server = &connection.server;
    let mut context =
        Context { core: &server.core, client: &connection.client, state: &mut connection.state };
    if let Err(failure) = dispatch::execute_waiting(server, &mut context, args, &mut reply).await {
        bytes = encode_failure(server, failure);
    }
    connection.output.extend_from_slice(&bytes);
    connection.state.route.begin(&connection.server);
}

/// Executes a server command on all nodes, and returns what remains to be done.
pub(in crate::connection) async fn visit_nodes(
    connection: &mut Connection,
    args: Args<'_>,
) -> Next {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, connection.state.protocol);
    let server = &connection.server;
    let mut context =
        Context { core: &server.core, client: &connection.client, state: &mut connection.state };
    let done = dispatch::execute_on_all_nodes(server, &mut context, args, &mut reply).await;

    let next = done.unwrap_or_else(|failure| {
        let text = server.error_of(failure).to_string();
        server.stats.count_error(&text);
        bytes = encode_error(&text);
        Next::Continue
    });
    connection.output.extend_from_slice(&bytes);
    next
}

/// Executes `FUNCTION`, or in a sharded database `PUBLISH` or a command on all keys that this node
/// serves.
pub(in crate::connection) async fn execute_everywhere(connection: &mut Connection, args: Args<'_>) {
    let command = table::find(args.at(0)).expect("the command was found before");
    let database = connection.state.route.database();
    let stores = connection.server.serving(database);
    let result = match (command.name, command.handler) {
        ("publish", _) => Ok(messages::publish(connection, args).await),
        (_, Handler::Write { .. }) => flush_stores(connection, stores, args).await,
        ("function", _) => Ok(manage_functions(connection, stores, args).await),
        ("inslot", _) if args.is(1, "digest") => digest_in_slot(connection, args.rest(1)).await,
        ("inslot", _) => {
            connection.state.is_in_slot = true;
            let result = execute_in_slot(connection, args).await;
            connection.state.is_in_slot = false;
            result
        }
        ("scan", _) => scan_stores(connection, stores, args).await,
        (name, _) => read_stores(connection, stores, name, args).await,
    };

    let reply = match result {
        Ok(reply) | Err(Unfinished::Failed(reply)) => reply,
        Err(Unfinished::Missed(miss)) => {
            lanes::return_if_needed(connection, &miss).await;
            encode_error(&miss.text)
        }
    };
    connection.output.extend_from_slice(&reply);
}

/// `INSLOT slot command [argument ...]`: executes a command without keys in the group that owns
/// `slot`. The reply has the ranges of slots that the command covered, and then its own reply.
async fn execute_in_slot(
    connection: &mut Connection,
    args: Args<'_>,
) -> Result<Vec<u8>, Unfinished> {
    let (command, slot, store) = check_in_slot(connection, args)?;
    if is_wait(command) {
        return Ok(wait_in_slot(connection, slot, store, args.rest(2)).await?);
    }

    let writes = command.is_write() || command.changes_functions(args.rest(2));
    if writes && connection.state.is_proxied {
        return write_in_slot(connection, command, slot, store, args.rest(2)).await;
    }

    let before = settled_slots(&store, slot).ok_or_else(|| Miss::moving(slot))?;

    // Anyone can send `INSLOT`, so its command is logged only after it has passed the checks.
    connection.audit(command, args.rest(2));
    let result = match command.handler {
        Handler::Server => match execute_unsealed(connection, store.clone(), args.rest(2)).await {
            // The proxy must also visit the other groups after an error of the command itself.
            reply if reply.starts_with(b"-") && !reply.starts_with(b"-ERR") => {
                return Err(Unfinished::Failed(reply));
            }
            reply => reply,
        },
        Handler::Write { .. } => {
            flush_stores(connection, vec![store.clone()], args.rest(2)).await?
        }
        // The proxy weighs the keys of the groups, although its client may not use `DBSIZE`.
        _ if command.name == "randomkey" && connection.state.is_proxied => {
            let key = read_store(connection, store.clone(), args.rest(2)).await?;
            connection.encode_reply(|reply| {
                reply.array(2);
                reply.unsigned(store.redis().directory.get(0).keys);
                reply.raw(&key);
            })
        }
        _ => read_store(connection, store.clone(), args.rest(2)).await?,
    };
    if !Arc::ptr_eq(&before, &store.redis().slots.owned()) {
        return Err(Miss::moving(slot).into());
    }
    Ok(with_slots(connection, &before.open, &result))
}

/// Executes a flush or a change of functions for a lane. Its replica may be a follower, which knows
/// the group's slots only after it has caught up.
async fn write_in_slot(
    connection: &mut Connection,
    command: &'static Command,
    slot: u16,
    store: Arc<Store>,
    args: Args<'_>,
) -> Result<Vec<u8>, Unfinished> {
    connection.enter(store.clone(), None);
    connection.confirm_read().await?;
    let before = store.redis().slots.owned();
    if !connection.state.lane.is_repeated() && settled_slots(&store, slot).is_none() {
        return Err(Miss::moving(slot).into());
    }

    // The proxy must also visit the other groups after an error of a function's library.
    connection.audit(command, args);
    let reply = execute_unsealed(connection, store.clone(), args).await;
    if reply.starts_with(b"-") && (command.is_write() || !reply.starts_with(b"-ERR")) {
        return Err(Unfinished::Failed(reply));
    }

    // The command has had its effect, but only in the slots that the group has had throughout.
    connection.confirm_read().await.map_err(|_| Unfinished::Failed(encode_error(UNKNOWN)))?;
    let after = store.redis().slots.owned();
    let covered = before.open.complement().union(&after.open.complement()).complement();
    Ok(with_slots(connection, &covered, &reply))
}

/// `INSLOT DIGEST slot FUNCTION subcommand library`: tells a proxy what the group of `slot` has of
/// a library. It needs the permission for the change that the proxy has made, and for nothing else.
async fn digest_in_slot(
    connection: &mut Connection,
    args: Args<'_>,
) -> Result<Vec<u8>, Unfinished> {
    if !connection.state.is_proxied || args.len() != 5 {
        return Err(Miss::denied(INSLOT_USAGE).into());
    }
    let (command, slot, store) = check_in_slot(connection, args)?;
    if !command.changes_functions(args.rest(2)) {
        return Err(Miss::denied(INSLOT_USAGE).into());
    }

    let digest = digest_of(connection, &store, args.at(4)).await?;
    let covered = settled_slots(&store, slot).ok_or_else(|| Miss::moving(slot))?;
    Ok(with_slots(connection, &covered.open, &digest))
}

/// Counts the copies of all writes that were acknowledged for the slots of one group.
async fn wait_in_slot(
    connection: &mut Connection,
    slot: u16,
    store: Arc<Store>,
    args: Args<'_>,
) -> Result<Vec<u8>, Miss> {
    let wait =
        parse_wait(&connection.server, args).map_err(|error| Miss::denied(error.to_string()))?;

    // After the confirmation, this replica has applied every earlier write to the slots that it
    // owns, whichever leader or group took it. Later moves therefore do not matter.
    let began = Instant::now();
    connection.enter(store.clone(), None);
    connection.confirm_read().await?;
    let covered = settled_slots(&store, slot).ok_or_else(|| Miss::moving(slot))?;

    let wait = wait.after(connection.held_for + began.elapsed());
    let counted = copies::count_copies(connection, wait, &LastWrites::default(), || false).await?;
    Ok(with_slots(connection, &covered.open, &counted))
}

/// Encodes the reply of `INSLOT`.
fn with_slots(connection: &Connection, slots: &SlotSet, result: &[u8]) -> Vec<u8> {
    connection.encode_reply(|reply| {
        reply.array(2);
        reply.array(2 * slots.ranges().count());
        let bounds = slots.ranges().flat_map(|range| [*range.start(), *range.end()]);
        for slot in bounds {
            reply.integer(slot.into());
        }
        reply.raw(result);
    })
}

/// Every user may send `INSLOT`, so the permissions of its inner command are checked here.
fn check_in_slot(
    connection: &Connection,
    args: Args<'_>,
) -> Result<(&'static Command, u16, Arc<Store>), Miss> {
    let route = &connection.state.route;
    let inner = args.rest(2);
    let is_function =
        table::own_name(inner.at(0)) == "function" && functions::needs_executor(inner);
    let command = table::find_for_client(inner.at(0));
    let is_wide = |command: &&Command| spans_slots(command) || is_wait(command) || is_function;
    let command =
        command.filter(is_wide).filter(|_| route.is_sharded() || connection.state.is_proxied);
    let slot = parse_unsigned(args.at(1)).and_then(|slot| u16::try_from(slot).ok());
    let (command, slot) = command.zip(slot).ok_or_else(|| Miss::denied(INSLOT_USAGE))?;

    admission::admit(command, inner, &connection.state)
        .and_then(|()| connection.authorize(command, inner, connection.state.database))
        .map_err(|error| Miss::denied(error.to_string()))?;

    let writes = command.is_write() || command.changes_functions(inner);
    let need = if writes { Need::Write } else { Need::Leader };
    let found = if connection.state.lane.is_repeated() {
        route.find_for_repetition(&connection.server, slot, need)
    } else {
        route.find(&connection.server, slot, need)
    };
    Ok((command, slot, found?))
}

/// Executes a read in one store. An error is returned as its encoded reply.
async fn read_store(
    connection: &mut Connection,
    store: Arc<Store>,
    args: Args<'_>,
) -> Result<Vec<u8>, Unfinished> {
    connection.enter(store, None);
    connection.make_readable().await?;
    let reads = connection.read_together(&[(0, args)], false).await;
    if let Some(closed) = reads.closed {
        return Err(Miss::from(closed).into());
    }

    let mut reply = reads.replies;
    if reads.needs_upkeep && connection.may_do_upkeep() {
        let arguments: Vec<_> = [&b""[..]].into_iter().chain(args.from(0)).collect();
        let (executed, _) = connection.execute_built(OPCODE_COMMAND, &arguments).await;
        // A group that cannot write still serves reads.
        if !executed.starts_with(b"-") {
            reply = executed;
        }
    }
    if reply.starts_with(b"-") { Err(Unfinished::Failed(reply)) } else { Ok(reply) }
}

/// `DBSIZE`, `KEYS` and `RANDOMKEY`
async fn read_stores(
    connection: &mut Connection,
    mut stores: Vec<Arc<Store>>,
    name: &str,
    args: Args<'_>,
) -> Result<Vec<u8>, Unfinished> {
    let first = connection.randomness.draw().checked_rem(stores.len() as u64).unwrap_or(0);
    stores.rotate_left(usize::try_from(first).expect("it is below the length"));

    let mut count = 0;
    let mut keys = Vec::new();
    for store in stores {
        let reply = read_store(connection, store, args).await?;
        let header_len = reply.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        let number = parse_unsigned(reply[1..header_len].trim_ascii_end());
        if name == "randomkey" && number.is_some() {
            return Ok(reply);
        }
        count += usize::try_from(number.unwrap_or(0)).unwrap_or(0);
        keys.extend_from_slice(&reply[header_len..]);
        if keys.len() > READ_REPLY_LEN_MAX {
            return Err(Miss::denied("ERR too many keys for one reply; use SCAN").into());
        }
    }

    Ok(connection.encode_reply(|reply| match name {
        "dbsize" => reply.count(count),
        "randomkey" => reply.null(),
        _ => {
            reply.array(count);
            reply.raw(&keys);
        }
    }))
}

/// `SCAN`. A cursor starts with a slot, so it means the same in every store. One call reads the
/// store with the next slot, and stops at the first slot of another store.
async fn scan_stores(
    connection: &mut Connection,
    stores: Vec<Arc<Store>>,
    args: Args<'_>,
) -> Result<Vec<u8>, Unfinished> {
    let cursor = parse_unsigned(args.at(1)).filter(|cursor| *cursor <= key::CURSOR_MAX);
    let from = key::slot_of_cursor(cursor.ok_or_else(|| Miss::denied("ERR invalid cursor"))?);

    let next_slot = |store: Arc<Store>| {
        let held = store.redis().slots.ownership()?.held();
        let range = held.ranges().find(|range| *range.end() >= from)?;
        Some((from.max(*range.start()), store))
    };
    let mut ahead: Vec<_> = stores.into_iter().filter_map(next_slot).collect();
    ahead.sort_by_key(|(slot, _)| *slot);
    let Some((first, store)) = ahead.first().cloned() else {
        return Ok(b"*2\r\n$1\r\n0\r\n*0\r\n".to_vec());
    };

    let page = read_store(connection, store, args).await?;
    let end = ahead.iter().map(|(slot, _)| *slot).find(|slot| *slot > first);
    Ok(end.and_then(|end| scan_page(&page, end)).unwrap_or(page))
}

/// `FLUSHDB` and `FLUSHALL`, in one store after another.
async fn flush_stores(
    connection: &mut Connection,
    stores: Vec<Arc<Store>>,
    args: Args<'_>,
) -> Result<Vec<u8>, Unfinished> {
    if stores.iter().any(|store| !store.is_leader()) {
        return Err(Miss::denied(READ_ONLY).into());
    }
    for store in stores {
        let reply = execute_unsealed(connection, store, args).await;
        if reply.starts_with(b"-") {
            return Err(Unfinished::Failed(reply));
        }
    }
    Ok(OK.to_vec())
}

/// Executes a command that concerns a whole group, which refuses it while it hands over a slot.
pub(super) async fn execute_unsealed(
    connection: &mut Connection,
    store: Arc<Store>,
    args: Args<'_>,
) -> Vec<u8> {
    let arguments: Vec<_> = [&b""[..]].into_iter().chain(args.from(0)).collect();
    let is_sharded = store.is_sharded();
    connection.enter(store, None);
    loop {
        let (reply, closed) = connection.execute_built(OPCODE_COMMAND, &arguments).await;
        let will_open = closed.is_some_and(|closed| closed.is_sealed || is_sharded);
        if !will_open || !connection.state.route.may_wait(&connection.server) {
            return reply;
        }
        tokio::time::sleep(WAIT_SLICE).await;
    }
}

/// Passes this node's pause on, waits for the writes in progress, and returns the reply. As in
/// Redis Cluster, the client port of a sharded database pauses only its node.
pub(in crate::connection) async fn complete_pause(
    connection: &Connection,
    timeout_ms: u64,
) -> Vec<u8> {
    let route = &connection.state.route;
    let includes_reads = connection.server.pause.all.load(Ordering::Relaxed);
    let is_complete = if connection.state.shows_shards() {
        timeout_ms == 0 || peers::finish_writes(&connection.server).await.is_some()
    } else {
        // A follower's replication offset stands still only when it has applied those writes.
        let must_catch_up = timeout_ms > 0 && route.is_direct() && route.store().has_data();
        peers::pause_others(&connection.server, timeout_ms).await
            && (!must_catch_up || connection.confirm_read().await.is_ok())
    };

    // The leaders enforce a pause of the writes for any node that was not told. Nobody does that
    // for a pause of the reads, or for the end of a pause.
    if connection.state.uses_forward_port()
        && (includes_reads || timeout_ms == 0)
        && let Err(failure) = clients::pause(&connection.server, timeout_ms, includes_reads).await
    {
        return encode_failure(&connection.server, failure);
    }
    if is_complete { OK.to_vec() } else { encode_error(PAUSE_INCOMPLETE) }
}
