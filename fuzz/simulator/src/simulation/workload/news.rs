//! Checks the delivery of published messages, and that a round with several entries is atomic.
//!
//! One script increments a counter and publishes it, so its message is logged. Another only
//! publishes the counter, so its message travels as a broadcast. Every node has a subscriber:
//!
//! - It receives the logged messages in order, and misses none unless a snapshot covers them.
//! - It receives a broadcast at most once, and no message before its node has the state that the
//!   message describes. The network may lose a broadcast, but none arrives after a later message.
//!
//! A transaction replaces a list that is too long for one entry. No node may show a part of it.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use strandline_engine::Error;
use strandline_redis::commands::{Handler, table};
use strandline_redis::error::{Failure, Result};
use strandline_redis::executor::RoundLimits;
use strandline_redis::executor::machine::Shared;
use strandline_redis::resp::{Protocol, Reply};
use strandline_redis::session::{OwnedArgs, Subscriber, Topic};
use strandline_redis::state::reader::{Reader, Source};
use strandline_replication::ReplicaId;

use crate::simulation::cluster::node::Node;
use crate::simulation::workload::redis;
use crate::simulation::workload::requests::Purpose;
use crate::simulation::{Phase, Simulation};
use crate::world::swarm::FaultClass;
use crate::world::violation::{CheckResult, Checker, Violation};

const DATABASE: u16 = 4;

/// Small rounds, so that the long list needs several entries, and is deleted as a range.
pub(crate) const LIMITS: RoundLimits =
    RoundLimits { round_len: 6000, entry_len: 6000, part_len: 2500, single_deletions: 4 };
const LIST_LEN: usize = 12;
const ELEMENT_LEN: usize = 600;

/// Each message is `@`, the counter, and either 0 if it is logged or else a unique number.
const WRITE: &[u8] = b"redis.call('publish', 'news', '@' .. redis.call('incr', 'n') .. ' 0')";
const READ: &[u8] =
    b"redis.call('publish', 'news', '@' .. (redis.call('get', 'n') or 0) .. ' ' .. ARGV[1])";

/// The subscriber of one process, and what it has received.
#[derive(Debug)]
pub(crate) struct Audience {
    subscriber: Subscriber,
    /// The highest counter in any message.
    newest: u64,
    /// The counter in the last logged message, unless a snapshot may have come since.
    last_logged: Option<u64>,
    restores: u64,
    broadcasts: BTreeSet<u64>,
}

impl Audience {
    pub(crate) fn new(shared: &Shared) -> Self {
        let mut subscriber = Subscriber::new(shared.broker.clone(), 1);
        subscriber.subscribe(Topic::Channel, b"news");
        Self { subscriber, newest: 0, last_logged: None, restores: 0, broadcasts: BTreeSet::new() }
    }

    /// Checks the queued messages. Returns the highest counter in them, or what is wrong.
    fn listen(&mut self, restores: u64) -> Result<Option<u64>, String> {
        let mut bytes = Vec::new();
        self.subscriber.take(&mut Reply::new(&mut bytes, Protocol::Resp2), usize::MAX);
        let is_restored = std::mem::replace(&mut self.restores, restores) != restores;

        let mut highest = None;
        for line in String::from_utf8_lossy(&bytes).lines() {
            let Some((counter, id)) = line.strip_prefix('@').and_then(|it| it.split_once(' '))
            else {
                continue;
            };
            let [counter, id] = [counter, id].map(|word| word.parse::<u64>().expect("a number"));
            let is_expected = if id == 0 {
                let last = self.last_logged.replace(counter);
                counter > self.newest && last.is_none_or(|last| counter == last + 1)
            } else {
                self.broadcasts.insert(id) && counter >= self.newest
            };
            if !is_expected && !is_restored {
                return Err(format!("receives {line} after @{}", self.newest));
            }
            self.newest = self.newest.max(counter);
            highest = highest.max(Some(counter));
        }

        // A replica that is rebuilt can also go back to an older state.
        if is_restored {
            (self.newest, self.last_logged, highest) = (0, None, None);
        }
        Ok(highest)
    }
}

impl Node {
    /// Executes a read on the current state. Returns `None` if other checkers judge this node.
    fn read_news(&self, line: &str) -> Option<Result<Vec<u8>>> {
        let db = self.replica().filter(|_| !self.health.is_corrupt)?.db();
        let (view, database) = (db.view(), self.redis.directory.get(DATABASE.into()));
        let command = OwnedArgs::new(line.split(' ').map(str::as_bytes));
        let handler = table::find(command.args().at(0)).map(|row| row.handler);
        let Some(Handler::Read(handler)) = handler else { unreachable!("it is a read") };

        let (mut bytes, mut scratch) = (Vec::new(), Vec::new());
        let mut reader = Reader::new(Source::View(&view), database, 0, 0, &mut scratch);
        match reader.execute(handler, command.args(), &mut Reply::new(&mut bytes, Protocol::Resp2))
        {
            Err(Failure::Store(error)) if !matches!(error, Error::Malformed { .. }) => None,
            result => Some(result.map(|()| bytes)),
        }
    }
}

impl Simulation {
    /// Sometimes publishes a message or replaces the list, as a proposal of its own.
    pub(crate) fn add_news(&mut self, id: ReplicaId) -> CheckResult {
        let chance = self.swarm.chance(FaultClass::Transactions, 400);
        // Only active expiry reclaims the rows of the lists that were replaced.
        let reclaims = self.swarm.strength(FaultClass::Expiry).is_some();
        let Some(random) = self.streams.get_mut(&FaultClass::Transactions) else { return Ok(()) };
        if self.phase != Phase::Faults || !random.chance(chance) {
            return Ok(());
        }
        let kind = random.below(10);
        self.tokens += 1;

        let token = self.tokens.to_string();
        let requests = match kind {
            0 if reclaims => {
                let element = format!(" {token:0>ELEMENT_LEN$}");
                let lines = ["del list".into(), format!("rpush list{}", element.repeat(LIST_LEN))];
                vec![redis::transaction(DATABASE, 0, &lines)]
            }
            0..5 => vec![redis::encode(DATABASE, &[b"eval", WRITE, b"0"])],
            _ => vec![redis::encode(DATABASE, &[b"eval", READ, b"0", token.as_bytes()])],
        };
        self.propose(id, self.tokens, Purpose::Unwatched, requests)
    }

    /// Checks the messages that a node has delivered.
    pub(crate) fn check_news(&mut self, id: ReplicaId) -> CheckResult {
        let violation = |what| Violation::new(Checker::Messages, format!("replica {id} {what}"));
        let node = self.node(id);
        let restores = node.redis.restores.load(Ordering::Relaxed);
        let Some(audience) = &mut node.audience else { return Ok(()) };
        let Some(highest) = audience.listen(restores).map_err(violation)? else { return Ok(()) };

        let Some(Ok(reply)) = node.read_news("get n") else { return Ok(()) };
        let stored = redis::parse_bulk(&reply).map(String::from_utf8_lossy);
        let stored: u64 = stored.map_or(0, |text| text.parse().expect("a number"));
        if stored < highest {
            return Err(violation(format!("delivers @{highest} while its counter is {stored}")));
        }
        Ok(())
    }

    /// Checks that a node shows the whole list or none of it.
    pub(crate) fn check_long_list(&self, id: ReplicaId) -> CheckResult {
        let reason = match self.nodes[&id].read_news("lindex list -1") {
            Some(Err(error)) => error.to_string(),
            Some(Ok(last)) => match self.nodes[&id].read_news("lindex list 0") {
                Some(Ok(first)) if first != last => "its ends differ".into(),
                _ => return Ok(()),
            },
            None => return Ok(()),
        };
        let reason = format!("replica {id} shows a part of the long list: {reason}");
        Err(Violation::new(Checker::Transactions, reason))
    }
}
