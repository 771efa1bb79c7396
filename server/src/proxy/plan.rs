//! Splits a command into requests for single slots.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;

use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{BlockingRequest, Command, Trait, functions};
use strandline_redis::encoding::key::{CURSOR_MAX, slot_of_cursor};
use strandline_redis::resp::{Args, parse_unsigned};

use super::gather::Gather;
use super::request::{Request, deadline_of_wait};
use super::resp::{encode, encode_error, for_each_request};
use super::transaction::{self, may_notify};
use crate::core::routing::{Division, Slots};
use crate::core::{CommandId, Core};

const NOT_SPLIT: &str = "CROSSSLOT the keys of MSET are in different slots, so it cannot be atomic; \
     give them one hash tag, or set forward-split-mset yes";

/// Everything that a plan depends on, apart from its command.
#[derive(Clone, Copy, Debug)]
pub struct Scope<'a> {
    pub(super) division: &'a Division,
    /// The number of the client's logical database.
    pub(super) number: usize,
    /// `forward-split-mset`
    splits_mset: bool,
}

impl<'a> Scope<'a> {
    /// Describes the database with this `number`, whose keys are divided in this way.
    pub fn new(core: &Core, division: &'a Division, number: usize) -> Self {
        Self { division, number, splits_mset: core.live.splits_mset.load(Ordering::Relaxed) }
    }

    /// Returns the scope that will hold if the present trials succeed.
    pub(super) fn tried(self) -> Option<Self> {
        Some(Self { division: self.division.tried()?, ..self })
    }

    pub(super) fn slots_of(self, command: &Command, args: Args<'_>) -> Slots {
        self.division.slots_of(self.number, command, args)
    }

    /// Returns whether a command with keys in these slots can be executed, whole or in parts.
    pub(super) fn allows(self, command: &Command, args: Args<'_>, slots: Slots) -> bool {
        let splits_mset =
            || self.division.splits(slots) || self.division.is_sharded() && self.splits_mset;
        match command.name {
            _ if !slots.are_several => true,
            "mget" | "del" | "unlink" | "exists" | "touch" => true,
            "mset" => args.len() % 2 == 1 && splits_mset(),
            _ => false,
        }
    }

    /// Returns whether a command is a numbered write whose keys can be in another group than its
    /// session.
    pub(super) fn leaves_session(self, command: &Command, args: Args<'_>) -> bool {
        let is_apart = |slot| slot != 0 || self.division.is_sharded();
        command.has(Trait::Numbered) && self.slots_of(command, args).first.is_some_and(is_apart)
    }

    /// Returns the way in which a command visits all groups, if it must.
    pub(super) fn gather_of(self, command: &Command, args: Args<'_>) -> Option<Gather> {
        let Self { division, number, .. } = self;
        Gather::of(command).filter(|gather| match gather {
            _ if !division.is_spread() => division.is_sharded(),
            // A group of spread keys ends a page itself where its slots do.
            Gather::Scan => false,
            Gather::Keys => division.divides(number, args.get(1)),
            Gather::Functions => functions::is_change(args),
            Gather::Wait => true,
            _ => number == 0 || command.name == "flushall",
        })
    }

    /// Returns the slot in which a `SCAN` continues.
    fn slot_of_scan(self, args: Args<'_>) -> u16 {
        let options = (2..args.len() - 1).step_by(2);
        let pattern = options.rev().find(|at| args.is(*at, "match")).map(|at| args.at(at + 1));
        let cursor = parse_unsigned(args.at(1)).filter(|cursor| *cursor <= CURSOR_MAX);
        cursor.filter(|_| self.division.divides(self.number, pattern)).map_or(0, slot_of_cursor)
    }

    /// Returns the positions of the runs of consecutive keys of an `MGET` that share a slot.
    pub(super) fn runs(self, args: Args<'_>) -> impl Iterator<Item = (u16, Range<usize>)> {
        let slots = args.from(1).map(move |key| self.division.slot_of(self.number, key));
        let mut slots = slots.zip(1..).peekable();
        std::iter::from_fn(move || {
            let (slot, start) = slots.next()?;
            let mut end = start + 1;
            while slots.next_if(|(next, _)| *next == slot).is_some() {
                end += 1;
            }
            Some((slot, start..end))
        })
    }
}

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
    /// It sends the [runs](Scope::runs) of an `MGET`, whose replies then arrive in the order of the
    /// keys.
    Values(OwnedArgs),
    /// It sends one request for each slot, and adds up the replies.
    Split(Vec<Request>),
    /// It executes the commands of a transaction as a pipeline. One with the flag waits for all
    /// before it.
    Separately(Vec<(Plan, bool)>),
    /// It executes a [`NumberedWrite`](super::numbered::NumberedWrite).
    Numbered(OwnedArgs),
    /// It visits every group.
    Gather(Gather, OwnedArgs),
    /// It passes on `WATCH`.
    Watch(Request),
    /// It refuses a `WATCH` with this reply, and makes the transaction fail.
    FailedWatch(Vec<u8>),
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
    pub(super) fn new(scope: Scope<'_>, command: &Command, args: Args<'_>) -> Self {
        if let Some(gather) = scope.gather_of(command, args) {
            return Self::Gather(gather, OwnedArgs::new(args.from(0)));
        }

        let slots = scope.slots_of(command, args);
        let slot = slots.first.unwrap_or(0);
        let refusal = || encode_error(&scope.division.refusal(slots));
        match command.name {
            "scan" => Self::single(scope.slot_of_scan(args), command, args),
            _ if !slots.are_several && scope.leaves_session(command, args) => {
                Self::Numbered(OwnedArgs::new(args.from(0)))
            }
            _ if !slots.are_several => Self::single(slot, command, args),
            "mget" => Self::Values(OwnedArgs::new(args.from(0))),
            _ if scope.allows(command, args, slots) => Self::split(scope, command, args),
            _ if command.has(Trait::Watches) => Self::FailedWatch(refusal()),
            _ if !scope.division.is_sharded() => Self::Reply(refusal()),
            "mset" if !scope.splits_mset => Self::Reply(encode_error(NOT_SPLIT)),
            // The lane refuses it, and counts the error.
            _ => Self::Single(Request::of(command, slot, encode(args.from(0)))),
        }
    }

    /// Plans a request again that has not been executed, after the rules have changed.
    pub(super) fn again(scope: Scope<'_>, request: Request) -> Self {
        if request.preamble > 0 {
            return transaction::plan(scope, request, Slots::default());
        }

        let mut plan = None;
        for_each_request(&request.bytes, |args| {
            plan = Some(Self::new(scope, CommandId::of(args.at(0)).command(), args));
        });
        plan.expect("a request has a command")
    }

    /// Plans the commands between `MULTI` and `EXEC` in `bytes` one by one.
    pub(super) fn separately(scope: Scope<'_>, bytes: &[u8]) -> Self {
        let mut plans = Vec::new();
        for_each_request(bytes, |args| {
            if let Some(command) = transaction::inner_command(args) {
                plans.push((Self::new(scope, command, args), may_notify(command, args)));
            }
        });
        Self::Separately(plans)
    }

    fn single(slot: u16, command: &Command, args: Args<'_>) -> Self {
        let blocking = BlockingRequest::parse(command, args);
        if let Some(BlockingRequest { keys, .. }) = &blocking
            && command.name == "xread"
            && args.from(keys.end).any(|id| id == b"$")
        {
            return Self::Tail { slot, args: OwnedArgs::new(args.from(0)), keys: keys.clone() };
        }

        let is_wait = Gather::of(command) == Some(Gather::Wait);
        let is_blocking = blocking.is_some() || is_wait;
        let deadline = is_wait.then(|| deadline_of_wait(args)).flatten();
        let request =
            Request { is_blocking, deadline, ..Request::of(command, slot, encode(args.from(0))) };
        if command.has(Trait::Watches) { Self::Watch(request) } else { Self::Single(request) }
    }

    /// Splits a command that has only keys, or keys with their values.
    fn split(scope: Scope<'_>, command: &Command, args: Args<'_>) -> Self {
        let width = if command.name == "mset" { 2 } else { 1 };
        let mut by_slot: BTreeMap<u16, Vec<usize>> = BTreeMap::new();
        for at in command.key_positions(args) {
            by_slot.entry(scope.division.slot_of(scope.number, args.at(at))).or_default().push(at);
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
}

#[cfg(test)]
mod tests {
    use strandline_redis::encoding::slot::slot_of;

    use super::*;

    #[test]
    fn the_runs_of_an_mget_keep_the_order_of_its_keys() {
        let args = OwnedArgs::new("mget a {a}2 b a".split(' ').map(str::as_bytes));
        let [a, b] = [b"a", b"b"].map(|key| slot_of(key));
        let scope = Scope { division: &Division::Cluster, number: 0, splits_mset: false };
        assert_eq!(Vec::from_iter(scope.runs(args.args())), [(a, 1..3), (b, 3..4), (a, 4..5)]);
    }
}
