//! Removes the index rows of deleted keys from expiring keyspaces.
//!
//! A deletion reads nothing, so it leaves the index rows of its keys behind, which the [purge]
//! would remove only when they are due. The node that has made the deletion therefore walks once
//! through the index. That is a *lap*. It advances by one step in each run of the purge's job, and
//! that job hurries only while the steps find enough to remove. The work thus follows the number of
//! deletions. A lap that a restart interrupts leaves its rows to the purge.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use strandline_engine as engine;
use strandline_engine::{KeyspaceId, Read};

use super::purge::{self, STEP_ROWS, STEP_SIZE};
use super::writer::{Appended, Writer};
use crate::keys::layout::{data_key, index_bounds, split_index_key};
use crate::keys::overlay::Layered;
use crate::keys::range::Bounds;
use crate::write::history::ReadSet;
use crate::write::lock;
use crate::{Error, Result};

/// The job hurries after a step that has removed this many rows.
const HURRY_ROWS: usize = STEP_ROWS / 4;

/// The keyspaces that need a lap.
#[derive(Default)]
pub(crate) struct Orphans(Mutex<State>);

#[derive(Default)]
struct State {
    /// The sequence number of the last deletion in each keyspace that is in `laps`.
    deleted_at: BTreeMap<KeyspaceId, u64>,
    /// The keyspaces take turns, so that a large one does not hold up the others.
    laps: VecDeque<Lap>,
}

impl Orphans {
    /// Notes that the write with this sequence number deletes keys in `keyspace`.
    pub(crate) fn request(&self, keyspace: KeyspaceId, sequence: u64) {
        let mut state = lock(&self.0);
        if state.deleted_at.insert(keyspace, sequence).is_none() {
            state.laps.push_back(Lap::new(keyspace));
        }
    }

    fn take(&self) -> Option<Lap> {
        lock(&self.0).laps.pop_front()
    }

    /// Puts a lap back. A finished one begins again if it has missed a deletion.
    fn give_back(&self, lap: Lap) {
        let mut state = lock(&self.0);
        if lap.rest.is_some() {
            state.laps.push_back(lap);
        } else if state.deleted_at.get(&lap.keyspace) > lap.began_at.as_ref() {
            state.laps.push_back(Lap::new(lap.keyspace));
        } else {
            state.deleted_at.remove(&lap.keyspace);
        }
    }
}

struct Lap {
    keyspace: KeyspaceId,
    /// The sequence number of the first step's snapshot.
    began_at: Option<u64>,
    /// The index rows that are still to be visited.
    rest: Option<Bounds>,
    /// Whether a step that conflicts waits until the other write is visible.
    may_wait: bool,
}

/// The numbers of index rows that were visited, and of those that had no key.
#[derive(Default)]
struct Counts {
    visited: usize,
    removed: usize,
}

impl Lap {
    fn new(keyspace: KeyspaceId) -> Self {
        Self { keyspace, began_at: None, rest: Some(index_bounds()), may_wait: false }
    }

    /// Visits the next rows, and appends the removal of those without a key. An error ends the lap.
    fn advance(&mut self, writer: &Writer, counts: &mut Counts) -> Result<Option<Appended>> {
        let (snapshot, sequence) = writer.begin_visible();
        self.began_at.get_or_insert(sequence);

        let appended = self.visit(&snapshot, counts).and_then(|(reads, batch)| {
            let write =
                purge::transaction(writer, &snapshot, sequence, reads, batch, self.may_wait)?;
            write.map(|write| writer.append(write)).transpose()
        });
        writer.end_transaction(sequence);
        appended
    }

    fn visit(
        &mut self,
        snapshot: &Layered,
        counts: &mut Counts,
    ) -> Result<(ReadSet, engine::Batch)> {
        let keyspace = self.keyspace;
        let rest = self.rest.take().expect("a finished lap does not advance");
        let mut reads = Vec::new();
        let mut batch = engine::Batch::new();

        for (count, row) in snapshot.view.range(keyspace, rest.to_range()).enumerate() {
            let (index_row, _) = row?;
            if count == STEP_ROWS || 2 * batch.encoded().len() >= STEP_SIZE {
                self.rest = Some(Bounds { start: index_row, ..rest });
                break;
            }
            counts.visited += 1;

            let Some((_, key)) = split_index_key(&index_row) else { continue };
            let row_key = data_key(key);
            if snapshot.view.value_len(keyspace, &row_key)?.is_none() {
                batch.delete(keyspace, &index_row)?;
                reads.push((keyspace, Bounds::of_key(&row_key)));
                counts.removed += 1;
            }
        }
        Ok((ReadSet::new(reads.into_iter()), batch))
    }
}

/// Advances some laps. Returns whether that was worth continuing soon.
pub(super) fn step(writer: &Writer) -> bool {
    let mut counts = Counts::default();
    let waiting = lock(&writer.orphans().0).laps.len();
    for _ in 0..waiting.min(STEP_ROWS) {
        let Some(mut lap) = writer.orphans().take() else { break };

        // Reads and writes report the errors of the store, and the rows come due anyway. Closing
        // the store waits for the job, which therefore never waits for other nodes.
        if let Ok(Some(appended @ Appended::Local(..))) = lap.advance(writer, &mut counts) {
            let _ = writer.finish(appended);
        }
        writer.orphans().give_back(lap);
        if counts.visited >= STEP_ROWS {
            break;
        }
    }
    counts.removed >= HURRY_ROWS
}

/// Runs a whole lap now.
pub(crate) fn run(writer: &Writer, keyspace: KeyspaceId) -> Result<()> {
    let mut lap = Lap { may_wait: true, ..Lap::new(keyspace) };
    while lap.rest.is_some() {
        let appended = lap.advance(writer, &mut Counts::default())?;
        match appended.map(|appended| writer.finish(appended)) {
            // Somebody has put one of the keys again. The other rows wait for a later lap.
            None | Some(Ok(_) | Err(Error::Conflict)) => {}
            Some(Err(error)) => return Err(error),
        }
    }
    Ok(())
}
