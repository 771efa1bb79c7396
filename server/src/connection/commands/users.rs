//! Changes the replicated users and settings for `ACL` and `CONFIG`, and holds back commands while
//! the node may not know of such a change.

use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{Command, Trait};
use strandline_redis::resp::Args;
use strandline_replication::cluster::DEFAULT_DATABASE;

use super::encode_failure;
use crate::cluster::agreement::{self, Change, NOT_EVERYWHERE};
use crate::cluster::commands;
use crate::config::{self, Deployment};
use crate::connection::{Connection, Step, admission};
use crate::core::routing::NO_REPLICA;
use crate::core::{CommandId, audit};
use crate::fanout::scope::{Scope, scope_of};
use crate::proxy::encode_error;

/// The reply of a node that cannot know whether the client would need a password.
const UNCONFIRMED: &str = "CLUSTERDOWN this node has not reached a majority since it started, so \
     its users and settings may be out of date; the command was not executed, try again";

/// Holds back the current request if it uses data or is administrative, and the node may have
/// missed a change of the users that would lock the client out.
pub(in crate::connection) fn hold_until_confirmed(connection: &mut Connection) -> Option<Step> {
    let server = &connection.server;
    let state = &connection.state;
    let args = connection.input.args();
    let is_unconfirmed = state.login.is_unconfirmed(&server.users) && server.absence().is_none();
    // A node without a map has no store, but its proxy would keep the command until there is one.
    let is_doubtful =
        is_unconfirmed || state.login.is_assumed(&server.users) && state.proxy.is_some();
    let id = CommandId::for_client(args.at(0)).filter(|_| is_doubtful)?;
    let command = id.command();

    let is_about_data = !state.is_sentinel && uses_data(command, state.route.is_sharded());
    let is_held =
        is_about_data || is_unconfirmed && administers(command, args, state.uses_forward_port());
    if !is_held {
        return None;
    }
    if connection.is_collecting() || state.proxy.as_ref().is_some_and(|proxy| proxy.has_batch()) {
        return Some(Step::CommitFirst);
    }

    // These would wait this long for a leader too.
    let is_patient =
        state.uses_forward_port() || command.runs_script() || command.flags.contains(&"blocking");
    Some(match may_wait(connection, is_about_data && is_patient) {
        Ok(()) => Step::Wait,
        Err(text) => connection.reject(id, &text),
    })
}

fn uses_data(command: &Command, is_sharded: bool) -> bool {
    command.has_data()
        || command.has(Trait::Watches)
        || command.has(Trait::ManagesFunctions)
        || matches!(command.name, "inslot" | "sync" | "psync")
        // Elsewhere a subscriber catches up first, and Sentinel clients must not wait for that.
        || command.has(Trait::Subscribes) && is_sharded
}

/// Returns whether a command is administrative or reaches the other nodes, and is not needed to
/// stop, inspect or recover a node that has no majority.
fn administers(command: &Command, args: Args<'_>, uses_forward_port: bool) -> bool {
    if uses_forward_port && scope_of(command, args) == Some(Scope::AllNodes) {
        return true;
    }

    // These settings would copy or lose data later, when the node serves again.
    let concerns_data = |name: &[u8]| {
        let setting = str::from_utf8(name).ok().and_then(config::find);
        setting.is_some_and(|one| one.name.starts_with("backup-") || one.name == "durability")
    };
    match command.name {
        "shutdown" | "save" => false,
        "acl" if args.is(1, "load") => false,
        "member" if args.is(1, "recover") => false,
        "config" if args.is(1, "set") => args.from(2).step_by(2).any(concerns_data),
        _ => audit::is_logged(command, args),
    }
}

/// Fails with the error for the client once the connection has waited long enough for the users.
fn may_wait(connection: &mut Connection, is_patient: bool) -> Result<(), String> {
    let server = &connection.server;
    let limit = if is_patient { server.job_timeout() } else { server.write_timeout() };
    if connection.state.login.time_waited() < limit && !server.shutdown.is_asked() {
        return Ok(());
    }
    Err(server.absence().map_or(UNCONFIRMED.into(), |absence| format!("CLUSTERDOWN {absence}")))
}

/// Changes the replicated users or settings, and appends the reply. That waits for the other nodes,
/// because one of them may execute the client's next command. `own` has changes of this node's
/// settings that belong to the same command.
pub(in crate::connection) async fn change_users(
    connection: &mut Connection,
    opcode: u16,
    arguments: &[String],
    own: &[(String, String)],
) {
    let change = Change { opcode, arguments: arguments.to_vec() };
    let mut reply = change_everywhere(connection, &change).await;
    connection.server.follow_cluster_settings();

    let is_stored =
        reply.as_ref().map_or_else(|text| text == NOT_EVERYWHERE, |bytes| is_success(bytes));
    if is_stored {
        connection.state.login.mark_verified();
    }
    if is_stored
        && !own.is_empty()
        && let Err(error) = connection.server.change_config(own)
    {
        reply = Err(format!("ERR only requirepass was changed: {error}"));
    }

    connection.output.extend(reply.unwrap_or_else(|text| encode_error(&text)));
    connection.state.route.begin(&connection.server);
}

fn is_success(reply: &[u8]) -> bool {
    !reply.starts_with(b"-")
}

/// Returns the encoded reply of the change itself, or the text of an error.
async fn change_everywhere(
    connection: &mut Connection,
    change: &Change,
) -> Result<Vec<u8>, String> {
    confirm_login(connection).await?;

    let server = connection.server.clone();
    // On a client port, a change of users may concern only the nodes whose files lack them.
    let is_for_all = connection.state.uses_forward_port() && !change.is_of_settings();
    if is_for_all || change.removes_password() {
        agreement::check(&server, change).await?;
    }

    let arguments: Vec<_> = change.arguments.iter().map(String::as_bytes).collect();
    let is_standalone = server.config().deployment() == Deployment::Standalone;
    let reply = if server.is_sharded(DEFAULT_DATABASE) {
        let args = OwnedArgs::new([&b""[..]].into_iter().chain(arguments));
        let changed = commands::change_users(&server, change.opcode, args.args()).await;
        changed.unwrap_or_else(|failure| encode_failure(&server, failure))
    } else if is_standalone || agreement::has_original(&server) {
        connection.enter(server.main_store().ok_or(NO_REPLICA)?, None);
        let (reply, _) = connection.execute_built(change.opcode, &arguments).await;

        // The leader can reply before this node has applied the change. Wait for that, so a revoked
        // permission is already gone here. A failure does not undo the change.
        if is_success(&reply) && connection.confirm_read().await.is_err() {
            return if change.is_of_settings() { Err(NOT_EVERYWHERE.into()) } else { Ok(reply) };
        }
        reply
    } else {
        return agreement::execute_elsewhere(&server, change).await;
    };

    if is_success(&reply) {
        agreement::spread(&server, change).await?;
    }
    Ok(reply)
}

/// Waits until the client's login is known to be valid. Otherwise anybody could replace a password
/// through a node that has missed it.
async fn confirm_login(connection: &mut Connection) -> Result<(), String> {
    while connection.state.login.is_unconfirmed(&connection.server.users) {
        may_wait(connection, false)?;
        connection.wait_for_route().await;

        let login = &mut connection.state.login;
        login.refresh(&connection.server.users, &connection.client);
        let args = connection.input.args();
        let id = CommandId::for_client(args.at(0)).expect("the command was found before");
        if !login.allows(id.command(), args, connection.state.database) {
            return Err(admission::NO_AUTH.into());
        }
    }
    Ok(())
}
