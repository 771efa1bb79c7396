//! Connection and administration commands, such as `AUTH`, `INFO`, `CONFIG` and `REPLICAOF`.
//!
//! The command table in `strandline-redis` lists these commands without a handler, because they
//! need the connection or the server. [`handler`] supplies it.

mod client;
mod command;
mod config;
mod connection;
mod info;
mod member;
mod replicaof;
pub mod replication;
mod server;

use std::sync::LazyLock;

use strandline_redis::commands::table::{self, COMMANDS};
use strandline_redis::commands::{Command, numbers, object, pattern};
use strandline_redis::error::Failure;
use strandline_redis::resp::{Args, Reply};

use crate::connection::Context;

/// Executes a connection or administration command.
pub type Handler = fn(&mut Context<'_>, Args<'_>, &mut Reply<'_>) -> Result<Next, Failure>;

/// What the session does after a session command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Takes the next request.
    Continue,
    /// Sends the replies and closes the connection.
    Close,
    /// Sleeps for so many milliseconds, then goes on.
    Sleep(u64),
    /// Waits until all that was acknowledged is on disk, then goes on.
    Sync,
    /// Waits until so many replicas have everything, or the time is over (0: never), and answers with
    /// how many have.
    Replicas {
        /// How many.
        wanted: usize,
        /// Whether the leader's own disk is asked for as well, and must have it; part of the answer then.
        local: Option<bool>,
        /// How long to wait.
        timeout_ms: u64,
    },
    /// Asks the cluster for something, and answers with what becomes of it.
    Command(strandline_node::AdminCommand),
    /// Follows another node, or none any more, and answers with what becomes of it.
    Follow(crate::replicaof::role_change::RoleChange),
    /// Replicas a backup over this connection, until it ends.
    Stream(crate::replicaof::replicas::Request),
    /// Asks the server to stop.
    Shutdown,
}

/// Returns the handler of the command at `position` in the command table.
///
/// # Panics
///
/// If that command is a data command.
pub fn handler(position: usize) -> Handler {
    static HANDLERS: LazyLock<Vec<Option<Handler>>> =
        LazyLock::new(|| COMMANDS.iter().map(|command| by_name(command.name)).collect());
    HANDLERS[position].expect("every server command has a handler")
}

fn by_name(name: &str) -> Option<Handler> {
    Some(match name {
        "ping" => connection::ping,
        "echo" => connection::echo,
        "quit" => connection::quit,
        "reset" => connection::reset,
        "hello" => connection::hello,
        "auth" => connection::auth,
        "select" => connection::select,
        "client" => client::client,
        "readonly" => replication::readonly,
        "readwrite" => replication::readwrite,
        "command" => command::command,
        "config" => config::config,
        "info" => info::info,
        "time" => server::time,
        "slowlog" => server::slowlog,
        "latency" => server::latency,
        "debug" => server::debug,
        "shutdown" => server::shutdown,
        "save" => server::save,
        "bgsave" => server::no_dump,
        "lastsave" => server::no_dump,
        "bgrewriteaof" => server::no_dump,
        "acl" => server::acl,
        "lolwut" => server::lolwut,
        "role" => replication::role,
        "replicaof" => replication::replicaof,
        "slaveof" => replication::replicaof,
        "follow" => replicaof::follow,
        "failover" => replication::failover,
        "member" => member::member,
        "wait" => replication::wait,
        "waitaof" => replication::waitaof,
        "function" => server::function,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_server_commands_have_a_handler() {
        for command in COMMANDS {
            let is_ours = matches!(command.handler, strandline_redis::commands::Handler::Server);
            assert_eq!(by_name(command.name).is_some(), is_ours, "{}", command.name);
        }
    }
}
