//! fjall. Only the rows of transactions go through its optimistic transactions.

use std::path::Path;

use ::fjall::config::CompressionPolicy;
use ::fjall::{
    CompressionType, Database, Keyspace, KeyspaceCreateOptions, KvSeparationOptions,
    OptimisticTxDatabase, PersistMode, Readable,
};
use anyhow::Result;

use crate::workloads::api::calls::{ApiOpener, Calls, Chore, Keys, Order, Setup, unsupported};
use crate::workloads::api::{Key, data};
use crate::workloads::embedded::{Change, Visitor};

pub(super) const OPENER: ApiOpener =
    ApiOpener { name: "fjall", open, restore: |_, _| unsupported() };

struct Fjall {
    keyspaces: Vec<Keyspace>,
    transactions: OptimisticTxDatabase,
    setup: Setup,
}

fn open(dir: &Path, setup: Setup) -> Result<Box<dyn Calls>> {
    if setup.is_expiring || setup.is_replicated || setup.is_read_only || setup.has_feed {
        return unsupported();
    }

    // The other stores do not compress their logs either.
    let transactions = OptimisticTxDatabase::builder(dir)
        .cache_size(setup.cache_size as u64)
        .journal_compression(CompressionType::None)
        .open()?;
    let options = || {
        KeyspaceCreateOptions::default()
            .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
            .with_kv_separation(setup.has_large_values.then(KvSeparationOptions::default))
    };
    let keyspace = |number| transactions.inner().keyspace(&format!("plain-{number}"), options);
    let keyspaces = (0..setup.keyspaces).map(keyspace).collect::<Result<_, _>>()?;
    Ok(Box::new(Fjall { keyspaces, transactions, setup }))
}

impl Fjall {
    fn database(&self) -> &Database {
        self.transactions.inner()
    }

    fn keyspace(&self, key: &[u8]) -> &Keyspace {
        &self.keyspaces[self.setup.keyspace_of(key)]
    }

    fn first(&self) -> &Keyspace {
        &self.keyspaces[0]
    }

    fn durability(&self) -> Option<PersistMode> {
        Some(if self.setup.is_synced { PersistMode::SyncData } else { PersistMode::Buffer })
    }

    /// Follows a single write, which by itself only reaches the operating system.
    fn persist(&self) -> Result<()> {
        if self.setup.is_synced { self.run(Chore::Sync) } else { Ok(()) }
    }
}

impl Calls for Fjall {
    fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        self.keyspace(key).insert(key, value)?;
        self.persist()
    }

    fn write_batch(&self, changes: &[Change<'_>]) -> Result<()> {
        let mut batch = self.database().batch().durability(self.durability());
        for &(key, value) in changes {
            match value {
                Some(value) => batch.insert(self.keyspace(key), key, value),
                None => batch.remove(self.keyspace(key), key),
            }
        }
        Ok(batch.commit()?)
    }

    fn get(&self, key: &[u8], visit: Visitor<'_>) -> Result<()> {
        if let Some(value) = self.keyspace(key).get(key)? {
            visit(key, &value);
        }
        Ok(())
    }

    fn delete(&self, key: &[u8]) -> Result<()> {
        self.keyspace(key).remove(key)?;
        self.persist()
    }

    fn contains(&self, key: &[u8]) -> Result<bool> {
        Ok(self.keyspace(key).contains_key(key)?)
    }

    fn get_in_snapshot(&self, keys: &[&[u8]], visit: Visitor<'_>) -> Result<()> {
        let snapshot = self.database().snapshot();
        for key in keys {
            if let Some(value) = snapshot.get(self.first(), key)? {
                visit(key, &value);
            }
        }
        Ok(())
    }

    fn scan(&self, keys: Keys<'_>, order: Order, limit: usize, visit: Visitor<'_>) -> Result<()> {
        let mut pairs = match keys {
            Keys::All => self.first().iter(),
            Keys::Between(start, end) => self.first().range(start..end),
            Keys::WithPrefix(prefix) => self.first().prefix(prefix),
        };
        for _ in 0..limit {
            let next = if order == Order::Backward { pairs.next_back() } else { pairs.next() };
            let Some(pair) = next else { break };
            if order == Order::KeysOnly {
                visit(&pair.key()?, &[]);
            } else {
                let (key, value) = pair.into_inner()?;
                visit(&key, &value);
            }
        }
        Ok(())
    }

    fn estimate_count(&self) -> Result<u64> {
        Ok(self.first().approximate_len() as u64)
    }

    fn increment(&self, key: &[u8], range: Option<(&[u8], &[u8])>) -> Result<usize> {
        loop {
            let mut tx = self.transactions.write_tx()?.durability(self.durability());
            let mut found = 0;
            for pair in
                range.into_iter().flat_map(|(start, end)| tx.range(self.first(), start..end))
            {
                found += pair.into_inner().map(|_| 1)?;
            }

            let old = data::counter(tx.get(self.first(), key)?.as_deref());
            tx.insert(self.first(), key, data::encode(old + 1));
            if tx.commit()?.is_ok() {
                return Ok(found);
            }
        }
    }

    fn compare_and_swap(&self, key: &[u8], expected: Option<&[u8]>, new: &[u8]) -> Result<bool> {
        let mut tx = self.transactions.write_tx()?.durability(self.durability());
        if tx.get(self.first(), key)?.as_deref() != expected {
            return Ok(false);
        }
        tx.insert(self.first(), key, new);
        Ok(tx.commit()?.is_ok())
    }

    fn ingest(&self, pairs: &mut dyn Iterator<Item = (Key, &[u8])>) -> Result<()> {
        let mut ingestion = self.first().start_ingestion()?;
        for (key, value) in pairs {
            ingestion.write(&key[..], value)?;
        }
        Ok(ingestion.finish()?)
    }

    fn create_and_drop(&self, name: &str) -> Result<()> {
        let keyspace = self.database().keyspace(name, KeyspaceCreateOptions::default)?;
        keyspace.insert(name, name)?;
        self.persist()?;
        Ok(self.database().delete_keyspace(keyspace)?)
    }

    fn run(&self, chore: Chore) -> Result<()> {
        match chore {
            Chore::Sync => self.database().persist(PersistMode::SyncData)?,
            Chore::Compact => {
                for keyspace in &self.keyspaces {
                    keyspace.rotate_memtable_and_wait()?;
                    keyspace.major_compact()?;
                }
            }
            _ => return unsupported(),
        }
        Ok(())
    }
}
