//! The cursor, which seeks and changes direction.
//!
//! It wraps a scan, which it restarts on the same snapshot after each seek and each change of
//! direction. Steps in one direction thus cost as much as those of an iterator. A transaction
//! records the keys between two restarts as one range that it has read.

use std::marker::PhantomData;

use strandline_engine::Direction;

use super::scan::Scan;
use crate::keys::range::{Bounds, seek_key};
use crate::{AsKey, Bytes, Error, KeyType, Result, ValueType};

/// A position in a range of keys, from which it can move in both directions. See
/// [`Readable::cursor`](crate::Readable::cursor).
///
/// Each move returns the pair at which it arrives. `None` means that the cursor has left its range,
/// and a step in the other direction then returns the pair at that end. On a new cursor,
/// [`next`](Self::next) returns the first pair and [`prev`](Self::prev) the last.
///
/// Like an [`Iter`](crate::Iter), it reads the store as it was when the cursor was created, borrows
/// nothing, and keeps old data from being freed. In a transaction it includes the writes made
/// before its creation, and only the keys that it passes count as read, not those that a seek jumps
/// over.
///
/// ```
/// # let db = strandline::Db::temporary()?;
/// let levels = db.typed_keyspace::<u32, f64>("levels")?;
/// for (hour, metres) in &[(6, 0.8), (12, 6.1), (18, 0.9)] {
///     levels.put(hour, metres)?;
/// }
///
/// let mut cursor = levels.cursor(..);
/// assert_eq!(cursor.seek(7)?, Some((12, 6.1)));
/// assert_eq!(cursor.prev()?, Some((6, 0.8)));
/// assert_eq!(cursor.seek_for_prev(23)?, Some((18, 0.9)));
/// assert_eq!(cursor.next()?, None);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
///
/// A move fails like a read from a [`Keyspace`](crate::Keyspace#errors). The cursor then stays
/// where it was, except that it does move to a pair that cannot be decoded.
#[must_use = "a cursor does nothing unless it is moved"]
pub struct Cursor<K = Bytes, V = Bytes> {
    scan: Result<Scan>,
    /// The rows to which the cursor is limited.
    rows: Bounds,
    place: Place,
    /// The key of the current pair's row, if there is one.
    key: Vec<u8>,
    /// The direction in which `scan` continues from the current pair.
    direction: Option<Direction>,
    types: PhantomData<fn() -> (K, V)>,
}

#[derive(Clone, Copy)]
enum Place {
    New,
    OnPair,
    /// The cursor has left its range in this direction.
    Beyond(Direction),
}

type Pair<K, V> = (<K as KeyType>::Owned, <V as ValueType>::Owned);

impl<K, V> std::fmt::Debug for Cursor<K, V> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Cursor").finish_non_exhaustive()
    }
}

impl<K: KeyType, V: ValueType> Cursor<K, V> {
    pub(super) fn new(mut scan: Result<Scan>) -> Self {
        Self {
            rows: scan.as_mut().map(|scan| scan.merge.remaining().clone()).unwrap_or_default(),
            scan,
            place: Place::New,
            key: Vec::new(),
            direction: None,
            types: PhantomData,
        }
    }

    /// Moves to the first pair whose key is `key` or higher.
    pub fn seek(&mut self, key: impl AsKey<K>) -> Result<Option<Pair<K, V>>> {
        let start = self.row_key(&key)?;
        self.advance(Direction::Forward, Some(Bounds { start, end: None }))
    }

    /// Moves to the last pair whose key is `key` or lower.
    pub fn seek_for_prev(&mut self, key: impl AsKey<K>) -> Result<Option<Pair<K, V>>> {
        let end = Bounds::of_key(&self.row_key(&key)?).end;
        self.advance(Direction::Backward, Some(Bounds { start: Vec::new(), end }))
    }

    /// Moves to the first pair of the range.
    pub fn seek_to_first(&mut self) -> Result<Option<Pair<K, V>>> {
        self.advance(Direction::Forward, Some(Bounds::default()))
    }

    /// Moves to the last pair of the range.
    pub fn seek_to_last(&mut self) -> Result<Option<Pair<K, V>>> {
        self.advance(Direction::Backward, Some(Bounds::default()))
    }

    /// Moves to the pair with the next higher key.
    #[allow(clippy::should_implement_trait, reason = "an iterator has no current pair")]
    pub fn next(&mut self) -> Result<Option<Pair<K, V>>> {
        self.step(Direction::Forward)
    }

    /// Moves to the pair with the next lower key.
    pub fn prev(&mut self) -> Result<Option<Pair<K, V>>> {
        self.step(Direction::Backward)
    }

    /// Returns the key of the row at which a seek for `key` starts.
    fn row_key(&mut self, key: &impl AsKey<K>) -> Result<Vec<u8>> {
        let scan = self.scan.as_mut().map_err(|error| Error::clone(error))?;
        let key = seek_key(key, &mut |prefix| {
            self.direction = None;
            scan.restart(scan.layout().row_bounds(Bounds::of_prefix(prefix)).within(&self.rows));
            scan.advance(Direction::Forward)
        })?;
        Ok(scan.layout().row_key(key).into_owned())
    }

    fn step(&mut self, direction: Direction) -> Result<Option<Pair<K, V>>> {
        let restart = match self.place {
            Place::Beyond(end) if end == direction => {
                return self.scan.as_ref().map_err(Error::clone)?.check_open().map(|()| None);
            }
            Place::New | Place::Beyond(_) => Some(Bounds::default()),
            Place::OnPair if self.direction == Some(direction) => None,
            Place::OnPair => {
                let mut beyond = Bounds::default();
                beyond.pass(&self.key, direction);
                Some(beyond)
            }
        };
        self.advance(direction, restart)
    }

    /// Takes the next pair of the scan. If `restart` is set, the scan first starts again on those
    /// rows.
    fn advance(
        &mut self,
        direction: Direction,
        restart: Option<Bounds>,
    ) -> Result<Option<Pair<K, V>>> {
        let scan = self.scan.as_mut().map_err(|error| Error::clone(error))?;
        scan.check_open()?;
        if let Some(bounds) = restart {
            scan.restart(bounds.within(&self.rows));
        }

        // A scan that has failed cannot continue, so the next step has to start a new one.
        self.direction = None;
        if !scan.advance(direction)? {
            self.place = Place::Beyond(direction);
            return Ok(None);
        }
        self.place = Place::OnPair;
        scan.merge.key().clone_into(&mut self.key);
        self.direction = Some(direction);
        scan.decode_pair::<K, V>().map(Some)
    }
}
