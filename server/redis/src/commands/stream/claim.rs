//! `XCLAIM` and `XAUTOCLAIM`, which transfer pending entries to another consumer.

use super::{
    Recipient, after, open, parse_id, parse_range, quoted, require_group, save, write_entry,
    write_id,
};
use crate::commands::prelude::*;
use crate::types::{Consumer, Pending, StreamEntry, StreamId};

/// `XAUTOCLAIM` examines this many pending entries for each one that it may claim.
const ATTEMPTS_PER_CLAIM: u64 = 10;

/// The conditions and effects of a claim.
#[derive(Default)]
struct Options {
    min_idle_ms: u64,
    /// Whether to claim entries that are not pending.
    force: bool,
    /// Whether to reply with IDs only, which does not count as a delivery.
    just_id: bool,
    /// The delivery time to record in place of the current time.
    delivered_ms: Option<u64>,
    /// The delivery count to record.
    deliveries: Option<u64>,
}

/// A claim in progress.
struct Claiming<'a> {
    to: Recipient<'a>,
    /// The consumer, once it has got an entry.
    consumer: Option<Consumer>,
    claimed: Vec<StreamEntry>,
    /// The pending IDs that were removed because their entries no longer exist.
    deleted: Vec<StreamId>,
}

impl<'a> Claiming<'a> {
    /// Starts the claim of a command that starts with `name key group consumer`.
    fn begin(apply: &Apply<'_>, args: Args<'a>) -> Result<Self> {
        let (key, stream) = open(apply, args.at(1))?;
        let group = require_group(apply, &stream, args)?;
        let to = Recipient { key, stream, group, name: args.at(3) };
        Ok(Self { to, consumer: None, claimed: Vec::new(), deleted: Vec::new() })
    }

    /// Claims one entry if the options allow it.
    fn attempt(&mut self, apply: &mut Apply<'_>, id: StreamId, options: &Options) -> Result {
        let Recipient { stream, group, .. } = &mut self.to;
        let Some(entry) = stream.get(apply, id)? else {
            if stream.remove_pending(apply, group, id)? {
                self.deleted.push(id);
            }
            return Ok(());
        };
        let idle_ms = |pending: &Pending| apply.time_ms.saturating_sub(pending.delivered_ms);
        let deliveries = match stream.pending(apply, group, id)? {
            Some(pending) if idle_ms(&pending) >= options.min_idle_ms => pending.deliveries,
            None if options.force => 1,
            _ => return Ok(()),
        };
        let consumer = match self.consumer.take() {
            Some(consumer) => consumer,
            None => self.to.touch(apply, true)?,
        };
        let deliveries = deliveries.saturating_add((!options.just_id).into());
        let pending = Pending::new(
            id,
            self.consumer.insert(consumer),
            options.delivered_ms.unwrap_or(apply.time_ms),
            options.deliveries.unwrap_or(deliveries),
        );
        self.claimed.push(super::hold(apply, entry)?);
        self.to.stream.put_pending(apply, &self.to.group, &pending)
    }

    fn handled(&self) -> u64 {
        (self.claimed.len() + self.deleted.len()) as u64
    }

    /// Saves the stream if the claim, or else the caller, has changed it.
    fn finish(mut self, apply: &mut Apply<'_>, is_changed: bool) -> Result {
        let is_noted = self.consumer.is_none() && self.to.note_attempt(apply)?;
        if is_changed || is_noted || self.handled() > 0 {
            save(apply, &self.to.key, self.to.stream, None)?;
        }
        Ok(())
    }

    fn write_claimed(&self, reply: &mut Reply<'_>, options: &Options) {
        reply.array(self.claimed.len());
        for entry in &self.claimed {
            if options.just_id { write_id(reply, entry.id) } else { write_entry(reply, entry) }
        }
    }
}

fn parse_number(bytes: &[u8], name: &str, command: &str) -> Result<i64, CommandError> {
    parse_integer(bytes).ok_or_else(|| format!("ERR Invalid {name} argument for {command}").into())
}

fn parse_min_idle(args: Args<'_>, command: &str) -> Result<Options, CommandError> {
    let min_idle_ms = parse_number(args.at(4), "min-idle-time", command)?.max(0).unsigned_abs();
    Ok(Options { min_idle_ms, ..Options::default() })
}

/// `XCLAIM key group consumer min-idle-time id [id ...] [IDLE ms] [TIME ms] [RETRYCOUNT count]
/// [FORCE] [JUSTID] [LASTID id]`
pub(super) fn xclaim(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let mut claim = Claiming::begin(apply, args)?;
    let mut options = parse_min_idle(args, "XCLAIM")?;

    let ids: Vec<_> = args.from(5).map_while(|id| parse_id(id).ok()).collect();
    let mut rest = args.rest(5 + ids.len());
    let mut last_id = StreamId::MIN;
    let now_ms = apply.time_ms;
    let number = |value, name| parse_number(value, name, "XCLAIM").map(|n| u64::try_from(n).ok());
    while !rest.is_empty() {
        if rest.take("force") {
            options.force = true;
        } else if rest.take("justid") {
            options.just_id = true;
        } else if let Some(value) = rest.take_value("idle") {
            let idle_ms = number(value, "IDLE option")?;
            options.delivered_ms = idle_ms.and_then(|idle_ms| now_ms.checked_sub(idle_ms));
        } else if let Some(value) = rest.take_value("time") {
            options.delivered_ms = number(value, "TIME option")?.map(|time| time.min(now_ms));
        } else if let Some(value) = rest.take_value("retrycount") {
            options.deliveries = number(value, "RETRYCOUNT option")?;
        } else if let Some(value) = rest.take_value("lastid") {
            last_id = parse_id(value)?;
        } else {
            return refuse(format!("ERR Unrecognized XCLAIM option {}", quoted(rest.at(0))));
        }
    }

    let advances = last_id > claim.to.group.last_delivered;
    if advances {
        claim.to.group.last_delivered = last_id;
        claim.to.stream.put_group(apply, &claim.to.group)?;
    }

    for id in ids {
        claim.attempt(apply, id, &options)?;
    }
    claim.write_claimed(reply, &options);
    claim.finish(apply, advances)
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`
pub(super) fn xautoclaim(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let mut options = parse_min_idle(args, "XAUTOCLAIM")?;
    let mut ids = parse_range(args.at(5), b"+")?;
    let mut count = 100;
    let mut rest = args.rest(6);
    while !rest.is_empty() {
        if rest.take("justid") {
            options.just_id = true;
        } else {
            let message = "ERR COUNT must be > 0";
            count = numbers::at_least(rest.take_value("count").ok_or(Syntax)?, 1, message)?;
            refuse_if(count >= 1 << 59, message)?;
        }
    }

    let mut claim = Claiming::begin(apply, args)?;
    let mut attempts = count * ATTEMPTS_PER_CLAIM;
    let cursor = loop {
        let next = claim.to.stream.pending_range(apply, &claim.to.group, None, ids)?.next();
        let Some(Pending { id, .. }) = next.transpose()? else { break StreamId::MIN };
        if attempts == 0 || claim.handled() == count {
            break id;
        }
        claim.attempt(apply, id, &options)?;
        attempts -= 1;
        ids = after(id);
    };

    reply.array(3);
    write_id(reply, cursor);
    claim.write_claimed(reply, &options);
    reply.array(claim.deleted.len());
    for id in &claim.deleted {
        write_id(reply, *id);
    }
    claim.finish(apply, false)
}
