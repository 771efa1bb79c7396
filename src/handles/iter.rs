//! The double-ended iterator.

use std::iter::FusedIterator;
use std::sync::Arc;

use strandline_engine::{Direction, KeyspaceId, View};

use crate::handles::transaction::ScanRecorder;
use crate::keys::overlay::{Layered, Merge, Overlay};
use crate::keys::range::Bounds;
use crate::store::{Lifecycle, Store};
use crate::{Error, Result, Value};

/// An iterator over keys and values in key order. Use [`rev`](Iterator::rev) or
/// [`next_back`](DoubleEndedIterator::next_back) to read from the end.
///
/// It reads the store as it was when the iterator was created, borrows nothing, and can move to
/// another thread. It ends after its first error, which is [`Error::Closed`] once the store has
/// been [closed](crate::Db::close). Like a [`Snapshot`](crate::Snapshot), it keeps old data from
/// being freed while it exists.
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct Iter {
    /// `None` once the iterator has ended. An error is its only item.
    merge: Option<Result<Merge>>,
    lifecycle: Arc<Lifecycle>,
    recorder: Option<ScanRecorder>,
}

impl std::fmt::Debug for Iter {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Iter").finish_non_exhaustive()
    }
}

impl Iter {
    pub(crate) fn new(store: &Store, merge: Result<Merge>, recorder: Option<ScanRecorder>) -> Self {
        Self { merge: Some(merge), lifecycle: Arc::clone(store.lifecycle()), recorder }
    }

    pub(crate) fn of_view(
        store: &Store,
        source: Result<(Arc<View>, KeyspaceId)>,
        bounds: Bounds,
    ) -> Self {
        let merge = source.map(|(view, keyspace)| {
            Merge::new(Layered { view, overlay: Overlay::default() }, keyspace, bounds)
        });
        Self::new(store, merge, None)
    }

    fn step(&mut self, direction: Direction) -> Option<Result<(Vec<u8>, Value)>> {
        let next = match (self.merge.as_mut()?, self.lifecycle.check()) {
            (Err(error), _) => Err(error.clone()),
            (_, Err(error)) => Err(error),
            (Ok(merge), Ok(())) => {
                let next = merge.step(direction).map_err(Error::from);
                if let Some(recorder) = &mut self.recorder {
                    recorder.record(merge, direction, matches!(next, Ok(Some(_))));
                }
                next
            }
        };

        if !matches!(next, Ok(Some(_))) {
            self.merge = None;
        }
        next.transpose()
    }
}

impl Iterator for Iter {
    type Item = Result<(Vec<u8>, Value)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step(Direction::Forward)
    }

    fn last(mut self) -> Option<Self::Item> {
        self.next_back()
    }
}

impl DoubleEndedIterator for Iter {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.step(Direction::Backward)
    }
}

impl FusedIterator for Iter {}
