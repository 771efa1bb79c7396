//! Scheduled backups and the log archive.
//!
//! Each group for which this node is responsible has a thread, so a slow upload or an unreachable
//! target delays neither clients nor other groups. The schedule counts from the newest backup in
//! the target, so restarts do not postpone it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use strandline_node::backup::{self, Archiver, Error, Progress};
use strandline_node::breaker::CircuitBreaker;
use strandline_node::{GroupId, clock};

use super::{
    back_up, candidates, configured_url, have_others_caught_up, open_archiver, prune, publish,
    publish_status,
};
use crate::state::backups::{Reporters, SharedArchiver, Status, Worker, lock};
use crate::state::events::Event;
use crate::state::{Server, Store};

/// How often a worker checks whether anything is due, and retries after a failure.
const TICK: Duration = Duration::from_secs(1);
/// After several failures in a row, the target is tried at this interval.
const BREAKER_COOLDOWN: Duration = Duration::from_secs(15);
/// A backup is overdue after one and a half intervals and this much more.
const OVERDUE_GRACE: Duration = Duration::from_secs(60);
/// How long a shutdown waits for the last entries to be archived.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// Starts and stops workers as the settings and the cluster change. Housekeeping calls this.
pub(crate) fn review(server: &Arc<Server>) {
    // `stop` takes the workers under this lock, so none is started after it.
    let mut workers = lock(&server.backups.workers);
    if server.shutdown.is_asked() {
        return;
    }
    let Some(url) = configured_url(server) else { return workers.clear() };

    let mut stores = server.stores();
    workers.retain(|_, worker| {
        worker.url == url
            && stores.iter().any(|store| Arc::as_ptr(store) == worker.store.as_ptr())
            && worker.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    });
    stores.retain(|store| is_due(server, store.id(), workers.get(&store.id())));
    workers.retain(|group, _| stores.iter().any(|store| store.id() == *group));

    for store in stores {
        let worker = workers.entry(store.id()).or_insert_with(|| start(server, &store, &url));
        announce_backup(server, store.id(), worker);
        check_overdue(server, store.id(), worker.started);
    }
}

/// Returns the archiver with which this node's schedule writes a group to `url`, if it does.
pub(super) fn archiver_of(
    server: &Arc<Server>,
    group: GroupId,
    url: &str,
) -> Option<Arc<SharedArchiver>> {
    // The target may have been set a moment ago.
    review(server);
    let workers = lock(&server.backups.workers);
    workers.get(&group).filter(|worker| worker.url == url).map(|worker| worker.archiver.clone())
}

/// Returns whether this node must have a worker for a group.
fn is_due(server: &Server, group: GroupId, worker: Option<&Worker>) -> bool {
    let Some(node) = server.node() else { return true };
    let candidates = candidates(node, group);
    let Some(rank) = candidates.iter().position(|id| *id == node.id()) else { return false };

    let (now, mut reporters) = (Instant::now(), lock(&server.backups.reporters));
    let reporters = reporters.entry(group).or_insert_with(|| Reporters::new(now));
    reporters.is_due(&candidates[..rank], worker.map(|worker| worker.started), now)
}

/// A worker reports nothing during a backup, and other nodes would stand in for it.
fn announce_backup(server: &Server, group: GroupId, worker: &mut Worker) {
    if !worker.archiver.is_backing_up.load(Ordering::Relaxed) {
        worker.announced = Instant::now();
    } else if worker.announced.elapsed() >= Archiver::LOG_INTERVAL {
        worker.announced = Instant::now();
        let error = lock(&server.backups.groups).get(&group).and_then(|it| it.error.clone());
        publish_status(server, group, &worker.url, Status { error, ..Status::default() });
    }
}

/// Stops all workers and jobs. A worker that hangs on its target is left behind.
pub(crate) fn stop(server: &Server) {
    server.backups.jobs.cancel();
    let workers = std::mem::take(&mut *lock(&server.backups.workers)).into_values();
    let threads: Vec<_> = workers.filter_map(|mut worker| worker.thread.take()).collect();
    let started = Instant::now();
    while !threads.iter().all(JoinHandle::is_finished) && started.elapsed() < STOP_TIMEOUT {
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn start(server: &Arc<Server>, store: &Arc<Store>, url: &str) -> Worker {
    let ((stop, stopped), progress) = (mpsc::channel(), Arc::<Progress>::default());
    let (archiver, started) = (Arc::<SharedArchiver>::default(), Instant::now());
    let schedule = Schedule {
        server: server.clone(),
        group: store.id(),
        url: url.into(),
        progress: progress.clone(),
        shared: archiver.clone(),
        archived: None,
    };
    let thread = std::thread::Builder::new().name("backup".into());
    // If no thread can be started, the next review tries again.
    let thread = thread.spawn(move || schedule.run(&stopped)).ok();
    let (url, store) = (url.into(), Arc::downgrade(store));
    Worker { url, store, archiver, started, announced: started, progress, thread, _stop: stop }
}

/// This is checked outside the worker, which may be stuck.
fn check_overdue(server: &Server, group: GroupId, started: Instant) {
    let last_ms = lock(&server.backups.groups).get(&group).map_or(0, |it| it.last_backup_ms);
    let age = match last_ms {
        0 => started.elapsed(),
        _ => Duration::from_millis(clock::now_ms().saturating_sub(last_ms)),
    };
    let limit = server.config().backup_every * 3 / 2 + OVERDUE_GRACE;
    if age > limit && started.elapsed() > OVERDUE_GRACE {
        server.events.emit(Event::BackupOverdue { group: group.0, age_s: age.as_secs() });
    }
}

struct Schedule {
    server: Arc<Server>,
    group: GroupId,
    url: String,
    progress: Arc<Progress>,
    shared: Arc<SharedArchiver>,
    /// When the log was last archived.
    archived: Option<Instant>,
}

impl Schedule {
    fn run(mut self, stopped: &Receiver<()>) {
        let (mut breaker, mut has_failed) = (CircuitBreaker::new(BREAKER_COOLDOWN), false);
        loop {
            if breaker.check(clock::steady_us()).is_ok() {
                match self.work() {
                    Ok(false) | Err(Error::Cancelled) => {}
                    // A missing quorum has its own event, and a lasting one makes the backup
                    // overdue.
                    Err(Error::Unavailable(reason)) => tracing::debug!(reason, "a backup waits"),
                    result => {
                        breaker.record(result.is_ok(), clock::steady_us());
                        let had_failed = std::mem::replace(&mut has_failed, result.is_err());
                        self.report(result.err(), had_failed);
                    }
                }
            }
            if stopped.recv_timeout(TICK) != Err(RecvTimeoutError::Timeout) {
                break;
            }
        }
        if let Some(archiver) =
            lock(&self.shared.archiver).as_mut().filter(|it| it.times_ms().is_some())
            && let Err(error) = archiver.archive_log()
        {
            tracing::warn!(group = self.group.0, %error, "the last log entries were not archived");
        }
    }

    /// Does whatever is due, and returns whether there was anything.
    fn work(&mut self) -> backup::Result<bool> {
        let mut slot = lock(&self.shared.archiver);
        let archiver = open_archiver(&self.server, &mut slot, self.group, &self.url)?;
        if self.shared.has_spare_backup.load(Ordering::Relaxed)
            && have_others_caught_up(&self.server, archiver)
        {
            prune(&self.server, &self.shared, archiver);
        }

        let every = self.server.config().backup_every;
        let is_backup_due = |archiver: &Archiver| {
            let age_ms =
                archiver.times_ms().map(|(at_ms, _)| clock::now_ms().saturating_sub(at_ms));
            age_ms.is_none_or(|age_ms| Duration::from_millis(age_ms) >= every)
        };
        let is_log_due = self.archived.is_none_or(|at| at.elapsed() >= Archiver::LOG_INTERVAL);
        if is_backup_due(archiver) {
            // An earlier run of this node or another node may have taken one.
            archiver.resume()?;
        } else if !is_log_due {
            return Ok(false);
        }
        let started = Instant::now();
        match archiver.archive_log() {
            Err(Error::Gap(index)) if self.archived.is_some() => tracing::warn!(
                group = self.group.0,
                "the log archive has a gap after index {index}, so a new backup is taken"
            ),
            Err(Error::Gap(_)) => {}
            archived => archived?,
        }
        self.archived = None;
        if is_backup_due(archiver) {
            back_up(&self.server, &self.shared, archiver, &self.url, &self.progress)?;
        }
        self.archived = Some(started);
        Ok(true)
    }

    fn report(&self, error: Option<Error>, had_failed: bool) {
        let (group, error) = (self.group.0, error.map(|error| error.to_string()));
        match &error {
            Some(reason) => {
                self.server.events.emit(Event::BackupFailed { group, reason: reason.clone() })
            }
            None if had_failed => self.server.events.emit(Event::BackupResumed { group }),
            None => {}
        }
        match &*lock(&self.shared.archiver) {
            Some(archiver) => publish(&self.server, archiver, &self.url, error),
            None => {
                let status = Status { error, ..Status::default() };
                publish_status(&self.server, self.group, &self.url, status);
            }
        }
    }
}
