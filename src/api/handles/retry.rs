//! Runs a transaction until it commits, for `Db::transact` and `compare_and_swap`.
//!
//! An optimistic transaction can starve, so its retries acquire a *key lock*: a lock on some keys
//! that is granted in order of arrival and has a time limit. Those keys are the lock's *claim*.
//!
//! Each stage holds up more writers than the one before:
//!
//! 1. The first attempt is optimistic, and blocks nobody. So are a few more, if the transaction is
//!    unsynced and so short that a lock would cost more than they do.
//! 2. Each later attempt runs under a [key lock](crate::writer). It claims the keys that the
//!    earlier attempts have read and written, so that conflicting writes of this process wait.
//! 3. If it still conflicts, the claim *escalates*. It is announced to the other nodes, so that
//!    their writes wait too. If the attempts keep reading new keys, it also grows to their whole
//!    keyspaces.
//!
//! A retry is normally *speculative*: it reads the writes that are logged but not committed yet, so
//! that it can share their fsync. Only the transaction itself may see those. If a closure turns out
//! to have other readers, it runs again, and its attempts wait for those writes from then on.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_disk::runtime::{Runtime, SPIN_MAX};

use super::closure::{self, refuse_nesting};
use super::transaction::{Committing, Transaction};
use super::workspace::Uncommitted;
use crate::commit::history::{ReadSet, WriteSet};
use crate::commit::key_locks::{Claim, TIME_LIMIT_MIN};
use crate::commit::{OnConflict, Write};
use crate::store::Store;
use crate::writer::Writer;
use crate::writer::key_lock::{KeyLock, Reach};
use crate::writer::role::Appended;
use crate::{Durability, Error, Position, Result, StorageError};

/// A conflict is reported after `ATTEMPTS_MAX` attempts, or after `OVERRUNS_MAX` attempts that
/// exceeded the time limit of their key lock. Only a closure that waits for another thread to
/// change what it has read gets that far.
const ATTEMPTS_MAX: usize = 1000;
const OVERRUNS_MAX: usize = 16;

/// The most optimistic attempts after the first. They stop once one has taken longer than
/// [`SPIN_MAX`], which is about what waiting for a lock can cost.
const OPTIMISTIC_RETRIES_MAX: usize = 4;

/// The pause before each of those attempts. Two threads that retried at once would keep
/// invalidating each other's attempts, whereas one that runs alone commits several times meanwhile.
const OPTIMISTIC_PAUSE: Duration = Duration::from_micros(30);

/// A key lock cannot keep keys from expiring. A conflict is therefore also reported after this many
/// attempts during which a key that they had read expired.
const EXPIRIES_MAX: usize = 32;

/// A claim escalates after `ESCALATE_AFTER_ATTEMPTS` attempts, or after two attempts and
/// `ESCALATE_AFTER`. Of several conflicting transactions, one commits in any case, so escalation is
/// needed only to keep a single one from starving.
const ESCALATE_AFTER_ATTEMPTS: usize = 16;
const ESCALATE_AFTER: Duration = Duration::from_millis(250);

/// An escalated claim grows to whole keyspaces once more than this many attempts have read keys
/// that were not claimed. The first attempt always has, because it claims nothing.
const STRAYS_MAX: usize = 2;

/// After losing to a write of another node, a transaction pauses for
/// `min(2 * time of the failed commit, PAUSE_MAX)`. Each of its attempts costs all nodes a log
/// entry, which competes with unrelated writes.
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// The history of a transaction's attempts.
struct Attempts {
    began: Instant,
    /// The time limit of the next key lock.
    time_limit: Duration,
    claim: Claim,
    /// The number of attempts, including the first, that have read keys which were not claimed.
    strays: usize,
    /// Cleared once an attempt [has had outside readers](Transaction::has_outside_readers).
    may_speculate: bool,
}

impl Attempts {
    fn new(began: Instant, time_limit: Duration) -> Self {
        Self { began, time_limit, claim: Claim::default(), strays: 0, may_speculate: true }
    }

    /// Sets the time limit of the next key lock, after a closure that `took` this long under a time
    /// limit of `granted`. Returns whether that lock expired. `is_held` says whether the thread
    /// still holds the lock. It may not, even if `took < granted`, because the lock was granted
    /// before the closure began.
    ///
    /// ```text
    /// finished in time:  limit = max(limit, 2 * took)
    /// lock expired:      limit = limit + 2 * (took - granted)
    /// ```
    ///
    /// For example, a closure that took 130 ms under a limit of 100 ms gets 160 ms next time.
    fn adapt_time_limit(&mut self, took: Duration, granted: Duration, is_held: bool) -> bool {
        if is_held && took < granted {
            self.time_limit = self.time_limit.max(2 * took);
            return false;
        }

        // Only the excess counts. A closure that waits for a blocked writer always ends just after
        // its lock expires, however long the time limit is. Doubling the limit would only stall
        // that writer for longer.
        self.time_limit += 2 * took.saturating_sub(granted);
        true
    }

    /// Claims the keys of an attempt that has conflicted.
    fn learn(&mut self, write: &Arc<Write>, is_escalated: bool) {
        let none = ReadSet::default();
        let reads = write.reads.as_ref().map_or(&none, |reads| &reads.set);
        let keyspaces = reads.keyspaces_beyond(&self.claim.reads);
        self.strays += usize::from(keyspaces != none);

        self.claim.extend(reads, &WriteSet::of(write).to_set());
        if is_escalated && self.strays > STRAYS_MAX {
            self.claim.extend(&keyspaces, &none);
        }
    }
}

/// Implements [`Db::transact`](crate::Db::transact).
pub(crate) fn transact<T, E: From<Error>>(
    store: &Arc<Store>,
    mut body: impl FnMut(&mut Transaction) -> Result<T, E>,
) -> Result<(T, Position), E> {
    refuse_nesting()?;
    let (output, committing, write, attempts) =
        first_attempt(store.runtime(), Transaction::new(store), &mut body)?;
    match committing.uncommitted.settle(store.commit(Arc::clone(&write))) {
        Err(Error::Conflict) => drop(committing.open),
        outcome => return outcome.map(|position| (output, position)).map_err(E::from),
    }
    retry(store, attempts, write, body)
}

/// Implements [`Db::transact_async`](crate::Db::transact_async).
pub(crate) async fn transact_async<T: Send + 'static, E: From<Error> + Send + 'static>(
    store: &Arc<Store>,
    mut body: impl FnMut(&mut Transaction) -> Result<T, E> + Send + 'static,
) -> Result<(T, Position), E> {
    refuse_nesting()?;
    let transaction = Transaction::new_async(store).await;
    let (output, committing, write, attempts) =
        first_attempt(store.runtime(), transaction, &mut body)?;
    match committing.uncommitted.settle(store.commit_async(Arc::clone(&write)).await) {
        Err(Error::Conflict) => drop(committing.open),
        outcome => return outcome.map(|position| (output, position)).map_err(E::from),
    }

    // The retries run on a thread of their own. Other writers wait for the key lock to be released,
    // so that must not depend on when the caller polls this future.
    let permit = store.retry_permit().await;
    let (reply, outcome) = async_channel::bounded(1);
    let own = Arc::clone(store);
    let run = move || {
        // Stop retrying once the future is dropped. Any error will do, because nobody sees it.
        let body = |tx: &mut Transaction| {
            let is_wanted = !reply.is_closed();
            if is_wanted { body(tx) } else { Err(Error::Closed.into()) }
        };
        let outcome = catch_unwind(AssertUnwindSafe(|| retry(&own, attempts, write, body)));
        (outcome, reply)
    };

    // The closure and its handles are dropped before the caller continues.
    let thread = store.runtime().spawn("strandline-retry", move || {
        let (outcome, reply) = run();
        drop(permit);
        let _ = reply.try_send(outcome);
    });
    thread.map_err(|error| Error::Storage(StorageError::new(error)))?;
    store.runtime().give_way().await;
    outcome.recv().await.map_err(|_| Error::Unknown)?.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Runs `body`. Returns its output, its transaction, the write to commit, and the state for further
/// attempts.
fn first_attempt<T, E: From<Error>>(
    runtime: &Runtime,
    mut transaction: Transaction,
    body: &mut impl FnMut(&mut Transaction) -> Result<T, E>,
) -> Result<(T, Committing, Arc<Write>, Attempts), E> {
    let began = runtime.now();
    let output = closure::run(&mut transaction, body)??;

    let may_speculate = !transaction.has_outside_readers();
    let (committing, write) = transaction.into_write(OnConflict::FailAtOnce)?;
    let time_limit = TIME_LIMIT_MIN.max(2 * runtime.since(began));
    let attempts = Attempts { may_speculate, ..Attempts::new(began, time_limit) };
    Ok((output, committing, Arc::new(write), attempts))
}

/// Repeats a transaction whose `last` attempt has conflicted.
fn retry<T, E: From<Error>>(
    store: &Arc<Store>,
    mut attempts: Attempts,
    mut last: Arc<Write>,
    mut body: impl FnMut(&mut Transaction) -> Result<T, E>,
) -> Result<(T, Position), E> {
    let writer = store.writer()?;
    let runtime = store.runtime();

    let mut began = attempts.began;
    for _ in 0..OPTIMISTIC_RETRIES_MAX {
        let failed = runtime.now();
        let is_short = failed.saturating_duration_since(began) < SPIN_MAX;
        if writer.role().finishes_in_background()
            || last.durability == Durability::Disk
            || !is_short
        {
            break;
        }
        runtime.spin_until(|| runtime.since(failed) >= OPTIMISTIC_PAUSE);

        began = runtime.now();
        let Attempt { output, write, appended, uncommitted } =
            attempt(store, &writer, &mut attempts, &mut body)?;
        store.monitor().commits().count_retry();
        let timer = store.monitor().begin_commit(&write);
        match uncommitted.settle(store.end_commit(timer, writer.finish(appended))) {
            Err(Error::Conflict) => last = write,
            outcome => {
                let position = outcome?;
                writer.throttle(&write);
                return output.map(|output| (output, position));
            }
        }
    }

    // The key lock of the previous attempt, if its request is still in the wait queue.
    let mut kept: Option<KeyLock<'_>> = None;
    let mut overruns = 0;
    let mut expiries = 0;
    for count in 1..ATTEMPTS_MAX {
        let is_late = count >= 2 && runtime.since(attempts.began) >= ESCALATE_AFTER;
        let is_escalated = is_late || count >= ESCALATE_AFTER_ATTEMPTS;
        attempts.learn(&last, is_escalated);
        drop(last);

        let reach = if is_escalated { writer.role().full_reach() } else { Reach::ThisProcess };

        // Reuse the previous request if possible. `KeyLock::acquire` then blocks until no earlier
        // claim conflicts with this one.
        let key_lock = kept.take().filter(|key_lock| key_lock.reach() == reach);
        let key_lock = key_lock.unwrap_or_else(|| writer.key_lock(reach));
        let granted = key_lock.acquire(&attempts.claim, attempts.time_limit)?;

        store.monitor().commits().count_retry();
        let began = runtime.now();
        let Attempt { output, write, appended, uncommitted } =
            attempt(store, &writer, &mut attempts, &mut body)?;
        overruns += usize::from(attempts.adapt_time_limit(
            runtime.since(began),
            granted,
            writer.has_key_lock(),
        ));

        // The lock is normally released before the wait for the disk, so that its next holder can
        // share this fsync. It is kept after a conflict, for the next attempt. An announced lock is
        // kept too, because the replicas may still reject the write.
        let is_announced = reach == Reach::AllNodes;
        kept = (is_announced || matches!(appended, Appended::Conflict { .. })).then_some(key_lock);
        let proposed = runtime.now();
        let timer = store.monitor().begin_commit(&write);
        match uncommitted.settle(store.end_commit(timer, writer.finish(appended))) {
            Err(Error::Conflict) => last = write,
            Err(error) => return Err(error.into()),
            Ok(position) => {
                // Throttling sleeps, so the lock must be released first. Other writers are waiting
                // for it.
                drop(kept);
                writer.throttle(&write);
                return output.map(|output| (output, position));
            }
        }

        // Pause only without a key lock, because other writers would have to wait meanwhile.
        if kept.is_none() {
            runtime.sleep(PAUSE_MAX.min(2 * runtime.since(proposed)));
        }

        expiries += usize::from(writer.has_expired(&last));
        if overruns == OVERRUNS_MAX || expiries == EXPIRIES_MAX {
            break;
        }
    }
    Err(Error::Conflict.into())
}

/// A retry whose write has been passed to the log.
struct Attempt<T, E> {
    output: Result<T, E>,
    write: Arc<Write>,
    appended: Appended,
    uncommitted: Uncommitted,
}

/// Runs `body` on top of all writes that are logged, and appends what it has written.
fn attempt<T, E>(
    store: &Arc<Store>,
    writer: &Writer,
    attempts: &mut Attempts,
    body: &mut impl FnMut(&mut Transaction) -> Result<T, E>,
) -> Result<Attempt<T, E>> {
    let (mut transaction, output) = loop {
        let mut transaction = if attempts.may_speculate {
            Transaction::speculative(store)
        } else {
            Transaction::of(store, writer.begin_settled())
        };
        let output = closure::run(&mut transaction, &mut *body)?;
        attempts.may_speculate &= !transaction.has_outside_readers();
        if attempts.may_speculate || !transaction.sees_pending_writes() {
            break (transaction, output);
        }
    };
    if output.is_err() {
        // The error may stem from a pending write that never commits. The reads must therefore be
        // confirmed before the caller sees it.
        transaction.discard_writes();
    }

    let (committing, write) = transaction.into_write(OnConflict::FailAtOnce)?;
    let write = Arc::new(write);
    let appended = writer.append(Arc::clone(&write))?;
    Ok(Attempt { output, write, appended, uncommitted: committing.uncommitted })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Db;

    #[test]
    fn a_transaction_that_commits_in_a_retry_is_throttled() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(&dir).unwrap();
        let rival = db.clone();

        let transaction = db.transact_async(move |tx| {
            // The first attempt causes its own conflict. The rate is limited only after that put,
            // so any pause belongs to the retry.
            if tx.get(&rival, "key")?.is_none() {
                let put = || rival.put("key", "conflict");
                std::thread::scope(|scope| scope.spawn(put).join().unwrap())?;
                rival.store().engine()?.limit_write_rate(Some(1 << 20));
            }
            tx.put(&rival, "key", vec![0; 100 << 10])?;
            Ok::<(), Error>(())
        });
        futures_lite::future::block_on(transaction).unwrap();

        let paused = db.store().engine().unwrap().stats().0.throttle.paused;
        assert!(paused.iter().any(|time| !time.is_zero()));
    }

    #[test]
    fn short_unsynced_transactions_on_one_key_lose_no_update() {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::options().durability(Durability::Memory).open(&dir).unwrap();
        let count_in = |tx: &mut Transaction| {
            let len = tx.get(&db, "key")?.map_or(0, |value| value.len());
            tx.put(&db, "key", vec![0; len + 1])
        };

        // A debug build is too slow for optimistic retries, so their clock starts in the future.
        let increment = || {
            let (_, open, write, mut attempts) =
                first_attempt(&Runtime::REAL, Transaction::new(db.store()), &mut &count_in)
                    .unwrap();
            attempts.began += Duration::from_secs(3600);
            drop(open);
            retry(db.store(), attempts, write, count_in).unwrap();
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..200 {
                        increment();
                    }
                });
            }
        });
        assert_eq!(db.get("key").unwrap().unwrap().len(), 800);
    }

    /// Regression: each time limit was twice as long as the last, and so was the stall of the
    /// writer.
    #[test]
    fn the_time_limit_grows_for_a_slow_closure_but_not_for_one_that_waits_for_it_to_pass() {
        let mut attempts = Attempts::new(Instant::now(), TIME_LIMIT_MIN);
        for _ in 0..OVERRUNS_MAX {
            let granted = attempts.time_limit;
            assert!(attempts.adapt_time_limit(granted + Duration::from_millis(1), granted, false));
            assert!(attempts.adapt_time_limit(granted - Duration::from_millis(1), granted, false));
        }
        assert!(attempts.time_limit < 2 * TIME_LIMIT_MIN);

        let slow = Duration::from_secs(60);
        assert_eq!(
            [slow; 2].map(|took| attempts.adapt_time_limit(took, attempts.time_limit, true)),
            [true, false]
        );
    }
}
