//! The base class of the handles for `asyncio`. Its methods return calls that `strandline/_loop.py`
//! awaits.

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;

use super::access::Access;
use super::blocks;
use super::handle::Handle;
use super::retries::Retries;
use super::rows::{AsyncRows, Rows, Shape};
use super::unit::Edit;
use crate::arguments::Seconds;
use crate::codec::{Range, into_owned};
use crate::errors::Result;
use crate::waiting::Call;

type Object<'a, 'py> = &'a Bound<'py, PyAny>;

#[pyclass(frozen, subclass, extends = Handle, module = "strandline._native")]
pub(crate) struct Calls;

fn access<'a>(this: &'a Bound<'_, Calls>) -> &'a Access {
    &this.as_super().get().0
}

fn scan(this: &Bound<'_, Calls>, range: Range<'_>, is_reverse: bool, shape: Shape) -> Result<Call> {
    let pairs = access(this).target(this.py())?.scan(into_owned(range), is_reverse);
    let space = access(this).space.clone();
    Ok(Call::new(async move { Ok(AsyncRows::new(Rows::new(pairs.await, shape, &space))) }))
}

fn write(this: &Bound<'_, Calls>, edit: Edit<'_>) -> Result<Call> {
    let batch = access(this).batch_of(this.py(), edit)?;
    Ok(Call::then(async { Ok(batch.commit_async().await?) }, |py, _| Ok(py.None())))
}

#[pymethods]
impl Calls {
    #[new]
    fn new(handle: &Handle) -> PyClassInitializer<Self> {
        handle.copied().add_subclass(Self)
    }

    fn _get(
        this: &Bound<'_, Self>,
        key: Object<'_, '_>,
        default: Option<Py<PyAny>>,
    ) -> Result<Call> {
        let space = access(this).space.clone();
        let key = space.codec.key(key)?.into_owned();
        let target = access(this).target(this.py())?;
        let value = async move { target.get(&key, true).await };
        Ok(Call::then(value, move |py, value| space.codec.value_or(py, value, default)))
    }

    fn _contains(this: &Bound<'_, Self>, key: Object<'_, '_>) -> Result<Call> {
        let key = access(this).codec().key(key)?.into_owned();
        let target = access(this).target(this.py())?;
        Ok(Call::new(async move { Ok(target.get(&key, false).await?.is_some()) }))
    }

    fn _multi_get(
        this: &Bound<'_, Self>,
        keys: Object<'_, '_>,
        default: Option<Py<PyAny>>,
    ) -> Result<Call> {
        let space = access(this).space.clone();
        let keys = space.codec.keys(keys)?;
        Ok(Call::then(access(this).target(this.py())?.multi_get(keys), move |py, values| {
            Ok(space.codec.values_or(py, values, default)?.into_py_any(py)?)
        }))
    }

    fn _count(
        this: &Bound<'_, Self>,
        start: Option<Object<'_, '_>>,
        end: Option<Object<'_, '_>>,
    ) -> Result<Call> {
        let range = into_owned(access(this).codec().range(start, end)?);
        Ok(Call::new(access(this).target(this.py())?.count(range)))
    }

    fn _range(
        this: &Bound<'_, Self>,
        start: Option<Object<'_, '_>>,
        end: Option<Object<'_, '_>>,
        is_reverse: bool,
        shape: Shape,
    ) -> Result<Call> {
        scan(this, access(this).codec().range(start, end)?, is_reverse, shape)
    }

    fn _prefix(this: &Bound<'_, Self>, prefix: Object<'_, '_>, is_reverse: bool) -> Result<Call> {
        scan(this, access(this).codec().prefix(prefix)?, is_reverse, Shape::Pairs)
    }

    fn _put(
        this: &Bound<'_, Self>,
        key: Object<'_, '_>,
        value: Object<'_, '_>,
        ttl: Option<Seconds>,
    ) -> Result<Call> {
        write(this, Edit::put(access(this).codec(), key, value, ttl)?)
    }

    fn _discard(this: &Bound<'_, Self>, key: Object<'_, '_>) -> Result<Call> {
        write(this, Edit::Delete(access(this).codec().key(key)?))
    }

    fn _delete_range(
        this: &Bound<'_, Self>,
        start: Option<Object<'_, '_>>,
        end: Option<Object<'_, '_>>,
    ) -> Result<Call> {
        write(this, Edit::DeleteRange(access(this).codec().range(start, end)?))
    }

    fn _delete_prefix(this: &Bound<'_, Self>, prefix: Object<'_, '_>) -> Result<Call> {
        write(this, Edit::DeleteRange(access(this).codec().prefix(prefix)?))
    }

    fn _begin_snapshot(this: &Bound<'_, Self>) -> Result<Call> {
        let snapshot = access(this).snapshot(this.py())?;
        Ok(Call::new(async { snapshot.await.map(Handle) }))
    }

    fn _begin_transaction(this: &Bound<'_, Self>, syncs: Option<bool>) -> Result<Call> {
        let tx = access(this).transaction(this.py(), syncs)?;
        Ok(Call::new(async { tx.await.map(Handle) }))
    }

    fn _begin_retries(this: &Bound<'_, Self>) -> Result<Call> {
        Ok(Call::new(Retries::start(access(this))?))
    }

    /// Leaves a block of a batch or transaction. Returns its commit, if that is due.
    fn _leave(this: &Bound<'_, Self>, has_succeeded: bool) -> Result<Option<Call>> {
        let ending = blocks::leave(this.py(), access(this).unit()?, has_succeeded)?;
        Ok(ending.map(|ending| Call::then(ending.commit_async(), |py, ()| Ok(py.None()))))
    }
}
