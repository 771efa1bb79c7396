//! Finds and repairs corruption, in an open log and offline.
//!
//! | log | finds corruption | repairs it |
//! |---|---|---|
//! | open | `scrub`, a little at a time | `online`, with records from another copy that `compare` checks |
//! | closed | `check`, on which `verify` reports | `salvage`, without another copy and possibly with loss |
//!
//! `dump` describes one file for an operator.

pub(crate) mod check;
pub(crate) mod compare;
pub(crate) mod dump;
pub(crate) mod online;
pub(crate) mod salvage;
pub(crate) mod scrub;
pub(crate) mod verify;
