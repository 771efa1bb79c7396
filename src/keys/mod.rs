//! Ranges of keys, and the overlay of writes that are not committed yet.

pub(crate) mod layout;
pub(crate) mod losses;
pub(crate) mod overlay;
pub(crate) mod range;
#[cfg(feature = "typed")]
pub(crate) mod typed;
pub(crate) mod types;
