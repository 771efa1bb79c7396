//! Changes the replicated users and settings for `ACL` and `CONFIG`, and holds back commands while
//! the node may have missed such a change.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_disk::canary;
use strandline_node::platform::clock::Instant;
use strandline_redis::acl::{self, DEFAULT_USER};
use strandline_redis::commands::{Command, Trait};
use strandline_redis::resp::Args;
use strandline_replication::group::Delay;

use super::lanes;
use crate::clients::Next;
use crate::cluster::commands;
use crate::cluster::roles::parse_wait;
use crate::cluster::users::{self, Change, Outcome};
use crate::config::Deployment;
use crate::connection::{Connection, Step, dispatch};
use crate::core::Core;
use crate::core::auth::CONFIRMATION_POLL;
use crate::core::routing::{Miss, NO_REPLICA};
use crate::core::{Absence, CommandId, Store};
use crate::proxy::encode_error;

/// The reply of a node that cannot know whether the client still has its rights.
pub(super) const UNCONFIRMED: &str = "CLUSTERDOWN no majority of the nodes answers, so this node's \
     users and settings may be out of date; the command was not executed, try again";

/// A node that has just started does not know how distant its peers are. In this time it connects to
/// them and has its users confirmed, even with a round trip of 200 ms.
const FIRST_CONFIRMATION_MAX: Duration = Duration::from_secs(3);

/// The most changes of one pipeline that are stored together.
const DEFERRED_MAX: usize = 1024;

const OTHER_USERS: &str = "CLUSTERDOWN this node and the leader have different users or settings; \
     the command was not executed, try again";

const NOT_EVERYWHERE: &str =
    "UNKNOWN the change is stored, but may not be in force on all nodes yet; repeat the command";

/// Holds back or refuses the current request of a node whose users are not confirmed. Returns `None`
/// if it may run anyway. This precedes every other step, so that no path leads around it.
pub(in crate::connection) fn hold_until_confirmed(connection: &mut Connection) -> Option<Step> {
    let Connection { server, state, input, .. } = &*connection;
    let id = CommandId::for_client(input.args().at(0))?;
    let command = id.command();
    let absence = server.absence();

    let is_expected = absence.is_none() && server.users.expect_confirmation();
    let may_wait = !server.shutdown.is_asked() && !matches!(absence, Some(Absence::Excluded(_)));
    let is_allowed = needs_no_confirmation(connection, command);
    if is_allowed && !(is_expected && may_wait) {
        return None;
    }
    if connection.is_collecting() || state.proxy.as_ref().is_some_and(|proxy| proxy.has_batch()) {
        return Some(Step::CommitFirst);
    }
    if is_allowed {
        return Some(Step::AwaitUsers);
    }
    // A node that was removed while it was down has no clients to send away, and says why it refuses.
    if server.shutdown.is_removed() && server.users.were_confirmed() {
        return Some(connection.redirect_from_removed_node());
    }

    // These would wait this long for a leader too.
    let is_job =
        state.uses_forward_port() || command.runs_script() || command.flags.contains(&"blocking");
    let is_patient = is_job && command.has_data() && !state.is_proxied;
    let limit = if is_patient { server.job_timeout() } else { server.write_timeout() };
    let own_limit = own_timeout(server, command, input.args());
    let is_starting = absence.is_none()
        && !server.users.were_confirmed()
        && server.started.elapsed() < FIRST_CONFIRMATION_MAX;
    if lanes::is_let_go(connection)
        && let Some(step) = connection.turn_away(id)
    {
        return Some(step);
    }

    let waited = time_waited(connection);
    let is_early = is_starting || waited < limit * 2 / 3;
    if may_wait && waited < own_limit && (is_early || is_disk_slow(&connection.server, waited)) {
        connection.client.last_command.store(id.index() + 1, Ordering::Relaxed);
        return Some(Step::AwaitUsers);
    }

    let text = absence.map_or(UNCONFIRMED.into(), |absence| format!("CLUSTERDOWN {absence}"));
    refuse(connection, id, &text)
}

/// Whether a slow disk excuses a request that has `waited` for the users. A node must save a new
/// cluster map before it can confirm them.
fn is_disk_slow(core: &Core, waited: Duration) -> bool {
    let is_slow = |store: &Arc<Store>| {
        let since = store.group().delays().since_excused(&[Delay::SlowDisk], waited);
        since.is_some_and(|since| since < core.write_timeout())
    };
    core.excused_delays().contains(&Delay::SlowDisk) && core.stores().iter().any(is_slow)
}

/// Returns the time after which `WAIT` or `WAITAOF` must reply. Other commands have no such limit.
fn own_timeout(core: &Core, command: &Command, args: Args<'_>) -> Duration {
    let is_wait = super::everywhere::is_wait(command) && command.takes(args.len());
    let timeout = is_wait.then(|| parse_wait(core, args).ok()?.timeout()).flatten();
    timeout.map_or(Duration::MAX, |timeout| timeout.max(super::copies::GRACE))
}

/// Returns whether the users that the node has may decide about the current request.
fn needs_no_confirmation(connection: &Connection, command: &Command) -> bool {
    let Connection { server, state, input, .. } = connection;
    let args = input.args();

    // A proxy would keep the request until the node has a cluster, whose users may forbid it.
    let is_kept = server.node().is_none()
        && state.proxy.as_ref().is_some_and(|proxy| proxy.handles(command, args, true));

    // The last nodes of an open cluster can be stopped in the same way as the first, and one that
    // the cluster has forgotten can be reset.
    let is_reset = command.name == "cluster" && args.len() > 1 && args.is(1, "reset");
    let ends_node = command.name == "shutdown" || is_reset && server.shutdown.is_removed();
    let stops_open_node = ends_node && server.users.were_confirmed() && !server.needs_password();

    !state.login.is_authenticated()
        || canary!("server/new-node-trusts-its-users") && !server.users.were_confirmed()
        || state.login.is_reliable(server) && !is_kept
        || state.is_sentinel && command.has(Trait::Subscribes)
        || stops_open_node
        || is_needed_without_majority(command, args)
}

/// Returns whether a command concerns only its connection, describes the state of the nodes, or gives
/// this one a cluster. None of these shows keys, users, settings or other clients.
fn is_needed_without_majority(command: &Command, args: Args<'_>) -> bool {
    let is_one_of = |names: &[&str]| args.len() > 1 && names.iter().any(|name| args.is(1, name));
    match command.name {
        "auth" | "hello" | "quit" | "reset" | "ping" | "echo" | "time" | "command" => true,
        // If one of these were refused, the rest of its pipeline could run with another meaning.
        "select" | "multi" | "discard" | "unwatch" | "readonly" | "readwrite" | "asking" => true,
        "client" => is_one_of(&["id", "info", "getname", "setname", "setinfo", "reply"]),
        "acl" => is_one_of(&["whoami"]),
        "info" | "status" | "role" => true,
        "cluster" => is_one_of(&["info", "myid", "nodes", "slots", "shards", "keyslot"]),
        "sentinel" => !is_one_of(&["failover"]),
        "member" => is_one_of(&["list", "progress", "init", "recover"]),
        _ => command.has(Trait::Unsubscribes),
    }
}

/// Refuses the current request, and makes the transaction that it belongs to fail.
fn refuse(connection: &mut Connection, id: CommandId, text: &str) -> Option<Step> {
    let command = id.command();
    let state = &mut connection.state;
    match &mut state.proxy {
        // Only the proxy can end its transaction. It forwards nothing of one that has failed.
        Some(proxy) if command.has(Trait::Commits) && proxy.in_transaction() => {
            proxy.abort_transaction();
            return None;
        }
        // The client may not look at the reply before it sends `EXEC`.
        Some(proxy) if command.has(Trait::Watches) => proxy.adopt_broken_watch(),
        _ => state.session.watches.is_broken |= command.has(Trait::Watches),
    }
    Some(connection.reject(id, Miss::unavailable(text)))
}

/// Returns how long ago the current pipeline first waited for the users.
fn time_waited(connection: &mut Connection) -> Duration {
    connection.awaits_users_since.get_or_insert_with(Instant::now).elapsed()
}

/// Waits for a moment, in which the node may learn or confirm the users.
pub(in crate::connection) async fn pause(connection: &mut Connection) {
    connection.gate.skip_timing();
    connection.send_what_fits();
    connection.reads.release_view();
    tokio::time::sleep(CONFIRMATION_POLL).await;

    // A client that has left may have written again elsewhere. Do not overwrite that.
    let is_late = time_waited(connection) > connection.server.write_timeout();
    if is_late && connection.stream.has_closed().await {
        connection.close().await;
    }
}

/// Deals with a batch that the leader has sent back because it has other users. One of the two nodes
/// is about to get a newer map, and the next attempt checks the permissions again.
pub(in crate::connection) async fn await_same_users(connection: &mut Connection) {
    if time_waited(connection) < connection.server.job_timeout() {
        pause(connection).await;
    } else {
        connection.refuse_first(&Miss::unavailable(OTHER_USERS)).await;
    }
}

/// Takes the change of the users that `step` asks for, to store it together with those that follow
/// it in the pipeline. Returns whether it has done so. Each version of the cluster map holds all
/// users, so one version for each of many new users would take a quadratic time.
pub(in crate::connection) fn defer(connection: &mut Connection, step: &Step) -> bool {
    let Step::Next { next: Next::Propose { opcode, arguments, .. }, is_muted: false } = step else {
        return false;
    };
    let names = match *opcode {
        acl::OPCODE_SET_USER => &arguments[..1],
        acl::OPCODE_DELETE_USERS => &arguments[..],
        _ => return false,
    };

    // The checks of the following requests depend on these two users.
    let own = connection.state.login.user().map_or(DEFAULT_USER, |user| user.name());
    let is_deferred = connection.server.config().deployment() != Deployment::Standalone
        && connection.user_changes.len() < DEFERRED_MAX
        && names.iter().all(|name| name != own && name != DEFAULT_USER);
    if is_deferred {
        connection.user_changes.push(Change { opcode: *opcode, arguments: arguments.clone() });
    }
    is_deferred
}

/// Returns whether a request may be checked before the [deferred](defer) changes are stored.
pub(in crate::connection) fn may_follow_deferred(args: Args<'_>) -> bool {
    CommandId::for_client(args.at(0)).is_some_and(|id| id.command().name == "acl")
        && (args.is(1, "setuser") || args.is(1, "deluser"))
}

/// Stores the [deferred](defer) changes, and inserts their replies into the output at `position`.
pub(in crate::connection) async fn store_deferred(connection: &mut Connection, position: usize) {
    let later = connection.output.split_off(position);
    connection.gate.skip_timing();
    connection.prepare_to_wait();
    connection.place.end_writing();
    connection.send_what_fits();
    connection.reads.release_view();

    let changes = std::mem::take(&mut connection.user_changes);
    change_users(connection, changes, &[]).await;
    connection.output.extend(later);
    connection.forget_state();
}

/// Changes the replicated users or settings, and appends the replies once no node uses the old ones.
/// `own` has changes of this node's settings that belong to the same command.
pub(in crate::connection) async fn change_users(
    connection: &mut Connection,
    changes: Vec<Change>,
    own: &[(String, String)],
) {
    let outcomes = store(connection, changes).await.into_iter();
    let replies: Vec<_> =
        outcomes.map(|outcome| outcome.unwrap_or_else(|text| encode_error(&text))).collect();

    let server = &connection.server;
    let is_stored = |reply: &Vec<u8>| !reply.starts_with(b"-");
    let mut failure = None;
    if replies.iter().any(is_stored) {
        if let Some(node) = server.node()
            && !canary!("server/users-not-awaited")
            && node.await_users().await.is_err()
        {
            failure = Some(encode_error(NOT_EVERYWHERE));
        }
        if !own.is_empty() {
            let changed = match server.set_config(own) {
                Ok(Some(edit)) => dispatch::save_config(server.clone(), edit).await,
                Ok(None) => Ok(()),
                Err(error) => Err(format!("ERR only requirepass was changed: {error}")),
            };
            failure = changed.err().map(|text| encode_error(&text)).or(failure);
        }
    }

    for reply in &replies {
        connection.output.extend(failure.as_ref().filter(|_| is_stored(reply)).unwrap_or(reply));
    }
    connection.state.route.begin(&connection.server);
}

/// Returns the outcome of each change itself.
async fn store(connection: &mut Connection, changes: Vec<Change>) -> Vec<Outcome> {
    let server = connection.server.clone();
    let mut outcomes = Vec::new();
    if server.config().deployment() == Deployment::Standalone {
        for change in changes {
            outcomes.push(store_standalone(connection, change).await);
        }
        return outcomes;
    }

    // On a client port, a change of users may concern only the nodes whose files lack them.
    let mut checks = Vec::new();
    for change in &changes {
        let is_for_all = connection.state.uses_forward_port() && !change.is_of_settings();
        let needs_check = is_for_all || change.removes_password();
        checks.push(if needs_check { users::check(&server, change).await } else { Ok(()) });
    }

    let valid = changes.into_iter().zip(&checks).filter(|(_, check)| check.is_ok());
    let valid = valid.map(|(change, _)| change).collect();
    let mut stored = commands::change_users(&server.cluster, valid).await.into_iter();
    for check in checks {
        outcomes.push(check.and_then(|()| stored.next().expect("each change has an outcome")));
    }
    outcomes
}

async fn store_standalone(connection: &mut Connection, change: Change) -> Outcome {
    let arguments: Vec<_> = change.arguments.iter().map(String::as_bytes).collect();
    let store = connection.server.main_store().ok_or(NO_REPLICA)?;
    connection.enter(store, None);
    Ok(connection.execute_built(change.opcode, &arguments).await.0)
}
