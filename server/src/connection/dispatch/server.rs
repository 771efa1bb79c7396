//! Commands about the server as a whole, such as `SLOWLOG`, `DEBUG` and `SHUTDOWN`.

use std::collections::VecDeque;
use std::time::Duration;

use strandline_node::platform::clock;
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::object::{help, subcommand_arity, unknown_subcommand};
use strandline_redis::commands::{functions, numbers};
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};
use strandline_redis::state::kill_switch::Cause;

use crate::clients::commands::connection::REDIS_VERSION;
use crate::clients::{Context, Next, Result, error};
use crate::config::DebugAccess;
use crate::connection::Server;
use crate::core::stats::SlowCommand;
use crate::core::stats::latency::Latencies;
use crate::core::stores::Sighting;
use crate::core::{CommandId, slow};
use crate::fanout::{saving, scripts};
use crate::net::is_public;

/// The longest `DEBUG SLEEP`, in seconds.
const SLEEP_MAX_S: f64 = 3600.0;

/// `TIME`
pub(super) fn time(_: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let now_us = clock::now_us();
    reply.array(2);
    reply.bulk((now_us / 1_000_000).to_string().as_bytes());
    reply.bulk((now_us % 1_000_000).to_string().as_bytes());
    Ok(Next::Continue)
}

/// `SLOWLOG GET | LEN | RESET | HELP`
pub(super) fn slowlog(context: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    use_slow_log(&mut context.core.stats.slow().entries, args, reply).map(|()| Next::Continue)
}

/// Executes `SLOWLOG` on these entries.
pub(super) fn use_slow_log(
    slow: &mut VecDeque<SlowCommand>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    match (args.at(1).to_ascii_lowercase().as_slice(), args.len()) {
        (b"len", 2) => reply.count(slow.len()),
        (b"reset", 2) => {
            slow.clear();
            reply.ok();
        }
        (b"get", 2 | 3) => {
            let count = args.get(2).map(numbers::integer).transpose()?.unwrap_or(10);
            if count < -1 {
                return Err(error("count should be greater than or equal to -1"));
            }

            let count = usize::try_from(count).unwrap_or(usize::MAX).min(slow.len());
            reply.array(count);
            for command in slow.iter().take(count) {
                reply.array(6);
                for number in [command.id, command.time_us / 1_000_000, command.microseconds] {
                    reply.unsigned(number);
                }
                reply.array(command.arguments.len());
                for argument in &command.arguments {
                    reply.bulk(argument);
                }
                reply.bulk(command.address.as_bytes());
                reply.bulk(command.name.as_bytes());
            }
        }
        (b"help", 2) => help(reply, &["SLOWLOG <subcommand>", "GET [<count>]", "LEN", "RESET"]),
        (b"len" | b"reset" | b"get" | b"help", _) => return Err(subcommand_arity(args).into()),
        _ => return Err(unknown_subcommand(args).into()),
    }

    Ok(())
}

/// `LATENCY`. Its only events are `command` and `fast-command`.
pub(super) fn latency(context: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let stats = &context.core.stats;
    if !args.is(1, "reset") {
        return show_latencies(&stats.latencies(), args, reply).map(|()| Next::Continue);
    }

    let mut spikes = stats.spikes();
    let before = spikes.len();
    spikes.retain(|event, _| !names_event(args, event));
    reply.count(before - spikes.len());
    Ok(Next::Continue)
}

/// Returns whether a subcommand of `LATENCY` concerns this event or command.
pub(super) fn names_event(args: Args<'_>, name: &str) -> bool {
    args.len() == 2 || (2..args.len()).any(|at| args.is(at, name))
}

/// Executes the subcommands of `LATENCY` that change nothing.
pub(super) fn show_latencies(
    latencies: &Latencies,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let spikes = &latencies.spikes;
    let is_named = |name: &str| names_event(args, name);

    match (args.at(1).to_ascii_lowercase().as_slice(), args.len()) {
        (b"latest", 2) => {
            reply.array(spikes.len());
            for (event, history) in spikes {
                let (time_s, duration_ms) = history.samples.back().copied().unwrap_or_default();
                reply.array(4);
                reply.bulk(event.as_bytes());
                for number in [time_s, duration_ms, history.longest_ms] {
                    reply.unsigned(number);
                }
            }
        }
        (b"history", 3) => {
            let history = spikes.iter().filter(|(event, _)| is_named(event));
            let samples: Vec<_> = history.flat_map(|(_, history)| &history.samples).collect();
            reply.array(samples.len());
            for (time_s, duration_ms) in samples {
                reply.array(2);
                reply.unsigned(*time_s);
                reply.unsigned(*duration_ms);
            }
        }
        (b"histogram", _) => write_histograms(latencies, is_named, reply),
        (b"doctor", 2) => reply
            .verbatim("There is no analysis; see LATENCY LATEST, LATENCY HISTOGRAM and SLOWLOG."),
        (b"graph", _) => {
            return Err(error("there are no graphs: use LATENCY HISTORY"));
        }
        (b"help", 2) => help(
            reply,
            &[
                "LATENCY <subcommand>",
                "LATEST",
                "HISTORY <event>",
                "RESET [<event> ...]",
                "HISTOGRAM [<command> ...]",
                "DOCTOR",
            ],
        ),
        (b"latest" | b"history" | b"doctor" | b"help", _) => {
            return Err(subcommand_arity(args).into());
        }
        _ => return Err(unknown_subcommand(args).into()),
    }

    Ok(())
}

/// Writes the name of each command with its upper bounds and cumulative counts.
fn write_histograms(latencies: &Latencies, is_named: impl Fn(&str) -> bool, reply: &mut Reply<'_>) {
    let named = latencies.histograms.iter().filter(|(name, _)| is_named(name));
    let histograms: Vec<_> = named.map(|(name, counts)| (name, counts.cumulative())).collect();

    reply.map(histograms.len());
    for (name, buckets) in histograms {
        reply.bulk(name.as_bytes());
        reply.map(2);
        reply.bulk(b"calls");
        reply.unsigned(buckets.last().map_or(0, |(_, total)| *total));
        reply.bulk(b"histogram_usec");
        reply.map(buckets.len());
        for (bound_us, total) in buckets {
            reply.unsigned(bound_us);
            reply.unsigned(total);
        }
    }
}

/// `DEBUG`: the subcommands that tests and tools use.
pub(super) fn debug(
    server: &Server,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let is_allowed = match context.core.config().enable_debug_command {
        // The address of a proxy says nothing about its client.
        DebugAccess::Local => !is_public(context.client.address.ip()),
        access => access == DebugAccess::All,
    };
    if !is_allowed {
        let reason = "DEBUG command not allowed. See the setting enable-debug-command.";
        return Err(error(reason));
    }

    match (args.at(1).to_ascii_lowercase().as_slice(), args.len()) {
        (b"sleep", 3) => {
            let seconds = std::str::from_utf8(args.at(2)).ok().and_then(|text| text.parse().ok());
            let seconds: f64 = seconds.ok_or(CommandError::NotFloat)?;
            let slept = Duration::try_from_secs_f64(seconds.clamp(0.0, SLEEP_MAX_S));
            reply.ok();
            let sleep = async move {
                tokio::time::sleep(slept.unwrap_or_default()).await;
                Ok(())
            };
            return Ok(Next::reply_later(sleep, |_, ()| {}));
        }
        (b"digest", 2) => {
            let core = server.core.clone();
            let db = context.state.route.require()?.engine().clone();
            let digest = slow::run(move |_| {
                db.digest().map_err(|error| core.error_of(error.into()).to_string())
            });
            return Ok(Next::reply_later(digest, |reply, digest| {
                reply.simple(&format!("{digest:040x}"))
            }));
        }
        (b"set-active-expire", 3) => {
            let value = if args.at(2) == b"0" { "no" } else { "yes" };
            server.change_config(&[("active-expire".into(), value.into())]).map_err(error)?;
            reply.ok();
        }
        (b"reload" | b"loadaof", _) => {
            return Err(error("there is no dump to reload: restart the server to test recovery"));
        }
        // This only tunes an encoding of Redis.
        (b"quicklist-packed-threshold", _) => reply.ok(),
        (b"protocol", 3) => protocol(args, reply)?,
        _ => return Err(unknown_subcommand(args).into()),
    }
    Ok(Next::Continue)
}

/// `DEBUG PROTOCOL type`: one reply of each type, for tests of clients.
fn protocol(args: Args<'_>, reply: &mut Reply<'_>) -> Result<()> {
    match args.at(2).to_ascii_lowercase().as_slice() {
        b"string" => reply.bulk(b"Hello World"),
        b"integer" => reply.integer(12345),
        // Redis replies with exactly this number.
        #[allow(clippy::approx_constant)]
        b"double" => reply.double(3.141),
        b"null" => reply.null(),
        b"true" => reply.boolean(true),
        b"false" => reply.boolean(false),
        b"verbatim" => reply.verbatim("This is a verbatim\nstring"),
        b"array" => {
            reply.array(3);
            for number in 0..3 {
                reply.integer(number);
            }
        }
        b"set" => {
            reply.set(3);
            for number in 0..3 {
                reply.integer(number);
            }
        }
        b"map" => {
            reply.map(3);
            for number in 0..3 {
                reply.integer(number);
                reply.boolean(number == 1);
            }
        }
        _ => return Err(CommandError::Syntax.into()),
    }

    Ok(())
}

/// `SHUTDOWN [NOSAVE | SAVE] [NOW] [FORCE] [ABORT]`: acknowledged writes are kept in any case.
pub(super) fn shutdown(_: &mut Context<'_>, args: Args<'_>, _: &mut Reply<'_>) -> Result {
    let words = ["nosave", "save", "now", "force"];
    if args.is(1, "abort") {
        return Err(error("No shutdown in progress."));
    }
    if (1..args.len()).any(|at| !words.iter().any(|word| args.is(at, word))) {
        return Err(CommandError::Syntax.into());
    }
    Ok(Next::Shutdown)
}

/// `SAVE`: replies when every acknowledged write is on disk. It writes no RDB file.
pub(super) fn save(context: &mut Context<'_>, _: Args<'_>, _: &mut Reply<'_>) -> Result {
    let core = context.core.clone();
    Ok(Next::ok_later(async move { saving::save_own(&core).await }))
}

/// `BGREWRITEAOF` is refused, because a backup script that trusted it would copy a file that was
/// never written.
pub(super) fn no_dump(_: &mut Context<'_>, _: Args<'_>, _: &mut Reply<'_>) -> Result {
    Err(error(
        "this server writes no RDB or AOF file, because its data directory is always up to \
         date. To wait until writes are on disk, use SAVE or WAITAOF; to back up, use BGSAVE \
         or `strandline backup create`; to load the data of Redis, use `strandline import`",
    ))
}

/// `LOLWUT`
pub(super) fn lolwut(_: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let line = "~-._.-~^~-._.-~^~-._  a strandline: nothing above it is lost";
    reply.verbatim(&format!("{line}\nRedis ver. {REDIS_VERSION}\n"));
    Ok(Next::Continue)
}

/// `MODULE LIST`, by which clients look for features. No module can be loaded.
pub(super) fn module(_: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    match (args.at(1).to_ascii_lowercase().as_slice(), args.len()) {
        (b"list", 2) => reply.array(0),
        (b"help", 2) => help(reply, &["MODULE <subcommand>", "LIST"]),
        (b"list" | b"help", _) => return Err(subcommand_arity(args).into()),
        (b"load" | b"loadex" | b"unload", _) => {
            return Err(error("this server cannot load Redis modules"));
        }
        _ => return Err(unknown_subcommand(args).into()),
    }
    Ok(Next::Continue)
}

/// `SCRIPT subcommand ...`
pub(super) fn script(context: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let core = context.core.clone();
    if CommandId::of(args.at(0)).command().loads_long_script(args) {
        let source = args.at(2).to_vec();
        let compiler = core.clone();
        let compiled = slow::run(move |switch| {
            let meter = slow::meter(&compiler.request_memory, switch);
            compiler.scripts.load(&source, switch, Some(meter))
        });
        let loaded = async move {
            let sha = compiled.await.map_err(|failure| core.error_of(failure).to_string())?;
            scripts::await_copy(&core).await;
            Ok(sha)
        };
        return Ok(Next::reply_later(loaded, |reply, sha| reply.bulk(sha.as_bytes())));
    }

    // The `BUSY` reply advises this, whatever kind of request holds up the executor.
    let is_kill = args.is(1, "kill") && args.len() == 2;
    let has_stopped = is_kill && core.stores.stop_requests(Cause::Killed, Sighting::is_stalled);
    let start = reply.mark();
    match core.scripts.manage(args, reply) {
        Err(_) if has_stopped => reply.ok(),
        result => result?,
    }

    if !core.routing().has_several_nodes() {
        Ok(Next::Continue)
    } else if args.is(1, "load") {
        Ok(Next::Hold(Box::pin(async move { scripts::await_copy(&core).await })))
    } else if args.is(1, "flush") {
        reply.rewind(start);
        let needs_all = context.state.uses_forward_port();
        Ok(Next::ok_later(async move {
            let flushed = scripts::complete_flush(&core, needs_all).await;
            flushed.map_err(|failure| core.error_of(failure).to_string())
        }))
    } else {
        Ok(Next::Continue)
    }
}

/// `FUNCTION subcommand ...`
pub(super) fn function(context: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if functions::needs_executor(args) {
        return Ok(Next::Everywhere(OwnedArgs::new(args.from(0))));
    }

    // Every group of a database has its functions.
    let route = &context.state.route;
    let spread = || {
        let mut stores = context.core.stores().into_iter();
        stores.find(|store| store.is_spread() && store.database() == route.database())
    };
    let view = route.get().cloned().or_else(spread).map(|store| store.view());
    let rows = view.as_ref().map(|view| view as &dyn strandline_engine::Read);
    context.core.scripts.manage_functions(rows, args, reply).map(|()| Next::Continue)
}
