//! The classes whose methods block. The public mappings inherit these methods as they are, so the
//! comments here are their docstrings.

use std::borrow::Cow;
use std::sync::Arc;
use std::task::Poll;

use pyo3::exceptions::PyKeyError;
use pyo3::prelude::*;
use strandline::{Readable, Value};

use super::access::{Access, Source};
use super::handle::Handle;
use super::retries::transact;
use super::rows::{Cursor, Rows, Shape};
use super::unit::{Edit, commits_by_future};
use crate::arguments::{Seconds, timestamp};
use crate::codec::Range;
use crate::errors::Result;
use crate::waiting::{block_on, wait};

type Object<'a, 'py> = &'a Bound<'py, PyAny>;

#[inline]
fn get(py: Python<'_>, access: &Access, key: &[u8], needs_value: bool) -> Result<Option<Value>> {
    if let Poll::Ready(value) = access.get_in_memory(py, key, needs_value)? {
        return Ok(value);
    }

    // The future would leave a read of the disk to another thread, which is slower.
    let mut target = access.target(py)?;
    if access.store().origin.is_replica {
        target = wait(py, target.pinned(access.store()))?;
        if let Poll::Ready(value) = target.view().get_in_memory(key, needs_value)? {
            return Ok(value);
        }
    }
    py.detach(|| target.get_from_disk(key, needs_value))
}

fn scan(
    py: Python<'_>,
    access: &Access,
    range: Range<'_>,
    is_reverse: bool,
    shape: Shape,
) -> Result<Rows> {
    let target = access.target(py)?;
    let pairs = wait(py, async { Ok(target.scan(range, is_reverse).await) })?;
    Ok(Rows::new(pairs, shape, &access.space))
}

fn scan_all(this: &Bound<'_, Reader>, is_reverse: bool, shape: Shape) -> Result<Rows> {
    let access = Reader::access(this);
    scan(this.py(), access, access.codec().range(None, None)?, is_reverse, shape)
}

#[inline]
fn write(py: Python<'_>, access: &Access, edit: Edit<'_>) -> Result<()> {
    let store = access.store();
    if let Source::Unit(unit) = &access.source {
        store.check_own()?;
        return unit.add(py, &*access.space.keyspace(py)?, edit);
    }

    let size = edit.size();
    let batch = access.batch_of(py, edit)?;
    if commits_by_future(py, store, store.origin.syncs, size) {
        block_on(py, batch.commit_async())??;
    } else {
        py.detach(|| batch.commit())?;
    }
    Ok(())
}

fn missing(key: Object<'_, '_>) -> PyErr {
    // A tuple on its own would be taken for the list of arguments.
    PyKeyError::new_err((key.clone().unbind(),))
}

/// The reads of a keyspace, a snapshot or a transaction.
#[pyclass(frozen, subclass, mapping, extends = Handle, module = "strandline._native")]
pub(crate) struct Reader;

impl Reader {
    #[inline]
    fn access<'a>(this: &'a Bound<'_, Self>) -> &'a Access {
        &this.as_super().get().0
    }
}

#[pymethods]
impl Reader {
    #[new]
    fn new(handle: &Handle) -> PyClassInitializer<Self> {
        handle.copied().add_subclass(Self)
    }

    fn __getitem__<'py>(
        this: &Bound<'py, Self>,
        key: Object<'_, 'py>,
    ) -> Result<Bound<'py, PyAny>> {
        let access = Self::access(this);
        let value = get(this.py(), access, &access.codec().key(key)?, true)?;
        access.codec().decode_value(this.py(), &value.ok_or_else(|| missing(key))?)
    }

    /// Returns the value of `key`, or `default` if the key does not exist.
    #[pyo3(signature = (key, default = None))]
    fn get(
        this: &Bound<'_, Self>,
        key: Object<'_, '_>,
        default: Option<Py<PyAny>>,
    ) -> Result<Py<PyAny>> {
        let access = Self::access(this);
        let value = get(this.py(), access, &access.codec().key(key)?, true)?;
        access.codec().value_or(this.py(), value, default)
    }

    fn __contains__(this: &Bound<'_, Self>, key: Object<'_, '_>) -> Result<bool> {
        let access = Self::access(this);
        Ok(get(this.py(), access, &access.codec().key(key)?, false)?.is_some())
    }

    /// Returns the value of each of `keys` as of one moment, with `default` for a missing one.
    /// Values that are not in memory are read from the disk at the same time.
    #[pyo3(signature = (keys, default = None))]
    fn multi_get(
        this: &Bound<'_, Self>,
        keys: Object<'_, '_>,
        default: Option<Py<PyAny>>,
    ) -> Result<Vec<Py<PyAny>>> {
        let access = Self::access(this);
        let keys = access.codec().keys(keys)?;
        let values = wait(this.py(), access.target(this.py())?.multi_get(keys))?;
        access.codec().values_or(this.py(), values, default)
    }

    /// Returns when `key` expires, in seconds since the Unix epoch, or `None` if it does not exist
    /// or has no time to live.
    fn expires_at(this: &Bound<'_, Self>, key: Object<'_, '_>) -> Result<Option<f64>> {
        let access = Self::access(this);
        let key = access.codec().key(key)?;
        let target = wait(this.py(), access.target(this.py())?.pinned(access.store()))?;
        Ok(this.py().detach(|| target.view().expires_at(key))?.map(timestamp))
    }

    /// Counts the keys from `start` up to but excluding `end`, which reads all of them.
    #[pyo3(signature = (start = None, end = None))]
    fn count(
        this: &Bound<'_, Self>,
        start: Option<Object<'_, '_>>,
        end: Option<Object<'_, '_>>,
    ) -> Result<usize> {
        let access = Self::access(this);
        wait(this.py(), access.target(this.py())?.count(access.codec().range(start, end)?))
    }

    fn __len__(this: &Bound<'_, Self>) -> Result<usize> {
        Self::count(this, None, None)
    }

    fn __bool__(this: &Bound<'_, Self>) -> Result<bool> {
        scan_all(this, false, Shape::Keys)?.has_next(this.py())
    }

    fn __iter__(this: &Bound<'_, Self>) -> Result<Rows> {
        scan_all(this, false, Shape::Keys)
    }

    fn __reversed__(this: &Bound<'_, Self>) -> Result<Rows> {
        scan_all(this, true, Shape::Keys)
    }

    fn _values(this: &Bound<'_, Self>, is_reverse: bool) -> Result<Rows> {
        scan_all(this, is_reverse, Shape::Values)
    }

    /// Iterates over the pairs from `start` up to but excluding `end`, as of this moment.
    #[pyo3(signature = (start = None, end = None, *, reverse = false))]
    fn range(
        this: &Bound<'_, Self>,
        start: Option<Object<'_, '_>>,
        end: Option<Object<'_, '_>>,
        reverse: bool,
    ) -> Result<Rows> {
        let access = Self::access(this);
        scan(this.py(), access, access.codec().range(start, end)?, reverse, Shape::Pairs)
    }

    /// Like `range`, but yields the length of each stored value. Large values are not read.
    #[pyo3(signature = (start = None, end = None, *, reverse = false))]
    fn sizes(
        this: &Bound<'_, Self>,
        start: Option<Object<'_, '_>>,
        end: Option<Object<'_, '_>>,
        reverse: bool,
    ) -> Result<Rows> {
        let access = Self::access(this);
        scan(this.py(), access, access.codec().range(start, end)?, reverse, Shape::Sizes)
    }

    /// Iterates over the pairs whose keys start with `prefix`. For keys that are tuples, that is a
    /// tuple of their first fields.
    #[pyo3(signature = (prefix, *, reverse = false))]
    fn prefix(this: &Bound<'_, Self>, prefix: Object<'_, '_>, reverse: bool) -> Result<Rows> {
        let access = Self::access(this);
        scan(this.py(), access, access.codec().prefix(prefix)?, reverse, Shape::Pairs)
    }

    fn _cursor(
        this: &Bound<'_, Self>,
        start: Option<Object<'_, '_>>,
        end: Option<Object<'_, '_>>,
    ) -> Result<Cursor> {
        let access = Self::access(this);
        let range = access.codec().range(start, end)?;
        let target = wait(this.py(), access.target(this.py())?.pinned(access.store()))?;
        Ok(Cursor::new(target.view().cursor(range), &access.space))
    }
}

/// The reads and writes of a keyspace or a transaction.
#[pyclass(frozen, subclass, mapping, extends = Reader, module = "strandline._native")]
pub(crate) struct Writer;

/// The writes of a batch.
#[pyclass(frozen, subclass, mapping, extends = Handle, module = "strandline._native")]
pub(crate) struct Batch;

impl Writer {
    #[inline]
    fn access<'a>(this: &'a Bound<'_, Self>) -> &'a Access {
        Reader::access(this.as_super())
    }
}

impl Batch {
    #[inline]
    fn access<'a>(this: &'a Bound<'_, Self>) -> &'a Access {
        &this.as_super().get().0
    }
}

/// Defines the methods of a class that writes. A native class can have only one base.
macro_rules! with_writes {
    (impl $class:ident { $($own:tt)* }) => {
        #[pymethods]
        impl $class {
            $($own)*

            fn __setitem__(
                this: &Bound<'_, Self>,
                key: Object<'_, '_>,
                value: Object<'_, '_>,
            ) -> Result<()> {
                Self::put(this, key, value, None)
            }

            /// Sets `key` to `value`. In an expiring keyspace, the key disappears after `ttl`
            /// seconds.
            #[pyo3(signature = (key, value, *, ttl = None))]
            fn put(
                this: &Bound<'_, Self>,
                key: Object<'_, '_>,
                value: Object<'_, '_>,
                ttl: Option<Seconds>,
            ) -> Result<()> {
                let access = Self::access(this);
                write(this.py(), access, Edit::put(access.codec(), key, value, ttl)?)
            }

            /// Deletes `key` without reading whether it exists.
            fn discard(this: &Bound<'_, Self>, key: Object<'_, '_>) -> Result<()> {
                let access = Self::access(this);
                write(this.py(), access, Edit::Delete(access.codec().key(key)?))
            }

            /// Deletes the keys from `start` up to but excluding `end`, without reading them.
            #[pyo3(signature = (start = None, end = None))]
            fn delete_range(
                this: &Bound<'_, Self>,
                start: Option<Object<'_, '_>>,
                end: Option<Object<'_, '_>>,
            ) -> Result<()> {
                let access = Self::access(this);
                write(this.py(), access, Edit::DeleteRange(access.codec().range(start, end)?))
            }

            /// Deletes the keys that start with `prefix`, without reading them.
            fn delete_prefix(this: &Bound<'_, Self>, prefix: Object<'_, '_>) -> Result<()> {
                let access = Self::access(this);
                write(this.py(), access, Edit::DeleteRange(access.codec().prefix(prefix)?))
            }
        }
    };
}

with_writes! {
    impl Batch {
        #[new]
        fn new(handle: &Handle) -> PyClassInitializer<Self> {
            handle.copied().add_subclass(Self)
        }

        fn __delitem__(this: &Bound<'_, Self>, key: Object<'_, '_>) -> Result<()> {
            Self::discard(this, key)
        }
    }
}

with_writes! {
    impl Writer {
        #[new]
        fn new(handle: &Handle) -> PyClassInitializer<Self> {
            Reader::new(handle).add_subclass(Self)
        }

        fn __delitem__(this: &Bound<'_, Self>, key: Object<'_, '_>) -> Result<()> {
            let access = Self::access(this);
            let has_existed = remove(this.py(), access, &access.codec().key(key)?)?;
            if has_existed { Ok(()) } else { Err(missing(key).into()) }
        }

        /// Deletes all keys, without reading them.
        fn clear(this: &Bound<'_, Self>) -> Result<()> {
            Self::delete_range(this, None, None)
        }

        /// Passes each attempt to `body` as an instance of `class`. `check` gets `body` and its
        /// result, unless that is `None`.
        fn _transact(
            this: &Bound<'_, Self>,
            body: Py<PyAny>,
            class: Py<PyAny>,
            check: Py<PyAny>,
        ) -> Result<Py<PyAny>> {
            transact(this.py(), Self::access(this), |py, tx| {
                let result = body.call1(py, (class.call1(py, (Handle(tx),))?,))?;
                if !result.is_none(py) {
                    check.call1(py, (&body, &result))?;
                }
                Ok(result)
            })
        }

        fn _compare_and_swap(
            this: &Bound<'_, Self>,
            key: Object<'_, '_>,
            expected: Option<Object<'_, '_>>,
            new: Option<Object<'_, '_>>,
        ) -> Result<bool> {
            compare_and_swap(Self::access(this), key, expected, new)
        }
    }
}

/// Deletes `key`, and returns whether it existed.
fn remove(py: Python<'_>, access: &Access, key: &[u8]) -> Result<bool> {
    if matches!(access.source, Source::Latest) {
        return transact(py, access, |py, tx| remove(py, &tx, key));
    }
    let exists = get(py, access, key, false)?.is_some();
    if exists {
        write(py, access, Edit::Delete(key.into()))?;
    }
    Ok(exists)
}

/// Equal objects can have different encodings, so Python compares them. The library then checks
/// that the stored bytes are still the same.
fn compare_and_swap(
    access: &Access,
    key: Object<'_, '_>,
    expected: Option<Object<'_, '_>>,
    new: Option<Object<'_, '_>>,
) -> Result<bool> {
    let py = key.py();
    access.check_writable(py)?;
    let codec = access.codec();
    let key = codec.key(key)?;
    let new = new.map(|new| codec.value(new)).transpose()?;
    let swap = Arc::new((access.space.keyspace(py)?, key.to_vec(), new.map(Cow::into_owned)));

    loop {
        let old = get(py, access, &key, true)?;
        let is_expected = match (&old, expected) {
            (Some(old), Some(expected)) => codec.decode_value(py, old)?.eq(expected)?,
            (old, expected) => old.is_none() && expected.is_none(),
        };
        if !is_expected {
            return Ok(false);
        }

        let shared = Arc::clone(&swap);
        let write = move || {
            let (keyspace, key, new) = &*shared;
            keyspace.compare_and_swap(key, old.as_deref(), new.as_deref())
        };
        if access.store().write(py, write)? {
            return Ok(true);
        }
    }
}
