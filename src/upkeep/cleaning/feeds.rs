//! The open change feeds of a store. They share the memory for reading ahead, and an erasure must
//! not trim the commits that they have yet to read.
//!
//! A feed normally holds nothing. But an erasure seals the active segment, which lets the WAL be
//! trimmed to its very end. It therefore gives each open feed a [`LogHold`]. The hold outlasts the
//! call, until the feed has read all that the call has sealed.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use strandline_engine::{Engine, Index, KeyspaceId, LogHold, MemoryReservation};

use crate::commit::lock;

/// One feed copies at most about this many bytes out of the WAL at a time.
pub(crate) const READ_AHEAD_MAX: usize = 1 << 20;

/// The bytes that all feeds of a store may read ahead, unless it has a memory budget.
const ALL_READ_AHEAD_MAX: usize = 32 << 20;

/// The open change feeds of a store.
#[derive(Default)]
pub(crate) struct Feeds {
    bookmarks: Mutex<Vec<Weak<Bookmark>>>,
    /// The bytes of all their [`ReadAhead`]s.
    read_ahead: Arc<AtomicUsize>,
}

/// The entries that a feed has copied out of the WAL, and has not passed yet.
#[derive(Default)]
pub(crate) struct ReadAhead {
    entries: VecDeque<Vec<u8>>,
    /// It lasts until the last entry is gone.
    charge: Option<Charge>,
}

struct Charge {
    len: usize,
    total: Arc<AtomicUsize>,
    _in_budget: Option<MemoryReservation>,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.total.fetch_sub(self.len, Ordering::Relaxed);
    }
}

impl ReadAhead {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn front(&self) -> Option<&Vec<u8>> {
        self.entries.front()
    }

    pub(crate) fn pop_front(&mut self) {
        self.entries.pop_front();
        if self.entries.is_empty() {
            self.entries = VecDeque::new();
            self.charge = None;
        }
    }
}

/// How far one feed has read the WAL.
pub(crate) struct Bookmark {
    /// The keyspace to which the feed is limited.
    only: Option<KeyspaceId>,
    state: Mutex<State>,
}

struct State {
    /// The feed has copied the entries up to here, or they have no changes for it.
    read: Index,
    hold: Option<LogHold>,
    /// The hold ends once `read` has reached this. It is `None` during an erasure.
    held_until: Option<Index>,
}

impl Feeds {
    pub(crate) fn register(&self, read: Index, only: Option<KeyspaceId>) -> Arc<Bookmark> {
        let bookmark = Bookmark::new(read, only);
        let mut all = lock(&self.bookmarks);
        if all.len() == all.capacity() {
            all.retain(|bookmark| bookmark.strong_count() > 0);
        }
        all.push(Arc::downgrade(&bookmark));
        bookmark
    }

    /// Returns the bytes that one feed may read ahead now. It gets an equal part of the memory, as
    /// far as the feeds that have read earlier have left that.
    pub(crate) fn share(&self, engine: &Engine) -> usize {
        let all = engine.memory_budget().map_or(ALL_READ_AHEAD_MAX, |budget| budget.buffer_share());
        let left = all.saturating_sub(self.read_ahead.load(Ordering::Relaxed));
        (all / lock(&self.bookmarks).len().max(1)).min(left).clamp(1, READ_AHEAD_MAX)
    }

    /// Keeps the first of `entries`, which its feed decodes at once, and the next ones up to
    /// `len_max` bytes. The WAL returns whole groups of entries, which can be far more.
    pub(crate) fn keep(
        &self,
        engine: &Engine,
        mut entries: Vec<Vec<u8>>,
        len_max: usize,
    ) -> ReadAhead {
        let mut len = 0;
        let fits = |entry: &&Vec<u8>| {
            let with_entry = len + size_of::<Vec<u8>>() + entry.len();
            (with_entry <= len_max).then(|| len = with_entry).is_some()
        };
        entries.truncate(1 + entries.iter().skip(1).take_while(fits).count());
        entries.shrink_to_fit();

        let charge = (len > 0).then(|| {
            self.read_ahead.fetch_add(len, Ordering::Relaxed);
            let in_budget = engine.memory_budget().map(|budget| budget.reserve(len));
            Charge { len, total: Arc::clone(&self.read_ahead), _in_budget: in_budget }
        });
        ReadAhead { entries: entries.into(), charge }
    }

    fn open(&self) -> Vec<Arc<Bookmark>> {
        lock(&self.bookmarks).iter().filter_map(Weak::upgrade).collect()
    }

    /// Holds the WAL for each feed that has not lost its next entry already, and returns those.
    pub(crate) fn hold(&self, engine: &Engine) -> Vec<Arc<Bookmark>> {
        let first = engine.log().first().0;
        let mut open = self.open();
        open.retain(|bookmark| {
            let state = &mut *lock(&bookmark.state);
            let is_intact = state.read.0 + 1 >= first;
            state.hold = is_intact.then(|| engine.hold_log_for_feed(state.read));
            state.held_until = None;
            is_intact
        });
        open
    }

    /// Ends the hold of each feed as soon as it has read the entry `last`.
    pub(crate) fn release_at(&self, last: Index) {
        for bookmark in self.open() {
            lock(&bookmark.state).held_until = Some(last);
            bookmark.advance(Index(0));
        }
    }
}

impl Bookmark {
    /// Creates a bookmark that no erasure knows of.
    pub(crate) fn new(read: Index, only: Option<KeyspaceId>) -> Arc<Self> {
        Arc::new(Self { only, state: Mutex::new(State { read, hold: None, held_until: None }) })
    }

    pub(crate) fn only(&self) -> Option<KeyspaceId> {
        self.only
    }

    pub(crate) fn read(&self) -> Index {
        lock(&self.state).read
    }

    /// Records that the feed does not need the WAL up to `read`. It never moves the bookmark back.
    pub(crate) fn advance(&self, read: Index) {
        let state = &mut *lock(&self.state);
        state.read = state.read.max(read);
        if state.held_until.is_some_and(|until| state.read >= until) {
            state.hold = None;
        } else if let Some(hold) = &state.hold {
            hold.set(state.read);
        }
    }
}
