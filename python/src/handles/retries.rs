//! Runs the function of a transaction until it commits.
//!
//! `Db::transact` keeps a transaction from starving, but it blocks, and calls the function on its
//! own thread. Most transactions have no conflict, so the first attempt is made without it, with
//! the GIL. After a conflict there are two ways to use it:
//!
//! - A thread that [may block](crate::store::Shared::may_block) calls it without the GIL, and takes
//!   that back for each attempt. If the store syncs, it starts in this way, because the commit has
//!   to wait anyway.
//! - An `asyncio` task or a greenlet must not block, and a thread whose commit may take long must
//!   notice Ctrl-C. Another thread calls it for them, and lends them the transaction of each
//!   attempt.

use std::sync::{Arc, Mutex, Weak};

use async_channel::{Receiver, Sender};
use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use strandline::{Db, Error, Position, Transaction, bindings};
use strandline_disk::sync::lock;

use super::access::Access;
use super::blocks;
use super::handle::Handle;
use super::unit::{Loan, Unit, Writes};
use crate::errors::{Failure, Result};
use crate::waiting::{Call, End, has_greenlets, wait};

/// How often an unsynced transaction runs with the GIL. The usual cause of its conflict is that
/// Python has switched threads in its function, and the next switch is then milliseconds away.
const UNSYNCED_ATTEMPTS: usize = 2;

/// Calls `body` with a transaction and commits it. After a conflict, it calls `body` again.
pub(super) fn transact<T: Send>(
    py: Python<'_>,
    access: &Access,
    body: impl Fn(Python<'_>, Access) -> Result<T> + Sync,
) -> Result<T> {
    // Within a transaction of any store, this one could wait for a key lock of its own thread.
    blocks::check_outside_functions(py)?;
    let store = access.store();
    let origin = &store.origin;

    // The library and PyO3 keep the state of a call in its thread, which greenlets would mix up.
    let keeps_thread = || origin.is_simulated || !has_greenlets(py);
    let may_block = || !origin.is_replica && keeps_thread() && store.may_block(py);
    let is_unsynced = !origin.is_replica && !origin.syncs && !origin.is_simulated;
    if !is_unsynced && may_block() {
        return in_place(py, access, body);
    }

    for count in 0..if is_unsynced { UNSYNCED_ATTEMPTS } else { 1 } {
        // Unsynced commits are not timed, but a retry has to know whether it is in a quick loop.
        if count > 0 {
            store.pace.note_write(py);
        }
        let tx = wait(py, access.transaction(py, None)?)?;
        let (ending, output) = blocks::run_body(py, tx.unit()?, || body(py, tx.clone()));
        let output = output?;
        match ending.commit(py) {
            Err(Failure::Store(Error::Conflict)) => {}
            committed => return committed.map(|()| output),
        }
    }
    if may_block() { in_place(py, access, body) } else { borrowing(py, access, body) }
}

/// Returns whether the program wants to stop. The library would discard that error after a
/// conflict, and call the function again.
fn is_exit<T>(py: Python<'_>, output: &Result<T>) -> bool {
    matches!(output, Err(Failure::Python(error)) if !error.is_instance_of::<PyException>(py))
}

/// Takes the transaction out of the closure of `Db::transact`, because a Python object cannot
/// borrow it. The one that takes its place refuses all calls, since it is nested.
fn take(db: &Db, tx: &mut Transaction) -> Transaction {
    let taken = std::mem::replace(tx, db.transaction());
    bindings::end_closure_rules();
    taken
}

#[allow(unsafe_code)]
fn in_place<T: Send>(
    py: Python<'_>,
    access: &Access,
    body: impl Fn(Python<'_>, Access) -> Result<T> + Sync,
) -> Result<T> {
    access.check_writable(py)?;
    let db = access.store().db()?;

    // PyO3 refuses the GIL to all threads once the interpreter exits, but destructors still run.
    // SAFETY: this function can be called at any time.
    let is_exiting = unsafe { pyo3::ffi::Py_IsInitialized() } == 0;

    let mut exit = None;
    let mut last = Weak::new();
    let attempt = |tx: &mut Transaction| {
        if exit.is_some() {
            return Err(Error::Closed.into());
        }
        let with_gil = |py: Python<'_>| {
            let own = access.with_writes(Writes::Transaction(Box::new(take(&db, tx))), true);
            last = Arc::downgrade(own.unit()?);
            let (ending, output) = blocks::run_body(py, own.unit()?, || body(py, own.clone()));
            if ending.size > 0 {
                access.store().pace.note_write(py);
            }
            let Writes::Transaction(returned) = ending.writes else { unreachable!("it was lent") };
            *tx = *returned;

            if is_exit(py, &output) {
                exit = output.err();
                return Err(Error::Closed.into());
            }
            output
        };

        if is_exiting {
            // SAFETY: this is the thread that ends the interpreter, and it has only released the
            // GIL for this call.
            return unsafe { Python::attach_unchecked(with_gil) };
        }
        Python::try_attach(with_gil).unwrap_or_else(|| Err(Error::Closed.into()))
    };

    let committed = py.detach(|| db.transact_with_position(attempt));
    let (output, position) = exit.map_or(committed, Err)?;
    note_commit(&last, position);
    Ok(output)
}

/// Gives the transaction of the last attempt its position, if the program has kept it.
fn note_commit(last: &Weak<Unit>, position: Position) {
    if let Some(unit) = last.upgrade() {
        unit.note_commit(position);
    }
}

fn borrowing<T>(
    py: Python<'_>,
    access: &Access,
    body: impl Fn(Python<'_>, Access) -> Result<T>,
) -> Result<T> {
    let retries = wait(py, Retries::start(access)?)?;
    let mut last = Err(Error::Conflict.into());
    loop {
        let next = wait(py, retries.next_attempt());
        if matches!(next, Err(Failure::Python(_))) && last.is_ok() {
            // After Ctrl-C, the other thread could still append the attempt after a later write.
            retries.end.clone().note_interrupted(access.store().origin.dir());
        }
        let Some(tx) = next? else { return last };

        let (ending, output) = blocks::run_body(py, tx.unit()?, || body(py, tx.clone()));
        if is_exit(py, &output) {
            return output;
        }
        if output.is_ok() {
            ending.commit(py)?;
        }
        last = output;
    }
}

enum Step {
    Attempt(Loan),
    /// The outcome of the last attempt stands, unless this is an error. It has a position if it
    /// has committed.
    End(strandline::Result<Option<Position>>),
}

/// The attempts of a `Db::transact` that runs on another thread.
#[pyclass(frozen)]
pub(crate) struct Retries {
    access: Access,
    steps: Receiver<Step>,
    end: End,
    last: Arc<Mutex<Weak<Unit>>>,
}

/// Runs `Db::transact`, and sends each of its transactions away.
fn lend(db: &Db, steps: &Sender<Step>) {
    // The error is `None` if the borrower's function has raised, or the borrower is gone.
    let outcome = db.transact_with_position(|tx| {
        let (loan, returned) = Loan::new(take(db, tx));
        drop(steps.try_send(Step::Attempt(loan)));
        let (lent, commits) = returned.recv_blocking().expect("a loan always returns");
        *tx = *lent;
        if commits { Ok(()) } else { Err(None) }
    });
    let end = match outcome {
        Ok(((), position)) => Ok(Some(position)),
        Err(None) => Ok(None),
        Err(Some(error)) => Err(error),
    };
    let _ = steps.try_send(Step::End(end));
}

impl Retries {
    pub(super) fn start(
        access: &Access,
    ) -> Result<impl Future<Output = Result<Self>> + Send + use<>> {
        let db = access.store().db()?;
        let threads = Arc::clone(&access.store().retry_threads);
        let access = access.clone();
        Ok(async move {
            let permit = threads.acquire_arc().await;

            // Only one loan is out at a time, and the end comes after it has returned.
            let (sender, steps) = async_channel::bounded(1);
            let (running, end) = End::new();
            let thread = std::thread::Builder::new().name("strandline-retry".into());
            let run = move || {
                lend(&db, &sender);
                drop((permit, running));
            };
            thread.spawn(run).map_err(PyErr::from)?;
            Ok(Self { access, steps, end, last: Arc::default() })
        })
    }

    /// Returns the transaction of the next attempt, or `None` if the outcome of the last one
    /// stands.
    fn next_attempt(&self) -> impl Future<Output = Result<Option<Access>>> + Send + use<> {
        let steps = self.steps.clone();
        let access = self.access.clone();
        let last = Arc::clone(&self.last);
        async move {
            match steps.recv().await.map_err(|_| Error::Unknown)? {
                Step::Attempt(loan) => {
                    let tx = access.with_writes(Writes::Lent(loan), true);
                    *lock(&last) = Arc::downgrade(tx.unit()?);
                    Ok(Some(tx))
                }
                Step::End(outcome) => {
                    if let Some(position) = outcome? {
                        note_commit(&lock(&last), position);
                    }
                    Ok(None)
                }
            }
        }
    }
}

#[pymethods]
impl Retries {
    fn next(&self) -> Call {
        let attempt = self.next_attempt();
        Call::new(async { Ok(attempt.await?.map(Handle)) })
    }

    /// Stops the retries. A loan that is still in the channel returns, so that the thread ends.
    fn close(&self) {
        self.steps.close();
        drop(self.steps.try_recv());
    }
}

impl Drop for Retries {
    fn drop(&mut self) {
        self.close();
    }
}
