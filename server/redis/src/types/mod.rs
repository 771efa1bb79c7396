//! The data types, built from rows.
//!
//! A [`Collection`] is an ordered map of rows that hides whether they are packed into the head or
//! stored one by one. The other types arrange their elements in such rows.
//!
//! In a log-structured store, a range scan steps over the tombstones of deleted rows until
//! compaction removes them. These types therefore find elements by point lookups, or by scanning
//! dense positions, so their cost does not depend on how many elements were deleted before.

mod bitmap;
mod dictionary;
mod garbage;
mod hash;
mod list;
mod sorted_set;
mod stream;
mod string;
mod tree;

pub use dictionary::{Dictionary, Item};
pub(crate) use garbage::{DIRECT_ROWS_MAX, delete_rows, reclaim};
pub use hash::Hash;
pub use list::{End, List};
pub use sorted_set::{Member, SortedSet};
pub use stream::{Consumer, Group, Pending, Stream, StreamEntry, StreamId};
pub use string::{ByteString, STRING_LEN_MAX};

use strandline_engine::Range;

use crate::encoding::head::Kind;
use crate::error::Result;
use crate::state::apply::Apply;
use crate::state::budget::Store;
pub use crate::state::collection::{Collection, Unmetered};

/// Returns a copy of a collection with rows of its own. It leaves out the elements that have been
/// removed but not yet deleted, since they can be far more than the others.
pub fn duplicate(apply: &mut Apply<'_>, rows: Collection) -> Result<Collection> {
    match rows.kind() {
        Kind::List if garbage::is_pending(apply, &rows)? => {
            let list = List::open(rows)?;
            let mut copy = List::default();
            let elements = list.iter(apply, End::Left);
            for (_, element) in apply.budget().collect(elements, |(_, element)| element.len())? {
                copy.push(apply, End::Right, &element)?;
            }
            copy.finish(apply)
        }
        Kind::SortedSet if garbage::is_pending(apply, &rows)? => {
            let set = SortedSet::from(rows);
            let mut copy = SortedSet::default();
            for member in apply.budget().collect(set.iter(apply), |member| member.name.len())? {
                copy.update(apply, &member.name, None, member.score)?;
            }
            copy.finish(apply)
        }
        Kind::Stream if garbage::is_pending(apply, &rows)? => {
            // The copy gets the tasks too, for the rows of destroyed groups.
            let ranges = Stream::open(rows.clone())?.untrimmed_rows();
            let mut copy = rows.copy(apply, ranges)?;
            garbage::enqueue(apply, &mut copy)?;
            Ok(copy)
        }
        _ => rows.copy(apply, [Range::all()]),
    }
}
