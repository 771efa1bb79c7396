//! Finds the keyspaces that have expired keys, without any cost for an idle store.
//!
//! The job in `purge` calls `Sweep::step` before it deletes anything. An expiring keyspace has
//! *index rows*, sorted by the time at which the job must look at their keys. The keyspace is *due*
//! once the first of those times has passed.
//!
//! A *sweep* reads the first index row of each expiring keyspace, which has its earliest time. Each
//! step covers a bounded number of keyspaces. The next sweep begins only when the store has been
//! written since the last one began, or when the earliest time that it found has passed. An idle
//! store therefore reads nothing, however many keyspaces it has.

use std::collections::BTreeMap;

use strandline_engine::{Index, KeyspaceId, Read, View};

use crate::keys::layout::{Deadline, Layout, due_bounds, split_index_key};

/// The most keyspaces that a sweep reads in one step. That takes a few milliseconds.
const STEP_KEYSPACES: usize = 2048;

/// The progress of the current sweep.
#[derive(Default)]
pub(crate) struct Sweep {
    /// The applied index when it began.
    began_at: Option<Index>,
    /// The keyspaces that it has yet to read, last first.
    unread: Vec<(KeyspaceId, Layout)>,
    /// The keyspaces that were due in the last step. They are read in each step until they are not.
    due: Vec<(KeyspaceId, Layout)>,
    /// The earliest deadline that it has found in the future.
    earliest: Deadline,
    /// The index row at which the purge of a keyspace continues while the disk is full.
    pub resume_at: BTreeMap<KeyspaceId, Vec<u8>>,
}

impl Sweep {
    /// Continues the sweep, and returns the keyspaces that were found to have work.
    pub(crate) fn step(&mut self, view: &View, now_ms: u64) -> Vec<(KeyspaceId, Layout)> {
        let is_outdated = self.began_at != Some(view.index()) || self.earliest.has_passed(now_ms);
        if self.unread.is_empty() && is_outdated {
            self.began_at = Some(view.index());
            self.unread = expiring_keyspaces(view);
            self.unread.reverse();
            self.earliest = Deadline::NEVER;
        }

        let mut keyspaces = self.unread.split_off(self.unread.len().saturating_sub(STEP_KEYSPACES));
        keyspaces.append(&mut self.due);
        keyspaces.sort_by_key(|(id, _)| *id);
        keyspaces.dedup_by_key(|(id, _)| *id);

        for (id, layout) in keyspaces {
            let deadline = earliest_deadline(view, id);
            if deadline.has_passed(now_ms) {
                self.due.push((id, layout));
            } else {
                self.earliest = self.earliest.min(deadline);
            }
        }
        let due = &self.due;
        self.resume_at.retain(|id, _| due.binary_search_by_key(id, |(id, _)| *id).is_ok());
        self.due.clone()
    }

    /// Returns when the first keyspace becomes due, if a complete sweep has seen the store at
    /// `applied` and none is due yet.
    pub(crate) fn next_due(&self, applied: Index) -> Option<Deadline> {
        let is_complete = self.unread.is_empty() && self.due.is_empty();
        (is_complete && self.began_at == Some(applied)).then_some(self.earliest)
    }
}

/// Lists the keyspaces whose keys can expire.
pub(crate) fn expiring_keyspaces(view: &View) -> Vec<(KeyspaceId, Layout)> {
    let layouts = view.keyspaces().into_iter().map(|(id, name)| (id, Layout::decode(&name)));
    layouts.filter(|(_, layout)| layout.expires()).collect()
}

/// Returns the time of a keyspace's first index row. If that cannot be read, the keyspace counts as
/// due, so that the purge reports the error.
fn earliest_deadline(view: &View, keyspace: KeyspaceId) -> Deadline {
    let index = due_bounds(Deadline::NEVER.0 - 1).to_range();
    let Some(row) = view.range(keyspace, index).next() else { return Deadline::NEVER };
    row.ok().and_then(|(key, _)| Some(split_index_key(&key)?.0)).unwrap_or(Deadline::PAST)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::testing::TestDisk;
    use crate::{Db, Keyspace};

    /// Regression: an idle store scanned every expiring keyspace once a second.
    #[test]
    fn keyspaces_are_read_again_only_after_a_write_or_a_deadline() {
        let db = TestDisk::new(strandline_disk::SimulatedDisk::new(1)).open("/db").unwrap();
        let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
        sessions.put_with_ttl("key", "", Duration::from_secs(60)).unwrap();
        let now_ms = db.store().now_ms();
        let step = |sweep: &mut Sweep, db: &Db, now_ms| {
            sweep.step(&db.store().view().unwrap(), now_ms).len()
        };

        let mut sweep = Sweep::default();
        assert_eq!(step(&mut sweep, &db, now_ms), 0);
        let deadline = sweep.earliest;
        assert_eq!(step(&mut sweep, &db, deadline.0), 1);
        assert_eq!(step(&mut sweep, &db, now_ms), 0);

        // A sweep that read the keyspace now would find it due.
        sweep.earliest = Deadline::NEVER;
        assert_eq!(step(&mut sweep, &db, deadline.0), 0);
        db.put("other", "").unwrap();
        assert_eq!(step(&mut sweep, &db, deadline.0), 1);
    }
}
