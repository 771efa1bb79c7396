//! Deletes expired keys in the background.
//!
//! A put with a time to live also writes an index row, which sorts by a
//! [time](Deadline::index_time) at or before the key's deadline. The put reads nothing, so the row
//! of an earlier put may remain. The job visits the index rows that are *due*, which means that
//! their time has passed. It deletes each, and then looks at the key:
//!
//! | the key | action |
//! |---|---|
//! | is missing, or has another deadline than the row | none, because the row was obsolete |
//! | has the row's deadline, which has passed | delete the key |
//! | has the row's deadline, which is in the future | write a new index row at exactly that deadline |
//!
//! Each call of `step` handles a bounded number of rows. It is a transaction, so a key that is
//! renewed meanwhile survives. In a replicated store only the leader does this, and only as far
//! as a majority of the clocks has certainly come.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use strandline_disk::canary;
use strandline_disk::pool::{JobClass, Next};
use strandline_disk::runtime::Job;
use strandline_engine as engine;
use strandline_engine::{KeyspaceId, Read};

use super::{abandoned, orphans};
use crate::commit::history::ReadSet;
use crate::commit::{Action, OnConflict, Reads, Write};
use crate::keys::layout::{
    Deadline, Layout, due_bounds, index_key, indexed_deadline, split_index_key,
};
use crate::keys::overlay::Layered;
use crate::keys::range::Bounds;
use crate::writer::Writer;
use crate::writer::backlog::sweep::expiring_keyspaces;
use crate::writer::backlog::{STEP_ROWS, STEP_SIZE};
use crate::writer::role::Appended;
use crate::{Error, Result};

/// How often the job looks for expired keys.
const INTERVAL: Duration = Duration::from_secs(1);

/// The longest sleep of the job in a local store that is not written. The timer does not follow a
/// clock that jumps ahead, as after a suspension.
const REST_MAX: Duration = Duration::from_secs(60);

/// The pause after a step that has to be repeated, or whose proposal is on its way.
const PAUSE: Duration = Duration::from_millis(10);

/// `delete_expired` gives up after this many conflicts in a row.
const CONFLICTS_MAX: usize = 1000;

/// Starts the job, which also drops [`abandoned`] keyspaces. In a local store without work it
/// sleeps. Wake it when a keyspace is abandoned, or when the first expiring keyspace is opened.
/// While it has set `is_resting`, also clear that and wake it after a commit.
pub(crate) fn start(writer: &Arc<Writer>, is_resting: Arc<AtomicBool>) -> Result<Job> {
    let weak = Arc::downgrade(writer);
    let slice = move || weak.upgrade().map_or(Next::WhenWoken, |writer| run(&writer, &is_resting));
    let job = writer.runtime().upkeep(JobClass::Commit, slice)?;
    let view = writer.engine().view();
    let has_work = !expiring_keyspaces(&view).is_empty() || !abandoned::list(&view).is_empty();
    if has_work || writer.role().has_remote_commits() {
        job.wake();
    }
    Ok(job)
}

/// One run of the job. It ignores errors and tries again later, because the program's own calls
/// report the errors of the store.
fn run(writer: &Writer, is_resting: &AtomicBool) -> Next {
    // Each commit would wake a job that rests, so it does not begin to while they keep coming.
    let applied = writer.engine().applied();
    let was_written = writer.sweep().next_due(applied).is_none();

    let mut has_failed = abandoned::discard(writer).is_err();
    let next = if writer.role().knows_time() {
        has_failed |= follow_clock(writer).is_err();
        step(writer, writer.clock().confirmed_ms()).0
    } else {
        Next::After(INTERVAL)
    };
    if orphans::step(writer) {
        return if writer.role().finishes_in_background() { Next::After(PAUSE) } else { Next::Now };
    }

    // A commit may find the flag clear just before it is set here. One more run follows at the
    // usual interval, which sees that commit.
    let is_quiet = !has_failed && !was_written && next == Next::After(INTERVAL);
    let rest = time_without_work(writer).filter(|_| is_quiet);
    let was_resting = is_resting.swap(rest.is_some(), Ordering::Relaxed);
    if next == Next::After(INTERVAL) && canary!("library/expiry-sleeps-for-ever") {
        return Next::WhenWoken;
    }
    rest.filter(|_| was_resting).map_or(next, Next::After)
}

/// Returns for how long only a commit can give the job work. A replica's commits come from other
/// nodes too, and do not wake the job.
fn time_without_work(writer: &Writer) -> Option<Duration> {
    if writer.role().has_remote_commits() || writer.orphans().waiting() > 0 {
        return None;
    }
    let applied = writer.engine().applied();
    let due = writer.sweep().next_due(applied)?;
    Some(
        Duration::from_millis(due.0.saturating_sub(writer.clock().confirmed_ms()))
            .clamp(INTERVAL, REST_MAX),
    )
}

/// If the clock is behind the deadline of a key that was [seen](strandline_engine::SeenExpired) as
/// expired, deletes the keys up to that deadline, so that the store can follow the clock.
pub(crate) fn follow_clock(writer: &Writer) -> Result<()> {
    let seen_ms = writer.clock().seen_expired_ms();
    if seen_ms <= writer.clock().lifted_ms() || writer.role().check_writable().is_err() {
        return Ok(());
    }

    // Nodes that have joined since may have put keys by the corrected time.
    if writer.role().is_only_writer() {
        writer.catch_up()?;
        for (keyspace, layout) in expiring_keyspaces(&writer.engine().view()) {
            delete_expired(writer, keyspace, &layout, seen_ms)?;
        }
        // A key may be gone because of a deletion at the level `Memory`.
        writer.sync()?;
    }
    writer.clock().forget_expired(seen_ms)
}

/// Deletes some keys that are due in each keyspace. Returns when to continue, and the first error.
pub(crate) fn step(writer: &Writer, now_ms: u64) -> (Next, Result<()>) {
    if !writer.role().is_leader() {
        return (Next::After(INTERVAL), Ok(()));
    }
    let keyspaces = writer.sweep().step(&writer.engine().view(), now_ms);

    let mut next = Next::After(INTERVAL);
    let mut outcome = Ok(());
    let mut unfinished = Vec::new();
    let mut unfinished_size = 0;
    for (position, (keyspace, layout)) in keyspaces.iter().enumerate() {
        let (snapshot, sequence) = writer.begin_visible();
        let mut resume_at = writer.sweep().resume_at.remove(keyspace);
        let planned = plan(writer, &snapshot, *keyspace, layout, now_ms, &mut resume_at);
        let appended = planned.and_then(|planned| {
            writer.sweep().resume_at.extend(resume_at.map(|start| (*keyspace, start)));
            unfinished_size += planned.1.encoded().len();
            append(writer, &snapshot, sequence, planned, OnConflict::FailAtOnce)
        });
        writer.end_transaction(sequence);

        // Closing the store waits for the job, which therefore never waits for other nodes.
        match appended {
            Ok(Some(appended @ Appended::Local(..))) => unfinished.push(appended),
            Ok(Some(_)) => next = Next::After(PAUSE),
            Ok(None) => {}
            Err(error) => outcome = outcome.and(Err(error)),
        }

        // The small deletions of many keyspaces share one sync.
        if unfinished_size >= STEP_SIZE || position + 1 == keyspaces.len() {
            unfinished_size = 0;
            for appended in unfinished.drain(..) {
                match writer.finish(appended) {
                    Ok(_) => next = Next::Now,
                    Err(error) => outcome = outcome.and(Err(error)),
                }
            }
        }
    }

    // A step that has only skipped rows writes nothing, but has more to do.
    if !matches!(next, Next::Now) && !writer.sweep().resume_at.is_empty() {
        next = Next::After(PAUSE);
    }
    (next, outcome)
}

/// Deletes all keys of a keyspace that have expired by `now_ms`, and waits until this node has
/// applied that. It works on any node, because each step is a transaction.
pub(crate) fn delete_expired(
    writer: &Writer,
    keyspace: KeyspaceId,
    layout: &Layout,
    now_ms: u64,
) -> Result<()> {
    let mut start = None;
    let mut conflicts = 0;
    loop {
        let (snapshot, sequence) = writer.begin()?;
        let mut resume_at = start.clone();
        let appended = plan(writer, &snapshot, keyspace, layout, now_ms, &mut resume_at)
            .and_then(|planned| append(writer, &snapshot, sequence, planned, OnConflict::Wait));
        writer.end_transaction(sequence);

        match appended.and_then(|appended| appended.map(|one| writer.finish(one)).transpose()) {
            Ok(None) if resume_at.is_none() => return Ok(()),
            Err(Error::KeyspaceDropped { .. } | Error::KeyspaceReplaced { .. }) => return Ok(()),
            // The background job is deleting the same keys, or one of them was put again.
            Err(Error::Conflict) if conflicts < CONFLICTS_MAX => conflicts += 1,
            outcome => {
                outcome?;
                start = resume_at;
                conflicts = 0;
            }
        }
    }
}

/// Returns the reads and the writes of one step.
fn plan(
    writer: &Writer,
    snapshot: &Layered,
    keyspace: KeyspaceId,
    layout: &Layout,
    now_ms: u64,
    resume_at: &mut Option<Vec<u8>>,
) -> Result<(ReadSet, engine::Batch)> {
    assert!(layout.expires(), "only an expiring keyspace has index rows");
    let mut batch = engine::Batch::new();
    let mut size = 0;

    // Moving an index row is a put, which a full disk refuses. Such rows are then skipped, so that
    // the keys behind them still expire. `resume_at` keeps each step from skipping the same rows
    // again.
    let can_move = !writer.engine().reserve().is_some_and(|reserve| reserve.is_full());
    let mut due = due_bounds(now_ms);
    if let Some(start) = resume_at.take().filter(|start| !can_move && due.contains(start)) {
        due.start = start;
    }

    for (count, row) in snapshot.view.range(keyspace, due.to_range()).enumerate() {
        let (index_row, value) = row?;
        if count == STEP_ROWS || size >= STEP_SIZE {
            if !can_move {
                *resume_at = Some(index_row);
            }
            break;
        }

        size += 2 * index_row.len();
        let Some((time, key)) = split_index_key(&index_row) else { continue };
        let deadline = indexed_deadline(time, &value);
        if !can_move && !deadline.has_passed(now_ms) {
            continue;
        }

        batch.delete(keyspace, &index_row)?;
        let row_key = layout.row_key(key.into());
        let row = snapshot.get(keyspace, &row_key)?;
        size += row.as_ref().map_or(0, |row| row.len());

        // A put leaves the index row of the old deadline behind, so only the data row can say
        // whether the key expires.
        let current = row.map(|row| layout.split(row)).transpose()?;
        let is_current = current.is_some_and(|(current, _)| current == deadline);
        if is_current || canary!("library/renewed-key-purged") {
            if deadline.has_passed(now_ms) {
                batch.delete(keyspace, &row_key)?;
            } else {
                batch.put(keyspace, &index_key(deadline, key), b"")?;
            }
        }
    }

    // Only the rows that the step changes count as read. A key that was merely found renewed is not
    // among them, so a key that is renewed all the time causes no conflict.
    let set = ReadSet::new(batch.ops().map(|op| (keyspace, Bounds::of_key(op.key))));
    Ok((set, batch))
}

/// Appends a transaction that has read `set` to the log, unless `batch` is empty.
pub(crate) fn append(
    writer: &Writer,
    snapshot: &Layered,
    sequence: u64,
    (set, batch): (ReadSet, engine::Batch),
    on_conflict: OnConflict,
) -> Result<Option<Appended>> {
    if batch.is_empty() {
        return Ok(None);
    }

    // An unconditional deletion could remove a key that was put again after the snapshot.
    assert!(!set.ranges().is_empty(), "a background deletion is validated against its reads");
    let reads = Reads {
        proof: writer.role().prove(&set, snapshot, Deadline::NEVER)?,
        set,
        snapshot: snapshot.clone(),
        sequence,
        is_speculative: false,
        on_conflict,
        deadline: Deadline::NEVER,
        forbids_puts: false,
        watch: OnceLock::new(),
    };
    let write = Write { reads: Some(reads.into()), ..Write::durable(Action::Batch(batch)) };
    writer.append(Arc::new(write)).map(Some)
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;

    use super::*;
    use crate::Keyspace;
    use crate::testing::TestDisk;

    const TTL: Duration = Duration::from_secs(1000);

    #[test]
    fn the_job_of_an_idle_store_sleeps_until_a_deadline_or_a_commit() {
        let db = TestDisk::new(SimulatedDisk::new(1)).open("/db").unwrap();
        let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
        let writer = db.store().writer().unwrap();
        let is_resting = AtomicBool::new(false);
        let sleeps = || {
            [(); 3].map(|()| match run(&writer, &is_resting) {
                Next::After(sleep) => sleep,
                next => panic!("{next:?}"),
            })
        };

        sessions.put_with_ttl("late", "", TTL).unwrap();
        assert_eq!(sleeps(), [INTERVAL, INTERVAL, REST_MAX]);
        sessions.put_with_ttl("soon", "", REST_MAX / 2).unwrap();
        let [first, _, last] = sleeps();
        assert!(first == INTERVAL && last <= REST_MAX / 2, "{first:?}, {last:?}");
    }

    #[test]
    fn a_commit_wakes_the_job_from_its_rest() {
        let db = crate::Db::temporary().unwrap();
        let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
        let is_resting = || db.store().is_purger_resting.load(Ordering::Relaxed);
        while !is_resting() {
            std::thread::sleep(PAUSE);
        }

        // Without the job, nothing but the commit changes the flag.
        db.store().stop_jobs();
        sessions.put_with_ttl("key", "", TTL).unwrap();
        assert!(!is_resting());
    }

    #[test]
    fn a_key_is_deleted_at_its_deadline_although_its_index_row_is_due_earlier() {
        let db = TestDisk::new(SimulatedDisk::new(1)).open("/db").unwrap();
        let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
        let writer = db.store().writer().unwrap();
        let keyspace = sessions.id_in(db.store()).unwrap();
        let rows_after_step = |now_ms| {
            step(&writer, now_ms).1.unwrap();
            writer.engine().view().range(keyspace, engine::Range::all()).count()
        };

        let deadline = writer.clock().now_ms() + TTL.as_millis() as u64;
        let mut batch = db.batch();
        batch.put_with_ttl(&sessions, "idle", "", TTL).unwrap();
        batch.put_with_ttl(&sessions, "renewed", "", TTL).unwrap();
        batch.commit().unwrap();

        // Each live key has two rows: its data and its index row.
        assert_eq!(rows_after_step(deadline - 1), 4);

        sessions.put_with_ttl("renewed", "", 10 * TTL).unwrap();
        assert_eq!(rows_after_step(deadline + 1000), 2);
        assert_eq!(rows_after_step(deadline + 10 * TTL.as_millis() as u64), 0);
    }

    #[test]
    fn the_keys_of_many_keyspaces_expire_with_a_few_syncs() {
        let disk = SimulatedDisk::new(1);
        let test_disk = TestDisk::new(Arc::clone(&disk));
        let db = test_disk.open("/db").unwrap();
        for number in 0..100 {
            let sessions: Keyspace = db.expiring_keyspace(&number.to_string()).unwrap();
            sessions.put_with_ttl("key", "", TTL).unwrap();
        }

        let mut feed = db.changes(db.position()).unwrap();
        let writes = disk.counters().durable_writes;
        disk.advance_clock(2 * TTL);
        test_disk.advance_clock(Duration::ZERO).unwrap();
        let writes = disk.counters().durable_writes - writes;
        assert!(writes < 20, "{writes} writes");
        assert_eq!(std::iter::from_fn(|| feed.try_next().unwrap()).count(), 100);
    }

    #[test]
    fn a_step_conflicts_with_an_ingestion_that_replaces_one_of_its_index_rows() {
        let db = TestDisk::new(SimulatedDisk::new(1)).open("/db").unwrap();
        let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
        let writer = db.store().writer().unwrap();
        let keyspace = sessions.id_in(db.store()).unwrap();
        let ingest = || {
            let mut ingestion = db.ingest();
            ingestion.put_with_ttl(&sessions, "key", vec![7; 1 << 20], TTL).unwrap();
            ingestion.commit().unwrap();
        };
        ingest();
        sessions.delete("key").unwrap();

        // The step plans to delete the index row that the deleted key has left. Before it commits,
        // the second ingestion writes that row again.
        let (snapshot, sequence) = writer.begin_visible();
        let later_ms = writer.clock().now_ms() + TTL.as_millis() as u64;
        let planned = plan(&writer, &snapshot, keyspace, sessions.layout(), later_ms, &mut None);
        ingest();
        let step = append(&writer, &snapshot, sequence, planned.unwrap(), OnConflict::FailAtOnce);
        assert!(matches!(step, Ok(Some(Appended::Conflict { .. }))));
    }

    #[test]
    fn a_row_that_a_full_disk_cannot_move_does_not_keep_other_keys_from_expiring() {
        let disk = SimulatedDisk::new(1);
        let db = TestDisk::new(Arc::clone(&disk)).open("/db").unwrap();
        let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
        let writer = db.store().writer().unwrap();
        let keyspace = sessions.id_in(db.store()).unwrap();

        let deadline = writer.clock().now_ms() + TTL.as_millis() as u64;
        sessions.put_with_ttl("alive", "", TTL).unwrap();
        sessions.put_with_ttl("expired", "", TTL / 2).unwrap();
        disk.set_capacity(Some(disk.used()));
        disk.advance_clock(TTL / 10);
        assert!(matches!(db.put("key", ""), Err(crate::Error::DiskFull(_))));

        // The index row of `alive` is due, but moving it needs space. Only that key's two rows must
        // remain.
        step(&writer, deadline - 1).1.unwrap();
        assert_eq!(writer.engine().view().range(keyspace, engine::Range::all()).count(), 2);
    }

    #[test]
    fn the_rows_that_a_full_disk_cannot_move_count_toward_a_step() {
        let disk = SimulatedDisk::new(1);
        let db = TestDisk::new(Arc::clone(&disk)).open("/db").unwrap();
        let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
        let writer = db.store().writer().unwrap();

        let deadline = writer.clock().now_ms() + TTL.as_millis() as u64;
        let mut batch = db.batch();
        for key in 0..STEP_ROWS * 3 / 2 {
            batch.put_with_ttl(&sessions, key.to_string(), "", TTL).unwrap();
        }
        batch.commit().unwrap();
        disk.set_capacity(Some(disk.used()));
        disk.advance_clock(TTL / 10);
        assert!(matches!(db.put("key", ""), Err(crate::Error::DiskFull(_))));

        for unfinished in [1, 0] {
            step(&writer, deadline - 1).1.unwrap();
            assert_eq!(writer.sweep().resume_at.len(), unfinished);
        }
    }
}
