//! Removes the index rows of deleted keys from expiring keyspaces.
//!
//! A put with a time to live writes an *index row* besides the key (see `keys::layout`). The
//! *purge* is the background job that follows those rows to delete expired keys.
//!
//! A deletion reads nothing, so it cannot know the index rows of its key, and leaves them behind as
//! *orphans*. The [purge] would remove them only when they are due, which may be years later. The
//! node that has made the deletion therefore scans the keyspace's index once, and removes each row
//! whose key does not exist. Such a scan is a *lap*. It advances by one step in each run of the
//! purge's job, and the job runs again without its usual pause only while the steps find many
//! orphans.
//!
//! The cost must follow the number of deletions, and not the size of the keyspace. A lap therefore
//! needs *credit* to pass over the rows of live keys:
//!
//! - Each deleted key earns `CREDIT_ROWS` rows. For example, deleting 100 keys lets the lap pass
//!   1,600 rows of live keys. Removing an orphan costs nothing.
//! - A range deletion pays for a whole lap.
//! - A lap without credit is *parked*, and continues at the same row after the next deletion.
//!
//! Laps are kept only in memory. After a restart, the remaining orphans are left to the purge.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use strandline_engine as engine;
use strandline_engine::{KeyspaceId, OpKind, Read};

use super::purge::{self, STEP_ROWS, STEP_SIZE};
use crate::keys::layout::{Layout, data_key, index_bounds, split_index_key};
use crate::keys::overlay::Layered;
use crate::keys::range::Bounds;
use crate::store::log::Appended;
use crate::store::write::history::ReadSet;
use crate::store::write::writer::Writer;
use crate::store::write::{Action, OnConflict, Write, lock};
use crate::{Error, Result};

/// The job continues without its usual pause after a step that has removed this many rows.
const HURRY_ROWS: usize = STEP_ROWS / 4;

/// The credit for deleting one key, in index rows.
const CREDIT_ROWS: usize = 16;

/// The credit for deleting an unknown number of keys.
const UNLIMITED: usize = usize::MAX;

/// The keyspaces that need a lap.
#[derive(Default)]
pub(crate) struct Orphans(Mutex<State>);

#[derive(Default)]
struct State {
    /// The keyspaces that have a lap.
    accounts: BTreeMap<KeyspaceId, Account>,
    /// The laps that have credit. They take turns, so that a large one does not hold up the others.
    laps: VecDeque<Lap>,
}

#[derive(Default)]
struct Account {
    /// The sequence number of the last deletion.
    deleted_at: u64,
    /// The sequence number of the last range deletion, until a lap that began after it has
    /// finished.
    unlimited_at: Option<u64>,
    /// The rows of live keys that the lap may still pass.
    credit: usize,
    /// The lap, while it has no credit.
    parked: Option<Lap>,
}

impl Account {
    /// Returns the most rows that the next step may visit.
    fn allowance(&self) -> usize {
        if self.unlimited_at.is_some() { STEP_ROWS } else { self.credit.min(STEP_ROWS) }
    }
}

/// Returns the credit that a write earns in each expiring keyspace in which it deletes.
pub(crate) fn credits_of(write: &Write) -> BTreeMap<KeyspaceId, usize> {
    if write.orphans_in.is_empty() {
        return BTreeMap::new();
    }
    let all = |credit| write.orphans_in.iter().map(move |keyspace| (*keyspace, credit));

    // An ingestion is not a batch, and its deletions cannot be counted.
    let Action::Batch(batch) = &write.action else { return all(UNLIMITED).collect() };

    let mut credits: BTreeMap<KeyspaceId, usize> = all(0).collect();
    for op in batch.ops() {
        let Some(credit) = credits.get_mut(&op.keyspace) else { continue };
        match op.kind {
            OpKind::Put(_) => {}
            OpKind::Delete => *credit = credit.saturating_add(CREDIT_ROWS),
            OpKind::DeleteRange { .. } => *credit = UNLIMITED,
        }
    }
    credits.retain(|_, credit| *credit > 0);
    credits
}

impl Orphans {
    /// Notes that the write with this sequence number deletes keys in `keyspace`.
    pub(crate) fn request(&self, keyspace: KeyspaceId, sequence: u64, credit: usize) {
        assert!(credit > 0, "a lap that is not parked has credit");
        let mut state = lock(&self.0);
        let State { accounts, laps } = &mut *state;
        let new = || Account { parked: Some(Lap::new(keyspace)), ..Account::default() };
        let account = accounts.entry(keyspace).or_insert_with(new);

        account.deleted_at = sequence;
        if credit == UNLIMITED {
            account.unlimited_at = Some(sequence);
        } else {
            account.credit = account.credit.saturating_add(credit);
        }
        laps.extend(account.parked.take());
    }

    /// Returns the next lap, and the most rows that its step may visit.
    fn take(&self) -> Option<(Lap, usize)> {
        let mut state = lock(&self.0);
        let lap = state.laps.pop_front()?;
        let allowance = state.accounts[&lap.keyspace].allowance();
        Some((lap, allowance))
    }

    /// Puts back a lap after a step that has `passed` this many rows of live keys. A finished lap
    /// starts again if there was a deletion after it began.
    fn give_back(&self, mut lap: Lap, passed: usize) {
        let mut state = lock(&self.0);
        let State { accounts, laps } = &mut *state;
        let account = accounts.get_mut(&lap.keyspace).expect("each lap has an account");
        assert!(account.parked.is_none(), "a keyspace has one lap");
        account.credit = account.credit.saturating_sub(passed);

        if lap.rest.is_none() {
            // A deletion during the lap may have left orphans among the rows already visited.
            if Some(account.deleted_at) <= lap.began_at {
                accounts.remove(&lap.keyspace);
                return;
            }
            account.unlimited_at.take_if(|sequence| Some(*sequence) <= lap.began_at);
            lap = Lap::new(lap.keyspace);
        }

        if account.allowance() == 0 {
            account.parked = Some(lap);
        } else {
            laps.push_back(lap);
        }
    }
}

struct Lap {
    keyspace: KeyspaceId,
    /// The sequence number of the first step's snapshot.
    began_at: Option<u64>,
    /// The index rows that are still to be visited.
    rest: Option<Bounds>,
    on_conflict: OnConflict,
}

/// The numbers of index rows that were visited, and of those that had no key.
#[derive(Default)]
struct Counts {
    visited: usize,
    removed: usize,
}

impl Lap {
    fn new(keyspace: KeyspaceId) -> Self {
        Self {
            keyspace,
            began_at: None,
            rest: Some(index_bounds()),
            on_conflict: OnConflict::FailAtOnce,
        }
    }

    /// Visits up to `limit` rows, and appends a transaction that removes the orphans to the log. An
    /// error ends the lap.
    fn advance(
        &mut self,
        writer: &Writer,
        limit: usize,
        counts: &mut Counts,
    ) -> Result<Option<Appended>> {
        let (snapshot, sequence) = writer.begin_visible();
        self.began_at.get_or_insert(sequence);

        let appended = self.visit(&snapshot, limit, counts).and_then(|(reads, batch)| {
            let write =
                purge::transaction(writer, &snapshot, sequence, reads, batch, self.on_conflict)?;
            write.map(|write| writer.append(write)).transpose()
        });
        writer.end_transaction(sequence);
        appended
    }

    fn visit(
        &mut self,
        snapshot: &Layered,
        limit: usize,
        counts: &mut Counts,
    ) -> Result<(ReadSet, engine::Batch)> {
        let keyspace = self.keyspace;
        let rest = self.rest.take().expect("a finished lap does not advance");
        let mut reads = Vec::new();
        let mut batch = engine::Batch::new();

        for (count, row) in snapshot.view.range(keyspace, rest.to_range()).enumerate() {
            let (index_row, _) = row?;
            if count == limit || 2 * batch.encoded().len() >= STEP_SIZE {
                self.rest = Some(Bounds { start: index_row, ..rest });
                break;
            }
            counts.visited += 1;

            let Some((_, key)) = split_index_key(&index_row) else { continue };
            let row_key = data_key(key);
            if snapshot.view.value_len(keyspace, &row_key)?.is_none() {
                batch.delete(keyspace, &index_row)?;

                // The missing key counts as read. If it is put again before the commit, the step
                // conflicts, and does not delete an index row that the new key needs.
                reads.push((keyspace, Bounds::of_key(&row_key)));
                counts.removed += 1;
            }
        }

        // In any other keyspace, the rows that look like index rows would be the program's keys.
        let expires = |stored| Layout::decode(stored).expires();
        assert!(
            batch.is_empty() || snapshot.view.keyspace_name(keyspace).is_some_and(expires),
            "orphans are removed only from an expiring keyspace"
        );
        Ok((ReadSet::new(reads.into_iter()), batch))
    }
}

/// Advances some laps. Returns whether that was worth continuing soon.
pub(super) fn step(writer: &Writer) -> bool {
    let mut counts = Counts::default();
    let waiting = lock(&writer.orphans().0).laps.len();
    for _ in 0..waiting.min(STEP_ROWS) {
        let Some((mut lap, limit)) = writer.orphans().take() else { break };
        let passed_before = counts.visited - counts.removed;

        // Errors are ignored: the program's own calls report those of the store, and the purge
        // removes the rows eventually. Only a local write is awaited. Closing the store waits for
        // this job, which therefore must not wait for other nodes.
        if let Ok(Some(appended @ Appended::Local(..))) = lap.advance(writer, limit, &mut counts) {
            let _ = writer.finish(appended);
        }
        writer.orphans().give_back(lap, counts.visited - counts.removed - passed_before);
        if counts.visited >= STEP_ROWS {
            break;
        }
    }
    counts.removed >= HURRY_ROWS
}

/// Runs a whole lap now, without needing credit. `Keyspace::compact_range` calls this.
pub(crate) fn run(
    writer: &Writer,
    keyspace: KeyspaceId,
    cancel: &engine::CancelToken,
) -> Result<()> {
    let mut lap = Lap { on_conflict: OnConflict::Wait, ..Lap::new(keyspace) };
    while lap.rest.is_some() {
        cancel.check()?;
        let appended = lap.advance(writer, STEP_ROWS, &mut Counts::default())?;
        match appended.map(|appended| writer.finish(appended)) {
            // Somebody has put one of the keys again. The other rows wait for a later lap.
            None | Some(Ok(_) | Err(Error::Conflict)) => {}
            Some(Err(error)) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs laps over `rows` live keys until none has credit. Returns the rows that they passed.
    fn walk(orphans: &Orphans, sequence: u64, rows: usize) -> usize {
        let mut passed = 0;
        while let Some((mut lap, limit)) = orphans.take() {
            lap.began_at.get_or_insert(sequence);
            passed += limit;
            lap.rest.take_if(|_| passed >= rows);
            orphans.give_back(lap, limit);
        }
        passed
    }

    #[test]
    fn a_lap_goes_only_as_far_as_the_deletions_have_paid() {
        let orphans = Orphans::default();
        let rows = 10 * STEP_ROWS;
        for sequence in 1..3 {
            orphans.request(KeyspaceId::DEFAULT, sequence, CREDIT_ROWS);
            assert_eq!(walk(&orphans, sequence, rows), CREDIT_ROWS);
        }

        orphans.request(KeyspaceId::DEFAULT, 3, UNLIMITED);
        assert!(walk(&orphans, 3, rows) > rows);
        assert!(lock(&orphans.0).accounts.is_empty());
    }
}
