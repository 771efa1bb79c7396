//! Sharding: the slots that a group owns, and moving them to another group.
//!
//! Ownership is part of the machine state, so only the group's log changes it. Every key lookup
//! checks it, both in the executor and against the view of a read. A request for a slot
//! that is not open fails with [`Closed`] and has done nothing, so it can be sent elsewhere.
//!
//! A move follows the rule "the source seals, the target decides":
//!
//! ```text
//!  source's log                             target's log
//!  Begin   changed rows are noted
//!                                           Import   all rows, then the changed ones, in pieces
//!  Seal    the slots execute nothing
//!                                           Open     the last rows; the target owns the slots
//!  Finish  the rows are deleted later
//! ```
//!
//! Before `Seal`, the source can cancel alone with `Abort`. After it, only the first of `Open` and
//! `Refuse` in the target's log decides, and `Finish` carries that decision back. No timeout ever
//! reopens a slot. A slot is therefore open in at most one group, whichever party crashes.
//!
//! The [`Ledger`] holds these rules, the leader's [`SlotManager`] proposes the [`Step`]s, and
//! [`SharedSlots`] is what the machine shows to other threads. An unsharded database uses none of
//! this.

pub(crate) mod apply;
mod capture;
mod ledger;
mod manager;
mod mover;
mod ownership;
mod rows;
mod shared;
pub(crate) mod step;
#[cfg(test)]
mod tests;
mod usage;

pub use apply::Shard;
pub(crate) use capture::RowKey;
pub use ledger::{Incoming, Ledger, Outgoing, Stage};
pub use manager::{Action, SlotManager};
pub use mover::Progress;
pub use ownership::{Closed, Ownership, keys_in_slot};
pub use shared::SharedSlots;
pub use step::{Answer, Piece, Step};
pub use usage::Usage;
pub(crate) use usage::{UsageChange, UsageTable};
