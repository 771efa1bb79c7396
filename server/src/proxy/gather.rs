//! Commands without keys, which concern every group of a database.
//!
//! Asking each leader once could miss a slot that moves in between, or count it twice. The proxy
//! therefore wraps the command in `INSLOT`, which directs it to one group and reports the slots that
//! the group had. It continues until the reported slots cover the whole database.

use std::collections::VecDeque;
use std::time::Duration;

use strandline_client::split_array;
use strandline_node::platform::clock::{Instant, Randomness};
use strandline_redis::commands::{Command, functions, table};
use strandline_redis::encoding::key::{CURSOR_MAX, slot_of_cursor};
use strandline_redis::resp::Args;
use strandline_replication::cluster::{Database, SlotSet};

use super::forward::{Cluster, Forwarder, NO_MEMORY};
use super::merge::{Merger, Shape};
use super::request::{Request, deadline_of_wait};
use super::resp::{
    OK, array, bulk, changed_library, combine_function_replies, confirm_libraries, encode,
    encode_error, integer, scan_page, sum,
};
use crate::peers::{Retry, call, requests, while_up};

/// The number of times that moving slots may force a command to start again.
const RESTARTS_MAX: usize = 100;

/// The most groups that a command other than `WAIT` visits at a time.
const VISITS_MAX: usize = 16;

const UNSETTLED: &str = "TRYAGAIN slots kept moving while the command visited the shards";

const LIBRARIES_LATE: &str = "UNKNOWN a group of spread keys has not confirmed the libraries; it \
                              will get them when it can";

requests! {
    /// Gives the libraries of this home to the other groups, and asks whether all have them.
    pub(crate) struct ShareLibraries { pub(crate) home: u64 } -> bool;
}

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
    /// `RANDOMKEY` chooses among the groups' keys, by the sizes of the groups.
    RandomKey,
    /// `FLUSHDB` and `FLUSHALL`
    Flush,
    /// `FUNCTION` changes the libraries of every group, and reads those of one.
    Functions,
    /// `WAIT` and `WAITAOF` return the lowest counts. All groups wait at the same time.
    Wait,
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
            _ => return None,
        })
    }

    pub(super) async fn run(
        self,
        forwarder: &mut Forwarder,
        cluster: &Cluster,
        args: Args<'_>,
    ) -> Vec<u8> {
        let is_write = self == Self::Flush || self == Self::Functions && functions::is_change(args);
        let is_wait = self == Self::Wait;
        let deadline = is_wait.then(|| deadline_of_wait(args)).flatten();
        let mut visitor = Visitor {
            forwarder,
            cluster,
            args,
            is_read: !is_write,
            is_wait,
            deadline,
            compared: None,
        };
        let result = match self {
            Self::Scan => visitor.scan().await,
            Self::Functions if is_write => visitor.change_functions().await,
            Self::Functions => visitor.visit(0).await.map(|(reply, _)| reply),
            _ => visitor.visit_all().await.map(|replies| self.combine(&replies)),
        };
        result.unwrap_or_else(|error| error)
    }

    fn combine(self, replies: &[Vec<u8>]) -> Vec<u8> {
        match self {
            Self::Size => sum(replies),
            Self::Keys => {
                array(replies.iter().flat_map(|reply| split_array(reply).unwrap_or_default()))
            }
            Self::RandomKey => choose_key(replies, Randomness::new().draw()),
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
    cluster: &'a Cluster,
    args: Args<'a>,
    is_read: bool,
    /// Whether the command is `WAIT` or `WAITAOF`, and the end of its timeout.
    is_wait: bool,
    deadline: Option<Instant>,
    /// The library whose digest the groups are asked for, instead of executing the command.
    compared: Option<Vec<u8>>,
}

impl Visitor<'_> {
    /// Executes the command on the group of `slot`. Returns its reply and the slots that it covered.
    async fn visit(&mut self, slot: u16) -> Result<(Vec<u8>, SlotSet)> {
        self.visit_together(&[slot]).await.pop().expect("each visit has a result")
    }

    /// Like [`visit`](Self::visit), for the groups of several slots at once.
    async fn visit_together(&mut self, slots: &[u16]) -> Vec<Result<(Vec<u8>, SlotSet)>> {
        let mut merger = Merger::new(&self.cluster.core.client_memory, None);
        let mut requests = Vec::new();
        for slot in slots {
            merger.expect(Shape::Whole);
            requests.push(self.request(*slot));
        }

        self.forwarder.execute(self.cluster, None, requests, &mut merger).await;
        let replies = slots.iter().zip(merger.into_rest());
        replies.map(|(slot, reply)| self.accept(*slot, reply.into_whole())).collect()
    }

    fn request(&self, slot: u16) -> Request {
        let args = self.args;
        let number = slot.to_string();
        let wrapper = [b"inslot", number.as_bytes()];
        let bytes = match &self.compared {
            Some(name) => encode([wrapper[0], b"digest", wrapper[1], args.at(0), args.at(1), name]),
            None => encode(wrapper.into_iter().chain(args.from(0))),
        };

        let Self { is_read, is_wait: is_blocking, deadline, .. } = *self;
        let mut request = Request { is_read, is_blocking, deadline, ..Request::write(slot, bytes) };
        // A slot that has moved is visited after a part of the timeout has passed.
        if deadline.is_some() {
            request.resume(Duration::ZERO);
        }
        request
    }

    /// Decodes the reply of the group of `slot`.
    fn accept(&self, slot: u16, reply: Vec<u8>) -> Result<(Vec<u8>, SlotSet)> {
        let is_read = self.is_read;
        let visited = split_array(&reply).and_then(|parts| {
            // A write has had its effect even if the slot has left meanwhile.
            let slots =
                reported_slots(parts.first()?).filter(|slots| slots.contains(slot) || !is_read)?;
            Some((parts.get(1)?.to_vec(), slots))
        });
        visited.ok_or(reply)
    }

    /// Returns the slots that `WAIT` leaves out. This client cannot have written to a slot that the
    /// proxy knows as unassigned. Another client can, so other commands need all slots.
    fn skipped_slots(&self) -> SlotSet {
        let routing = self.cluster.core.routing();
        let database = routing.database(&self.cluster.caller.database);
        let database = database.filter(|_| self.is_wait);
        let assigned =
            database.map(|database| database.slots.assigned()).filter(|slots| !slots.is_empty());
        assigned.map(|slots| slots.complement()).unwrap_or_default()
    }

    /// Returns the lowest of the `open` slots in each group, for up to `count` groups.
    fn next_slots(&self, mut open: SlotSet, count: usize) -> Vec<u16> {
        let routing = self.cluster.core.routing();
        let owners = routing.database(&self.cluster.caller.database).map(|one| &one.slots);

        let mut slots = Vec::new();
        while slots.len() < count {
            let Some(slot) = open.iter().next() else { break };
            slots.push(slot);

            let owned = owners.and_then(|owners| Some(owners.slots_of(owners.owner(slot)?)));
            let Some(owned) = owned else { break };
            open = open.intersection(&owned.complement());
        }
        slots
    }

    /// Returns the replies of groups that together covered each slot exactly once.
    async fn visit_all(&mut self) -> Result<Vec<Vec<u8>>> {
        let mut visited = VecDeque::new();
        let mut replies = Vec::new();
        let mut covered = SlotSet::default();
        let mut restarts = 0;
        let skipped = self.skipped_slots();
        let share = self.cluster.core.client_memory.share_for_gathering();

        loop {
            let open = covered.union(&skipped).complement();
            // A write with an unknown outcome may still run, so each of its results counts.
            if open.is_empty() && (self.is_read || visited.is_empty()) {
                return Ok(replies);
            }
            if visited.is_empty() {
                // A write that the first group refuses has had no effect. And after a restart, the
                // map may be too old to tell the groups apart.
                let is_alone = restarts > 0 || !self.is_read && covered.is_empty();
                let count_max = if self.is_wait { usize::MAX } else { VISITS_MAX };
                let slots = self.next_slots(open, if is_alone { 1 } else { count_max });
                visited = self.visit_together(&slots).await.into();
            }

            let result = visited.pop_front().expect("an open slot has been visited");
            let (reply, slots) = result.map_err(|refusal| {
                let is_partial = !self.is_read && !covered.is_empty();
                let name = table::own_name(self.args.at(0));
                let change = if name == "function" { "changed" } else { "flushed" };
                let partial = || encode_error(&format!("UNKNOWN only some shards were {change}"));
                if is_partial { partial() } else { refusal }
            })?;
            // A slot that is visited twice would change a sum or a list, but not the lowest count.
            if self.is_read && !self.is_wait && !slots.is_disjoint(&covered) {
                replies = Vec::new();
                covered = SlotSet::default();
                restarts += 1;
            }
            if restarts > RESTARTS_MAX {
                return Err(encode_error(UNSETTLED));
            }
            replies.push(reply);
            covered = covered.union(&slots);

            // The replies are copied once more when they are combined.
            share.set(2 * replies.iter().map(Vec::len).sum::<usize>(), 0);
            if self.is_read && share.must_stop_growing() {
                return Err(encode_error(NO_MEMORY));
            }
        }
    }

    /// Changes the libraries of every group, and checks that the groups agree afterwards.
    async fn change_functions(&mut self) -> Result<Vec<u8>> {
        if !self.cluster.core.is_sharded(&self.cluster.caller.database) {
            return self.change_functions_at_home().await;
        }

        let replies = self.visit_all().await?;
        let has_several = replies.len() > 1;
        let reply = combine_function_replies(replies);
        let Some(library) = changed_library(self.args, &reply).filter(|_| has_several) else {
            return Ok(reply);
        };

        self.compared = Some(library.to_vec());
        self.is_read = true;
        Ok(confirm_libraries(reply, self.visit_all().await.ok()))
    }

    /// Changes the libraries of the home, and waits until the groups of spread keys have them.
    async fn change_functions_at_home(&mut self) -> Result<Vec<u8>> {
        let (reply, _) = self.visit(0).await?;

        // A client that is told that its library exists already will call it too.
        let is_shared = self.share_libraries().await;
        Ok(if is_shared || reply.starts_with(b"-") { reply } else { encode_error(LIBRARIES_LATE) })
    }

    /// Returns whether all groups have confirmed the libraries that the home has now.
    async fn share_libraries(&self) -> bool {
        let Cluster { core, caller, .. } = self.cluster;
        let retry = Retry::within(core.job_timeout());
        while !retry.is_over() {
            let routing = core.routing();
            let home = routing.database(&caller.database).and_then(Database::home);
            if let Some((node, home)) = core.node().zip(home)
                && let Some(leader) = routing.leader(home)
            {
                let request = ShareLibraries { home: home.0 };
                let asking = async { call(node, leader, &request).await.ok() };
                if let Some(is_shared) = while_up(node, leader, Duration::ZERO, asking).await {
                    return is_shared;
                }
            }
            retry.pause().await;
        }
        false
    }

    /// Returns one page of `SCAN`, cut off where the group's range of slots ends.
    async fn scan(&mut self) -> Result<Vec<u8>> {
        // The node reports an invalid cursor.
        let cursor = number(self.args.at(1)).filter(|cursor| *cursor <= CURSOR_MAX).unwrap_or(0);
        let slot = slot_of_cursor(cursor);
        let (reply, slots) = self.visit(slot).await?;
        let last =
            slots.ranges().find(|range| range.contains(&slot)).map_or(slot, |range| *range.end());
        Ok(scan_page(&reply, last + 1).unwrap_or(reply))
    }
}

/// Returns the key of one group, with a chance in proportion to its number of keys. Each reply has
/// that number and the key, which is null if the group has none.
fn choose_key(replies: &[Vec<u8>], random: u64) -> Vec<u8> {
    let weigh = |reply| match split_array(reply).as_deref() {
        Some(&[count, key]) if bulk(key).is_some() => {
            (integer(count).map_or(1, i64::unsigned_abs).max(1), key)
        }
        Some(&[_, null]) => (0, null),
        _ => (0, reply),
    };
    let keys: Vec<_> = replies.iter().map(Vec::as_slice).map(weigh).collect();

    let mut at = random % keys.iter().map(|(count, _)| count).sum::<u64>().max(1);
    for (count, key) in &keys {
        let Some(rest) = at.checked_sub(*count) else { return key.to_vec() };
        at = rest;
    }
    keys[0].1.to_vec()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn randomkey_weighs_the_groups_by_their_keys() {
        let replies = ["*2\r\n:0\r\n_\r\n", "*2\r\n:1\r\n$1\r\na\r\n", "*2\r\n:3\r\n$1\r\nb\r\n"];
        let replies = replies.map(Vec::from);
        let chosen: Vec<u8> = (0..8).map(|random| choose_key(&replies, random)[4]).collect();
        assert_eq!(chosen, b"abbbabbb");
        assert_eq!(choose_key(&replies[..1], 7), b"_\r\n");
    }
}
