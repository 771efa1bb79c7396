//! The one implementation of reading, for keyspaces, snapshots and transactions.
//!
//! A `View` pairs a keyspace with one of those three sources. A read encodes the key, fetches the
//! engine's row from the source, hides it if it has expired, and decodes the value. In an expiring
//! keyspace, a row holds the key's expiry time, or *deadline*, before the value.

use std::borrow::Cow;
use std::sync::Arc;
use std::task::Poll;
use std::time::SystemTime;

use strandline_engine::{self as engine, Direction, KeyspaceId, PointRead, Read, Wanted};

use super::closure;
use super::scan::Scan;
use crate::keys::layout::Deadline;
use crate::keys::merge::Merge;
use crate::keys::overlay::{Layered, Overlay};
use crate::keys::range::Bounds;
use crate::store::cold_reads::Lookups;
use crate::store::expiry::ReadTime;
use crate::{
    AsKey, AsPrefix, AsyncIter, Bytes, Cursor, Iter, KeyRange, KeyType, Keyspace, Result, Snapshot,
    Transaction, Value, ValueType,
};

/// The reads of one keyspace: at its latest state, in a snapshot, or in a transaction.
///
/// The most common ones also exist on [`Keyspace`], [`Snapshot`] and [`Transaction`] themselves, and
/// need no import. All of them fail like a read from a [`Keyspace`](Keyspace#errors).
///
/// ```
/// use strandline::Readable;
///
/// fn newest(log: &impl Readable) -> strandline::Result<Option<Vec<u8>>> {
///     Ok(log.last()?.map(|(key, _)| key))
/// }
///
/// # let db = strandline::Db::temporary()?;
/// let log = db.keyspace("log")?;
/// let (before, mut tx) = (db.snapshot(), db.transaction());
/// log.put("1", "committed")?;
/// tx.put(&log, "2", "pending")?;
///
/// assert_eq!(newest(&before.view(&log))?, None);
/// assert_eq!(newest(&log)?.unwrap(), b"1");
/// assert_eq!(newest(&tx.view(&log))?.unwrap(), b"2");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait Readable<K: KeyType = Bytes, V: ValueType = Bytes> {
    #[doc(hidden)]
    fn as_view(&self) -> View<'_, K, V>;

    /// Returns the value of `key`, or `None` if the key does not exist.
    fn get(&self, key: impl AsKey<K>) -> Result<Option<V::Owned>> {
        let view = self.as_view();
        let joined = view.join();
        let view = view.within(&joined);
        view.decode(view.entry(&key)?)
    }

    /// Returns the value of each of `keys`, in the same order and as of one moment.
    ///
    /// Values that are not in memory are read from the disk at the same time, through io_uring
    /// where it is available. That is several times as fast as one [`get`](Readable::get) after
    /// another.
    fn multi_get(&self, keys: &[impl AsKey<K>]) -> Result<Vec<Option<V::Owned>>> {
        let view = self.as_view();
        let joined = view.join();
        let view = view.within(&joined);
        let id = view.id()?;
        let keys = view.row_keys(keys)?;

        let rows = match view.source {
            Source::Latest => view.latest(id)?.0.multi_get(id, &keys)?,
            Source::Snapshot(snapshot) => snapshot.source_of(id, &keys)?.multi_get(id, &keys)?,
            Source::Transaction(tx) => tx.rows(id, &keys)?,
        };
        view.check_binding()?;
        view.decode_all(&keys, rows, view.time())
    }

    /// Returns whether `key` exists. Like [`Iter::keys`], this does not read a large value.
    fn contains_key(&self, key: impl AsKey<K>) -> Result<bool> {
        let view = self.as_view();
        let joined = view.join();
        let view = view.within(&joined);
        if view.keyspace.layout().expires() {
            return Ok(view.entry(&key)?.is_some());
        }

        let id = view.id()?;
        let key = view.keyspace.layout().row_key(key.to_key()?);
        let has_row = match view.source {
            Source::Latest => view.latest(id)?.0.value_len(id, &key)?.is_some(),
            Source::Snapshot(snapshot) => {
                snapshot.source_of(id, &[&key])?.value_len(id, &key)?.is_some()
            }
            Source::Transaction(tx) => tx.has_row(id, &key)?,
        };
        view.check_binding().map(|()| has_row)
    }

    /// Returns when `key` expires, or `None` if it does not exist or has no time to live.
    ///
    /// ```
    /// # use std::time::{Duration, SystemTime};
    /// # use strandline::Readable;
    /// # let db = strandline::Db::temporary()?;
    /// let sessions: strandline::Keyspace = db.expiring_keyspace("sessions")?;
    /// sessions.put_with_ttl("ada", "token", Duration::from_secs(3600))?;
    /// assert!(sessions.expires_at("ada")? > Some(SystemTime::now()));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    fn expires_at(&self, key: impl AsKey<K>) -> Result<Option<SystemTime>> {
        let view = self.as_view();
        let joined = view.join();
        let view = view.within(&joined);
        Ok(view.entry(&key)?.and_then(|(deadline, _)| deadline.to_time()))
    }

    /// Returns the pair with the lowest key.
    fn first(&self) -> Result<Option<(K::Owned, V::Owned)>> {
        self.iter().next().transpose()
    }

    /// Returns the pair with the highest key.
    fn last(&self) -> Result<Option<(K::Owned, V::Owned)>> {
        self.iter().next_back().transpose()
    }

    /// Iterates over all pairs in key order.
    fn iter(&self) -> Iter<K, V> {
        self.range(..)
    }

    /// Iterates over the pairs in `range`, such as `"a".."n"` or `start..`.
    fn range(&self, range: impl KeyRange<K>) -> Iter<K, V> {
        Iter::new(self.as_view().scan_range(&range))
    }

    /// Iterates over the pairs whose keys start with `prefix`.
    fn prefix(&self, prefix: impl AsPrefix<K>) -> Iter<K, V> {
        self.as_view().scan(prefix.to_prefix().map(|prefix| Bounds::of_prefix(&prefix)))
    }

    /// Returns a [`Cursor`] that is limited to `range`. Pass `..` for all keys.
    fn cursor(&self, range: impl KeyRange<K>) -> Cursor<K, V> {
        Cursor::new(self.as_view().scan_range(&range))
    }
}

/// One keyspace within a snapshot or a transaction. Its methods are those of [`Readable`], which
/// has an example, and the async forms of the point reads and scans.
#[derive(Debug)]
pub struct View<'a, K = Bytes, V = Bytes> {
    keyspace: &'a Keyspace<K, V>,
    source: Source<'a>,
}

impl<K, V> Clone for View<'_, K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for View<'_, K, V> {}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Source<'a> {
    /// Each read sees every write that was acknowledged before it.
    Latest,
    Snapshot(&'a Snapshot),
    Transaction(&'a Transaction),
}

/// The state of the transaction whose closure this thread is running, if any.
type Joined = Option<Box<Snapshot>>;

impl<K: KeyType, V: ValueType> Readable<K, V> for View<'_, K, V> {
    fn as_view(&self) -> View<'_, K, V> {
        View::new(self.keyspace, self.source)
    }
}

impl<'a, K: KeyType, V: ValueType> View<'a, K, V> {
    pub(crate) fn new(keyspace: &'a Keyspace<K, V>, source: Source<'a>) -> Self {
        Self { keyspace, source }
    }

    /// Like [`get`](Readable::get), but does not block on the disk or the network, on any runtime.
    ///
    /// If the value is in memory, the first poll returns it, once a replicated store has confirmed
    /// that it is current. Otherwise a background thread reads it, together with the other reads
    /// that wait at that time. One thread can thus keep hundreds of disk reads in flight.
    ///
    /// The future can be dropped at any time. In a transaction, the key may then count as read.
    ///
    /// ```
    /// # let db = strandline::Db::temporary()?;
    /// db.put("tide", "high")?;
    /// let snapshot = db.snapshot();
    /// let view = snapshot.view(&db);
    /// let both = futures_lite::future::try_zip(view.get_async("tide"), view.get_async("wind"));
    /// let (tide, wind) = futures_lite::future::block_on(both)?;
    /// assert!(tide.is_some() && wind.is_none());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Those of `get`. If the store is closed while the read waits, that is
    /// [`Error::Closed`](crate::Error::Closed).
    pub async fn get_async(self, key: impl AsKey<K>) -> Result<Option<V::Owned>> {
        let joined = self.join();
        let view = self.within(&joined);
        let keys = [view.keyspace.layout().row_key(key.to_key()?)];
        let mut rows = [None];
        let time = view.rows_async(&keys, Wanted::Value, &mut rows).await?;
        view.decode(view.live(view.id()?, &keys[0], rows[0].take(), time)?)
    }

    /// Like [`get`](Readable::get), but gives up if it would have to wait for the disk or the
    /// network. Unless it `needs_value`, an existing key may have an empty one. The Python package
    /// keeps the interpreter's lock for such a read.
    #[doc(hidden)]
    pub fn get_in_memory(self, key: &[u8], needs_value: bool) -> Result<Poll<Option<Value>>> {
        let joined = self.join();
        let view = self.within(&joined);
        let keyspace = view.id()?;
        let layout = view.keyspace.layout();
        let key = &*layout.row_key(key.into());
        let wanted = if needs_value || layout.expires() { Wanted::Value } else { Wanted::Presence };

        let store = view.keyspace.store();
        let read = |state: &engine::View| {
            store.check_keyspace_in(state, keyspace)?;
            match (PointRead { view: state, keyspace, key, wanted }).run_without_waiting() {
                Err(engine::Error::NotInMemory(_)) => Ok(Poll::Pending),
                row => row.map(Poll::Ready).map_err(crate::Error::from),
            }
        };
        let writer = store.writer()?;
        let row = match view.source {
            Source::Latest if writer.role().catch_up_async().is_some() => Poll::Pending,
            Source::Latest => read(&writer.engine().view())?,
            Source::Snapshot(snapshot) => read(snapshot.source_of(keyspace, &[key])?)?,
            Source::Transaction(tx) => match tx.written(tx.open()?, keyspace, key)? {
                Some(row) => Poll::Ready(row),
                None => read(tx.engine_view()?)?,
            },
        };

        let Poll::Ready(row) = row else { return Ok(Poll::Pending) };
        view.check_binding()?;
        Ok(Poll::Ready(view.live(keyspace, key, row, view.time())?.map(|(_, value)| value)))
    }

    /// Like [`multi_get`](Readable::multi_get), but does not block. See
    /// [`get_async`](Self::get_async).
    pub async fn multi_get_async(self, keys: &[impl AsKey<K>]) -> Result<Vec<Option<V::Owned>>> {
        let joined = self.join();
        let view = self.within(&joined);
        let keys = view.row_keys(keys)?;
        let mut rows = vec![None; keys.len()];
        let time = view.rows_async(&keys, Wanted::Value, &mut rows).await?;
        view.decode_all(&keys, rows, time)
    }

    /// Like [`contains_key`](Readable::contains_key), but does not block. See
    /// [`get_async`](Self::get_async).
    pub async fn contains_key_async(self, key: impl AsKey<K>) -> Result<bool> {
        // The deadline of an expiring key is a part of its row.
        let layout = self.keyspace.layout();
        let wanted = if layout.expires() { Wanted::Value } else { Wanted::Presence };

        let joined = self.join();
        let view = self.within(&joined);
        let keys = [layout.row_key(key.to_key()?)];
        let mut rows = [None];
        let time = view.rows_async(&keys, wanted, &mut rows).await?;
        Ok(view.live(view.id()?, &keys[0], rows[0].take(), time)?.is_some())
    }

    /// Like [`iter`](Readable::iter), but does not block on the disk or the network. See
    /// [`AsyncIter`].
    pub async fn iter_async(self) -> AsyncIter<K, V> {
        self.scan_async(Ok(Bounds::default())).await
    }

    /// Like [`range`](Readable::range), but does not block. See [`AsyncIter`].
    pub async fn range_async(self, range: impl KeyRange<K>) -> AsyncIter<K, V> {
        let latest = self.latest_async().await;
        AsyncIter::new(self.within(&latest).scan_range(&range), self.keyspace.store())
    }

    /// Like [`prefix`](Readable::prefix), but does not block. See [`AsyncIter`].
    pub async fn prefix_async(self, prefix: impl AsPrefix<K>) -> AsyncIter<K, V> {
        self.scan_async(prefix.to_prefix().map(|prefix| Bounds::of_prefix(&prefix))).await
    }

    async fn scan_async(self, bounds: Result<Bounds>) -> AsyncIter<K, V> {
        let latest = if bounds.is_ok() { self.latest_async().await } else { None };
        AsyncIter::new(self.within(&latest).start_scan(bounds), self.keyspace.store())
    }

    /// Catches up without blocking, if this view reads the latest state outside of a closure.
    async fn latest_async(self) -> Joined {
        let store = self.keyspace.store();
        match self.source {
            Source::Latest if !closure::is_running_in(store) => {
                Some(Box::new(Snapshot::new_async(store).await))
            }
            _ => None,
        }
    }

    /// Fetches the row of each of `keys` into `rows`. Returns the time by which they expire.
    async fn rows_async(
        self,
        keys: &[Cow<'_, [u8]>],
        wanted: Wanted,
        rows: &mut [Option<Value>],
    ) -> Result<ReadTime> {
        let id = self.id()?;
        let latest;
        let snapshot = match self.source {
            Source::Latest => {
                latest = Snapshot::new_async(self.keyspace.store()).await;
                &latest
            }
            Source::Snapshot(snapshot) => snapshot,
            Source::Transaction(tx) => {
                tx.rows_async(id, keys, wanted, rows).await?;
                return self.check_binding().map(|()| tx.time());
            }
        };
        let lookups = Lookups { view: snapshot.source_of(id, keys)?, keyspace: id, keys, wanted };
        snapshot.store().look_up_async(lookups, rows).await?;
        snapshot.view(self.keyspace).check_binding().map(|()| snapshot.time())
    }

    /// Returns the snapshot that takes this read over, if it is a plain one in the closure of
    /// `Db::transact`. Each read passes the result to [`within`](Self::within) before it begins.
    fn join(&self) -> Joined {
        match self.source {
            Source::Latest => closure::join(self.keyspace.store(), true),
            Source::Snapshot(_) | Source::Transaction(_) => None,
        }
    }

    fn within<'b>(self, joined: &'b Joined) -> View<'b, K, V>
    where
        'a: 'b,
    {
        View::new(self.keyspace, joined.as_deref().map_or(self.source, Source::Snapshot))
    }

    fn row_keys<'k>(&self, keys: &'k [impl AsKey<K>]) -> Result<Vec<Cow<'k, [u8]>>> {
        keys.iter().map(|key| Ok(self.keyspace.layout().row_key(key.to_key()?))).collect()
    }

    fn decode_all(
        &self,
        row_keys: &[Cow<'_, [u8]>],
        rows: Vec<Option<Value>>,
        time: ReadTime,
    ) -> Result<Vec<Option<V::Owned>>> {
        let id = self.id()?;
        let pairs = row_keys.iter().zip(rows);
        pairs.map(|(key, row)| self.decode(self.live(id, key, row, time)?)).collect()
    }

    fn id(&self) -> Result<KeyspaceId> {
        match self.source {
            Source::Latest => self.keyspace.id_in(self.keyspace.store()),
            Source::Snapshot(snapshot) => self.keyspace.id_in(snapshot.store()),
            Source::Transaction(tx) => self
                .keyspace
                .id_in(tx.store())
                .inspect(|id| tx.note_if_recreated(self.keyspace, *id)),
        }
    }

    /// Fails if the handle is stale. This follows the read, for which a replica has caught up.
    fn check_binding(&self) -> Result<()> {
        match self.source {
            Source::Latest => self.keyspace.check_binding(None),
            Source::Snapshot(snapshot) => {
                if let Some(bystander) = snapshot.bystander()
                    && let Some(binding) = self.keyspace.binding()
                {
                    bystander.record_binding(binding);
                }
                self.keyspace.check_binding(Some(snapshot.engine_view()?))
            }
            Source::Transaction(tx) => {
                tx.record_binding(self.keyspace.binding());
                let bound = self.keyspace.check_binding(Some(tx.engine_view()?));
                bound.inspect_err(|error| tx.note_error(error))
            }
        }
    }

    /// Returns the latest state and the time of its reads. Unlike a [`Snapshot`], this allocates
    /// nothing and counts no reference.
    fn latest(&self, id: KeyspaceId) -> Result<(engine::View, ReadTime)> {
        let store = self.keyspace.store();
        let view = store.current().map(|engine| engine.view());
        let time = self.time_of(view.as_ref().ok());
        store.lifecycle().show_read();

        store.lifecycle().check()?;
        let view = view?;
        store.check_keyspace_in(&view, id).map(|()| (view, time))
    }

    /// Returns the time for a read of `view`, or of the latest state.
    fn time_of(&self, view: Option<&engine::View>) -> ReadTime {
        // A plain read should not have to read the clock.
        if !self.keyspace.layout().expires() {
            return ReadTime { now_ms: 0, current_ms: 0 };
        }
        self.keyspace.store().read_time(view)
    }

    fn time(&self) -> ReadTime {
        match self.source {
            Source::Latest => self.time_of(None),
            Source::Snapshot(snapshot) => snapshot.time(),
            Source::Transaction(tx) => tx.time(),
        }
    }

    /// Returns the deadline and the encoded value of `key`, unless it is missing or has expired.
    fn entry(&self, key: &impl AsKey<K>) -> Result<Option<(Deadline, Value)>> {
        let layout = self.keyspace.layout();
        let id = self.id()?;
        let key = layout.row_key(key.to_key()?);
        let row = match self.source {
            Source::Latest => self.keyspace.store().get(id, &key)?,
            Source::Snapshot(snapshot) => snapshot.source_of(id, &[&key])?.get(id, &key)?,
            Source::Transaction(tx) => tx.row(id, &key)?,
        };
        self.check_binding()?;
        self.live(id, &key, row, self.time())
    }

    /// Returns a row's deadline and value, unless it is missing or has expired. A transaction
    /// records the deadline, because it conflicts if the key expires before its commit.
    fn live(
        &self,
        id: KeyspaceId,
        row_key: &[u8],
        row: Option<Value>,
        time: ReadTime,
    ) -> Result<Option<(Deadline, Value)>> {
        let Some(row) = row else { return Ok(None) };
        let store = || Some(&**self.keyspace.store());
        let entry = time.live(store, (id, self.keyspace.layout()), row_key, row)?;
        if let Some(&(deadline, _)) = entry.as_ref().filter(|live| live.0 != Deadline::NEVER) {
            match self.source {
                Source::Latest => {}
                Source::Snapshot(snapshot) => {
                    if let Some(bystander) = snapshot.bystander() {
                        bystander.record_live(id, row_key, deadline);
                    }
                }
                Source::Transaction(tx) => tx.record_live(id, row_key, deadline),
            }
        }
        Ok(entry)
    }

    /// Decodes a value. If `V` ignores a stored field, this records that *loss*, so that a later
    /// move cannot erase the field (see `keys::losses`).
    fn decode(&self, entry: Option<(Deadline, Value)>) -> Result<Option<V::Owned>> {
        let Some((_, value)) = entry else { return Ok(None) };
        let losses = self.keyspace.store().losses();
        let decoded = losses.decode::<V>(value, self.id()?, self.keyspace.name());
        if let (Source::Transaction(tx), Err(error)) = (self.source, &decoded) {
            tx.note_error(error);
        }
        decoded.map(Some)
    }

    /// Starts a scan of `range`, or fails if that could hold the wrong keys of the state it reads.
    fn scan_range(&self, range: &impl KeyRange<K>) -> Result<Scan> {
        // The checks and the scan share one state, for which a replica catches up only once.
        let mut pinned: Joined = None;
        let bounds = Bounds::of(range, &mut |prefix| {
            if matches!(self.source, Source::Latest) && pinned.is_none() {
                let store = self.keyspace.store();
                let latest = || Box::new(Snapshot::new(Arc::clone(store), store.view()));
                pinned = Some(self.join().unwrap_or_else(latest));
            }
            let mut scan = self.within(&pinned).start_scan(Ok(Bounds::of_prefix(prefix)))?;
            scan.advance(Direction::Forward)
        });
        self.within(&pinned).start_scan(bounds)
    }

    fn scan(&self, bounds: Result<Bounds>) -> Iter<K, V> {
        Iter::new(self.start_scan(bounds))
    }

    fn start_scan(&self, bounds: Result<Bounds>) -> Result<Scan> {
        let bounds = self.keyspace.layout().row_bounds(bounds?);
        let id = self.id()?;
        let joined = self.join();
        let view = self.within(&joined);

        let merge =
            |view, bounds| Merge::new(Layered { view, overlay: Overlay::default() }, id, bounds);
        let (merge, recorder, time) = match view.source {
            Source::Latest => {
                let (latest, time) = view.latest(id)?;
                (merge(Arc::new(latest), bounds), None, time)
            }
            Source::Snapshot(snapshot) => {
                let state = Arc::clone(snapshot.source(id)?);
                let recorder = snapshot.bystander().and_then(|own| own.recorder(id, &bounds));
                (merge(state, bounds), recorder.map(Box::new), snapshot.time())
            }
            Source::Transaction(tx) => {
                let (merge, recorder) = tx.scan(id, bounds)?;
                (merge, Some(Box::new(recorder)), tx.time())
            }
        };
        view.check_binding()?;
        Ok(Scan::new((id, self.keyspace), merge, recorder, time))
    }
}
