//! redb, a copy-on-write B-tree in Rust. It runs one write transaction at a time and calls
//! `fdatasync` for each commit with `Durability::Immediate`.

use std::path::Path;

use ::redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use anyhow::Result;

use crate::workloads::embedded::{CACHE_SIZE, Change, MapOpener, OrderedMap, Visitor};
use crate::workloads::writes::{Opener, Store, Writer};

const NAME: &str = "redb";
const TABLE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("default");

pub(super) const OPENER: Opener =
    Opener { name: NAME, open: |dir| Ok(Box::new(open(dir, CACHE_SIZE)?)) };
pub(super) const MAP: MapOpener =
    MapOpener { name: NAME, open: |dir, cache_size| Ok(Box::new(open(dir, cache_size)?)) };

struct Redb(Database);

fn open(dir: &Path, cache_size: usize) -> Result<Redb> {
    Ok(Redb(Database::builder().set_cache_size(cache_size).create(dir.join("redb"))?))
}

impl OrderedMap for Redb {
    fn write(&self, changes: &[Change<'_>], sync: bool) -> Result<()> {
        let mut transaction = self.0.begin_write()?;
        transaction.set_durability(if sync { Durability::Immediate } else { Durability::None })?;
        let mut table = transaction.open_table(TABLE)?;
        for &(key, value) in changes {
            match value {
                Some(value) => table.insert(key, value)?,
                None => table.remove(key)?,
            };
        }
        drop(table);
        Ok(transaction.commit()?)
    }

    fn read(&self, key: &[u8], visit: Visitor<'_>) -> Result<()> {
        let table = self.0.begin_read()?.open_table(TABLE)?;
        if let Some(value) = table.get(key)? {
            visit(key, value.value());
        }
        Ok(())
    }

    fn scan(&self, from: &[u8], limit: usize, visit: Visitor<'_>) -> Result<()> {
        let table = self.0.begin_read()?.open_table(TABLE)?;
        for pair in table.range(from..)?.take(limit) {
            let (key, value) = pair?;
            visit(key.value(), value.value());
        }
        Ok(())
    }
}

impl Store for Redb {
    fn writer(&self, _: usize) -> Result<Writer<'_>> {
        Ok(Box::new(|key, value| self.write(&[(key, Some(value))], true)))
    }
}
