//! Scheduled backups and the log archive.
//!
//! Each group for which this node is responsible has a thread, so a slow upload or an unreachable
//! target delays neither clients nor other groups. `strandline_backup::schedule` decides
//! what is due.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_backup::schedule::{
    Age, Program, STALLED_AFTER, STOP_TIMEOUT, Schedule, is_overdue,
};
use strandline_engine::Index;
use strandline_node::GroupId;
use strandline_node::backup::{self, Archiver, Created, Error, Progress, Reporters};
use strandline_node::breaker::CircuitBreaker;
use strandline_node::platform::channel::{self, Receiver, RecvTimeoutError};
use strandline_node::platform::clock::{self, Instant};
use strandline_node::platform::thread::{self, JoinHandle};

use super::{
    announce, back_up, candidates, check_complete, configured_url, groups, known_error,
    open_archiver, publish, publish_error,
};
use crate::backup::state::{Backups, SharedArchiver, Worker};
use crate::core::Store;
use crate::core::events::Event;
use crate::sync::lock;

/// How often a worker checks whether anything is due, and retries after a failure.
const TICK: Duration = Duration::from_secs(1);
/// After several failures in a row, the target is tried at this interval.
const BREAKER_COOLDOWN: Duration = Duration::from_secs(15);
/// The reason that is reported after [`STALLED_AFTER`].
const STALLED: &str = "its log has not been archived for 45 seconds";
/// The reason that is reported for a group on which no node reports.
const UNREPORTED: &str = "no node reports on it; give all nodes the same backup-to";

/// Starts and stops workers as the settings and the cluster change. Housekeeping calls this.
pub(crate) fn review(backups: &Arc<Backups>) {
    // `stop` takes the workers under this lock, so none is started after it.
    let mut workers = lock(&backups.workers);
    if backups.core.shutdown.is_asked() {
        return;
    }
    let Some(url) = configured_url(backups) else { return workers.clear() };

    let mut stores = backups.core.stores();
    workers.retain(|_, worker| {
        worker.url == url
            && stores.iter().any(|store| Arc::as_ptr(store) == worker.store.as_ptr())
            && worker.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    });
    stores.retain(|store| is_due(backups, store.id(), workers.get(&store.id())));
    workers.retain(|group, _| stores.iter().any(|store| store.id() == *group));
    if workers.is_empty() {
        lock(&backups.incomplete).take();
    }

    for store in stores {
        let worker = workers.entry(store.id()).or_insert_with(|| start(backups, &store, &url));
        announce_backup(backups, store.id(), worker);
        check_stalled(backups, store.id(), worker);
        check_gap(backups, &store, worker);
        check_overdue(backups, store.id(), worker);
    }
    check_unreported(backups);
}

/// Watches the groups for which this node cannot stand in. Their nodes may lack `backup-to`.
fn check_unreported(backups: &Backups) {
    let Some(node) = backups.core.node() else { return };
    for group in groups(backups) {
        // Nodes that are down have their own event.
        let candidates = candidates(node, group);
        if candidates.is_empty() || candidates.contains(&node.id()) {
            continue;
        }

        let now = Instant::now();
        let mut reporters = lock(&backups.reporters);
        let is_silent =
            reporters.entry(group).or_insert_with(|| Reporters::new(now)).take_alert(now);
        drop(reporters);
        if is_silent {
            let reason = UNREPORTED.into();
            backups.core.events.emit(Event::BackupFailed { group: group.0, reason });
        }
    }
}

/// Returns the archiver with which this node's schedule writes a group to `url`, if it does.
pub(super) fn archiver_of(
    backups: &Arc<Backups>,
    group: GroupId,
    url: &str,
) -> Option<Arc<SharedArchiver>> {
    // The target may have been set a moment ago.
    review(backups);
    let workers = lock(&backups.workers);
    workers.get(&group).filter(|worker| worker.url == url).map(|worker| worker.archiver.clone())
}

/// Returns whether this node must have a worker for a group.
fn is_due(backups: &Backups, group: GroupId, worker: Option<&Worker>) -> bool {
    let Some(node) = backups.core.node() else { return true };
    let candidates = candidates(node, group);
    let Some(rank) = candidates.iter().position(|id| *id == node.id()) else { return false };

    let now = Instant::now();
    let mut reporters = lock(&backups.reporters);
    let reporters = reporters.entry(group).or_insert_with(|| Reporters::new(now));
    reporters.is_due(&candidates[..rank], worker.map(|worker| worker.started), now)
}

/// A worker reports nothing during a backup, and other nodes would stand in for it.
fn announce_backup(backups: &Backups, group: GroupId, worker: &mut Worker) {
    if !worker.archiver.is_backing_up.load(Ordering::Relaxed) {
        worker.announced = Instant::now();
    } else if worker.announced.elapsed() >= Archiver::LOG_INTERVAL {
        worker.announced = Instant::now();
        announce(backups, group, &worker.url);
    }
}

/// Stops all workers and jobs. A worker that hangs on its target is left behind.
pub(crate) fn stop(backups: &Backups) {
    for task in lock(&backups.tasks).values() {
        task.progress.cancel();
    }
    let workers = std::mem::take(&mut *lock(&backups.workers)).into_values();
    let threads: Vec<_> = workers.filter_map(|mut worker| worker.thread.take()).collect();
    let started = Instant::now();
    while !threads.iter().all(JoinHandle::is_finished) && started.elapsed() < STOP_TIMEOUT {
        thread::sleep(Duration::from_millis(5));
    }
}

fn start(backups: &Arc<Backups>, store: &Arc<Store>, url: &str) -> Worker {
    let (stop, stopped) = channel::unbounded();
    let progress = Arc::<Progress>::default();
    let archiver = Arc::<SharedArchiver>::default();
    let started = Instant::now();

    let runner = Runner {
        backups: backups.clone(),
        group: store.id(),
        url: url.into(),
        progress: progress.clone(),
        shared: archiver.clone(),
        started,
    };
    // If no thread can be started, the next review tries again.
    let thread = thread::spawn("backup", move || runner.run(&stopped)).ok();

    let url = url.into();
    let store = Arc::downgrade(store);
    Worker {
        url,
        store,
        archiver,
        started,
        announced: started,
        is_stalled: false,
        gap: None,
        newest: Age::default(),
        progress,
        thread,
        _stop: stop,
    }
}

/// Returns whether no node has archived a group for too long, since its worker has `started`.
fn is_stalled(backups: &Backups, group: GroupId, started: Instant, now: Instant) -> bool {
    let archived = lock(&backups.archived).get(&group).copied();
    now - started.max(archived.unwrap_or(started)) > STALLED_AFTER
}

/// This is checked outside the worker, which may hang without an error.
fn check_stalled(backups: &Backups, group: GroupId, worker: &mut Worker) {
    let is_stalled = is_stalled(backups, group, worker.started, Instant::now());
    if is_stalled && !worker.is_stalled {
        let error = known_error(backups, group).unwrap_or_else(|| STALLED.into());
        publish_error(backups, group, &worker.url, Some(error));
    }
    if is_stalled {
        backups.core.events.emit(Event::BackupFailed { group: group.0, reason: STALLED.into() });
    }
    worker.is_stalled = is_stalled;
}

/// Reports that the store has given up log entries that were not archived. Each gap is reported
/// once, because a node that stands in for this one may still have the entries.
fn check_gap(backups: &Backups, store: &Store, worker: &mut Worker) {
    let gap = worker.archiver.gaps.get().and_then(|gaps| gaps.gap(store.engine()));
    if let Some(index) = gap
        && gap != worker.gap
    {
        backups.core.events.emit(Event::BackupGap { group: store.id().0, after_index: index.0 });
    }
    worker.gap = gap;
}

fn check_overdue(backups: &Backups, group: GroupId, worker: &mut Worker) {
    let last_ms = lock(&backups.groups).get(&group).map_or(0, |status| status.last_backup_ms);
    let age = match last_ms {
        0 => worker.started.elapsed(),
        _ => worker.newest.age(last_ms, backups.core.now_ms()).unwrap_or_default(),
    };
    if is_overdue(age, backups.core.config().backup_every, worker.started.elapsed()) {
        backups.core.events.emit(Event::BackupOverdue { group: group.0, age_s: age.as_secs() });
    }
}

/// The work of one group's thread.
struct Runner {
    backups: Arc<Backups>,
    group: GroupId,
    url: String,
    progress: Arc<Progress>,
    shared: Arc<SharedArchiver>,
    started: Instant,
}

impl Program for Runner {
    fn now_ms(&self) -> u64 {
        self.backups.core.now_ms()
    }

    fn back_up(&self, archiver: &mut Archiver) -> backup::Result<Created> {
        back_up(&self.backups, &self.shared, archiver, &self.url, &self.progress)
    }

    fn report_gap(&self, last: Index) {
        let gap = Event::BackupGap { group: self.group.0, after_index: last.0 };
        self.backups.core.events.emit(gap);
    }

    fn report_damage(&self, error: &Error) {
        let failure = Event::BackupFailed { group: self.group.0, reason: error.to_string() };
        self.backups.core.events.emit(failure);
    }
}

impl Runner {
    fn run(self, stopped: &Receiver<()>) {
        let mut schedule = Schedule::new(self.backups.core.config().backup_retention());
        let mut breaker = CircuitBreaker::new(BREAKER_COOLDOWN);
        let mut is_first = true;
        loop {
            if breaker.check(clock::steady_us()).is_ok() {
                match self.work(&mut schedule) {
                    Ok(false) => self.repeat_report(),
                    Err(Error::Cancelled) => {}
                    // A missing quorum has its own event, and a lasting one stalls the archive.
                    Err(Error::Unavailable(reason)) => tracing::debug!(reason, "a backup waits"),
                    result => {
                        breaker.record(result.is_ok(), clock::steady_us());
                        self.report(result.err(), std::mem::take(&mut is_first));
                    }
                }
            }
            if stopped.recv_timeout(TICK) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }
        if let Some(archiver) =
            lock(&self.shared.archiver).as_mut().filter(|archiver| archiver.times_ms().is_some())
            && let Err(error) = archiver.archive_log()
        {
            tracing::warn!(group = self.group.0, %error, "the last log entries were not archived");
        }
    }

    /// Does whatever is due, and returns whether there was anything.
    fn work(&self, schedule: &mut Schedule) -> backup::Result<bool> {
        // By a wrong clock, a backup could seem due, and would make the others seem older.
        if self.backups.core.store(self.group).is_some_and(|store| !store.group().knows_time()) {
            return Ok(false);
        }

        let mut slot = lock(&self.shared.archiver);
        let archiver = open_archiver(&self.backups, &mut slot, self.group, &self.url)?;
        self.shared.gaps.get_or_init(|| archiver.gap_monitor());

        let retention = self.backups.core.config().backup_retention();
        if !schedule.work(archiver, retention, Archiver::LOG_INTERVAL, self)? {
            return Ok(false);
        }
        self.backups.core.events.emit_change(Event::BackupGapEnded { group: self.group.0 });

        self.check_target(archiver)?;
        Ok(true)
    }

    /// Looks for the backups that have been reported for the other groups. One worker of each node
    /// does this.
    fn check_target(&self, archiver: &Archiver) -> backup::Result<()> {
        let backups = &self.backups;
        if lock(&backups.workers).keys().next() != Some(&self.group) {
            return Ok(());
        }

        let groups = groups(&self.backups);
        let known = lock(&backups.groups).clone();
        let reported = groups.iter().filter_map(|id| Some((*id, known.get(id)?.last_backup_ms)));
        let problem = match check_complete(archiver.archive(), reported.filter(|one| one.1 != 0)) {
            Err(Error::NoBackup(reason)) => Some(reason),
            checked => checked.map(|()| None)?,
        };
        *lock(&backups.incomplete) = problem;
        Ok(())
    }

    /// Repeats the times of the last report, so that a node which has just started learns them.
    fn repeat_report(&self) {
        let Some(archiver) = &*lock(&self.shared.archiver) else { return };
        let known = lock(&self.backups.groups).get(&self.group).cloned();
        if known.is_some_and(|status| status.error.is_none()) {
            publish(&self.backups, archiver, &self.url, None);
        }
    }

    /// Returns whether a success of this worker ends a failure that is open. That of another node
    /// which is still failing does not, unless this worker has just taken over.
    fn ends_failure(&self, is_first: bool) -> bool {
        let own = self.backups.core.node().map_or(0, |node| node.id().0);
        self.backups.core.events.open().iter().any(|record| match &record.event {
            Event::BackupFailed { group, reason } if *group == self.group.0 => {
                is_first || record.reporter == own || reason == STALLED || reason == UNREPORTED
            }
            _ => false,
        })
    }

    fn report(&self, error: Option<Error>, is_first: bool) {
        let group = self.group.0;
        let error = error.map(|error| error.to_string());
        let error = error.or_else(|| lock(&self.backups.incomplete).clone());
        // A node that cannot confirm its state succeeds without archiving anything.
        let is_stalled = is_stalled(&self.backups, self.group, self.started, Instant::now());
        let error = error.or_else(|| is_stalled.then(|| STALLED.into()));

        let events = &self.backups.core.events;
        match error.clone() {
            Some(reason) => events.emit(Event::BackupFailed { group, reason }),
            None if self.ends_failure(is_first) => events.emit(Event::BackupResumed { group }),
            None => {}
        }
        match &*lock(&self.shared.archiver) {
            Some(archiver) => publish(&self.backups, archiver, &self.url, error),
            None => publish_error(&self.backups, self.group, &self.url, error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_is_stalled_unless_it_makes_progress() {
        let backups = Backups::new(crate::fixture::core(""));
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let stalled = |seconds| is_stalled(&backups, GroupId::FIRST, start, at(seconds));
        assert_eq!([40, 50].map(stalled), [false, true]);

        lock(&backups.archived).insert(GroupId::FIRST, at(30));
        assert_eq!([70, 80].map(stalled), [false, true]);
    }
}
