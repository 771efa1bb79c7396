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
mod leadership;
mod member;
mod mode;
mod recover;
mod replicaof;
pub(crate) mod replication;
mod server;

use std::sync::LazyLock;

use strandline_redis::commands::table::{self, COMMANDS};
use strandline_redis::commands::{Command, numbers, object, pattern};
use strandline_redis::error::Failure;
use strandline_redis::resp::{Args, Reply};
use strandline_redis::session::OwnedArgs;

use crate::commands::session::{pubsub, transaction};
use crate::commands::{Context, Next};
use crate::state::CommandId;

pub(crate) use self::command::describe_commands;
pub(crate) use self::connection::named_database;

pub(crate) use info::{Audience, info_text};

/// Executes a connection or administration command.
pub(crate) type Handler = fn(&mut Context<'_>, Args<'_>, &mut Reply<'_>) -> Result<Next, Failure>;

/// Returns the handler of the command `id`.
///
/// # Panics
///
/// If that command is a data command.
pub(crate) fn handler(id: CommandId) -> Handler {
    static HANDLERS: LazyLock<Vec<Option<Handler>>> =
        LazyLock::new(|| COMMANDS.iter().map(|command| by_name(command.name)).collect());
    HANDLERS[id.index()].expect("every server command has a handler")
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
        "status" => info::status,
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
