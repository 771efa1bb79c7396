//! RocksDB, whose tables always have a Bloom filter.
//!
//! For most workloads it is tuned for synced writes. WAL files are recycled, so that a sync does not
//! allocate. Writes are pipelined, so that one group writes the WAL while the previous one fills the
//! memtable. Compression is off. For the sustained load it keeps its defaults, which include Snappy.

use std::path::Path;

use ::rocksdb::{
    BlockBasedOptions, Cache, DB, DBCompressionType, Options, WriteBatch, WriteOptions,
};
use anyhow::Result;

use crate::workloads::embedded::{CACHE_SIZE, Change, Key, MapOpener, OrderedMap, Visitor};
use crate::workloads::writes::{Opener, Store, Writer};

const NAME: &str = "rocksdb";
const RECYCLED_LOGS: usize = 4;
const BLOOM_BITS_PER_KEY: f64 = 10.0;

pub(super) const OPENER: Opener =
    Opener { name: NAME, open: |dir| Ok(Box::new(open(dir, CACHE_SIZE)?)) };
pub(super) const MAP: MapOpener =
    MapOpener { name: NAME, open: |dir, cache_size| Ok(Box::new(open(dir, cache_size)?)) };
pub(super) const MAP_WITH_DEFAULTS: MapOpener = MapOpener { name: NAME, open: open_with_defaults };

struct RocksDb(DB);

pub(crate) fn common_options(cache_size: usize) -> Options {
    let mut tables = BlockBasedOptions::default();
    tables.set_block_cache(&Cache::new_lru_cache(cache_size));

    // `false` selects one filter for the whole table, instead of one for each block.
    tables.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_block_based_table_factory(&tables);
    options
}

fn open_with_defaults(dir: &Path, cache_size: usize) -> Result<Box<dyn OrderedMap>> {
    let mut options = common_options(cache_size);
    // By default, a library that was built without Snappy would silently not compress.
    options.set_compression_type(DBCompressionType::Snappy);
    Ok(Box::new(RocksDb(DB::open(&options, dir)?)))
}

fn open(dir: &Path, cache_size: usize) -> Result<RocksDb> {
    let mut options = common_options(cache_size);
    options.set_compression_type(DBCompressionType::None);
    options.set_recycle_log_file_num(RECYCLED_LOGS);
    options.set_enable_pipelined_write(true);
    Ok(RocksDb(DB::open(&options, dir)?))
}

pub(crate) fn write_options(sync: bool) -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(sync);
    options
}

impl OrderedMap for RocksDb {
    fn write(&self, changes: &[Change<'_>], sync: bool) -> Result<()> {
        let mut batch = WriteBatch::default();
        for &(key, value) in changes {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        Ok(self.0.write_opt(batch, &write_options(sync))?)
    }

    fn read(&self, key: &[u8], visit: Visitor<'_>) -> Result<()> {
        if let Some(value) = self.0.get_pinned(key)? {
            visit(key, &value);
        }
        Ok(())
    }

    fn multi_get(&self, keys: &[Key]) -> Result<usize> {
        let values = self.0.multi_get(keys).into_iter().collect::<Result<Vec<_>, _>>()?;
        Ok(values.iter().flatten().count())
    }

    fn scan(&self, from: &[u8], limit: usize, visit: Visitor<'_>) -> Result<()> {
        let mut iterator = self.0.raw_iterator();
        iterator.seek(from);
        for index in 0..limit {
            if index > 0 {
                iterator.next();
            }
            let Some((key, value)) = iterator.item() else { break };
            visit(key, value);
        }
        Ok(iterator.status()?)
    }

    fn statistics(&self) -> Result<Option<String>> {
        Ok(self.0.property_value("rocksdb.levelstats")?)
    }
}

impl Store for RocksDb {
    fn writer(&self, _: usize) -> Result<Writer<'_>> {
        let options = write_options(true);
        Ok(Box::new(move |key, value| Ok(self.0.put_opt(key, value, &options)?)))
    }
}
