//! Decides whether a row that a read has found has expired.
//!
//! A row whose deadline is after the time of the read is alive. Otherwise a writer
//! [notes](strandline_engine::SeenExpired) that the key was seen as expired, and a read-only store
//! [looks for a renewal](crate::roles::reader::renewals).

use std::ops::Deref;
use std::sync::{Arc, Weak};

use strandline_engine::KeyspaceId;

use crate::keys::layout::{Deadline, Layout};
use crate::store::Store;
use crate::writer::role::Lapsed;
use crate::{Result, Value};

/// The time of a read. It is fixed for a snapshot or a transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadTime {
    /// The time by which keys expire.
    pub now_ms: u64,
    /// In a read-only store, a time up to which the state that is read has all writes, or 0.
    pub current_ms: u64,
}

impl ReadTime {
    /// Returns the deadline and the value of a row, unless it has expired. `store` returns the
    /// store, if that still exists.
    #[inline]
    pub(crate) fn live<S: Deref<Target = Store>>(
        self,
        store: impl FnOnce() -> Option<S>,
        (keyspace, layout): (KeyspaceId, &Layout),
        row_key: &[u8],
        row: Value,
    ) -> Result<Option<(Deadline, Value)>> {
        let (deadline, value) = layout.split(row)?;
        if !deadline.has_passed(self.now_ms) {
            return Ok(Some((deadline, value)));
        }
        let Some(store) = store().filter(|_| !deadline.has_passed(self.current_ms)) else {
            return Ok(None);
        };
        store.confirm_expiry(Lapsed { keyspace, layout, row_key, deadline, value }, self.now_ms)
    }
}

/// Decides the same for the rows of a scan, which can outlive the handles of its store.
pub(crate) struct ScanExpiry {
    time: ReadTime,
    /// A scan must not keep the directory of a writer locked.
    store: Weak<Store>,
    /// A read-only store locks nothing, and is needed to find renewals.
    _reader: Option<Arc<Store>>,
}

impl ScanExpiry {
    pub(crate) fn new(store: &Arc<Store>, time: ReadTime) -> Self {
        let _reader = store.is_read_only().then(|| Arc::clone(store));
        Self { time, store: Arc::downgrade(store), _reader }
    }

    pub(crate) fn has_passed(&self, deadline: Deadline) -> bool {
        deadline.has_passed(self.time.now_ms)
    }

    /// See [`ReadTime::live`].
    #[inline]
    pub(crate) fn live(
        &self,
        keyspace: (KeyspaceId, &Layout),
        row_key: &[u8],
        row: Value,
    ) -> Result<Option<(Deadline, Value)>> {
        self.time.live(|| self.store.upgrade(), keyspace, row_key, row)
    }
}
