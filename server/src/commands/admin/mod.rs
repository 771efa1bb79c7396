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
use crate::commands::{Context, Next, Server};
use crate::state::CommandId;
use crate::state::routing::peers;

pub(crate) use self::command::describe_commands;
pub(crate) use self::connection::named_database;

pub(crate) use info::info_text;

/// Executes a command that needs only the core and the client's state.
type PlainHandler = fn(&mut Context<'_>, Args<'_>, &mut Reply<'_>) -> Result<Next, Failure>;

/// Passes the state of a feature to one of its commands.
type FeatureHandler =
    fn(&Server, &mut Context<'_>, Args<'_>, &mut Reply<'_>) -> Result<Next, Failure>;

#[derive(Clone, Copy)]
enum Handler {
    Plain(PlainHandler),
    Feature(FeatureHandler),
}

/// Executes the command `id`.
///
/// # Panics
///
/// If that is a data command.
pub(crate) fn execute(
    server: &Server,
    id: CommandId,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<Next, Failure> {
    static HANDLERS: LazyLock<Vec<Option<Handler>>> =
        LazyLock::new(|| COMMANDS.iter().map(|command| by_name(command.name)).collect());

    match HANDLERS[id.index()].expect("every server command has a handler") {
        Handler::Plain(handler) => handler(context, args, reply),
        Handler::Feature(handler) => handler(server, context, args, reply),
    }
}

/// Executes a command whose handler has returned [`Next::Cluster`].
pub(crate) async fn execute_waiting(
    server: &Server,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Failure> {
    match table::own_name(args.at(0)) {
        "client" => client::list(context, args, &peers::clients(server).await, reply),
        "info" => {
            info::info_of_all_nodes(&server.monitor, context, args, reply).await;
            Ok(())
        }
        _ => crate::commands::cluster::execute(&server.cluster, context, args, reply).await,
    }
}

fn by_name(name: &str) -> Option<Handler> {
    plain_handler(name).map(Handler::Plain).or(feature_handler(name).map(Handler::Feature))
}

fn plain_handler(name: &str) -> Option<PlainHandler> {
    Some(match name {
        "ping" => connection::ping,
        "echo" => connection::echo,
        "quit" => connection::quit,
        "reset" => connection::reset,
        "hello" => connection::hello,
        "auth" => connection::auth,
        "select" => connection::select,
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
        "time" => server::time,
        "slowlog" => server::slowlog,
        "latency" => server::latency,
        "shutdown" => server::shutdown,
        "save" => server::save,
        "bgrewriteaof" => server::no_dump,
        "acl" => acl::acl,
        "lolwut" => server::lolwut,
        "module" => server::module,
        "sync" | "psync" => replicaof::sync,
        "replconf" => replicaof::replconf,
        "member" => member::member,
        "wait" | "waitaof" => {
            |context, args, _| Ok(Next::Replicas(replication::parse_wait(context.core, args)?))
        }
        "script" => {
            |context, args, reply| context.core.scripts.manage(args, reply).map(|()| Next::Continue)
        }
        "function" => server::function,
        _ => return None,
    })
}

fn feature_handler(name: &str) -> Option<FeatureHandler> {
    Some(match name {
        "client" => {
            |server, context, args, reply| client::client(&server.feeds, context, args, reply)
        }
        "config" => |server, _, args, reply| config::config(server, args, reply),
        "debug" => |server, context, args, reply| server::debug(server, context, args, reply),
        "info" => |server, context, args, reply| info::info(&server.monitor, context, args, reply),
        "status" => {
            |server, context, args, reply| info::status(&server.monitor, context, args, reply)
        }
        "bgsave" => |server, _, args, reply| backup::bgsave(&server.backups, args, reply),
        "lastsave" => |server, _, args, reply| backup::lastsave(&server.backups, args, reply),
        "backup" => |server, _, args, reply| backup::backup(&server.backups, args, reply),
        "role" => |server, context, args, reply| {
            replication::role(server.standalone(), context, args, reply)
        },
        "replicaof" | "slaveof" => |server, context, args, reply| {
            replication::replicaof(server.standalone(), context, args, reply)
        },
        "failover" => |server, context, args, reply| {
            replication::failover(server.standalone(), context, args, reply)
        },
        "follow" => |server, context, args, reply| {
            replicaof::follow(server.standalone(), context, args, reply)
        },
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
