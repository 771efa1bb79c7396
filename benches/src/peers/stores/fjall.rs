//! fjall, an LSM tree in Rust. Each commit writes the journal and calls `fdatasync` under a lock.
//!
//! Durable writes are batches with `PersistMode::SyncData`, the cheaper of its two durable modes.
//! Calling `insert` and then `persist` would take the lock twice.

use std::path::Path;

use ::fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use anyhow::Result;

use crate::workloads::embedded::{CACHE_SIZE, Change, MapOpener, OrderedMap, Visitor};
use crate::workloads::writes::{Opener, Store, Writer};

const NAME: &str = "fjall";

pub(super) const OPENER: Opener =
    Opener { name: NAME, open: |dir| Ok(Box::new(open(dir, CACHE_SIZE)?)) };
pub(super) const MAP: MapOpener =
    MapOpener { name: NAME, open: |dir, cache_size| Ok(Box::new(open(dir, cache_size)?)) };

struct Fjall {
    database: Database,
    keyspace: Keyspace,
}

fn open(dir: &Path, cache_size: usize) -> Result<Fjall> {
    let database = Database::builder(dir).cache_size(u64::try_from(cache_size)?).open()?;
    let keyspace = database.keyspace("default", KeyspaceCreateOptions::default)?;
    Ok(Fjall { database, keyspace })
}

impl OrderedMap for Fjall {
    fn write(&self, changes: &[Change<'_>], sync: bool) -> Result<()> {
        let mut batch = self.database.batch().durability(sync.then_some(PersistMode::SyncData));
        for &(key, value) in changes {
            match value {
                Some(value) => batch.insert(&self.keyspace, key, value),
                None => batch.remove(&self.keyspace, key),
            }
        }
        Ok(batch.commit()?)
    }

    fn read(&self, key: &[u8], visit: Visitor<'_>) -> Result<()> {
        if let Some(value) = self.keyspace.get(key)? {
            visit(key, &value);
        }
        Ok(())
    }

    fn scan(&self, from: &[u8], limit: usize, visit: Visitor<'_>) -> Result<()> {
        for pair in self.keyspace.range(from..).take(limit) {
            let (key, value) = pair.into_inner()?;
            visit(&key, &value);
        }
        Ok(())
    }
}

impl Store for Fjall {
    fn writer(&self, _: usize) -> Result<Writer<'_>> {
        Ok(Box::new(|key, value| self.write(&[(key, Some(value))], true)))
    }
}
