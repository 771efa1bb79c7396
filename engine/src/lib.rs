//! An ordered key-value store in a directory: [`Db`] is what a program embeds.
//!
//! Below it [`Engine`] is the state: deterministic, advanced by entries of the log, kept in memtables and tables. A [`StateMachine`]
//! executes commands of a program's own, alike on every replica.

mod compaction;
mod db;
mod error;
mod manifest;
mod memtable;
mod options;
mod recovery;
mod stats;
mod table;
mod tree;
mod types;
mod value;

pub use compaction::backpressure::PRESSURE_MAX;
pub use db::changes::Changes;
pub use db::{Commit, Db, DbOptions, Durability, group_dir, log_dir, state_dir};
pub use error::{Error, Result};
pub use manifest::inspect_manifest;
pub use options::Options;
pub use recovery::checkpoint::{Checkpoint, CheckpointFile};
pub use recovery::install::{CheckpointInstall, InstallProgress};
pub use recovery::verify::VerifyReport;
pub use recovery::verify_state::verify_state;
pub use stats::{LevelStats, Stats, ValueFileStats};
#[doc(hidden)]
pub use table::fuzzing;
pub use table::{Compression, inspect as inspect_table};
pub use tree::engine::Engine;
pub use tree::view::View;
pub use tree::work::Worked;
pub use types::batch::{Batch, Op};
pub use types::entry::{ENTRY_HEADER_LEN, Entry, EntryHeader, EntryKind, Skipped, StateMachine};
pub use types::keyspace::{KEYSPACE_DEFAULT_NAME, KEYSPACE_NAME_LEN_MAX};
pub use types::keyspace_entry::{create as keyspace_create_entry, drop as keyspace_drop_entry};
pub use types::read::{Direction, Pair, Range, Read, Value};

/// Place of an entry in the log; also the version number of what the entry wrote. Counted from 1;
/// 0 is before the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Index(pub u64);

impl std::fmt::Display for Index {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(out)
    }
}

/// Names a keyspace. Numbers are given by the engine and never used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyspaceId(pub u32);

impl KeyspaceId {
    /// The keyspace that is always there, called `default`.
    pub const DEFAULT: KeyspaceId = KeyspaceId(0);
}

/// The longest key, in bytes.
pub const KEY_LEN_MAX: usize = 64 << 10;

/// The longest value, in bytes.
pub const VALUE_LEN_MAX: usize = 32 << 20;

/// The largest batch, in encoded bytes.
pub const BATCH_LEN_MAX: usize = 48 << 20;
