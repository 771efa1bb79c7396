//! Keeps the scheduled backups of a store, for `Options::backups`.
//!
//! `strandline_backup::schedule` decides what is due, and a `worker` does it in a job of its own,
//! so that a slow target delays nothing else. The job sleeps until the next backup is due. The
//! store's monitor wakes it earlier while there are commits to archive, and watches it from
//! outside, because it may hang without an error.
//!
//! In a replicated store, one node at a time has that duty; see `cluster`.

#[cfg(feature = "replicated")]
pub(crate) mod cluster;
mod local;
mod worker;

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use event_listener::Event;
use strandline_backup::schedule::{Age, STALLED_AFTER, STOP_TIMEOUT, Status, is_overdue};
use strandline_backup::{Archiver, Embedded, Error, GapMonitor, Progress, Target, Watch};
use strandline_disk::Disk;
use strandline_disk::pool::JobClass;
use strandline_disk::runtime::{self, Job, Runtime};
use strandline_disk::sync::lock;
use strandline_engine::{GroupId, Index};

use self::local::LocalStore;
use self::worker::Worker;
use crate::options::backups::Plan;
use crate::writer::Writer;
use crate::{Problem, ProblemKind, Result, Severity};

/// New commits are archived at this interval. Each time adds an object to the target.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The schedule of one store.
pub(crate) struct Backups {
    runtime: Runtime,
    shared: Arc<Shared>,
    job: Job,
}

/// The state that the worker shares with its observers. It has no handle of the store or the node.
struct Shared {
    plan: Plan,
    /// Sees the worker's requests to the target.
    watch: Watch,
    started: Instant,
    /// Cancels the running backup.
    progress: Progress,
    state: Mutex<State>,
    /// Notified when the worker has stopped.
    stopped: Event,
}

#[derive(Default)]
struct State {
    /// The reports of this node and of the others.
    status: Status,
    newest: Age,
    /// The applied index and the time at which this node's last successful round began.
    archived: Option<(Index, Instant)>,
    /// Since when the archive has been due to advance, and has not.
    waiting_since: Option<Instant>,
    /// Set while this node has an archiver.
    gaps: Option<GapMonitor>,
    /// Whether this node takes the backups at present.
    is_responsible: bool,
    /// The erasures that are waiting for the log to be archived.
    erasures: usize,
    /// When the store began to close.
    stopping_since: Option<Instant>,
    has_stopped: bool,
    #[cfg(feature = "replicated")]
    duty: Option<cluster::Duty>,
}

/// Has the log archived without delay until it is dropped.
pub(crate) struct Hurry<'a>(&'a Shared);

impl Drop for Hurry<'_> {
    fn drop(&mut self) {
        self.0.state().erasures -= 1;
    }
}

impl State {
    /// Returns whether other nodes take part, whose silence shows that the archive has stalled.
    fn is_shared(&self) -> bool {
        cfg_select! {
            feature = "replicated" => self.duty.is_some(),
            _ => false,
        }
    }
}

impl Shared {
    fn new(plan: Plan, state: State) -> Arc<Self> {
        let watch = Watch::default();
        Arc::new(Self {
            plan: Plan { target: watch.wrap(&plan.target), ..plan },
            watch,
            started: runtime::now(),
            progress: Progress::default(),
            state: Mutex::new(state),
            stopped: Event::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl Backups {
    /// Starts the schedule of a local store in `dir`.
    pub(crate) fn start(
        plan: Plan,
        writer: &Arc<Writer>,
        location: (&Arc<dyn Disk>, &Path),
    ) -> Result<Self> {
        let _entered = writer.runtime().enter();
        let state = State { is_responsible: true, ..State::default() };
        Self::run(Shared::new(plan, state), writer, location)
    }

    fn run(
        shared: Arc<Shared>,
        writer: &Arc<Writer>,
        (disk, dir): (&Arc<dyn Disk>, &Path),
    ) -> Result<Self> {
        let mut worker = Worker::new(Arc::clone(&shared), writer, disk, dir);
        let runtime = writer.runtime().clone();
        let job = runtime.upkeep(JobClass::Dedicated, move || worker.run())?;
        Ok(Self { runtime, shared, job })
    }

    /// Wakes the worker if it may have work. Returns whether to call this again in a second.
    pub(crate) fn review(&self, writer: &Writer) -> bool {
        let mut state = self.shared.state();
        let is_behind = state.archived.is_none_or(|(index, _)| index != writer.engine().applied());
        let is_awaited = is_behind || state.is_shared();
        state.waiting_since = is_awaited.then(|| state.waiting_since.unwrap_or_else(runtime::now));

        let must_run = is_behind && state.is_responsible;
        #[cfg(feature = "replicated")]
        let must_run = must_run | cluster::review(&mut state, writer);
        drop(state);
        if must_run {
            self.job.wake();
        }
        is_awaited
    }

    /// Has the worker use the target unless it has just done so. An idle store would otherwise not
    /// notice that the target has gone, although somebody asks for its health.
    pub(crate) fn probe(&self) {
        let state = self.shared.state();
        let is_old = state.archived.is_some_and(|(_, began)| runtime::since(began) >= LOG_INTERVAL);
        if is_old && state.is_responsible {
            self.job.wake();
        }
    }

    pub(crate) fn hurry(&self) -> Hurry<'_> {
        self.shared.state().erasures += 1;
        self.job.wake();
        Hurry(&self.shared)
    }

    pub(crate) fn target(&self) -> &Target {
        &self.shared.plan.target
    }

    pub(crate) fn status(&self) -> Status {
        self.shared.state().status.clone()
    }

    /// Returns the most severe problem of the backups.
    pub(crate) fn problem(&self, writer: &Writer) -> Option<Problem> {
        let mut state = self.shared.state();
        if let Some(error) = &state.status.error {
            let description = format!("the backups fail: {error}");
            let remedy = "Remove the cause. The backups then go on by themselves.";
            return Some(Problem::warning(ProblemKind::BackupFailing, description, remedy));
        }

        let running = runtime::since(self.shared.started);
        let last_ms = state.status.last_backup_ms;
        let age = match last_ms {
            0 => running,
            _ => state.newest.age(last_ms, writer.clock().wall_ms()).unwrap_or_default(),
        };
        let waited = state.waiting_since.map(runtime::since).unwrap_or_default();
        let gap = state.gaps.as_ref().and_then(|gaps| gaps.gap(writer.engine()));

        let (severity, description) = if let Some(silence) = self.shared.watch.overdue() {
            let url = self.shared.plan.target.url();
            (Severity::Warning, format!("{url} has not answered for {} s", silence.as_secs()))
        } else if waited > STALLED_AFTER {
            (Severity::Warning, format!("the log has not been archived for {} s", waited.as_secs()))
        } else if let Some(last) = gap {
            (Severity::Warning, format!("the commits after {last} need a new backup"))
        } else if is_overdue(age, self.shared.plan.retention.every, running) {
            (Severity::Warning, format!("no backup has been completed for {} s", age.as_secs()))
        } else if last_ms == 0 {
            (Severity::Notice, "no complete backup is known yet".into())
        } else {
            return None;
        };
        let remedy = "If this lasts, check the speed of the target and the health of all nodes.";
        Some(Problem::new(ProblemKind::BackupLate, severity, description, remedy))
    }

    /// Makes the worker begin its last round, and returns when that was first asked for.
    pub(crate) fn begin_stop(&self) -> Instant {
        let began = *self.shared.state().stopping_since.get_or_insert_with(|| self.runtime.now());
        self.job.wake();
        began
    }

    /// Waits for the worker's last round. Returns false if the worker hangs and is left behind.
    pub(crate) fn stop(&self) -> bool {
        let began = self.begin_stop();
        let has_stopped_within = |limit: Duration| {
            let stopped = self.shared.stopped.listen();
            let left = limit.saturating_sub(self.runtime.since(began));
            let has_stopped = self.shared.state().has_stopped;
            has_stopped || self.runtime.block_on(left, stopped).is_some()
        };

        // A backup gets some time to finish, or a program that runs only briefly would never have
        // one. The rest of the time is for the log.
        has_stopped_within(STOP_TIMEOUT / 2) || {
            self.shared.progress.cancel();
            has_stopped_within(STOP_TIMEOUT)
        }
    }
}

/// Returns an archiver for the store in `dir` whose writer this is.
pub(crate) fn open_archiver(
    writer: &Writer,
    (disk, dir): (&Arc<dyn Disk>, &Path),
    target: &Target,
) -> Result<Archiver, Error> {
    writer.role().check_writable().map_err(|error| Error::InvalidInput(error.to_string()))?;
    #[cfg(feature = "replicated")]
    if let Some(replica) = writer.role().replica() {
        let epochs = Box::new(replica.epochs_for_backups());
        return Arc::clone(&replica.proposer().host).archiver(target, epochs);
    }

    let archive = target.archive_of(Arc::clone(disk), dir, None, GroupId::FIRST)?;
    let epochs = (*writer.positions().epochs).clone();
    let source = LocalStore { store: Embedded(writer.engine().clone()), epochs };
    Ok(Archiver::new(source, archive))
}
