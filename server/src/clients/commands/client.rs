//! The `CLIENT` command, which inspects and controls connections.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use strandline_redis::clients::Interrupt;
use strandline_redis::commands::numbers;
use strandline_redis::commands::object::{help, subcommand_arity, unknown_subcommand};
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};

use crate::clients::state::feeds::FeedRegistry;
use crate::clients::state::tracking;
use crate::clients::{Context, Next, ReplyMode, Result, error};
use crate::core::Core;
use crate::core::client::{Client, redirection};
use crate::net::socket::Address;

/// The most bytes in a client's name, and in the name and the version of its library. The slow log
/// and the ACL log keep copies of them.
const NAME_LEN_MAX: usize = 1024;

/// Validates a client name, which must not contain spaces, newlines or special characters.
pub(crate) fn checked_name(name: &[u8]) -> Result<String> {
    printable(name, "Client names")
}

/// Returns `value` as text, unless it would break a line of `CLIENT LIST`.
fn printable(value: &[u8], subject: &str) -> Result<String> {
    if value.len() > NAME_LEN_MAX {
        return Err(error(format!("{subject} cannot be longer than {NAME_LEN_MAX} bytes.")));
    }
    if !value.iter().all(u8::is_ascii_graphic) {
        let reason = "cannot contain spaces, newlines or special characters.";
        return Err(error(format!("{subject} {reason}")));
    }
    Ok(String::from_utf8_lossy(value).into_owned())
}

/// Parses an integer that is not negative.
fn unsigned(argument: &[u8]) -> Option<u64> {
    u64::try_from(numbers::integer(argument).ok()?).ok()
}

/// `CLIENT subcommand ...`
pub(crate) fn client(
    feeds: &FeedRegistry,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let subcommand = String::from_utf8_lossy(args.at(1)).to_ascii_lowercase();
    let count = args.len();

    match (subcommand.as_str(), count) {
        ("id", 2) => reply.unsigned(context.client.id),
        ("info", 2) => reply.verbatim(&format!("{}\n", context.client.line(Some(args)))),
        ("list", _) if context.covers_all_nodes() => {
            return Ok(Next::Cluster(strandline_redis::clients::OwnedArgs::new(args.from(0))));
        }
        ("list", _) => list(context, args, &[], reply)?,
        ("setname", 3) => {
            context.client.identity().name = checked_name(args.at(2))?;
            reply.ok();
        }
        ("getname", 2) => match &*context.client.identity().name {
            "" => reply.null(),
            name => reply.bulk(name.as_bytes()),
        },
        ("setinfo", 4) => set_info(context.client, args).map(|()| reply.ok())?,
        ("kill", 3..) => {
            check_user(context.core, args)?;
            return kill_others(context.core, context.client.id, args)?.write(args, reply);
        }
        ("pause", 3 | 4) => return pause(context, args),
        ("unpause", 2) => {
            context.core.pause.set(0, false);
            return Ok(Next::Pause(0));
        }
        ("no-evict", 3) => {
            context.client.no_evict.store(on_or_off(args.at(2))?, Ordering::Relaxed);
            reply.ok();
        }
        ("no-touch", 3) => on_or_off(args.at(2)).map(|_| reply.ok())?,
        ("reply", 3) => set_reply_mode(context, args).map(|()| reply.ok())?,
        ("unblock", 3 | 4) => {
            let Some(unblocking) = unblock(context.core, args)? else {
                reply.integer(0);
                return Ok(Next::Continue);
            };
            return Ok(Next::reply_later(unblocking, |reply, is_ended| {
                reply.integer(is_ended.into())
            }));
        }
        ("tracking", 3..) => return tracking::tracking(feeds, context, args, None, reply),
        ("caching", 3) => tracking::caching(context, args).map(|()| reply.ok())?,
        ("trackinginfo", 2) => tracking::describe(context, reply),
        ("getredir", 2) => reply.integer(redirection(context.client.activity().tracking)),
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

fn on_or_off(argument: &[u8]) -> Result<bool, CommandError> {
    match argument.to_ascii_lowercase().as_slice() {
        b"on" => Ok(true),
        b"off" => Ok(false),
        _ => Err(CommandError::Syntax),
    }
}

const STILL_WITHDRAWING: &str =
    "UNKNOWN the wait is being withdrawn from its leader, which may still serve the client";

/// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`. If this node has the client, returns a future that
/// interrupts its wait, and says whether that has ended it.
pub(crate) fn unblock(
    core: &Core,
    args: Args<'_>,
) -> Result<Option<impl Future<Output = Result<bool, String>> + use<>>> {
    let interrupt = match args.len() {
        4 if args.is(3, "error") => Interrupt::Error,
        4 if !args.is(3, "timeout") => {
            return Err(error("CLIENT UNBLOCK reason should be TIMEOUT or ERROR"));
        }
        _ => Interrupt::Timeout,
    };
    let id = u64::try_from(numbers::integer(args.at(2))?).ok();
    let Some(client) = id.and_then(|id| core.clients.get(id)) else { return Ok(None) };
    let waiter = client.activity().waiter.clone();
    let patience = core.job_timeout();

    Ok(Some(async move {
        let Some(waiter) = waiter else { return Ok(false) };
        let ended = tokio::time::timeout(patience, waiter.interrupt(interrupt)).await;
        ended.map_err(|_| STILL_WITHDRAWING.to_owned())
    }))
}

/// A test for the type of a client.
type TypeFilter = fn(&Client) -> bool;

/// Parses the argument of `TYPE`.
fn parse_type(argument: &[u8]) -> Result<TypeFilter> {
    match argument.to_ascii_lowercase().as_slice() {
        b"normal" => Ok(|client| !client.activity().is_subscribed()),
        b"pubsub" => Ok(|client| client.activity().is_subscribed()),
        b"master" | b"replica" | b"slave" => Ok(|_| false),
        _ => Err(error(format!("Unknown client type '{}'", String::from_utf8_lossy(argument)))),
    }
}

/// `CLIENT LIST`. `others` has the lines of other nodes, each with whether it is a subscriber's.
pub(crate) fn list(
    context: &Context<'_>,
    args: Args<'_>,
    others: &[(String, bool)],
    reply: &mut Reply<'_>,
) -> Result<()> {
    let mut clients = context.core.clients.all();
    let mut others: Vec<_> = others.iter().collect();
    if args.len() == 4 && args.is(2, "type") {
        let has_type = parse_type(args.at(3))?;
        clients.retain(|client| has_type(client));
        others.retain(|(_, is_subscribed)| {
            args.is(3, if *is_subscribed { "pubsub" } else { "normal" })
        });
    } else if args.len() > 3 && args.is(2, "id") {
        let ids: Option<std::collections::BTreeSet<u64>> = args.from(3).map(unsigned).collect();
        let ids = ids.ok_or_else(|| error("Invalid client ID"))?;
        clients.retain(|client| ids.contains(&client.id));
        others.retain(|(line, _)| id_in(line).is_some_and(|id| ids.contains(&id)));
    } else if args.len() != 2 {
        return Err(CommandError::Syntax.into());
    }

    let line =
        |client: &Arc<Client>| client.line((client.id == context.client.id).then_some(args)) + "\n";
    let others = others.iter().map(|(line, _)| format!("{line}\n"));
    let lines: String = clients.iter().map(line).chain(others).collect();

    reply.verbatim(&lines);
    Ok(())
}

/// Returns the id in a line of `CLIENT LIST`.
fn id_in(line: &str) -> Option<u64> {
    line.strip_prefix("id=")?.split(' ').next()?.parse().ok()
}

fn set_info(client: &Client, args: Args<'_>) -> Result<()> {
    if args.is(2, "lib-name") {
        client.identity().library = printable(args.at(3), "lib-name")?;
    } else if args.is(2, "lib-ver") {
        client.identity().library_version = printable(args.at(3), "lib-ver")?;
    } else {
        let option = String::from_utf8_lossy(args.at(2));
        return Err(error(format!("Unrecognized option '{option}'")));
    }
    Ok(())
}

/// Selects the clients that `CLIENT KILL` disconnects.
#[derive(Default)]
struct Filter {
    id: Option<u64>,
    address: Option<String>,
    local_address: Option<String>,
    user: Option<String>,
    has_type: Option<TypeFilter>,
    skips_me: bool,
    /// Selects the clients that have been connected for at least this many seconds.
    age_s: u64,
}

impl Filter {
    fn parse(args: Args<'_>) -> Result<Self> {
        if is_old_kill(args) {
            let address = Some(String::from_utf8_lossy(args.at(2)).into_owned());
            return Ok(Self { address, ..Self::default() });
        }
        if args.len() % 2 == 1 {
            return Err(CommandError::Syntax.into());
        }

        let mut filter = Self { skips_me: true, ..Self::default() };
        for at in (2..args.len()).step_by(2) {
            let value = args.at(at + 1);
            let text = String::from_utf8_lossy(value).into_owned();
            match args.at(at).to_ascii_lowercase().as_slice() {
                b"id" => {
                    let id = unsigned(value).filter(|id| *id > 0);
                    filter.id =
                        Some(id.ok_or_else(|| error("client-id should be greater than 0"))?);
                }
                b"addr" => filter.address = Some(text),
                b"laddr" => filter.local_address = Some(text),
                b"type" => filter.has_type = Some(parse_type(value)?),
                b"user" => filter.user = Some(text),
                b"maxage" => {
                    let not_integer = |_| error("maxage is not an integer or out of range");
                    numbers::integer(value).map_err(not_integer)?;
                    filter.age_s =
                        numbers::at_least(value, 1, "ERR maxage should be greater than 0")?;
                }
                b"skipme" if args.is(at + 1, "yes") => filter.skips_me = true,
                b"skipme" if args.is(at + 1, "no") => filter.skips_me = false,
                _ => return Err(CommandError::Syntax.into()),
            }
        }
        Ok(filter)
    }

    fn means(&self, client: &Client, own_id: u64) -> bool {
        let same = |wanted: &Option<String>, address: &Address| {
            wanted.as_ref().is_none_or(|wanted| *wanted == address.to_string())
        };
        self.has_type.is_none_or(|has_type| has_type(client))
            && self.id.is_none_or(|id| id == client.id)
            && same(&self.address, &client.address)
            && same(&self.local_address, &client.local_address)
            && self.user.as_ref().is_none_or(|user| user == client.identity().user_name())
            && strandline_node::platform::clock::now_ms().saturating_sub(client.connected_ms) / 1000
                >= self.age_s
            && !(self.skips_me && client.id == own_id)
    }
}

/// Returns whether this is `CLIENT KILL address`.
fn is_old_kill(args: Args<'_>) -> bool {
    args.len() == 3
}

/// The clients that a `CLIENT KILL` has selected.
pub(crate) struct Killed {
    pub(crate) count: usize,
    /// Whether the caller is among them. It is closed after its reply.
    includes_caller: bool,
}

impl Killed {
    /// Replies to the command.
    pub(crate) fn write(self, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
        match self.count {
            0 if is_old_kill(args) => return Err(error("No such client")),
            _ if is_old_kill(args) => reply.ok(),
            count => reply.count(count),
        }
        Ok(if self.includes_caller { Next::Close } else { Next::Continue })
    }
}

/// Refuses a `CLIENT KILL` that names an unknown user.
pub(crate) fn check_user(core: &Core, args: Args<'_>) -> Result<()> {
    match Filter::parse(args)?.user {
        Some(user) if core.users.get(&user).is_none() => {
            Err(error(format!("No such user '{user}'")))
        }
        _ => Ok(()),
    }
}

/// Closes the clients of this node that a `CLIENT KILL` selects, except for its caller.
pub(crate) fn kill_others(core: &Core, caller: u64, args: Args<'_>) -> Result<Killed> {
    let filter = Filter::parse(args)?;
    let mut meant = core.clients.all();
    meant.retain(|client| filter.means(client, caller));

    for client in meant.iter().filter(|client| client.id != caller) {
        client.kill();
    }
    let includes_caller = meant.iter().any(|client| client.id == caller);
    Ok(Killed { count: meant.len(), includes_caller })
}

fn pause(context: &Context<'_>, args: Args<'_>) -> Result {
    let timeout = unsigned(args.at(2));
    let timeout = timeout.ok_or_else(|| error("timeout is not an integer or out of range"))?;
    let all = args.len() == 3 || args.is(3, "all");
    if !all && !args.is(3, "write") {
        return Err(error("CLIENT PAUSE mode must be WRITE or ALL"));
    }

    context.core.pause.set(timeout, all);
    Ok(Next::Pause(timeout))
}

fn set_reply_mode(context: &mut Context<'_>, args: Args<'_>) -> Result<()> {
    context.state.reply_mode = match args.at(2).to_ascii_lowercase().as_slice() {
        b"on" => ReplyMode::On,
        b"off" => ReplyMode::Off,
        b"skip" if context.state.reply_mode == ReplyMode::Off => ReplyMode::Off,
        b"skip" => ReplyMode::SkipNext,
        _ => return Err(CommandError::Syntax.into()),
    };
    Ok(())
}
