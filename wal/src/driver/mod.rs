//! Runs the [state machine](crate::write) against a disk, from many threads.
//!
//! [`Shared`] is the state behind every handle of a log. The threads that wait for a commit also
//! perform it ([`commit`]). A [background worker](worker) does everything else, except
//! saving the [`watermark`].
//!
//! | module | purpose |
//! |---|---|
//! | `commit`, `waiters`, `watch` | group commit, and the threads and tasks that wait for it |
//! | `preallocation`, `throttle` | creating segments before they are needed |
//! | `truncation`, `closing` | dropping records, starting a segment on request, and closing |
//! | `scrub_state` | the corruption that has been found in the open log |
//!
//! The main lock, `Shared::state`, is released before each write of a group and each call of the
//! hook.

mod closing;
mod commit;
mod preallocation;
pub(crate) mod scrub_state;
mod throttle;
mod truncation;
mod waiters;
mod watch;
mod watermark;
mod worker;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use strandline_disk::pool::Job;
use strandline_disk::{Disk, Lock, WriteQueue, blocking};

use self::preallocation::Preallocator;
use self::scrub_state::{ScrubCursor, ScrubState};
use self::waiters::Waiters;
pub(crate) use self::watch::Watch;
use self::watermark::WatermarkSaver;
use self::worker::WorkerLink;
use crate::recovery::{self, Recovery};
use crate::segments::{LOCK_FILE, LiveSegment};
use crate::sync::{Mutex, MutexGuard, lock};
use crate::write::{AppendLimits, Core};
use crate::{Lsn, Options, Result};

/// A function that is called with the durable LSN whenever that advances, before the waiting
/// threads are woken. Several threads may call it at the same time, and an LSN may be repeated.
pub type DurableHook = Box<dyn Fn(Lsn) + Send + Sync>;

/// The state shared by all handles, readers and threads of one log.
pub(crate) struct Shared {
    state: Mutex<State>,
    queue: Box<dyn WriteQueue>,
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    pub limits: AppendLimits,
    pub hook: OnceLock<DurableHook>,
    preallocator: Preallocator,
    /// Held during a repair, a truncation or a reset, which must not overlap. The list holds
    /// repaired segments whose rename could not be synced. Its reference counts as a reader, which
    /// keeps their files from being recycled.
    layout: Mutex<Vec<Arc<LiveSegment>>>,
    scrub_cursor: Mutex<ScrubCursor>,
    scrub_state: Mutex<ScrubState>,
    /// Held while the watermark is written.
    watermark_file: Mutex<()>,
    /// The directory lock, released when the log is closed.
    dir_lock: Mutex<Option<Box<dyn Lock>>>,
}

/// The data under the log's main lock.
pub(crate) struct State {
    pub core: Core,
    pub waiters: Waiters,
    worker: WorkerLink,
    watermark: WatermarkSaver,
    /// The job that commits for async tasks, once one has waited.
    committer: Option<Job>,
    /// Why a closed log had been poisoned. An iterator from `Wal::tail` must report this error, and
    /// not end as it does after a clean close.
    failure_before_close: Option<String>,
    /// The bytes of records that the disk's I/O budget has been told about.
    reported_bytes: u64,
    /// Whether a non-blocking caller must be woken when a segment becomes available.
    loop_awaits_segment: bool,
}

impl Shared {
    /// Locks the directory and recovers the log in it, or creates one.
    pub(crate) fn recover(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: Options,
    ) -> Result<(Arc<Self>, Recovery)> {
        options.validate()?;
        disk.create_dir_all(dir)?;
        let dir_lock = disk.lock(&dir.join(LOCK_FILE))?;
        let queue = if options.events { disk.event_queue()? } else { disk.write_queue()? };

        let (recovered, recovery) = recovery::recover(&*disk, &*queue, dir, &options)?;
        let preallocator = Preallocator::new(dir, &disk.list(dir)?);

        let mut depth_max = disk.profile().depth_max.max(1);
        if options.depth_max > 0 {
            depth_max = depth_max.min(options.depth_max);
        }
        let limits = AppendLimits::new(&options);
        let is_deferred = options.defer_preallocation && recovery.closed;
        let watermark = WatermarkSaver::new(recovered.watermark);
        let mut core = Core::new(options, depth_max, recovered, disk.now());
        core.pool_mut().set_deferred(is_deferred);

        let state = State {
            watermark,
            core,
            waiters: Waiters::new(recovery.last),
            worker: WorkerLink::default(),
            committer: None,
            failure_before_close: None,
            reported_bytes: 0,
            loop_awaits_segment: false,
        };
        let shared = Shared {
            state: Mutex::new(state),
            queue,
            disk,
            dir: dir.to_path_buf(),
            limits,
            hook: OnceLock::new(),
            preallocator,
            layout: Mutex::new(Vec::new()),
            scrub_cursor: Mutex::new(None),
            scrub_state: Mutex::new(ScrubState::default()),
            watermark_file: Mutex::new(()),
            dir_lock: Mutex::new(Some(dir_lock)),
        };
        Ok((Arc::new(shared), recovery))
    }

    /// Makes a recovered log ready for appends.
    pub(crate) fn start(self: &Arc<Self>) -> Result<()> {
        let (fence, background) = {
            let core = &self.lock().core;
            (core.fence(), core.options().background)
        };
        // Fence a suspect tail before the caller or the worker can act on the log. Otherwise a
        // later recovery could find records there that a reader has already seen to be absent.
        if !fence.is_deferred {
            self.fence()?;
        }
        self.preallocate_at_open(background)?;
        if background {
            self.start_worker()?;
            self.start_watermark_job()?;
        }
        Ok(())
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Locks the state and advances the core's clock. Every caller that may start or complete a
    /// write uses this, because the latency of the write is measured with that clock.
    pub(crate) fn lock_now(&self) -> MutexGuard<'_, State> {
        let now = self.disk.now();
        let mut state = self.lock();
        state.core.tick(now);
        state
    }

    pub(crate) fn lock_layout(&self) -> MutexGuard<'_, Vec<Arc<LiveSegment>>> {
        blocking::assert_allowed("lock the layout of the log");
        lock(&self.layout)
    }

    /// Waits for a running step of the scrub, and keeps others from starting.
    pub(crate) fn scrub_cursor(&self) -> MutexGuard<'_, ScrubCursor> {
        blocking::assert_allowed("wait for the scrub of the log");
        lock(&self.scrub_cursor)
    }

    pub(crate) fn scrub_state(&self) -> MutexGuard<'_, ScrubState> {
        lock(&self.scrub_state)
    }
}
