//! Commands without keys, which concern every group of a database.
//!
//! Asking each leader once could miss a slot that moves in between, or count it twice. The proxy
//! therefore wraps the command in `INSLOT`, which directs it to one group and reports the slots that
//! the group had. It continues until the reported slots cover the whole database.

use std::time::Instant;

use strandline_client::split_array;
use strandline_node::clock::Randomness;
use strandline_redis::commands::{Command, functions, table};
use strandline_redis::encoding::key::{CURSOR_MAX, cursor_of_slot, slot_of_cursor};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::resp::{Args, Protocol, Reply, parse_integer};
use strandline_replication::cluster::SlotSet;

use super::OK;
use super::forward::{Cluster, Forwarder, Request};
use super::plan::{encode, error, integer};
use crate::commands::functions::combine;

/// The number of times that moving slots may force a command to start again.
const RESTARTS_MAX: usize = 100;

const UNSETTLED: &str = "TRYAGAIN slots kept moving while the command visited the shards";

/// On failure, the reply for the client.
type Result<T> = std::result::Result<T, Vec<u8>>;

/// The way in which a command visits the groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gather {
    /// `SCAN` continues in the group that has the cursor's slot.
    Scan,
    /// `DBSIZE` adds the counts.
    Size,
    /// `KEYS` joins the lists.
    Keys,
    /// `RANDOMKEY` chooses among the groups' keys.
    RandomKey,
    /// `FLUSHDB` and `FLUSHALL`
    Flush,
    /// `FUNCTION` changes the libraries of every group, and reads those of one.
    Functions,
    /// `WAIT` and `WAITAOF` return the lowest counts. The groups share the timeout.
    Wait,
    /// `SCRIPT` goes to every leader, and returns the lowest numbers.
    Broadcast,
}

impl Gather {
    pub(super) fn of(command: &Command) -> Option<Self> {
        Some(match command.name {
            "scan" => Self::Scan,
            "dbsize" => Self::Size,
            "keys" => Self::Keys,
            "randomkey" => Self::RandomKey,
            "flushdb" | "flushall" => Self::Flush,
            "function" => Self::Functions,
            "wait" | "waitaof" => Self::Wait,
            "script" => Self::Broadcast,
            _ => return None,
        })
    }

    /// Returns false if the command can simply be passed to the database's only group.
    pub(super) fn applies_to(self, cluster: &Cluster<'_>) -> bool {
        self == Self::Broadcast || cluster.is_sharded()
    }

    pub(super) async fn run(
        self,
        forwarder: &mut Forwarder,
        cluster: &Cluster<'_>,
        args: Args<'_>,
    ) -> Vec<u8> {
        let is_write = self == Self::Flush || self == Self::Functions && functions::is_change(args);
        let waits_since = (self == Self::Wait).then(Instant::now);
        let mut visitor = Visitor { forwarder, cluster, args, is_read: !is_write, waits_since };
        let result = match self {
            Self::Scan => visitor.scan().await,
            Self::Functions if is_write => visitor.visit_all().await.map(combine),
            Self::Functions if functions::needs_executor(args) => {
                visitor.visit(0).await.map(|(reply, _)| reply)
            }
            Self::Functions | Self::Broadcast => visitor.broadcast().await,
            _ => visitor.visit_all().await.map(|replies| self.combine(&replies)),
        };
        result.unwrap_or_else(|error| error)
    }

    fn combine(self, replies: &[Vec<u8>]) -> Vec<u8> {
        match self {
            Self::Size => {
                let sum: i64 = replies.iter().filter_map(|reply| integer(reply)).sum();
                format!(":{sum}\r\n").into_bytes()
            }
            Self::Keys => {
                array(replies.iter().flat_map(|reply| split_array(reply).unwrap_or_default()))
            }
            Self::RandomKey => {
                let keys: Vec<_> = replies.iter().filter(|reply| bulk(reply).is_some()).collect();
                let chosen = (Randomness::new().draw() as usize).checked_rem(keys.len());
                chosen.map_or(&replies[0], |at| keys[at]).clone()
            }
            Self::Wait => {
                replies.iter().fold(replies[0].clone(), |left, right| lowest(&left, right))
            }
            _ => OK.to_vec(),
        }
    }
}

/// Executes one command on several groups.
struct Visitor<'a> {
    forwarder: &'a mut Forwarder,
    cluster: &'a Cluster<'a>,
    args: Args<'a>,
    is_read: bool,
    /// The start of a command whose last argument is a timeout in milliseconds.
    waits_since: Option<Instant>,
}

impl Visitor<'_> {
    /// Executes the command on the group of `slot`. Returns its reply and the slots that it covered.
    async fn visit(&mut self, slot: u16) -> Result<(Vec<u8>, SlotSet)> {
        let (number, time_left) = (slot.to_string(), self.time_left_ms().map(|ms| ms.to_string()));
        let unchanged = self.args.from(0).take(self.args.len() - usize::from(time_left.is_some()));
        let words = unchanged.chain(time_left.iter().map(String::as_bytes));
        let bytes = encode([b"inslot", number.as_bytes()].into_iter().chain(words));

        let (is_read, is_blocking) = (self.is_read, self.waits_since.is_some());
        let request = Request { is_read, is_blocking, ..Request::write(slot, bytes) };
        let reply = self.forwarder.execute(self.cluster, &[&request]).await.remove(0);
        let visited = split_array(&reply).and_then(|parts| {
            let slots = reported_slots(parts.first()?).filter(|slots| slots.contains(slot))?;
            Some((parts.get(1)?.to_vec(), slots))
        });
        visited.ok_or(reply)
    }

    /// Returns the rest of the command's timeout, if it has one. It is never 0, which means none.
    fn time_left_ms(&self) -> Option<u128> {
        let elapsed = self.waits_since?.elapsed();
        let timeout = parse_integer(self.args.at(self.args.len() - 1)).filter(|ms| *ms > 0)?;
        Some(u128::from(timeout.unsigned_abs()).saturating_sub(elapsed.as_millis()).max(1))
    }

    /// Returns the replies of groups that together covered each slot exactly once.
    async fn visit_all(&mut self) -> Result<Vec<Vec<u8>>> {
        let (mut replies, mut covered, mut restarts) = (Vec::new(), SlotSet::default(), 0);
        while let Some(slot) = covered.complement().iter().next() {
            let (reply, slots) = self.visit(slot).await.map_err(|refusal| {
                let is_partial = !self.is_read && !covered.is_empty();
                let name = table::own_name(self.args.at(0));
                let change = if name == "function" { "changed" } else { "flushed" };
                let partial = || error(&format!("UNKNOWN only some shards were {change}"));
                if is_partial { partial() } else { refusal }
            })?;
            if self.is_read && !slots.is_disjoint(&covered) {
                (replies, covered, restarts) = (Vec::new(), SlotSet::default(), restarts + 1);
            }
            if restarts > RESTARTS_MAX {
                return Err(error(UNSETTLED));
            }
            replies.push(reply);
            covered = covered.union(&slots);
        }
        Ok(replies)
    }

    /// Returns one page of `SCAN`, cut off where the group's range of slots ends.
    async fn scan(&mut self) -> Result<Vec<u8>> {
        // The node reports an invalid cursor.
        let cursor = number(self.args.at(1)).filter(|cursor| *cursor <= CURSOR_MAX).unwrap_or(0);
        let slot = slot_of_cursor(cursor);
        let (reply, slots) = self.visit(slot).await?;
        let last = slots.ranges().find(|range| range.contains(&slot)).map_or(slot, |it| *it.end());
        let Some([next, keys]) = split_array(&reply).and_then(|it| <[_; 2]>::try_from(it).ok())
        else {
            return Ok(reply);
        };
        let range_end = cursor_of_slot(last + 1);
        let next = bulk(next).and_then(number).filter(|next| (1..range_end).contains(next));
        let next = (next.unwrap_or(range_end) % (CURSOR_MAX + 1)).to_string();
        let keys = split_array(keys).unwrap_or_default().into_iter();
        let keys = array(keys.filter(|key| bulk(key).is_some_and(|key| slot_of(key) <= last)));
        Ok([format!("*2\r\n${}\r\n{next}\r\n", next.len()).into_bytes(), keys].concat())
    }

    async fn broadcast(&mut self) -> Result<Vec<u8>> {
        let routing = self.cluster.routing();
        let mut leaders = routing.leaders(self.cluster.database);
        // The client's writes and scripts go there, if this node has a replica.
        leaders.extend(self.cluster.own_replica(&routing).filter(|own| !leaders.contains(own)));
        // After `NOSCRIPT`, clients load the script and try only once more, perhaps on a new leader.
        if self.args.is(1, "load") {
            leaders.extend(routing.holders(self.cluster.database));
            leaders.sort_unstable();
            leaders.dedup();
        }

        let is_function = table::own_name(self.args.at(0)) == "function";
        let request = Request { is_read: true, ..Request::write(0, encode(self.args.from(0))) };
        let replies = self.forwarder.broadcast(self.cluster, &leaders, &request).await;
        let (errors, replies): (Vec<_>, Vec<_>) =
            replies.into_iter().partition(|it| it.starts_with(b"-"));
        // SCRIPT KILL succeeds on the one node that runs a script, and a node that missed SCRIPT LOAD
        // asks for the script later.
        let needs_all = !self.args.is(1, "kill") && !self.args.is(1, "load");
        if let Some(first) = errors.into_iter().next().filter(|_| needs_all || replies.is_empty()) {
            return Err(first);
        }
        let chosen = match is_function {
            // `FUNCTION STATS` has the longest reply on a node that is running a function.
            true => replies.into_iter().max_by_key(Vec::len),
            false => replies.into_iter().reduce(|left, right| lowest(&left, &right)),
        };
        chosen.ok_or_else(|| error("CLUSTERDOWN no group of the database has a leader"))
    }
}

/// Returns the lower of two integer replies, or of each pair in two arrays, or else the first reply.
fn lowest(left: &[u8], right: &[u8]) -> Vec<u8> {
    if let (Some(left), Some(right)) = (split_array(left), split_array(right)) {
        let pairs: Vec<Vec<u8>> = left.iter().zip(right).map(|(a, b)| lowest(a, b)).collect();
        return array(pairs.iter().map(Vec::as_slice));
    }
    if integer(right) < integer(left) { right.to_vec() } else { left.to_vec() }
}

/// Decodes the slots in the reply of `INSLOT`: the first and the last slot of each range.
fn reported_slots(reply: &[u8]) -> Option<SlotSet> {
    let bound = |part: &&[u8]| u16::try_from(integer(part)?).ok();
    let bounds: Vec<u16> = split_array(reply)?.iter().map(bound).collect::<Option<_>>()?;
    Some(SlotSet::from_ranges(bounds.as_chunks().0.iter().map(|[first, last]| *first..=*last)))
}

fn number(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Returns the content of a bulk string.
pub(super) fn bulk(reply: &[u8]) -> Option<&[u8]> {
    let start = reply.strip_prefix(b"$")?.iter().position(|byte| *byte == b'\n')? + 2;
    reply.get(start..)?.strip_suffix(b"\r\n")
}

/// Encodes an array of encoded elements.
fn array<'a>(elements: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let (elements, mut bytes) = (elements.collect::<Vec<_>>(), Vec::new());
    let mut reply = Reply::new(&mut bytes, Protocol::Resp2);
    reply.array(elements.len());
    elements.into_iter().for_each(|element| reply.raw(element));
    bytes
}
