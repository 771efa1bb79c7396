//! Deletes expired keys in the background.
//!
//! A put writes an index row for its deadline, without reading or removing the row of an earlier
//! put. The job visits the index rows that are due, and deletes a key only if it still has that
//! deadline. Each step is a transaction, so a key that is renewed meanwhile survives. In a replicated
//! store only the leader does this, by its own clock.

use std::sync::Arc;
use std::time::Duration;

use strandline_disk::pool::{Job, Lane, Next};
use strandline_engine as engine;
use strandline_engine::{KeyspaceId, Read};

use super::writer::{Appended, Writer};
use crate::Result;
use crate::keys::layout::{Deadline, Layout, due_bounds, split_index_key};
use crate::keys::overlay::Layered;
use crate::keys::range::Bounds;
use crate::write::history::ReadSet;
use crate::write::{Action, Reads, Write};

/// How often the job looks for expired keys.
const INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a step that has to be repeated, or whose proposal is on its way.
const PAUSE: Duration = Duration::from_millis(10);

/// A step ends after this many index rows, or after it has read this many bytes.
const STEP_ROWS: usize = 1024;
const STEP_SIZE: usize = 4 << 20;

/// Starts the job. Wake it when an expiring keyspace has been created.
pub(crate) fn start(writer: &Arc<Writer>) -> Result<Job> {
    let weak = Arc::downgrade(writer);
    let slice = move || weak.upgrade().map_or(Next::WhenWoken, |writer| run(&writer));
    let job = Job::new(Lane::Commit, slice)?;
    if writer.is_replicated() || !expiring_keyspaces(writer).is_empty() {
        job.wake();
    }
    Ok(job)
}

fn expiring_keyspaces(writer: &Writer) -> Vec<(KeyspaceId, Layout)> {
    let all = writer.engine().view().keyspaces().into_iter();
    let layouts = all.map(|(id, name)| (id, Layout::decode(&name)));
    layouts.filter(|(_, layout)| layout.expires()).collect()
}

/// Reads and writes report the errors of the store, so the job only tries again later.
fn run(writer: &Writer) -> Next {
    step(writer, writer.now_ms()).0
}

/// Deletes some keys that are due in each keyspace. Returns when to continue, and the first error.
pub(crate) fn step(writer: &Writer, now_ms: u64) -> (Next, Result<()>) {
    let keyspaces = expiring_keyspaces(writer);
    if keyspaces.is_empty() && !writer.is_replicated() {
        return (Next::WhenWoken, Ok(()));
    }

    let mut next = Next::After(INTERVAL);
    let mut outcome = Ok(());
    for (keyspace, layout) in keyspaces.iter().filter(|_| writer.is_leader()) {
        let (snapshot, sequence) = writer.begin_visible();
        let write = prepare(writer, &snapshot, sequence, *keyspace, layout, now_ms);
        let appended = write.and_then(|write| write.map(|write| writer.append(write)).transpose());
        writer.end_transaction(sequence);

        // Closing the store waits for the job, which therefore never waits for other nodes.
        match appended {
            Ok(Some(appended @ Appended::Local(..))) => match writer.finish(appended) {
                Ok(_) => next = Next::Now,
                Err(error) => outcome = outcome.and(Err(error)),
            },
            Ok(Some(_)) => next = Next::After(PAUSE),
            Ok(None) => {}
            Err(error) => outcome = outcome.and(Err(error)),
        }
    }
    (next, outcome)
}

/// Returns the transaction of one step, unless nothing is due.
#[cfg_attr(not(feature = "replicated"), expect(unused_variables))]
fn prepare(
    writer: &Writer,
    snapshot: &Layered,
    sequence: u64,
    keyspace: KeyspaceId,
    layout: &Layout,
    now_ms: u64,
) -> Result<Option<Arc<Write>>> {
    let mut batch = engine::Batch::new();
    let mut size = 0;
    let due = snapshot.view.range(keyspace, due_bounds(now_ms).to_range());
    for row in due.take(STEP_ROWS) {
        let (index_key, _) = row?;
        batch.delete(keyspace, &index_key)?;
        size += 2 * index_key.len();

        if let Some((deadline, key)) = split_index_key(&index_key)
            && let row_key = layout.row_key(key.into())
            && let Some(row) = snapshot.get(keyspace, &row_key)?
        {
            size += row.len();
            if layout.split(row)?.0 == deadline {
                batch.delete(keyspace, &row_key)?;
            }
        }
        if size >= STEP_SIZE {
            break;
        }
    }
    if batch.is_empty() {
        return Ok(None);
    }

    // Only the deleted rows count as read. A key that is renewed all the time causes no conflict.
    let set = ReadSet::new(batch.ops().map(|op| (keyspace, Bounds::of_key(op.key))));
    let reads = Reads {
        #[cfg(feature = "replicated")]
        proof: match writer.replica() {
            Some(_) => crate::replicated_log::proof::prove(&set, snapshot)?,
            None => Vec::new(),
        },
        set,
        snapshot: snapshot.clone(),
        sequence,
        is_speculative: false,
        is_retried: true,
        deadline: Deadline::NEVER,
    };
    Ok(Some(Arc::new(Write { reads: Some(reads), ..Write::durable(Action::Batch(batch)) })))
}
