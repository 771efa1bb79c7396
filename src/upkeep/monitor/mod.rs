//! Watches a store: counts its commits, finds its problems, logs them, and keeps its backups going.
//!
//! A job examines the store once a second, and logs each problem when it appears and when it ends.
//! `Db::health` makes the same examination on its caller's thread. Some problems, such as a disk
//! that hangs, show only over time, which is why the job runs even if nobody asks.
//!
//! The job of a local store sleeps while the store is idle, and a commit wakes it. That of a
//! replica never sleeps, because other nodes change its state.
//!
//! | module | purpose |
//! |---|---|
//! | [`commits`] | counts and times the commits |
//! | `examiner` | finds the problems of this node's requests, disk, files and clock |
//! | `cluster` | finds those of a replica's group |

#[cfg(feature = "replicated")]
pub(crate) mod cluster;
pub(crate) mod commits;
mod examiner;
#[cfg(test)]
mod problem_tests;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use strandline_disk::Disk;
use strandline_disk::platform::fork;
use strandline_disk::pool::{JobClass, Next};
use strandline_disk::runtime::Job;
use strandline_disk::sync::lock;
use strandline_engine::Index;

use self::commits::{Commits, Timer};
use self::examiner::Examiner;
#[cfg(feature = "backup")]
use super::backups::Backups;
use crate::commit::Write;
use crate::writer::Writer;
use crate::{Options, Position, Problem, ProblemKind, Result, Severity};

const TICK: Duration = Duration::from_secs(1);

/// Dropping it stops its job and the backups, which must happen before the writer is dropped.
pub(crate) struct Monitor {
    shared: Arc<Shared>,
    /// `None` in a store that is read-only.
    job: Option<Arc<Job>>,
    /// The value of `fork::count` when the store was opened.
    forks: u64,
}

struct Shared {
    writer: Weak<Writer>,
    dir: PathBuf,
    /// Whether the job is certain to run at least twice more.
    is_awake: AtomicBool,
    never_rests: AtomicBool,
    commits: Commits,
    examiner: Mutex<Examiner>,
    /// The problems that have been logged, and whose end has not.
    logged: Mutex<Vec<Problem>>,
    #[cfg(feature = "backup")]
    backups: std::sync::OnceLock<Backups>,
}

/// The counters that the job has read at its last run.
#[derive(Default)]
struct Seen {
    applied: Index,
    stalled: Duration,
    repairs: u64,
}

impl Monitor {
    pub(crate) fn new(
        writer: &Arc<Writer>,
        disk: &Arc<dyn Disk>,
        dir: &Path,
        options: &Options,
    ) -> Result<Self> {
        let has_job = !options.is_read_only;
        let sync_interval = has_job.then_some(options.sync_interval);
        let shared = Arc::new(Shared {
            writer: Arc::downgrade(writer),
            dir: dir.into(),
            is_awake: AtomicBool::new(!has_job),
            never_rests: AtomicBool::new(false),
            commits: Commits::new(options.runtime.clone()),
            examiner: Mutex::new(Examiner::new(Arc::clone(disk), dir, sync_interval)),
            logged: Mutex::default(),
            #[cfg(feature = "backup")]
            backups: std::sync::OnceLock::new(),
        });

        let own = Arc::clone(&shared);
        let mut seen = Seen::default();
        let job =
            has_job.then(|| options.runtime.upkeep(JobClass::Commit, move || own.tick(&mut seen)));
        Ok(Self { shared, job: job.transpose()?.map(Arc::new), forks: fork::count() })
    }

    /// Keeps the job from resting, for a store whose problems can begin on other nodes.
    #[cfg(feature = "replicated")]
    pub(crate) fn watch_continuously(&self) {
        self.shared.never_rests.store(true, Ordering::Relaxed);
        self.wake();
    }

    pub(crate) fn commits(&self) -> &Commits {
        &self.shared.commits
    }

    /// Call this before a write is committed, and pass the result to
    /// [`end_commit`](Self::end_commit).
    #[inline]
    pub(crate) fn begin_commit(&self, write: &Write) -> Timer<'_> {
        // The commit may never return, and the job must then notice that the disk hangs.
        self.keep_awake();
        self.shared.commits.begin(write)
    }

    #[inline]
    pub(crate) fn end_commit(&self, timer: Timer<'_>, outcome: &Result<Position>) {
        self.shared.commits.end(timer, outcome);
        // The commit may have waited for so long that the job has gone to sleep.
        self.keep_awake();
    }

    #[inline]
    fn keep_awake(&self) {
        if !self.shared.is_awake.load(Ordering::Relaxed) {
            self.wake();
        }
    }

    #[cold]
    fn wake(&self) {
        if let Some(job) = self.job.as_ref().filter(|_| !self.is_forked()) {
            self.shared.is_awake.store(true, Ordering::Relaxed);
            job.wake();
        }
    }

    /// After a fork, a thread that no longer exists may hold any of the locks.
    fn is_forked(&self) -> bool {
        fork::count() != self.forks
    }

    /// Returns the present problems of the store whose writer this is.
    pub(crate) fn problems(&self, writer: &Writer) -> Vec<Problem> {
        let _entered = writer.runtime().enter();
        #[cfg(feature = "backup")]
        if let Some(backups) = self.backups() {
            backups.probe();
        }

        // Only the job logs, because a subscriber may block.
        let problems = self.shared.problems(writer);
        let logged = lock(&self.shared.logged);
        let is_logged =
            logged.len() == problems.len() && problems.iter().all(|one| one.is_among(&logged));
        drop(logged);
        if !is_logged {
            self.keep_awake();
        }
        problems
    }

    /// Returns the scheduled backups, if there are any.
    #[cfg(feature = "backup")]
    pub(crate) fn backups(&self) -> Option<&Backups> {
        self.shared.backups.get().filter(|_| !self.is_forked())
    }

    #[cfg(feature = "backup")]
    pub(crate) fn keep_backups(&self, backups: Backups) {
        assert!(self.shared.backups.set(backups).is_ok(), "a store has one schedule");
        self.wake();
    }

    /// Archives the last commits, and stops the jobs. Returns false if the target hangs, so that an
    /// archiver still has a handle of the engine.
    pub(crate) fn stop(&self) -> bool {
        if let Some(job) = &self.job {
            job.stop();
        }
        #[cfg(feature = "backup")]
        if let Some(backups) = self.backups() {
            return backups.stop();
        }
        true
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        if self.is_forked() {
            std::mem::forget((Arc::clone(&self.shared), self.job.take()));
        } else if !self.stop()
            && let Some(writer) = self.shared.writer.upgrade()
        {
            // The archiver would keep the directory locked.
            let _ = writer.close();
        }
    }
}

impl Shared {
    fn problems(&self, writer: &Writer) -> Vec<Problem> {
        let mut problems = lock(&self.examiner).examine(writer, &self.commits.requests);
        #[cfg(feature = "backup")]
        problems.extend(self.backups.get().and_then(|backups| backups.problem(writer)));
        if strandline_disk::canary!("library/monitor-misses-critical-problems") {
            problems.retain(|problem| problem.severity != Severity::Critical);
        }
        problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
        problems
    }

    /// One run of the job.
    fn tick(&self, seen: &mut Seen) -> Next {
        let Some(writer) = self.writer.upgrade() else { return Next::WhenWoken };
        let engine = writer.engine();
        self.commits.restart_sampling();

        let applied = engine.applied();
        let is_active = std::mem::replace(&mut seen.applied, applied) != applied
            || engine.log().last().0 > engine.durable().0
            || self.never_rests.load(Ordering::Relaxed);
        #[cfg(feature = "backup")]
        let is_active = is_active | self.backups.get().is_some_and(|all| all.review(&writer));

        self.log_changes(self.problems(&writer));
        let is_active = is_active || lock(&self.examiner).is_watching();
        self.log_counters(&writer, seen);

        // A commit may have found the flag set just before it is cleared here. One more run
        // follows, which sees that commit.
        let was_awake = self.is_awake.swap(is_active, Ordering::Relaxed);
        if is_active || was_awake { Next::After(TICK) } else { Next::WhenWoken }
    }

    fn log_changes(&self, problems: Vec<Problem>) {
        let before = std::mem::replace(&mut *lock(&self.logged), problems.clone());
        let dir = tracing::field::display(self.dir.display());

        for problem in problems.iter().filter(|problem| !problem.is_among(&before)) {
            let Problem { kind, node, description, remedy, .. } = problem;
            if problem.severity == Severity::Critical {
                tracing::error!(dir, problem = %kind, node, remedy, "{description}");
            } else if problem.severity == Severity::Warning || *kind == ProblemKind::DiskNotDurable
            {
                tracing::warn!(dir, problem = %kind, node, remedy, "{description}");
            } else {
                tracing::info!(dir, problem = %kind, node, remedy, "{description}");
            }
        }
        for Problem { kind, node, .. } in &before {
            if !problems.iter().any(|one| (&one.kind, &one.node) == (kind, node)) {
                tracing::info!(dir, problem = %kind, node, "the problem has ended");
            }
        }
    }

    /// Logs the events that can begin and end between two runs.
    fn log_counters(&self, writer: &Writer, seen: &mut Seen) {
        let dir = tracing::field::display(self.dir.display());
        let tree = writer.engine().stats().0;

        let stalled = tree.throttle.stopped.saturating_sub(seen.stalled);
        if !stalled.is_zero() {
            tracing::warn!(dir, ?stalled, "writers had to wait for flushes or compactions");
        }
        if tree.scrub_repairs > seen.repairs {
            tracing::warn!(dir, "a corrupt file was replaced without a loss; check the disk");
        }
        seen.stalled = tree.throttle.stopped;
        seen.repairs = tree.scrub_repairs;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_job_of_an_idle_store_sleeps_until_the_next_commit() {
        let dir = tempfile::tempdir().unwrap();
        let db = crate::Db::open(&dir).unwrap();
        let monitor = db.store().monitor();
        // The test runs the job's slices itself.
        monitor.job.as_ref().unwrap().stop();
        let mut seen = Seen::default();

        for _ in 0..2 {
            db.put("key", "value").unwrap();
            assert!(monitor.shared.is_awake.load(Ordering::Relaxed));
            let runs = [(); 3].map(|()| monitor.shared.tick(&mut seen));
            assert_eq!(runs, [Next::After(TICK), Next::After(TICK), Next::WhenWoken]);
        }
    }
}
