//! Commands about the connection: authentication, protocol version and selected database.

use std::sync::atomic::Ordering;

use strandline_redis::commands::{numbers, table};
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Protocol, Reply};
use strandline_replication::cluster::DEFAULT_DATABASE;

use crate::clients::{Context, Next, ReplyMode, Result, coded_error, error};
use crate::core::Core;

/// The Redis version whose commands and replies this server implements.
pub(crate) const REDIS_VERSION: &str = "7.4.0";

/// `PING [message]`
pub(crate) fn ping(context: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    match args.len() {
        1 | 2 if context.state.is_listening() => {
            reply.bulks([b"pong", args.get(1).unwrap_or_default()]);
        }
        1 => reply.simple("PONG"),
        2 => reply.bulk(args.at(1)),
        _ => return Err(CommandError::Arity("ping".into()).into()),
    }
    Ok(Next::Continue)
}

/// `ECHO message`
pub(crate) fn echo(_: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.bulk(args.at(1));
    Ok(Next::Continue)
}

/// `QUIT`
pub(crate) fn quit(_: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    reply.ok();
    Ok(Next::Close)
}

/// `RESET`
pub(crate) fn reset(context: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    context.state.database = 0;
    context.state.protocol = Protocol::Resp2;
    context.state.reply_mode = ReplyMode::On;
    context.state.reads_stale = false;
    context.state.session.reset(context.client);
    context.select_named(DEFAULT_DATABASE)?;
    context.log_out();
    context.client.identity().name.clear();
    tell(context);
    reply.simple("RESET");
    Ok(Next::Refresh)
}

/// `ASKING`. This server never replies `ASK`, so the command has no effect.
pub(crate) fn asking(context: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if !context.state.route.is_sharded() {
        return Err(error("This instance has cluster support disabled"));
    }
    reply.ok();
    Ok(Next::Continue)
}

/// `READONLY` allows reads from this node's local state if it is at most `stale-read-max-ms` old,
/// and `READWRITE` makes them linearizable again. They have no effect on a standalone server.
pub(crate) fn set_read_mode(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    context.state.reads_stale = table::own_name(args.at(0)) == "readonly";
    reply.ok();
    Ok(Next::Continue)
}

/// Returns the argument of `SELECT` if it is meant as the name of a database in a cluster.
pub(crate) fn named_database<'a>(core: &Core, argument: &'a [u8]) -> Option<&'a str> {
    let is_name = argument.first()?.is_ascii_alphabetic()
        && argument.len() <= core.config().database_name_len_max();
    str::from_utf8(argument).ok().filter(|_| is_name)
}

/// `SELECT number | name`
pub(crate) fn select(context: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let mut next = Next::Continue;
    if let Some(name) = named_database(context.core, args.at(1)) {
        context.select_named(name)?;
        next = Next::Refresh;
    } else {
        let number = numbers::database(args.at(1))?;
        if number > 0 && context.state.route.is_sharded() {
            return Err(error("SELECT is not allowed in cluster mode"));
        }
        context.state.database = number;
    }
    tell(context);
    reply.ok();
    Ok(next)
}

/// Publishes the connection's database and protocol for `CLIENT LIST`.
fn tell(context: &Context<'_>) {
    let protocol = if context.state.protocol == Protocol::Resp3 { 3 } else { 2 };
    context.client.protocol.store(protocol, Ordering::Relaxed);
    context.client.database.store(context.state.database, Ordering::Relaxed);
}

/// `AUTH [username] password`
pub(crate) fn auth(context: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (user, password) = match args.len() {
        2 => (None, args.at(1)),
        3 => (Some(args.at(1)), args.at(2)),
        _ => return Err(CommandError::Syntax.into()),
    };
    if user.is_none() && !context.core.needs_password() {
        return Err(error(
            "AUTH <password> called without any password configured for the default user. Are \
             you sure your configuration is correct?",
        ));
    }
    context.log_in(user.unwrap_or(b"default"), password)?;
    tell(context);
    reply.ok();
    Ok(Next::Refresh)
}

/// `HELLO [version [AUTH username password] [SETNAME name]]`
pub(crate) fn hello(context: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let protocol = match args.get(1).map(numbers::integer) {
        None => context.state.protocol,
        Some(Ok(2)) => Protocol::Resp2,
        Some(Ok(3)) => Protocol::Resp3,
        Some(Ok(_)) => return Err(coded_error("NOPROTO unsupported protocol version")),
        Some(Err(_)) => return Err(error("Protocol version is not an integer or out of range")),
    };

    let mut credentials = None;
    let mut name = None;
    let mut at = 2;
    while at < args.len() {
        if args.is(at, "auth") && at + 2 < args.len() {
            credentials = Some((args.at(at + 1), args.at(at + 2)));
            at += 3;
        } else if args.is(at, "setname") && at + 1 < args.len() {
            name = Some(super::client::checked_name(args.at(at + 1))?);
            at += 2;
        } else {
            let option = String::from_utf8_lossy(args.at(at));
            return Err(error(format!("Syntax error in HELLO option '{option}'")));
        }
    }

    if let Some((user, password)) = credentials {
        context.log_in(user, password)?;
    }
    if !context.state.login.is_authenticated() {
        return Err(coded_error(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
             HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and \
             select the RESP protocol version at the same time",
        ));
    }

    if let Some(name) = name {
        context.client.identity().name = name;
    }
    context.state.protocol = protocol;
    tell(context);
    greet(context, reply);
    Ok(Next::Refresh)
}

/// Writes the `HELLO` reply in the newly selected protocol.
fn greet(context: &Context<'_>, reply: &mut Reply<'_>) {
    reply.set_protocol(context.state.protocol);
    // A Sentinel is neither a master nor a replica, and has no field `role`.
    let is_sentinel = context.state.is_sentinel;
    let zone = context.core.config().zone.clone();
    reply.map(6 + usize::from(!is_sentinel) + usize::from(!zone.is_empty()));
    reply.field("server").bulk(b"redis");
    reply.field("version").bulk(REDIS_VERSION.as_bytes());
    reply.field("proto").integer(if context.state.protocol == Protocol::Resp3 { 3 } else { 2 });
    reply.field("id").unsigned(context.client.id);
    let role = if context.core.role.is_copy() { "replica" } else { "master" };
    let mode = if context.state.shows_shards() { "cluster" } else { "standalone" };
    reply.field("mode").bulk(if is_sentinel { "sentinel" } else { mode }.as_bytes());
    if !is_sentinel {
        reply.field("role").bulk(role.as_bytes());
    }
    reply.field("modules").array(0);

    // Valkey's clients use this to read from a replica in their own zone.
    if !zone.is_empty() {
        reply.field("availability_zone").bulk(zone.as_bytes());
    }
}
