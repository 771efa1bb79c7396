//! Finds the handler of a command that is not a data command, and passes it the state of its feature.
//!
//! The command table in `strandline-redis` lists these commands without a handler, because they
//! need the connection or the server. Each handler is in the folder of its feature. Those that
//! concern the whole server, such as `CONFIG` and `SHUTDOWN`, are here.

mod all_nodes;
mod command;
mod config;
mod server;

use std::sync::LazyLock;

use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::table::{self, COMMANDS};
use strandline_redis::resp::{Args, Reply};

use crate::clients::commands::{acl, client, connection};
use crate::clients::pubsub;
use crate::clients::state::transaction;
use crate::clients::{Context, Next, Result};
use crate::cluster::{member, roles};
use crate::connection::Server;
use crate::core::CommandId;
use crate::core::routing::peers;
use crate::monitor::info;
use crate::{backup, export, replicaof};

pub(crate) use self::all_nodes::execute_on_all_nodes;
pub(crate) use self::command::describe_commands;
pub(super) use self::config::save_config;

/// Executes a command that needs only the core and the client's state.
type PlainHandler = fn(&mut Context<'_>, Args<'_>, &mut Reply<'_>) -> Result;

/// Passes the state of a feature to one of its commands.
type FeatureHandler = fn(&Server, &mut Context<'_>, Args<'_>, &mut Reply<'_>) -> Result;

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
) -> Result {
    if context.state.uses_forward_port()
        && let Some(result) = all_nodes::divert(server, id.command(), args)
    {
        return result;
    }
    execute_here(server, id, context, args, reply)
}

/// Executes the command `id` with its ordinary handler.
fn execute_here(
    server: &Server,
    id: CommandId,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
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
) -> Result<()> {
    match table::own_name(args.at(0)) {
        "client" => client::list(context, args, &peers::clients(server).await, reply),
        "info" => {
            info::info_of_all_nodes(&server.monitor, context, args, reply).await;
            Ok(())
        }
        _ => crate::cluster::commands::execute(&server.cluster, context, args, reply).await,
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
        "watch" => transaction::nested_watch,
        "unwatch" => transaction::unwatch,
        "subscribe" | "psubscribe" | "ssubscribe" => pubsub::subscribe,
        "unsubscribe" | "punsubscribe" | "sunsubscribe" => pubsub::unsubscribe,
        "pubsub" => pubsub::pubsub,
        "monitor" => pubsub::monitor,
        "readonly" | "readwrite" => connection::set_read_mode,
        "asking" => connection::asking,
        "cluster" | "database" => |_, args, _| Ok(Next::Cluster(OwnedArgs::new(args.from(0)))),
        "inslot" => |_, args, _| Ok(Next::Everywhere(OwnedArgs::new(args.from(0)))),
        "sentinel" => crate::sentinel::sentinel,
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
        "sync" | "psync" => export::commands::sync,
        "replconf" => export::commands::replconf,
        "member" => member::member,
        "wait" | "waitaof" => {
            |context, args, _| roles::parse_wait(context.core, args).map(Next::Replicas)
        }
        "script" => server::script,
        "function" => server::function,
        _ => return None,
    })
}

fn feature_handler(name: &str) -> Option<FeatureHandler> {
    Some(match name {
        "client" => {
            |server, context, args, reply| client::client(&server.feeds, context, args, reply)
        }
        "config" => config::config,
        "debug" => |server, context, args, reply| server::debug(server, context, args, reply),
        "info" => |server, context, args, reply| info::info(&server.monitor, context, args, reply),
        "status" => |server, context, _, _| Ok(info::status(&server.monitor, context)),
        "bgsave" => |server, _, args, reply| backup::commands::bgsave(&server.backups, args, reply),
        "lastsave" => |server, _, _, reply| backup::commands::lastsave(&server.backups, reply),
        "backup" => |server, _, args, reply| backup::commands::backup(&server.backups, args, reply),
        "role" => |server, context, _, reply| roles::role(&server.replicaof, context, reply),
        "replicaof" | "slaveof" => {
            |server, context, args, reply| roles::replicaof(&server.replicaof, context, args, reply)
        }
        "failover" => {
            |server, context, args, reply| roles::failover(&server.replicaof, context, args, reply)
        }
        "follow" => |server, context, args, reply| {
            replicaof::commands::follow(&server.replicaof, context, args, reply)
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
