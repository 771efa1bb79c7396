//! The introspection commands `OBJECT` and `MEMORY`, and helpers for commands with subcommands.

use strandline_engine::Range;

use crate::commands::prelude::*;
use crate::encoding::head::HEADER_LEN;
use crate::encoding::key::PREFIX_LEN;
use crate::types::{Collection, List};

/// The maximum length of a string for which Redis reports the encoding `embstr`.
const EMBEDDED_LEN_MAX: usize = 44;
/// An estimate of the bytes that the engine adds to each row.
const OVERHEAD_LEN: usize = 32;

const OBJECT_HELP: &[&str] = &[
    "OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "ENCODING <key>",
    "    Return the kind of internal representation of the value at <key>.",
    "FREQ <key>",
    "    Return an error, because accesses are not counted.",
    "IDLETIME <key>",
    "    Return 0, because access times are not recorded.",
    "REFCOUNT <key>",
    "    Return 1, because values are not shared.",
    "HELP",
    "    Print this help.",
];

/// Returns the error for an unknown subcommand.
pub fn unknown_subcommand(args: Args<'_>) -> CommandError {
    let name = String::from_utf8_lossy(args.at(0)).to_uppercase();
    let subcommand = String::from_utf8_lossy(&args.at(1)[..args.at(1).len().min(128)]);
    format!("ERR unknown subcommand '{subcommand}'. Try {name} HELP.").into()
}

/// Returns the error for a subcommand with too few or too many arguments.
pub fn subcommand_arity(args: Args<'_>) -> CommandError {
    let name = String::from_utf8_lossy(args.at(0)).to_lowercase();
    let subcommand = String::from_utf8_lossy(args.at(1)).to_lowercase();
    Arity(format!("{name}|{subcommand}"))
}

/// Writes the reply to a `HELP` subcommand.
pub fn help(reply: &mut Reply<'_>, lines: &[&str]) {
    reply.array(lines.len());
    for line in lines {
        reply.simple(line);
    }
}

/// `OBJECT ENCODING | REFCOUNT | IDLETIME | FREQ key`, `OBJECT HELP`
pub(super) fn object(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if args.is(1, "help") {
        help(reply, OBJECT_HELP);
        return Ok(());
    }

    let is_known = ["encoding", "refcount", "idletime", "freq"].iter().any(|word| args.is(1, word));
    if !is_known {
        return refuse(unknown_subcommand(args));
    }
    if args.len() != 3 {
        return refuse(subcommand_arity(args));
    }

    let Some(head) = reader.find(args.at(2))? else {
        reply.null();
        return Ok(());
    };
    if args.is(1, "encoding") {
        reply.bulk(encoding(&head).as_bytes());
    } else if args.is(1, "refcount") {
        reply.integer(1);
    } else if args.is(1, "idletime") {
        reply.integer(0);
    } else {
        return refuse(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please \
             note that when switching between policies at runtime LRU and LFU data will take some \
             time to adjust.",
        );
    }
    Ok(())
}

/// `MEMORY USAGE key [SAMPLES count]`, `MEMORY DOCTOR`, `MEMORY HELP`
pub(super) fn memory(reader: &mut Reader<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if args.is(1, "usage") {
        let has_samples = args.len() == 5 && args.is(3, "samples");
        if args.len() != 3 && !has_samples {
            return refuse(if args.len() == 2 { subcommand_arity(args) } else { Syntax });
        }
        if has_samples {
            numbers::integer(args.at(4))?;
        }

        match reader.find(args.at(2))? {
            Some(head) => {
                let len = PREFIX_LEN + args.at(2).len() + HEADER_LEN + head.payload().len();
                reply.unsigned((len + OVERHEAD_LEN) as u64 + elements_len(reader, &head)?);
            }
            None => reply.null(),
        }
    } else if args.is(1, "doctor") {
        reply.verbatim(
            "Memory is bounded by the sizes of memtables and caches. No issues were found.",
        );
    } else if args.is(1, "help") {
        help(reply, &["MEMORY <subcommand>. Subcommands are:", "DOCTOR", "USAGE <key>", "HELP"]);
    } else {
        return refuse(unknown_subcommand(args));
    }
    Ok(())
}

/// Returns the name of the Redis encoding that comes closest to how a value is stored.
fn encoding(head: &Head) -> &'static str {
    match (head.kind(), head.elements_id()) {
        (Kind::String, _) if parse_integer(head.payload()).is_some() => "int",
        (Kind::String, _) if head.payload().len() <= EMBEDDED_LEN_MAX => "embstr",
        (Kind::String | Kind::ChunkedString, _) => "raw",
        (Kind::List, _) => "quicklist",
        (Kind::Stream, _) => "stream",
        (Kind::Hash | Kind::SortedSet, None) => "listpack",
        (Kind::Hash | Kind::Set, _) => "hashtable",
        (Kind::SortedSet, Some(_)) => "skiplist",
    }
}

/// Estimates the size of a collection's element rows from one of them.
fn elements_len(reader: &Reader<'_>, head: &Head) -> Result<u64> {
    if head.elements_id().is_none() {
        return Ok(0);
    }
    let collection = Collection::open(Some(head), head.kind())?;
    if head.kind() == Kind::List {
        let list = List::open(collection)?;
        return Ok(list.len().saturating_mul((list.get(reader, 0)?.len() + OVERHEAD_LEN) as u64));
    }

    // The last item of a hash has a value. The first row of a sorted set belongs to one member.
    let range =
        if head.kind() == Kind::Hash { Range::prefix(b"p").backward() } else { Range::all() };
    let row = collection.range_bounded(reader, range).next().transpose()?;
    let row_len = row.map_or(0, |(key, value)| key.len() + value.map_or(0, |value| value.len()))
        + OVERHEAD_LEN;
    Ok(collection.len.saturating_mul(row_len as u64))
}
