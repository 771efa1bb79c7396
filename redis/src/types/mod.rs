//! The collection types, built from rows.
//!
//! A [`Collection`] is an ordered map of rows that hides whether they are packed into the head or
//! stored one by one. The other types arrange their elements in such rows.
//!
//! In a log-structured store, a range scan steps over the tombstones of deleted rows until
//! compaction removes them. These types therefore find elements by point lookups, or by scanning
//! dense positions, so their cost does not depend on how many elements were deleted before.

mod collection;
mod dictionary;
mod list;
mod sorted_set;
mod stream;
mod tree;

pub use collection::Collection;
pub use dictionary::{Dictionary, Item};
pub use list::{End, List};
pub use sorted_set::{Member, SortedSet};
pub use stream::{Consumer, Group, Pending, Stream, StreamEntry, StreamId};
