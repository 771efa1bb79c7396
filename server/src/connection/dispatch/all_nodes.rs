//! Executes the server commands whose [scope](crate::fanout::scope) is all nodes.

use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::Command;
use strandline_redis::resp::{Args, Reply};

use super::{execute_here, server};
use crate::clients::commands::{acl, client};
use crate::clients::state::tracking;
use crate::clients::{Context, Next, Result, error};
use crate::connection::Server;
use crate::core::routing::peers;
use crate::core::{CommandId, Core};
use crate::fanout::logs::{self, Log};
use crate::fanout::scope::{Scope, scope_of};
use crate::fanout::{clients, monitors, saving, scripts};

/// Returns the result of a command on the forward port, unless its ordinary handler gives it.
pub(super) fn divert(core: &Core, command: &Command, args: Args<'_>) -> Option<Result> {
    let scope = scope_of(command, args)?;
    let has_others = || core.routing().has_several_nodes();

    match scope {
        Scope::AllNodes if has_others() => Some(Ok(Next::AllNodes(OwnedArgs::new(args.from(0))))),
        Scope::Refused(reason) if has_others() => Some(Err(error(format_args!(
            "the forward port stands for the whole cluster, but this {} {reason}; send it to the \
             client port of the node that you mean",
            command.name.to_uppercase()
        )))),
        _ => None,
    }
}

/// Executes a command for which [`divert`] has returned [`Next::AllNodes`].
pub(crate) async fn execute_on_all_nodes(
    server: &Server,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let id = CommandId::of(args.at(0));
    let core = context.core;
    let subcommand = args.get(1).unwrap_or_default().to_ascii_lowercase();

    match (id.command().name, &subcommand[..], args.len()) {
        ("client", b"list", _) => client::list(context, args, &peers::clients(core).await, reply)?,
        ("client", b"kill", 3..) => return clients::kill(context, args, reply).await,
        ("client", b"unblock", 3 | 4) => reply.integer(clients::unblock(core, args).await?.into()),
        ("client", b"tracking", 3..) => {
            let target = clients::find_target(context, args).await?;
            return tracking::tracking(&server.feeds, context, args, target, reply);
        }

        ("script" | "function", b"kill", 2) => scripts::kill(core).await.map(|()| reply.ok())?,
        ("function", b"stats", 2) => scripts::function_stats(context, reply).await?,
        ("monitor", ..) => return monitors::monitor(context, args, reply).await,
        ("save", ..) => saving::save(core).await.map(|()| reply.ok())?,
        ("backup", _, 3) => match saving::job_elsewhere(&server.backups, args).await {
            Some(state) => reply.bulk(state.as_bytes()),
            None => return execute_here(server, id, context, args, reply),
        },

        ("config", b"resetstat", 2) => {
            execute_here(server, id, context, args, reply)?;
            logs::reset_others(core, Log::Statistics).await?;
        }
        ("slowlog", b"reset", 2) => {
            execute_here(server, id, context, args, reply)?;
            logs::reset_others(core, Log::SlowCommands).await?;
        }
        ("slowlog", ..) => server::use_slow_log(&mut logs::slow_commands(core).await, args, reply)?,
        ("latency", b"reset", _) => {
            let mut events: Vec<_> = logs::latencies(core).await.spikes.into_keys().collect();
            events.retain(|event| server::names_event(args, event));

            core.stats.spikes().retain(|event, _| !events.contains(event));
            reply.count(events.len());
            logs::reset_others(core, Log::Spikes(events)).await?;
        }
        ("latency", ..) => server::show_latencies(&logs::latencies(core).await, args, reply)?,
        ("acl", _, 3) if args.is(2, "reset") => {
            execute_here(server, id, context, args, reply)?;
            logs::reset_others(core, Log::Denials).await?;
        }
        ("acl", _, 2 | 3) => acl::log(&mut logs::denials(core).await, args, reply)?,

        // The handler reports the wrong number of arguments.
        _ => return execute_here(server, id, context, args, reply),
    }

    Ok(Next::Continue)
}
