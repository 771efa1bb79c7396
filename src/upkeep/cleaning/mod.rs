//! Removes data that no read can return any more.
//!
//! One background job per store, which [`purge`] starts, does all of this work:
//!
//! | module | purpose |
//! |---|---|
//! | [`purge`] | deletes expired keys |
//! | [`orphans`] | removes the rows that deleted keys have left in the index of deadlines |
//! | [`abandoned`] | drops the temporary keyspaces of interrupted ingestions and copies |
//!
//! On request, an [erasure](crate::Db::erase_deleted) also removes the bytes of deleted values from all files, as far as
//! the open change [`feeds`] allow.
//!
//! `keys::layout` describes the data rows and index rows of an expiring keyspace.

pub(crate) mod abandoned;
pub(crate) mod feeds;
pub(crate) mod orphans;
pub(crate) mod purge;
