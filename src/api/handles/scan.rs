//! The scan behind every iterator and cursor.
//!
//! A `Merge` lends the rows. A `Scan` hides those that have expired, reports the reads to a
//! transaction, and decodes the keys and values on demand.

use std::sync::Arc;

use strandline_engine::{Direction, KeyspaceId, ScanStep};

use super::workspace::ScanRecorder;
use crate::keys::layout::{DEADLINE_LEN, Deadline, Layout, TAG_LEN};
use crate::keys::losses::Losses;
use crate::keys::merge::{Merge, spend};
use crate::keys::range::Bounds;
use crate::store::Lifecycle;
use crate::store::expiry::{ReadTime, ScanExpiry};
use crate::{Error, KeyType, Keyspace, Result, Value, ValueType};

/// A scan of the rows of a snapshot or a transaction.
pub(super) struct Scan {
    pub merge: Merge,
    /// Set in a transaction, whose commit is validated against the keys that the scan has passed.
    recorder: Option<Box<ScanRecorder>>,
    /// Set in a keyspace whose keys expire.
    expiry: Option<ScanExpiry>,
    /// The value of the current key, if a renewal has replaced that of its row.
    renewed: Option<Value>,
    /// Remembers the stored fields that decoding has ignored, so that no later move erases them.
    /// Plain bytes have none.
    losses: Option<Arc<Losses>>,
    keyspace: KeyspaceId,
    layout: Arc<Layout>,
    lifecycle: Arc<Lifecycle>,
}

/// The value of a pair, within that of its row. Only its conversion to a [`Value`] counts a
/// reference.
struct Lent<'a> {
    row: &'a Value,
    start: usize,
}

impl<'a> Lent<'a> {
    #[inline]
    fn bytes(&self) -> &'a [u8] {
        &self.row[self.start..]
    }
}

impl AsRef<[u8]> for Lent<'_> {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self.bytes()
    }
}

impl From<Lent<'_>> for Value {
    #[inline]
    fn from(Lent { row, start }: Lent<'_>) -> Self {
        row.clone().without_first(start)
    }
}

impl Scan {
    /// Creates a scan of the keyspace `id`, whose handle is `keyspace`.
    #[inline]
    pub(super) fn new<K, V: ValueType>(
        (id, keyspace): (KeyspaceId, &Keyspace<K, V>),
        merge: Merge,
        recorder: Option<Box<ScanRecorder>>,
        time: ReadTime,
    ) -> Self {
        let store = keyspace.store();
        Self {
            merge,
            recorder,
            expiry: keyspace.layout().expires().then(|| ScanExpiry::new(store, time)),
            renewed: None,
            losses: V::CAN_LOSE_FIELDS.then(|| Arc::clone(store.losses())),
            keyspace: id,
            layout: Arc::clone(keyspace.layout()),
            lifecycle: Arc::clone(store.lifecycle()),
        }
    }

    pub(super) fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Fails if the store has been closed.
    #[inline(always)]
    pub(super) fn check_open(&self) -> Result<()> {
        self.lifecycle.check()
    }

    /// Starts again on other rows of the same state.
    pub(super) fn restart(&mut self, bounds: Bounds) {
        if let Some(recorder) = &mut self.recorder {
            recorder.restart(&bounds);
        }
        self.merge.restart(bounds);
    }

    /// Lets later steps find only the lengths of values, unless those hold deadlines.
    pub(super) fn skip_values(&mut self) {
        if self.expiry.is_none() {
            self.merge.skip_values();
        }
    }

    /// Declares that the program gets neither keys nor values from later steps.
    pub(super) fn only_count(&mut self) {
        self.skip_values();
        if let Some(recorder) = &mut self.recorder {
            recorder.is_counting = true;
        }
    }

    /// Moves to the next key that has not expired, and returns whether there is one.
    #[inline(always)]
    pub(super) fn advance(&mut self, direction: Direction) -> Result<bool> {
        loop {
            match self.step(direction, &mut { usize::MAX })? {
                ScanStep::Paused => {}
                step => return Ok(step == ScanStep::Found),
            }
        }
    }

    /// Takes a step like [`Merge::step`]. It also pauses after a key that has expired.
    #[inline(always)]
    pub(super) fn step(&mut self, direction: Direction, budget: &mut usize) -> Result<ScanStep> {
        match self.merge.step(direction, budget) {
            Ok(step) if self.recorder.is_none() && self.expiry.is_none() => Ok(step),
            Ok(step) => self.review(direction, step, budget),
            Err(error) => Err(self.fail(direction, error.into())),
        }
    }

    /// Records a step of the merge, and hides its row if that has expired.
    #[inline(never)]
    fn review(
        &mut self,
        direction: Direction,
        step: ScanStep,
        budget: &mut usize,
    ) -> Result<ScanStep> {
        if let Some(recorder) = &mut self.recorder
            && step != ScanStep::Paused
        {
            recorder.record(&mut self.merge, direction, step == ScanStep::Found)?;
        }
        let (Some(expiry), ScanStep::Found) = (&self.expiry, step) else { return Ok(step) };

        let key = self.merge.key();
        let row = self.merge.value();
        let mut deadline = self.layout.deadline_of(row)?;
        self.renewed = None;
        if expiry.has_passed(deadline) {
            let Some(live) = expiry.live((self.keyspace, &self.layout), key, row.clone())? else {
                spend(budget, key, Some(row));
                return Ok(ScanStep::Paused);
            };
            deadline = live.0;
            self.renewed = Some(live.1);
        }

        if let Some(recorder) = self.recorder.as_ref().filter(|_| deadline != Deadline::NEVER) {
            recorder.record_live(direction, key, deadline);
        }
        Ok(ScanStep::Found)
    }

    /// Records that a step has failed, and returns its error.
    #[cold]
    pub(super) fn fail(&mut self, direction: Direction, error: Error) -> Error {
        if let Some(recorder) = &mut self.recorder {
            // The program gets the first error.
            let _ = recorder.record(&mut self.merge, direction, false);
        }
        self.note_error(&error);
        error
    }

    #[cold]
    fn note_error(&self, error: &Error) {
        if let Some(recorder) = &self.recorder {
            recorder.note_error(error);
        }
    }

    /// Returns the encoded key of the current pair.
    #[inline(always)]
    pub(super) fn key(&self) -> &[u8] {
        let key = self.merge.key();
        if self.expiry.is_some() { &key[TAG_LEN..] } else { key }
    }

    /// Returns the encoded value of the current pair.
    #[inline(always)]
    fn value(&self) -> Lent<'_> {
        match (&self.expiry, &self.renewed) {
            (None, _) => Lent { row: self.merge.value(), start: 0 },
            (Some(_), None) => Lent { row: self.merge.value(), start: DEADLINE_LEN },
            (Some(_), Some(renewed)) => Lent { row: renewed, start: 0 },
        }
    }

    /// Returns the encoded key and value of the current pair.
    #[inline(always)]
    pub(super) fn pair(&self) -> (&[u8], &[u8]) {
        (self.key(), self.value().bytes())
    }

    #[inline(always)]
    pub(super) fn decode_key<K: KeyType>(&self) -> Result<K::Owned> {
        K::decode_key(self.key(), self.layout.name())
    }

    /// Decodes the current key, and returns it with the length of its value.
    #[inline]
    pub(super) fn decode_size<K: KeyType>(&self) -> Result<(K::Owned, usize)> {
        Ok((self.decode_key::<K>()?, self.value_len()))
    }

    /// Returns the length of the current value, even if the scan skips values.
    #[inline]
    pub(super) fn value_len(&self) -> usize {
        if self.expiry.is_some() { self.value().bytes().len() } else { self.merge.value_len() }
    }

    #[inline(always)]
    pub(super) fn decode_pair<K: KeyType, V: ValueType>(&self) -> Result<(K::Owned, V::Owned)> {
        let key = self.decode_key::<K>()?;
        let name = self.layout.name();
        let value = match self.losses.as_ref().filter(|_| V::CAN_LOSE_FIELDS) {
            Some(losses) => losses.decode::<V>(self.value(), self.keyspace, name),
            None => V::decode_value(self.value().into(), name),
        };
        Ok((key, value.inspect_err(|error| self.note_error(error))?))
    }
}
