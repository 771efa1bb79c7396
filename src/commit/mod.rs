//! Commits writes. Every write goes through the [`writer`], which validates it against the history
//! of recent writes and appends it to the local or the replicated log. Async writes first wait in
//! the [`queue`]. Writes without a sync are repeated in the [`journal`]. A job in [`purge`] deletes
//! expired keys, which a [`sweep`] finds, and the index rows of deleted ones, the [`orphans`].

pub(crate) mod abandoned;
pub(crate) mod journal;
mod journal_tail;
pub(crate) mod orphans;
pub(crate) mod purge;
pub(crate) mod queue;
pub(crate) mod sweep;
pub(crate) mod tail;
pub(crate) mod writer;
