//! Scans that borrow nothing, and the cursor over the memtables and tables that every scan reads.

use std::sync::Arc;

use super::view::State;
use super::visible::{Plan, Step, Visible};
use crate::compaction::merge_cursor::MergeCursor;
use crate::manifest::level_cursor::LevelCursor;
use crate::memtable::MemtableCursor;
use crate::types::cursor::Cursor;
use crate::types::key::Cell;
use crate::types::range_tombstones::RangeTombstone;
use crate::{Direction, Index, Pair, Range, Result, Value};

/// A scan of a range of a [`View`](crate::View) that can outlive the view and move to another
/// thread. It ends after its first error.
///
/// As an iterator, it copies each key. [`step`](Self::step) lends the pair instead.
pub struct Scan {
    visible: Visible<Arc<State>, MergeCursor<Source>>,
}

impl Scan {
    pub(super) fn new(state: Arc<State>, plan: Plan) -> Self {
        Self { visible: Visible::new(state.cursor(&plan), state, plan) }
    }

    /// Starts again on the keys from `start` up to but excluding `end`. This costs less than a new
    /// scan.
    pub fn restart(&mut self, start: &[u8], end: Option<&[u8]>) {
        self.visible.restart(|state, plan, cursor| {
            plan.range.set(plan.keyspace, start, end);
            // The runs that the previous range has ruled out may be needed now.
            let runs = cursor.children().iter().filter(|child| matches!(child, Source::Run(_)));
            if runs.count() < state.version.runs().len() {
                *cursor = state.cursor(plan);
            }
        });
    }

    /// Makes later steps find only the lengths of values, which needs no value file.
    pub fn skip_values(&mut self) {
        self.visible.skip_values();
    }

    /// Moves to the next pair. Each deleted key that the step passes is subtracted from
    /// `skips_left`, and the step pauses at 0.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn step(&mut self, skips_left: &mut usize) -> Result<Step> {
        self.visible.step(skips_left)
    }

    /// Returns the range in which another scan can continue after a pause or an error.
    pub fn rest(&self) -> Range {
        self.visible.rest()
    }

    /// Returns the key that the last step has reached, or `None` if no step has reached one.
    #[inline]
    pub fn key(&self) -> Option<&[u8]> {
        self.visible.key()
    }

    /// Returns the value of the pair that the last step has found, unless the scan
    /// [skips values](Self::skip_values).
    #[inline]
    pub fn value(&self) -> Option<&Value> {
        self.visible.value()
    }

    /// Returns the length of the value of the pair that the last step has found.
    #[inline]
    pub fn value_len(&self) -> usize {
        self.visible.value_len()
    }

    /// Yields each key with the length of its value, without reading a value file.
    pub fn sizes(mut self) -> impl Iterator<Item = Result<(Vec<u8>, usize)>> {
        self.skip_values();
        std::iter::from_fn(move || match self.step(&mut { usize::MAX }) {
            Ok(Step::Found) => Some(Ok((self.key()?.to_vec(), self.value_len()))),
            end => end.err().map(Err),
        })
    }
}

impl Iterator for Scan {
    type Item = Result<Pair>;

    fn next(&mut self) -> Option<Self::Item> {
        self.visible.next()
    }
}

/// The cursor of a memtable or of a run of tables. Unlike a trait object, it lets the compiler
/// inline the steps of a scan.
#[allow(clippy::large_enum_variant, reason = "most are runs, and a box would cost an allocation")]
pub(crate) enum Source {
    Memtable(MemtableCursor),
    Run(LevelCursor),
}

macro_rules! delegate {
    ($source:expr, $method:ident($($argument:expr),*)) => {
        match $source {
            Source::Memtable(cursor) => cursor.$method($($argument),*),
            Source::Run(cursor) => cursor.$method($($argument),*),
        }
    };
}

impl Cursor for Source {
    fn seek(&mut self, key: &[u8], index: Index) -> Result<()> {
        delegate!(self, seek(key, index))
    }

    fn seek_before(&mut self, key: &[u8], index: Index) -> Result<()> {
        delegate!(self, seek_before(key, index))
    }

    fn first(&mut self) -> Result<()> {
        delegate!(self, first())
    }

    #[inline(always)]
    fn next(&mut self) -> Result<()> {
        delegate!(self, next())
    }

    #[inline(always)]
    fn prev(&mut self) -> Result<()> {
        delegate!(self, prev())
    }

    #[inline(always)]
    fn cell(&self) -> Option<Cell<'_>> {
        delegate!(self, cell())
    }

    #[inline(always)]
    fn share_value(&self, place: &mut Option<Value>) {
        delegate!(self, share_value(place));
    }

    fn skip_hidden(&mut self, tombstone: &RangeTombstone, direction: Direction) -> Result<()> {
        delegate!(self, skip_hidden(tombstone, direction))
    }
}
