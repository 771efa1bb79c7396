//! The laps that deletions have asked for, and their credit. `cleaning::orphans` explains both, and
//! runs the laps.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use strandline_engine::{KeyspaceId, OpKind};

use super::STEP_ROWS;
use crate::commit::{Action, OnConflict, Write, lock};
use crate::keys::layout::index_bounds;
use crate::keys::range::Bounds;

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

    /// Returns the number of laps that have credit.
    pub(crate) fn waiting(&self) -> usize {
        lock(&self.0).laps.len()
    }

    /// Returns the next lap, and the most rows that its step may visit.
    pub(crate) fn take(&self) -> Option<(Lap, usize)> {
        let mut state = lock(&self.0);
        let lap = state.laps.pop_front()?;
        let allowance = state.accounts[&lap.keyspace].allowance();
        Some((lap, allowance))
    }

    /// Puts back a lap after a step that has `passed` this many rows of live keys. A finished lap
    /// starts again if there was a deletion after it began.
    pub(crate) fn give_back(&self, mut lap: Lap, passed: usize) {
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

pub(crate) struct Lap {
    pub keyspace: KeyspaceId,
    /// The sequence number of the first step's snapshot.
    pub began_at: Option<u64>,
    /// The index rows that are still to be visited.
    pub rest: Option<Bounds>,
    pub on_conflict: OnConflict,
}

impl Lap {
    pub(crate) fn new(keyspace: KeyspaceId) -> Self {
        Self {
            keyspace,
            began_at: None,
            rest: Some(index_bounds()),
            on_conflict: OnConflict::FailAtOnce,
        }
    }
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
