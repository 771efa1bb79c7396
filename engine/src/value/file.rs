//! The value files of a version (a set of live tables), looked up by log index.
//!
//! A value file is a table of puts without a Bloom filter, since every lookup is for a value that
//! exists. It is written, verified, scrubbed and transferred like any other table.
//!
//! It holds the large values of one range of log entries, like a blob file in RocksDB. The pointer
//! that stands for such a value names no file, so a reader calls `covering` with the pointer's
//! index. A *rewrite* replaces adjacent files with one that lacks their garbage.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::garbage::Usage;

use crate::table::{Table, TableId, TableMeta, Written};
use crate::{Index, Result};

/// One value file.
#[derive(Clone)]
pub(crate) struct ValueFile {
    /// The open file.
    pub table: Arc<Table>,
    /// Its size and its amount of garbage.
    pub usage: Usage,
}

/// The value files of a version.
///
/// Invariant: they ascend by index, and their index ranges do not overlap.
#[derive(Clone)]
pub(crate) struct ValueFiles {
    files: Arc<[ValueFile]>,
    /// Their total usage, which backpressure needs for every write.
    usage: Usage,
}

impl ValueFiles {
    /// Sorts `tables` and pairs each with its usage from the manifest.
    pub(crate) fn new(mut tables: Vec<Arc<Table>>, usage: &BTreeMap<TableId, Usage>) -> Self {
        tables.sort_by_key(|table| table.meta().index_min);
        for pair in tables.windows(2) {
            let [before, after] = [pair[0].meta(), pair[1].meta()];
            assert!(before.index_max < after.index_min, "value files do not overlap");
        }
        let file = |table: Arc<Table>| ValueFile { usage: usage[&table.meta().id], table };
        let files: Arc<[ValueFile]> = tables.into_iter().map(file).collect();
        Self { usage: Usage::sum(files.iter().map(|file| file.usage)), files }
    }

    /// Returns all files, oldest first.
    pub(crate) fn all(&self) -> &[ValueFile] {
        &self.files
    }

    /// Iterates over their tables.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.files.iter().map(|file| &file.table)
    }

    /// Returns the file whose index range contains `index`.
    pub(crate) fn covering(&self, index: Index) -> Option<&ValueFile> {
        let position = self.files.partition_point(|file| file.table.meta().index_max < index);
        self.files.get(position).filter(|file| file.table.meta().index_min <= index)
    }

    /// Returns the total usage of all files.
    pub(crate) fn usage(&self) -> Usage {
        self.usage
    }

    /// Returns the total usage of those files that are among `inputs`.
    pub(crate) fn usage_of(&self, inputs: &[(u8, TableId)]) -> Usage {
        Usage::sum(self.among(inputs).map(|file| file.usage))
    }

    fn among(&self, inputs: &[(u8, TableId)]) -> impl Iterator<Item = &ValueFile> {
        self.files.iter().filter(|file| inputs.iter().any(|(_, id)| *id == file.table.meta().id))
    }

    /// Checks that a rewrite of `inputs` wrote exactly their live bytes, within their index range.
    /// The inputs are the only copy, so a value that was dropped by mistake would be lost.
    ///
    /// # Errors
    ///
    /// A corruption error for the first input if the check fails.
    pub(crate) fn check_rewrite(
        &self,
        inputs: &[(u8, TableId)],
        written: Written<'_>,
    ) -> Result<()> {
        let files = || self.among(inputs);
        let Some((first, last)) = files().next().zip(files().last()) else { return Ok(()) };
        let from = first.table.meta().index_min;
        let to = last.table.meta().index_max;
        let live = self.usage_of(inputs).live();
        let is_within = |table: &TableMeta| from <= table.index_min && table.index_max <= to;
        if written.bytes == live && written.tables.iter().all(is_within) {
            return Ok(());
        }
        let expected = format!("{live} bytes of live values from entries {from} to {to}");
        let found = format!("{} bytes, or different values", written.bytes);
        Err(first.table.file_corruption(expected, found))
    }
}
