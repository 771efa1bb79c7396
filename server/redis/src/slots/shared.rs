//! The information about slots that the machine shares with other threads.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};

use strandline_engine::GroupId;
use strandline_replication::cluster::SlotSet;

use super::capture::Capture;
use super::usage::UsageTable;
use super::{Ledger, Ownership, RowKey, Usage};
use crate::clients::lock;

/// The ownership and the sizes of a group's slots. The default is for an unsharded database.
#[derive(Debug, Default)]
pub struct SharedSlots {
    /// Unset if the database is not sharded, so that its readers take no lock.
    ownership: OnceLock<Mutex<Arc<Ownership>>>,
    /// This is part of the machine state.
    usage: Mutex<UsageTable>,
    capture: Mutex<Weak<Capture>>,
}

impl SharedSlots {
    pub(crate) fn sharded(group: GroupId) -> SharedSlots {
        let ownership = Mutex::new(Arc::new(Ledger::default().ownership(group))).into();
        SharedSlots { ownership, ..SharedSlots::default() }
    }

    /// Returns the group's slots, or `None` if the database is not sharded.
    ///
    /// They change together with the epochs of the
    /// [`Directory`](crate::encoding::databases::Directory), so a read must be repeated if
    /// [`moves`](crate::encoding::databases::Directory::moves) has changed while it ran.
    pub fn ownership(&self) -> Option<Arc<Ownership>> {
        self.ownership.get().map(|ownership| lock(ownership).clone())
    }

    /// Returns the contents of a slot. It is zero if the group does not hold the slot.
    pub fn usage(&self, slot: u16) -> Usage {
        self.total(&SlotSet::range(slot..=slot))
    }

    /// Returns the combined contents of those of `slots` that the group holds.
    pub fn total(&self, slots: &SlotSet) -> Usage {
        let held = self.held().intersection(slots);
        self.table().sum(&held)
    }

    /// Returns the contents of each slot that the group holds and that has keys, in order.
    pub fn usages(&self) -> Vec<(u16, Usage)> {
        let held = self.held();
        self.table().within(&held).collect()
    }

    fn held(&self) -> SlotSet {
        self.ownership().map(|ownership| ownership.held()).unwrap_or_default()
    }

    pub(crate) fn table(&self) -> MutexGuard<'_, UsageTable> {
        lock(&self.usage)
    }

    pub(super) fn set_ownership(&self, ownership: Arc<Ownership>) {
        let shared = self.ownership.get_or_init(|| Mutex::new(ownership.clone()));
        *lock(shared) = ownership;
    }

    /// Starts to note the changed rows of `slots`, until the result is dropped.
    pub(crate) fn start_capture(&self, slots: SlotSet) -> Arc<Capture> {
        let capture = Arc::new(Capture::new(slots));
        let earlier = std::mem::replace(&mut *lock(&self.capture), Arc::downgrade(&capture));
        earlier.upgrade().inspect(|earlier| earlier.invalidate());
        capture
    }

    pub(super) fn capture(&self) -> Option<Arc<Capture>> {
        lock(&self.capture).upgrade()
    }

    /// Passes the keys of rows that have become visible to the mover, if this replica has one.
    pub(crate) fn publish_changed(&self, keys: &mut Vec<RowKey>) {
        if !keys.is_empty()
            && let Some(capture) = self.capture()
        {
            capture.add(keys.drain(..));
        }
        keys.clear();
    }
}
