//! Splits a command into requests for single slots.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{BlockingRequest, Command, Trait};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::resp::Args;

use super::forward::Request;
use super::gather::Gather;
use super::resp::{encode, encode_error};
use crate::core::Core;

const NOT_SPLIT: &str = "CROSSSLOT the keys of MSET are in different slots, so it cannot be atomic; \
     give them one hash tag, or set forward-split-mset yes";

/// The way in which the proxy executes one command.
#[derive(Debug)]
pub(super) enum Plan {
    /// It answers by itself.
    Reply(Vec<u8>),
    /// It passes the command, or a whole transaction, on unchanged.
    Single(Request),
    /// It passes on an `XREAD` that waits for new entries, after replacing each `$` by an id. The
    /// range has the positions of the keys.
    Tail { slot: u16, args: OwnedArgs, keys: Range<usize> },
    /// It sends the [runs] of an `MGET`, whose replies then arrive in the order of the keys.
    Values(OwnedArgs),
    /// It sends one request for each slot, and adds up the replies.
    Split(Vec<Request>),
    /// It visits every group.
    Gather(Gather, OwnedArgs),
    /// It passes on `WATCH`.
    Watch(Request),
    /// It refuses a `WATCH` whose keys are in several slots, of which this is the first.
    FailedWatch(u16),
    /// It forgets the watched keys and answers by itself.
    Unwatch(Vec<u8>),
}

impl Plan {
    /// Returns whether a command outside a transaction must be the only one in its batch.
    pub(super) fn runs_alone(command: &Command, args: Args<'_>) -> bool {
        command.group == "transactions"
            || Gather::of(command).is_some()
            || BlockingRequest::parse(command, args).is_some()
    }

    /// Plans a command outside a transaction.
    pub(super) fn new(core: &Core, is_sharded: bool, command: &Command, args: Args<'_>) -> Self {
        if let Some(gather) = Gather::of(command).filter(|_| is_sharded) {
            return Self::Gather(gather, OwnedArgs::new(args.from(0)));
        }

        let slot = slot_of_command(command, args).filter(|_| is_sharded).unwrap_or(0);
        let spans_slots =
            is_sharded && command.key_positions(args).any(|at| slot_of(args.at(at)) != slot);
        match command.name {
            _ if !spans_slots => Self::single(slot, command, args),
            "mget" => Self::Values(OwnedArgs::new(args.from(0))),
            "del" | "unlink" | "exists" | "touch" => Self::split(command, args, 1),
            "mset" if !core.live.splits_mset.load(Ordering::Relaxed) => {
                Self::Reply(encode_error(NOT_SPLIT))
            }
            "mset" if args.len() % 2 == 1 => Self::split(command, args, 2),
            _ if command.has(Trait::Watches) => Self::FailedWatch(slot),
            // The lane refuses it, and counts the error.
            _ => Self::Single(Request::of(command, slot, encode(args.from(0)))),
        }
    }

    fn single(slot: u16, command: &Command, args: Args<'_>) -> Self {
        let blocking = BlockingRequest::parse(command, args);
        if let Some(BlockingRequest { keys, .. }) = &blocking
            && command.name == "xread"
            && args.from(keys.end).any(|id| id == b"$")
        {
            return Self::Tail { slot, args: OwnedArgs::new(args.from(0)), keys: keys.clone() };
        }

        let is_blocking = blocking.is_some() || Gather::of(command) == Some(Gather::Wait);
        let request = Request { is_blocking, ..Request::of(command, slot, encode(args.from(0))) };
        if command.has(Trait::Watches) { Self::Watch(request) } else { Self::Single(request) }
    }

    /// Splits a command in which each key starts `width` arguments.
    fn split(command: &Command, args: Args<'_>, width: usize) -> Self {
        let mut by_slot: BTreeMap<u16, Vec<usize>> = BTreeMap::new();
        for at in command.key_positions(args) {
            by_slot.entry(slot_of(args.at(at))).or_default().push(at);
        }

        let request = |(slot, keys): (&u16, &Vec<usize>)| {
            let positions = [0].into_iter().chain(keys.iter().flat_map(|at| *at..at + width));
            Request::of(command, *slot, encode(positions.map(|at| args.at(at))))
        };
        Self::Split(by_slot.iter().map(request).collect())
    }

    pub(super) fn is_blocking(&self) -> bool {
        match self {
            Self::Single(request) => request.is_blocking,
            Self::Tail { .. } => true,
            Self::Gather(gather, _) => *gather == Gather::Wait,
            _ => false,
        }
    }

    /// Returns the slots in which a command that shares its batch with others may write.
    pub(super) fn written_slots(&self) -> impl Iterator<Item = u16> {
        let requests = match self {
            Self::Single(request) => std::slice::from_ref(request),
            Self::Split(requests) => requests,
            _ => &[],
        };
        requests.iter().filter(|request| !request.is_read).map(|request| request.slot)
    }
}

/// Returns the positions of the runs of consecutive keys of an `MGET` that share a slot.
pub(super) fn runs(args: Args<'_>) -> impl Iterator<Item = (u16, Range<usize>)> {
    let mut slots = args.from(1).map(slot_of).zip(1..).peekable();
    std::iter::from_fn(move || {
        let (slot, start) = slots.next()?;
        let mut end = start + 1;
        while slots.next_if(|(next, _)| *next == slot).is_some() {
            end += 1;
        }
        Some((slot, start..end))
    })
}

/// Returns the slot of a command's first key or shard channel.
pub(super) fn slot_of_command(command: &Command, args: Args<'_>) -> Option<u16> {
    let first =
        command.key_positions(args).next().or(command.has(Trait::ShardChannels).then_some(1));
    first.map(|at| slot_of(args.at(at)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runs_of_an_mget_keep_the_order_of_its_keys() {
        let args = OwnedArgs::new("mget a {a}2 b a".split(' ').map(str::as_bytes));
        let [a, b] = [b"a", b"b"].map(|key| slot_of(key));
        assert_eq!(Vec::from_iter(runs(args.args())), [(a, 1..3), (b, 3..4), (a, 4..5)]);
    }
}
