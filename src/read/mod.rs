//! Reading: key ranges, iterators, snapshots, and the overlay of a transaction's writes.

pub(crate) mod iter;
pub(crate) mod overlay;
pub(crate) mod range;
pub(crate) mod snapshot;
