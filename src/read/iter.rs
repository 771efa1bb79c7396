//! The double-ended iterator.
//!
//! Each end has its own scan of the view, which is created on first use. The bounds shrink past
//! every key that either end takes, so the two ends stop where they meet. A transaction's own
//! writes are merged in and take precedence.

use std::collections::VecDeque;
use std::iter::{FusedIterator, Peekable};
use std::sync::Arc;

use strandline_engine::{Direction, KeyspaceId, Range, Scan, View};

use super::range::Bounds;
use crate::{Error, Result, Value};

/// A key with its new value, or with `None` if it was deleted.
pub(crate) type OwnWrite = (Vec<u8>, Option<Value>);

/// An iterator over keys and values in key order. Use [`rev`](Iterator::rev) or
/// [`next_back`](DoubleEndedIterator::next_back) to read from the end.
///
/// It reads the store as it was when the iterator was created, borrows nothing, and can move to
/// another thread. It ends after its first error. Like a [`Snapshot`](crate::Snapshot), it keeps
/// old data from being freed while it exists.
#[must_use = "iterators are lazy and do nothing unless consumed"]
pub struct Iter {
    view: Arc<View>,
    keyspace: KeyspaceId,
    /// The keys that neither end has passed.
    remaining: Bounds,
    front: Option<Peekable<Scan>>,
    back: Option<Peekable<Scan>>,
    /// The transaction's writes within `remaining`, in key order.
    own_writes: VecDeque<OwnWrite>,
    /// An error to return as the only item.
    error: Option<Error>,
    has_ended: bool,
}

impl std::fmt::Debug for Iter {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Iter").field("remaining", &self.remaining).finish_non_exhaustive()
    }
}

impl Iter {
    pub(crate) fn new(view: Arc<View>, keyspace: Result<KeyspaceId>, bounds: &Bounds) -> Self {
        Self {
            view,
            has_ended: keyspace.is_err() || bounds.is_empty(),
            keyspace: *keyspace.as_ref().unwrap_or(&KeyspaceId::DEFAULT),
            error: keyspace.err(),
            remaining: bounds.clone(),
            front: None,
            back: None,
            own_writes: VecDeque::new(),
        }
    }

    pub(crate) fn with_own_writes(self, own_writes: VecDeque<OwnWrite>) -> Self {
        Self { own_writes, ..self }
    }

    fn step(&mut self, direction: Direction) -> Option<Result<(Vec<u8>, Value)>> {
        while !self.has_ended {
            match self.take_key(direction) {
                Ok(Some((key, Some(value)))) => return Some(Ok((key, value))),
                Ok(Some((_, None))) => {}
                ended => (self.has_ended, self.error) = (true, ended.err()),
            }
        }
        self.error.take().map(Err)
    }

    /// Takes the next key from one end. It may be one that the transaction has deleted.
    fn take_key(&mut self, direction: Direction) -> Result<Option<OwnWrite>> {
        let is_forward = direction == Direction::Forward;
        let scan = if is_forward { &mut self.front } else { &mut self.back };
        let scan = scan.get_or_insert_with(|| {
            let range = Range { direction, ..self.remaining.to_range() };
            self.view.scan(self.keyspace, &range).peekable()
        });
        let own = if is_forward { self.own_writes.front() } else { self.own_writes.back() };
        let is_own_next = own.is_some_and(|(own, _)| match scan.peek() {
            None => true,
            Some(Err(_)) => false,
            Some(Ok((stored, _))) if is_forward => own <= stored,
            Some(Ok((stored, _))) => own >= stored,
        });
        let next = match is_own_next {
            true if is_forward => self.own_writes.pop_front(),
            true => self.own_writes.pop_back(),
            false => scan.next().transpose()?.map(|(key, value)| (key, Some(value))),
        };
        let Some((key, value)) = next.filter(|(key, _)| self.remaining.contains(key)) else {
            return Ok(None);
        };
        if is_own_next {
            scan.next_if(|stored| matches!(stored, Ok((stored, _)) if *stored == key));
        }
        if is_forward {
            self.remaining.start.clone_from(&key);
            self.remaining.start.push(0);
        } else {
            self.remaining.end.get_or_insert_default().clone_from(&key);
        }
        Ok(Some((key, value)))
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
