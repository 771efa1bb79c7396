//! The background thread: active expiry, deletion of flushed databases, periodic syncs and log
//! retention.
//!
//! Several times a second it looks for rows to delete and proposes a request for each backlog. The
//! executor decides which rows when it runs the request. Clients and the thread's other duties get
//! a turn between requests, whose size follows the writes of the clients.
//!
//! Only a leader or primary proposes deletions (see [`Store::may_clean_up`]).
//!
//! Keys are found in expiry order rather than by sampling, so expired keys never linger.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_engine::{Engine, Index, Result};
use strandline_node::platform::clock::{self, Instant};
use strandline_node::platform::thread;
use strandline_redis::executor::expiry::{ActiveExpiry, Due};
use strandline_replication::{MemberRole, PeerStatus};
use strandline_wal::Space;

use crate::connection::Server;
use crate::core::Store;
use crate::core::stores::Deletion;
use crate::replicaof::store::StandaloneStore;
use crate::replicaof::store::retention::Retention;
use crate::runtime::caches::{self, CacheWatch};
use crate::runtime::import_watch::ImportWatch;
use crate::runtime::mark_watch::MarkWatch;
use crate::runtime::slot_watch::SlotWatch;

/// The interval between checks. Expired keys are hidden at once; deleting them only frees space.
const PERIOD: Duration = Duration::from_millis(100);
/// The interval between scans from the start of the expiry index. After the clock is set back, keys
/// can expire before the current scan position.
const FULL_PERIOD: Duration = Duration::from_secs(60);
/// The interval between measurements of the backlogs of deletion.
const MEASURE_PERIOD: Duration = Duration::from_secs(1);
/// The interval between syncs of writes that were acknowledged from memory.
const SYNC_PERIOD: Duration = Duration::from_secs(1);

/// Writers that wait for a replica go on after this many milliseconds, even if this thread hangs.
const THROTTLE_MS: u64 = 1000;

/// A large enough memtable is flushed after this long without writes. Until a flush, neither
/// deleted data nor the log frees its space.
const IDLE_FLUSH_AFTER: Duration = Duration::from_secs(60);
const IDLE_FLUSH_BYTES_MIN: u64 = 1 << 20;

/// The memtable is also flushed after this much log growth. Writes without effect, such as `SET NX`
/// of an existing key, fill the log but not the memtable.
const FLUSHED_WITHIN: u64 = 1 << 30;

/// Tracks write activity, to decide when to flush.
struct Writes {
    applied: Index,
    /// The time of the last observed change.
    since: Instant,
    flushed: Index,
    /// The log's written bytes at that time.
    log_bytes: u64,
}

impl Writes {
    fn check(&mut self, db: &Engine, log_bytes: u64) {
        let applied = db.applied();
        let flushed = db.flushed();
        if applied != self.applied {
            self.applied = applied;
            self.since = Instant::now();
        } else if self.since.elapsed() > IDLE_FLUSH_AFTER {
            self.since = Instant::now();
            if db.stats().0.active_bytes >= IDLE_FLUSH_BYTES_MIN {
                db.request_flush();
            }
        }
        let is_long = log_bytes - self.log_bytes > FLUSHED_WITHIN;
        if flushed != self.flushed || is_long {
            self.flushed = flushed;
            self.log_bytes = log_bytes;
        }
        if is_long && flushed < applied {
            db.request_flush();
        }
    }
}

/// Logs when the log runs out of space and when it recovers.
fn log_space_change(space: Space, before: &mut Space, has_copies: bool) {
    // A log that stops or resumes is reported elsewhere.
    if space == Space::Poisoned || std::mem::replace(before, space) == space {
        return;
    }
    match space {
        Space::Normal => tracing::info!("disk space is available again: accepting writes"),
        Space::Full if has_copies => tracing::warn!(
            "the disk is full: if the other nodes have space, this one falls behind and stops \
             serving; enlarge the disk or free other space on it"
        ),
        Space::Full => tracing::warn!(
            "the disk is full: this node accepts no writes that add data; reads and deletions \
             continue, and writes resume when you delete keys or free other space; if the disk \
             shows free space, `strandline cluster status` looks for the cause"
        ),
        _ => tracing::warn!("the log is not accepting writes: {space:?}"),
    }
}

/// Warns once about a node that lags by more than the `kept_max` bytes that a witness retains.
fn log_witness_lag(peers: &[PeerStatus], kept_max: u64, has_warned: &mut bool) {
    let has_witness = peers.iter().any(|peer| peer.role == MemberRole::Witness);
    let lags = |peer: &&PeerStatus| peer.role == MemberRole::Voter && peer.lag_bytes > kept_max;
    let lagging = peers.iter().find(lags).filter(|_| has_witness);

    if let Some(peer) = lagging
        && !*has_warned
    {
        tracing::warn!(
            node = %peer.id,
            "this node lags by more log than a witness retains (retention-bytes-max): until it \
             catches up, the oldest of those entries are only on the leader's disk"
        );
    }
    *has_warned = lagging.is_some();
}

/// Warns if the clock has gone back since `before_ms`, and returns whether it has.
fn log_clock_step(now_ms: u64, before_ms: &mut u64) -> bool {
    let step_ms = std::mem::replace(before_ms, now_ms).saturating_sub(now_ms);
    if step_ms > 0 {
        tracing::warn!(
            step_ms,
            "the clock was set back: unless a majority of other nodes keeps the time, keys expire \
             later"
        );
    }
    step_ms > 0
}

/// Runs until shutdown is requested.
pub fn run(server: &Arc<Server>) {
    let mut all: Vec<Duties> = Vec::new();
    let mut rest = PERIOD;
    let mut clock_ms = clock::now_ms();
    let mut password = super::password::PasswordWatch::default();
    while !server.shutdown.is_asked() {
        thread::sleep(rest);
        log_clock_step(clock::now_ms(), &mut clock_ms);
        server.replicaof.refresh_admission(&server.core);
        password.check(server);
        crate::backup::review(&server.backups);
        caches::limit_tables(server);
        server.request_memory.set_groups(server.stores.all().len());

        let mut known = std::mem::take(&mut all);
        for store in server.stores() {
            let position = known.iter().position(|duties| Arc::ptr_eq(&duties.store, &store));
            all.push(position.map_or_else(|| Duties::new(store), |at| known.swap_remove(at)));
        }

        let begun = Instant::now();
        let due: Vec<_> = all.iter_mut().map(|duties| duties.perform(server)).collect();
        let slices = delete(all.iter().map(|duties| &*duties.store).zip(&due));

        rest = PERIOD;
        for (Duties { store, cleanup, .. }, slices) in all.iter_mut().zip(slices) {
            server.stats.expired_keys.fetch_add(cleanup.newly_swept(store), Ordering::Relaxed);
            rest = rest.min(rest_after(store, slices, begun.elapsed()));
        }
    }

    for duties in all {
        duties.imports.finish();
    }
}

/// Proposes the due requests of all stores together, so that they share one round trip. Returns for
/// each store the most slices that an executed request had.
fn delete<'a>(all: impl Iterator<Item = (&'a Store, &'a Vec<Due>)>) -> Vec<Option<u16>> {
    let mut pending = Vec::new();
    for (store, due) in all {
        let due: Vec<_> = due.iter().filter(|due| due.request.is_some()).collect();
        let requests = due.iter().filter_map(|due| due.request.as_deref());
        let proposed = if due.is_empty() { None } else { store.propose_housekeeping(requests) };
        pending.push((due, proposed));
    }

    let mut slices = Vec::new();
    for (due, proposed) in pending {
        let outcomes = proposed.map(|proposed| proposed.wait()).unwrap_or_default();
        let executed = due.iter().zip(outcomes).filter(|(_, reply)| reply.is_some());
        slices.push(executed.map(|(due, _)| due.slices).max());
    }
    slices
}

/// Returns the time to wait after a deletion of so many slices that has taken `elapsed`.
fn rest_after(store: &Store, slices: Option<u16>, elapsed: Duration) -> Duration {
    match slices {
        // Deletion that no writer is ahead of must not add to a backlog of compaction.
        Some(1) if store.engine().write_rate().is_some() => PERIOD,
        // Leave clients as much time as the slice took.
        Some(1) => elapsed,
        // Writers are ahead, and a pause would only make the next request longer.
        Some(_) => Duration::ZERO,
        None => PERIOD,
    }
}

/// The housekeeping of one store.
struct Duties {
    store: Arc<Store>,
    cleanup: Cleanup,
    /// The term of the group in the last iteration.
    term: u64,
    /// Whether a node lags by more log than a witness retains.
    is_witness_short: bool,
    caches: CacheWatch,
    slots: SlotWatch,
    mark: MarkWatch,
    imports: ImportWatch,
    writes: Writes,
    space: Space,
    retention: Retention,
    /// The time of the last scan from the start of the expiry index.
    full: Instant,
    /// The time of the last periodic sync, and the durable index at that time.
    synced: Instant,
    asked: Index,
    /// The store's number of scrub passes when the replication state was last scrubbed.
    scrub_passes: u64,
}

impl Duties {
    fn new(store: Arc<Store>) -> Self {
        let now = Instant::now();
        Self {
            store,
            cleanup: Cleanup::default(),
            term: 0,
            is_witness_short: false,
            caches: CacheWatch::default(),
            slots: SlotWatch::default(),
            mark: MarkWatch::default(),
            imports: ImportWatch::default(),
            writes: Writes { applied: Index(0), since: now, flushed: Index(0), log_bytes: 0 },
            space: Space::default(),
            retention: Retention::default(),
            full: now,
            synced: now,
            asked: Index(u64::MAX),
            scrub_passes: 0,
        }
    }

    /// Completes a failed save of the replication state, and scrubs its file whenever the store has
    /// scrubbed its own.
    fn check_replication_state(&mut self, store: &StandaloneStore) -> Result<()> {
        let replication = store.replication();
        let db = store.engine();
        replication.settle()?;

        let passes = db.scrub_passes();
        if std::mem::replace(&mut self.scrub_passes, passes) != passes && replication.scrub()? {
            tracing::warn!("the file replication-state was missing or corrupt, and was restored");
            db.count_scrub_repair();
        }
        Ok(())
    }

    /// Performs one iteration, and returns the deletions that are due.
    fn perform(&mut self, server: &Arc<Server>) -> Vec<Due> {
        let kept_max = server.config().retention_bytes_max;
        if let Some(store) = server.replicaof.store() {
            if let Err(error) = self.check_replication_state(store) {
                tracing::debug!(%error, "cannot save the replication state");
            }
            let must_wait = self.retention.tick(store, kept_max);
            server.pause.throttle(if must_wait { THROTTLE_MS } else { 0 });
        }

        let store = &*self.store;
        if let Some(cluster) = store.group().status().cluster {
            log_witness_lag(&cluster.replica.peers, kept_max, &mut self.is_witness_short);
        }
        let db = store.engine();
        let log = db.log().stats();
        self.writes.check(db, log.device_bytes);
        log_space_change(log.space, &mut self.space, store.voters() > 1);
        if self.full.elapsed() > FULL_PERIOD {
            self.full = Instant::now();
            self.cleanup.expiry.rewind();
        }
        // Check regardless of the durability setting, which may have changed since the write.
        if self.synced.elapsed() > SYNC_PERIOD && db.durable() < db.applied() {
            if db.durable() == self.asked {
                store.group().report_timeout();
            }
            self.synced = Instant::now();
            self.asked = db.durable();
            store.group().drive();
        }
        // A new leader knows none of the blocked clients, and a leaving replica must withdraw them.
        let has_new_term = std::mem::replace(&mut self.term, store.term()) != self.term;
        if has_new_term || store.group().is_leaving() {
            store.redis().waiters.wake_all();
        }
        if let Err(error) = self.mark.check(store, &mut self.cleanup.expiry) {
            tracing::debug!(%error, "cannot check the keys that were seen as expired");
        }
        // A time that may be ahead of the majority's clocks must delete no key. A time that is held
        // must delete them all, before it can follow the clock again.
        let time = store.expiry_time();
        let expires =
            time.is_held() || server.config().active_expire && time.certain_ms() == time.now_ms();
        self.imports.check(server, &self.store);
        self.caches.check(store, expires);
        self.slots.check(server, store);

        // The replication offset must stand still during `CLIENT PAUSE`.
        if server.is_paused(true) {
            // Without measurements, the monitor would take this thread for hung.
            if self.cleanup.is_measurement_due()
                && let Err(error) = self.cleanup.search(store, expires)
            {
                tracing::debug!(%error, "the backlogs were not measured");
            }
            return Vec::new();
        }

        self.cleanup.expiry.set_slices_min(server.slices_per_commit(store.id()));
        self.cleanup.search(store, expires).unwrap_or_else(|error| {
            tracing::debug!(%error, "housekeeping was postponed");
            Vec::new()
        })
    }
}

/// The progress of background deletion.
#[derive(Default)]
struct Cleanup {
    expiry: ActiveExpiry,
    /// The count of expired keys at the last check.
    swept: u64,
    /// When the backlogs were last measured.
    measured: Option<Instant>,
}

impl Cleanup {
    fn is_measurement_due(&self) -> bool {
        self.measured.is_none_or(|measured| measured.elapsed() >= MEASURE_PERIOD)
    }

    /// Returns the backlogs that this node must work on, and measures them from time to time.
    fn search(&mut self, store: &Store, expires: bool) -> Result<Vec<Due>> {
        let now_ms = store.expiry_time().now_ms();
        let mut due = self.expiry.search(store.engine(), store.redis(), now_ms, expires)?;
        if !store.is_primary() {
            due.clear();
        }
        if self.is_measurement_due() {
            self.measured = Some(Instant::now());
            self.measure(store, &due, now_ms)?;
        }
        Ok(due)
    }

    /// Publishes the sizes and ages of the backlogs for the monitor.
    fn measure(&self, store: &Store, due: &[Due], now_ms: u64) -> Result<()> {
        let deletions = due.iter().map(|&Due { backlog, age_ms, .. }| {
            let size = self.expiry.size(backlog, store.engine(), store.redis(), now_ms)?;
            Ok(Deletion { backlog, size, age: Duration::from_millis(age_ms) })
        });
        store.set_deletions(deletions.collect::<Result<_>>()?);
        Ok(())
    }

    /// Returns how many expired keys this node's executor has deleted since the last call.
    fn newly_swept(&mut self, store: &Store) -> u64 {
        let swept = store.redis().swept.load(Ordering::Relaxed);
        swept - std::mem::replace(&mut self.swept, swept)
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_engine::{Batch, Durability, Range, Read};
    use strandline_redis::encoding::head::{Kind, header};
    use strandline_redis::encoding::{DATA, key};
    use strandline_redis::state::budget::SLICE_KEYS_MAX;

    use super::*;

    #[test]
    fn each_step_back_of_the_clock_is_logged_once() {
        let mut before_ms = 5;
        let logged = [5, 9, 2, 3].map(|now_ms| log_clock_step(now_ms, &mut before_ms));
        assert_eq!(logged, [false, false, true, false]);
    }

    /// A long deletion must not starve the thread's other duties.
    #[test]
    fn each_housekeeping_step_deletes_one_slice() {
        let store = crate::fixture::standalone_store(SimulatedDisk::new(1));
        let mut batch = Batch::new();
        let count = 2 * SLICE_KEYS_MAX + 10;
        for number in 0..count {
            // An epoch that belongs to no database.
            let mut data_key = key::epoch_prefix(u32::MAX);
            data_key.extend_from_slice(format!("hash, slot: {number:05}").as_bytes());
            batch.put(DATA, &data_key, &header(Kind::String, None)).unwrap();
        }
        store.engine().write(&batch, Durability::Disk).unwrap();
        let mut cleanup = Cleanup::default();
        let mut work =
            || delete([(&*store, &cleanup.search(&store, true).unwrap())].into_iter())[0];
        let left = || store.view().range(DATA, Range::all()).count();
        for slice in 1..=3 {
            assert_eq!(work(), Some(1));
            assert_eq!(left(), count.saturating_sub(slice * SLICE_KEYS_MAX));
        }
        assert_eq!(work(), None);
        store.close().unwrap();
    }
}
