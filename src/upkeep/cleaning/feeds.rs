//! Keeps an erasure from trimming the commits that an open change feed has yet to read.
//!
//! A feed normally holds nothing. But an erasure seals the active segment, which lets the WAL be
//! trimmed to its very end. It therefore gives each open feed a [`LogHold`]. The hold outlasts the
//! call, until the feed has read all that the call has sealed.

use std::sync::{Arc, Mutex, Weak};

use strandline_engine::{Engine, Index, KeyspaceId, LogHold};

use crate::commit::lock;
use crate::store::Store;

/// Moves a bookmark toward an index, past the entries that have no changes for its feed. Only the
/// feed's own module can tell which those are.
pub(crate) type SkipEmpty = fn(&Arc<Store>, &Bookmark, Index);

/// The open change feeds of a store.
#[derive(Default)]
pub(crate) struct Feeds(Mutex<Vec<Weak<Bookmark>>>);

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
        let mut all = lock(&self.0);
        if all.len() == all.capacity() {
            all.retain(|bookmark| bookmark.strong_count() > 0);
        }
        all.push(Arc::downgrade(&bookmark));
        bookmark
    }

    fn open(&self) -> Vec<Arc<Bookmark>> {
        lock(&self.0).iter().filter_map(Weak::upgrade).collect()
    }

    /// Holds the WAL for each feed that has not lost its next entry already, and returns those.
    pub(super) fn hold(&self, engine: &Engine) -> Vec<Arc<Bookmark>> {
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
    pub(super) fn release_at(&self, last: Index) {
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
