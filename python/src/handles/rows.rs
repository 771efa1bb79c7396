//! Iterators and cursors.
//!
//! An iterator polls the library's async one with the GIL. That returns a pair which is in memory
//! at once, and reads ahead in batches when it needs the disk. Only the pairs that Python has taken
//! count as read in a transaction.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};
use strandline::{AsyncIter, Error, Value};
use strandline_disk::platform::fork;
use strandline_disk::sync::lock;

use crate::errors::{Failure, Result};
use crate::store::Space;
use crate::waiting::{Call, poll_until};

/// The parts of each pair that an iterator yields.
#[derive(Clone, Copy)]
pub(super) enum Shape {
    Pairs,
    Values,
    Keys,
    Sizes,
}

impl<'a, 'py> FromPyObject<'a, 'py> for Shape {
    type Error = PyErr;

    fn extract(name: Borrowed<'a, 'py, PyAny>) -> PyResult<Self> {
        match name.extract()? {
            "pairs" => Ok(Shape::Pairs),
            "values" => Ok(Shape::Values),
            "keys" => Ok(Shape::Keys),
            "sizes" => Ok(Shape::Sizes),
            other => Err(Failure::invalid(format!("{other:?} is not a shape")).into()),
        }
    }
}

/// The parts of a pair that an iterator needs, before they are decoded.
enum Row<'py> {
    Pair(Bound<'py, PyBytes>, Bound<'py, PyBytes>),
    Value(Bound<'py, PyBytes>),
    Size(Bound<'py, PyBytes>, usize),
}

#[pyclass(frozen, module = "strandline._native")]
pub(crate) struct Rows {
    pairs: Mutex<AsyncIter>,
    shape: Shape,
    space: Arc<Space>,
}

impl Rows {
    pub(super) fn new(pairs: AsyncIter, shape: Shape, space: &Arc<Space>) -> Self {
        let pairs = match shape {
            Shape::Pairs | Shape::Values => pairs,
            Shape::Keys | Shape::Sizes => pairs.without_values(),
        };
        Self { pairs: pairs.into(), shape, space: Arc::clone(space) }
    }

    /// Creating `bytes` never starts the garbage collector, so no Python code runs under the lock.
    #[inline]
    fn poll_row<'py>(
        &self,
        py: Python<'py>,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Row<'py>>>> {
        let bytes = |bytes: &[u8]| PyBytes::new(py, bytes);
        let mut pairs = lock(&self.pairs);
        let row = ready!(match self.shape {
            Shape::Pairs | Shape::Values => pairs.poll_pair(context, |(key, value)| {
                match self.shape {
                    Shape::Values => Row::Value(bytes(value)),
                    _ => Row::Pair(bytes(key), bytes(value)),
                }
            }),
            Shape::Keys | Shape::Sizes => {
                pairs.poll_size(context, |key, len| Row::Size(bytes(key), len))
            }
        });
        Poll::Ready(Ok(row.transpose()?))
    }

    #[inline]
    fn decode<'py>(&self, py: Python<'py>, row: Row<'py>) -> Result<Bound<'py, PyAny>> {
        let codec = &self.space.codec;
        let pair = match (row, self.shape) {
            (Row::Value(value), _) => return codec.value_of(value),
            (Row::Size(key, _), Shape::Keys) => return codec.key_of(key),
            (Row::Size(key, len), _) => [codec.key_of(key)?, len.into_bound_py_any(py)?],
            (Row::Pair(key, value), _) => [codec.key_of(key)?, codec.value_of(value)?],
        };
        let [key, value] = pair;
        Ok((key, value).into_bound_py_any(py)?)
    }

    pub(super) fn has_next(&self, py: Python<'_>) -> Result<bool> {
        Ok(poll_until(py, |context| self.poll_row(py, context))??.is_some())
    }
}

#[pymethods]
impl Rows {
    fn __iter__(this: Bound<'_, Self>) -> Bound<'_, Self> {
        this
    }

    fn __next__<'py>(&self, py: Python<'py>) -> Result<Option<Bound<'py, PyAny>>> {
        let row = poll_until(py, |context| self.poll_row(py, context))??;
        row.map(|row| self.decode(py, row)).transpose()
    }
}

/// The rows of a scan for `asyncio`. As an iterator, it stops when it would have to wait.
#[pyclass(frozen, module = "strandline._native")]
pub(crate) struct AsyncRows(Arc<Rows>);

impl AsyncRows {
    pub(super) fn new(rows: Rows) -> Self {
        Self(Arc::new(rows))
    }
}

#[pymethods]
impl AsyncRows {
    /// Returns the next row, or `self` if it has to wait, or else raises `StopIteration`.
    fn __next__<'py>(this: &Bound<'py, Self>) -> Result<Option<Bound<'py, PyAny>>> {
        let rows = &this.get().0;
        match rows.poll_row(this.py(), &mut Context::from_waker(Waker::noop()))? {
            Poll::Ready(row) => row.map(|row| rows.decode(this.py(), row)).transpose(),
            Poll::Pending => Ok(Some(this.clone().into_any())),
        }
    }

    fn __iter__(this: Bound<'_, Self>) -> Bound<'_, Self> {
        this
    }

    /// Returns a call whose result is a tuple of the next row, or an empty one at the end.
    fn wait(&self) -> Call {
        let rows = Arc::clone(&self.0);
        Call::new(poll_fn(move |context| {
            Python::attach(|py| {
                let row = ready!(rows.poll_row(py, context))?;
                let row = row.map(|row| rows.decode(py, row)).transpose()?;
                Poll::Ready(Ok(PyTuple::new(py, row)?.unbind()))
            })
        }))
    }
}

type Pair<'py> = (Bound<'py, PyAny>, Bound<'py, PyAny>);

#[pyclass(frozen, module = "strandline._native")]
pub(crate) struct Cursor {
    /// Its moves can block, so its lock is taken only without the GIL. A child of `fork` is refused
    /// before that.
    cursor: Mutex<strandline::Cursor>,
    forks: u64,
    space: Arc<Space>,
}

impl Cursor {
    pub(super) fn new(cursor: strandline::Cursor, space: &Arc<Space>) -> Self {
        Self { cursor: cursor.into(), forks: fork::count(), space: Arc::clone(space) }
    }

    fn go<'py>(
        &self,
        py: Python<'py>,
        step: impl FnOnce(&mut strandline::Cursor) -> strandline::Result<Option<(Vec<u8>, Value)>>
        + Send,
    ) -> Result<Option<Pair<'py>>> {
        if self.forks != fork::count() {
            return Err(Error::Forked.into());
        }
        let Some((key, value)) = py.detach(|| step(&mut lock(&self.cursor)))? else {
            return Ok(None);
        };
        let codec = &self.space.codec;
        Ok(Some((codec.decode_key(py, &key)?, codec.decode_value(py, &value)?)))
    }
}

#[pymethods]
impl Cursor {
    fn seek<'py>(&self, key: &Bound<'py, PyAny>, is_reverse: bool) -> Result<Option<Pair<'py>>> {
        let bound = self.space.codec.bound(key)?;
        self.go(key.py(), |all| if is_reverse { all.seek_for_prev(bound) } else { all.seek(bound) })
    }

    /// Goes to the end from which a scan in that direction starts.
    fn rewind<'py>(&self, py: Python<'py>, is_reverse: bool) -> Result<Option<Pair<'py>>> {
        self.go(py, |all| if is_reverse { all.seek_to_last() } else { all.seek_to_first() })
    }

    fn step<'py>(&self, py: Python<'py>, is_reverse: bool) -> Result<Option<Pair<'py>>> {
        self.go(py, |all| if is_reverse { all.prev() } else { all.next() })
    }
}
