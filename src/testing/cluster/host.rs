//! The [`Host`] of a store in a cluster test, which stands in for a real Raft node.
//!
//! The program's threads never call the simulated replica. They queue their proposals and reads
//! here, and the event loop in `scenario` takes them. In return, the loop stores the replica's
//! leader and commit index here. Proposals and outcomes are also reported to the `Audit`, which
//! checks them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use event_listener::Event;
use strandline_engine as engine;
use strandline_engine::Index;
use strandline_replication::group::{NodeId, Proposal, Refusal, Waiter};
use strandline_simulation::scheduler::Scheduler;
use strandline_simulation::world::time::Clock;

use super::audit::{Audit, ProcessId};
use crate::store::mutation::lock;
use crate::store::replicated_log::format::Reply;
use crate::store::replicated_log::host::{Host, RealHost, Wait};
use crate::{Error, Leadership, Result};

/// The pause before a read that met an election is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

pub(super) type Reader = async_channel::Sender<Result<(), Refusal>>;

pub(super) enum Request {
    Propose(Proposal),
    Read(Reader),
}

pub(super) struct SimulatedHost {
    process: ProcessId,
    db: engine::Engine,
    clock: Clock,
    timeout: Duration,
    scheduler: Scheduler,
    audit: Arc<Mutex<Audit>>,
    requests: Mutex<Vec<Request>>,
    /// The last entry that is applied, and the last one that is committed in the log.
    indexes: Mutex<(Index, Index)>,
    leadership: Mutex<Leadership>,
    progress: Event,
    role_change: Event,
}

impl SimulatedHost {
    pub(super) fn new(
        process: ProcessId,
        db: engine::Engine,
        clock: Clock,
        timeout: Duration,
        audit: Arc<Mutex<Audit>>,
    ) -> Self {
        Self {
            process,
            indexes: Mutex::new((db.applied(), db.applied())),
            db,
            clock,
            timeout,
            scheduler: Scheduler::current().expect("the event loop has entered its scheduler"),
            audit,
            requests: Mutex::default(),
            leadership: Mutex::new(Leadership { is_leader: false, leader: None, term: 0 }),
            progress: Event::new(),
            role_change: Event::new(),
        }
    }

    pub(super) fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut lock(&self.requests))
    }

    pub(super) fn set_committed(&self, committed: Index) {
        let mut indexes = lock(&self.indexes);
        let new = (self.db.applied(), committed.max(indexes.1));
        if std::mem::replace(&mut *indexes, new) != new {
            self.progress.notify(usize::MAX);
        }
    }

    pub(super) fn set_leader(&self, leader: Option<NodeId>, term: u64) {
        let is_leader = leader == Some(self.id());
        *lock(&self.leadership) = Leadership { is_leader, leader: leader.map(|id| id.0), term };
        self.role_change.notify(usize::MAX);
    }

    async fn confirm_read(&self) {
        loop {
            let (reader, result) = async_channel::bounded(1);
            lock(&self.requests).push(Request::Read(reader));
            if result.recv().await == Ok(Ok(())) {
                return;
            }
            self.scheduler.sleep(RETRY_PAUSE).await;
        }
    }
}

/// A simulated replica is never slow or removed, and its process ends when it stops.
impl Host for SimulatedHost {
    fn real(&self) -> Option<&RealHost> {
        None
    }

    fn id(&self) -> NodeId {
        NodeId(self.process.node)
    }

    fn engine(&self) -> &engine::Engine {
        &self.db
    }

    fn now_ms(&self) -> u64 {
        self.clock.wall_ms(self.scheduler.time())
    }

    fn submit(&self, first: u64, mut entries: Vec<Vec<u8>>, waiter: Waiter) {
        for (sequence, entry) in (first..).zip(&mut entries) {
            lock(&self.audit).mark(self.process, sequence, entry);
        }
        lock(&self.requests).push(Request::Propose(Proposal { entries, waiter }));
    }

    fn flush(&self) {}

    fn catch_up(&self, _: Duration) -> Wait<'_, Result<()>> {
        Box::pin(async {
            let confirmed = self.scheduler.timeout(self.timeout, self.confirm_read()).await;
            confirmed.ok_or_else(|| self.explain(Refusal::NoQuorum))
        })
    }

    fn progress(&self) -> Wait<'_> {
        Box::pin(self.progress.listen())
    }

    fn role_change(&self) -> Wait<'_> {
        Box::pin(self.role_change.listen())
    }

    fn committed(&self) -> Result<Index> {
        Ok(lock(&self.indexes).1)
    }

    fn leadership(&self) -> Result<Leadership> {
        Ok(*lock(&self.leadership))
    }

    fn since_delayed(&self, _waited: Duration) -> Option<Duration> {
        None
    }

    fn has_stopped(&self) -> bool {
        false
    }

    fn is_removed(&self) -> bool {
        false
    }

    fn failure(&self) -> Option<Error> {
        None
    }

    fn explain(&self, refusal: Refusal) -> Error {
        strandline_node::Error::from(refusal).into()
    }

    fn observe_outcome(&self, sequence: u64, outcome: &Result<Reply>) {
        lock(&self.audit).record_outcome(self.process, sequence, outcome);
    }

    fn observe_run(&self, command: &[u8], detail: Vec<u8>, proof: Vec<u8>) {
        let term = lock(&self.leadership).term;
        lock(&self.audit).record_run(term, command, detail, proof);
    }
}
