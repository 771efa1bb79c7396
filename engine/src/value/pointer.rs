//! A pointer: what a table holds in the place of a large value.
//!
//! It says how long the value is, in four bytes, and nothing else. Key and index of its cell say which value that is,
//! alike on every replica and after every rewrite.

use std::sync::Arc;

use super::garbage::weight;
use crate::manifest::version::{Version, table_for};
use crate::table::{self, Table};
use crate::types::key::{Cell, CellKind};
use crate::{Error, Index, Result, Value};

/// The pointer to this value.
pub(crate) fn encode(value: &[u8]) -> [u8; 4] {
    u32::try_from(value.len()).expect("bounded by VALUE_LEN_MAX").to_le_bytes()
}

/// How long the value is that `pointer` stands for; none if it is no pointer.
fn value_len(pointer: &[u8]) -> Option<usize> {
    usize::try_from(u32::from_le_bytes(pointer.try_into().ok()?)).ok()
}

/// The [`weight`] of the value that a cell points at; 0 if it is no pointer.
pub(crate) fn pointed(cell: &Cell<'_>) -> u64 {
    let len = value_len(cell.value).filter(|_| cell.kind == CellKind::Pointer);
    len.map_or(0, |len| weight(cell.key, len))
}

impl Version {
    /// The value that stands behind `pointer`, which the cell of `full_key` at `index` holds.
    ///
    /// # Errors
    ///
    /// If the value file is corrupt or cannot be read, or has no such value.
    pub(crate) fn follow(&self, full_key: &[u8], index: Index, pointer: &[u8]) -> Result<Value> {
        let found = match self.values.covering(index) {
            Some(file) => file.table.get(full_key, index)?,
            None => None,
        };
        match found {
            Some(found)
                if (found.index, found.kind) == (index, CellKind::Put)
                    && value_len(pointer) == Some(found.value.len()) =>
            {
                Ok(found.value)
            }
            _ => Err(self.dangling(full_key, index)),
        }
    }

    /// The table that points at the value which the entry at `index` gave `full_key`; none if that is garbage.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub(crate) fn pointing_at(&self, full_key: &[u8], index: Index) -> Result<Option<&Arc<Table>>> {
        let hash = table::hash(full_key);
        let sorted = self.levels[1..].iter().filter_map(|level| table_for(level, full_key));
        for table in self.levels[0].iter().chain(sorted) {
            if (table.meta().index_min..=table.meta().index_max).contains(&index)
                && let Some(found) = table.get_hashed(full_key, hash, index)?
                && (found.index, found.kind) == (index, CellKind::Pointer)
            {
                return Ok(Some(table));
            }
        }
        Ok(None)
    }

    /// The error for a pointer without its value: corruption of the table that holds it, for there may be no value file.
    #[cold]
    fn dangling(&self, full_key: &[u8], index: Index) -> Error {
        let expected = format!("a pointer to a value that entry {index} wrote");
        let found = match self.values.covering(index) {
            Some(file) => format!("no such value in {}", file.table.path().display()),
            None => "no value file of that entry".to_owned(),
        };
        match self.pointing_at(full_key, index) {
            Ok(Some(table)) => table.corrupt_at(full_key, index, expected, found),
            // A walk has met the cell, and a search does not.
            Ok(None) => Error::Malformed { what: "table", offset: 0, reason: found },
            Err(error) => error,
        }
    }
}
