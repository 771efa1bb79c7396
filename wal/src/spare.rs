//! The spare directory: where a log goes on when its own disk fails a write, or does not end one.
//!
//! A log that has one keeps prepared segments there, as many as in its own directory. The one time that
//! what a write failed to make durable is laid out anew, that is done there, and the log stays there until it is
//! closed. When it is opened again the segments of both directories are one log, and new ones are
//! begun in its own directory.
//!
//! ```text
//! own:   [1: sealed] [2: up to position 70, then void]      left as it is: a late write may land in it
//! spare:                          [3: from position 71 on]
//! ```
//!
//! **Nobody can open half of it.** Before anything is written to a spare directory both get a *mark*, a small [file](crate::mark)
//! that names the log. Its own directory with a mark is refused without the spare one, and so is a spare
//! directory of another log, one that the log had before, or one that has lost its mark. An orderly close of a log of which nothing stands in
//! the spare directory removes what was prepared there, and then the mark of its own directory.
//!
//! **A write that hangs may land at any time**, also in a later life of the process. So the file that it goes to
//! is never put to use again: in this life it is left alone, with all others of the directory that was
//! left; in later lives no segment is put to use again that was there when the log was opened. What it
//! lands on is void: the header of the segment in the spare directory says so.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::core::Core;
use crate::disk::{Disk, Lock, PairedDisk, VERDICT_FILE};
use crate::housekeeping::BackgroundWorker;
use crate::mark::{self, MARK_FILE, Mark, Pairing, log_in};
use crate::removal::remove_files;
use crate::segment::{SegmentId, is_left_over};
use crate::wal::{LOCK_FILE, Shared, State};
use crate::{Error, Result};

/// What a file system has at its root, which both directories may be.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// How often who waits for a segment looks whether the log has moved.
const LOOK: Duration = Duration::from_millis(5);

/// Why a log has left its own directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Moved {
    /// A write failed.
    Failed,
    /// A write had not ended after [`Options::stall_millis`](crate::Options::stall_millis).
    Stalled,
}

impl Moved {
    /// In a word.
    pub fn name(self) -> &'static str {
        match self {
            Moved::Failed => "failed",
            Moved::Stalled => "stalled",
        }
    }
}

/// A directory on another disk in which a log goes on when its own fails. One log's alone.
#[derive(Clone, Debug)]
pub struct SpareDirectory {
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// The directory, which is created if it is missing.
    pub dir: PathBuf,
}

impl SpareDirectory {
    /// Takes the directory for one log.
    pub(crate) fn lock(&self) -> Result<Box<dyn Lock>> {
        self.disk.create_dir_all(&self.dir)?;
        self.disk.lock(&self.dir.join(LOCK_FILE))
    }

    /// Marks both directories, before anything is written to the spare one: that one first, so that a log's own
    /// mark says that there is another. It keeps the mark that it has: it may be full.
    ///
    /// Returns the log's own mark if there is no room for it, and it can wait: nothing stands in the spare directory.
    pub(crate) fn mark(&self, disk: &dyn Disk, dir: &Path, log_id: u64) -> Result<Option<Pairing>> {
        // A process that was killed may have written or removed one in the cache only.
        disk.sync_dir(&self.dir)?;
        disk.sync_dir(dir)?;
        let there = Mark::read(disk, &self.dir)?;
        let pairing = match there.filter(|there| there.log_id == log_id && there.number > 0) {
            Some(there) => there,
            None => {
                let new = Pairing::draw(disk, log_id)?;
                mark::write(disk, &self.dir, new)?;
                new
            }
        };
        if Mark::read(disk, dir)? == Some(pairing) {
            return Ok(None);
        }
        match mark::write(disk, dir, pairing) {
            Err(error) if error.is_full() && !log_in(&*self.disk, &self.dir)?.0 => {
                Ok(Some(pairing))
            }
            written => written.map(|()| None),
        }
    }

    /// The log's own directory is whole without the spare one, in which nothing of it stands. What is prepared there
    /// goes first: who opens the log alone gives the same names anew.
    ///
    /// # Errors
    ///
    /// What the disk refuses.
    pub(crate) fn unmark(&self, disk: &dyn Disk, dir: &Path) -> Result<()> {
        self.remove_segments(disk)?;
        disk.remove(&dir.join(MARK_FILE))?;
        disk.sync_dir(dir)
    }

    /// Others may have files there, too: they stay.
    pub(crate) fn remove_segments(&self, disk: &dyn Disk) -> Result<()> {
        remove_files(disk, &self.dir, |name| {
            SegmentId::from_file_name(name).is_some() || is_left_over(name)
        })
    }

    pub(crate) fn contains(&self, path: &Path) -> bool {
        path.starts_with(&self.dir)
    }
}

/// The disk of a log that is opened without a spare directory.
///
/// # Errors
///
/// [`Error::SpareAbsent`] if it has one.
pub(crate) fn whole(disk: Arc<dyn Disk>, dir: &Path) -> Result<Arc<dyn Disk>> {
    match Mark::read(&*disk, dir)? {
        None => Ok(disk),
        Some(Pairing { log_id, .. }) => Err(Error::SpareAbsent { path: dir.to_path_buf(), log_id }),
    }
}

/// The log in `dir` on `disk` and its spare directory, as one disk on which it is found in `dir`: for
/// [`verify`](crate::verify), [`Salvage`](crate::Salvage) and all who look at a log that is not open. A mark that is
/// corrupt is theirs to tell of.
///
/// # Errors
///
/// [`Error::SpareAbsent`] if the spare directory does not hold the log's mark, [`Error::Foreign`] if it is
/// another log's or one that this log had before, [`Error::InvalidOption`] if one directory lies in the other.
pub fn with_spare(
    disk: Arc<dyn Disk>,
    dir: &Path,
    spare: &SpareDirectory,
) -> Result<Arc<dyn Disk>> {
    let is_corrupt =
        Mark::look(&*disk, dir)?.is_corrupt() || Mark::look(&*spare.disk, &spare.dir)?.is_corrupt();
    match is_corrupt {
        true => both(disk, dir, spare, false),
        false => pair(disk, dir, spare, false),
    }
}

/// Both directories as one disk, whatever their marks say.
fn both(
    disk: Arc<dyn Disk>,
    dir: &Path,
    spare: &SpareDirectory,
    is_apart: bool,
) -> Result<Arc<dyn Disk>> {
    if spare.contains(dir) || spare.dir.starts_with(dir) {
        let (spare, dir) = (spare.dir.display(), dir.display());
        let reason = format!("the spare directory {spare} and {dir} lie in one another");
        return Err(Error::InvalidOption { reason });
    }
    Ok(Arc::new(PairedDisk::new(
        (disk, dir.to_path_buf()),
        (spare.disk.clone(), spare.dir.clone()),
        &[LOCK_FILE, MARK_FILE, VERDICT_FILE, LOST_AND_FOUND],
        is_apart,
    )))
}

/// As [`with_spare`]; `is_apart` has writes made by threads that nobody waits for.
pub(crate) fn pair(
    disk: Arc<dyn Disk>,
    dir: &Path,
    spare: &SpareDirectory,
    is_apart: bool,
) -> Result<Arc<dyn Disk>> {
    let paired = both(disk.clone(), dir, spare, is_apart)?;
    let own_mark = Mark::read(&*disk, dir)?;
    let (_, own) = log_in(&*disk, dir)?;
    let there = Mark::read(&*spare.disk, &spare.dir)?;
    let foreign = |expected: String, found: String| {
        Err(Error::Foreign { path: spare.dir.clone(), expected, found })
    };
    let own = own_mark.or(own.map(|log_id| Pairing { log_id, number: 0 }));
    match (own, there) {
        (Some(own), Some(there)) if own.log_id != there.log_id => foreign(
            format!("the spare directory of log {:016x}", own.log_id),
            format!("that of {:016x}", there.log_id),
        ),
        (Some(own), Some(there)) if own.number > 0 && own.number != there.number => foreign(
            format!("the spare directory that the log had last, pairing {:04x}", own.number),
            format!("one that it had before, pairing {:04x}", there.number),
        ),
        (None, Some(there)) => foreign(
            format!("a spare directory without a mark: {} holds no log", dir.display()),
            format!("that of log {:016x}", there.log_id),
        ),
        (Some(Pairing { log_id, .. }), None) if own_mark.is_some() => {
            Err(Error::SpareAbsent { path: dir.to_path_buf(), log_id })
        }
        (_, None) if log_in(&*spare.disk, &spare.dir)?.0 => {
            foreign("an empty directory, or one with a mark".into(), "segments without".into())
        }
        _ => Ok(paired),
    }
}

/// Starts the thread that looks for writes that do not end. It sleeps while none is in flight. When the log has
/// moved another one is made to keep house, for the one that did may hang where the write does.
pub(crate) fn watch(shared: &Arc<Shared>) -> Result<()> {
    let weak = Arc::downgrade(shared);
    let spawned = std::thread::Builder::new()
        .name("strandline-watch".into())
        .spawn(move || watch_writes(&weak))
        .map_err(|source| Error::Io {
            operation: "thread start",
            path: PathBuf::new(),
            offset: 0,
            source,
        })?;
    shared.lock().watcher = Some(spawned.thread().clone());
    spawned.thread().unpark();
    Ok(())
}

fn watch_writes(weak: &Weak<Shared>) {
    loop {
        let pause = {
            let Some(shared) = weak.upgrade() else { return };
            shared.give_up_hung();
            let mut state = shared.lock();
            if state.core.failure().is_some() {
                return;
            }
            if state.core.moved().is_some() {
                // Told by nobody, it would not know that it is this log's.
                state.background_worker = None;
                drop(state);
                let _ = Arc::new(BackgroundWorker::default()).keep(&shared);
                return;
            }
            let is_idle = !state.may_hang();
            state.watcher_sleeps = is_idle;
            // Late by a quarter at the most.
            let often = Duration::from_millis(state.core.options.stall_millis) / 4;
            (!is_idle).then_some(often.max(Duration::from_millis(1)))
        };
        match pause {
            Some(pause) => std::thread::park_timeout(pause),
            None => std::thread::park(),
        }
    }
}

impl State {
    /// Whether somebody waits for the disk.
    fn may_hang(&self) -> bool {
        self.core.in_flight() > 0 || self.core.spares_wanted > 0
    }

    /// Wakes who looks for writes that hang, if it does not look and somebody waits for the disk.
    pub(crate) fn tell_watcher(&mut self) {
        if self.may_hang() && std::mem::take(&mut self.watcher_sleeps) {
            self.watcher.iter().for_each(std::thread::Thread::unpark);
        }
    }
}

impl Shared {
    /// As [`prepare`](Shared::prepare), for who waits for a segment. The disk may hang: where the log can go on in its spare directory
    /// that is done by a thread that nobody waits for once it has.
    pub(crate) fn prepare_in_time(self: &Arc<Self>) -> Result<()> {
        let may_move = {
            let mut state = self.lock();
            state.core.spares_wanted = state.core.spares_wanted.max(1);
            state.tell_watcher();
            state.watcher.is_some() && state.core.moved().is_none()
        };
        let (sender, receiver) = mpsc::channel();
        let shared = self.clone();
        let prepare = move || drop(sender.send(shared.prepare()));
        let thread = std::thread::Builder::new().name("strandline-spare".into());
        if !may_move || thread.spawn(prepare).is_err() {
            return self.prepare();
        }
        loop {
            match receiver.recv_timeout(LOOK) {
                Ok(prepared) => return prepared,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Err(RecvTimeoutError::Timeout) => {}
            }
            let core = &self.lock().core;
            if core.moved().is_some() || core.failure().is_some() {
                return Ok(());
            }
        }
    }

    /// Writes the mark for which there was no room when the log was opened, if there is now.
    pub(crate) fn mark_late(&self) {
        let Some(pairing) = self.lock().core.moving.unwritten_mark else { return };
        if mark::write(&*self.disk, &self.dir, pairing).is_ok() {
            let mut state = self.lock();
            state.core.moving.unwritten_mark = None;
            state.tell_background_worker();
        }
    }

    /// If a write hangs and there is a spare directory: the log goes on there.
    pub(crate) fn give_up_hung(&self) {
        if self.spare.is_none() {
            return;
        }
        let mut state = self.lock_now();
        let bound = state.core.options.stall_millis;
        if bound == 0 {
            return;
        }
        let bound = Duration::from_millis(bound);
        if !state.core.hangs(bound) {
            return;
        }
        drop(state);
        // It may have ended long ago, and nobody has looked.
        self.poll();
        if self.event_fd().is_some() {
            // An event loop is not told any more of what was taken here.
            let _ = self.submit_due();
        }
        state = self.lock_now();
        let Some((writes, queued)) = state.core.give_up(bound) else { return };
        state.waiters.queued -= queued;
        drop(state);
        self.perform_all(writes);
        self.settle(self.lock());
    }

    /// Segments whose files stand in the spare directory, prepared ones aside.
    pub(crate) fn segments_elsewhere(&self, core: &Core) -> usize {
        let Some(spare) = &self.spare else { return 0 };
        let files =
            core.sealed.iter().chain(&core.held).chain(&core.dropped).map(|in_use| &in_use.segment);
        files.chain([&core.active.segment]).filter(|segment| spare.contains(&segment.path)).count()
    }
}
