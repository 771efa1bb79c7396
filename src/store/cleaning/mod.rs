//! Removes what no reader can see any more. One job, in [`purge`], deletes the expired keys that a
//! [`sweep`] finds, the index rows of deleted keys ([`orphans`]), and [`abandoned`] keyspaces.

pub(crate) mod abandoned;
pub(crate) mod orphans;
pub(crate) mod purge;
pub(crate) mod sweep;
