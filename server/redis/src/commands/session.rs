//! The table rows of transactions and pub/sub, and the commands that touch no key but can be part
//! of a transaction or script.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::clients::{Broker, OwnedArgs, Topic, check_channel};
use crate::commands::collections::blocking;
use crate::commands::object::{help, subcommand_arity, unknown_subcommand};
use crate::commands::prelude::*;
use crate::commands::table::row::Flags;
use crate::encoding::slot::slot_of;
use crate::state::budget::{Budget, ROW_WORK};

const CONTROL: Flags = &["noscript", "loading", "stale", "fast", "allow_busy"];
const EXEC: Flags = &["noscript", "loading", "stale", "skip_slowlog"];
const SUBSCRIBE: Flags = &["pubsub", "noscript", "loading", "stale"];
const PUBLISH: Flags = &["pubsub", "loading", "stale", "fast"];
const INSPECT: Flags = &["pubsub", "loading", "stale"];
const MONITOR: Flags = &["admin", "noscript", "loading", "stale"];

pub(crate) const COMMANDS: &[Command] = commands! {
    "multi" 1 CONTROL NO_KEYS "transactions" Server, Immediate, NotQueued;
    "exec" 1 EXEC NO_KEYS "transactions" Server, Commits, NotQueued;
    "discard" 1 CONTROL NO_KEYS "transactions" Server, Immediate, NotQueued;
    "watch" -2 CONTROL ALL "transactions" Server, Watches, NotQueued;
    "unwatch" 1 CONTROL NO_KEYS "transactions" Server, Immediate;
    "subscribe" -2 SUBSCRIBE NO_KEYS "pubsub" Server, Subscribes;
    "psubscribe" -2 SUBSCRIBE NO_KEYS "pubsub" Server, Subscribes;
    "ssubscribe" -2 SUBSCRIBE NO_KEYS "pubsub" Server, Subscribes, ShardChannels;
    "unsubscribe" -1 SUBSCRIBE NO_KEYS "pubsub" Server, Unsubscribes;
    "punsubscribe" -1 SUBSCRIBE NO_KEYS "pubsub" Server, Unsubscribes;
    "sunsubscribe" -1 SUBSCRIBE NO_KEYS "pubsub" Server, Unsubscribes;
    "pubsub" -2 INSPECT NO_KEYS "pubsub" Server;
    "publish" 3 PUBLISH NO_KEYS "pubsub" checked(|args| check_channel(args.at(1)),
        with!(publish, Topic::Channel)), Publishes;
    "spublish" 3 PUBLISH NO_KEYS "pubsub" checked(|args| check_channel(args.at(1)),
        with!(publish, Topic::Shard)), Publishes, ShardChannels;
    "monitor" 1 MONITOR NO_KEYS "server" Server, NoMulti;
};

/// `PUBLISH channel message` and `SPUBLISH`. For a client of Redis Cluster, the reply counts only
/// the subscribers of the leader.
fn publish(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>, topic: Topic) -> Result {
    if topic == Topic::Shard && apply.is_sharded() {
        apply.admit(0, args.at(1))?;
    }
    if apply.window.is_some_and(|window| !window.has_room_for(args.at(2).len())) {
        return refuse(CommandError::Congested);
    }

    // This also limits the work of delivering the messages of one request.
    let charge = |more| apply.count_comparisons(more);
    let count = |broker: &Broker| {
        broker.count_receivers(topic, args.at(1), apply.covers_all_nodes(), charge)
    };
    let receivers = apply.broker.map_or(Ok(0), count)?;

    reply.count(receivers);
    apply.publish(topic, args.at(1), args.at(2));
    Ok(())
}

/// `PUBSUB subcommand ...`, which describes the subscribers of `broker`, and with
/// `covers_all_nodes` also those that the other nodes have reported to it.
///
/// # Errors
///
/// If the subcommand or the number of its arguments is invalid, or `budget` is used up.
pub fn describe_subscribers(
    broker: &Broker,
    covers_all_nodes: bool,
    budget: &Budget,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let subcommand = args.at(1).to_ascii_lowercase();
    let topic = if subcommand.starts_with(b"shard") { Topic::Shard } else { Topic::Channel };
    let remote = covers_all_nodes.then_some(broker);
    let names = |topic| -> Result<BTreeSet<Vec<u8>>> {
        let count = broker.name_count(topic) + broker.remote_name_count(topic);
        budget.count_work(count * ROW_WORK)?;

        let remote = remote.into_iter().flat_map(|broker| broker.remote_names(topic));
        Ok(broker.names(topic).into_iter().chain(remote).collect())
    };

    match (&subcommand[..], args.len()) {
        (b"channels" | b"shardchannels", 2 | 3) => {
            let glob = args.get(2).unwrap_or(b"*");
            let mut matching = Vec::new();
            for name in names(topic)? {
                matching.extend(budget.matches(glob, &name, false)?.then_some(name));
            }
            reply.bulks(&matching);
        }
        (b"numsub" | b"shardnumsub", len) => {
            reply.array(2 * (len - 2));
            for name in args.from(2) {
                reply.bulk(name);
                let remote = remote.map_or(0, |broker| broker.remote_subscribers(topic, name));
                reply.count(broker.subscribers(topic, name) + remote);
            }
        }
        (b"numpat", 2) => reply.count(names(Topic::Pattern)?.len()),
        (b"help", 2) => help(reply, HELP),
        (b"channels" | b"shardchannels" | b"numpat" | b"help", _) => {
            return refuse(subcommand_arity(args));
        }
        _ => return refuse(unknown_subcommand(args)),
    }
    Ok(())
}

const HELP: &[&str] = &[
    "PUBSUB <subcommand> [<arg> ...]. Subcommands are:",
    "CHANNELS [<pattern>]",
    "    List the channels that have a subscriber.",
    "NUMPAT",
    "    Count the patterns that have a subscriber.",
    "NUMSUB [<channel> ...]",
    "    Count the subscribers of each channel, without patterns.",
    "SHARDCHANNELS [<pattern>]",
    "    List the shard channels that have a subscriber.",
    "SHARDNUMSUB [<channel> ...]",
    "    Count the subscribers of each shard channel.",
    "HELP",
    "    Print this help.",
];

/// Executes a server command in the executor. Only those that need no connection can be.
pub(crate) fn execute_in_entry(
    apply: &mut Apply<'_>,
    command: &Command,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    match (command.name, args.len()) {
        ("ping", 1) => reply.simple("PONG"),
        ("ping" | "echo", 2) => reply.bulk(args.at(1)),
        ("ping", _) => return refuse(Arity("ping".into())),
        ("select", _) => {
            let number = numbers::database(args.at(1))?;
            apply.check_database(number)?;
            apply.database = number;
            reply.ok();
        }
        ("pubsub", _) => {
            let covers_all_nodes = apply.covers_all_nodes();
            let unused = Broker::default();
            let broker = apply.broker.unwrap_or(&unused);
            describe_subscribers(broker, covers_all_nodes, apply.budget(), args, reply)?
        }
        ("time", _) => {
            let time = [apply.time_ms / 1000, apply.time_ms % 1000 * 1000];
            reply.bulks(time.map(|part| part.to_string()));
        }
        ("cluster", 3) if args.is(1, "keyslot") => reply.integer(slot_of(args.at(2)).into()),
        // As in Redis, these do not wait. The writes of the script are not even in the log yet.
        ("wait", _) => reply.integer(0),
        ("waitaof", _) => {
            reply.array(2);
            for _ in 0..2 {
                reply.integer(0);
            }
        }
        (name, _) => return refuse(format!("ERR '{name}' cannot be executed as part of a write")),
    }

    Ok(())
}

/// The wait that a blocking command asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockingRequest {
    /// The type of value that it waits for.
    pub kind: Kind,
    /// The positions of the keys that it waits for.
    pub keys: std::ops::Range<usize>,
    /// The position of the consumer group of `XREADGROUP`.
    pub group: Option<usize>,
    /// The timeout, or 0 to wait forever.
    pub timeout_ms: u64,
    timeout_at: usize,
}

impl BlockingRequest {
    /// Returns `None` if the command does not block. That includes invalid arguments, which the
    /// command itself reports.
    pub fn parse(command: &Command, args: Args<'_>) -> Option<Self> {
        let last = args.len() - 1;
        let (keys, timeout_at) = match command.name {
            "blpop" | "brpop" | "bzpopmin" | "bzpopmax" => (1..last, last),
            "blmove" | "brpoplpush" => (1..2, last),
            "blmpop" | "bzmpop" => (3..3 + command.key_positions(args).count(), 1),
            "xread" | "xreadgroup" => return Self::parse_stream_read(args),
            _ => return None,
        };
        let kind = if command.group == "list" { Kind::List } else { Kind::SortedSet };
        let timeout_ms = blocking::timeout_ms(args.at(timeout_at)).ok()?;
        Some(Self { kind, keys, group: None, timeout_ms, timeout_at })
    }

    /// Returns the command `args` for another attempt, after it has `waited`. One whose time is
    /// over still gets a millisecond, in which it looks at its keys.
    pub fn resume(&self, args: Args<'_>, waited: Duration) -> OwnedArgs {
        let left = Duration::from_millis(self.timeout_ms).saturating_sub(waited);
        let left_ms = left.as_micros().div_ceil(1000).max((self.timeout_ms > 0).into());
        let text = match self.kind {
            Kind::Stream => left_ms.to_string(),
            _ => format!("{}.{:03}", left_ms / 1000, left_ms % 1000),
        };

        let word = |at| if at == self.timeout_at { text.as_bytes() } else { args.at(at) };
        OwnedArgs::new((0..args.len()).map(word))
    }

    /// Returns about how many bytes the wait of the command `args` takes in the executor.
    pub fn held_len(&self, args: Args<'_>) -> usize {
        /// The entry of a key in the index of waiters has two tree nodes of its own.
        const KEY_OVERHEAD: usize = 768;
        let overhead = KEY_OVERHEAD + self.group.map_or(0, |at| args.at(at).len());
        let keys = self.keys.clone().map(|at| args.at(at).len() + overhead);
        args.from(0).map(<[u8]>::len).chain(keys).sum()
    }

    /// Parses `[option ...] STREAMS key [key ...] id [id ...]`.
    fn parse_stream_read(args: Args<'_>) -> Option<Self> {
        let mut at = 1;
        let mut timeout = None;
        let mut group = None;
        while !args.is(at, "streams") {
            let next = args.get(at + 1)?;
            if args.is(at, "block") {
                timeout = Some((u64::try_from(parse_integer(next)?).ok()?, at + 1));
            }
            if args.is(at, "group") {
                group = Some(at + 1);
            }
            at += args.choice(at, [("group", 3), ("noack", 1)]).unwrap_or(2);
        }
        let count = Some(args.len() - at - 1).filter(|count| count.is_multiple_of(2))? / 2;
        let keys = at + 1..at + 1 + count;
        let (timeout_ms, timeout_at) = timeout?;
        Some(Self { kind: Kind::Stream, keys, group, timeout_ms, timeout_at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::table;

    #[test]
    fn a_resumed_command_waits_only_for_the_rest_of_its_time() {
        for (line, expected) in [
            ("blpop a b 10", "blpop a b 8.500"),
            ("blpop a 1", "blpop a 0.001"),
            ("blmove a b left left 0", "blmove a b left left 0.000"),
            ("bzmpop 2 1 a min", "bzmpop 0.500 1 a min"),
            ("xread count 1 block 2000 streams a 0", "xread count 1 block 500 streams a 0"),
            ("xread block 0 streams a 0", "xread block 0 streams a 0"),
        ] {
            let words = OwnedArgs::new(line.split(' ').map(str::as_bytes));
            let args = words.args();
            let request = BlockingRequest::parse(table::find(args.at(0)).unwrap(), args).unwrap();

            let resumed = request.resume(args, Duration::from_millis(1500));
            assert!(resumed.args().from(0).eq(expected.split(' ').map(str::as_bytes)), "{line}");
        }
    }
}
