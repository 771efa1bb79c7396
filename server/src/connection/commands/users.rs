//! Changes the replicated users and settings for `ACL` and `CONFIG`, and holds back commands while
//! the node may have missed such a change.

use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_disk::canary;
use strandline_node::platform::clock::Instant;
use strandline_redis::commands::{Command, Trait};
use strandline_redis::resp::Args;

use super::{encode_failure, lanes};
use crate::cluster::commands;
use crate::cluster::roles::parse_wait;
use crate::cluster::users::{self, Change};
use crate::config::Deployment;
use crate::connection::{Connection, Step};
use crate::core::Core;
use crate::core::auth::CONFIRMATION_POLL;
use crate::core::routing::{Miss, NO_REPLICA};
use crate::core::{Absence, CommandId};
use crate::proxy::encode_error;

/// The reply of a node that cannot know whether the client still has its rights.
pub(super) const UNCONFIRMED: &str = "CLUSTERDOWN no majority of the nodes answers, so this node's \
     users and settings may be out of date; the command was not executed, try again";

/// A node that has just started does not know how distant its peers are. In this time it connects to
/// them and has its users confirmed, even with a round trip of 200 ms.
const FIRST_CONFIRMATION_MAX: Duration = Duration::from_secs(3);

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
    let limit = (limit * 2 / 3).min(own_timeout(server, command, input.args()));
    let is_starting = absence.is_none()
        && !server.users.were_confirmed()
        && server.started.elapsed() < FIRST_CONFIRMATION_MAX;
    if lanes::is_let_go(connection)
        && let Some(step) = connection.turn_away(id)
    {
        return Some(step);
    }
    if may_wait && (is_starting || time_waited(connection) < limit) {
        connection.client.last_command.store(id.index() + 1, Ordering::Relaxed);
        return Some(Step::AwaitUsers);
    }

    let text = absence.map_or(UNCONFIRMED.into(), |absence| format!("CLUSTERDOWN {absence}"));
    refuse(connection, id, &text)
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

/// Changes the replicated users or settings, and appends the reply once no node uses the old ones.
/// `own` has changes of this node's settings that belong to the same command.
pub(in crate::connection) async fn change_users(
    connection: &mut Connection,
    opcode: u16,
    arguments: &[String],
    own: &[(String, String)],
) {
    let change = Change { opcode, arguments: arguments.to_vec() };
    let mut reply = store(connection, change).await.unwrap_or_else(|text| encode_error(&text));

    let server = &connection.server;
    if !reply.starts_with(b"-") {
        if let Some(node) = server.node()
            && !canary!("server/users-not-awaited")
            && node.await_users().await.is_err()
        {
            reply = encode_error(NOT_EVERYWHERE);
        }
        if !own.is_empty()
            && let Err(error) = server.change_config(own)
        {
            reply = encode_error(&format!("ERR only requirepass was changed: {error}"));
        }
    }

    connection.output.extend(reply);
    connection.state.route.begin(&connection.server);
}

/// Returns the encoded reply of the change itself, or the text of an error.
async fn store(connection: &mut Connection, change: Change) -> Result<Vec<u8>, String> {
    let server = connection.server.clone();
    if server.config().deployment() == Deployment::Standalone {
        let arguments: Vec<_> = change.arguments.iter().map(String::as_bytes).collect();
        connection.enter(server.main_store().ok_or(NO_REPLICA)?, None);
        return Ok(connection.execute_built(change.opcode, &arguments).await.0);
    }

    // On a client port, a change of users may concern only the nodes whose files lack them.
    let is_for_all = connection.state.uses_forward_port() && !change.is_of_settings();
    if is_for_all || change.removes_password() {
        users::check(&server, &change).await?;
    }

    let changed = commands::change_users(&server.cluster, change).await;
    Ok(changed.unwrap_or_else(|failure| encode_failure(&server, failure)))
}
