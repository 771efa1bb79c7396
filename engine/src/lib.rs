//! An ordered key-value store in a directory: a write-ahead log (WAL) in front of an LSM tree.
//!
//! [`Engine`] is the store behind the `strandline` crate and the server. It appends each write to
//! the WAL as an *entry* and applies committed entries to the [`Tree`], which keeps the state in
//! memtables and tables. An entry is either a [`Batch`] of puts and deletes or a command that a
//! [`StateMachine`] executes. Applying the same entries always produces the same state, so the
//! store can be replicated.
//!
//! The modules are layered. Each one builds on those listed after it.
//!
//! | module | contents |
//! |---|---|
//! | `engine` | the store: WAL, apply loop, background work, scrubbing |
//! | `recovery` | checkpoints, offline verification, opening a corrupt state |
//! | `tree` | the LSM tree, its readers and its verification |
//! | `compaction` | flushes, compactions and backpressure |
//! | `manifest` | the durable list of tables |
//! | `value` | value files, which keep large values out of compactions |
//! | `table`, `memtable` | sorted data on disk and in memory |
//! | `types` | keys, batches, entries and keyspaces |
//!
//! `docs/internals/invariants.md` defines terms such as *cell* and *view*, and lists the invariants
//! that comments cite by number, such as E5. A branch under `canary!` is a deliberate bug, which is
//! switched on only to check that the tests detect it.

mod compaction;
mod engine;
mod manifest;
mod memory;
mod memtable;
#[doc(hidden)]
pub mod monitoring;
mod options;
mod recovery;
mod stats;
mod table;
#[cfg(test)]
mod testing;
mod tree;
mod types;
mod value;

pub use compaction::pacing::CancelToken;
pub use compaction::sorter::IngestionSize;
pub use engine::backoff::Backoff;
pub use engine::changes::Changes;
pub use engine::copy::write_copy;
pub use engine::directory::{check_node_directory, check_path, check_store_directory};
pub use engine::erasure::{Erasure, TableHolder};
pub use engine::ingest::{TableIngestion, may_name_tables};
pub use engine::log_hold::LogHold;
pub use engine::positions_file::POSITIONS_FILE;
pub use engine::resumer::{Resumable, Resumer};
pub use engine::seen_expired::SeenExpired;
pub use engine::space::{GrowthCheck, with_reserve};
pub use engine::state_machine::StateMachine;
pub use engine::throttle::Pause;
pub use engine::{
    Commit, Durability, Engine, EngineOptions, PendingBatch, RESTORING_FILE, group_dir, log_dir,
    state_dir,
};
pub use manifest::end::ManifestEnd;
pub use manifest::{inspect_manifest, read_flushed};
pub use memory::{MemoryBudget, MemoryUsage};
pub use options::Options;
pub use recovery::checkpoint::{Checkpoint, CheckpointFile};
pub use recovery::install::{CheckpointInstall, InstallProgress};
pub use recovery::verify_state::verify_state;
pub use recovery::written::WrittenKeys;
pub use stats::{LevelStats, ReadStats, Stats, ThrottleCause, ThrottleStats, ValueFileStats};
#[doc(hidden)]
pub use table::Predecessor;
#[doc(hidden)]
pub use table::fuzzing;
pub use table::{CachePriority, KeyspaceOptions, KeyspaceRules};
pub use table::{Compression, MemoryReservation, inspect as inspect_table};
pub use tree::ingest::stage_batch;
pub use tree::lsm::Tree;
pub use tree::multi_get::{PointRead, Wanted};
pub use tree::salvage::Salvaged;
pub use tree::scan::Scan;
pub use tree::verify::VerifyReport;
pub use tree::view::View;
pub use tree::visible::Step as ScanStep;
pub use tree::work::Worked;
pub use types::batch::{Batch, Op, OpKind};
pub use types::entry::{ENTRY_HEADER_LEN, Entry, EntryHeader, EntryKind};
pub use types::epochs::Epochs;
pub use types::error::{Error, Miss, Result};
pub use types::fragment::{Join, decode_fragment, discard_entry, fragment_entry};
pub use types::group::GroupId;
pub use types::keyspace::{KEYSPACE_DEFAULT_NAME, KEYSPACE_NAME_LEN_MAX, KeyspaceName};
pub use types::keyspace_entry::{
    Decoded as KeyspaceCommand, Ingest, IngestSource, Rename, Renaming,
    create as keyspace_create_entry, decode as decode_keyspace_command,
    drop as keyspace_drop_entry,
};
pub use types::pending::merge_pending;
pub use types::read::{Direction, Pair, Range, Read, ScanItem, Value};

/// The position of an entry in the log, which is also the version number of everything that the
/// entry wrote. The first entry has index 1, and 0 means "before the first entry".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Index(pub u64);

impl Index {
    /// Above the index of every entry. A seek with it finds the newest version of a key.
    pub(crate) const NEWEST: Index = Index(u64::MAX);
}

impl std::fmt::Display for Index {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(out)
    }
}

/// Identifies a keyspace. The engine assigns the numbers and never reuses one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyspaceId(pub u32);

impl KeyspaceId {
    /// The keyspace named `default`, which always exists.
    pub const DEFAULT: KeyspaceId = KeyspaceId(0);

    /// Holds the fragments of a large entry until they are [joined](Join). It has no name and is in
    /// no list. The last number is left unused, so that every keyspace has an upper bound.
    #[doc(hidden)]
    pub const FRAGMENTS: KeyspaceId = KeyspaceId(u32::MAX - 1);
}

/// The maximum length of a key, in bytes.
pub const KEY_LEN_MAX: usize = 64 << 10;

/// The maximum length of a value, in bytes.
pub const VALUE_LEN_MAX: usize = 32 << 20;

/// The maximum encoded length of a batch, in bytes. It holds a million rows of 120 bytes.
pub const BATCH_LEN_MAX: usize = 128 << 20;
