//! The [`Role`] of a cluster node, whose groups elect their leaders.

use std::sync::MutexGuard;

use strandline_engine::{Error, Index};
use strandline_replication::group::{Failure, Refusal};

use crate::core::stores::{Role, Store};

/// Adds no rules to those of the groups, which refuse what only a leader may do.
#[derive(Debug)]
pub(crate) struct Elected;

impl Role for Elected {
    fn admission_flags(&self) -> u8 {
        0
    }

    fn may_clean_up(&self, _: &Store) -> bool {
        true
    }

    fn hold(&self) -> Option<MutexGuard<'_, ()>> {
        None
    }

    fn is_copy(&self) -> bool {
        false
    }

    fn copies_of(&self, _: Index) -> usize {
        0
    }

    fn origin_of(&self, store: &Store, _: Index) -> Option<String> {
        store.group().status().cluster.map(|status| status.nodes.cluster.to_string())
    }

    fn removes_stores(&self) -> bool {
        true
    }

    fn forwards_writes(&self) -> bool {
        true
    }

    /// After other failures, there may be no leader to confirm a read.
    fn can_read_after(&self, failure: &Failure) -> bool {
        matches!(failure, Failure::Refused(Refusal::DiskFull | Refusal::TooFewInSync { .. }))
    }

    /// The replica reports the error itself, and replaces its state.
    fn report_read_failure(&self, _: &Error) {}
}
