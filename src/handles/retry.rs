//! Runs a transaction until it commits.
//!
//! The first attempt is optimistic. Each later one has a [turn](crate::commit::writer) and claims
//! what the last has read. If that is not enough, because the reads keep changing or the rivals are
//! on other nodes, the attempts become *exclusive*: they claim all keys, on all nodes.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::transaction::{OpenSnapshot, Transaction};
use crate::commit::writer::TURN_MIN;
use crate::store::Store;
use crate::write::history::ReadSet;
use crate::write::{Write, closure};
use crate::{Error, Result, StorageError};

/// A conflict is reported after this many attempts, or after this many turns that ran out although
/// each was twice as long as the last. Only a closure that writes what it has read outside of its
/// transaction, or waits for such a write, gets that far.
const ATTEMPTS_MAX: usize = 1000;
const OVERRUNS_MAX: usize = 4;

/// Attempts become exclusive after this many, or after two and this much time. One of the rivals
/// commits in every round anyway, so holding up all writers is needed only against starvation.
const EXCLUSIVE_AFTER_ATTEMPTS: usize = 16;
const EXCLUSIVE_AFTER: Duration = Duration::from_millis(250);

/// The history of a transaction's attempts.
struct Attempts {
    began: Instant,
    longest: Duration,
    reads: Option<ReadSet>,
}

/// Implements [`Db::transact`](crate::Db::transact).
pub(crate) fn transact<T, E: From<Error>>(
    store: &Arc<Store>,
    mut body: impl FnMut(&mut Transaction) -> Result<T, E>,
) -> Result<T, E> {
    refuse_nesting()?;
    let (output, open, write, attempts) = first_attempt(Transaction::new(store, false), &mut body)?;
    match store.commit(write) {
        Err(Error::Conflict) => drop(open),
        outcome => return outcome.map(|_| output).map_err(E::from),
    }
    retry(store, attempts, body)
}

/// Implements [`Db::transact_async`](crate::Db::transact_async).
pub(crate) async fn transact_async<T: Send + 'static, E: From<Error> + Send + 'static>(
    store: &Arc<Store>,
    mut body: impl FnMut(&mut Transaction) -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    refuse_nesting()?;
    if store.simulated_disk().is_some() {
        return transact(store, body);
    }
    let transaction = Transaction::new_async(store).await;
    let (output, open, write, attempts) = first_attempt(transaction, &mut body)?;
    match store.commit_async(write).await {
        Err(Error::Conflict) => drop(open),
        outcome => return outcome.map(|_| output).map_err(E::from),
    }

    // Other writers wait for a turn to end, so it must not depend on when a future is polled.
    let permit = store.retry_permit().await;
    let (reply, outcome) = async_channel::bounded(1);
    let own = Arc::clone(store);
    let run = move || {
        // Nobody sees the error of a future that was dropped.
        let body = |tx: &mut Transaction| {
            let is_wanted = !reply.is_closed();
            if is_wanted { body(tx) } else { Err(Error::Closed.into()) }
        };
        let outcome = catch_unwind(AssertUnwindSafe(|| retry(&own, attempts, body)));
        (outcome, reply)
    };

    // The closure and its handles are dropped before the caller continues.
    let thread = std::thread::Builder::new().name("strandline-retry".into()).spawn(move || {
        let (outcome, reply) = run();
        drop(permit);
        let _ = reply.try_send(outcome);
    });
    thread.map_err(|error| Error::Storage(StorageError::new(error)))?;
    outcome.recv().await.map_err(|_| Error::Unknown)?.unwrap_or_else(|panic| resume_unwind(panic))
}

/// An inner transaction would wait for the turn of the outer one, and all other writers with it. It
/// is refused even without a turn, so that the mistake shows before there is any contention.
fn refuse_nesting() -> Result<()> {
    if closure::is_running() { Err(Error::NestedTransaction) } else { Ok(()) }
}

/// Runs `body`, and returns its output, the write to commit and the snapshot that this needs.
fn first_attempt<T, E: From<Error>>(
    mut transaction: Transaction,
    body: &mut impl FnMut(&mut Transaction) -> Result<T, E>,
) -> Result<(T, OpenSnapshot, Write, Attempts), E> {
    let began = Instant::now();
    transaction.open()?;
    let output = closure::run(|| body(&mut transaction))?;

    let (open, write) = transaction.into_write(true)?;
    let reads = write.reads.as_ref().map(|reads| reads.set.clone());
    Ok((output, open, write, Attempts { began, longest: began.elapsed(), reads }))
}

fn retry<T, E: From<Error>>(
    store: &Arc<Store>,
    mut attempts: Attempts,
    mut body: impl FnMut(&mut Transaction) -> Result<T, E>,
) -> Result<T, E> {
    let mut overruns = 0;
    for count in 1..ATTEMPTS_MAX {
        let is_late = count >= 2 && attempts.began.elapsed() >= EXCLUSIVE_AFTER;
        if is_late || count >= EXCLUSIVE_AFTER_ATTEMPTS {
            attempts.reads = None;
        }

        let length = TURN_MIN.max(2 * attempts.longest);
        if let Some(output) = attempt_in_turn(store, length, &mut attempts, &mut body)? {
            return output;
        }

        overruns += usize::from(attempts.longest >= length);
        if overruns == OVERRUNS_MAX {
            break;
        }
    }
    Err(Error::Conflict.into())
}

/// Runs `body` in a turn, which is exclusive unless `attempts` has reads to claim. Returns its
/// result unless there was a conflict.
fn attempt_in_turn<T, E>(
    store: &Arc<Store>,
    length: Duration,
    attempts: &mut Attempts,
    body: &mut impl FnMut(&mut Transaction) -> Result<T, E>,
) -> Result<Option<Result<T, E>>> {
    let writer = store.writer()?;
    let (output, appended) = {
        #[cfg(feature = "replicated")]
        let replica = writer.replica().filter(|_| attempts.reads.is_none());
        let _turn = writer.take_turn(length, attempts.reads.take());
        #[cfg(feature = "replicated")]
        let _lease = replica.map(|replica| replica.lease(length)).transpose()?;

        let began = Instant::now();
        let mut transaction = Transaction::new(store, true);
        transaction.open()?;
        let output = closure::run(|| body(&mut transaction));
        if output.is_err() {
            // The error may stem from a pending write, so the reads still have to be confirmed.
            transaction.discard_writes();
        }

        let (_open, write) = transaction.into_write(true)?;
        attempts.reads = write.reads.as_ref().map(|reads| reads.set.clone());
        let appended = writer.append(Arc::new(write))?;
        attempts.longest = attempts.longest.max(began.elapsed());
        (output, appended)
    };

    match writer.finish(appended) {
        Ok(_) => Ok(Some(output)),
        Err(Error::Conflict) => Ok(None),
        Err(error) => Err(error),
    }
}
