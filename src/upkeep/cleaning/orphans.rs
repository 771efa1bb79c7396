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

use strandline_engine as engine;
use strandline_engine::{KeyspaceId, Read};

use super::purge;
use crate::commit::OnConflict;
use crate::commit::history::ReadSet;
use crate::keys::layout::{Layout, data_key, split_index_key};
use crate::keys::overlay::Layered;
use crate::keys::range::Bounds;
use crate::writer::Writer;
use crate::writer::backlog::laps::Lap;
use crate::writer::backlog::{STEP_ROWS, STEP_SIZE};
use crate::writer::role::Appended;
use crate::{Error, Result};

/// The job continues without its usual pause after a step that has removed this many rows.
const HURRY_ROWS: usize = STEP_ROWS / 4;

/// The numbers of index rows that were visited, and of those that had no key.
#[derive(Default)]
struct Counts {
    visited: usize,
    removed: usize,
}

/// Visits up to `limit` rows, and appends a transaction that removes the orphans to the log. An
/// error ends the lap.
fn advance(
    lap: &mut Lap,
    writer: &Writer,
    limit: usize,
    counts: &mut Counts,
) -> Result<Option<Appended>> {
    let (snapshot, sequence) = writer.begin_visible();
    lap.began_at.get_or_insert(sequence);

    let appended = visit(lap, &snapshot, limit, counts)
        .and_then(|planned| purge::append(writer, &snapshot, sequence, planned, lap.on_conflict));
    writer.end_transaction(sequence);
    appended
}

fn visit(
    lap: &mut Lap,
    snapshot: &Layered,
    limit: usize,
    counts: &mut Counts,
) -> Result<(ReadSet, engine::Batch)> {
    let keyspace = lap.keyspace;
    let rest = lap.rest.take().expect("a finished lap does not advance");
    let mut reads = Vec::new();
    let mut batch = engine::Batch::new();

    for (count, row) in snapshot.view.range(keyspace, rest.to_range()).enumerate() {
        let (index_row, _) = row?;
        if count == limit || 2 * batch.encoded().len() >= STEP_SIZE {
            lap.rest = Some(Bounds { start: index_row, ..rest });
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

/// Advances some laps. Returns whether that was worth continuing soon.
pub(crate) fn step(writer: &Writer) -> bool {
    let mut counts = Counts::default();
    let waiting = writer.orphans().waiting();
    for _ in 0..waiting.min(STEP_ROWS) {
        let Some((mut lap, limit)) = writer.orphans().take() else { break };
        let passed_before = counts.visited - counts.removed;

        // Errors are ignored: the program's own calls report those of the store, and the purge
        // removes the rows eventually. Only a local write is awaited. Closing the store waits for
        // this job, which therefore must not wait for other nodes.
        if let Ok(Some(appended @ Appended::Local(..))) =
            advance(&mut lap, writer, limit, &mut counts)
        {
            let _ = writer.finish(appended);
        }
        writer.orphans().give_back(lap, counts.visited - counts.removed - passed_before);
        if counts.visited >= STEP_ROWS {
            break;
        }
    }
    counts.removed >= HURRY_ROWS
}

/// Runs a whole lap now, without needing credit. Returns whether it has removed every orphan.
pub(crate) fn run(
    writer: &Writer,
    keyspace: KeyspaceId,
    cancel: &engine::CancelToken,
) -> Result<bool> {
    let mut is_complete = true;
    let mut lap = Lap { on_conflict: OnConflict::Wait, ..Lap::new(keyspace) };
    while lap.rest.is_some() {
        cancel.check()?;
        let appended = advance(&mut lap, writer, STEP_ROWS, &mut Counts::default())?;
        match appended.map(|appended| writer.finish(appended)) {
            None | Some(Ok(_)) => {}
            // Somebody has put one of the keys again. The other rows wait for a later lap.
            Some(Err(Error::Conflict)) => is_complete = false,
            Some(Err(error)) => return Err(error),
        }
    }
    Ok(is_complete)
}
