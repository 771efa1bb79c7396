//! Passes open tables on to the tree that replaces another in a read-only store.
//!
//! Such a store reopens the directory to see the flushes and compactions of the writing process.
//! Most tables are unchanged then. With `Options::predecessor`, the new tree neither opens them
//! again nor starts with an empty block cache.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use super::{BlockCache, Table, TableId, TableMeta};

/// The cache and the tables of a tree that is about to be replaced by a later state of its store.
#[derive(Clone, Debug)]
pub struct Predecessor(Arc<AssertUnwindSafe<Opened>>);

#[derive(Debug)]
struct Opened {
    cache: Arc<BlockCache>,
    tables: BTreeMap<TableId, Arc<Table>>,
}

impl Predecessor {
    pub(crate) fn new<'a>(
        cache: Arc<BlockCache>,
        tables: impl Iterator<Item = &'a Arc<Table>>,
    ) -> Self {
        let tables = tables.map(|table| (table.meta().id, Arc::clone(table))).collect();
        Self(Arc::new(AssertUnwindSafe(Opened { cache, tables })))
    }

    pub(crate) fn cache(&self) -> Arc<BlockCache> {
        Arc::clone(&self.0.cache)
    }

    /// Returns the table that `meta` describes, if it is open. Its number alone would not prove
    /// that.
    pub(crate) fn table(&self, meta: &TableMeta) -> Option<Arc<Table>> {
        self.0.tables.get(&meta.id).filter(|table| table.meta() == meta).cloned()
    }
}
