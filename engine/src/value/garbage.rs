//! Accounting for garbage: values that no table points to.
//!
//! A value becomes garbage only when a compaction drops its pointer. The compaction counts it, and
//! its manifest edit records the new totals. The totals are exact, but no data is removed on their
//! word alone. A rewrite asks the tables what to keep and must reach the same total. A file is
//! removed unread only if the totals of all tables match those of all value files.

use std::collections::BTreeMap;

use super::file::ValueFiles;

use crate::table::{TableId, pointer};
use crate::types::key::{Cell, CellKind};

/// The contents of a value file, in uncompressed bytes of full keys and values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// The bytes written to the file.
    pub bytes: u64,
    /// The part of `bytes` that is garbage.
    pub garbage: u64,
}

impl Usage {
    /// Returns the bytes that tables still point to.
    pub(crate) fn live(self) -> u64 {
        self.bytes - self.garbage
    }

    /// Adds up the usage of several files.
    pub(crate) fn sum(all: impl IntoIterator<Item = Usage>) -> Usage {
        all.into_iter().fold(Usage::default(), |sum, usage| Usage {
            bytes: sum.bytes.saturating_add(usage.bytes),
            garbage: sum.garbage.saturating_add(usage.garbage),
        })
    }
}

/// Counts the garbage that one compaction creates.
pub(crate) struct GarbageMeter {
    /// The value files when the compaction began. Nothing else changes their usage until it ends.
    files: ValueFiles,
    changed: BTreeMap<TableId, Usage>,
}

impl GarbageMeter {
    /// Starts counting from the current usage of `files`.
    pub(crate) fn new(files: ValueFiles) -> Self {
        Self { files, changed: BTreeMap::new() }
    }

    /// Records that `cell` was dropped.
    pub(crate) fn count(&mut self, cell: &Cell<'_>) {
        if cell.kind == CellKind::Pointer
            && let Some(file) = self.files.covering(cell.index)
        {
            let usage = self.changed.entry(file.table.meta().id).or_insert(file.usage);
            usage.garbage += pointer::pointed(cell).min(usage.live());
        }
    }

    /// Returns the new usage of each value file whose garbage grew.
    pub(crate) fn changed(&self) -> impl Iterator<Item = (TableId, Usage)> {
        self.changed.iter().map(|(id, usage)| (*id, *usage))
    }
}
