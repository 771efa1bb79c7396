//! The replicated state of a group's slots, and its encodings in rounds and in snapshots.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_engine::GroupId;

use super::{Ledger, Ownership, SharedSlots, UsageTable};
use crate::encoding::databases::Directory;
use crate::error::malformed;

/// The part of the machine state that says which keys the group has. The default is a new home.
#[derive(Clone, Debug)]
pub struct Shard {
    pub(crate) ledger: Arc<Ledger>,
    /// Derived from the ledger.
    pub(crate) ownership: Arc<Ownership>,
    pub(crate) clearing: Option<Arc<Clearing>>,
    /// Whether the ownership [is plain](Ownership::is_plain), which every request asks.
    is_plain: bool,
    /// Counts the changes of all this, and those of the ownership. They are not saved.
    pub(crate) changes: (u64, u64),
}

/// The row at which the deletion of a stale slot continues, so that it rescans no tombstones.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Clearing {
    pub(crate) epoch: u32,
    pub(crate) slot: u16,
    pub(crate) is_element: bool,
    pub(crate) key: Vec<u8>,
}

impl Default for Shard {
    fn default() -> Self {
        Shard::new(&SharedSlots::default())
    }
}

impl Shard {
    /// Returns the state of a new group.
    pub(crate) fn new(slots: &SharedSlots) -> Shard {
        Shard::of(slots.owned().group, slots.first_ledger(), None)
    }

    fn of(group: GroupId, ledger: Ledger, clearing: Option<Arc<Clearing>>) -> Shard {
        let ownership = Arc::new(ledger.ownership(group));
        let is_plain = ownership.is_plain();
        Shard { ledger: Arc::new(ledger), ownership, clearing, is_plain, changes: (0, 0) }
    }

    /// Returns the ownership, unless every key is in slot 0 of this group.
    pub(crate) fn restriction(&self) -> Option<&Arc<Ownership>> {
        (!self.is_plain).then_some(&self.ownership)
    }

    /// Whether a write to `slot` must be passed to the mover.
    pub(crate) fn is_leaving(&self, slot: u16) -> bool {
        self.ledger.outgoing().is_some_and(|outgoing| outgoing.slots.contains(slot))
    }

    /// Whether this is a clone of `other`.
    pub(crate) fn is_same(&self, other: &Shard) -> bool {
        Arc::ptr_eq(&self.ledger, &other.ledger)
    }

    /// Encodes the slots for the entry of a round that has changed them.
    pub(crate) fn encode_slots(&self) -> Vec<u8> {
        let fields = (&*self.ledger, self.clearing.as_deref());
        postcard::to_vec(&fields).expect("the state can always be encoded")
    }

    /// Decodes the result of [`encode_slots`](Self::encode_slots), which follows this state, and
    /// shows it to readers.
    pub(crate) fn install(
        &self,
        bytes: &[u8],
        slots: &SharedSlots,
        directory: &Directory,
    ) -> strandline_engine::Result<Shard> {
        let (ledger, clearing) = postcard::from_bytes::<(Ledger, Option<Clearing>)>(bytes)
            .map_err(|error| malformed("round", format!("its slots: {error}")))?;
        let after = self.with(ledger, clearing.map(Arc::new));
        if !Arc::ptr_eq(&self.ownership, &after.ownership) {
            after.announce(slots, directory);
        }
        Ok(after)
    }

    /// Returns the next state. It shares the ownership with this one unless that has changed.
    pub(crate) fn with(&self, ledger: Ledger, clearing: Option<Arc<Clearing>>) -> Shard {
        let mut next = Shard::of(self.ownership.group, ledger, clearing);
        let has_changed = next.ownership != self.ownership;
        if !has_changed {
            next.ownership = self.ownership.clone();
        }
        next.changes = (self.changes.0 + 1, self.changes.1 + u64::from(has_changed));
        next
    }

    /// Shows the ownership to readers. Call this before the entry that changed it is visible.
    fn announce(&self, slots: &SharedSlots, directory: &Directory) {
        directory.move_with(|| slots.set_ownership(self.ownership.clone()));
    }

    /// Appends the state.
    pub(crate) fn encode(&self, slots: &SharedSlots, out: &mut Vec<u8>) {
        let usage = slots.table();
        let fields = (self.ownership.group.0, &*self.ledger, self.clearing.as_deref(), &*usage);
        out.extend(postcard::to_vec(&fields).expect("the state can always be encoded"));
    }

    /// Restores the state at the start of `bytes`, and returns it with the remaining bytes. The
    /// machine of a home takes any state, so offline tools need not know the kind of a store.
    pub(crate) fn restore<'a>(
        bytes: &'a [u8],
        slots: &SharedSlots,
        directory: &Directory,
    ) -> strandline_engine::Result<(Shard, &'a [u8])> {
        type Fields = (u64, Ledger, Option<Clearing>, UsageTable);
        let ((group, ledger, clearing, usage), rest) =
            postcard::take_from_bytes::<Fields>(bytes)
                .map_err(|error| malformed("machine state", format!("its slots: {error}")))?;
        let shard = Shard::of(GroupId(group), ledger, clearing.map(Arc::new));
        if slots.is_sharded() && !shard.ownership.is_sharded() {
            return Err(malformed("machine state", "it belongs to an unsharded database"));
        }

        if let Some(capture) = slots.capture() {
            capture.invalidate();
        }
        *slots.table() = usage;
        if !shard.is_plain || slots.ownership().is_some() {
            shard.announce(slots, directory);
        }
        Ok((shard, rest))
    }
}
