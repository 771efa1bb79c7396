//! The job that takes a store's backups, archives its log and prunes.
//!
//! Each run is one *round*, which does whatever is due. It may take long, and holds no handle of
//! the store meanwhile, so that the store can close without it.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use strandline_backup::schedule::{Program, Schedule, Status};
use strandline_backup::{Archiver, Created, Error, Result};
use strandline_disk::pool::Next;
use strandline_disk::{Disk, canary, runtime};
use strandline_engine::Index;

use super::{LOG_INTERVAL, Shared, open_archiver};
use crate::writer::Writer;

/// The pause after a failure doubles from the first of these to the second.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(8);
/// The interval between rounds while an erasure waits for them.
const HURRIED_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Worker {
    context: Arc<Context>,
    /// `None` until it has been opened, and while another node is responsible.
    archiver: Option<Archiver>,
    schedule: Schedule,
    /// When the last round has failed, and the pause after that.
    failed: Option<(Instant, Duration)>,
}

/// The store, as the schedule and the archiver see it.
struct Context {
    shared: Arc<Shared>,
    writer: Weak<Writer>,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Whether this round has archived all acknowledged writes. A node that cannot confirm its
    /// state succeeds without that.
    has_archived: AtomicBool,
}

impl Worker {
    pub(super) fn new(
        shared: Arc<Shared>,
        writer: &Arc<Writer>,
        disk: &Arc<dyn Disk>,
        dir: &Path,
    ) -> Self {
        let schedule = Schedule::new(shared.plan.retention);
        let is_responsible = shared.state().is_responsible;
        let context = Arc::new(Context {
            shared,
            writer: Arc::downgrade(writer),
            disk: Arc::clone(disk),
            dir: dir.into(),
            has_archived: AtomicBool::new(false),
        });

        // The archiver must hold the log before the program's first write can cause a trim. After
        // an error, the first round tries again and reports it.
        let archiver = is_responsible.then(|| context.open_archiver().ok()).flatten();
        Self { context, archiver, schedule, failed: None }
    }

    pub(super) fn run(&mut self) -> Next {
        let state = self.context.shared.state();
        let is_responsible = state.is_responsible && !state.has_stopped;
        let is_stopping = state.stopping_since.is_some();
        let is_hurried = state.erasures > 0;
        drop(state);

        if is_stopping || !is_responsible {
            if is_responsible && let Err(error) = self.round(Duration::ZERO) {
                let dir = self.context.dir.display();
                tracing::warn!(%dir, %error, "the last commits may not have been archived");
            }
            self.retire(is_stopping);
            return Next::WhenWoken;
        }
        if self.failed.is_some() && canary!("library/backups-end-at-a-failure") {
            return Next::WhenWoken;
        }
        let rest = self.failed.map(|(at, pause)| pause.saturating_sub(runtime::since(at)));
        if let Some(rest) = rest.filter(|rest| !rest.is_zero()) {
            return Next::After(rest);
        }

        match self.round(if is_hurried { Duration::ZERO } else { LOG_INTERVAL }) {
            Ok(until_backup) => {
                self.failed = None;
                Next::After(if is_hurried { HURRIED_INTERVAL } else { until_backup })
            }
            Err(error) => Next::After(self.note_failure(&error)),
        }
    }

    /// Does whatever is due, and returns the time until the next backup.
    fn round(&mut self, log_interval: Duration) -> Result<Duration> {
        let context = &self.context;
        let retention = context.shared.plan.retention;
        let began = runtime::now();
        let writer = context.writer()?;
        let applied = writer.engine().applied();
        // By a wrong clock, a backup could seem due, and would make the others seem older.
        if !writer.role().knows_time() {
            return Err(Error::Unavailable("it does not know the time of its group yet".into()));
        }
        drop(writer);

        let archiver = match &mut self.archiver {
            Some(archiver) => archiver,
            none => none.insert(context.open_archiver()?),
        };
        // A round that had nothing to do would not show that a failure has ended.
        let log_interval = if self.failed.is_some() { Duration::ZERO } else { log_interval };
        context.has_archived.store(false, Ordering::Relaxed);
        self.schedule.work(archiver, retention, log_interval, &**context)?;

        if context.has_archived.load(Ordering::Relaxed) {
            context.shared.state().archived = Some((applied, began));
            context.report(self.status(None));
        }
        let archiver = self.archiver.as_ref().expect("it was opened above");
        Ok(self.schedule.until_backup(archiver, retention, &**context))
    }

    fn status(&self, error: Option<String>) -> Status {
        let times_ms = self.archiver.as_ref().and_then(Archiver::times_ms);
        let (last_backup_ms, last_archive_ms) = times_ms.unwrap_or_default();
        Status { last_backup_ms, last_archive_ms, error, ..Status::default() }
    }

    /// Reports a failed round, and returns the pause before the next.
    fn note_failure(&mut self, error: &Error) -> Duration {
        // A missing leader is a problem of its own, and a lasting one makes the backups late.
        let pause = if matches!(error, Error::Unavailable(_) | Error::Cancelled) {
            RETRY_PAUSE_MIN
        } else {
            self.context.report(self.status(Some(error.to_string())));
            self.failed.map_or(RETRY_PAUSE_MIN, |(_, pause)| RETRY_PAUSE_MAX.min(2 * pause))
        };
        self.failed = Some((runtime::now(), pause));
        pause
    }

    /// Lets go of the log, because another node has taken over or the store is closing.
    fn retire(&mut self, is_stopping: bool) {
        let shared = &self.context.shared;
        self.archiver = None;
        self.schedule = Schedule::new(shared.plan.retention);
        self.failed = None;

        let mut state = shared.state();
        state.gaps = None;
        state.archived = None;
        state.has_stopped = is_stopping;
        if is_stopping {
            shared.stopped.notify(usize::MAX);
        }
    }
}

impl Context {
    fn writer(&self) -> Result<Arc<Writer>> {
        self.writer.upgrade().ok_or(Error::Cancelled)
    }

    fn open_archiver(self: &Arc<Self>) -> Result<Archiver> {
        let location = (&self.disk, &*self.dir);
        let mut archiver = open_archiver(&*self.writer()?, location, &self.shared.plan.target)?;
        // A node that takes over may never have seen the target with its volume mounted.
        #[cfg(feature = "replicated")]
        if super::cluster::is_target_used(&self.shared) {
            archiver.archive().note_backup()?;
        }

        // This also happens during a long backup, which must not look like a stall.
        let context = Arc::clone(self);
        archiver.on_archived(move || {
            context.has_archived.store(true, Ordering::Relaxed);
            let error = context.shared.state().status.error.clone();
            context.report(Status { error, ..Status::default() });
        });
        self.shared.state().gaps = Some(archiver.gap_monitor());
        Ok(archiver)
    }

    /// Tells this node and all others that the archive has advanced, or why it has not.
    fn report(&self, status: Status) {
        let Ok(writer) = self.writer() else { return };
        #[cfg(feature = "replicated")]
        super::cluster::publish(&writer, &self.shared, &status);

        let mut state = self.shared.state();
        state.waiting_since.take_if(|_| status.error.is_none());
        state.status.merge(status, writer.clock().wall_ms());
    }
}

impl Program for Context {
    fn now_ms(&self) -> u64 {
        self.writer().map_or(0, |writer| writer.clock().wall_ms())
    }

    fn back_up(&self, archiver: &mut Archiver) -> Result<Created> {
        let Shared { plan, progress, .. } = &*self.shared;
        let created = archiver.backup(progress)?;

        let dir = self.dir.display();
        let url = archiver.archive().url();
        let bytes = created.uploaded_bytes;
        tracing::info!(%dir, url, name = created.backup.name(), bytes, "took a backup");
        if archiver.has_rival() {
            tracing::warn!(%dir, url, "the target has another history too, such as that of a copy");
        }

        match archiver.archive().prune(plan.retention, false, progress) {
            // The next backup prunes again.
            Ok(_) | Err(Error::Busy { .. } | Error::Cancelled) => {}
            Err(error) => tracing::warn!(%dir, %error, "old backups were not pruned"),
        }
        Ok(created)
    }

    fn report_gap(&self, last: Index) {
        let dir = self.dir.display();
        tracing::warn!(%dir, last = last.0, "the log archive has a gap, which a new backup ends");
    }

    fn report_damage(&self, error: &Error) {
        let dir = self.dir.display();
        tracing::error!(%dir, %error, "the newest backup is damaged, so a new one is taken");
    }
}
