//! The `CLIENT` command, which inspects and controls connections.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use strandline_redis::commands::numbers;
use strandline_redis::commands::object::{help, subcommand_arity, unknown_subcommand};
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::resp::{Args, Reply};
use strandline_redis::session::Interrupt;

use crate::clients::session::feeds::FeedRegistry;
use crate::clients::session::tracking;
use crate::clients::{Context, Next, ReplyMode};
use crate::core::client::{Client, redirection};
use crate::net::socket::Address;

type Result<T = Next> = std::result::Result<T, Failure>;

/// Validates a client name, which must not contain spaces, newlines or special characters.
pub(crate) fn checked_name(name: &[u8]) -> std::result::Result<String, CommandError> {
    match std::str::from_utf8(name) {
        Ok(name) if name.bytes().all(|byte| byte.is_ascii_graphic()) => Ok(name.to_owned()),
        _ => Err(CommandError::other(
            "ERR Client names cannot contain spaces, newlines or special characters.",
        )),
    }
}

/// `CLIENT subcommand ...`
pub(crate) fn client(
    feeds: &FeedRegistry,
    connection: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let subcommand = String::from_utf8_lossy(args.at(1)).to_ascii_lowercase();
    let count = args.len();

    match (subcommand.as_str(), count) {
        ("id", 2) => reply.integer(i64::try_from(connection.client.id).unwrap_or(i64::MAX)),
        ("info", 2) => reply.verbatim(&format!("{}\n", connection.client.line(Some(args)))),
        // An id names a client of this node, so only the other forms ask the other nodes.
        ("list", _) if connection.covers_all_nodes() && (count == 2 || args.is(2, "type")) => {
            return Ok(Next::Cluster(strandline_redis::session::OwnedArgs::new(args.from(0))));
        }
        ("list", _) => list(connection, args, &[], reply)?,
        ("setname", 3) => {
            connection.client.identity().name = checked_name(args.at(2))?;
            reply.ok();
        }
        ("getname", 2) => match &*connection.client.identity().name {
            "" => reply.null(),
            name => reply.bulk(name.as_bytes()),
        },
        ("setinfo", 4) => set_info(connection, args, reply)?,
        ("kill", 3..) => return kill(connection, args, reply),
        ("pause", 3 | 4) => return pause(connection, args),
        ("unpause", 2) => {
            connection.core.pause.set(0, false);
            return Ok(Next::Pause(0));
        }
        ("no-evict", 3) => {
            connection.client.no_evict.store(on_or_off(args.at(2))?, Ordering::Relaxed);
            reply.ok();
        }
        ("no-touch", 3) => {
            on_or_off(args.at(2))?;
            reply.ok();
        }
        ("reply", 3) => set_reply_mode(connection, args, reply)?,
        ("unblock", 3 | 4) => reply.integer(i64::from(unblock(connection, args)?)),
        ("tracking", 3..) => return tracking::tracking(feeds, connection, args, reply),
        ("caching", 3) => tracking::caching(connection, args).map(|()| reply.ok())?,
        ("trackinginfo", 2) => tracking::describe(connection, reply),
        ("getredir", 2) => reply.integer(redirection(connection.client.activity().tracking)),
        ("help", 2) => help(reply, HELP),
        (
            "id" | "info" | "setname" | "getname" | "setinfo" | "kill" | "pause" | "unpause"
            | "no-evict" | "no-touch" | "reply" | "unblock" | "tracking" | "caching"
            | "trackinginfo" | "getredir" | "help",
            _,
        ) => return Err(subcommand_arity(args).into()),
        _ => return Err(unknown_subcommand(args).into()),
    }

    Ok(Next::Continue)
}

const HELP: &[&str] = &[
    "CLIENT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CACHING (YES|NO)",
    "    Decide whether the next command is tracked, in the modes OPTIN and OPTOUT.",
    "GETNAME",
    "    Return the name of the current connection.",
    "GETREDIR",
    "    Return the ID of the client that receives this connection's invalidations.",
    "ID",
    "    Return the ID of the current connection.",
    "INFO",
    "    Return information about the current client connection.",
    "KILL <ip:port> | <option> <value> [<option> <value> ...]",
    "    Kill connections: ADDR, LADDR, ID, TYPE, USER, SKIPME, MAXAGE.",
    "LIST [TYPE type] [ID id ...]",
    "    Return information about client connections.",
    "PAUSE <timeout> [WRITE|ALL]",
    "    Suspend all, or just write, clients for <timeout> milliseconds.",
    "REPLY (ON|OFF|SKIP)",
    "    Control the replies sent to the current connection.",
    "SETNAME <name>",
    "    Assign the name <name> to the current connection.",
    "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> ...] [OPTIN] [OPTOUT] [NOLOOP]",
    "    Report changes to the keys that the client has cached.",
    "TRACKINGINFO",
    "    Return the tracking options of the current connection.",
    "UNBLOCK <id> [TIMEOUT|ERROR]",
    "    End the wait of a blocked client.",
    "UNPAUSE",
    "    Stop the current client pause.",
    "HELP",
    "    Print this help.",
];

fn on_or_off(argument: &[u8]) -> std::result::Result<bool, CommandError> {
    match argument.to_ascii_lowercase().as_slice() {
        b"on" => Ok(true),
        b"off" => Ok(false),
        _ => Err(CommandError::Syntax),
    }
}

/// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`. Returns whether the client was blocked.
fn unblock(connection: &Context<'_>, args: Args<'_>) -> Result<bool> {
    let interrupt = match args.len() {
        4 if args.is(3, "error") => Interrupt::Error,
        4 if !args.is(3, "timeout") => {
            let text = "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR";
            return Err(CommandError::other(text).into());
        }
        _ => Interrupt::Timeout,
    };
    let id = u64::try_from(numbers::integer(args.at(2))?).ok();
    let client = id.and_then(|id| connection.core.clients.get(id));
    let waiter = client.and_then(|client| client.activity().waiter.clone());
    Ok(waiter.is_some_and(|waiter| waiter.interrupt(interrupt)))
}

/// A test for the type of a client.
type TypeFilter = fn(&Client) -> bool;

/// Parses the argument of `TYPE`.
fn parse_type(argument: &[u8]) -> std::result::Result<TypeFilter, CommandError> {
    match argument.to_ascii_lowercase().as_slice() {
        b"normal" => Ok(|client| !client.activity().is_subscribed()),
        b"pubsub" => Ok(|client| client.activity().is_subscribed()),
        b"master" | b"replica" | b"slave" => Ok(|_| false),
        _ => {
            let name = String::from_utf8_lossy(argument);
            Err(CommandError::Other(format!("ERR Unknown client type '{name}'").into()))
        }
    }
}

/// `CLIENT LIST`. `others` has the lines of other nodes, each with whether it is a subscriber's.
pub(crate) fn list(
    connection: &Context<'_>,
    args: Args<'_>,
    others: &[(String, bool)],
    reply: &mut Reply<'_>,
) -> Result<()> {
    let mut clients = connection.core.clients.all();
    if args.len() == 4 && args.is(2, "type") {
        let has_type = parse_type(args.at(3))?;
        clients.retain(|client| has_type(client));
    } else if args.len() > 3 && args.is(2, "id") {
        let ids: std::result::Result<Vec<u64>, CommandError> = args
            .from(3)
            .map(|id| {
                let id = numbers::integer(id).ok().and_then(|id| u64::try_from(id).ok());
                id.ok_or(CommandError::other("ERR Invalid client ID"))
            })
            .collect();
        let ids = ids?;
        clients.retain(|client| ids.contains(&client.id));
    } else if args.len() != 2 {
        return Err(CommandError::Syntax.into());
    }

    let line = |client: &Arc<Client>| {
        client.line((client.id == connection.client.id).then_some(args)) + "\n"
    };
    let others = others.iter().filter(|(_, is_subscribed)| {
        args.len() == 2 || args.is(3, if *is_subscribed { "pubsub" } else { "normal" })
    });
    let others = others.map(|(line, _)| format!("{line}\n"));
    let lines: String = clients.iter().map(line).chain(others).collect();

    reply.verbatim(&lines);
    Ok(())
}

fn set_info(connection: &Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result<()> {
    let value = std::str::from_utf8(args.at(3)).ok();
    let value = value.filter(|value| value.bytes().all(|byte| byte.is_ascii_graphic()));
    let is_name = args.is(2, "lib-name");
    if !is_name && !args.is(2, "lib-ver") {
        let option = String::from_utf8_lossy(args.at(2));
        return Err(
            CommandError::Other(format!("ERR Unrecognized option '{option}'").into()).into()
        );
    }
    let Some(value) = value else {
        let text = "cannot contain spaces, newlines or special characters.";
        let option = if is_name { "lib-name" } else { "lib-ver" };
        return Err(CommandError::Other(format!("ERR {option} {text}").into()).into());
    };
    let mut identity = connection.client.identity();
    if is_name {
        identity.library = value.to_owned();
    } else {
        identity.library_version = value.to_owned();
    }
    reply.ok();
    Ok(())
}

/// Selects the clients that `CLIENT KILL` disconnects.
struct Filter {
    id: Option<u64>,
    address: Option<String>,
    local_address: Option<String>,
    user: Option<String>,
    has_type: TypeFilter,
    skips_me: bool,
    /// Selects the clients that have been connected for at least this many seconds.
    age_s: u64,
}

impl Filter {
    fn parse(args: Args<'_>) -> std::result::Result<Self, CommandError> {
        let mut filter = Self {
            id: None,
            address: None,
            local_address: None,
            user: None,
            has_type: |_| true,
            skips_me: true,
            age_s: 0,
        };
        if args.len() % 2 == 1 {
            return Err(CommandError::Syntax);
        }

        for at in (2..args.len()).step_by(2) {
            let value = args.at(at + 1);
            let text = String::from_utf8_lossy(value).into_owned();
            if args.is(at, "id") {
                let id = numbers::integer(value).ok().and_then(|id| u64::try_from(id).ok());
                let refusal = CommandError::other("ERR client-id should be greater than 0");
                filter.id = Some(id.filter(|id| *id > 0).ok_or(refusal)?);
            } else if args.is(at, "addr") {
                filter.address = Some(text);
            } else if args.is(at, "laddr") {
                filter.local_address = Some(text);
            } else if args.is(at, "type") {
                filter.has_type = parse_type(value)?;
            } else if args.is(at, "user") {
                filter.user = Some(text);
            } else if args.is(at, "maxage") {
                let not_integer =
                    CommandError::other("ERR maxage is not an integer or out of range");
                numbers::integer(value).map_err(|_| not_integer)?;
                filter.age_s = numbers::at_least(value, 1, "ERR maxage should be greater than 0")?;
            } else if args.is(at, "skipme") {
                filter.skips_me = match text.to_ascii_lowercase().as_str() {
                    "yes" => true,
                    "no" => false,
                    _ => return Err(CommandError::Syntax),
                };
            } else {
                return Err(CommandError::Syntax);
            }
        }
        Ok(filter)
    }

    fn means(&self, client: &Client, own_id: u64) -> bool {
        let same = |wanted: &Option<String>, address: &Address| {
            wanted.as_ref().is_none_or(|wanted| *wanted == address.to_string())
        };
        (self.has_type)(client)
            && self.id.is_none_or(|id| id == client.id)
            && same(&self.address, &client.address)
            && same(&self.local_address, &client.local_address)
            && self.user.as_ref().is_none_or(|user| user == client.identity().user_name())
            && strandline_node::clock::now_ms().saturating_sub(client.connected_ms) / 1000
                >= self.age_s
            && !(self.skips_me && client.id == own_id)
    }
}

fn kill(connection: &Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let own_id = connection.client.id;
    let is_old_form = args.len() == 3;
    let filter = if is_old_form {
        let address = Some(String::from_utf8_lossy(args.at(2)).into_owned());
        Filter {
            id: None,
            address,
            local_address: None,
            user: None,
            has_type: |_| true,
            skips_me: false,
            age_s: 0,
        }
    } else {
        Filter::parse(args)?
    };

    if let Some(user) =
        filter.user.as_ref().filter(|user| connection.core.users.get(user).is_none())
    {
        return Err(CommandError::Other(format!("ERR No such user '{user}'").into()).into());
    }

    let all = connection.core.clients.all();
    let meant: Vec<Arc<Client>> =
        all.into_iter().filter(|client| filter.means(client, own_id)).collect();
    if is_old_form && meant.is_empty() {
        return Err(CommandError::other("ERR No such client").into());
    }

    for client in meant.iter().filter(|client| client.id != own_id) {
        client.kill();
    }

    if is_old_form {
        reply.ok();
    } else {
        reply.count(meant.len());
    }
    let is_own = meant.iter().any(|client| client.id == own_id);
    Ok(if is_own { Next::Close } else { Next::Continue })
}

fn pause(connection: &Context<'_>, args: Args<'_>) -> Result<Next> {
    let timeout = numbers::integer(args.at(2)).ok().and_then(|ms| u64::try_from(ms).ok());
    let timeout =
        timeout.ok_or(CommandError::other("ERR timeout is not an integer or out of range"))?;
    let all = match args.get(3) {
        None => true,
        Some(_) if args.is(3, "all") => true,
        Some(_) if args.is(3, "write") => false,
        Some(_) => {
            return Err(CommandError::other("ERR CLIENT PAUSE mode must be WRITE or ALL").into());
        }
    };
    connection.core.pause.set(timeout, all);
    Ok(Next::Pause(timeout))
}

fn set_reply_mode(
    connection: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    connection.state.reply_mode = match args.at(2).to_ascii_lowercase().as_slice() {
        b"on" => ReplyMode::On,
        b"off" => ReplyMode::Off,
        b"skip" if connection.state.reply_mode == ReplyMode::Off => ReplyMode::Off,
        b"skip" => ReplyMode::SkipNext,
        _ => return Err(CommandError::Syntax.into()),
    };
    reply.ok();
    Ok(())
}
