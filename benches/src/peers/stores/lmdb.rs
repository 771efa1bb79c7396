//! LMDB through heed: a memory-mapped copy-on-write B-tree in C. It has one writer at a time and
//! syncs its pages at each commit.
//!
//! It uses the default flags, without `NOSYNC`, `NOMETASYNC` or `WRITEMAP`.

use std::path::Path;

use ::heed::types::Bytes;
use ::heed::{CommitOrAbort, Database, Env, EnvOpenOptions};
use anyhow::Result;

use crate::workloads::writes::{Opener, Store, Writer};

const NAME: &str = "lmdb";
/// The size of the mapping. It exceeds what any turn writes, and unused space is free.
const MAP_SIZE: usize = 16 << 30;

pub(super) const OPENER: Opener = Opener { name: NAME, open };

#[allow(unsafe_code, reason = "opening a memory-mapped database is unsafe")]
fn open(dir: &Path) -> Result<Box<dyn Store>> {
    let mut options = EnvOpenOptions::new();
    options.map_size(MAP_SIZE);
    // SAFETY: the directory was created for this environment, and nothing else modifies its files
    // while they are mapped.
    let env = unsafe { options.open(dir) }?;
    let created = env.create_databases_and_commit(env.write_txn()?, |opener, transaction| {
        opener.create_database(transaction, None).map(CommitOrAbort::<_, ()>::Commit)
    })?;
    Ok(Box::new(Tree { database: created.unwrap_commit(), env }))
}

struct Tree {
    env: Env,
    database: Database<'static, Bytes, Bytes>,
}

impl Store for Tree {
    fn durable_by(&self) -> String {
        "fdatasync + pwrite(O_DSYNC)".into()
    }

    fn writer(&self, _: usize) -> Result<Writer<'_>> {
        Ok(Box::new(|key, value| {
            let mut transaction = self.env.write_txn()?;
            self.database.put(&mut transaction, key, value)?;
            Ok(transaction.commit()?)
        }))
    }
}
