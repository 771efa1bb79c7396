//! The log: open, append, wait, read, truncate, trim, close.
//!
//! ```text
//! append -> group being filled --+                       +-> durable prefix -> hook -> waiters
//!                                +-> sealed -> disk ---->+
//! (the next group fills meanwhile)    (several in flight)
//! ```

pub(crate) mod nonblocking;
pub(crate) mod ticket;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, PoisonError};

use crate::disk::{ALIGNMENT_MAX, Buffer, Disk, Lock, WriteQueue};
use crate::format::frame::GROUP_HEADER_LEN;
use crate::format::group::{Framed, Pending};
use crate::format::record::{self, Kind};
use crate::format::segment::{SegmentId, unfinished};
use crate::read::reader::Reader;
use crate::recovery::{self, Recovery};
use crate::repair::scrub::Scrubber;
use crate::sync::{Mutex, MutexGuard};
use crate::write::core::{Append, Bounds, Core, InUse, Refused};
use crate::write::waiters::Waiters;
use crate::{Error, Lsn, Options, Result, Stats, canary};

/// The file whose lock a log holds.
pub(crate) const LOCK_FILE: &str = "LOCK";

/// Called with the durable position whenever it has grown, before those who wait for it are woken.
/// Several threads may call it at once.
pub type DurableHook = Box<dyn Fn(Lsn) + Send + Sync>;

/// A durable log in one directory. A cheap handle: clones share the log.
///
/// ```
/// use strandline_wal::{Options, Wal, disk::RealDisk};
/// use std::sync::Arc;
///
/// let dir = std::env::temp_dir().join(format!("strandline-doc-{}", std::process::id()));
/// std::fs::create_dir_all(&dir)?;
/// let disk = Arc::new(RealDisk::open(&dir, None)?);
/// let options = Options { segment_size: 1 << 20, ..Options::default() };
/// let (wal, _recovery) = Wal::open(disk, &dir, options)?;
/// let lsn = wal.append(b"never lost")?;
/// wal.wait(lsn)?; // it is on disk now
/// let records = wal.reader(lsn).next_records()?.expect("it is durable");
/// for record in records.iter() {
///     assert_eq!(record.expect("checked when read").1.payload, b"never lost");
/// }
/// wal.close()?;
/// # std::fs::remove_dir_all(&dir)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Wal {
    pub(crate) shared: Arc<Shared>,
    /// Ends the housekeeping when the last handle is gone.
    _last_handle: Arc<LastHandle>,
}

/// What all handles, readers and drivers of a log share.
pub(crate) struct Shared {
    state: Mutex<State>,
    pub(crate) queue: Box<dyn WriteQueue>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) dir: PathBuf,
    /// Called when the durable position has grown.
    pub(crate) hook: std::sync::OnceLock<DurableHook>,
    /// The number of the next segment file.
    pub(crate) next_segment: AtomicU64,
    /// Held while spares are made in the log's own directory. Those that an earlier life did not finish are removed first.
    pub(crate) making: Mutex<Vec<PathBuf>>,
    /// How many wait for a spare.
    pub(crate) spares_awaited: AtomicU32,
    /// Held while segments are replaced, or the log is truncated or begun anew.
    pub(crate) layout: Mutex<()>,
    /// Where a verification of the open log is, and what it has found.
    pub(crate) scrubber: Mutex<Scrubber>,
    /// Replaced segments whose new file may lose its name: never used for anything else.
    pub(crate) unsure: Mutex<Vec<Arc<InUse>>>,
    /// The directory lock, released when the log is closed.
    pub(crate) dir_lock: Mutex<Option<Box<dyn Lock>>>,
    bounds: Bounds,
}

/// What the lock protects.
pub(crate) struct State {
    pub core: Core,
    pub waiters: Waiters,
    /// Whether futures or callbacks have been used, and threads started for them.
    pub has_tasks: bool,
    /// Whether one could not be made for another reason.
    pub is_failing: bool,
    /// Whether an event loop was refused for want of a segment, and waits to be told of one.
    pub loop_waits: bool,
    /// Whether housekeeping has been told that there is something to do, and whether it looks at the tail by itself, soon.
    pub housekeeping_told: bool,
    pub background_worker_watches: bool,
    /// The thread that prepares spares and marks an idle tail.
    pub background_worker: Option<std::thread::Thread>,
}

struct LastHandle(Arc<Shared>);

impl Drop for LastHandle {
    fn drop(&mut self) {
        // Whoever wanted to know of errors called `close`.
        let _ = self.0.close();
    }
}

impl Shared {
    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        // A panic elsewhere while the lock was held broke an invariant there; the core asserts its own.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wal {
    /// Opens the log in `dir`, which is created if it is missing.
    ///
    /// # Errors
    ///
    /// [`Error::Locked`] if it is in use, [`Error::Corruption`] if records at its end are corrupt that were
    /// acknowledged (of others whoever reads them is told), [`Error::FormatVersion`] or [`Error::Foreign`] if it is not ours to read,
    /// [`Error::RemovedFeature`], and [`Error::Io`].
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, options: Options) -> Result<(Wal, Recovery)> {
        options.validate()?;
        disk.create_dir_all(dir)?;
        let dir_lock = disk.lock(&dir.join(LOCK_FILE))?;
        let queue = if options.events { disk.event_queue()? } else { disk.write_queue()? };
        let (start, recovery) = recovery::recover(&*disk, &*queue, dir, &options)?;
        let mut next_segment = 1;
        let mut left_over = Vec::new();
        for name in disk.list(dir)? {
            let unfinished = unfinished(&name);
            left_over.extend(unfinished.map(|_| dir.join(&name)));
            if let Some(id) = SegmentId::from_file_name(&name).or(unfinished) {
                next_segment = next_segment.max(id.0 + 1);
            }
        }
        let mut depth_max = disk.profile().depth_max.max(1);
        if options.depth_max > 0 {
            depth_max = depth_max.min(options.depth_max);
        }
        let background = options.background;
        let bounds = Bounds::new(&options);
        let core = Core::new(options, depth_max, start);
        let shared = Arc::new(Shared {
            state: Mutex::new(State {
                core,
                waiters: Waiters::new(recovery.last),
                has_tasks: false,
                is_failing: false,
                housekeeping_told: false,
                background_worker_watches: false,
                background_worker: None,
                loop_waits: false,
            }),
            queue,
            disk,
            dir: dir.to_path_buf(),
            hook: std::sync::OnceLock::new(),
            next_segment: AtomicU64::new(next_segment),
            making: Mutex::new(left_over),
            spares_awaited: AtomicU32::new(0),
            layout: Mutex::new(()),
            scrubber: Mutex::new(Scrubber::new()),
            unsure: Mutex::new(Vec::new()),
            dir_lock: Mutex::new(Some(dir_lock)),
            bounds,
        });
        let last_handle = Arc::new(LastHandle(shared.clone()));
        let wal = Wal { shared, _last_handle: last_handle };
        let shared = &wal.shared;
        // Before anybody is told what is there, and before the background worker comes.
        if !shared.lock().core.keeps_tail {
            shared.fence()?;
        }
        shared.prepare_at_opening(background)?;
        if background {
            let worker =
                shared.disk.background_worker().map(|slot| slot.get::<crate::BackgroundWorker>());
            worker.unwrap_or_default().keep(shared)?;
        }
        Ok((wal, recovery))
    }

    /// Has `hook` called whenever the durable position has grown. At most once per log.
    ///
    /// It must not hold a handle of the log, which would never be the last one then, nor call what waits for the log: that
    /// waits for the hook.
    ///
    /// # Panics
    ///
    /// If there is a hook already.
    pub fn set_hook(&self, hook: DurableHook) {
        assert!(self.shared.hook.set(hook).is_ok(), "a log has one hook");
    }

    /// Takes an entry; it is not durable yet. Returns its position.
    ///
    /// # Errors
    ///
    /// [`Error::TooLarge`], [`Error::Full`], [`Error::Poisoned`] or [`Error::Closed`]; nothing has
    /// changed then.
    pub fn append(&self, payload: &[u8]) -> Result<Lsn> {
        self.append_all(&[payload])
    }

    /// Takes entries, all or none, at consecutive positions. Returns the last one's. Waits if too
    /// much is waiting for the disk.
    ///
    /// # Errors
    ///
    /// As for [`append`](Wal::append).
    ///
    /// # Panics
    ///
    /// If there is no payload.
    pub fn append_all(&self, payloads: &[&[u8]]) -> Result<Lsn> {
        self.append_then(payloads, |_| ())
    }

    /// As [`append_all`](Wal::append_all), and calls `then` with the last position before anybody
    /// else can append or learn that the entries are durable. It must not call the log, which is locked meanwhile.
    ///
    /// # Errors
    ///
    /// As for [`append`](Wal::append); `then` is not called.
    ///
    /// # Panics
    ///
    /// If there is no payload.
    pub fn append_then(&self, payloads: &[&[u8]], then: impl FnOnce(Lsn)) -> Result<Lsn> {
        assert!(!payloads.is_empty(), "an append has at least one record");
        let mut append = self.prepare_append(payloads)?;
        let mut is_refused = false;
        loop {
            let refused = {
                let mut state = self.shared.lock();
                match state.core.append(&mut append) {
                    Ok(lsn) => {
                        then(lsn);
                        drop(state);
                        let is_late = canary::is_on(canary::PLACE_READ_LATE);
                        return Ok(if is_late { self.last() } else { lsn });
                    }
                    Err(refused) => refused,
                }
            };
            match refused {
                Refused::Error(error) => return Err(error),
                Refused::Pending => self.shared.drain_some()?,
                Refused::NoSpare => match self.shared.prepare() {
                    Ok(()) => {}
                    // Where there is no more room the last spare may do: see `Core::spares_kept`.
                    Err(error) if error.is_full() && !is_refused => is_refused = true,
                    Err(error) => return Err(self.shared.refusal(error)),
                },
            }
        }
    }

    /// All that can be done of an append before the log is locked.
    pub(crate) fn prepare_append<'a>(&self, payloads: &[&'a [u8]]) -> Result<Append<'a>> {
        let bounds = self.shared.bounds;
        let size_max = bounds.payload_len_max;
        if let Some(payload) = payloads.iter().find(|payload| payload.len() > size_max) {
            return Err(Error::TooLarge { size: payload.len(), size_max });
        }
        let len = payloads.iter().map(|payload| record::len(payload.len())).sum();
        if !bounds.is_whole(payloads.len(), len) {
            let framed = payloads.iter().map(|payload| Framed::new(Kind::ENTRY, payload));
            return Ok(Append::Shared(framed.collect()));
        }
        let len = (GROUP_HEADER_LEN + len).next_multiple_of(ALIGNMENT_MAX);
        let buffer = self.shared.lock().core.spare_buffer(len);
        let buffer = buffer.unwrap_or_else(|| Buffer::with_capacity(len));
        let mut group = Pending::new(buffer, Lsn(0), false);
        payloads.iter().for_each(|payload| group.push_payload(Kind::ENTRY, payload));
        Ok(Append::Whole(Some(group)))
    }

    /// Waits until everything up to `lsn` is durable; the calling thread does the write itself if
    /// nobody else is about to.
    ///
    /// # Errors
    ///
    /// [`Error::Poisoned`] if it cannot be made durable any more, [`Error::Closed`] if the log was closed before it was.
    pub fn wait(&self, lsn: Lsn) -> Result<()> {
        self.shared.wait(lsn)
    }

    /// Waits until everything appended so far is durable.
    ///
    /// # Errors
    ///
    /// As for [`wait`](Wal::wait).
    pub fn sync(&self) -> Result<()> {
        let last = self.shared.lock().core.last();
        self.shared.wait(last)
    }

    /// Asks for everything up to `lsn` to be made durable, without waiting: a thread that is in
    /// [`lead`](Wal::lead) does it.
    pub fn request(&self, lsn: Lsn) {
        self.shared.request(lsn);
    }

    /// Drives the log until it is closed or poisoned: for threads that commit on behalf of others.
    ///
    /// # Errors
    ///
    /// [`Error::Poisoned`] when the log has stopped.
    pub fn lead(&self) -> Result<()> {
        self.shared.lead()
    }

    /// Position of the last record, durable or not.
    pub fn last(&self) -> Lsn {
        self.shared.lock().core.last()
    }

    /// Everything up to here is durable.
    pub fn durable(&self) -> Lsn {
        self.shared.lock().core.durable()
    }

    /// The first position that is still held.
    pub fn first(&self) -> Lsn {
        self.shared.lock().core.first()
    }

    /// How many bytes each segment takes on the disk.
    pub fn segment_size(&self) -> u64 {
        self.shared.lock().core.options.segment_size
    }

    /// A reader that starts at `from`.
    pub fn reader(&self, from: Lsn) -> Reader {
        Reader::new(self.shared.clone(), from)
    }

    /// Drops the records after `last` (a conflicting suffix), once everything appended is durable.
    /// Positions after `last` are given anew. Readers must not have passed `last`. Until the first
    /// append after this is durable, opening the log again may bring the dropped records back.
    ///
    /// # Errors
    ///
    /// [`Error::OutOfRange`] if `last` has been trimmed, [`Error::Poisoned`], [`Error::Closed`].
    pub fn truncate(&self, last: Lsn) -> Result<()> {
        self.shared.truncate(last)
    }

    /// Drops everything: the next record gets position `first`. For a replica whose state was replaced
    /// by a snapshot. Durable when it returns; a crash leaves the log as it was or as it is to be.
    /// Readers must be made anew.
    ///
    /// # Errors
    ///
    /// [`Error::Full`] if there is no segment to begin anew in, [`Error::Poisoned`],
    /// [`Error::Closed`]. If the write failed the log may be either way when it is opened again.
    ///
    /// # Panics
    ///
    /// If `first` is 0.
    pub fn reset(&self, first: Lsn) -> Result<()> {
        self.shared.reset(first)
    }

    /// Says that the records up to `lsn` are not needed any more. Whole segments are dropped and
    /// reused when no reader holds them.
    pub fn trim(&self, lsn: Lsn) {
        let mut state = self.shared.lock();
        state.core.trim(lsn);
        state.tell_background_worker();
    }

    /// Does the background work that is due: writes the footers of sealed segments, makes spare segments,
    /// drops trimmed ones, and marks the tail if `idle`. For logs opened without a thread of their own.
    ///
    /// # Errors
    ///
    /// The first error; [`Error::is_full`] tells a full disk.
    pub fn prepare(&self, idle: bool) -> Result<()> {
        self.shared.write_footers();
        self.shared.write_recovery_point();
        self.shared.prepare()?;
        if idle {
            self.shared.mark(false)?;
        }
        Ok(())
    }

    /// Counters and state.
    pub fn stats(&self) -> Stats {
        let state = self.shared.lock();
        Stats {
            preallocated_segments: state.core.spares(),
            segments_in_use: state.core.sealed.len() + 1,
            space: state.space(),
            is_full: state.core.is_full,
            is_failing: state.is_failing,
            first: state.core.first(),
            trimmed: state.core.trimmed,
            segments_held: state.core.held.len(),
            segments_read: state.core.segments_read(),
            depth: state.core.depth(),
            pending_bytes: state.core.pending_size(),
            sync_method: Some(self.shared.disk.profile().sync_method),
            ..state.core.counters
        }
    }

    /// Makes everything durable, marks the log as closed and gives the directory free. Every handle
    /// gets [`Error::Closed`] from then on. Closing twice is harmless.
    ///
    /// # Errors
    ///
    /// [`Error::Poisoned`] if not everything could be made durable; the log is closed all the same.
    pub fn close(&self) -> Result<()> {
        self.shared.close()
    }
}

impl State {
    /// Wakes the background worker if something is due that it would not see by itself. While the log is busy it
    /// is not woken for the tail: it looks whether that is idle, every so often.
    pub(crate) fn tell_what_is_due(&mut self) {
        let will_be_unproven = self.core.is_unproven() || self.core.in_flight() > 0;
        let unseen = will_be_unproven && !self.background_worker_watches;
        let core = &self.core;
        let is_due = core.is_footer_due() || core.is_recovery_point_due();
        if core.spares_missing() > 0 || is_due || unseen {
            self.tell_background_worker();
        }
    }

    /// Wakes the background worker, once until it has looked.
    pub(crate) fn tell_background_worker(&mut self) {
        if let Some(background_worker) = &self.background_worker
            && !std::mem::replace(&mut self.housekeeping_told, true)
        {
            background_worker.unpark();
        }
    }
}
