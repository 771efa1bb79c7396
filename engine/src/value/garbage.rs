//! Garbage: values that no table points at any more.
//!
//! It comes about in one way: a compaction drops a pointer. That counts it, and the edit that installs the compaction
//! says the new sums. They are exact, and nothing is removed on their word alone: a rewrite asks the tables what to keep, and
//! has to come to the same sum; a file goes unread only if the sums of all tables agree with those of all value files.

use std::collections::BTreeMap;

use super::file::ValueFiles;
use super::pointer;
use crate::table::TableId;
use crate::types::key::{Cell, CellKind};

/// What a value file holds, in bytes of full keys and values before compression.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// All that was written to it.
    pub bytes: u64,
    /// What of that is garbage; no more than `bytes`.
    pub garbage: u64,
}

impl Usage {
    /// What a table points at.
    pub(crate) fn live(self) -> u64 {
        self.bytes - self.garbage
    }

    /// Of several files together.
    pub(crate) fn sum(all: impl IntoIterator<Item = Usage>) -> Usage {
        all.into_iter().fold(Usage::default(), |sum, usage| Usage {
            bytes: sum.bytes.saturating_add(usage.bytes),
            garbage: sum.garbage.saturating_add(usage.garbage),
        })
    }
}

/// What a value of this length counts for, with its key.
pub(crate) fn weight(full_key: &[u8], value_len: usize) -> u64 {
    u64::try_from(full_key.len().saturating_add(value_len)).unwrap_or(u64::MAX)
}

/// Counts the garbage that one compaction makes.
pub(crate) struct Meter {
    /// As they were when it began. Nothing else changes their usage before it ends.
    files: ValueFiles,
    changed: BTreeMap<TableId, Usage>,
}

impl Meter {
    /// Nothing counted yet.
    pub(crate) fn new(files: ValueFiles) -> Self {
        Self { files, changed: BTreeMap::new() }
    }

    /// This cell is dropped.
    pub(crate) fn count(&mut self, cell: &Cell<'_>) {
        if cell.kind == CellKind::Pointer
            && let Some(file) = self.files.covering(cell.index)
        {
            let usage = self.changed.entry(file.table.meta().id).or_insert(file.usage);
            usage.garbage += pointer::pointed(cell).min(usage.live());
        }
    }

    /// The usage of the value files that have more garbage now.
    pub(crate) fn changed(&self) -> impl Iterator<Item = (TableId, Usage)> {
        self.changed.iter().map(|(id, usage)| (*id, *usage))
    }
}
