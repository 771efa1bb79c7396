//! sled 0.34. Its rows are marked as not comparable, because `flush` only calls `sync_file_range`,
//! which flushes neither the disk's cache nor metadata. A power cut can lose acknowledged writes.

use std::path::Path;

use ::sled::Db;

use crate::workloads::writes::{KEY_LEN, Opener, Store, Writer};
use crate::{Error, Result};

const NAME: &str = "sled";

pub(super) const OPENER: Opener = Opener { name: NAME, open };

fn open(dir: &Path) -> Result<Box<dyn Store>> {
    // Disable the periodic flush, because every put flushes.
    let db = ::sled::Config::new()
        .path(dir)
        .flush_every_ms(None)
        .open()
        .map_err(Error::store(NAME, "open"))?;
    Ok(Box::new(Tree { db }))
}

struct Tree {
    db: Db,
}

impl Store for Tree {
    fn durable_by(&self) -> String {
        "sync_file_range (not durable)".into()
    }

    fn writer(&self, _: usize) -> Result<Box<dyn Writer + '_>> {
        Ok(Box::new(self))
    }
}

impl Writer for &Tree {
    fn write(&mut self, key: &[u8; KEY_LEN], value: &[u8]) -> Result<()> {
        self.db.insert(key, value).map_err(Error::store(NAME, "put"))?;
        self.db.flush().map_err(Error::store(NAME, "flush"))?;
        Ok(())
    }
}
