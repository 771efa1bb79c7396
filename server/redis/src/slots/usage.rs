//! The number of keys and the approximate size of each slot.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use strandline_replication::cluster::SlotSet;

use crate::encoding::head::{self, CHUNK_LEN, HEADER_LEN, Head, Kind};
use crate::encoding::key;
use crate::encoding::number::take_varint;

/// The assumed size of one element of a large collection. The true size would cost a read for each
/// row that is overwritten or deleted.
const ELEMENT_LEN: u64 = 96;

/// The contents of one or more slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The number of keys, including expired keys that have not been deleted yet.
    pub keys: u64,
    /// The number of keys that have an expiry time.
    pub expires: u64,
    /// The size in bytes. It is exact for whole strings and small collections, and estimated from
    /// the number of elements for large collections.
    pub bytes: u64,
}

impl Usage {
    /// Returns the usage of one key. It depends only on the head, so the sums never drift.
    pub(crate) fn of_key(data_key: &[u8], kind: Kind, payload: &[u8], expires: bool) -> Usage {
        let elements = head::elements_id(kind, payload)
            .and_then(|_| take_varint(&mut &payload[key::ID_LEN..]))
            .unwrap_or(0);
        let element_len = if kind == Kind::ChunkedString { CHUNK_LEN as u64 } else { ELEMENT_LEN };
        let bytes = (data_key.len() + HEADER_LEN + payload.len()) as u64 + elements * element_len;
        Usage { keys: 1, expires: expires.into(), bytes }
    }

    /// Returns the usage of a stored key, which is zero if there is no head.
    pub fn of_head(data_key: &[u8], head: Option<&Head>) -> Usage {
        head.map_or_else(Usage::default, |head| {
            Usage::of_key(data_key, head.kind(), head.payload(), head.expire_ms().is_some())
        })
    }
}

impl std::iter::Sum for Usage {
    fn sum<I: Iterator<Item = Usage>>(usages: I) -> Usage {
        usages.fold(Usage::default(), |sum, one| Usage {
            keys: sum.keys + one.keys,
            expires: sum.expires + one.expires,
            bytes: sum.bytes + one.bytes,
        })
    }
}

/// A change by a request that may still be rolled back.
#[derive(Clone, Copy, Debug)]
pub(crate) enum UsageChange {
    /// A key was written or deleted.
    Key { slot: u16, before: Usage, after: Usage },
    /// The database was flushed.
    Flush,
}

/// The usage of the slots that have keys, including slots that are being imported.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct UsageTable {
    slots: BTreeMap<u16, Usage>,
    /// In the executor, the slots whose usage the current round has changed.
    #[serde(skip)]
    changed: BTreeSet<u16>,
}

impl UsageTable {
    pub(crate) fn change(&mut self, change: UsageChange) {
        let UsageChange::Key { slot, before, after } = change else {
            return self.changed.extend(std::mem::take(&mut self.slots).into_keys());
        };
        let mut usage = self.slots.get(&slot).copied().unwrap_or_default();
        usage.keys = usage.keys + after.keys - before.keys;
        usage.expires = usage.expires + after.expires - before.expires;
        usage.bytes = usage.bytes + after.bytes - before.bytes;
        self.set(slot, usage);
        if before != after {
            self.changed.insert(slot);
        }
    }

    pub(crate) fn set(&mut self, slot: u16, usage: Usage) {
        if usage.keys == 0 {
            self.slots.remove(&slot);
        } else {
            self.slots.insert(slot, usage);
        }
    }

    /// Returns the slots that have changed since the last call, with their usage.
    pub(crate) fn take_changed(&mut self) -> impl Iterator<Item = (u16, Usage)> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        changed.map(|slot| (slot, self.slots.get(&slot).copied().unwrap_or_default()))
    }

    /// Returns those of `slots` that have keys.
    pub(crate) fn within(&self, slots: &SlotSet) -> impl Iterator<Item = (u16, Usage)> {
        let rows = slots.ranges().flat_map(|range| self.slots.range(range));
        rows.map(|(slot, usage)| (*slot, *usage))
    }

    pub(crate) fn sum(&self, slots: &SlotSet) -> Usage {
        self.within(slots).map(|(_, usage)| usage).sum()
    }

    pub(crate) fn forget(&mut self, slots: &SlotSet) {
        for (slot, _) in self.within(slots).collect::<Vec<_>>() {
            self.slots.remove(&slot);
            self.changed.insert(slot);
        }
    }
}
