//! The options of single keyspaces.
//!
//! All keyspaces share the tables, so these options apply to blocks. A writer ends a block between
//! two keyspaces whose options differ, and a reader takes the keyspace of a block from its first
//! key. The options are not stored: a file says how it was written, so they can change at any
//! opening.
//!
//! The program supplies `KeyspaceRules`, which choose options by name. Keys hold only the number of
//! their keyspace, so `Tuning` finds the name in the catalogue, which the tree keeps up to date.

use std::panic::RefUnwindSafe;
use std::sync::Arc;

use arc_swap::ArcSwap;

use super::Compression;
use crate::types::key::keyspace_of;
use crate::types::keyspace::Keyspaces;

/// How long the blocks of a keyspace stay in the cache. When that is full, the blocks of the lowest
/// priority make room, until they take only an eighth of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CachePriority {
    /// For data that is rarely read twice.
    Low = 0,
    /// The default.
    #[default]
    Normal = 1,
    /// For data that should stay in memory while other keyspaces are read.
    High = 2,
}

/// The options of one keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceOptions {
    /// The compression in all levels and value files. With `None`, it depends on the level.
    pub compression: Option<Compression>,
    /// The priority of its blocks.
    pub cache_priority: CachePriority,
    /// The length of the key prefixes that filters hold in addition to the keys, in bytes.
    pub prefix_len: Option<u16>,
}

/// Chooses the options of each keyspace.
#[derive(Clone)]
pub struct KeyspaceRules {
    /// Gets the name of a keyspace with its attributes. It is called for each block that is read
    /// from a file, so it must be fast.
    pub choose: Arc<dyn Fn(&str) -> KeyspaceOptions + Send + Sync + RefUnwindSafe>,
    /// Whether it may choose zstd. A table's header has to say so before its keys are known.
    pub may_use_zstd: bool,
    /// Whether it may choose a `prefix_len`, for the same reason.
    pub may_filter_prefixes: bool,
    /// Whether it may choose a `cache_priority`. Indexes and filters then have the highest one.
    pub may_prioritize: bool,
}

impl std::fmt::Debug for KeyspaceRules {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("KeyspaceRules").finish_non_exhaustive()
    }
}

/// Applies the rules to the keyspaces of one tree.
#[derive(Debug)]
pub(crate) struct Tuning {
    rules: KeyspaceRules,
    catalogue: ArcSwap<Keyspaces>,
}

impl Tuning {
    pub(crate) fn new(rules: KeyspaceRules, catalogue: &Arc<Keyspaces>) -> Arc<Self> {
        Arc::new(Self { rules, catalogue: ArcSwap::new(Arc::clone(catalogue)) })
    }

    pub(super) fn rules(&self) -> &KeyspaceRules {
        &self.rules
    }

    /// Takes the names of the keyspaces from `catalogue` from now on.
    pub(crate) fn set_catalogue(&self, catalogue: &Arc<Keyspaces>) {
        if !Arc::ptr_eq(&self.catalogue.load(), catalogue) {
            self.catalogue.store(Arc::clone(catalogue));
        }
    }

    /// Returns the options of the keyspace to which a full key belongs.
    pub(super) fn options_of(&self, full_key: &[u8]) -> KeyspaceOptions {
        let catalogue = self.catalogue.load();
        let keyspace = keyspace_of(full_key).and_then(|id| catalogue.get(id));
        keyspace.map(|keyspace| (self.rules.choose)(&keyspace.name)).unwrap_or_default()
    }
}
