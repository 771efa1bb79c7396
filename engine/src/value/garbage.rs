//! Accounting for garbage: values that no table points to.
//!
//! Large values are stored in value files, and tables hold pointers to them. The totals decide when
//! a value file is removed, or is *rewritten* without its garbage (see `compaction/rewrite.rs`).
//!
//! A value becomes garbage only when a compaction drops its pointer. The compaction counts it, and
//! its manifest edit records the new totals.
//!
//! The totals are exact, but a value is deleted only if a second source agrees (invariant E15):
//!
//! - A rewrite looks up each value in the tables, and must keep exactly the live total.
//! - A file is removed unread only if the bytes that all tables point to equal the live bytes of
//!   all value files.

use std::collections::BTreeMap;

use strandline_disk::canary;

use super::file::ValueFiles;
use crate::Index;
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
    /// The value files when the compaction began.
    files: ValueFiles,
    /// For each of those files, the log index of one dropped value, and the bytes of all dropped
    /// values. If the file is rewritten meanwhile, that index finds the file that has replaced it.
    dropped: BTreeMap<TableId, (Index, u64)>,
}

impl GarbageMeter {
    /// Starts counting the garbage in `files`.
    pub(crate) fn new(files: ValueFiles) -> Self {
        Self { files, dropped: BTreeMap::new() }
    }

    /// Records that `cell` was dropped.
    pub(crate) fn count(&mut self, cell: &Cell<'_>) {
        if cell.kind == CellKind::Pointer
            && let Some(file) = self.files.covering(cell.index)
        {
            let (_, bytes) = self.dropped.entry(file.table.meta().id).or_insert((cell.index, 0));
            *bytes += pointer::pointed(cell);
        }
    }

    /// Returns the new usage of each of the `current` value files whose garbage grows.
    pub(crate) fn totals(&self, current: &ValueFiles) -> BTreeMap<TableId, Usage> {
        let mut totals = BTreeMap::new();
        for (index, bytes) in self.dropped.values() {
            let Some(file) = current.covering(*index) else { continue };
            let before = match self.files.covering(*index) {
                Some(old) if canary!("engine/concurrent-garbage-lost") => {
                    Usage { garbage: old.usage.garbage.min(file.usage.bytes), ..file.usage }
                }
                _ => file.usage,
            };

            let usage = totals.entry(file.table.meta().id).or_insert(before);
            usage.garbage += usage.live().min(*bytes);
        }
        totals
    }
}
