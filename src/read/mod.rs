//! Reading: key ranges, iterators and snapshots.

pub(crate) mod iter;
pub(crate) mod range;
pub(crate) mod snapshot;
