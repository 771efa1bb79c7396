//! Decides which values a flush writes to its value file.
//!
//! Only flushes separate values, so each value file starts with the index range of one memtable. A
//! value that is stored inline stays inline even if the options change.

use std::collections::BTreeMap;

use crate::types::key::keyspace_of;
use crate::types::key::{Cell, CellKind};
use crate::types::keyspace::Keyspaces;
use crate::{KeyspaceId, Options};

/// The threshold for large values in each keyspace.
pub(crate) struct Separation {
    len_min: usize,
    /// The thresholds of keyspaces that override the default.
    own_len_min: BTreeMap<KeyspaceId, usize>,
}

impl Separation {
    /// Resolves the configured thresholds for the existing keyspaces.
    pub(crate) fn new(options: &Options, keyspaces: &Keyspaces) -> Self {
        let own = options.large_value_len_min_by_keyspace.iter();
        let own = own.filter_map(|(name, len_min)| Some((keyspaces.find(name)?, *len_min)));
        Self { len_min: options.large_value_len_min, own_len_min: own.collect() }
    }

    /// Returns whether the cell's value belongs in a value file.
    pub(crate) fn is_large(&self, cell: &Cell<'_>) -> bool {
        let len_min = self.own_len_min.get(&keyspace_of(cell.key)).unwrap_or(&self.len_min);
        cell.kind == CellKind::Put && cell.value.len() >= *len_min
    }
}
