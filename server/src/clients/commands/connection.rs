//! Commands about the connection: authentication, protocol version and selected database.

use std::sync::atomic::Ordering;

use strandline_redis::commands::numbers;
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::resp::{Args, Protocol, Reply};
use strandline_replication::cluster::DEFAULT_DATABASE;

use crate::clients::{Context, Next, ReplyMode};
use crate::core::Core;

/// The Redis version whose commands and replies this server implements.
pub(crate) const REDIS_VERSION: &str = "7.4.0";

type Result = std::result::Result<Next, Failure>;

/// `PING [message]`
pub(crate) fn ping(connection: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    match args.len() {
        1 | 2 if connection.state.is_listening() => {
            reply.array(2);
            reply.bulk(b"pong");
            reply.bulk(args.get(1).unwrap_or_default());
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
pub(crate) fn reset(connection: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    connection.state.database = 0;
    connection.state.protocol = Protocol::Resp2;
    connection.state.reply_mode = ReplyMode::On;
    connection.state.reads_stale = false;
    connection.state.is_proxied = false;
    connection.state.session.reset(connection.client);
    connection.select_named(DEFAULT_DATABASE)?;
    connection.log_out();
    connection.client.identity().name.clear();
    tell(connection);
    reply.simple("RESET");
    Ok(Next::Refresh)
}

/// `ASKING`. This server never replies `ASK`, so the command has no effect.
pub(crate) fn asking(connection: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if !connection.state.route.is_sharded() {
        return Err(CommandError::other("ERR This instance has cluster support disabled").into());
    }
    reply.ok();
    Ok(Next::Continue)
}

/// `PROXIED`, with which a proxy begins each connection. The node then refuses commands that would
/// cover only its own part of a sharded database.
pub(crate) fn proxied(connection: &mut Context<'_>, _: Args<'_>, reply: &mut Reply<'_>) -> Result {
    connection.state.is_proxied = true;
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
pub(crate) fn select(
    connection: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let mut next = Next::Continue;
    if let Some(name) = named_database(connection.core, args.at(1)) {
        connection.select_named(name)?;
        next = Next::Refresh;
    } else {
        let number = numbers::database(args.at(1))?;
        if number > 0 && connection.state.route.is_sharded() {
            return Err(CommandError::other("ERR SELECT is not allowed in cluster mode").into());
        }
        connection.state.database = number;
    }
    tell(connection);
    reply.ok();
    Ok(next)
}

/// Publishes the connection's database and protocol for `CLIENT LIST`.
fn tell(connection: &Context<'_>) {
    let protocol = if connection.state.protocol == Protocol::Resp3 { 3 } else { 2 };
    connection.client.protocol.store(protocol, Ordering::Relaxed);
    connection.client.database.store(connection.state.database, Ordering::Relaxed);
}

/// `AUTH [username] password`
pub(crate) fn auth(connection: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if args.len() > 3 {
        return Err(CommandError::Syntax.into());
    }
    let (user, password) = match args.len() {
        2 => (None, args.at(1)),
        _ => (Some(args.at(1)), args.at(2)),
    };
    let default = connection.core.users.get(strandline_redis::acl::DEFAULT_USER);
    if user.is_none()
        && default.is_some_and(|default| default.passwords().is_none() && default.is_enabled())
    {
        return Err(CommandError::other(
            "ERR AUTH <password> called without any password configured for the default user. Are \
             you sure your configuration is correct?",
        )
        .into());
    }
    connection.log_in(user.unwrap_or(b"default"), password)?;
    tell(connection);
    reply.ok();
    Ok(Next::Refresh)
}

/// `HELLO [version [AUTH username password] [SETNAME name]]`
pub(crate) fn hello(connection: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let mut protocol = None;
    if let Some(version) = args.get(1) {
        protocol = Some(match numbers::integer(version) {
            Ok(2) => Protocol::Resp2,
            Ok(3) => Protocol::Resp3,
            Ok(_) => return Err(CommandError::other("NOPROTO unsupported protocol version").into()),
            Err(_) => {
                let text = "ERR Protocol version is not an integer or out of range";
                return Err(CommandError::other(text).into());
            }
        });
    }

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
            let text = format!("ERR Syntax error in HELLO option '{option}'");
            return Err(CommandError::Other(text.into()).into());
        }
    }

    if let Some((user, password)) = credentials {
        connection.log_in(user, password)?;
    }
    if !connection.state.login.is_authenticated() {
        return Err(CommandError::other(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the \
             HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and \
             select the RESP protocol version at the same time",
        )
        .into());
    }

    if let Some(name) = name {
        connection.client.identity().name = name;
    }
    connection.state.protocol = protocol.unwrap_or(connection.state.protocol);
    tell(connection);
    greet(connection, reply);
    Ok(Next::Refresh)
}

/// Writes the `HELLO` reply in the newly selected protocol.
fn greet(connection: &Context<'_>, reply: &mut Reply<'_>) {
    reply.set_protocol(connection.state.protocol);
    reply.map(7);
    for (name, value) in [("server", "redis"), ("version", REDIS_VERSION)] {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    }
    reply.bulk(b"proto");
    reply.integer(if connection.state.protocol == Protocol::Resp3 { 3 } else { 2 });
    reply.bulk(b"id");
    reply.integer(i64::try_from(connection.client.id).unwrap_or(i64::MAX));
    let is_replica = connection.core.is_copy();
    let role = if is_replica { "replica" } else { "master" };
    let mode = if connection.shows_shards() { "cluster" } else { "standalone" };
    for (name, value) in [("mode", mode), ("role", role)] {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    }
    reply.bulk(b"modules");
    reply.array(0);
}
