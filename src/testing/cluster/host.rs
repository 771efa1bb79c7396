//! The [`Host`] of a store in a cluster test, which stands in for a real Raft node.
//!
//! The program's threads never call the simulated replica. They queue their proposals and reads
//! here, and the event loop in `scenario` takes them. In return, the loop stores the replica's
//! leader and commit index here. Proposals and outcomes are also reported to the `Audit`, which
//! checks them.
//!
//! During the faults, the host takes the liberties that the store's documentation allows: it serves
//! the oldest snapshot that is recent enough, and has some commands run twice.

use std::collections::VecDeque;
use std::ops::Range;
use std::panic::Location;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use event_listener::Event;
use strandline_backup::schedule::Status;
use strandline_backup::{Archiver, Target};
use strandline_disk::Disk;
use strandline_disk::runtime::Wait;
use strandline_engine as engine;
use strandline_engine::{Index, View};
use strandline_replication::group::{
    Delay, DelayReport, GroupMember, NodeId, Proposal, Refusal, Shared, TimeUncertainty, Waiter,
};
use strandline_simulation::driver::node::DIR;
use strandline_simulation::world::swarm::{FaultClass, Swarm};
use strandline_simulation::world::time::{Clock, Time};

use super::audit::ProcessId;
use super::backups::SimulatedSource;
use super::holdups::Holdups;
use super::program::Run;
use crate::commit::lock;
use crate::roles::replica::format::Reply;
use crate::roles::replica::host::{CheckReply, Host, ReadEpochs, RealHost, window_size_for};
use crate::{Error, Leadership, Result};

/// The pause before a read that met an election is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The most earlier states that are kept for stale snapshots.
const VIEWS_MAX: usize = 256;

/// During the faults, one run of a command in this many is discarded.
const DISCARDS_ONE_IN: u64 = 10;

/// The default window holds at least this many small writes.
const LARGE_WINDOW_LEN: u64 = 8192;

/// The refusal that a fault injects. The proposer does not retry after it, and a simulated replica
/// has no cause for it. The program sees it as the lack of a majority.
pub(super) const INJECTED_REFUSAL: Refusal = Refusal::ExecutorStalled;

pub(super) type Reader = async_channel::Sender<Result<(), Refusal>>;

pub(super) enum Request {
    Propose(Proposal),
    Read(Reader),
}

pub(super) struct SimulatedHost {
    process: ProcessId,
    db: engine::Engine,
    disk: Arc<dyn Disk>,
    shared: Arc<Shared>,
    clock: Mutex<Clock>,
    timeout: Duration,
    /// The end of the last stall of a write. Timeouts count from then.
    stalled_until: Mutex<Option<Time>>,
    run: Arc<Run>,
    holdups: Holdups,
    discards_runs: bool,
    /// The recent states, oldest first, or `None` if snapshots are never stale.
    views: Option<Mutex<VecDeque<Arc<View>>>>,
    /// The number of reads and writes that have failed.
    failures: AtomicU64,
    requests: Mutex<Vec<Request>>,
    /// The sequence numbers of the last full window, until one of them is proposed again.
    full_window: Mutex<Range<u64>>,
    /// Whether the window has become full since the event loop last asked.
    has_filled_window: AtomicBool,
    apply_backlog: AtomicU64,
    /// The last entry that is applied, and the last one that is committed in the log.
    indexes: Mutex<(Index, Index)>,
    /// The leader as the replica knows it, and as the program has been told.
    leadership: Mutex<Leadership>,
    announced: Mutex<Leadership>,
    progress: Event,
    role_change: Event,
}

impl SimulatedHost {
    pub(super) fn new(
        process: ProcessId,
        member: &GroupMember,
        disk: Arc<dyn Disk>,
        clock: Clock,
        timeout: Duration,
        run: Arc<Run>,
        swarm: &Swarm,
    ) -> Self {
        let db = member.replica().engine().clone();
        let unknown = Leadership { is_leader: false, leader: None, term: 0 };

        Self {
            full_window: Mutex::default(),
            has_filled_window: AtomicBool::new(false),
            apply_backlog: AtomicU64::new(0),
            process,
            indexes: Mutex::new((db.applied(), db.applied())),
            db,
            disk,
            shared: Arc::clone(member.shared()),
            clock: Mutex::new(clock),
            timeout,
            stalled_until: Mutex::default(),
            holdups: Holdups::new(process, Arc::clone(&run), swarm),
            run,
            discards_runs: swarm.has(FaultClass::StaleLeader),
            views: swarm.has(FaultClass::StaleReads).then(Mutex::default),
            failures: AtomicU64::new(0),
            requests: Mutex::default(),
            leadership: Mutex::new(unknown),
            announced: Mutex::new(unknown),
            progress: Event::new(),
            role_change: Event::new(),
        }
    }

    pub(super) fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut lock(&self.requests))
    }

    pub(super) fn holdups(&self) -> &Holdups {
        &self.holdups
    }

    pub(super) fn take_filled_window(&self) -> bool {
        self.has_filled_window.swap(false, Ordering::Relaxed)
    }

    pub(super) fn suspend_timeouts_until(&self, end: Time) {
        let mut stalled_until = lock(&self.stalled_until);
        *stalled_until = stalled_until.max(Some(end));
    }

    pub(super) fn set_committed(&self, committed: Index) {
        let mut indexes = lock(&self.indexes);
        let new = (self.db.applied(), committed.max(indexes.1));
        if std::mem::replace(&mut *indexes, new) == new {
            return;
        }

        self.progress.notify(usize::MAX);
        if let Some(views) = &self.views {
            let mut views = lock(views);
            if views.len() == VIEWS_MAX {
                views.pop_front();
            }
            views.push_back(Arc::new(self.db.view()));
        }
    }

    pub(super) fn set_apply_backlog(&self, entries: u64) {
        self.apply_backlog.store(entries, Ordering::Relaxed);
    }

    pub(super) fn set_clock(&self, clock: Clock) {
        *lock(&self.clock) = clock;
    }

    /// Reads the node's own wall clock.
    pub(super) fn wall_ms(&self) -> u64 {
        lock(&self.clock).wall_ms(self.run.scheduler.time())
    }

    pub(super) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    pub(super) fn set_leader(&self, leader: Option<NodeId>, term: u64) {
        let is_leader = leader == Some(self.id());
        *lock(&self.leadership) = Leadership { is_leader, leader: leader.map(|id| id.0), term };
    }

    /// Tells the program of the leader that was last set.
    pub(super) fn announce_leader(&self) {
        *lock(&self.announced) = *lock(&self.leadership);
        self.role_change.notify(usize::MAX);
    }

    /// Returns the term in which the program believes that its node leads.
    pub(super) fn believed_term(&self) -> Option<u64> {
        let announced = lock(&self.announced);
        announced.is_leader.then_some(announced.term)
    }

    pub(super) async fn confirm_read(&self) {
        loop {
            let (reader, result) = async_channel::bounded(1);
            lock(&self.requests).push(Request::Read(reader));
            if result.recv().await == Ok(Ok(())) {
                return;
            }
            self.run.scheduler.sleep(RETRY_PAUSE).await;
        }
    }
}

/// A simulated replica is never removed, and its process ends when it stops.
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
        let steady_us = lock(&self.clock).steady_us(self.run.scheduler.time());
        self.shared.time().at(steady_us).unwrap_or_else(|| self.wall_ms())
    }

    fn knows_time(&self) -> bool {
        self.shared.time().is_known()
    }

    fn time_uncertainty(&self) -> TimeUncertainty {
        self.shared.time().uncertainty()
    }

    fn archiver(
        self: Arc<Self>,
        target: &Target,
        epochs: ReadEpochs,
    ) -> strandline_backup::Result<Archiver> {
        let cluster = Some("cluster-simulated".into());
        let disk = Arc::clone(&self.disk);
        let archive = target.archive_of(disk, DIR.as_ref(), cluster, self.group_id())?;
        Ok(Archiver::new(SimulatedSource(self, epochs), archive))
    }

    fn backup_candidates(&self) -> Vec<NodeId> {
        self.run.backups.candidates()
    }

    fn publish_backups(&self, url: &str, status: &Status) {
        self.run.backups.publish(self.id(), url, status);
    }

    fn window_size(&self) -> usize {
        self.run.program.setup.window_size.unwrap_or_else(|| window_size_for(&self.db))
    }

    fn submit(&self, first: u64, mut entries: Vec<Vec<u8>>, waiter: Waiter) {
        let mut full_window = lock(&self.full_window);
        if full_window.contains(&first) {
            *full_window = Range::default();
            lock(&self.run.audit).stats.retried_windows += 1;
        }

        for (sequence, entry) in (first..).zip(&mut entries) {
            lock(&self.run.audit).mark(self.process, sequence, entry);
        }
        lock(&self.requests).push(Request::Propose(Proposal { entries, waiter }));
    }

    fn flush(&self) {}

    fn catch_up(&self, _: Duration) -> Wait<'_, Result<()>> {
        Box::pin(async {
            let confirmed = self.run.scheduler.timeout(self.timeout, self.confirm_read()).await;
            self.failures.fetch_add(u64::from(confirmed.is_none()), Ordering::Relaxed);
            confirmed.ok_or_else(|| self.explain(Refusal::NoQuorum))
        })
    }

    fn earlier_view(&self, max_age: Duration) -> Option<Arc<View>> {
        let mut views = lock(self.views.as_ref().filter(|_| self.run.has_faults())?);
        let mut audit = lock(&self.run.audit);
        let required = audit.last_index_before(max_age);
        while views.front()?.index() < required {
            views.pop_front();
        }

        // A replica never goes back, so a state is forgotten once a later one has been served.
        if self.run.scheduler.random(4) == 0 {
            let skipped = self.run.scheduler.random(views.len() as u64) as usize;
            views.drain(..skipped);
        }

        let view = Arc::clone(views.front()?);
        if view.index() < audit.last_index() {
            let text = format!("node {} reads a stale snapshot", self.process.node);
            audit.history.push(text, true);
            audit.report.stale_reads += 1;
        }
        Some(view)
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

    fn apply_backlog(&self) -> u64 {
        self.apply_backlog.load(Ordering::Relaxed)
    }

    fn leadership(&self) -> Result<Leadership> {
        Ok(*lock(&self.announced))
    }

    fn delays(&self) -> DelayReport {
        let now = self.run.scheduler.time();
        let mut report = self.shared.delays(lock(&self.clock).steady_us(now));
        if let Some(end) = *lock(&self.stalled_until) {
            report.note(Delay::Busy, Duration::from_micros(now.0.saturating_sub(end.0)));
        }
        report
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
        let refusal = if refusal == INJECTED_REFUSAL { Refusal::NoQuorum } else { refusal };
        strandline_node::Error::from(self.delays().diagnose(refusal)).into()
    }

    fn observe_outcome(&self, sequence: u64, outcome: &Result<Reply>) {
        self.failures.fetch_add(u64::from(outcome.is_err()), Ordering::Relaxed);
        lock(&self.run.audit).record_outcome(self.process, sequence, outcome);
    }

    fn observe_full_window(&self, sequences: Range<u64>) {
        let stats = &mut lock(&self.run.audit).stats;
        stats.full_windows += 1;
        stats.large_windows += u64::from(sequences.end - sequences.start >= LARGE_WINDOW_LEN);
        *lock(&self.full_window) = sequences;
        self.has_filled_window.store(true, Ordering::Relaxed);
    }

    fn observe_call(&self, place: &'static Location<'static>) -> Result<()> {
        self.holdups.at_call(place)
    }

    fn observe_read(&self) {
        self.holdups.after_read();
    }

    fn observe_machine(&self, check_reply: CheckReply) {
        lock(&self.run.audit).record_machine(self.process, check_reply);
    }

    fn discards_run(&self) -> bool {
        self.discards_runs
            && self.run.has_faults()
            && self.run.scheduler.random(DISCARDS_ONE_IN) == 0
    }

    fn observe_outdated(&self, error: &Error) {
        lock(&self.run.audit).record_outdated(self.process, error);
    }

    fn observe_run(&self, command: &[u8], detail: Vec<u8>, proof: Vec<u8>) {
        let term = lock(&self.leadership).term;
        lock(&self.run.audit).record_run(term, command, detail, proof);
    }
}
