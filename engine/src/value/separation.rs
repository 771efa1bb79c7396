//! Separation: which values of a flush go to its value file.
//!
//! Only a flush separates: so the entries of one value file are those of one memtable, and of no other file. What a
//! table holds inline stays so, whatever the options say later.

use std::collections::BTreeMap;

use crate::memtable::keyspace_of;
use crate::types::key::{Cell, CellKind};
use crate::types::keyspace::Keyspaces;
use crate::{KeyspaceId, Options};

/// From which length on a value is large, for each keyspace.
pub(crate) struct Separation {
    len_min: usize,
    /// Of the keyspaces that have their own.
    own_len_min: BTreeMap<KeyspaceId, usize>,
}

impl Separation {
    /// As the options say, for the keyspaces that are there.
    pub(crate) fn new(options: &Options, keyspaces: &Keyspaces) -> Self {
        let own = options.large_value_len_min_by_keyspace.iter();
        let own = own.filter_map(|(name, len_min)| Some((keyspaces.find(name)?, *len_min)));
        Self { len_min: options.large_value_len_min, own_len_min: own.collect() }
    }

    /// Whether this cell has a large value.
    pub(crate) fn is_large(&self, cell: &Cell<'_>) -> bool {
        let len_min = self.own_len_min.get(&keyspace_of(cell.key)).unwrap_or(&self.len_min);
        cell.kind == CellKind::Put && cell.value.len() >= *len_min
    }
}
