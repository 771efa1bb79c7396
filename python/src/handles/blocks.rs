//! Tracks the `with` blocks of transactions, and the functions that `transact` runs.
//!
//! Such a block *covers* the calls that use its store directly. It refuses their writes, and its
//! transaction validates their reads and their snapshots.
//!
//! A block is noted in a context variable, because threads, tasks and greenlets all keep their
//! contexts apart. The context of a caller then says what it is:
//!
//! | the caller has | it is | a plain read gets |
//! |---|---|---|
//! | the context in which the block was entered | the block's own code | what the transaction sees |
//! | a copy of that context | a task that the block has started, for any purpose | committed data, or an error for a written key |
//! | another context | not covered | the latest state |
//!
//! A generator has no context, and runs in that of its consumer. Its block is therefore also
//! noted by its frame, and its own code is that which has this frame on its stack.
//!
//! The garbage collector runs destructors in any context, so no earlier block covers those.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use pyo3::exceptions::{PyException, PyValueError};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use strandline::Error;
use strandline_disk::sync::lock;

use super::unit::{Ending, Unit};
use crate::errors::Result;
use crate::store::Shared;
use crate::waiting::wait_for_interrupted;

thread_local! {
    static IS_COLLECTING: Cell<bool> = const { Cell::new(false) };
}

/// The transactions whose blocks lie in a generator, by the addresses of their store and its frame.
static IN_GENERATORS: Mutex<BTreeMap<(usize, usize), Weak<Unit>>> = Mutex::new(BTreeMap::new());

struct Globals {
    /// The methods of a `ContextVar` of [`Entered`].
    get_entered: Py<PyAny>,
    set_entered: Py<PyAny>,
    reset_entered: Py<PyAny>,
    get_frame: Py<PyAny>,
    find_generators: Py<PyAny>,
}

/// The transactions whose blocks were entered in one context. Some of those may have ended.
#[pyclass(frozen)]
struct Entered(Vec<Weak<Unit>>);

/// The transaction that covers a caller.
pub(super) struct Cover {
    pub unit: Arc<Unit>,
    /// Whether the caller is the block's own code, and not a task that it has started.
    pub is_own: bool,
}

/// The generators that a block lies in.
#[derive(Default)]
struct Generators {
    /// From the innermost one outwards. All but the last are context managers.
    frames: Vec<Py<PyAny>>,
    /// Whether the last one yields to code that is not part of the block.
    has_consumer: bool,
    is_async: bool,
}

/// The function or the outermost `with` block of a transaction, while it is open.
pub(super) struct Block {
    /// A clone of [`Shared::open_blocks`].
    store: Arc<()>,
    is_of_collector: bool,
    /// The token with which the context variable was set.
    token: Mutex<Py<PyAny>>,
    generators: Generators,
}

fn place(store: &Arc<()>, frame: &Py<PyAny>) -> (usize, usize) {
    (Arc::as_ptr(store).addr(), frame.as_ptr().addr())
}

impl Block {
    /// Notes a block in the caller's context, and in its `generators`.
    fn open(py: Python<'_>, unit: &Arc<Unit>, generators: Generators) -> PyResult<Arc<Self>> {
        let earlier = entered(py)?;
        let earlier = earlier.iter().flat_map(|all| &all.get().0);
        let is_open = |all: &&Weak<Unit>| all.upgrade().is_some_and(|unit| unit.block().is_some());
        let units = earlier.filter(is_open).cloned().chain([Arc::downgrade(unit)]).collect();
        let token = globals(py)?.set_entered.call1(py, (Entered(units),))?.into();

        let store = Arc::clone(&unit.store.open_blocks);
        for frame in &generators.frames {
            lock(&IN_GENERATORS).insert(place(&store, frame), Arc::downgrade(unit));
        }
        Ok(Arc::new(Self { store, is_of_collector: IS_COLLECTING.get(), token, generators }))
    }

    fn is_interrupted(&self) -> bool {
        IS_COLLECTING.get() && !self.is_of_collector
    }

    /// Tells the context in which the block was entered from its copies. Python has no call for
    /// that, but accepts a token only in the context that has issued it, and only once.
    fn is_own_context(&self, entered: &Bound<'_, Entered>) -> PyResult<bool> {
        let py = entered.py();
        let token = lock(&self.token).clone_ref(py);
        match globals(py)?.reset_entered.call1(py, (&token,)) {
            Err(error) if error.is_instance_of::<PyValueError>(py) => return Ok(false),
            reset => reset?,
        };
        let renewed = globals(py)?.set_entered.call1(py, (entered,))?;
        *lock(&self.token) = renewed;
        Ok(true)
    }

    /// For a caller that has this block in its context, returns whether it is the block's own code,
    /// or `None` if it is not covered. Call this only if no generator of the block is on the stack.
    fn relation(&self, entered: &Bound<'_, Entered>) -> PyResult<Option<bool>> {
        if self.is_interrupted() {
            return Ok(None);
        }
        let is_own = self.is_own_context(entered)?;
        let Generators { frames, has_consumer, is_async } = &self.generators;
        let Some(generator) = frames.last().filter(|_| *has_consumer) else {
            return Ok(Some(is_own));
        };

        // The context is the consumer's. A task can be the generator's only if that may be waiting
        // for it, and the frame of a generator has a caller only while it runs.
        let py = entered.py();
        let may_wait = *is_async || !generator.getattr(py, intern!(py, "f_back"))?.is_none(py);
        Ok((!is_own && may_wait).then_some(false))
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        for frame in &self.generators.frames {
            lock(&IN_GENERATORS).remove(&place(&self.store, frame));
        }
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
            reset_entered: entered.getattr("reset")?.unbind(),
            get_frame: py.import("sys")?.getattr("_getframe")?.unbind(),
            find_generators: py.import("strandline._frames")?.getattr("generators")?.unbind(),
        })
    })
}

/// The garbage collector calls this before and after each collection.
#[pyfunction]
fn note_collection(phase: &str, _details: &Bound<'_, PyAny>) {
    IS_COLLECTING.set(phase == "start");
}

fn entered(py: Python<'_>) -> PyResult<Option<Bound<'_, Entered>>> {
    Ok(globals(py)?.get_entered.bind(py).call1((py.None(),))?.cast_into().ok())
}

/// Returns the transaction of `store` that covers the caller.
#[inline]
pub(super) fn covering(py: Python<'_>, store: &Arc<Shared>) -> Result<Option<Cover>> {
    if Arc::strong_count(&store.open_blocks) == 1 || store.is_inherited() {
        return Ok(None);
    }

    // A generator may be resumed within a later block, so its own block is looked at first.
    match on_stack(py, store)? {
        Some(unit) => Ok(Some(Cover { unit, is_own: true })),
        None => Ok(in_context(py, |unit| Arc::ptr_eq(&unit.store, store))?),
    }
}

/// Returns the transaction of `store` whose block lies in a generator on the caller's stack.
fn on_stack(py: Python<'_>, store: &Shared) -> PyResult<Option<Arc<Unit>>> {
    if lock(&IN_GENERATORS).is_empty() {
        return Ok(None);
    }

    // This fails if no Python code is on the stack.
    let mut frame = globals(py)?.get_frame.call0(py).unwrap_or_else(|_| py.None());
    while !frame.is_none(py) {
        let found = lock(&IN_GENERATORS).get(&place(&store.open_blocks, &frame)).cloned();
        if let Some(unit) = found.and_then(|unit| unit.upgrade()) {
            let applies = unit.block().is_some_and(|block| !block.is_interrupted());
            return Ok(applies.then_some(unit));
        }
        frame = frame.getattr(py, intern!(py, "f_back"))?;
    }
    Ok(None)
}

/// Returns the first transaction in the caller's context that `is_wanted` and covers it.
fn in_context(py: Python<'_>, is_wanted: impl Fn(&Unit) -> bool) -> PyResult<Option<Cover>> {
    let Some(entered) = entered(py)? else { return Ok(None) };
    for unit in entered.get().0.iter().filter_map(Weak::upgrade).filter(|unit| is_wanted(unit)) {
        if let Some(block) = unit.block()
            && let Some(is_own) = block.relation(&entered)?
        {
            return Ok(Some(Cover { unit, is_own }));
        }
    }
    Ok(None)
}

/// Fails if a transaction of `store` covers the caller.
#[inline]
pub(super) fn check_outside(py: Python<'_>, store: &Arc<Shared>) -> Result<()> {
    covering(py, store)?.map_or(Ok(()), |_| Err(Error::NestedTransaction.into()))
}

/// Fails in the function of a transaction of any store, which may hold a key lock.
pub(super) fn check_outside_functions(py: Python<'_>) -> Result<()> {
    let cover = in_context(py, |unit| unit.is_in_body() && !unit.store.is_inherited())?;
    if cover.is_some_and(|cover| cover.is_own) {
        Err(Error::NestedTransaction.into())
    } else {
        Ok(())
    }
}

/// Enters a `with` block.
pub(super) fn enter(py: Python<'_>, unit: &Arc<Unit>) -> Result<()> {
    if !unit.would_begin_covering() {
        unit.enter(None);
        return Ok(());
    }
    check_outside(py, &unit.store)?;

    // The function can fail while the interpreter tears its module down. Ctrl-C must get through.
    let generators = match globals(py)?.find_generators.call0(py) {
        Ok(found) => {
            let (frames, has_consumer, is_async) = found.extract(py)?;
            Generators { frames, has_consumer, is_async }
        }
        Err(error) if error.is_instance_of::<PyException>(py) => Generators::default(),
        Err(error) => return Err(error.into()),
    };
    unit.enter(Some(Block::open(py, unit, generators)?));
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
    py: Python<'_>,
    unit: &Arc<Unit>,
    body: impl FnOnce() -> Result<T>,
) -> (Ending, Result<T>) {
    /// Ends the cover also after a panic.
    struct Running<'a>(&'a Unit);

    impl Drop for Running<'_> {
        fn drop(&mut self) {
            drop(self.0.take_block());
        }
    }

    let block = Block::open(py, unit, Generators::default());
    let output = block.map_err(Into::into).and_then(|block| {
        unit.begin_body(block);
        let _running = Running(unit);
        body()
    });

    let ending = unit.end_body();
    let output = output.and_then(|output| ending.check_whole().map(|()| output));
    (ending, output)
}
