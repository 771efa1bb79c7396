//! An embedded, ordered key-value store that does not lose acknowledged writes.
//!
//! Strandline is an LSM tree behind a write-ahead log (WAL), written in Rust. By default a write
//! returns once it is on disk, and concurrent writers share one fsync.
//!
//! # Reading and writing
//!
//! A [`Db`] holds named [`Keyspace`]s, each an ordered map from bytes to bytes. The `Db` itself
//! acts as the keyspace named `default`. Both are cheap to clone and can be shared between threads.
//!
//! ```
//! # let dir = tempfile::tempdir()?;
//! # let path = dir.path();
//! let db = strandline::Db::open(path)?;
//! db.put("greeting", "hello")?;
//! assert_eq!(db.get("greeting")?.unwrap(), "hello");
//!
//! let moons = db.keyspace("moons")?;
//! let mut batch = db.batch(); // All of these writes take effect, or none.
//! batch.put(&moons, "mars/deimos", "12 km")?;
//! batch.put(&moons, "mars/phobos", "22 km")?;
//! batch.delete(&db, "greeting")?;
//! batch.commit()?;
//!
//! for pair in moons.prefix("mars/").rev() {
//!     let (name, size) = pair?;
//!     println!("{}: {}", name.escape_ascii(), size.escape_ascii());
//! }
//! assert_eq!(moons.range("mars/e"..).try_count()?, 1);
//!
//! // A transaction is serializable, and is run again if it conflicts with another write.
//! db.transact(|tx| {
//!     let count = tx.iter(&moons).try_count()?;
//!     tx.put(&db, "moon count", count.to_string())
//! })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Finding your way
//!
//! | To | Use |
//! |---|---|
//! | limit memory, or trade durability for speed | [`Options`], [`MemoryBudget`], [`Durability`] |
//! | tune one keyspace | [`Options::compression`], [`Options::cache_priority`], [`Options::prefix_filter`] |
//! | read several keys at one point in time | [`Db::snapshot`] |
//! | read a keyspace, a snapshot or a transaction with the same code | [`Readable`] |
//! | seek, and change direction | [`Keyspace::cursor`] |
//! | list keys without reading values | [`Iter::keys`], [`Iter::sizes`] |
//! | read and then write safely | [`Db::transact`], [`Keyspace::compare_and_swap`] |
//! | use async code, on any runtime | [`Keyspace::get_async`], [`Keyspace::range_async`], [`Keyspace::put_async`], [`Db::transact_async`] |
//! | run your own state machine | `Machine`, with the feature `typed` |
//! | run a task only on the leader | [`Db::leadership`] |
//! | write any amount of data atomically | [`Db::ingest`] |
//! | migrate data | [`Db::rename_keyspace`], [`Db::swap_keyspaces`], [`Db::copy_keyspace`] |
//! | delete many keys | [`Keyspace::delete_range`], [`Db::drop_keyspace`] |
//! | remove deleted values from the disk | [`Db::erase_deleted`] |
//! | copy a store | [`Db::checkpoint`] |
//! | rescue the intact keys of a corrupt store | [`salvage()`] |
//! | read from another process | [`Options::read_only`], [`Db::catch_up`] |
//! | let keys expire | [`Db::expiring_keyspace`] |
//! | store Rust types | [`Db::typed_keyspace`], with the feature `typed` |
//! | monitor a store | [`Db::health`], [`Db::statistics`], `metrics` behind the feature of that name |
//! | estimate the size of a range | [`Keyspace::estimate_size`], [`Keyspace::estimate_count`] |
//! | take incremental backups | `Options::backups` and the module `backup`, behind the feature of that name |
//! | follow writes | [`Db::changes`], [`Keyspace::changes`] |
//! | test your own code, also against crashes | [`Db::temporary`], [`testing::crash_test`] |
//! | test it against failovers | `testing::cluster_test`, behind the feature `simulation` |
//! | use less disk space | the feature `zstd`; it needs a C compiler, and builds without it cannot open the store |
//! | replicate a store with Raft | `Options::replicated`, behind the feature `replicated` |
//!
//! # Limits
//!
//! A key has at most 64 KiB, a value at most 32 MiB, and a batch or transaction at most 128 MiB of
//! writes. Keys are compared as bytes, so store numbers in big-endian order. One process at a time
//! can write to a directory.
//!
//! # Compatibility
//!
//! Every later release opens the stores and restores the backups of this one. A patch release changes
//! no format, and breaks no code that uses only the documented API.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod api;
mod commit;
#[cfg(test)]
mod fixture;
mod keys;
mod open;
mod options;
mod roles;
mod state;
mod store;
pub mod testing;
mod types;
mod upkeep;
mod writer;

#[cfg(feature = "typed")]
#[doc(hidden)]
pub use api::bindings;
#[doc(hidden)]
pub use api::bulk::definition::Definition;
pub use api::bulk::ingest::Ingestion;
#[cfg(feature = "typed")]
#[doc(hidden)]
pub use api::bulk::recorded_types::{KeyForm, RecordedTypes};
pub use api::changes::{Change, ChangeFeed, Commit};
pub use api::db::Db;
pub use api::handles::async_iter::AsyncIter;
pub use api::handles::batch::Batch;
pub use api::handles::cursor::Cursor;
pub use api::handles::iter::{Iter, Keys};
pub use api::handles::keyspace::Keyspace;
pub use api::handles::snapshot::Snapshot;
pub use api::handles::transaction::Transaction;
pub use api::handles::view::{Readable, View};
pub use api::leadership::LeadershipFeed;
#[cfg(feature = "typed")]
pub use api::machine::{Machine, MachineHandle};
#[cfg(feature = "backup")]
pub use api::operating::backup;
#[cfg(feature = "metrics")]
pub use api::operating::metrics::metrics;
#[doc(hidden)]
pub use api::operating::salvage::salvage_with;
pub use api::operating::salvage::{LostRange, Salvaged, salvage};
#[cfg(feature = "replicated")]
pub use api::replicated;
pub use keys::range::KeyRange;
pub use keys::traits::{AsKey, AsPrefix, AsValue, Bytes, KeyType, ValueType};
pub use options::Options;
#[doc(hidden)]
pub use roles::local::journal::{backups as journal_backups, discard as discard_journal};
#[doc(hidden)]
pub use roles::reader::copy_on_write;
pub use strandline_engine::{
    BATCH_LEN_MAX, Durability, KEY_LEN_MAX, MemoryBudget, MemoryReservation, MemoryUsage,
    ThrottleCause, VALUE_LEN_MAX, Value,
};
pub use strandline_engine::{CachePriority, Compression};
pub use types::error::{CommandError, Error, Holder, Result, StorageError};
pub use types::health::{Health, Problem, ProblemKind, Severity};
pub use types::leadership::Leadership;
pub use types::position::Position;
pub use types::statistics::Statistics;

/// Compiles and runs the code in the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// Compiles and runs the code in the guide to a local store.
#[cfg(all(doctest, feature = "backup", feature = "typed"))]
#[doc = include_str!("../docs/library/embedding.md")]
struct EmbeddingGuide;

/// Compiles and runs the code in the guide to a replicated store.
#[cfg(all(doctest, feature = "replicated"))]
#[doc = include_str!("../docs/library/embedding-replicated.md")]
struct ReplicationGuide;

/// Compiles the code in the operating guide.
#[cfg(all(doctest, feature = "backup"))]
#[doc = include_str!("../docs/library/operating.md")]
struct OperatingGuide;

/// Runs the cluster test in the guide to testing a state machine.
#[cfg(all(doctest, feature = "simulation"))]
#[doc = include_str!("../docs/library/testing-machines.md")]
struct TestingGuide;
