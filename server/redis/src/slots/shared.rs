//! The information about slots that the machine shares with other threads.

use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock, Weak};

use strandline_engine::GroupId;
use strandline_replication::cluster::SlotSet;

use super::capture::Capture;
use super::usage::UsageTable;
use super::{Ledger, Ownership, RowKey, Usage};
use crate::clients::lock;

/// The ownership and the sizes of a group's slots. The default is for a home.
#[derive(Debug, Default)]
pub struct SharedSlots {
    /// The ledger with which the group begins, unless it is a home.
    first: Option<Ledger>,
    /// Unset in a home that has had no rule, so that its readers take no lock.
    ownership: OnceLock<Mutex<Arc<Ownership>>>,
    /// This is part of the machine state.
    usage: Mutex<UsageTable>,
    capture: Mutex<Weak<Capture>>,
}

impl SharedSlots {
    /// Creates the slots of a group that is not a home, and begins with `ledger`.
    pub(crate) fn beginning_with(group: GroupId, ledger: Ledger) -> SharedSlots {
        let ownership = Mutex::new(Arc::new(ledger.ownership(group))).into();
        SharedSlots { first: Some(ledger), ownership, ..SharedSlots::default() }
    }

    pub(super) fn first_ledger(&self) -> Ledger {
        self.first.clone().unwrap_or_else(Ledger::of_home)
    }

    /// Whether the group belongs to a sharded database.
    pub fn is_sharded(&self) -> bool {
        self.ownership.get().is_some_and(|ownership| lock(ownership).is_sharded())
    }

    /// Whether the group is the home of a database that is not sharded.
    pub fn is_home(&self) -> bool {
        self.ownership.get().is_none_or(|ownership| lock(ownership).is_home())
    }

    /// Returns the group's slots, like [`ownership`](Self::ownership), for any group.
    pub fn owned(&self) -> Arc<Ownership> {
        static PLAIN: LazyLock<Arc<Ownership>> =
            LazyLock::new(|| Arc::new(Ledger::of_home().ownership(GroupId::FIRST)));
        self.ownership().unwrap_or_else(|| PLAIN.clone())
    }

    /// Returns the group's slots. It is `None` for a home that has had no rule since it was opened,
    /// and so has every key in slot 0.
    ///
    /// They change together with the epochs of the
    /// [`Directory`](crate::encoding::databases::Directory), so a read must be repeated if
    /// [`moves`](crate::encoding::databases::Directory::moves) has changed while it ran.
    pub fn ownership(&self) -> Option<Arc<Ownership>> {
        self.ownership.get().map(|ownership| lock(ownership).clone())
    }

    /// Returns the contents of a slot. It is zero if the group does not hold the slot, and for the
    /// slot 0 of a home, whose writes are spared that count.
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
        if ownership.is_plain() && self.ownership.get().is_none() {
            return;
        }
        let shared = self.ownership.get_or_init(|| Mutex::new(ownership.clone()));
        *lock(shared) = ownership;
    }

    /// Starts to note the changed rows of `slots`, until the result is dropped.
    pub(crate) fn start_capture(&self, slots: SlotSet) -> Arc<Capture> {
        let capture = Arc::new(Capture::new(slots));
        let earlier = std::mem::replace(&mut *lock(&self.capture), Arc::downgrade(&capture));
        if let Some(earlier) = earlier.upgrade() {
            earlier.invalidate();
        }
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
