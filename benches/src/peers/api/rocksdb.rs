//! RocksDB, read through pinned values and raw iterators, so that nothing is copied.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ::rocksdb::backup::{BackupEngine, BackupEngineOptions, RestoreOptions};
use ::rocksdb::checkpoint::Checkpoint;
use ::rocksdb::{
    BoundColumnFamily, ColumnFamilyDescriptor, DBAccess, DBCompressionType,
    DBRawIteratorWithThreadMode, DBWithThreadMode, Env, ErrorKind, IngestExternalFileOptions,
    MultiThreaded, OptimisticTransactionDB, OptimisticTransactionOptions, Options, PrefixRange,
    Range, ReadOptions, SstFileWriter, Transaction, WriteBatch, WriteBatchIterator,
    WriteBatchWithTransaction, WriteOptions,
};
use anyhow::{Context, Result};

use crate::peers::stores::rocksdb::{common_options, write_options};
use crate::workloads::api::calls::{ApiOpener, Calls, Chore, Keys, Order, Setup, unsupported};
use crate::workloads::api::{Key, data};
use crate::workloads::embedded::{Change, Visitor};

pub(super) const OPENER: ApiOpener = ApiOpener { name: "rocksdb", open, restore };

/// The time for which keys live, and for which the log of a change feed is kept.
const DAY: Duration = Duration::from_secs(24 * 3600);

type Db = DBWithThreadMode<MultiThreaded>;

struct RocksDb {
    db: Db,
    /// The names of the column families.
    families: Vec<String>,
    options: Options,
    write: WriteOptions,
    setup: Setup,
}

fn open(dir: &Path, setup: Setup) -> Result<Box<dyn Calls>> {
    if setup.is_replicated {
        return unsupported();
    }
    let mut options = common_options(setup.cache_size);
    options.create_missing_column_families(true);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_enable_blob_files(setup.has_large_values);
    options.set_blob_compression_type(DBCompressionType::Lz4);
    if setup.has_large_values {
        options.set_blob_cache(&::rocksdb::Cache::new_lru_cache(setup.cache_size));
    }
    if setup.has_feed {
        options.set_wal_ttl_seconds(DAY.as_secs());
    }

    let write = write_options(setup.is_synced);
    if setup.has_transactions {
        let db = OptimisticTransactionDB::open(&options, dir)?;
        return Ok(Box::new(Transactional { db, write }));
    }

    let name = |number| if number == 0 { "default".into() } else { format!("plain-{number}") };
    let families: Vec<String> = (0..setup.keyspaces).map(name).collect();
    let described = families.iter().map(|name| ColumnFamilyDescriptor::new(name, options.clone()));
    let db = if setup.is_read_only {
        Db::open_cf_descriptors_as_secondary(&options, dir, &dir.join("secondary"), described)
    } else if setup.is_expiring {
        Db::open_cf_descriptors_with_ttl(&options, dir, described, DAY)
    } else {
        Db::open_cf_descriptors(&options, dir, described)
    }?;
    Ok(Box::new(RocksDb { db, families, options, write, setup }))
}

fn backup_engine(dir: &Path) -> Result<BackupEngine> {
    Ok(BackupEngine::open(&BackupEngineOptions::new(dir)?, &Env::new()?)?)
}

fn restore(backups: &Path, dir: &Path) -> Result<()> {
    Ok(backup_engine(backups)?.restore_from_latest_backup(dir, dir, &RestoreOptions::default())?)
}

fn read_options(keys: Keys<'_>) -> ReadOptions {
    let mut options = ReadOptions::default();
    match keys {
        Keys::All => {}
        Keys::Between(start, end) => options.set_iterate_range(start..end),
        Keys::WithPrefix(prefix) => options.set_iterate_range(PrefixRange(prefix)),
    }
    options
}

fn visit_each<D: DBAccess>(
    mut cursor: DBRawIteratorWithThreadMode<'_, D>,
    order: Order,
    limit: usize,
    visit: Visitor<'_>,
) -> Result<()> {
    for count in 0..limit {
        match (order, count) {
            (Order::Backward, 0) => cursor.seek_to_last(),
            (Order::Backward, _) => cursor.prev(),
            (_, 0) => cursor.seek_to_first(),
            _ => cursor.next(),
        }
        let pair =
            if order == Order::KeysOnly { cursor.key().zip(Some(&[][..])) } else { cursor.item() };
        let Some((key, value)) = pair else { break };
        visit(key, value);
    }
    Ok(cursor.status()?)
}

impl RocksDb {
    fn family(&self, number: usize) -> Result<Arc<BoundColumnFamily<'_>>> {
        self.db.cf_handle(&self.families[number]).context("a column family is missing")
    }

    /// Returns the column family of a key, unless it is the default one. Looking that up by its
    /// name would slow down the rows with one keyspace.
    fn other_family(&self, key: &[u8]) -> Result<Option<Arc<BoundColumnFamily<'_>>>> {
        let number = self.setup.keyspace_of(key);
        (number > 0).then(|| self.family(number)).transpose()
    }
}

/// Passes the puts of a batch to a visitor.
struct Puts<'a>(Visitor<'a>);

impl WriteBatchIterator for Puts<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) {
        (self.0)(key, value);
    }

    fn delete(&mut self, _: &[u8]) {}
}

impl Calls for RocksDb {
    fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        Ok(match self.other_family(key)? {
            Some(family) => self.db.put_cf_opt(&family, key, value, &self.write),
            None => self.db.put_opt(key, value, &self.write),
        }?)
    }

    fn write_batch(&self, changes: &[Change<'_>]) -> Result<()> {
        let mut batch = WriteBatch::default();
        for &(key, value) in changes {
            match (self.other_family(key)?, value) {
                (Some(family), Some(value)) => batch.put_cf(&family, key, value),
                (Some(family), None) => batch.delete_cf(&family, key),
                (None, Some(value)) => batch.put(key, value),
                (None, None) => batch.delete(key),
            }
        }
        Ok(self.db.write_opt(batch, &self.write)?)
    }

    fn get(&self, key: &[u8], visit: Visitor<'_>) -> Result<()> {
        let found = match self.other_family(key)? {
            Some(family) => self.db.get_pinned_cf(&family, key)?,
            None => self.db.get_pinned(key)?,
        };
        if let Some(value) = found {
            visit(key, &value);
        }
        Ok(())
    }

    fn delete_range(&self, start: &[u8], end: &[u8]) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.delete_range(start, end);
        Ok(self.db.write_opt(batch, &self.write)?)
    }

    fn multi_get(&self, keys: &[&[u8]], visit: Visitor<'_>) -> Result<()> {
        let values = self.db.batched_multi_get_cf(&self.family(0)?, keys, false);
        for (key, value) in keys.iter().zip(values) {
            visit(key, &value?.context("a key is missing")?);
        }
        Ok(())
    }

    fn get_in_snapshot(&self, keys: &[&[u8]], visit: Visitor<'_>) -> Result<()> {
        let snapshot = self.db.snapshot();
        let mut options = ReadOptions::default();
        options.set_snapshot(&snapshot);
        for key in keys {
            visit(key, &self.db.get_pinned_opt(key, &options)?.context("a key is missing")?);
        }
        Ok(())
    }

    fn seek(&self, keys: &[&[u8]], visit: Visitor<'_>) -> Result<()> {
        let mut cursor = self.db.raw_iterator();
        for key in keys {
            cursor.seek(key);
            let (key, value) = cursor.item().context("a key is missing")?;
            visit(key, value);
        }
        Ok(())
    }

    fn scan(&self, keys: Keys<'_>, order: Order, limit: usize, visit: Visitor<'_>) -> Result<()> {
        visit_each(self.db.raw_iterator_opt(read_options(keys)), order, limit, visit)
    }

    fn estimate_count(&self) -> Result<u64> {
        self.db.property_int_value("rocksdb.estimate-num-keys")?.context("there is no estimate")
    }

    fn estimate_size(&self, start: &[u8], end: &[u8]) -> Result<u64> {
        Ok(self.db.get_approximate_sizes(&[Range::new(start, end)])[0])
    }

    fn ingest(&self, pairs: &mut dyn Iterator<Item = (Key, &[u8])>) -> Result<()> {
        let path = self.db.path().with_extension("sst");
        let mut table = SstFileWriter::create(&self.options);
        table.open(&path)?;
        for (key, value) in pairs {
            table.put(&key[..], value)?;
        }
        table.finish()?;

        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        Ok(self.db.ingest_external_file_opts(&options, vec![path])?)
    }

    fn read_feed(&self, visit: Visitor<'_>) -> Result<()> {
        let mut puts = Puts(visit);
        for update in self.db.get_updates_since(0)? {
            update?.1.iterate(&mut puts);
        }
        Ok(())
    }

    fn catch_up(&self) -> Result<()> {
        Ok(self.db.try_catch_up_with_primary()?)
    }

    fn create_and_drop(&self, name: &str) -> Result<()> {
        self.db.create_cf(name, &self.options)?;
        let family = self.db.cf_handle(name).context("a column family is missing")?;
        self.db.put_cf_opt(&family, name, name, &self.write)?;
        Ok(self.db.drop_cf(name)?)
    }

    fn checkpoint(&self, dir: &Path) -> Result<()> {
        Ok(Checkpoint::new(&self.db)?.create_checkpoint(dir)?)
    }

    fn back_up(&self, dir: &Path) -> Result<()> {
        Ok(backup_engine(dir)?.create_new_backup(&self.db)?)
    }

    fn run(&self, chore: Chore) -> Result<()> {
        match chore {
            Chore::Sync => self.db.flush_wal(true)?,
            Chore::Compact => {
                for number in 0..self.families.len() {
                    self.db.compact_range_cf(&self.family(number)?, None::<&[u8]>, None::<&[u8]>);
                }
            }
            _ => return unsupported(),
        }
        Ok(())
    }
}

/// RocksDB with optimistic transactions, which detect a conflict on a key but not in a range.
struct Transactional {
    db: OptimisticTransactionDB<MultiThreaded>,
    write: WriteOptions,
}

impl Transactional {
    fn begin(&self) -> Transaction<'_, OptimisticTransactionDB<MultiThreaded>> {
        self.db.transaction_opt(&self.write, &OptimisticTransactionOptions::default())
    }
}

/// Returns whether the commit has succeeded, as opposed to meeting a conflict.
fn has_committed(outcome: Result<(), ::rocksdb::Error>) -> Result<bool> {
    match outcome {
        Err(error) if matches!(error.kind(), ErrorKind::Busy | ErrorKind::TryAgain) => Ok(false),
        outcome => Ok(outcome.map(|()| true)?),
    }
}

impl Calls for Transactional {
    fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        Ok(self.db.put_opt(key, value, &self.write)?)
    }

    fn write_batch(&self, changes: &[Change<'_>]) -> Result<()> {
        let mut batch = WriteBatchWithTransaction::<true>::default();
        for &(key, value) in changes {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        Ok(self.db.write_opt(batch, &self.write)?)
    }

    fn get(&self, key: &[u8], visit: Visitor<'_>) -> Result<()> {
        if let Some(value) = self.db.get_pinned(key)? {
            visit(key, &value);
        }
        Ok(())
    }

    fn increment(&self, key: &[u8], range: Option<(&[u8], &[u8])>) -> Result<usize> {
        loop {
            let tx = self.begin();
            let mut found = 0;
            if let Some((start, end)) = range {
                let cursor = tx.raw_iterator_opt(read_options(Keys::Between(start, end)));
                visit_each(cursor, Order::Forward, usize::MAX, &mut |_, _| found += 1)?;
            }

            let old = data::counter(tx.get_pinned_for_update(key, true)?.as_deref());
            tx.put(key, data::encode(old + 1))?;
            if has_committed(tx.commit())? {
                return Ok(found);
            }
        }
    }

    fn put_and_undo(&self, kept: &[u8], undone: &[u8], value: &[u8]) -> Result<()> {
        let tx = self.begin();
        tx.put(kept, value)?;
        tx.set_savepoint();
        tx.put(undone, value)?;
        tx.rollback_to_savepoint()?;
        Ok(tx.commit()?)
    }

    fn compare_and_swap(&self, key: &[u8], expected: Option<&[u8]>, new: &[u8]) -> Result<bool> {
        let tx = self.begin();
        if tx.get_pinned_for_update(key, true)?.as_deref() != expected {
            return Ok(false);
        }
        tx.put(key, new)?;
        has_committed(tx.commit())
    }
}
