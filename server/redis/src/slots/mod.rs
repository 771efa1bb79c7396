//! The slots that a group owns, and moving them to another group.
//!
//! A sharded database gives every key the slot of its hash. Any other database keeps its keys in
//! slot 0 of its home group, except for the prefixes that a [rule](HeldRule) has given a block of
//! slots.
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
//! The [`Ledger`] holds these rules, the leader [proposes](crate::moves) the [`SlotChange`]s, and
//! [`SharedSlots`] is what the machine shows to other threads.

mod capture;
pub(crate) mod change;
mod ledger;
mod ownership;
mod prefixes;
pub(crate) mod rows;
mod shard;
mod shared;
mod usage;

pub(crate) use capture::{Capture, RowKey};
pub use change::{Answer, PieceId, SlotChange};
pub use ledger::{Incoming, Ledger, Outgoing, Stage};
pub(crate) use ownership::Footprint;
pub use ownership::{Extent, Location, Ownership};
pub use prefixes::{HeldRule, Obstacle, Placement, may_match, slot_by_rule, spread_error};
pub(crate) use shard::Clearing;
pub use shard::Shard;
pub use shared::SharedSlots;
pub use usage::Usage;
pub(crate) use usage::{UsageChange, UsageTable};

pub use crate::error::Closed;
