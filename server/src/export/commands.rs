//! `SYNC`, `PSYNC` and `REPLCONF`, with which a receiver asks for an export.

use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};
use strandline_replication::cluster::{SLOT_COUNT, SlotSet};

use super::Export;
use crate::clients::{Context, Next, Result, error};

/// `SYNC` and `PSYNC id offset [SLOTS first last ...]`. Both always start with a snapshot. The id
/// of an export is `after:` followed by the positions of its copy.
pub(crate) fn sync(_: &mut Context<'_>, args: Args<'_>, _: &mut Reply<'_>) -> Result {
    let number = |at| str::from_utf8(args.get(at)?).ok()?.parse::<u16>().ok();
    let slot = |at| number(at).filter(|slot| *slot < SLOT_COUNT);
    let range = |at| Some(slot(at)?..=slot(at + 1)?).filter(|range| !range.is_empty());
    let slots = match args.len() {
        ..=3 => None,
        6.. if args.is(3, "slots") => {
            let ranges: Option<Vec<_>> = (4..args.len()).step_by(2).map(range).collect();
            Some(SlotSet::from_ranges(ranges.ok_or(CommandError::other("ERR Invalid slot range"))?))
        }
        _ => return Err(CommandError::Syntax.into()),
    };

    let list = args.get(1).and_then(|id| id.strip_prefix(b"after:")).map(String::from_utf8_lossy);
    let copied = list.map(|list| list.split_terminator(',').map(str::parse).collect()).transpose();
    let copied = copied.map_err(|_| CommandError::other("ERR Invalid position"))?;
    Ok(Next::Stream(Box::new(Export { is_psync: args.len() > 1, slots, copied })))
}

/// `REPLCONF option value ...`. The accepted options only describe the receiver.
pub(crate) fn replconf(_: &mut Context<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if args.len().is_multiple_of(2) {
        return Err(CommandError::Syntax.into());
    }
    let known = ["capa", "ip-address", "listening-port", "rdb-only", "version"];
    let is_known = |at: &usize| known.iter().any(|option| args.is(*at, option));
    if let Some(at) = (1..args.len()).step_by(2).find(|at| !is_known(at)) {
        return Err(error(format!("Unrecognized REPLCONF option: {}", args.at(at).escape_ascii())));
    }
    reply.ok();
    Ok(Next::Continue)
}
