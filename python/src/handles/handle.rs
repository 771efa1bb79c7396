//! The base class of all handles, with the calls that are neither reads nor writes of keys.
//!
//! Native code returns a plain `Handle`. A Python class makes its own instance by passing that to
//! its constructor, and the hot methods of that instance are then native.

use std::sync::{Arc, Mutex};

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use strandline::{Keyspace, Position, bindings};

use super::access::{Access, Source};
use super::blocks;
use super::feeds::Feed;
use super::unit::Writes;
use crate::arguments::{Seconds, Unsigned, timestamp};
use crate::codec::{Codec, Types, into_owned};
use crate::errors::{Failure, Result};
use crate::store::{Shared, Space, Store, compact};
use crate::waiting::wait;

#[pyclass(frozen, subclass, generic, module = "strandline._native")]
pub(crate) struct Handle(pub(super) Access);

impl Handle {
    pub(super) fn of(store: &Arc<Shared>, keyspace: Keyspace, codec: Codec) -> Result<Self> {
        Ok(Self(Access { space: Space::new(store, keyspace, codec)?, source: Source::Latest }))
    }

    /// Begins an instance of a subclass.
    pub(super) fn copied(&self) -> PyClassInitializer<Self> {
        Self(self.0.clone()).into()
    }
}

#[pymethods]
impl Handle {
    /// Returns the bytes under which `key` is stored. They sort like the keys.
    fn encode_key<'py>(&self, key: &Bound<'py, PyAny>) -> Result<Bound<'py, PyBytes>> {
        Ok(PyBytes::new(key.py(), &self.0.codec().bound(key)?))
    }

    /// Reverses `encode_key`. Raises `ValueError` unless `stored` is a whole key, which the bound
    /// of a range need not be.
    fn decode_key<'py>(&self, py: Python<'py>, stored: &[u8]) -> Result<Bound<'py, PyAny>> {
        self.0.codec().decode_key(py, stored)
    }

    #[staticmethod]
    fn _default(py: Python<'_>, store: &Store) -> Result<Self> {
        Self::of(&store.0, Keyspace::clone(&*store.0.reader(py)?), Codec::default())
    }

    fn _store(&self) -> Store {
        Store(Arc::clone(self.0.store()))
    }

    fn _name(&self, py: Python<'_>) -> Result<String> {
        Ok(self.0.space.reader(py)?.current_name())
    }

    /// Returns the keyspace of `other` in this snapshot, batch or transaction.
    fn _on(&self, other: &Self) -> Result<Self> {
        if !Arc::ptr_eq(self.0.store(), other.0.store()) {
            return Err(Failure::invalid("the keyspace belongs to another store"));
        }
        Ok(Self(other.0.with(self.0.source.clone())))
    }

    fn _open_keyspace(
        &self,
        py: Python<'_>,
        name: String,
        types: Types,
        expires: bool,
        creates: bool,
    ) -> Result<Option<Self>> {
        let store = self.0.store();
        let codec = Codec::new(py, &name, &types)?;
        let names = types.names().map(String::from);
        let db = store.reader(py)?;
        let exists = || py.detach(|| matches!(db.raw_keyspace(&name), Ok(Some(_))));
        let writes = creates && !store.origin.is_replica && !exists();
        let open = move || {
            let names = names.each_ref().map(String::as_str);
            bindings::keyspace_of_types(&db, &name, names, expires, creates)
        };
        let found = if writes { store.write(py, open) } else { store.call(py, open) }?;
        found.map(|keyspace| Self::of(store, keyspace, codec)).transpose()
    }

    fn _raw_keyspace(&self, py: Python<'_>, name: String) -> Result<Option<Self>> {
        let store = self.0.store();
        let db = store.reader(py)?;
        let found = store.call(py, move || db.raw_keyspace(&name))?;
        found.map(|keyspace| Self::of(store, keyspace, Codec::default())).transpose()
    }

    fn _drop_keyspace(&self, py: Python<'_>, other: &Self) -> Result<()> {
        self.0.check_writable(py)?;
        let db = self.0.store().db()?;
        let keyspace = other.0.space.keyspace(py)?;
        self.0.store().write(py, move || db.drop_keyspace(&keyspace))
    }

    fn _check_writable(&self, py: Python<'_>) -> Result<()> {
        self.0.check_writable(py)
    }

    fn _snapshot(&self, py: Python<'_>) -> Result<Self> {
        wait(py, self.0.snapshot(py)?).map(Self)
    }

    /// Returns the keyspaces of a snapshot, as bytes, each with the name that it had then.
    fn _keyspaces(&self, py: Python<'_>) -> Result<Vec<(String, Self)>> {
        self.0.target(py)?;
        let Source::Snapshot(snapshot, _) = &self.0.source else { return Ok(Vec::new()) };
        let named = |keyspace: Keyspace| {
            let name = keyspace.name().to_owned();
            Ok((name, self._on(&Self::of(self.0.store(), keyspace, Codec::default())?)?))
        };
        snapshot.keyspaces()?.into_iter().map(named).collect()
    }

    fn _stale_snapshot(&self, py: Python<'_>, max_age: Seconds) -> Result<Self> {
        let Some(group) = self.0.store().reader(py)?.group() else { return self._snapshot(py) };
        let snapshot = match self.0.covered_snapshot(py)? {
            Some(snapshot) => snapshot,
            None => self.0.store().call(py, move || group.stale_snapshot(max_age.0))?,
        };
        Ok(Self(self.0.with(Source::of(snapshot))))
    }

    /// Returns the position of a snapshot, or of the commit of a batch or transaction.
    fn _position(&self, py: Python<'_>) -> Result<u64> {
        if let Source::Snapshot(snapshot, _) = &self.0.source {
            // A snapshot that could not be taken has no position, and its reads say why.
            self.0.target(py)?;
            return Ok(snapshot.keyspaces().map(|_| snapshot.position().0)?);
        }
        let position = self.0.unit()?.position().map(|position| position.0);
        position.ok_or_else(|| {
            Failure::invalid("only a `with` block that has committed has a position")
        })
    }

    fn _batch(&self, py: Python<'_>, syncs: Option<bool>) -> Result<Self> {
        self.0.batch(py, syncs).map(Self)
    }

    fn _ingest(&self, py: Python<'_>) -> Result<Self> {
        self.0.check_writable(py)?;
        let ingestion = Arc::new(Mutex::new(Some(self.0.store().db()?.ingest())));
        Ok(Self(self.0.with_writes(Writes::Ingestion(ingestion), true)))
    }

    fn _transaction(&self, py: Python<'_>, syncs: Option<bool>) -> Result<Self> {
        wait(py, self.0.transaction(py, syncs)?).map(Self)
    }

    /// Serves as `__enter__` of batches and transactions.
    fn _enter(this: Bound<'_, Self>) -> Result<Bound<'_, Self>> {
        blocks::enter(this.py(), this.get().0.unit()?).map(|()| this)
    }

    /// Serves as their `__exit__`. Ctrl-C could end a Python method before it has left the block.
    fn _exit(
        &self,
        kind: &Bound<'_, PyAny>,
        _error: &Bound<'_, PyAny>,
        _traceback: &Bound<'_, PyAny>,
    ) -> Result<()> {
        let ending = blocks::leave(kind.py(), self.0.unit()?, kind.is_none())?;
        ending.map_or(Ok(()), |ending| ending.commit(kind.py()))
    }

    fn _now(&self) -> Result<f64> {
        self.0.unit()?.transaction(|tx| Ok(timestamp(tx.now())))
    }

    fn _replace(
        &self,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        keeps_ttl: bool,
    ) -> Result<()> {
        self.0.store().check_own()?;
        let keyspace = self.0.space.keyspace(key.py())?;
        let codec = self.0.codec();
        self.0.unit()?.replace(&keyspace, [&codec.key(key)?, &codec.value(value)?], keeps_ttl)
    }

    fn _set_savepoint(&self) -> Result<()> {
        self.0.unit()?.transaction(|tx| {
            tx.set_savepoint();
            Ok(())
        })
    }

    fn _end_savepoint(&self, keeps: bool) -> Result<()> {
        let unit = self.0.unit()?;
        unit.transaction(|tx| if keeps { tx.pop_savepoint() } else { tx.rollback_to_savepoint() })
    }

    /// Follows this keyspace, or else all of them as bytes.
    fn _changes(&self, py: Python<'_>, after: Unsigned<u64>, is_of_all: bool) -> Result<Feed> {
        let db = self.0.store().reader(py)?;
        let keyspace = self.0.space.keyspace(py)?;
        let after = Position(after.0);
        let open = move || if is_of_all { db.changes(after) } else { keyspace.changes(after) };
        Ok(Feed::new(self.0.store().call(py, open)?, &self.0.space))
    }

    /// Estimates the number of keys, or else their bytes.
    fn _estimate(
        &self,
        py: Python<'_>,
        start: Option<&Bound<'_, PyAny>>,
        end: Option<&Bound<'_, PyAny>>,
        counts: bool,
    ) -> Result<u64> {
        let range = into_owned(self.0.codec().range(start, end)?);
        let keyspace = self.0.space.reader(py)?;
        self.0.store().call(py, move || {
            if counts { keyspace.estimate_count(range) } else { keyspace.estimate_size(range) }
        })
    }

    fn _compact(
        &self,
        py: Python<'_>,
        start: Option<&Bound<'_, PyAny>>,
        end: Option<&Bound<'_, PyAny>>,
    ) -> Result<()> {
        let range = into_owned(self.0.codec().range(start, end)?);
        let keyspace = self.0.space.keyspace(py)?;
        compact(py, self.0.store(), move || keyspace.compact_range(range))
    }
}
