//! The value files of a version: the map from a range of indexes to the file that has its large values.
//!
//! A value file is a table of puts, without a filter: whoever asks it knows that the value is there. So it is written,
//! checked, scrubbed, sent and taken over as any table is.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::garbage::Usage;
use crate::compaction::output::Written;
use crate::table::{Table, TableId, TableMeta};
use crate::{Index, Result};

/// One value file.
#[derive(Clone)]
pub(crate) struct ValueFile {
    /// Its cells.
    pub table: Arc<Table>,
    /// How much of it is garbage.
    pub usage: Usage,
}

/// The value files of a version.
///
/// Invariant: they ascend by index, and no two have one in common.
#[derive(Clone)]
pub(crate) struct ValueFiles(Arc<[ValueFile]>);

impl ValueFiles {
    /// These tables, in any order, with the usage that the manifest has of each.
    pub(crate) fn new(mut tables: Vec<Arc<Table>>, usage: &BTreeMap<TableId, Usage>) -> Self {
        tables.sort_by_key(|table| table.meta().index_min);
        for pair in tables.windows(2) {
            let [before, after] = [pair[0].meta(), pair[1].meta()];
            assert!(before.index_max < after.index_min, "value files have no index in common");
        }
        let file = |table: Arc<Table>| ValueFile { usage: usage[&table.meta().id], table };
        Self(tables.into_iter().map(file).collect())
    }

    /// All of them, oldest entries first.
    pub(crate) fn all(&self) -> &[ValueFile] {
        &self.0
    }

    /// Their tables.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.0.iter().map(|file| &file.table)
    }

    /// The one that has the large values of the entry at `index`, if any is left.
    pub(crate) fn covering(&self, index: Index) -> Option<&ValueFile> {
        let position = self.0.partition_point(|file| file.table.meta().index_max < index);
        self.0.get(position).filter(|file| file.table.meta().index_min <= index)
    }

    /// Of all of them together.
    pub(crate) fn usage(&self) -> Usage {
        Usage::sum(self.0.iter().map(|file| file.usage))
    }

    /// Whether a rewrite of `inputs` has `written` what they were known to hold, of their entries and of no others. It is the
    /// only copy that goes with them, and what keeps it has asked filters, which are checked only when a table is opened.
    ///
    /// # Errors
    ///
    /// If it has not, as corruption of the first of them.
    pub(crate) fn check_rewrite(
        &self,
        inputs: &[(u8, TableId)],
        written: Written<'_>,
    ) -> Result<()> {
        let is_input = |file: &&ValueFile| inputs.iter().any(|(_, id)| *id == file.table.meta().id);
        let inputs: Vec<_> = self.0.iter().filter(is_input).collect();
        let (Some(first), Some(last)) = (inputs.first(), inputs.last()) else { return Ok(()) };
        let (from, to) = (first.table.meta().index_min, last.table.meta().index_max);
        let live = Usage::sum(inputs.iter().map(|file| file.usage)).live();
        let is_within = |table: &TableMeta| from <= table.index_min && table.index_max <= to;
        if written.bytes == live && written.tables.iter().all(is_within) {
            return Ok(());
        }
        let expected = format!("{live} bytes of the entries {from} to {to} that tables point at");
        Err(first.table.corrupt_as_a_whole(expected, format!("{} bytes, or others", written.bytes)))
    }
}
