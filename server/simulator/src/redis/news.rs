//! Checks the delivery of published messages, and that a round with several entries is atomic.
//!
//! One script increments a counter and publishes it, so its message is logged. Another only
//! publishes the counter, so its message travels as a broadcast. Every node has a subscriber:
//!
//! - It receives the logged messages of its group in order, and misses none unless a snapshot
//!   covers them. No two groups log the same value, however the slot of the counter moves.
//! - It receives a broadcast at most once, and no message before its node has the state that the
//!   message describes. The network may lose a broadcast, but none arrives after a later message.
//!
//! A transaction replaces a list that is too long for one entry. No node may show a part of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use easy_ext::ext;
use strandline_engine::GroupId;
use strandline_redis::clients::{Subscriber, Topic};
use strandline_redis::executor::RoundLimits;
use strandline_redis::executor::machine::Shared;
use strandline_redis::resp::{Protocol, Reply};
use strandline_simulation::driver::{Address, World};
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::violation::{CheckResult, Checker, Violation, ensure};

use super::commands::{Space, parse_number};
use super::{Purpose, RedisProposals, Serving};

fn space<S: Serving>() -> Space {
    Space::of::<S>(4, "{2}")
}

/// Small rounds, so that the long list needs several entries, and is deleted as a range.
pub(crate) const LIMITS: RoundLimits = RoundLimits {
    round_len: 6000,
    entry_len: 6000,
    part_len: 2500,
    single_deletions: 4,
    receipt_lifetime_ms: 500,
};
const LIST_LEN: usize = 12;
const ELEMENT_LEN: usize = 600;

/// Each message is `@`, the counter, and either 0 if it is logged or else a unique number.
const WRITE: &str = "redis.call('publish', 'news', '@' .. redis.call('incr', '~n') .. ' 0')";
const READ: &str =
    "redis.call('publish', 'news', '@' .. (redis.call('get', '~n') or 0) .. ' ' .. ARGV[1])";

/// A subscription to one channel, whose messages are numbers after an `@`.
pub(crate) struct Subscription(Subscriber);

impl Subscription {
    pub(crate) fn new(redis: &Shared, client: u64, channel: &[u8]) -> Self {
        let mut subscriber = Subscriber::new(redis.broker.clone(), client);
        subscriber.subscribe(Topic::Channel, channel);
        Self(subscriber)
    }

    /// Takes the queued messages, and returns the numbers in each.
    pub(crate) fn take(&mut self) -> Vec<Vec<u64>> {
        let mut bytes = Vec::new();
        self.0.take(&mut Reply::new(&mut bytes, Protocol::Resp2), usize::MAX);
        let numbers =
            |text: &str| text.split(' ').map(|word| word.parse().expect("a number")).collect();
        let text = String::from_utf8_lossy(&bytes);
        text.lines().filter_map(|line| line.strip_prefix('@')).map(numbers).collect()
    }
}

/// The subscriber of one process, and what it has received.
pub(super) struct Audience {
    subscription: Subscription,
    /// The highest counter in any message.
    newest: u64,
    /// The counter in the last logged message, unless a snapshot may have come since.
    last_logged: Option<u64>,
    restores: u64,
    broadcasts: BTreeSet<u64>,
}

impl Audience {
    pub(super) fn new(redis: &Shared) -> Self {
        let subscription = Subscription::new(redis, 1, b"news");
        Self {
            subscription,
            newest: 0,
            last_logged: None,
            restores: 0,
            broadcasts: BTreeSet::new(),
        }
    }

    /// Checks the queued messages. Returns the highest counter in them.
    fn listen(
        &mut self,
        replica: impl Address,
        restores: u64,
        publishers: &mut BTreeMap<u64, GroupId>,
    ) -> CheckResult<Option<u64>> {
        let is_restored = std::mem::replace(&mut self.restores, restores) != restores;
        let group = replica.group();

        let mut highest = None;
        for message in self.subscription.take() {
            let [counter, id] = message[..] else { unreachable!("a message has two numbers") };
            let newest = self.newest;
            let is_expected = if id == 0 {
                let first = *publishers.entry(counter).or_insert(group);
                ensure!(first == group, Messages, "groups {first} and {group} log @{counter}");

                let is_foreign = |value| publishers.get(&value).is_some_and(|by| *by != group);
                let last = self.last_logged.replace(counter);
                counter > newest && last.is_none_or(|last| (last + 1..counter).all(is_foreign))
            } else {
                self.broadcasts.insert(id) && counter >= newest
            };
            let is_allowed = is_expected || is_restored;
            ensure!(is_allowed, Messages, "{replica} receives @{counter} {id} after @{newest}");
            self.newest = newest.max(counter);
            highest = highest.max(Some(counter));
        }

        // A replica that is rebuilt can also go back to an older state.
        if is_restored {
            self.newest = 0;
            self.last_logged = None;
            return Ok(None);
        }
        Ok(highest)
    }
}

#[ext(NewsWorkload)]
pub(crate) impl<S: Serving> World<S> {
    /// Sometimes publishes a message or replaces the list, as a proposal of its own.
    fn add_news(&mut self, id: S::Address) -> CheckResult {
        if !self.nodes[&id].is_up() || !self.is_workload_due(400) {
            return Ok(());
        }

        let token = self.next_serial();
        let request = match self.stream(FaultClass::Transactions).below(10) {
            // Only active expiry reclaims the rows of the lists that were replaced.
            0 if self.swarm.has(FaultClass::Expiry) => {
                let elements = format!(" {token:0>ELEMENT_LEN$}").repeat(LIST_LEN);
                space::<S>().transaction(0, &["del ~list".into(), format!("rpush ~list{elements}")])
            }
            0..5 => space::<S>().eval(WRITE, &[]),
            _ => space::<S>().eval(READ, &[&token.to_string()]),
        };
        self.propose(id, token, Purpose::Unwatched, vec![request])
    }

    /// Checks the messages that a running node has delivered.
    fn check_news(&mut self, id: S::Address) -> CheckResult {
        let process = self.nodes.get_mut(&id).and_then(|node| node.process.as_mut());
        let server = &mut process.expect("the replica runs").program;
        let restores = server.redis.restores.load(Ordering::Relaxed);
        self.stats.snapshots += restores - server.audience.restores;
        let publishers = &mut self.state.workloads().publishers;
        let Some(highest) = server.audience.listen(id, restores, publishers)? else {
            return Ok(());
        };

        let Some(Ok(reply)) = self.peek(id, space::<S>(), "get ~n") else { return Ok(()) };
        self.stats.news += 1;
        let stored = parse_number(&reply).unsigned_abs();
        ensure!(stored >= highest, Messages, "{id} delivers @{highest} while it has {stored}");
        Ok(())
    }

    /// Checks that a node shows the whole list or none of it.
    fn check_long_list(&self, id: S::Address) -> CheckResult {
        let reason = match self.peek(id, space::<S>(), "lindex ~list -1") {
            Some(Err(error)) => error.to_string(),
            Some(Ok(last)) => match self.peek(id, space::<S>(), "lindex ~list 0") {
                Some(Ok(first)) if first != last => "its ends differ".into(),
                _ => return Ok(()),
            },
            None => return Ok(()),
        };
        let reason = format!("replica {id} shows a part of the long list: {reason}");
        Err(Violation::new(Checker::Transactions, reason))
    }
}
