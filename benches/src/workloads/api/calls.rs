//! The calls that `compare api` makes, and the ways in which it opens a store.

use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::workloads::embedded::{CACHE_SIZE, Change, Visitor};

/// The error of a store that has no such call or setting. The row then leaves that store out.
#[derive(Debug, thiserror::Error)]
#[error("the store has no such call")]
pub struct Unsupported;

/// Returns [`Unsupported`].
pub(crate) fn unsupported<T>() -> Result<T> {
    Err(Unsupported.into())
}

/// The settings of a store.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Whether each write waits for a sync. Otherwise it survives only the death of the process.
    pub is_synced: bool,
    /// Whether Strandline's async calls are used. The peers have none, and block.
    pub is_async: bool,
    /// Whether each key has a time to live.
    pub is_expiring: bool,
    /// Whether the store is replicated on three nodes in this process.
    pub is_replicated: bool,
    /// Whether a store that another handle has written is opened only for reading.
    pub is_read_only: bool,
    /// Whether transactions are used. RocksDB is otherwise opened without them, which is faster.
    pub has_transactions: bool,
    /// Whether the change feed is used, so that the log must be retained.
    pub has_feed: bool,
    /// Whether the peers keep values in files of their own, as Strandline does with large ones.
    pub has_large_values: bool,
    /// The number of keyspaces over which the keys are spread.
    pub keyspaces: usize,
    /// The size of the cache in bytes.
    pub cache_size: usize,
}

impl Setup {
    /// One keyspace, unsynced writes and blocking calls.
    pub const PLAIN: Setup = Setup {
        is_synced: false,
        is_async: false,
        is_expiring: false,
        is_replicated: false,
        is_read_only: false,
        has_transactions: false,
        has_feed: false,
        has_large_values: false,
        keyspaces: 1,
        cache_size: CACHE_SIZE,
    };

    /// Returns the number of the keyspace that holds `key`.
    pub(crate) fn keyspace_of(&self, key: &[u8]) -> usize {
        if self.keyspaces == 1 { 0 } else { super::data::number_of(key) as usize % self.keyspaces }
    }
}

/// A named way to open a store, and to restore one.
#[derive(Clone, Copy, Debug)]
pub struct ApiOpener {
    /// The name in the report.
    pub name: &'static str,
    /// Opens the store in a directory, and creates it if necessary.
    pub open: fn(&Path, Setup) -> Result<Box<dyn Calls>>,
    /// Restores the latest backup in the first directory to the second.
    pub restore: fn(&Path, &Path) -> Result<()>,
}

/// The keys of a scan.
#[derive(Clone, Copy, Debug)]
pub enum Keys<'a> {
    /// Every key.
    All,
    /// From the first key up to, but without, the second.
    Between(&'a [u8], &'a [u8]),
    /// Those that start with these bytes.
    WithPrefix(&'a [u8]),
}

/// The kind of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Ascending, with the store's usual iterator.
    Forward,
    /// Ascending, without a copy of each pair if the store can avoid it.
    Borrowed,
    /// Descending.
    Backward,
    /// Ascending, with an empty value for each key.
    KeysOnly,
}

/// A value of a typed keyspace. The peers store it as MessagePack, as Strandline does.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// Also its key.
    pub number: u64,
    /// Some text.
    pub owner: String,
    /// Some numbers.
    pub payments: Vec<i32>,
}

/// A call without an argument or a result that is worth checking.
#[derive(Clone, Copy, Debug)]
pub enum Chore {
    /// Makes all earlier writes durable.
    Sync,
    /// Flushes the memtable, and compacts every table.
    Compact,
    /// Reads the store's statistics.
    Statistics,
    /// Asks whether all is well.
    Health,
    /// Renders the metrics for Prometheus.
    Metrics,
    /// Exchanges the names of two keyspaces.
    SwapKeyspaces,
    /// Copies the first keyspace, and drops the copy.
    CopyKeyspace,
    /// Removes the bytes of deleted values from all files.
    Erase,
}

/// An open store, which closes when it is dropped. A default method does what a user of a store
/// without that call would write, or else returns [`Unsupported`].
#[allow(clippy::missing_errors_doc, reason = "each call returns the store's own errors")]
pub trait Calls: Sync {
    /// Sets one key.
    fn put(&self, key: &[u8], value: &[u8]) -> Result<()>;

    /// Applies the changes atomically.
    fn write_batch(&self, changes: &[Change<'_>]) -> Result<()>;

    /// Visits a key and its value, if it exists.
    fn get(&self, key: &[u8], visit: Visitor<'_>) -> Result<()>;

    /// Deletes one key.
    fn delete(&self, key: &[u8]) -> Result<()> {
        self.write_batch(&[(key, None)])
    }

    /// Deletes the keys from `start` up to, but without, `end`.
    fn delete_range(&self, start: &[u8], end: &[u8]) -> Result<()> {
        let mut keys = Vec::new();
        let range = Keys::Between(start, end);
        self.scan(range, Order::KeysOnly, usize::MAX, &mut |key, _| keys.push(key.to_vec()))?;
        self.write_batch(&keys.iter().map(|key| (&key[..], None)).collect::<Vec<_>>())
    }

    /// Returns whether a key exists.
    fn contains(&self, key: &[u8]) -> Result<bool> {
        let mut exists = false;
        self.get(key, &mut |_, _| exists = true)?;
        Ok(exists)
    }

    /// Visits those of `keys` that exist.
    fn multi_get(&self, keys: &[&[u8]], visit: Visitor<'_>) -> Result<()> {
        self.get_in_snapshot(keys, visit)
    }

    /// Takes a snapshot, and gets each of `keys` from it.
    fn get_in_snapshot(&self, _keys: &[&[u8]], _visit: Visitor<'_>) -> Result<()> {
        unsupported()
    }

    /// Visits the first pair at or after each of `keys`, with one cursor.
    fn seek(&self, keys: &[&[u8]], visit: Visitor<'_>) -> Result<()> {
        for key in keys {
            self.scan(Keys::Between(key, &[u8::MAX]), Order::Forward, 1, visit)?;
        }
        Ok(())
    }

    /// Visits up to `limit` pairs.
    fn scan(&self, _keys: Keys<'_>, _order: Order, _limit: usize, _: Visitor<'_>) -> Result<()> {
        unsupported()
    }

    /// Counts all keys.
    fn count(&self) -> Result<u64> {
        let mut count = 0;
        self.scan(Keys::All, Order::KeysOnly, usize::MAX, &mut |_, _| count += 1)?;
        Ok(count)
    }

    /// Estimates the number of all keys.
    fn estimate_count(&self) -> Result<u64> {
        unsupported()
    }

    /// Estimates the bytes on disk between two keys.
    fn estimate_size(&self, _start: &[u8], _end: &[u8]) -> Result<u64> {
        unsupported()
    }

    /// Adds 1 to a counter in a transaction, which is retried after a
    /// conflict. The transaction first scans `range`, and the number of its pairs is returned.
    fn increment(&self, _key: &[u8], _range: Option<(&[u8], &[u8])>) -> Result<usize> {
        unsupported()
    }

    /// In one transaction, puts `kept`, sets a savepoint, puts `undone`, and rolls that back.
    fn put_and_undo(&self, _kept: &[u8], _undone: &[u8], _value: &[u8]) -> Result<()> {
        unsupported()
    }

    /// Sets a key if it has the `expected` value, and returns whether it had.
    fn compare_and_swap(&self, _key: &[u8], _expected: Option<&[u8]>, _: &[u8]) -> Result<bool> {
        unsupported()
    }

    /// Adds 1 to a counter with the command of a state machine.
    fn execute(&self, _key: &[u8]) -> Result<()> {
        unsupported()
    }

    /// Durably adds pairs, which are in ascending order.
    fn ingest(&self, _pairs: &mut dyn Iterator<Item = (super::Key, &[u8])>) -> Result<()> {
        unsupported()
    }

    /// Visits the puts of all commits since the store was created.
    fn read_feed(&self, _visit: Visitor<'_>) -> Result<()> {
        unsupported()
    }

    /// Visits the accounts that all commits since the store was created have put.
    fn read_feed_of_accounts(&self, visit: &mut dyn FnMut(Account)) -> Result<()> {
        self.read_feed(&mut |_, value| {
            if let Ok(account) = rmp_serde::from_slice(value) {
                visit(account);
            }
        })
    }

    /// Brings a read-only store up to date.
    fn catch_up(&self) -> Result<()> {
        unsupported()
    }

    /// Creates a keyspace, puts one key in it, and drops it.
    fn create_and_drop(&self, _name: &str) -> Result<()> {
        unsupported()
    }

    /// Creates a copy of the store that shares its tables.
    fn checkpoint(&self, _dir: &Path) -> Result<()> {
        unsupported()
    }

    /// Adds a backup to those in `dir`.
    fn back_up(&self, _dir: &Path) -> Result<()> {
        unsupported()
    }

    /// Copies every pair that can be read to a new store in `dir`.
    fn salvage(&self, _dir: &Path) -> Result<()> {
        unsupported()
    }

    /// Makes one of the remaining calls.
    fn run(&self, _chore: Chore) -> Result<()> {
        unsupported()
    }

    /// Stores an account under its number.
    fn put_account(&self, account: &Account) -> Result<()> {
        self.put(&super::data::encode(account.number), &rmp_serde::to_vec_named(account)?)
    }

    /// Returns the account with this number.
    fn get_account(&self, number: u64) -> Result<Option<Account>> {
        let mut found = None;
        let key = super::data::encode(number);
        self.get(&key, &mut |_, value| found = Some(rmp_serde::from_slice(value)))?;
        Ok(found.transpose()?)
    }

    /// Visits all accounts that can be decoded.
    fn scan_accounts(&self, visit: &mut dyn FnMut(Account)) -> Result<()> {
        self.scan(Keys::All, Order::Forward, usize::MAX, &mut |_, value| {
            if let Ok(account) = rmp_serde::from_slice(value) {
                visit(account);
            }
        })
    }
}
