//! Tracks the `with` blocks of transactions, and the functions that `transact` runs.
//!
//! Such a block *covers* what its own thread and `asyncio` task do to the store: a plain read goes
//! through the transaction, and a plain write is refused.
//!
//! A function cannot await, so it belongs to its thread. A `with` block is noted in a context
//! variable, because any library of tasks keeps its contexts apart. A new task or thread can
//! inherit a copy of it, and a block can end in another context, so each block is asked whether it
//! applies.

use std::cell::RefCell;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::thread::{self, ThreadId};

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use strandline::Error;

use super::unit::{Ending, Unit};
use crate::errors::Result;
use crate::store::Shared;

thread_local! {
    /// The transaction whose function this thread is running.
    static BODY: RefCell<Option<Arc<Unit>>> = const { RefCell::new(None) };
}

struct Globals {
    /// A `ContextVar` of [`Entered`].
    entered: Py<PyAny>,
    /// `sys.modules`.
    modules: Py<PyAny>,
}

/// The blocks that were entered in one context.
#[pyclass(frozen)]
struct Entered(Vec<Block>);

#[derive(Clone)]
struct Block {
    unit: Weak<Unit>,
    thread: ThreadId,
    /// The address of the task, which lives at least as long as its block.
    task: Option<usize>,
}

pub(crate) fn prepare(py: Python<'_>) -> PyResult<()> {
    Py::new(py, Entered(Vec::new()))?;
    globals(py).map(drop)
}

fn globals(py: Python<'_>) -> PyResult<&'static Globals> {
    static GLOBALS: PyOnceLock<Globals> = PyOnceLock::new();
    GLOBALS.get_or_try_init(py, || {
        let entered = py.import("contextvars")?.call_method1("ContextVar", ("strandline",))?;
        Ok(Globals {
            entered: entered.unbind(),
            modules: py.import("sys")?.getattr("modules")?.unbind(),
        })
    })
}

fn current_task(py: Python<'_>) -> Option<usize> {
    let asyncio = globals(py).ok()?.modules.bind(py).get_item(intern!(py, "asyncio")).ok()?;
    let task = asyncio.call_method0(intern!(py, "current_task")).ok()?;
    (!task.is_none()).then(|| task.as_ptr().addr())
}

/// Returns the blocks in this context that have not ended.
fn entered(py: Python<'_>) -> PyResult<Vec<(Block, Arc<Unit>)>> {
    let found = globals(py)?.entered.bind(py).call_method1(intern!(py, "get"), (py.None(),))?;
    let blocks = found.cast::<Entered>().map(|all| &all.get().0[..]).unwrap_or_default();
    let units = blocks.iter().filter_map(|block| Some((block.clone(), block.unit.upgrade()?)));
    Ok(units.filter(|(_, unit)| unit.is_entered()).collect())
}

/// Returns the transaction of `store` that covers the caller.
#[inline]
pub(super) fn covering(py: Python<'_>, store: &Arc<Shared>) -> Result<Option<Arc<Unit>>> {
    if store.open_blocks.load(Ordering::Relaxed) == 0 || store.is_inherited() {
        return Ok(None);
    }
    find_covering(py, store)
}

fn find_covering(py: Python<'_>, store: &Arc<Shared>) -> Result<Option<Arc<Unit>>> {
    if let Some(unit) = running_body().filter(|unit| Arc::ptr_eq(&unit.store, store)) {
        return Ok(Some(unit));
    }

    // A block that was entered outside of any task also covers an event loop that it runs.
    let applies = |(block, unit): &(Block, Arc<Unit>)| {
        Arc::ptr_eq(&unit.store, store)
            && block.thread == thread::current().id()
            && (block.task.is_none() || block.task == current_task(py))
    };
    Ok(entered(py)?.into_iter().find(applies).map(|(_, unit)| unit))
}

pub(super) fn running_body() -> Option<Arc<Unit>> {
    BODY.try_with(|body| body.borrow().clone()).ok().flatten()
}

/// Fails if a transaction of `store` covers the caller.
#[inline]
pub(super) fn check_outside(py: Python<'_>, store: &Arc<Shared>) -> Result<()> {
    covering(py, store)?.map_or(Ok(()), |_| Err(Error::NestedTransaction.into()))
}

/// Enters a `with` block.
pub(super) fn enter(py: Python<'_>, unit: &Arc<Unit>) -> Result<()> {
    if unit.would_begin_covering() {
        check_outside(py, &unit.store)?;
        let mut blocks: Vec<_> = entered(py)?.into_iter().map(|(block, _)| block).collect();
        let thread = thread::current().id();
        blocks.push(Block { unit: Arc::downgrade(unit), thread, task: current_task(py) });
        globals(py)?.entered.bind(py).call_method1(intern!(py, "set"), (Entered(blocks),))?;
    }
    unit.enter();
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
    match ending.check_whole().and_then(|()| check_outside(py, &unit.store)) {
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
            let _ = BODY.try_with(RefCell::take);
        }
    }

    unit.begin_body();
    let running = Running;
    let _ = BODY.try_with(|slot| slot.replace(Some(Arc::clone(unit))));
    let output = body();
    drop(running);

    let ending = unit.end_body();
    let output = output.and_then(|output| ending.check_whole().map(|()| output));
    (ending, output)
}
