//! The thread that runs scripts and commits their writes.
//!
//! The first attempt at a batch is optimistic. If a key has changed before its transaction is
//! applied, later attempts hold back all other writes, both on this node and on the leader. A script
//! can therefore not be starved, whichever keys it uses.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use strandline_engine::{EntryHeader, EntryKind};
use strandline_node::clock::Randomness;
use strandline_node::{
    Completion, CompletionSink, Failure as ProposalFailure, GroupId, LogId, Tag, Waiter,
};
use strandline_redis::error::{CommandError, DISK_FULL, Failure, THROTTLED};
use strandline_redis::resp::{Protocol, Reply};
use strandline_redis::session::{Transaction, Trial};
use strandline_replication::group::{hold_entry, release_entry};
use strandline_scripting::{Interpreter, KillSwitch};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::timeout;

use super::cache::Cache;
use super::{Request, Response, execute};
use crate::connection::admission;
use crate::connection::proposal::{UNKNOWN, refusal_text};
use crate::routing::NO_REPLICA;
use crate::runtime::server::{PERMIT_LEN, Server};
use crate::runtime::store::Store;

/// The most requests that share one transaction, and the capacity of the queue.
const BATCH_MAX: usize = 64;

/// A batch ends early when its replies have reached this many bytes.
const BATCH_REPLY_LEN_MAX: usize = 8 << 20;

/// A batch also ends after this long, so that a second attempt fits into one hold on other writes.
const BATCH_TIME_MAX: Duration = Duration::from_millis(50);

/// An attempt that holds back other writes fails only if a key expires or the hold ends first.
const ATTEMPTS_MAX: usize = 8;

/// Lua's parser and the conversions of nested tables recurse on the thread's stack.
const STACK_LEN: usize = 16 << 20;

const STARVED: &str =
    "TRYAGAIN other writes kept changing the keys of this script; nothing was written";

const UNCONFIRMED: &str =
    "CLUSTERDOWN no majority of the nodes answered in time; the script did not run";

/// The scripting state of a server. Each group has its own thread, so that one without a leader
/// delays no other. A thread starts with its first script, and ends when its queue is dropped.
#[derive(Debug, Default)]
pub struct Scripts {
    /// By group. The thread of `None` only compiles scripts for `SCRIPT LOAD`.
    queues: Mutex<BTreeMap<Option<GroupId>, mpsc::Sender<Job>>>,
    cache: Mutex<Cache>,
    /// The scripts that are running, by thread.
    running: Mutex<HashMap<ThreadId, KillSwitch>>,
}

impl Scripts {
    /// Returns the number of scripts in the cache.
    pub fn cached_count(&self) -> usize {
        self.cache().count()
    }

    pub(super) fn cache(&self) -> MutexGuard<'_, Cache> {
        lock(&self.cache)
    }

    /// Ends the thread of a group whose replica has left this node.
    pub fn release(&self, group: GroupId) {
        lock(&self.queues).remove(&Some(group));
    }

    pub(super) fn while_running<T>(&self, switch: KillSwitch, script: impl FnOnce() -> T) -> T {
        let thread = std::thread::current().id();
        lock(&self.running).insert(thread, switch);
        let result = script();
        lock(&self.running).remove(&thread);
        result
    }

    /// Stops the running scripts. Returns false if there are none.
    pub(super) fn kill(&self) -> bool {
        lock(&self.running).values().map(KillSwitch::kill).count() > 0
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
struct Job {
    request: Arc<Request>,
    /// The bytes of replies so far to the requests that were submitted with this one.
    replied_len: Arc<AtomicUsize>,
    /// Receives `None` if the request has not run, because those replies are too large.
    response: oneshot::Sender<Option<Response>>,
}

/// Executes requests of one store in order, and returns their replies once their writes are
/// committed. If the replies grow large, it stops early, but not before the first.
pub async fn run(server: &Arc<Server>, requests: &[Arc<Request>]) -> Vec<Response> {
    let args = requests[0].commands[0].1.args();
    // `SCRIPT KILL` must not queue behind the script that it is meant to stop.
    if !requests[0].is_transaction && args.is(0, "script") && !args.is(1, "load") {
        return vec![manage_cache(server, None, &requests[0])];
    }
    let group = requests[0].store.as_ref().map(|store| store.id());
    let start = || start(Arc::downgrade(server));
    let queue = lock(&server.scripts.queues).entry(group).or_insert_with(start).clone();
    // Reserving all places first makes it likely that the thread sees the requests together.
    let Ok(places) = queue.reserve_many(requests.len().min(BATCH_MAX)).await else {
        return vec![Response::error("ERR the script thread has stopped; see the server's log")];
    };
    let replied_len = Arc::<AtomicUsize>::default();
    let submit = |(place, request): (mpsc::Permit<'_, Job>, &Arc<Request>)| {
        let (response, receiver) = oneshot::channel();
        place.send(Job { request: request.clone(), replied_len: replied_len.clone(), response });
        receiver
    };
    let receivers: Vec<_> = places.zip(requests).map(submit).collect();
    let mut responses = Vec::new();
    for receiver in receivers {
        match receiver.await {
            Ok(Some(response)) => responses.push(response),
            Ok(None) => break,
            Err(_) => responses.push(Response::error(UNKNOWN)),
        }
    }
    responses
}

fn start(server: Weak<Server>) -> mpsc::Sender<Job> {
    let (sender, queue) = mpsc::channel(BATCH_MAX);
    let builder = std::thread::Builder::new().name("scripts".into()).stack_size(STACK_LEN);
    let started = builder.spawn(move || {
        if let Err(error) = serve(&server, queue) {
            tracing::error!(%error, "cannot run scripts");
        }
    });
    if let Err(error) = started {
        tracing::error!(%error, "cannot start the script thread");
    }
    sender
}

fn serve(
    server: &Weak<Server>,
    mut queue: mpsc::Receiver<Job>,
) -> Result<(), Box<dyn std::error::Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let (mut interpreter, mut randomness) = (Interpreter::new()?, Randomness::new());
    let mut jobs = VecDeque::new();
    while let Some(job) = jobs.pop_front().or_else(|| queue.blocking_recv()) {
        let Some(server) = server.upgrade() else { break };
        jobs.push_front(job);
        jobs.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(BATCH_MAX - jobs.len()));

        let is_deferred =
            |job: &Job| job.replied_len.load(Ordering::Relaxed) >= BATCH_REPLY_LEN_MAX;
        let deferred: VecDeque<Job>;
        (deferred, jobs) = jobs.into_iter().partition(is_deferred);
        deferred.into_iter().for_each(|job| drop(job.response.send(None)));
        if jobs.is_empty() {
            continue;
        }

        // A transaction with watched keys runs alone, so that their guards affect nothing else.
        let store = jobs[0].request.store.clone();
        let can_share = |job: &&Job| {
            job.request.watches.is_none()
                && job.request.store.as_ref().map(Arc::as_ptr) == store.as_ref().map(Arc::as_ptr)
        };
        let unwatched = jobs.iter().take_while(can_share).count();
        let taken: Vec<&Job> = jobs.iter().take(unwatched.max(1)).collect();
        let (server, interpreter, randomness) = (&*server, &mut interpreter, &mut randomness);
        let responses = match &store {
            Some(store) => {
                runtime.block_on(Batch { server, store, interpreter, randomness }.commit(&taken))
            }
            None => Ok(vec![without_store(server, interpreter, &taken[0].request)]),
        };
        let responses =
            responses.unwrap_or_else(|text| taken.iter().map(|_| Response::error(&text)).collect());
        for (job, response) in jobs.drain(..responses.len()).zip(responses) {
            job.replied_len.fetch_add(response.reply.len(), Ordering::Relaxed);
            // The client may have disconnected.
            let _ = job.response.send(Some(response));
        }
        jobs.retain(|job| !job.response.is_closed());
    }
    Ok(())
}

/// Executes `SCRIPT LOAD` on a node that has no replica, and refuses anything else.
fn without_store(server: &Server, interpreter: &mut Interpreter, request: &Request) -> Response {
    if request.is_transaction || !request.commands[0].1.args().is(0, "script") {
        return Response::error(NO_REPLICA);
    }
    manage_cache(server, Some(interpreter), request)
}

/// Executes a request that consists of one `SCRIPT` command.
fn manage_cache(
    server: &Server,
    interpreter: Option<&mut Interpreter>,
    request: &Request,
) -> Response {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, request.protocol);
    match execute::script(&server.scripts, interpreter, request.commands[0].1.args(), &mut reply) {
        Ok(()) => Response { reply: bytes, last_write: LogId::default() },
        Err(failure) => Response::error(&describe(server, failure)),
    }
}

fn describe(server: &Server, failure: Failure) -> String {
    match failure {
        Failure::Refused(error) => error.to_string(),
        Failure::Store(error) => server.read_failed(&error),
    }
}

/// The right to write while all other writes wait.
struct Hold {
    token: u64,
    /// All of this node's room for writes in flight.
    room: Arc<OwnedSemaphorePermit>,
}

/// Runs several script requests and commits their writes as one log entry, retrying on a conflict.
/// When a method fails, its error is the text of the reply to every request in the batch.
struct Batch<'a> {
    server: &'a Server,
    store: &'a Store,
    interpreter: &'a mut Interpreter,
    randomness: &'a mut Randomness,
}

impl Batch<'_> {
    /// Returns the responses to the first jobs. The others must be passed again. There is at least one
    /// response, unless a client has given up and its job must be removed first.
    async fn commit(&mut self, jobs: &[&Job]) -> Result<Vec<Response>, String> {
        match self.commit_together(jobs).await {
            // A script that adds data must not get the deletions of other scripts refused.
            Err(text) if text == DISK_FULL && jobs.len() > 1 => {
                let first = self.commit_together(&jobs[..1]).await;
                first.or_else(|text| Ok(vec![Response::error(&text)]))
            }
            result => result,
        }
    }

    async fn commit_together(&mut self, jobs: &[&Job]) -> Result<Vec<Response>, String> {
        let requests = &jobs.iter().map(|job| &*job.request).collect::<Vec<_>>();
        let watches = requests[0].watches.as_ref();
        let mut hold = None;
        for _ in 0..ATTEMPTS_MAX {
            let confirmed = self.store.group().read_async();
            let Ok(Ok(_)) = timeout(self.server.job_timeout(), confirmed).await else {
                return Err(UNCONFIRMED.into());
            };
            if hold.is_none() && jobs.iter().any(|job| job.response.is_closed()) {
                return Ok(Vec::new());
            }
            let mut transaction = watches.cloned().unwrap_or_default();
            let (replies, has_writes) = self.try_out(requests, &mut transaction)?;
            // A batch that only reads needs no log entry, because its view was linearizable. An
            // entry is still needed to check watched keys or to release the hold on other writes.
            let committed = match has_writes || watches.is_some() || hold.is_some() {
                true => self.apply(&transaction, hold.take()).await?,
                false => Some(LogId::default()),
            };
            if let Some(last_write) = committed {
                return Ok(replies
                    .into_iter()
                    .map(|reply| Response { reply, last_write })
                    .collect());
            }
            if let Some(watches) = watches
                && self.apply(watches, None).await?.is_none()
            {
                let mut reply = Vec::new();
                Reply::new(&mut reply, requests[0].protocol).null_array();
                return Ok(vec![Response { reply, last_write: LogId::default() }]);
            }
            hold = Some(self.hold_back_writes().await?);
        }
        Err(STARVED.into())
    }

    /// Executes requests in a trial. Returns their replies, and whether any of them wrote.
    fn try_out(
        &mut self,
        requests: &[&Request],
        transaction: &mut Transaction,
    ) -> Result<(Vec<Vec<u8>>, bool), String> {
        let (server, store) = (self.server, self.store);
        let (mut replies, mut len, began) = (Vec::new(), 0, Instant::now());
        let result = Trial::run(store.db(), store.redis(), store.now_ms(), transaction, |trial| {
            for request in requests {
                let mut bytes = Vec::new();
                let mut reply = Reply::new(&mut bytes, request.protocol);
                let result =
                    trial.atomically(self.randomness.draw(), &mut reply, |trial, reply| {
                        execute::request(server, self.interpreter, request, trial, reply)
                    });
                let is_over_budget =
                    matches!(result, Err(Failure::Refused(CommandError::OverBudget { .. })));
                // The budget is shared, so this request may fit at the start of the next batch.
                if is_over_budget && !replies.is_empty() {
                    break;
                }
                let has_failed = result.is_err();
                if let Err(failure) = result {
                    reply.error(&describe(server, failure));
                }
                len += bytes.len();
                replies.push(bytes);
                if has_failed || len >= BATCH_REPLY_LEN_MAX || began.elapsed() >= BATCH_TIME_MAX {
                    break;
                }
            }
        });
        Ok((replies, result.map_err(|failure| describe(server, failure))?))
    }

    /// Proposes a transaction and ends the `hold`. Returns its position, or `None` if it had no
    /// effect because a guard failed or the leader changed.
    async fn apply(
        &mut self,
        transaction: &Transaction,
        hold: Option<Hold>,
    ) -> Result<Option<LogId>, String> {
        let (time_ms, seed) = (self.store.now_ms(), self.randomness.draw());
        let header = EntryHeader { time_ms, seed, ..EntryHeader::of_kind(EntryKind::COMMAND) };
        let mut entry = Vec::new();
        transaction.encode(&mut entry, &header);
        let completion = match hold {
            Some(Hold { token, room }) => {
                self.propose(&[&entry, &release_entry(token)], room).await?
            }
            None => self.propose(&[&entry], self.reserve(entry.len()).await?).await?,
        };
        let Some(Completion { replies, last, .. }) = completion else { return Ok(None) };
        match replies.strip_prefix(b"-") {
            Some(error) => Err(String::from_utf8_lossy(error.trim_ascii_end()).into_owned()),
            None => Ok(Some(last).filter(|_| !replies.starts_with(b"*-1"))),
        }
    }

    async fn hold_back_writes(&mut self) -> Result<Hold, String> {
        // The room is shared with the other groups, whose writes must continue. The leader's hold
        // is enough in a cluster.
        let len = if self.server.stores().len() > 1 { PERMIT_LEN } else { usize::MAX };
        let hold = Hold { token: self.randomness.draw(), room: self.reserve(len).await? };
        match self.propose(&[&hold_entry(hold.token)], hold.room.clone()).await {
            Ok(_) => Ok(hold),
            // The outcome of the hold does not matter: the scripts have certainly written nothing.
            Err(text) if text == UNKNOWN => Err(UNCONFIRMED.into()),
            Err(text) => Err(text),
        }
    }

    /// Takes room for `len` bytes among this node's writes in flight, or all of the room.
    async fn reserve(&self, len: usize) -> Result<Arc<OwnedSemaphorePermit>, String> {
        let count = len.div_ceil(PERMIT_LEN).min(self.server.permits());
        let permits = self.server.in_flight.clone();
        let permits = permits.acquire_many_owned(u32::try_from(count).unwrap_or(u32::MAX));
        match timeout(self.server.job_timeout() / 2, permits).await {
            Ok(Ok(permits)) => Ok(Arc::new(permits)),
            _ => Err(THROTTLED.into()),
        }
    }

    /// Proposes entries and waits until the first one is executed. Returns `None` if a new leader
    /// discarded them. Job queues treat any error reply as a failed job, so the caller tries again.
    async fn propose(
        &self,
        entries: &[&[u8]],
        room: Arc<OwnedSemaphorePermit>,
    ) -> Result<Option<Completion>, String> {
        let store = self.store;
        // `REPLICAOF` takes all the room before it forbids writes, so this check cannot be outdated.
        if let Some(text) = admission::write_refused(store.replication().admission_flags()) {
            return Err(text.into());
        }
        let (sender, receiver) = oneshot::channel();
        let sink = Arc::new(Sink(Mutex::new(Some((sender, room)))));
        let format = Protocol::Resp2.format();
        if store
            .group()
            .submit(entries, Waiter { tag: Tag::default(), format, replies: vec![], sink })
        {
            store.group().drive();
        }
        match timeout(self.server.job_timeout(), receiver).await {
            Ok(Ok(completion)) if completion.executed > 0 => Ok(Some(completion)),
            Ok(Ok(Completion { failure: Some(ProposalFailure::Refused(refusal)), .. })) => {
                if refusal.is_due_to_election() {
                    Ok(None)
                } else {
                    Err(refusal_text(&refusal))
                }
            }
            _ => {
                self.server.stats.unknown_outcomes.fetch_add(1, Ordering::Relaxed);
                Err(UNKNOWN.into())
            }
        }
    }
}

/// Keeps a proposal's room until its outcome is known, even if the runner has stopped waiting.
struct Sink(Mutex<Option<(oneshot::Sender<Completion>, Arc<OwnedSemaphorePermit>)>>);

impl CompletionSink for Sink {
    fn push(&self, completion: Completion) -> bool {
        if let Some((sender, _room)) = self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
        {
            let _ = sender.send(completion);
        }
        false
    }
}
