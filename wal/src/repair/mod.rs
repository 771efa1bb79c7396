//! Finds and repairs corruption, in an open log and offline.

pub(crate) mod check;
pub(crate) mod dump;
pub(crate) mod judge;
pub(crate) mod online;
pub(crate) mod salvage;
pub(crate) mod scrub;
pub(crate) mod verify;
