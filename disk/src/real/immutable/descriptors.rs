//! The descriptors that the immutable files of a process hold, like RocksDB's table cache.
//!
//! A large store has more tables than a process may have descriptors. When the files hold too many,
//! the CLOCK (second chance) algorithm chooses one to close. How many they hold depends on the
//! process's limit, which this module reads but never changes:
//!
//! - They can always have their *share*, which is an eighth of the limit.
//! - They *borrow* more, up to half of the limit in total, while the process has enough left.
//!
//! The system gives a new file the lowest free number, so a number in the highest quarter shows
//! that three quarters are in use. The files then give back all that they have borrowed. They also
//! do so if a disk cannot open a file, or a replica a connection, for lack of descriptors.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::{fs, io};

use crate::platform::fork::NotInherited;
use crate::{Result, platform};

/// The largest share. With tables of 32 MiB that is 128 GiB of data.
const SHARE_MAX: usize = 4096;

pub(super) type OpenFile = Arc<NotInherited<fs::File>>;

type OpenFiles = VecDeque<Weak<Descriptor>>;

/// The files that hold a descriptor, in CLOCK order. Some may have been dropped.
static OPEN: Mutex<OpenFiles> = Mutex::new(VecDeque::new());

/// Whether a file in `OPEN` may have been dropped.
static HAS_DROPPED: AtomicBool = AtomicBool::new(false);

/// A thread holds this shared while it closes descriptors that it has removed from `OPEN`.
static CLOSING: RwLock<()> = RwLock::new(());

static MAY_BORROW: AtomicBool = AtomicBool::new(true);

/// Returns how many descriptors the immutable files of this process can always hold together. They
/// hold up to half of the process's limit while enough others are free.
pub fn descriptor_share() -> usize {
    Limit::current().share()
}

/// Keeps the immutable files of this process within their [share](descriptor_share) from now on. A
/// program calls this if it has planned for all other descriptors, as a server does for its
/// clients.
pub fn keep_to_descriptor_share() {
    MAY_BORROW.store(false, Ordering::Relaxed);
}

/// Closes the descriptors that immutable files have borrowed, if `error` says that the process has
/// none left. Call it when a socket cannot be opened or accepted, before the next attempt.
pub fn give_back_descriptors_after(error: &io::Error) {
    if is_exhaustion(error) {
        give_back();
    }
}

pub(in crate::real) fn is_exhaustion(error: &io::Error) -> bool {
    error.raw_os_error() == Some(platform::TOO_MANY_FILES)
}

fn give_back() {
    close_beyond(lock_open(), descriptor_share());

    // Another thread may have chosen the descriptors first, and not closed them yet.
    drop(CLOSING.write());
}

/// Calls `open`, which needs a descriptor. If the process has none left, this closes the borrowed
/// ones and calls it again.
pub(in crate::real) fn with_descriptor<T>(mut open: impl FnMut() -> Result<T>) -> Result<T> {
    match open() {
        Err(error) if error.is_out_of_descriptors() => {
            give_back();
            open()
        }
        other => other,
    }
}

/// The process's limit on descriptors.
#[derive(Clone, Copy)]
pub(super) struct Limit(usize);

impl Limit {
    pub(super) fn current() -> Self {
        Self(usize::try_from(platform::descriptor_limit()).unwrap_or(usize::MAX))
    }

    fn share(self) -> usize {
        (self.0 / 8).clamp(1, SHARE_MAX)
    }

    /// Returns whether three quarters of all descriptors were in use when `file` was opened.
    pub(super) fn was_near(self, file: &fs::File) -> bool {
        platform::descriptors_below(file) >= self.0 / 4 * 3
    }
}

/// The descriptor of one file, which another file can take away.
#[derive(Debug, Default)]
pub(super) struct Descriptor {
    file: RwLock<Option<OpenFile>>,
    /// Whether the file was read since the clock hand last passed.
    is_used: AtomicBool,
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        HAS_DROPPED.store(true, Ordering::Release);
    }
}

impl Descriptor {
    pub(super) fn get(&self) -> Option<OpenFile> {
        self.is_used.store(true, Ordering::Relaxed);
        self.file.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Keeps `file`, which has just been opened. Closes the descriptors of other files if there are
    /// too many.
    pub(super) fn keep(self: &Arc<Self>, file: &OpenFile) {
        // Another reader may have opened the file at the same time and registered it already.
        if self.replace(Some(Arc::clone(file))).is_some() {
            return;
        }

        let limit = Limit::current();
        let may_borrow = MAY_BORROW.load(Ordering::Relaxed) && !limit.was_near(file);
        let mut open = lock_open();
        open.push_back(Arc::downgrade(self));
        close_beyond(open, if may_borrow { limit.0 / 2 } else { limit.share() });
    }

    pub(super) fn replace(&self, file: Option<OpenFile>) -> Option<OpenFile> {
        std::mem::replace(&mut self.file.write().unwrap_or_else(PoisonError::into_inner), file)
    }
}

fn lock_open() -> MutexGuard<'static, OpenFiles> {
    OPEN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Closes descriptors until at most `count_max` files hold one.
fn close_beyond(mut open: MutexGuard<'_, OpenFiles>, count_max: usize) {
    // The tables that compaction has removed must not take the places of those that are read.
    if HAS_DROPPED.swap(false, Ordering::Acquire) {
        open.retain(|file| file.strong_count() > 0);
    }

    // Readers can set `is_used` again at any time. Limiting the second chances to one pass over
    // the list makes sure that the loop ends.
    let mut chances = open.len();
    let mut closed = Vec::new();
    while open.len() > count_max {
        let Some(other) = open.pop_front().and_then(|other| other.upgrade()) else { continue };
        if chances > 0 && other.is_used.swap(false, Ordering::Relaxed) {
            chances -= 1;
            open.push_back(Arc::downgrade(&other));
        } else {
            closed.push(other.replace(None));
        }
    }

    // Closing a removed file frees its blocks, which is too slow for this lock.
    let _closing = CLOSING.read();
    drop(open);
    drop(closed);
}
