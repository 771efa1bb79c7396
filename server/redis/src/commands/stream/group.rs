//! `XGROUP` and `XACK`.

use super::{no_group, open, parse_bound, parse_id, save, subcommand, subcommand_syntax};
use crate::commands::object;
use crate::commands::prelude::*;

const SUBCOMMANDS: [(&str, i32); 6] = [
    ("create", -5),
    ("setid", -5),
    ("destroy", 4),
    ("createconsumer", 5),
    ("delconsumer", 5),
    ("help", 2),
];

const HELP: &[&str] = &[
    "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]",
    "    Create a group that reads the entries after <id>. MKSTREAM creates a missing stream.",
    "CREATECONSUMER <key> <group> <consumer>",
    "    Add a consumer to the group.",
    "DELCONSUMER <key> <group> <consumer>",
    "    Remove a consumer and its pending entries.",
    "DESTROY <key> <group>",
    "    Remove the group.",
    "SETID <key> <group> <id|$> [ENTRIESREAD <count>]",
    "    Set the ID after which the group reads.",
    "HELP",
    "    Print this help.",
];

/// Parses the options of `CREATE` and `SETID`, and returns `MKSTREAM` and `ENTRIESREAD`.
fn parse_options(args: Args<'_>, is_create: bool) -> Result<(bool, Option<u64>), CommandError> {
    let mut makes_stream = false;
    let mut entries_read = None;
    let mut rest = args.rest(5);
    while !rest.is_empty() {
        if is_create && rest.take("mkstream") {
            makes_stream = true;
        } else if let Some(value) = rest.take_value("entriesread") {
            let count = numbers::integer(value)?;
            refuse_if(count < -1, "ERR value for ENTRIESREAD must be positive or -1")?;
            entries_read = u64::try_from(count).ok();
        } else {
            return Err(subcommand_syntax("XGROUP", args));
        }
    }
    Ok((makes_stream, entries_read))
}

/// `XGROUP CREATE | SETID | DESTROY | CREATECONSUMER | DELCONSUMER key group ...`, `XGROUP HELP`
pub(super) fn xgroup(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let name = subcommand("XGROUP", args, &SUBCOMMANDS)?;
    if name == "help" {
        object::help(reply, HELP);
        return Ok(());
    }

    let (makes_stream, entries_read) = parse_options(args, name == "create")?;
    let (key, mut stream) = open(apply, args.at(2))?;
    if key.live().is_none() && !makes_stream {
        return refuse(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may \
             want to use the MKSTREAM option to create an empty stream automatically.",
        );
    }

    let event = match (name, stream.group(apply, args.at(3))?) {
        ("create", group) if args.len() <= 8 => {
            let id = if args.at(4) == b"$" { stream.last_id } else { parse_id(args.at(4))? };
            refuse_if(group.is_some(), "BUSYGROUP Consumer Group name already exists")?;
            stream.create_group(apply, args.at(3), id, entries_read)?;
            reply.ok();
            "xgroup-create"
        }
        ("destroy", group) => {
            reply.integer(group.is_some().into());
            let Some(group) = group else { return Ok(()) };
            stream.remove_group(apply, &group)?;
            "xgroup-destroy"
        }
        (_, None) if name != "create" => return refuse(no_group(args)),
        ("setid", Some(mut group)) if args.len() <= 7 => {
            let id = args.at(4);
            group.last_delivered = if id == b"$" { stream.last_id } else { parse_bound(id, 0)? };
            group.entries_read = entries_read;
            stream.put_group(apply, &group)?;
            reply.ok();
            "xgroup-setid"
        }
        ("createconsumer", Some(group)) => {
            let is_new = stream.consumer(apply, &group, args.at(4))?.is_none();
            reply.integer(is_new.into());
            if !is_new {
                return Ok(());
            }
            stream.touch_consumer(apply, &group, args.at(4), apply.time_ms, None)?;
            "xgroup-createconsumer"
        }
        ("delconsumer", Some(group)) => {
            let Some(consumer) = stream.consumer(apply, &group, args.at(4))? else {
                reply.integer(0);
                return Ok(());
            };
            reply.count(stream.remove_consumer(apply, &group, &consumer)?);
            "xgroup-delconsumer"
        }
        _ => return refuse(subcommand_syntax("XGROUP", args)),
    };

    save(apply, &key, stream, Some(event))
}

/// `XACK key group id [id ...]`
pub(super) fn xack(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (key, mut stream) = open(apply, args.at(1))?;
    let mut acknowledged = 0;
    if let Some(group) = stream.group(apply, args.at(2))? {
        for id in args.from(3) {
            acknowledged += u64::from(stream.remove_pending(apply, &group, parse_id(id)?)?);
        }
    }
    reply.unsigned(acknowledged);
    if acknowledged == 0 { Ok(()) } else { save(apply, &key, stream, None) }
}
