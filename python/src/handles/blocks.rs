//! Tracks the `with` blocks of transactions, and the functions that `transact` runs.
//!
//! Such a block *covers* what its code does to the store: a plain read goes through the
//! transaction, and a plain write is refused.
//!
//! A function cannot await, so it belongs to its thread. A `with` block is noted in a context
//! variable, because any library of tasks keeps its contexts apart. A task or a call of `to_thread`
//! that the block starts inherits that variable, and so is covered until the block ends.
//!
//! Two kinds of code run within a block without belonging to it, and are not covered:
//!
//! - The destructors that the garbage collector happens to call there.
//! - The consumer of a generator that has yielded within the block. `strandline/_generators.py`
//!   tells when that is so.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Weak};

use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use strandline::Error;

use super::unit::{Ending, Unit};
use crate::errors::Result;
use crate::store::Shared;
use crate::waiting::wait_for_interrupted;

thread_local! {
    static THREAD: OfThread = OfThread::default();
}

#[derive(Default)]
struct OfThread {
    /// The transaction whose function this thread is running.
    body: RefCell<Option<Arc<Unit>>>,
    /// Whether the garbage collector is running, and the `body` that it has interrupted.
    is_collecting: Cell<bool>,
    interrupted_body: Cell<Option<Arc<Unit>>>,
}

struct Globals {
    /// The methods `get` and `set` of a `ContextVar` of [`Entered`].
    get_entered: Py<PyAny>,
    set_entered: Py<PyAny>,
    watch_generator: Py<PyAny>,
}

/// The transactions whose blocks were entered in one context. Some of those may have ended.
#[pyclass(frozen)]
struct Entered(Vec<Weak<Unit>>);

/// The outermost `with` block of a transaction, while it is open.
pub(super) struct Block {
    /// A clone of [`Shared::open_blocks`].
    _counted: Arc<()>,
    is_of_collector: bool,
    /// If the block is in a generator, a function that returns whether that has yielded.
    has_yielded: Option<Py<PyAny>>,
}

impl Block {
    fn applies(&self, py: Python<'_>) -> PyResult<bool> {
        if is_collecting() && !self.is_of_collector {
            return Ok(false);
        }
        self.has_yielded.as_ref().map_or(Ok(true), |ask| Ok(!ask.call0(py)?.is_truthy(py)?))
    }
}

pub(crate) fn prepare(py: Python<'_>) -> PyResult<()> {
    Py::new(py, Entered(Vec::new()))?;
    let callbacks = py.import("gc")?.getattr("callbacks")?;
    callbacks.call_method1("append", (wrap_pyfunction!(note_collection, py)?,))?;
    globals(py).map(drop)
}

fn globals(py: Python<'_>) -> PyResult<&'static Globals> {
    static GLOBALS: PyOnceLock<Globals> = PyOnceLock::new();
    GLOBALS.get_or_try_init(py, || {
        let entered = py.import("contextvars")?.call_method1("ContextVar", ("strandline",))?;
        Ok(Globals {
            get_entered: entered.getattr("get")?.unbind(),
            set_entered: entered.getattr("set")?.unbind(),
            watch_generator: py.import("strandline._generators")?.getattr("watch")?.unbind(),
        })
    })
}

/// The garbage collector calls this before and after each collection.
#[pyfunction]
fn note_collection(phase: &str, _details: &Bound<'_, PyAny>) {
    let begins = phase == "start";
    let _ = THREAD.try_with(|thread| match (thread.is_collecting.replace(begins), begins) {
        (false, true) => thread.interrupted_body.set(thread.body.take()),
        (true, false) => drop(thread.body.replace(thread.interrupted_body.take())),
        _ => {}
    });
}

fn is_collecting() -> bool {
    THREAD.try_with(|thread| thread.is_collecting.get()).unwrap_or(false)
}

fn entered(py: Python<'_>) -> PyResult<Option<Bound<'_, Entered>>> {
    Ok(globals(py)?.get_entered.bind(py).call1((py.None(),))?.cast_into().ok())
}

/// Returns the transaction of `store` that covers the caller.
#[inline]
pub(super) fn covering(py: Python<'_>, store: &Arc<Shared>) -> Result<Option<Arc<Unit>>> {
    if store.is_inherited() {
        return Ok(None);
    }
    if Arc::strong_count(&store.open_blocks) > 1
        && let Some(unit) = covering_block(py, store)?
    {
        return Ok(Some(unit));
    }
    Ok(running_body().filter(|unit| Arc::ptr_eq(&unit.store, store)))
}

fn covering_block(py: Python<'_>, store: &Arc<Shared>) -> PyResult<Option<Arc<Unit>>> {
    let Some(entered) = entered(py)? else { return Ok(None) };
    for unit in entered.get().0.iter().filter_map(Weak::upgrade) {
        if Arc::ptr_eq(&unit.store, store)
            && let Some(block) = unit.block()
            && block.applies(py)?
        {
            return Ok(Some(unit));
        }
    }
    Ok(None)
}

#[inline]
pub(super) fn running_body() -> Option<Arc<Unit>> {
    THREAD.try_with(|thread| thread.body.borrow().clone()).ok().flatten()
}

/// Fails if a transaction of `store` covers the caller.
#[inline]
pub(super) fn check_outside(py: Python<'_>, store: &Arc<Shared>) -> Result<()> {
    covering(py, store)?.map_or(Ok(()), |_| Err(Error::NestedTransaction.into()))
}

/// Enters a `with` block.
pub(super) fn enter(py: Python<'_>, unit: &Arc<Unit>) -> Result<()> {
    if !unit.would_begin_covering() {
        unit.enter(None);
        return Ok(());
    }
    check_outside(py, &unit.store)?;

    // The function can fail while the interpreter tears its module down. Ctrl-C must get through.
    let has_yielded = match globals(py)?.watch_generator.call0(py) {
        Err(error) if !error.is_instance_of::<PyException>(py) => return Err(error.into()),
        found => found.ok().filter(|found| !found.is_none(py)),
    };

    // A generator may be resumed within a later block, so its own block is looked at first.
    let earlier = entered(py)?;
    let earlier = earlier.iter().flat_map(|all| &all.get().0);
    let is_open = |other: &&Weak<Unit>| other.upgrade().is_some_and(|unit| unit.block().is_some());
    let mut units: Vec<_> = earlier.filter(is_open).cloned().collect();
    units.insert(if has_yielded.is_some() { 0 } else { units.len() }, Arc::downgrade(unit));
    globals(py)?.set_entered.call1(py, (Entered(units),))?;

    let _counted = Arc::clone(&unit.store.open_blocks);
    unit.enter(Some(Arc::new(Block { _counted, is_of_collector: is_collecting(), has_yielded })));
    Ok(())
}

/// Leaves a `with` block. Returns the writes if they are to be committed now.
pub(super) fn leave(
    py: Python<'_>,
    unit: &Arc<Unit>,
    has_succeeded: bool,
) -> Result<Option<Ending>> {
    let Some(ending) = unit.leave(has_succeeded)? else { return Ok(None) };
    if !has_succeeded {
        return ending.discard(py).map(|()| None);
    }
    let allowed = ending.check_whole().and_then(|()| check_outside(py, &unit.store));
    match allowed.and_then(|()| wait_for_interrupted(py, unit.store.origin.dir())) {
        Ok(()) => Ok(Some(ending)),
        Err(error) => ending.discard(py).and(Err(error)),
    }
}

/// Runs the function of a transaction as its outermost block. Returns its writes and its result.
pub(super) fn run_body<T>(
    unit: &Arc<Unit>,
    body: impl FnOnce() -> Result<T>,
) -> (Ending, Result<T>) {
    /// Ends the cover also after a panic.
    struct Running;

    impl Drop for Running {
        fn drop(&mut self) {
            let _ = THREAD.try_with(|thread| thread.body.take());
        }
    }

    unit.begin_body();
    let running = Running;
    let _ = THREAD.try_with(|thread| thread.body.replace(Some(Arc::clone(unit))));
    let output = body();
    drop(running);

    let ending = unit.end_body();
    let output = output.and_then(|output| ending.check_whole().map(|()| output));
    (ending, output)
}
