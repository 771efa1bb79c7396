//! The rules by which a store that has no Raft group accepts writes.

use std::fmt::Debug;
use std::sync::MutexGuard;

use strandline_engine::Index;

use super::Store;

/// The bits that make connections refuse commands.
pub mod admission_flags {
    /// This node is a replica, so writes are refused.
    pub const READ_ONLY: u8 = 1;
    /// Too few replicas are responsive, so writes are refused.
    pub const NO_REPLICAS: u8 = 2;
    /// This replica has lost its primary and must not serve stale data, so reads are refused.
    pub const STALE: u8 = 4;
    /// A full disk has kept this primary from recording its new timeline, so writes are refused.
    pub const NO_TIMELINE: u8 = 8;
}

/// Decides what a store may do if no election decides that. The replicas in a cluster have none.
pub(crate) trait Role: Debug + Send + Sync {
    /// Returns the current [`admission_flags`](mod@admission_flags).
    fn admission_flags(&self) -> u8;

    /// Returns whether the node may change data of `store` that no client has asked it to change.
    fn may_clean_up(&self, store: &Store) -> bool;

    /// Keeps the role from changing while the guard exists.
    fn hold(&self) -> MutexGuard<'_, ()>;

    /// Returns whether the store is a copy of that of another server.
    fn is_copy(&self) -> bool;

    /// Returns the number of other servers that have made the entry at `index` durable.
    fn copies_of(&self, index: Index) -> usize;

    /// Returns the id of the history to which the entry at `index` belongs.
    fn origin_of(&self, index: Index) -> Option<u128>;
}
