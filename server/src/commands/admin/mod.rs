//! Connection and administration commands, such as `AUTH`, `INFO`, `CONFIG` and `REPLICAOF`.
//!
//! The command table in `strandline-redis` lists these commands without a handler, because they
//! need the connection or the server. [`handler`] supplies it.

mod acl;
mod backup;
pub(crate) mod client;
mod command;
mod config;
mod connection;
mod info;
mod member;
mod mode;
pub(crate) mod recover;
mod replicaof;
pub mod replication;
mod server;

use std::sync::LazyLock;

use strandline_redis::commands::table::{self, COMMANDS};
use strandline_redis::commands::{Command, numbers, object, pattern};
use strandline_redis::error::Failure;
use strandline_redis::resp::{Args, Reply};
use strandline_redis::session::OwnedArgs;

use crate::commands::Context;
use crate::commands::session::{pubsub, transaction};

pub(crate) use self::command::describe_commands;
pub(crate) use self::connection::named_database;

pub(crate) use info::{Audience, info_text};

/// Executes a connection or administration command.
pub type Handler = fn(&mut Context<'_>, Args<'_>, &mut Reply<'_>) -> Result<Next, Failure>;

/// The arguments of `WAIT` or `WAITAOF`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The number of replicas to wait for.
    pub replicas: usize,
    /// For `WAITAOF`, whether to wait for the leader's disk too. `None` for `WAIT`.
    pub local: Option<bool>,
    /// The timeout, or 0 to wait forever.
    pub timeout_ms: u64,
}

/// The connection's next action after a connection or administration command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// Executes the next request.
    Continue,
    /// Executes the next request with a new view and the current time.
    Refresh,
    /// Replies to `CLIENT TRACKING ON` once the node learns of all changes.
    StartTracking,
    /// Executes the open transaction.
    Exec,
    /// Executes a command that may wait for other nodes, such as `CLUSTER` or `DATABASE`.
    Cluster(OwnedArgs),
    /// Executes a command that concerns all groups that the node leads, or all nodes.
    Everywhere(OwnedArgs),
    /// Sends the replies and closes the connection.
    Close,
    /// Passes a pause of this many milliseconds, or its end, to the other nodes, and replies.
    Pause(u64),
    /// Sleeps for this many milliseconds.
    Sleep(u64),
    /// Waits until all acknowledged writes are on disk.
    Sync,
    /// Waits until enough replicas have the client's writes, and replies with their number.
    Replicas(Wait),
    /// Sends a command to the cluster and replies with its result.
    Command(strandline_node::AdminCommand),
    /// Plans a recovery from a lost majority, and carries it out if the lost nodes are given.
    Recover(Option<std::collections::BTreeSet<strandline_node::NodeId>>),
    /// Changes the cluster map and replies with the result.
    ChangeMap(strandline_node::cluster::MapChange),
    /// Replies with the work that is left after this node was added or began to leave.
    Progress(strandline_node::NodeId),
    /// Asks the leader of a group to hand over to another node.
    HandOver {
        /// The group.
        group: strandline_node::GroupId,
        /// Its leader.
        leader: strandline_node::NodeId,
    },
    /// Starts or stops following a primary and replies with the result.
    Follow(crate::replicaof::role_change::RoleChange),
    /// Turns this connection into a replication stream to a replica.
    Stream(crate::state::stores::replication::replicas::Request),
    /// Changes the replicated users and sends the reply.
    Propose {
        /// The opcode of the request.
        opcode: u16,
        /// Its arguments.
        arguments: Vec<String>,
    },
    /// Asks the other nodes for their state, and replies with the status of the cluster as JSON.
    Status,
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
        "multi" => transaction::multi,
        "exec" => transaction::exec,
        "discard" => transaction::discard,
        "watch" => transaction::watch_in_transaction,
        "unwatch" => transaction::unwatch,
        "subscribe" | "psubscribe" | "ssubscribe" => pubsub::subscribe,
        "unsubscribe" | "punsubscribe" | "sunsubscribe" => pubsub::unsubscribe,
        "pubsub" => pubsub::pubsub,
        "monitor" => pubsub::monitor,
        "readonly" => replication::readonly,
        "readwrite" => replication::readwrite,
        "asking" => connection::asking,
        "proxied" => connection::proxied,
        "cluster" | "database" => |_, args, _| Ok(Next::Cluster(OwnedArgs::new(args.from(0)))),
        "inslot" => |_, args, _| Ok(Next::Everywhere(OwnedArgs::new(args.from(0)))),
        "sentinel" => crate::commands::sentinel::sentinel,
        "command" => command::command,
        "config" => config::config,
        "info" => info::info,
        "status" => |_, _, _| Ok(Next::Status),
        "time" => server::time,
        "slowlog" => server::slowlog,
        "latency" => server::latency,
        "debug" => server::debug,
        "shutdown" => server::shutdown,
        "save" => server::save,
        "bgsave" => backup::bgsave,
        "lastsave" => backup::lastsave,
        "backup" => backup::backup,
        "bgrewriteaof" => server::no_dump,
        "acl" => acl::acl,
        "lolwut" => server::lolwut,
        "module" => server::module,
        "role" => replication::role,
        "replicaof" => replication::replicaof,
        "slaveof" => replication::replicaof,
        "follow" => replicaof::follow,
        "sync" | "psync" => replicaof::sync,
        "replconf" => replicaof::replconf,
        "failover" => replication::failover,
        "member" => member::member,
        "wait" | "waitaof" => {
            |context, args, _| Ok(Next::Replicas(replication::parse_wait(context.server, args)?))
        }
        "script" => |context, args, reply| {
            context.server.scripts.manage(args, reply).map(|()| Next::Continue)
        },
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
            let is_ours = !command.has_data();
            assert_eq!(by_name(command.name).is_some(), is_ours, "{}", command.name);
        }
    }
}
