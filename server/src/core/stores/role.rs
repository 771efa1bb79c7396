//! The part of a server's behaviour that depends on how it replicates its data.

use std::fmt::Debug;
use std::sync::MutexGuard;

use strandline_engine::{Error, Index};
use strandline_replication::group::Failure;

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

/// The rules for the stores of a server. `replicaof` and `cluster` each implement them, and the
/// runtime chooses at start-up, so that other code need not know the kind of server.
pub(crate) trait Role: Debug + Send + Sync {
    /// Returns the current [`admission_flags`](mod@admission_flags).
    fn admission_flags(&self) -> u8;

    /// Returns whether the node may change data of `store` that no client has asked it to change.
    fn may_clean_up(&self, store: &Store) -> bool;

    /// Keeps the role from changing while the guard exists.
    fn hold(&self) -> Option<MutexGuard<'_, ()>>;

    /// Returns whether the store is a copy of that of another server.
    fn is_copy(&self) -> bool;

    /// Returns the number of servers outside the group that have made the entry at `index` durable.
    fn copies_of(&self, index: Index) -> usize;

    /// Names the history to which the entry of `store` at `index` belongs: its timeline, or else
    /// the cluster.
    fn origin_of(&self, store: &Store, index: Index) -> Option<String>;

    /// Returns whether a store can be removed while the server runs.
    fn removes_stores(&self) -> bool;

    /// Returns whether another node may execute the writes of this server's clients.
    fn forwards_writes(&self) -> bool;

    /// Returns whether the reads in a pipeline can be served although its writes have failed.
    fn can_read_after(&self, failure: &Failure) -> bool;

    /// Tells the operator that a read has failed.
    fn report_read_failure(&self, error: &Error);
}
