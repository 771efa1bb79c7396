//! The Redis server around a replica, and the workloads that run in one group and in a sharded
//! database alike.
//!
//! | module | purpose |
//! |---|---|
//! | [`commands`] | encodes requests, and places the keys of a workload |
//! | `bank` | transactions and scripts are atomic and isolated |
//! | `jobs` | a blocked consumer gets a job at most once |
//! | `news` | published messages arrive in order, and after the state that they describe |
//! | `receipts` | a request with a receipt is executed once, however often it is sent |

pub(crate) mod bank;
pub(crate) mod commands;
pub(crate) mod jobs;
pub(crate) mod news;
pub(crate) mod receipts;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use easy_ext::ext;
use strandline_engine::{Error, GroupId, View};
use strandline_redis::clients::{OwnedArgs, Ticket};
use strandline_redis::commands::{Command, Handler, table};
use strandline_redis::error::{CommandError, Failure, Result};
use strandline_redis::executor::expiry::ActiveExpiry;
use strandline_redis::executor::machine::Shared;
use strandline_redis::executor::{Calls, Host};
use strandline_redis::resp::{Args, Protocol, Reply};
use strandline_redis::state::reader::{Reader, Source};
use strandline_replication::group::Completion;
use strandline_scripting::Scripts;
use strandline_simulation::driver::node::Process;
use strandline_simulation::driver::{Scenario, World};
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::violation::{CheckResult, Checker, Violation, ensure};

use self::bank::{BankWorkload, Transfer};
use self::commands::Space;
use self::jobs::{JobWorkload, Jobs};
use self::news::{Audience, NewsWorkload};
use self::receipts::{ReceiptWorkload, Receipts};

/// A scenario whose replicas run the Redis machine.
pub(crate) trait Serving: Scenario<Program = Server<Self>> {
    /// The meaning of the scenario's own proposals.
    type Purpose;
    /// The scenario's own state in a process.
    type Local;

    const IS_SHARDED: bool;

    fn workloads(&mut self) -> &mut Workloads<Self::Address>;

    /// Takes the outcome of one of the scenario's own proposals.
    fn answered(
        world: &mut World<Self>,
        id: Self::Address,
        purpose: Self::Purpose,
        completion: Completion,
    ) -> CheckResult;
}

/// The meaning of a proposal.
pub(crate) enum Purpose<P> {
    Scenario(P),
    /// It watches and reads the accounts of a transfer.
    Prepare(Transfer),
    /// It takes a job, or blocks.
    Consume,
    /// It withdraws the consumer with this ticket.
    Withdraw(u64),
    /// It is a copy of the request whose receipt has this id.
    Attempt(u64),
    /// No client waits for it.
    Unwatched,
}

/// The state of the workloads that outlives a process.
pub(crate) struct Workloads<A> {
    /// For each replica, the transactions of transfers whose balances have been read.
    prepared: BTreeMap<A, Vec<Vec<u8>>>,
    /// The jobs that consumers have taken.
    jobs: Jobs,
    /// The group that has logged each value of the news counter.
    publishers: BTreeMap<u64, GroupId>,
    /// The requests with receipts, and their replies.
    receipts: Receipts,
}

impl<A> Default for Workloads<A> {
    fn default() -> Self {
        Self {
            prepared: BTreeMap::new(),
            jobs: Jobs::default(),
            publishers: BTreeMap::new(),
            receipts: Receipts::default(),
        }
    }
}

/// The server's state for one replica.
pub(crate) struct Server<S: Serving> {
    /// The state that the Redis machine shares with readers.
    pub(crate) redis: Arc<Shared>,
    /// The position of the search for expired keys.
    pub(crate) expiry: ActiveExpiry,
    pub(crate) local: S::Local,
    /// The purpose and the number of requests of each unfinished proposal, by token.
    proposals: BTreeMap<u64, (Purpose<S::Purpose>, usize)>,
    /// The tickets of the clients that may be blocked on the list of jobs.
    consumers: VecDeque<Ticket>,
    /// The same for the copies of requests with receipts, each with the id of its receipt.
    attempts: VecDeque<(u64, Ticket)>,
    audience: Audience,
}

impl<S: Serving> Server<S> {
    pub(crate) fn new(redis: Shared, local: S::Local) -> Self {
        redis.host.get_or_init(|| Box::new(ScriptHost::default()));
        Self {
            audience: Audience::new(&redis),
            redis: Arc::new(redis),
            expiry: ActiveExpiry::default(),
            local,
            proposals: BTreeMap::new(),
            consumers: VecDeque::new(),
            attempts: VecDeque::new(),
        }
    }
}

/// Runs real scripts, forbids nothing and counts nothing.
#[derive(Debug, Default)]
struct ScriptHost(Scripts);

impl Host for ScriptHost {
    fn has_script(&self, sha: &[u8]) -> bool {
        self.0.contains(sha)
    }

    fn eval(
        &self,
        calls: &mut Calls<'_, '_, '_>,
        command: &Command,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        self.0.eval(calls, command, args, reply)?;
        // A script that reaches a real limit would take too long.
        if args.is(args.len() - 1, "abort") {
            return Err(CommandError::Aborted("ERR killed".into()).into());
        }
        Ok(())
    }
}

#[ext(RedisReads)]
pub(crate) impl<S: Serving> Process<S> {
    /// Executes a read command and returns its reply. Without a view it reads through the cache, as
    /// the server does.
    fn read(&self, view: Option<&View>, database: u16, line: &str) -> Result<Vec<u8>> {
        let command = OwnedArgs::new(line.split(' ').map(str::as_bytes));
        let handler = table::find(command.args().at(0)).map(|row| row.handler);
        let Some(Handler::Read(handler)) = handler else { unreachable!("it is a read") };

        let redis = &self.program.redis;
        let source = match view {
            Some(view) => Source::View(view),
            None => Source::Newest { cache: &redis.cache, db: self.engine() },
        };
        let mut bytes = Vec::new();
        Reader::new(source, redis.directory.get(database.into()), 0, 0, &mut Vec::new())
            .owning(redis.slots.ownership())
            .execute(handler, command.args(), &mut Reply::new(&mut bytes, Protocol::Resp2))?;
        Ok(bytes)
    }
}

#[ext(RedisProposals)]
pub(crate) impl<S: Serving> World<S> {
    /// Proposes requests on a node, which need not be the leader. Does nothing if it is down.
    fn propose(
        &mut self,
        id: S::Address,
        token: u64,
        purpose: Purpose<S::Purpose>,
        requests: Vec<Vec<u8>>,
    ) -> CheckResult {
        let Some(process) = self.process_mut(id) else { return Ok(()) };
        process.program.proposals.insert(token, (purpose, requests.len()));
        self.submit(id, token, requests)
    }

    /// Proposes requests for which no client waits, unless there are none.
    fn propose_unwatched(&mut self, id: S::Address, requests: Vec<Vec<u8>>) -> CheckResult {
        if requests.is_empty() {
            return Ok(());
        }
        let token = self.next_serial();
        self.propose(id, token, Purpose::Unwatched, requests)
    }

    /// Checks the deliveries and the completed proposals of a running node, and passes them on.
    fn serve_completions(&mut self, id: S::Address, all: Vec<Completion>) -> CheckResult {
        self.read_deliveries(id)?;
        self.read_served_attempts(id)?;
        self.check_news(id)?;

        for completion in all {
            let token = completion.tag.sequence;
            let server = &mut self.process_mut(id).expect("the replica runs").program;
            let Some((purpose, requests)) = server.proposals.remove(&token) else {
                let reason = format!("proposal {token} on replica {id} is completed twice");
                return Err(Violation::new(Checker::Replies, reason));
            };
            check_extent(requests, &completion)?;

            match purpose {
                Purpose::Scenario(purpose) => S::answered(self, id, purpose, completion)?,
                Purpose::Prepare(transfer) => self.finish_transfer(id, transfer, &completion),
                Purpose::Consume => self.state.workloads().jobs.consumed(completion)?,
                Purpose::Withdraw(ticket) => {
                    self.state.workloads().jobs.released(ticket, &completion)
                }
                Purpose::Attempt(receipt) => self.finish_attempt(receipt, completion)?,
                Purpose::Unwatched => {}
            }
        }
        Ok(())
    }

    /// Lets a running leader propose the deletion of the next slices of expired and unused rows.
    fn reclaim(&mut self, id: S::Address) -> CheckResult {
        let now_ms = self.nodes[&id].group_time_ms(self.queue.now());
        let Process { group, program, .. } = self.process_mut(id).expect("the replica runs");
        match program.expiry.search(group.replica().engine(), &program.redis, now_ms, true) {
            Ok(due) => {
                let requests: Vec<_> = due.into_iter().filter_map(|due| due.request).collect();
                self.stats.sweeps += u64::from(!requests.is_empty());
                self.propose_unwatched(id, requests)
            }
            Err(_) if self.nodes[&id].has_corrupt_state() => Ok(()),
            Err(error) => self.stops(id, &error.into()),
        }
    }

    /// Returns whether [`reclaim`](Self::reclaim) has work on a running leader.
    fn has_rows_to_reclaim(&self, id: S::Address) -> bool {
        let now_ms = self.nodes[&id].group_time_ms(self.queue.now());
        let leader = self.process(id).expect("the leader runs");
        let due =
            ActiveExpiry::default().search(leader.engine(), &leader.program.redis, now_ms, true);
        due.is_ok_and(|due| due.iter().any(|due| due.request.is_some()))
    }

    /// Decides whether a workload acts now, with a probability of up to `most` per thousand.
    fn is_workload_due(&mut self, most: u32) -> bool {
        let class = FaultClass::Transactions;
        let chance = self.swarm.chance(class, most);
        self.swarm.has(class) && self.has_faults && self.stream(class).chance(chance)
    }

    /// Executes a read on a node's current state. Returns `None` if the slot is not open there, or
    /// if other checkers judge this node because it cannot read its state.
    fn peek(&self, id: S::Address, space: Space, line: &str) -> Option<Result<Vec<u8>>> {
        let process = self.process(id).filter(|_| !self.nodes[&id].health.is_corrupt)?;
        match process.read(Some(&process.engine().view()), space.database, &space.expand(line)) {
            // The disks of a sharded run only lose power, so nothing excuses a failed read there.
            Err(Failure::Store(error))
                if !S::IS_SHARDED && !matches!(error, Error::Malformed { .. }) =>
            {
                None
            }
            Err(Failure::Refused(CommandError::Closed(_))) => None,
            result => Some(result),
        }
    }
}

/// Checks that each request of a proposal was either executed or has failed.
pub(crate) fn check_extent(requests: usize, completion: &Completion) -> CheckResult {
    let Completion { tag, replies, executed, failure, .. } = completion;
    let all = requests as u64;
    let is_whole = *executed <= all && failure.is_none() == (*executed == all);
    ensure!(is_whole, Replies, "{tag:?} ends with {failure:?} after {executed} of {all} commands");
    ensure!(*executed > 0 || replies.is_empty(), Replies, "{tag:?} gets a reply to no command");
    Ok(())
}
