//! `COMMAND`: describes the command table to clients.

use strandline_redis::commands::object::{help, subcommand_arity, unknown_subcommand};
use strandline_redis::commands::{CATEGORIES, Command, categories, numbered, table};
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};
use strandline_redis::state::budget::Budget;

use crate::clients::{Context, Next, Result, error};

/// `COMMAND [COUNT | INFO | DOCS | GETKEYS | GETKEYSANDFLAGS | LIST | HELP]`
pub(super) fn command(_: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    describe_commands(args, reply).map(|()| Next::Continue)
}

/// Executes `COMMAND` for a client or a script.
pub(crate) fn describe_commands(args: Args<'_>, reply: &mut Reply<'_>) -> Result<()> {
    let subcommand = args.get(1).unwrap_or(b"info");

    match (subcommand.to_ascii_lowercase().as_slice(), args.len()) {
        (b"count", 2) => reply.count(enabled().count()),
        (b"info", _) => info(args, reply),
        (b"docs", _) => docs(args, reply),
        (b"getkeys" | b"getkeysandflags", 3..) => get_keys(args, reply)?,
        (b"list", _) => list(args, reply)?,
        (b"help", 2) => help(
            reply,
            &[
                "COMMAND <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
                "(no subcommand)",
                "    Return details about all commands.",
                "COUNT",
                "    Return the total number of commands in this server.",
                "DOCS [<command-name> ...]",
                "    Return documentation details about multiple commands.",
                "GETKEYS <full-command>",
                "    Return the keys from a full command.",
                "GETKEYSANDFLAGS <full-command>",
                "    Return the keys from a full command, and how it uses them.",
                "INFO [<command-name> ...]",
                "    Return details about multiple commands.",
                "LIST [FILTERBY PATTERN <pattern>]",
                "    Return the names of the commands.",
                "HELP",
                "    Print this help.",
            ],
        ),
        (b"count" | b"getkeys" | b"getkeysandflags" | b"help", _) => {
            return Err(subcommand_arity(args).into());
        }
        _ => return Err(unknown_subcommand(args).into()),
    }
    Ok(())
}

/// Returns the commands that `rename-command` has not disabled. As in Redis, a renamed one is
/// described by its old name, which keeps the new one secret.
fn enabled() -> impl Iterator<Item = &'static Command> {
    table::COMMANDS.iter().filter(|command| table::client_name(command).is_some())
}

/// Writes the `COMMAND INFO` reply for one command, or for one of its subcommands. That has its own
/// categories, and otherwise the properties of the command.
fn describe(command: &Command, subcommand: Option<&str>, reply: &mut Reply<'_>) {
    reply.array(10);
    match subcommand {
        Some(name) => reply.bulk(format!("{}|{name}", command.name).as_bytes()),
        None => reply.bulk(command.name.as_bytes()),
    }
    reply.integer(command.arity.into());

    let categories = categories::categories_of(command, subcommand);
    let applies = |flag: &&str| *flag != "admin" || categories.contains(&"admin");
    let movable = command.keys.movable.map(|_| "movablekeys");
    let flags = command.flags.iter().copied().filter(applies).chain(movable);
    reply.set(flags.clone().count());
    for flag in flags {
        reply.simple(flag);
    }

    let (first, last, step) = command.keys.fixed;
    for number in [first, last, step] {
        reply.integer(number.into());
    }
    reply.set(categories.len());
    for category in categories {
        reply.simple(&format!("@{category}"));
    }

    // Tips and key specifications are omitted. The key positions above replace the latter.
    reply.array(0);
    reply.array(0);

    let names: Vec<_> = categories::subcommands(command).filter(|_| subcommand.is_none()).collect();
    reply.array(names.len());
    for name in names {
        describe(command, Some(name), reply);
    }
}

/// Finds a command, or a subcommand in the form `config|get`.
fn find(name: &[u8]) -> Option<(&'static Command, Option<&'static str>)> {
    let mut parts = name.splitn(2, |byte| *byte == b'|');
    let command = table::find_for_client(parts.next()?)?;
    let Some(wanted) = parts.next() else { return Some((command, None)) };

    let is_wanted = |name: &&str| name.as_bytes().eq_ignore_ascii_case(wanted);
    Some((command, Some(categories::subcommands(command).find(is_wanted)?)))
}

fn info(args: Args<'_>, reply: &mut Reply<'_>) {
    if args.len() <= 2 {
        reply.array(enabled().count());
        for command in enabled() {
            describe(command, None, reply);
        }
        return;
    }
    reply.array(args.len() - 2);
    for name in args.from(2) {
        match find(name) {
            Some((command, subcommand)) => describe(command, subcommand, reply),
            None => reply.null_array(),
        }
    }
}

fn docs(args: Args<'_>, reply: &mut Reply<'_>) {
    let commands: Vec<&Command> = match args.len() {
        2 => enabled().collect(),
        _ => args.from(2).filter_map(table::find_for_client).collect(),
    };
    reply.map(commands.len());
    for command in commands {
        reply.bulk(command.name.as_bytes());
        reply.map(2);
        reply.bulk(b"group");
        reply.bulk(command.group.as_bytes());
        reply.bulk(b"since");
        reply.bulk(b"1.0.0");
    }
}

fn get_keys(args: Args<'_>, reply: &mut Reply<'_>) -> Result<()> {
    let command = table::find_for_client(args.at(2))
        .ok_or(CommandError::other("ERR Invalid command specified"))?;
    let count = args.len() - 2;
    if !command.takes(count) {
        return Err(error("Invalid number of arguments specified for command"));
    }
    let places: Vec<usize> = command.key_positions(args.rest(2)).collect();
    if places.is_empty() && !command.flags.contains(&"no_mandatory_keys") {
        return Err(error("The command has no key arguments"));
    }

    reply.array(places.len());
    for (index, place) in places.into_iter().enumerate() {
        if args.is(1, "getkeys") {
            reply.bulk(args.at(place + 2));
            continue;
        }
        let flags = key_flags(command, args.rest(2), index).split(' ');
        reply.array(2);
        reply.bulk(args.at(place + 2));
        reply.set(flags.clone().count());
        for flag in flags {
            reply.simple(flag);
        }
    }
    Ok(())
}

/// Returns the flags that Redis gives to the key number `index` of a command.
#[rustfmt::skip]
fn key_flags(command: &Command, args: Args<'_>, index: usize) -> &'static str {
    if let Some((inner, args)) = numbered::inner_command(command, args) {
        return key_flags(inner, args, index);
    }

    let has = |from: usize, words: &[&str]| {
        (from..args.len()).any(|at| words.iter().any(|word| args.is(at, word)))
    };
    let first_or = |first, others| if index == 0 { first } else { others };
    match command.name {
        "set" if has(3, &["get"]) => "RW access update",
        "set" if has(3, &["ifeq", "ifne", "ifdeq", "ifdne"]) => "RW update",
        "bitfield" if !has(2, &["set", "incrby"]) => "RO access",
        "delex" if args.len() > 2 => "RW delete",
        "xgroup" if args.is(1, "setid") => "RW update",
        "xgroup" if args.is(1, "destroy") || args.is(1, "delconsumer") => "RW delete",

        "bitop" | "geosearchstore" | "sdiffstore" | "sinterstore" | "sunionstore" | "zdiffstore"
        | "zinterstore" | "zrangestore" | "zunionstore" => first_or("OW update", "RO access"),
        "copy" | "georadius" | "georadiusbymember" | "sort" => first_or("RO access", "OW update"),
        "rename" => first_or("RW access delete", "OW update"),
        "renamenx" => first_or("RW access delete", "OW insert"),
        "blmove" | "brpoplpush" | "lmove" | "rpoplpush" | "smove" => {
            first_or("RW access delete", "RW insert")
        }
        "pfmerge" => first_or("RW access insert", "RO access"),

        "msetnx" | "setnx" => "OW insert",
        "mset" | "msetex" | "psetex" | "restore" | "set" | "setex" => "OW update",
        "del" | "delex" | "delifeq" | "unlink" => "RM delete",
        "exists" | "hexists" | "hlen" | "hstrlen" | "llen" | "memory" | "object" | "scard"
        | "sismember" | "strlen" | "touch" | "type" | "watch" | "xlen" | "zcard" => "RO",
        "pfcount" | "pfdebug" => "RW access",
        "blmpop" | "blpop" | "brpop" | "bzmpop" | "bzpopmax" | "bzpopmin" | "getdel" | "hgetdel"
        | "lmpop" | "lpop" | "rpop" | "spop" | "zmpop" | "zpopmax" | "zpopmin" => "RW access delete",
        "hdel" | "lrem" | "ltrim" | "srem" | "xautoclaim" | "xdel" | "xdelex" | "xtrim" | "zrem"
        | "zremrangebylex" | "zremrangebyrank" | "zremrangebyscore" => "RW delete",
        "append" | "hsetnx" | "linsert" | "lpush" | "lpushx" | "pfadd" | "rpush" | "rpushx" | "sadd"
        | "xgroup" => "RW insert",
        "expire" | "expireat" | "geoadd" | "hexpire" | "hexpireat" | "hmset" | "hpersist"
        | "hpexpire" | "hpexpireat" | "hset" | "hsetex" | "lset" | "persist" | "pexpire"
        | "pexpireat" | "setrange" | "xack" | "xadd" | "xclaim" | "xsetid" | "zadd" => "RW update",
        "xackdel" => "RW update delete",
        "xreadgroup" => "RO access",
        _ if command.may_write() => "RW access update",
        _ => "RO access",
    }
}

fn list(args: Args<'_>, reply: &mut Reply<'_>) -> Result<()> {
    let filter = match args.len() {
        2 => None,
        5 if args.is(2, "filterby") => Some(args.at(3).to_ascii_lowercase()),
        _ => return Err(CommandError::Syntax.into()),
    };

    let mut commands: Vec<_> = enabled().collect();
    match filter.as_deref() {
        None => {}
        Some(b"pattern") => {
            let budget = Budget::brief();
            for command in std::mem::take(&mut commands) {
                // A script can call this, and must not be executed again for such an error.
                let is_match = budget.matches(args.at(4), command.name.as_bytes(), true);
                let is_match = is_match.map_err(|error| CommandError::from(error.to_string()))?;
                commands.extend(is_match.then_some(command));
            }
        }
        Some(b"aclcat") => {
            let category = CATEGORIES.into_iter().find(|category| args.is(4, category));
            let names = category.map(categories::names_in_category).unwrap_or_default();
            reply.array(names.len());
            for name in &names {
                reply.bulk(name.as_bytes());
            }
            return Ok(());
        }
        Some(b"module") => commands.clear(),
        Some(_) => return Err(CommandError::Syntax.into()),
    }
    reply.array(commands.len());
    for command in &commands {
        reply.bulk(command.name.as_bytes());
    }
    Ok(())
}
