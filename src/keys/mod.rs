//! Ranges of keys, and the overlay of writes that are not committed yet.

pub(crate) mod overlay;
pub(crate) mod range;
