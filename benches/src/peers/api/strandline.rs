//! Strandline, with its defaults apart from what a variant asks for.

use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use ::strandline::backup::{self, Point, Progress, Target};
use ::strandline::{
    Db, Durability, Keyspace, Machine, MachineHandle, MemoryBudget, Position, Transaction,
};
use anyhow::{Context, Result};
use futures_lite::future::block_on;

use crate::peers::ledgers::strandline::{leader_of, start_nodes};
use crate::workloads::api::calls::{Account, ApiOpener, Calls, Chore, Keys, Order, Setup};
use crate::workloads::api::{Key, data};
use crate::workloads::embedded::{Change, Visitor};

pub(super) const OPENER: ApiOpener = ApiOpener { name: "strandline", open, restore };

/// No key expires during a measurement.
const TTL: Duration = Duration::from_secs(24 * 3600);

struct Strandline {
    /// The local store, or the leader's replica.
    db: Db,
    dir: PathBuf,
    setup: Setup,
    keyspaces: Vec<Keyspace>,
    accounts: OnceLock<Keyspace<u64, Account>>,
    counters: OnceLock<MachineHandle<Counters>>,
    /// The position before the first write.
    start: Position,
    /// The local store, or every replica.
    nodes: Vec<Db>,
    /// The position of `db` among them.
    own_node: usize,
}

/// A state machine whose command increments the counter with that key.
struct Counters(Keyspace);

impl Machine for Counters {
    type Command = Vec<u8>;
    type Reply = ();
    type Error = ::strandline::Error;

    fn apply(&self, tx: &mut Transaction, key: Vec<u8>) -> ::strandline::Result<()> {
        add_one(tx, &self.0, &key)
    }
}

fn add_one(tx: &mut Transaction, keyspace: &Keyspace, key: &[u8]) -> ::strandline::Result<()> {
    let old = data::counter(tx.get(keyspace, key)?.as_deref());
    tx.put(keyspace, key, data::encode(old + 1))
}

fn open(dir: &Path, setup: Setup) -> Result<Box<dyn Calls>> {
    // Half of the budget is for memtables, which the other stores do not count as cache either.
    let mut options = Db::options()
        .memory_budget(MemoryBudget::new(2 * setup.cache_size))
        .durability(if setup.is_synced { Durability::Disk } else { Durability::Memory })
        .read_only(setup.is_read_only);
    if setup.has_feed {
        options = options.retain_commits(u64::from(u32::MAX));
    }

    let nodes =
        if setup.is_replicated { start_nodes(dir, &options)? } else { vec![options.open(dir)?] };
    let own_node = if setup.is_replicated { leader_of(&nodes[0])? } else { 0 };
    let db = nodes[own_node].clone();
    let keyspace = |number| match number {
        _ if setup.is_expiring => db.expiring_keyspace(&format!("expiring-{number}")),
        0 => Ok(Keyspace::clone(&db)),
        _ => db.keyspace(&format!("plain-{number}")),
    };

    Ok(Box::new(Strandline {
        keyspaces: (0..setup.keyspaces).map(keyspace).collect::<Result<_, _>>()?,
        accounts: OnceLock::new(),
        counters: OnceLock::new(),
        start: db.position(),
        db,
        dir: dir.to_owned(),
        setup,
        nodes,
        own_node,
    }))
}

fn target(dir: &Path) -> Result<Target> {
    Ok(Target::open(dir.to_str().context("the path is not UTF-8")?)?)
}

fn restore(backups: &Path, dir: &Path) -> Result<()> {
    Ok(backup::restore(&target(backups)?, dir, &Point::Latest).map(drop)?)
}

impl Strandline {
    fn keyspace(&self, key: &[u8]) -> &Keyspace {
        &self.keyspaces[self.setup.keyspace_of(key)]
    }

    /// Returns the keyspace of the calls that use only one.
    fn first(&self) -> &Keyspace {
        &self.keyspaces[0]
    }

    fn accounts(&self) -> Result<&Keyspace<u64, Account>> {
        if let Some(accounts) = self.accounts.get() {
            return Ok(accounts);
        }
        let opened = self.db.typed_keyspace("accounts")?;
        Ok(self.accounts.get_or_init(|| opened))
    }

    async fn scan_async(&self, keys: Keys<'_>, limit: usize, visit: Visitor<'_>) -> Result<()> {
        let mut pairs = match keys {
            Keys::All => self.first().iter_async().await,
            Keys::Between(start, end) => self.first().range_async(start..end).await,
            Keys::WithPrefix(prefix) => self.first().prefix_async(prefix).await,
        };
        for _ in 0..limit {
            let Some((key, value)) = pairs.next().await.transpose()? else { break };
            visit(&key, &value);
        }
        Ok(())
    }

    async fn increment_async(&self, key: &[u8]) -> Result<()> {
        let mut tx = self.db.transaction_async().await;
        let old = data::counter(tx.get_async(self.first(), key).await?.as_deref());
        tx.put(self.first(), key, data::encode(old + 1))?;
        Ok(tx.commit_async().await.map(drop)?)
    }
}

fn visit_each(
    pairs: impl Iterator<Item = ::strandline::Result<(Vec<u8>, ::strandline::Value)>>,
    visit: Visitor<'_>,
) -> Result<()> {
    for pair in pairs {
        let (key, value) = pair?;
        visit(&key, &value);
    }
    Ok(())
}

impl Calls for Strandline {
    fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        let keyspace = self.keyspace(key);
        Ok(match self.setup {
            Setup { is_async: true, .. } => block_on(keyspace.put_async(key, value)),
            Setup { is_expiring: true, .. } => keyspace.put_with_ttl(key, value, TTL),
            _ => keyspace.put(key, value),
        }?)
    }

    fn write_batch(&self, changes: &[Change<'_>]) -> Result<()> {
        let mut batch = self.db.batch();
        for &(key, value) in changes {
            let keyspace = self.keyspace(key);
            match value {
                Some(value) if self.setup.is_expiring => {
                    batch.put_with_ttl(keyspace, key, value, TTL)?;
                }
                Some(value) => batch.put(keyspace, key, value)?,
                None => batch.delete(keyspace, key)?,
            }
        }
        if self.setup.is_async { block_on(batch.commit_async()) } else { batch.commit() }?;
        Ok(())
    }

    fn get(&self, key: &[u8], visit: Visitor<'_>) -> Result<()> {
        let keyspace = self.keyspace(key);
        let found =
            if self.setup.is_async { block_on(keyspace.get_async(key)) } else { keyspace.get(key) };
        if let Some(value) = found? {
            visit(key, &value);
        }
        Ok(())
    }

    fn delete(&self, key: &[u8]) -> Result<()> {
        Ok(self.keyspace(key).delete(key)?)
    }

    fn delete_range(&self, start: &[u8], end: &[u8]) -> Result<()> {
        Ok(self.first().delete_range(start..end)?)
    }

    fn contains(&self, key: &[u8]) -> Result<bool> {
        Ok(self.keyspace(key).contains_key(key)?)
    }

    fn multi_get(&self, keys: &[&[u8]], visit: Visitor<'_>) -> Result<()> {
        let values = if self.setup.is_async {
            block_on(self.first().multi_get_async(keys))?
        } else {
            self.first().multi_get(keys)?
        };
        for (key, value) in keys.iter().zip(values) {
            visit(key, &value.context("a key is missing")?);
        }
        Ok(())
    }

    fn get_in_snapshot(&self, keys: &[&[u8]], visit: Visitor<'_>) -> Result<()> {
        let snapshot = self.db.snapshot();
        for key in keys {
            visit(key, &snapshot.get(self.first(), key)?.context("a key is missing")?);
        }
        Ok(())
    }

    fn seek(&self, keys: &[&[u8]], visit: Visitor<'_>) -> Result<()> {
        let mut cursor = self.first().cursor(..);
        visit_each(keys.iter().filter_map(|key| cursor.seek(key).transpose()), visit)
    }

    fn scan(&self, keys: Keys<'_>, order: Order, limit: usize, visit: Visitor<'_>) -> Result<()> {
        if self.setup.is_async && order == Order::Forward {
            return block_on(self.scan_async(keys, limit, visit));
        }

        let mut pairs = match keys {
            Keys::All => self.first().iter(),
            Keys::Between(start, end) => self.first().range(start..end),
            Keys::WithPrefix(prefix) => self.first().prefix(prefix),
        };
        match order {
            Order::Forward => visit_each(pairs.take(limit), visit)?,
            Order::Borrowed => {
                for _ in 0..limit {
                    let Some((key, value)) = pairs.next_ref().transpose()? else { break };
                    visit(key, value);
                }
            }
            Order::Backward => visit_each(pairs.rev().take(limit), visit)?,
            Order::KeysOnly => {
                for key in pairs.keys().take(limit) {
                    visit(&key?, &[]);
                }
            }
        }
        Ok(())
    }

    fn count(&self) -> Result<u64> {
        Ok(self.first().iter().try_count()? as u64)
    }

    fn estimate_count(&self) -> Result<u64> {
        Ok(self.first().estimate_count(..)?)
    }

    fn estimate_size(&self, start: &[u8], end: &[u8]) -> Result<u64> {
        Ok(self.first().estimate_size(start..end)?)
    }

    fn increment(&self, key: &[u8], range: Option<(&[u8], &[u8])>) -> Result<usize> {
        if self.setup.is_async && range.is_none() {
            return block_on(self.increment_async(key)).map(|()| 0);
        }
        Ok(self.db.transact(|tx| -> ::strandline::Result<usize> {
            let mut found = 0;
            for pair in
                range.into_iter().flat_map(|(start, end)| tx.range(self.first(), start..end))
            {
                found += pair.map(|_| 1)?;
            }
            add_one(tx, self.first(), key).map(|()| found)
        })?)
    }

    fn put_and_undo(&self, kept: &[u8], undone: &[u8], value: &[u8]) -> Result<()> {
        let mut tx = self.db.transaction();
        tx.put(self.first(), kept, value)?;
        tx.set_savepoint();
        tx.put(self.first(), undone, value)?;
        tx.rollback_to_savepoint()?;
        Ok(tx.commit().map(drop)?)
    }

    fn compare_and_swap(&self, key: &[u8], expected: Option<&[u8]>, new: &[u8]) -> Result<bool> {
        Ok(self.first().compare_and_swap(key, expected, Some(new))?)
    }

    fn execute(&self, key: &[u8]) -> Result<()> {
        let counters = self.counters.get_or_init(|| {
            let register = |db: &Db| db.register(Counters(Keyspace::clone(db)));
            let mut handles: Vec<_> = self
                .nodes
                .iter()
                .map(|db| register(db).expect("it is the first machine"))
                .collect();
            handles.swap_remove(self.own_node)
        });
        Ok(counters.execute(&key.to_vec())?)
    }

    fn ingest(&self, pairs: &mut dyn Iterator<Item = (Key, &[u8])>) -> Result<()> {
        let mut ingestion = self.db.ingest();
        for (key, value) in pairs {
            ingestion.put(self.first(), &key[..], value)?;
        }
        Ok(ingestion.commit().map(drop)?)
    }

    fn read_feed(&self, visit: Visitor<'_>) -> Result<()> {
        let mut feed = self.db.changes(self.start)?;
        while let Some(commit) = feed.try_next()? {
            for change in commit.changes {
                if let ::strandline::Change::Put { key, value, .. } = change {
                    visit(&key, &value);
                }
            }
        }
        Ok(())
    }

    fn read_feed_of_accounts(&self, visit: &mut dyn FnMut(Account)) -> Result<()> {
        let mut feed = self.db.changes(self.start)?;
        while let Some(commit) = feed.try_next()? {
            for change in commit.changes_in(self.accounts()?)? {
                if let ::strandline::Change::Put { value, .. } = change {
                    visit(value);
                }
            }
        }
        Ok(())
    }

    fn catch_up(&self) -> Result<()> {
        Ok(self.db.catch_up().map(drop)?)
    }

    fn create_and_drop(&self, name: &str) -> Result<()> {
        let keyspace = self.db.keyspace(name)?;
        keyspace.put(name, name)?;
        Ok(self.db.drop_keyspace(&keyspace)?)
    }

    fn checkpoint(&self, dir: &Path) -> Result<()> {
        Ok(self.db.checkpoint(dir).map(drop)?)
    }

    fn back_up(&self, dir: &Path) -> Result<()> {
        Ok(self.db.archiver(&target(dir)?)?.backup(&Progress::default()).map(drop)?)
    }

    fn salvage(&self, dir: &Path) -> Result<()> {
        Ok(::strandline::salvage(&self.dir, dir).map(drop)?)
    }

    fn run(&self, chore: Chore) -> Result<()> {
        match chore {
            Chore::Sync => self.db.sync()?,
            Chore::Compact => {
                for keyspace in &self.keyspaces {
                    keyspace.compact_range(..)?;
                }
                self.accounts.get().map(|accounts| accounts.compact_range(..)).transpose()?;
            }
            Chore::Statistics => drop(self.db.statistics()?),
            Chore::Health => drop(black_box(self.db.health())),
            Chore::Metrics => drop(::strandline::metrics(&[("bench", &self.db)])?),
            Chore::SwapKeyspaces => {
                self.db.keyspace("left").and(self.db.keyspace("right"))?;
                self.db.swap_keyspaces("left", "right")?;
            }
            Chore::CopyKeyspace => {
                self.db.copy_keyspace(self.first().name(), "copy")?;
                self.db.drop_keyspace(&self.db.keyspace("copy")?)?;
            }
            Chore::Erase => self.db.erase_deleted()?,
        }
        Ok(())
    }

    fn put_account(&self, account: &Account) -> Result<()> {
        Ok(self.accounts()?.put(account.number, account)?)
    }

    fn get_account(&self, number: u64) -> Result<Option<Account>> {
        Ok(self.accounts()?.get(number)?)
    }

    fn scan_accounts(&self, visit: &mut dyn FnMut(Account)) -> Result<()> {
        for pair in self.accounts()?.iter() {
            visit(pair?.1);
        }
        Ok(())
    }
}

impl Drop for Strandline {
    fn drop(&mut self) {
        // A failing disk has already been reported by the calls.
        for db in self.nodes.drain(..) {
            let _ = db.close();
        }
    }
}
