//! A child that is one node of a replicated store.
//!
//! It runs the writers, the reader and the compactor of a local store, and these threads:
//!
//! | Thread | Work |
//! |---|---|
//! | two burst writers | have up to 16,384 async writes in flight each |
//! | the follower | checks in the change feed that no write is applied twice or out of order |
//! | the answerer | checks that a read has the writes that the parent knows from all nodes |
//! | the watcher | reports the node's [`Role`] |
//!
//! A writer must know the outcome of each write, because its writes are numbered. Requests
//! therefore never time out. Every fault ends, so each request must succeed, and any error is a
//! finding.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use futures_lite::future::{block_on, poll_once};
use strandline::replicated::{Group, NodeOptions};
use strandline::{Change, Commit, Db, Durability, Error, Options};
use strandline_disk::random::Random;
use strandline_disk::sync::lock;

use super::options::{self, pick};
use super::store::{BALANCES, DATA, HEADS, Result, Store, number_in};
use super::{Life, check_recovered, done, open, send, spawn, stop};
use crate::FailureKind;
use crate::disk::life::{Activity, Event, Plan, Replicas, Role, Stop, Task};
use crate::disk::workload::{BULK_WRITERS, Call, Counts, WRITERS, Writer};

/// It is longer than the parent waits for a node that hangs.
const TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const BURST_WRITERS: usize = 2;
/// A burst has up to 2^14 writes.
const BURST_LEN_LOG_MAX: u64 = 14;
/// How often the threads that wait look at the status of the node and for the end of the life.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The reads that the parent has ordered. It adds one for each answer, and one after each pause.
static READS: Mutex<VecDeque<Counts>> = Mutex::new(VecDeque::new());
static READ_QUEUED: Condvar = Condvar::new();

pub(super) fn queue_read(acknowledged: Counts) {
    lock(&READS).push_back(acknowledged);
    READ_QUEUED.notify_one();
}

pub(super) fn live(plan: &Plan, replicas: &Replicas, random: &mut Random) -> Result {
    send(&Event::Opening);
    let store = join(plan, &choose_options(plan, replicas, random))
        .map_err(|stop| stop.during("the store does not open"))?;
    let counts = check_recovered(plan, &store, random)?;

    if plan.task == Task::Verify {
        send(&Event::Digest(digest(store.db(), &counts)?));
        // The other nodes need a majority for their checks. The parent kills all of them.
        loop {
            std::thread::park();
        }
    }
    work(&Life::new(plan, &store, Durability::Disk, counts), random);
    store.close().map_err(|stop| stop.during("the store does not close"))
}

/// The log is short, so that a node soon needs a snapshot. Snapshots are slow, so that a fault can
/// hit one: all data takes a quarter of a second or two seconds.
fn choose_options(plan: &Plan, replicas: &Replicas, random: &mut Random) -> Options {
    let addresses: Vec<_> = replicas.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let bytes = plan.workload.bytes();
    let node = NodeOptions::new(&addresses[plan.node], &addresses.join(","))
        .cluster_name(&replicas.cluster_name)
        .join_timeout(TIMEOUT)
        .request_timeout(TIMEOUT)
        .retention_bytes(1 << 20)
        .snapshot_bytes_per_second(pick(random, &[4 * bytes, bytes / 2]));

    // Only whole segments are trimmed, and only after their entries have been flushed.
    options::choose(plan, Durability::Disk, random)
        .memtable_size(pick(random, &[1 << 20, 1 << 20, 4 << 20]))
        .with_engine(|options| options.wal.segment_size = 4 << 20)
        .replicated(node)
}

/// Opens the replica, and returns once the writes of the node's last life have their outcome.
fn join(plan: &Plan, options: &Options) -> Result<Store> {
    let db = open(plan, options)?;
    let group = db.group().expect("the store is replicated");
    let nodes = plan.nodes();
    std::thread::spawn(move || watch(&group, nodes).unwrap_or_else(|reason| stop(reason)));

    // A write of the killed process may still be on its way. The replicas refuse it once they have
    // applied a write of this process.
    db.keyspace("starts")?.put(plan.node.to_string(), "")?;
    Store::new(db, plan.workload)
}

/// Reports each change of the node's role, until the store is closed or has failed.
fn watch(group: &Group, nodes: usize) -> Result {
    let mut reported = Role::default();
    loop {
        let status = match group.status() {
            Err(Error::Closed) => return Ok(()),
            status => status?,
        };
        if let Some(failure) = status.failure {
            return Err(Stop::unexpected(failure).during("the replica has stopped"));
        }
        if let Some((_, conflict)) = status.diverged.into_iter().next() {
            return Err(Stop::Finding(FailureKind::LostCommit, conflict));
        }

        let role = Role {
            is_leader: status.leader == Some(status.node),
            is_receiving_snapshot: status.is_receiving_snapshot,
            has_all_voters: status.voters.len() == nodes && status.learners.is_empty(),
        };
        if std::mem::replace(&mut reported, role) != role {
            send(&Event::Role(role));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Hashes the state of a replica whose keys have been checked. All but the balances follow from the
/// counts.
fn digest(db: &Db, counts: &Counts) -> Result<u64> {
    let mut hasher = DefaultHasher::new();
    counts.hash(&mut hasher);
    for pair in db.keyspace(BALANCES)?.iter() {
        let (account, balance) = pair?;
        (account, &balance[..]).hash(&mut hasher);
    }
    Ok(hasher.finish())
}

/// Returns once the store is to be closed, and every thread has ended.
fn work(life: &Life<'_>, random: &mut Random) {
    let plan = life.plan;
    let own = |ids: std::ops::Range<usize>| {
        ids.filter(|id| plan.owns(*id)).map(|id| plan.workload.writer(id))
    };
    let (bulk, small, bursting) = if plan.has_witness {
        (1, 2, 0)
    } else {
        (pick(random, &[1, WRITERS]), pick(random, &[1, WRITERS]), BURST_WRITERS)
    };

    std::thread::scope(|scope| {
        let small_writers = own(BULK_WRITERS..WRITERS).skip(BURST_WRITERS).take(small);
        for writer in own(0..BULK_WRITERS).take(bulk).chain(small_writers) {
            spawn(scope, "while writing", random, move |random| life.write(&writer, random));
        }
        for writer in own(BULK_WRITERS..WRITERS).take(bursting) {
            spawn(scope, "in a burst", random, move |random| write_bursts(life, &writer, random));
        }

        spawn(scope, "while reading", random, |random| life.read(random));
        spawn(scope, "while reading", random, |_| answer_reads(life));
        spawn(scope, "in the change feed", random, |_| follow(life));
        if !plan.has_witness {
            spawn(scope, "while compacting", random, |random| life.compact(random));
        }
    });
    life.check_background();
}

/// Submits many writes at once. They must take effect in that order, so that the store still has
/// the first `count` of them at any time.
fn write_bursts(life: &Life<'_>, writer: &Writer, mut random: Random) -> Result {
    let mut count = life.at_start[writer.id()];
    while life.pause(&mut random, 500) {
        life.await_throttle(true);
        let len = 1 << (1 + random.below(BURST_LEN_LOG_MAX));
        let mut in_flight = Vec::new();
        for number in count..count + len {
            let batch = life.store.batch(writer, number, &writer.write(number))?;
            let mut commit = Box::pin(batch.commit_async());
            // The first poll submits the write.
            in_flight.push((block_on(poll_once(&mut commit)), commit));
        }

        for (outcome, commit) in in_flight {
            outcome.unwrap_or_else(|| block_on(commit))?;
            count += 1;
            life.acknowledge(writer, count, true);
        }
        done(Activity::Burst);
    }
    Ok(())
}

/// Checks that snapshots have the writes that any node has acknowledged before them. It reads only
/// the heads, so that it can do so often.
fn answer_reads(life: &Life<'_>) -> Result {
    while !life.is_over() {
        let waited =
            READ_QUEUED.wait_timeout_while(lock(&READS), POLL_INTERVAL, |reads| reads.is_empty());
        let Some(acknowledged) = waited.ok().and_then(|(mut reads, _)| reads.pop_front()) else {
            continue;
        };

        let view = life.store.view();
        for writer in life.plan.workload.writers() {
            let count = acknowledged[writer.id()];
            let mut later = view.head(&writer)?..count;
            if let Some(number) = later.find(|number| writer.write(*number).call != Call::Single) {
                return Err(Stop::wrong(format!(
                    "stale read: a snapshot lacks write {} of writer {}, but {count} were \
                     acknowledged before it",
                    number + 1,
                    writer.id()
                )));
            }
            // The reader compares whole blocks with these counts.
            life.acknowledged[writer.id()].fetch_max(count, SeqCst);
        }
        done(Activity::CurrentRead);
    }
    Ok(())
}

/// Follows the commits that this node applies. A put that is applied twice in a row leaves the same
/// state, so only the feed shows it.
fn follow(life: &Life<'_>) -> Result {
    let db = life.store.db();
    let mut applied = Applied::default();
    let mut unreported = 0;

    while !life.is_over() {
        // A snapshot replaces the log, and a short log can overtake the feed.
        let mut feed = match db.changes(db.position()) {
            Err(Error::ChangesTrimmed { .. }) => continue,
            feed => feed?,
        };
        while !life.is_over() {
            match feed.next_timeout(POLL_INTERVAL) {
                Ok(Some(commit)) => applied.add(&commit)?,
                Ok(None) => continue,
                Err(Error::ChangesTrimmed { .. }) => break,
                Err(error) => return Err(error.into()),
            }

            unreported += 1;
            if unreported == 100 {
                send(&Event::Done(Activity::FollowedCommit, std::mem::take(&mut unreported)));
            }
        }
    }
    Ok(())
}

/// A lower bound on the number of each writer's writes that have been applied. It stays one if the
/// feed omits commits, or does not show the keys of an ingestion.
#[derive(Default)]
struct Applied(Counts);

impl Applied {
    /// Fails if a commit has a head that the earlier commits have already reached.
    fn add(&mut self, commit: &Commit) -> Result {
        if let [Change::Put { keyspace, key, .. } | Change::Delete { keyspace, key }] =
            &commit.changes[..]
            && DATA.contains(&keyspace.as_str())
        {
            self.0[writer_of(key)?] += 1;
        }

        for change in &commit.changes {
            let Change::Put { keyspace, key, value, .. } = change else { continue };
            if keyspace != HEADS {
                continue;
            }
            let writer = writer_of(key)?;
            let head = number_in(Some(value.clone()))?;
            let before = std::mem::replace(&mut self.0[writer], head);
            if head <= before {
                return Err(Stop::wrong(format!(
                    "a write was applied twice or out of order: commit {} is write {head} of \
                     writer {writer}, but follows {before} of its writes",
                    commit.position
                )));
            }
        }
        Ok(())
    }
}

/// Every key of a writer starts with its id in two digits.
fn writer_of(key: &[u8]) -> Result<usize> {
    let id = key.get(..2).and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
    id.filter(|id| *id < WRITERS)
        .ok_or_else(|| Stop::wrong(format!("no writer has the key {}", key.escape_ascii())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::workload::Workload;

    #[test]
    fn a_write_that_is_applied_twice_in_a_row_is_noticed() {
        let workload = Workload::new(1, 0);
        let writer = workload.writer(BULK_WRITERS);
        let first = |call| (1..).find(|number| writer.write(*number).call == call);

        for repeated in [None, first(Call::Single), first(Call::Transaction)] {
            let store = Store::new(Db::temporary().unwrap(), workload).unwrap();
            let mut feed = store.db().changes(store.db().position()).unwrap();
            let mut numbers: Vec<_> = (0..50).chain(repeated).collect();
            numbers.sort_unstable();

            let mut applied = Applied::default();
            let outcome = numbers.into_iter().try_for_each(|number| {
                store.batch(&writer, number, &writer.write(number))?.commit()?;
                applied.add(&feed.try_next()?.unwrap())
            });
            assert_eq!(outcome.is_err(), repeated.is_some(), "{repeated:?}: {outcome:?}");
        }
    }
}
