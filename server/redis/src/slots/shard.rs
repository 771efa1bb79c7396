//! The replicated state of a group's slots, and its encodings in rounds and in snapshots.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_engine::GroupId;

use super::{Ledger, Ownership, SharedSlots, UsageTable};
use crate::encoding::databases::Directory;
use crate::error::malformed;

/// The part of the machine state that only a group of a sharded database has.
#[derive(Clone, Debug)]
pub struct Shard {
    pub(crate) ledger: Arc<Ledger>,
    /// Derived from the ledger.
    pub(crate) ownership: Arc<Ownership>,
    pub(crate) clearing: Option<Arc<Clearing>>,
}

/// The row at which the deletion of a stale slot continues, so that it rescans no tombstones.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Clearing {
    pub(crate) epoch: u32,
    pub(crate) slot: u16,
    pub(crate) is_element: bool,
    pub(crate) key: Vec<u8>,
}

impl Shard {
    /// Returns the state of a new group, or `None` if its database is not sharded.
    pub(crate) fn new(slots: &SharedSlots) -> Option<Shard> {
        let ownership = Arc::new(Ledger::default().ownership(slots.ownership()?.group));
        Some(Shard { ledger: Arc::default(), ownership, clearing: None })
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
        postcard::to_stdvec(&fields).expect("the state can always be encoded")
    }

    /// Decodes the result of [`encode_slots`](Self::encode_slots), and shows it to readers.
    pub(crate) fn install(
        before: Option<&Shard>,
        bytes: &[u8],
        slots: &SharedSlots,
        directory: &Directory,
    ) -> strandline_engine::Result<Shard> {
        let before = before.ok_or_else(|| malformed("round", "the database is not sharded"))?;
        let (ledger, clearing) = postcard::from_bytes::<(Ledger, Option<Clearing>)>(bytes)
            .map_err(|error| malformed("round", format!("its slots: {error}")))?;
        let after = before.with(ledger, clearing.map(Arc::new));
        if !Arc::ptr_eq(&before.ownership, &after.ownership) {
            after.announce(slots, directory);
        }
        Ok(after)
    }

    /// Returns the next state. It shares the ownership with this one unless that has changed.
    pub(crate) fn with(&self, ledger: Ledger, clearing: Option<Arc<Clearing>>) -> Shard {
        let changed =
            Some(ledger.ownership(self.ownership.group)).filter(|new| *new != *self.ownership);
        let ownership = changed.map_or_else(|| self.ownership.clone(), Arc::new);
        Shard { ledger: Arc::new(ledger), ownership, clearing }
    }

    /// Shows the ownership to readers. Call this before the entry that changed it is visible.
    fn announce(&self, slots: &SharedSlots, directory: &Directory) {
        directory.move_with(|| slots.set_ownership(self.ownership.clone()));
    }

    /// Appends the state. An unsharded database has a single zero byte.
    pub(crate) fn encode(shard: Option<&Shard>, slots: &SharedSlots, out: &mut Vec<u8>) {
        let usage = slots.table();
        let fields = shard.map(|shard| {
            (shard.ownership.group.0, &*shard.ledger, shard.clearing.as_deref(), &*usage)
        });
        out.extend(postcard::to_stdvec(&fields).expect("the state can always be encoded"));
    }

    /// Restores the state at the start of `bytes`, and returns it with the remaining bytes. A
    /// sharded state makes any machine sharded, so offline tools need not know the kind of a store.
    pub(crate) fn restore<'a>(
        bytes: &'a [u8],
        slots: &SharedSlots,
        directory: &Directory,
    ) -> strandline_engine::Result<(Option<Shard>, &'a [u8])> {
        type Fields = Option<(u64, Ledger, Option<Clearing>, UsageTable)>;
        let (fields, rest) = postcard::take_from_bytes::<Fields>(bytes)
            .map_err(|error| malformed("machine state", format!("its slots: {error}")))?;
        let Some((group, ledger, clearing, usage)) = fields else {
            return match slots.ownership() {
                None => Ok((None, rest)),
                Some(_) => Err(malformed("machine state", "it belongs to an unsharded database")),
            };
        };
        slots.capture().inspect(|capture| capture.invalidate());
        *slots.table() = usage;
        let ownership = Arc::new(ledger.ownership(GroupId(group)));
        let shard = Shard { ledger: Arc::new(ledger), ownership, clearing: clearing.map(Arc::new) };
        shard.announce(slots, directory);
        Ok((Some(shard), rest))
    }
}
