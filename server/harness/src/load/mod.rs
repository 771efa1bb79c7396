//! The clients that use the cluster while it is attacked.
//!
//! Each client has one role and one operation in flight. It pauses between operations, so that the
//! load does not saturate the machine and cause elections of its own.

mod client;
mod commands;
mod records;
mod wire;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use strandline_cli_common::error::Result;
use strandline_cli_common::interrupt;
use strandline_disk::simulated::Random;
use strandline_disk::sync::lock;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::thread;

use super::history::{Action, History, Outcome, Record, Step, Value};
use super::keys::TAGS;
use super::nodes::Balancer;
use client::Client;
pub(super) use commands::tag_of;
pub(super) use records::{RECORD_LEN, TIME_TO_LIVE};
pub use wire::{Servers, Wire};

/// The number of clients that use a session.
const SESSIONS: u32 = 3;
/// How far an account may go below zero.
pub(super) const OVERDRAFT_MAX: i64 = 100;
/// The time after which a lock expires.
pub(super) const LEASE: Duration = Duration::from_secs(1);
const ACCOUNTS: usize = 5;
/// The number of banks, of queues and of locks.
const INSTANCES: u32 = 2;

/// The lists of a hash tag that are in use at one time. Few lists cause many conflicts.
const ACTIVE_LISTS: u32 = 3;
/// After this many appends, a new list replaces the oldest, so that reads stay short.
const APPENDS_PER_LIST: u32 = 16;
const STEPS_MAX: usize = 4;
const LISTS_PER_FINAL_READ: usize = 64;
/// Reads choose among this many of the newest expiring keys, about half of which have expired.
const RECENT_EXPIRING_KEYS: u32 = 400;

/// The readers and one in this many other clients bypass the load balancer, because a node that is
/// not ready must not give wrong answers either.
const DIRECT_SHARE: usize = 4;

/// The number of clients that write the first data and read the last.
const BULK_CLIENTS: usize = 8;
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const PAUSED_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Longer than the default `write-timeout-ms`, so that the server normally answers first.
const TIMEOUT: Duration = Duration::from_secs(3);
const READER_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// Runs transactions on lists.
    Writer,
    /// Reads lists from one node after another, and does not wait for a slow one. A paused leader
    /// therefore wakes up to reads that began after its successor's writes.
    Reader,
    Teller,
    Producer,
    Consumer,
    /// Pushes jobs for the workers.
    Dispatcher,
    /// Pops jobs, so that a reply that does not arrive loses one.
    Worker,
    LockUser,
    /// Replaces and reads the records that do not expire.
    Updater,
    /// Writes and reads expiring keys.
    Cacher,
    /// Increments this counter in a session, and repeats each request until it is acknowledged.
    SessionUser(u32),
}

/// The role of each client.
const ROLES: [Role; 19] = {
    use Role::{Consumer, Dispatcher, LockUser, Producer, Reader, Teller, Worker, Writer};
    [
        Writer, Writer, Writer, Writer, Writer, Writer, Reader, Reader, Teller, Teller, Producer,
        Consumer, Consumer, Dispatcher, Worker, Worker, Worker, LockUser, LockUser,
    ]
};

/// The additional clients if there are records.
const RECORD_ROLES: [Role; 6] = {
    use Role::{Cacher, Updater};
    [Updater, Updater, Cacher, Cacher, Cacher, Cacher]
};

/// The state that the clients share.
pub(super) struct Load<'a> {
    history: &'a History,
    servers: &'a dyn Servers,
    pause_max_ms: u64,
    /// The number of records that do not expire.
    records: u32,
    expiring_keys: AtomicU32,
    last_value: AtomicU32,
    /// The number of appends so far to the lists of each hash tag.
    appends: [AtomicU32; TAGS as usize],
    /// The next request of each session.
    sessions: Vec<Mutex<Action>>,
    is_stopped: AtomicBool,
}

impl<'a> Load<'a> {
    pub(super) fn new(
        history: &'a History,
        servers: &'a dyn Servers,
        pause_max_ms: u64,
        records: u32,
        is_sharded: bool,
    ) -> Self {
        // A session serves only one group, so it could not follow a slot that moves.
        let open = |counter| Action::Count { counter, session: 0, request: 0, count: 0 };
        let sessions = (0..SESSIONS).filter(|_| !is_sharded).map(open).map(Mutex::new).collect();

        let (expiring_keys, last_value, appends, is_stopped) = Default::default();
        Load {
            history,
            servers,
            pause_max_ms,
            records,
            expiring_keys,
            last_value,
            appends,
            sessions,
            is_stopped,
        }
    }

    /// Returns the role of each client.
    pub(super) fn roles(&self) -> impl Iterator<Item = Role> {
        let sessions = (0..).take(self.sessions.len()).map(Role::SessionUser);
        ROLES
            .into_iter()
            .chain(RECORD_ROLES.into_iter().filter(|_| self.records > 0))
            .chain(sessions)
    }

    /// Writes every record. Returns false if a write keeps failing for `patience`.
    pub(super) fn fill(&self, patience: Duration, random: Random) -> Result<bool> {
        let store = |record| Action::Store { record, version: self.next_value() };
        let actions: Vec<_> = (0..self.records).map(records::lasting).map(store).collect();
        self.perform_all(&actions, patience, random)
    }

    /// Runs the client with this number until [`stop`](Self::stop).
    pub(super) fn run(
        &self,
        number: usize,
        role: Role,
        balancer: Option<&Balancer<'_>>,
        mut random: Random,
    ) {
        let is_direct = role == Role::Reader || number.is_multiple_of(DIRECT_SHARE);
        let balancer = balancer.filter(|_| !is_direct);
        let timeout = if role == Role::Reader { READER_TIMEOUT } else { TIMEOUT };
        let mut client = Client::new(self.servers, balancer, self.history, timeout, random.split());

        while !self.is_stopped.load(Ordering::Relaxed) {
            if self.history.is_paused() {
                thread::sleep(PAUSED_POLL_INTERVAL);
                continue;
            }

            if role == Role::Reader || random.chance(20) {
                client.forget_routes();
            }
            let action = self.next_action(role, &mut random);
            let result = self.perform(&mut client, role, action, random.chance(400));
            thread::sleep(Duration::from_millis(random.below(self.pause_max_ms)));

            // A few leases are left to expire.
            if let Some(Action::Acquire { lock, owner, .. }) = result
                && random.chance(970)
            {
                self.perform(&mut client, role, Action::Release { lock, owner }, true);
            }
        }
    }

    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    /// Reads everything that was written. Returns false if a read keeps failing for `patience`.
    pub(super) fn read_everything(&self, patience: Duration, random: Random) -> Result<bool> {
        let mut actions = Vec::new();
        for tag in 0..TAGS {
            let keys = (0..self.oldest_list(tag) + ACTIVE_LISTS).map(|list| list * TAGS + tag);
            let reads: Vec<_> = keys.map(|key| Step::Read { key, values: Vec::new() }).collect();
            let chunks = reads.chunks(LISTS_PER_FINAL_READ);
            actions.extend(chunks.map(|steps| Action::Lists { steps: steps.to_vec() }));
        }
        for number in 0..INSTANCES {
            actions.push(Action::Audit { bank: number, balances: vec![], journal: Some(vec![]) });
        }
        for queue in 0..=self.worker_queue() {
            actions.push(Action::Inspect { queue, taken: vec![], waiting: vec![] });
        }

        // One more request shows the effect of a session's last one.
        actions.extend(self.sessions.iter().map(|next| lock(next).clone()));

        let expiring = (0..self.expiring_keys.load(Ordering::Relaxed)).map(Record::Expiring);
        let records = expiring.chain((0..self.records).map(records::lasting));
        actions.extend(records.map(|record| Action::Fetch { record, version: None }));
        self.perform_all(&actions, patience, random)
    }

    /// Divides actions among several clients, which repeat each one until it is acknowledged.
    fn perform_all(
        &self,
        actions: &[Action],
        patience: Duration,
        mut random: Random,
    ) -> Result<bool> {
        let perform_share = |first: usize, random: Random| -> Result<bool> {
            let mut client = Client::new(self.servers, None, self.history, TIMEOUT, random);
            for action in actions.iter().skip(first).step_by(BULK_CLIENTS) {
                let began = Instant::now();
                loop {
                    interrupt::check()?;
                    if self.perform(&mut client, Role::Writer, action.clone(), false).is_some() {
                        break;
                    } else if began.elapsed() > patience {
                        return Ok(false);
                    }
                    client.forget_route(commands::tag_of(action));
                    thread::sleep(RETRY_PAUSE);
                }
            }
            Ok(true)
        };

        let seeds: Vec<_> = (0..BULK_CLIENTS).map(|_| random.split()).collect();
        let shares = on_threads(BULK_CLIENTS, &|first| perform_share(first, seeds[first].clone()));
        shares.into_iter().try_fold(true, |is_complete, share| Ok(share? && is_complete))
    }

    /// Executes and records an action. Returns it with its result if it was acknowledged.
    fn perform(
        &self,
        client: &mut Client<'_>,
        role: Role,
        mut action: Action,
        by_script: bool,
    ) -> Option<Action> {
        let index = self.history.begin(action.clone());
        let tag = commands::tag_of(&action);
        let (node, outcome) = client.call(tag, |to| commands::execute(to, &mut action, by_script));
        let has_given_up = role == Role::Reader
            && self.history.now() - self.history.operations()[index].begin >= READER_TIMEOUT
            && matches!(outcome, Outcome::Disconnected(_) | Outcome::Refused(_));
        let outcome = if has_given_up { Outcome::Unanswered } else { outcome };

        let result = (outcome == Outcome::Done).then(|| action.clone());
        self.history.end(index, node, action, outcome);

        if let Some(Action::Count { counter, session, request, .. }) = result {
            let next = Action::Count { counter, session, request: request + 1, count: 0 };
            *lock(&self.sessions[counter as usize]) = next;
        }
        result
    }

    fn next_action(&self, role: Role, random: &mut Random) -> Action {
        let number = below(random, INSTANCES);

        match role {
            Role::Writer => self.next_transaction(500, random),
            Role::Reader => self.next_transaction(0, random),
            Role::Teller if random.chance(300) => {
                Action::Audit { bank: number, balances: Vec::new(), journal: None }
            }
            Role::Teller => {
                let from = random.index(ACCOUNTS);
                let to = (from + 1 + random.index(ACCOUNTS - 1)) % ACCOUNTS;
                let amount = 1 + i64::from(below(random, 50));
                Action::Transfer { bank: number, id: self.next_value(), from, to, amount }
            }
            Role::Producer => Action::Push { queue: number, job: self.next_value() },
            Role::Consumer => Action::Take { queue: number, job: 0 },
            Role::Dispatcher => Action::Push { queue: self.worker_queue(), job: self.next_value() },
            Role::Worker => Action::Pop { queue: self.worker_queue(), job: 0 },
            Role::LockUser => Action::Acquire { lock: number, owner: self.next_value(), token: 0 },
            Role::SessionUser(counter) => lock(&self.sessions[counter as usize]).clone(),
            Role::Updater => {
                let record = records::lasting(below(random, self.records));
                if random.chance(250) {
                    Action::Store { record, version: self.next_value() }
                } else {
                    Action::Fetch { record, version: None }
                }
            }
            Role::Cacher if random.chance(500) => {
                let record = Record::Expiring(self.expiring_keys.fetch_add(1, Ordering::Relaxed));
                Action::Store { record, version: self.next_value() }
            }
            Role::Cacher => {
                let count = self.expiring_keys.load(Ordering::Relaxed);
                let age = below(random, RECENT_EXPIRING_KEYS.min(count + 1));
                Action::Fetch { record: Record::Expiring(count - age), version: None }
            }
        }
    }

    fn next_transaction(&self, appends_per_mille: u32, random: &mut Random) -> Action {
        let tag = below(random, TAGS);
        let len = 1 + random.index(STEPS_MAX);
        let step = |_| {
            let key = (self.oldest_list(tag) + below(random, ACTIVE_LISTS)) * TAGS + tag;
            if !random.chance(appends_per_mille) {
                return Step::Read { key, values: Vec::new() };
            }
            self.appends[tag as usize].fetch_add(1, Ordering::Relaxed);
            Step::Append { key, value: self.next_value() }
        };
        Action::Lists { steps: (0..len).map(step).collect() }
    }

    /// Each period has its own queue. A pop whose reply was lost in a failure can therefore not
    /// explain a job that planned work has lost.
    fn worker_queue(&self) -> u32 {
        INSTANCES + self.history.period()
    }

    fn oldest_list(&self, tag: u32) -> u32 {
        self.appends[tag as usize].load(Ordering::Relaxed) / APPENDS_PER_LIST
    }

    fn next_value(&self) -> Value {
        self.last_value.fetch_add(1, Ordering::Relaxed) + 1
    }
}

/// Calls `run` with each number below `count`, on a thread for each.
pub(super) fn on_threads<T: Send>(count: usize, run: &(dyn Fn(usize) -> T + Sync)) -> Vec<T> {
    let Some(last) = count.checked_sub(1) else { return Vec::new() };
    let (result, mut results) = thread::beside("client", || run(last), || on_threads(last, run));
    results.push(result.expect("clients do not panic"));
    results
}

pub(super) fn below(random: &mut Random, bound: u32) -> u32 {
    u32::try_from(random.below(bound.into())).expect("it is below the bound")
}
