//! Splits a command into requests for single slots, and merges their replies.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use strandline_client::{split_array, split_replies};
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{BlockingRequest, Command, Trait};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::resp::Args;

use super::forward::{Cluster, Request};
use super::gather::Gather;
use super::resp::{OK, array, encode, encode_error, sum};
use crate::core::routing::CROSS_SLOT;

const NOT_SPLIT: &str = "CROSSSLOT the keys of MSET are in different slots, so it cannot be atomic; \
     give them one hash tag, or set forward-split-mset yes";

const PARTLY_EXECUTED: &str =
    "UNKNOWN the command was executed for only some of its keys: read before writing again";

/// The way in which the proxy executes one command.
#[derive(Debug)]
pub(super) enum Plan {
    /// It answers by itself.
    Reply(Vec<u8>),
    /// It passes the command on unchanged.
    Single(Request),
    /// It passes on an `XREAD` that waits for new entries, after replacing each `$` by an id. The
    /// range has the positions of the keys.
    Tail(Request, OwnedArgs, Range<usize>),
    /// It sends one request for each slot. The positions say where the keys of each came from.
    Split { merge: Merge, requests: Vec<Request>, positions: Vec<Vec<usize>> },
    /// It visits every group.
    Gather(Gather, OwnedArgs),
    /// It passes on `WATCH`.
    Watch(Request),
    /// It passes on a whole transaction.
    Exec(Request),
    /// It forgets the watched keys and answers by itself.
    Unwatch(Vec<u8>),
}

/// The way in which the replies of a split command are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Merge {
    /// `MGET`: the values return to the positions of their keys.
    Values,
    /// `DEL`, `UNLINK`, `EXISTS` and `TOUCH`: the counts are added.
    Sum,
    /// `MSET`: all replies are `OK`.
    Ok,
}

impl Plan {
    /// Returns whether a command outside a transaction must be the only one in its batch.
    pub(super) fn runs_alone(command: &Command, args: Args<'_>) -> bool {
        command.group == "transactions"
            || Gather::of(command).is_some()
            || BlockingRequest::parse(command, args).is_some()
    }

    /// Plans a command outside a transaction.
    pub(super) fn new(cluster: &Cluster<'_>, command: &Command, args: Args<'_>) -> Self {
        if let Some(gather) = Gather::of(command).filter(|gather| gather.applies_to(cluster)) {
            return Self::Gather(gather, OwnedArgs::new(args.from(0)));
        }

        let slot = slot_of_command(command, args).unwrap_or(0);
        let spans_slots = || {
            command.key_positions(args).any(|at| slot_of(args.at(at)) != slot)
                && cluster.is_sharded()
        };
        let merge = match command.name {
            "mget" => Some(Merge::Values),
            "del" | "unlink" | "exists" | "touch" => Some(Merge::Sum),
            "mset" if args.len() % 2 == 1 => Some(Merge::Ok),
            _ => None,
        };
        let splits_mset = || cluster.core.live.splits_mset.load(Ordering::Relaxed);

        match merge.filter(|_| spans_slots()) {
            Some(Merge::Ok) if !splits_mset() => Self::Reply(encode_error(NOT_SPLIT)),
            Some(merge) => Self::split(merge, command, args),
            None if command.has(Trait::Watches) && spans_slots() => {
                Self::Reply(encode_error(CROSS_SLOT))
            }
            None => {
                let mut request = Request::of(command, slot, encode(args.from(0)));
                let blocking = BlockingRequest::parse(command, args);
                request.is_blocking =
                    blocking.is_some() || Gather::of(command) == Some(Gather::Wait);
                request.waits_for_new_entries = request.is_blocking
                    && command.name == "xread"
                    && args.from(1).any(|argument| argument == b"$");

                if request.is_watch {
                    Self::Watch(request)
                } else if let Some(blocking) = blocking.filter(|_| request.waits_for_new_entries) {
                    Self::Tail(request, OwnedArgs::new(args.from(0)), blocking.keys)
                } else {
                    Self::Single(request)
                }
            }
        }
    }

    fn split(merge: Merge, command: &Command, args: Args<'_>) -> Self {
        let mut by_slot: BTreeMap<u16, Vec<usize>> = BTreeMap::new();
        for at in command.key_positions(args) {
            by_slot.entry(slot_of(args.at(at))).or_default().push(at);
        }
        let width = if merge == Merge::Ok { 2 } else { 1 };
        let request = |(slot, keys): (&u16, &Vec<usize>)| {
            let positions = [0].into_iter().chain(keys.iter().flat_map(|at| *at..at + width));
            Request::of(command, *slot, encode(positions.map(|at| args.at(at))))
        };
        let requests = by_slot.iter().map(request).collect();
        Self::Split { merge, requests, positions: by_slot.into_values().collect() }
    }

    pub(super) fn is_blocking(&self) -> bool {
        match self {
            Self::Single(request) | Self::Tail(request, ..) => request.is_blocking,
            Self::Gather(gather, _) => *gather == Gather::Wait,
            _ => false,
        }
    }

    /// Returns the requests of a command that shares its batch with others.
    pub(super) fn requests(&self) -> &[Request] {
        match self {
            Self::Single(request) | Self::Exec(request) => std::slice::from_ref(request),
            Self::Split { requests, .. } => requests,
            _ => &[],
        }
    }

    /// Takes the replies to the [requests](Self::requests), and returns the reply to the command.
    pub(super) fn merge(&self, replies: &mut impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
        match self {
            // Without a watch, there is nothing to forget.
            Self::Reply(reply) | Self::Unwatch(reply) => reply.clone(),
            Self::Exec(request) => {
                exec_reply(request, replies.next().expect("every request has a reply"))
            }
            Self::Single(_) => replies.next().expect("every request has a reply"),
            Self::Split { merge, requests, positions } => {
                let parts: Vec<Vec<u8>> = replies.take(requests.len()).collect();
                let Some(first) = parts.iter().find(|part| part.starts_with(b"-")) else {
                    return merge.combine(&parts, positions);
                };

                // Any other error would tell the client that nothing was written.
                let is_partial = !requests[0].is_read && parts.iter().any(|part| part != first);
                if is_partial { encode_error(PARTLY_EXECUTED) } else { first.clone() }
            }
            _ => unreachable!("the other plans run alone"),
        }
    }
}

impl Merge {
    fn combine(self, parts: &[Vec<u8>], positions: &[Vec<usize>]) -> Vec<u8> {
        match self {
            Self::Ok => OK.to_vec(),
            Self::Sum => sum(parts),
            Self::Values => {
                let values = parts.iter().flat_map(|part| split_array(part).unwrap_or_default());
                let ordered: BTreeMap<_, _> = positions.iter().flatten().zip(values).collect();
                array(ordered.into_values())
            }
        }
    }
}

/// Returns the reply to `EXEC`, given the replies to all commands of a transaction.
pub(super) fn exec_reply(request: &Request, replies: Vec<u8>) -> Vec<u8> {
    // The first error explains more than the EXECABORT that follows it.
    let Some(parts) = split_replies(&replies, request.reply_count) else { return replies };
    let result = parts.iter().find(|part| part.starts_with(b"-")).or(parts.last());
    result.expect("a transaction has replies").to_vec()
}

/// Returns the slot of a command's first key or shard channel.
pub(super) fn slot_of_command(command: &Command, args: Args<'_>) -> Option<u16> {
    let first =
        command.key_positions(args).next().or(command.has(Trait::ShardChannels).then_some(1));
    first.map(|at| slot_of(args.at(at)))
}

#[cfg(test)]
mod tests {
    use strandline_redis::commands::table;

    use super::*;

    /// Splits a command whose keys `a` and `{a}2` share a slot that comes after that of `b`.
    fn merged(merge: Merge, line: &str, replies: [&str; 2]) -> String {
        let args = OwnedArgs::new(line.split(' ').map(str::as_bytes));
        let plan = Plan::split(merge, table::find(args.args().at(0)).unwrap(), args.args());
        let mut replies = replies.into_iter().map(|reply| reply.replace(' ', "\r\n").into_bytes());
        String::from_utf8(plan.merge(&mut replies)).unwrap().replace("\r\n", " ")
    }

    #[test]
    fn values_return_to_the_positions_of_their_keys() {
        let reply = merged(Merge::Values, "mget a b {a}2", ["*1 $1 B ", "*2 $1 A $-1 "]);
        assert_eq!(reply, "*3 $1 A $1 B $-1 ");
    }

    #[test]
    fn a_write_that_fails_for_only_some_keys_is_not_reported_as_refused() {
        assert_eq!(merged(Merge::Sum, "del a b", [":1 ", ":1 "]), ":2 ");
        assert_eq!(merged(Merge::Sum, "exists a b", [":1 ", "-CLUSTERDOWN "]), "-CLUSTERDOWN ");
        assert_eq!(merged(Merge::Sum, "del a b", ["-MISCONF ", "-MISCONF "]), "-MISCONF ");
        assert!(merged(Merge::Sum, "del a b", [":1 ", "-CLUSTERDOWN "]).starts_with("-UNKNOWN"));
    }
}
