//! `XDELEX` and `XACKDEL`, which delete entries with regard to the consumer groups.

use super::{open, parse_id, save};
use crate::commands::prelude::*;
use crate::types::{Group, Stream, StreamId};

// The replies for one ID.
const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_REFERENCED: i64 = 2;

/// The treatment of the consumer groups that refer to an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Policy {
    /// `KEEPREF`: leave the entry pending.
    Keep,
    /// `DELREF`: remove it from the pending entries of all groups.
    Remove,
    /// `ACKED`: delete it only if all groups have read and acknowledged it.
    Wait,
}

/// Parses `[KEEPREF | DELREF | ACKED] IDS count id ...` in any order, and returns the unparsed IDs.
fn parse(args: Args<'_>) -> Result<(Policy, Args<'_>), CommandError> {
    let policies = [("keepref", Policy::Keep), ("delref", Policy::Remove), ("acked", Policy::Wait)];
    let mut policy = None;
    let mut ids = None;
    let mut at = 0;
    while at < args.len() {
        match args.choice(at, policies) {
            Some(named) if policy.is_none() => policy = Some(named),
            _ if args.is(at, "ids") && at + 1 < args.len() => {
                let bad_count = "ERR Number of IDs must be a positive integer";
                let count = numbers::at_least(args.at(at + 1), 1, bad_count)?;
                let list = args.rest(at + 2).first(usize::try_from(count).unwrap_or(usize::MAX));
                let mismatch = "ERR The `numids` parameter must match the number of arguments";
                at += 1 + ids.insert(list.ok_or(CommandError::other(mismatch))?).len();
            }
            _ => return refuse(Syntax),
        }
        at += 1;
    }
    let ids = ids.ok_or(CommandError::other("ERR IDS option is required"))?;
    Ok((policy.unwrap_or(Policy::Keep), ids))
}

/// Returns whether a group has yet to read or to acknowledge an entry.
fn is_referenced(
    apply: &Apply<'_>,
    stream: &Stream,
    groups: &[Group],
    id: StreamId,
) -> Result<bool> {
    for group in groups {
        if group.last_delivered < id || stream.pending(apply, group, id)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// `XDELEX key [KEEPREF | DELREF | ACKED] IDS count id ...` and, if `acknowledges`,
/// `XACKDEL key group [KEEPREF | DELREF | ACKED] IDS count id ...`
pub(super) fn delete(
    apply: &mut Apply<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
    acknowledges: bool,
) -> Result {
    let (key, mut stream) = open(apply, args.at(1))?;
    let (policy, ids) = parse(args.rest(2 + usize::from(acknowledges)))?;
    let own_group = if acknowledges { stream.group(apply, args.at(2))? } else { None };
    reply.array(ids.len());
    if key.live().is_none() || acknowledges && own_group.is_none() {
        for _ in ids.from(0) {
            reply.integer(NOT_FOUND);
        }
        return Ok(());
    }

    let groups = if policy == Policy::Keep { Vec::new() } else { stream.groups(apply)? };
    let len_before = stream.len();
    let mut is_changed = false;
    for id in ids.from(0) {
        let id = parse_id(id)?;
        if let Some(group) = &own_group {
            if !stream.remove_pending(apply, group, id)? {
                reply.integer(NOT_FOUND);
                continue;
            }
            is_changed = true;
        }
        if policy == Policy::Wait && is_referenced(apply, &stream, &groups, id)? {
            reply.integer(STILL_REFERENCED);
            continue;
        }

        if policy == Policy::Remove {
            for group in &groups {
                is_changed |= stream.remove_pending(apply, group, id)?;
            }
        }
        let existed = stream.delete(apply, id)?;
        reply.integer(if existed || acknowledges { DELETED } else { NOT_FOUND });
    }

    let event = (stream.len() < len_before).then_some("xdel");
    if is_changed || event.is_some() { save(apply, &key, stream, event) } else { Ok(()) }
}
