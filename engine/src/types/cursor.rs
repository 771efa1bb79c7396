//! The [`Cursor`] trait, which memtables, tables and merges of them implement.

use crate::types::key::Cell;
use crate::types::range_tombstones::RangeTombstone;
use crate::{Direction, Index, Result, Value};

/// A position in a sorted sequence of cells. See [`super::key`] for the order.
///
/// A cursor is either on a cell or invalid. It is invalid when new, after moving past either end,
/// and after an error. A merge moves only in the direction of its last seek.
pub(crate) trait Cursor {
    /// Moves to the first cell at or after the position (`key`, `index`).
    fn seek(&mut self, key: &[u8], index: Index) -> Result<()>;
    /// Moves to the last cell strictly before the position (`key`, `index`).
    fn seek_before(&mut self, key: &[u8], index: Index) -> Result<()>;
    /// Moves to the first cell.
    fn first(&mut self) -> Result<()>;
    /// Moves to the next cell. An invalid cursor stays invalid.
    fn next(&mut self) -> Result<()>;
    /// Moves to the previous cell. An invalid cursor stays invalid.
    fn prev(&mut self) -> Result<()>;
    /// Returns the current cell, or `None` if the cursor is invalid.
    fn cell(&self) -> Option<Cell<'_>>;
    /// Sets `place` to the value of the current cell, without copying. See [`Value::share`].
    ///
    /// # Panics
    ///
    /// If the cursor is invalid.
    fn share_value(&self, place: &mut Option<Value>);
    /// Returns the value of the current cell, like [`share_value`](Self::share_value).
    fn value(&self) -> Value {
        let mut value = None;
        self.share_value(&mut value);
        value.expect("the cursor has set the value")
    }
    /// Continues in `direction`, which must be that of the last move, past cells that `tombstone`
    /// hides. A cursor skips only those that it can tell from others without reading them.
    fn skip_hidden(&mut self, _tombstone: &RangeTombstone, _direction: Direction) -> Result<()> {
        Ok(())
    }
}
