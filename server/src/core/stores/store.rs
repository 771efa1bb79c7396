//! One replica's data: a group that runs the Redis state machine.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use strandline_disk::{Disk, SyncMethod};
use strandline_engine::{Engine, EntryHeader, EntryKind, Index, Resumable, SeenExpired, View};
use strandline_node::platform::clock::Instant;
use strandline_node::platform::thread;
use strandline_node::{GroupHandle, GroupId, MemberRole, Proposed};
use strandline_redis::encoding::databases::DATABASE_COUNT;
use strandline_redis::executor::expiry::Backlog;
use strandline_redis::executor::machine::Shared;
use strandline_redis::executor::{Executed, OPCODE_RELEASE};
use strandline_redis::request::{self, Envelope};
use strandline_redis::state::seen_keys::SeenKeys;
use strandline_redis::state::time::ExpiryTime;
use strandline_replication::group::Deadline;

use super::fitness::Fitness;
use super::load::{Load, LoadMeter};
use super::watchdog::{Sighting, Watchdog};
use super::window::Window;
use super::{Role, admission_flags};
use crate::sync::lock;

/// How long housekeeping waits for its entries before it attends to its other duties.
const HOUSEKEEPING_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests of housekeeping that have been proposed.
pub(crate) struct Housekeeping<'a> {
    proposed: Vec<Proposed>,
    deadline: Instant,
    /// The executor appends later, so a change of role must wait for the outcomes.
    _appending: Option<MutexGuard<'a, ()>>,
}

impl Housekeeping<'_> {
    /// Waits for the requests, and returns the reply of each that was executed.
    pub(crate) fn wait(self) -> Vec<Option<Vec<u8>>> {
        let mut replies = Vec::new();
        for proposed in self.proposed {
            let outcome = proposed.wait(self.deadline.saturating_duration_since(Instant::now()));
            if let Err(failure) = &outcome {
                tracing::debug!(?failure, "housekeeping is postponed");
            }
            replies.push(outcome.ok());
        }
        replies
    }
}

/// A backlog of rows that wait for deletion, as housekeeping has measured it.
#[derive(Clone, Copy, Debug)]
pub struct Deletion {
    /// Its kind, which decides the unit of `size`.
    pub backlog: Backlog,
    /// Its size.
    pub size: u64,
    /// How long its oldest part has waited.
    pub age: Duration,
}

/// Returns the request that ends the wait or the watch with this ticket in the executor.
pub(crate) fn release_request(ticket: u64) -> Vec<u8> {
    let envelope = Envelope { ticket, ..Envelope::internal(OPCODE_RELEASE) };
    let header = EntryHeader::of_kind(EntryKind::COMMAND);
    let mut bytes = Vec::new();
    request::encode(&mut bytes, &header, envelope, std::iter::empty());
    bytes
}

/// The store of a standalone server, or a cluster node's replica of one group.
#[derive(Debug)]
pub struct Store {
    group: GroupHandle,
    database: String,
    redis: Arc<Shared>,
    role: Arc<dyn Role>,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The backlogs that are not empty, and when they were measured.
    deletions: Mutex<(Vec<Deletion>, Instant)>,
    /// The time of the last progress of each running export, in microseconds of the steady clock.
    exports: Mutex<Vec<Weak<AtomicU64>>>,
    window: Arc<Window>,
    watchdog: Watchdog,
    fitness: Fitness,
    load: LoadMeter,
}

impl Store {
    /// Wraps a group of `database`. `dir` is the node's directory.
    pub(crate) fn new(
        group: GroupHandle,
        redis: Arc<Shared>,
        database: String,
        role: Arc<dyn Role>,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
    ) -> Store {
        let deletions = Mutex::new((Vec::new(), Instant::now()));
        let exports = Mutex::default();
        let watchdog = Watchdog::default();
        let seen_expired = SeenExpired::new(disk.clone(), &group.id().dir(&dir));
        redis.expiry_mark.attach(seen_expired, Index(group.engine().log().last().0));
        Store {
            group,
            database,
            redis,
            role,
            disk,
            dir,
            deletions,
            exports,
            window: Arc::default(),
            watchdog,
            fitness: Fitness::default(),
            load: LoadMeter::default(),
        }
    }

    /// Adds a sampled command, which stands for the execution time `weight`.
    #[cold]
    pub(crate) fn count_load(&self, executed: &Executed<'_>, weight: Duration, is_executor: bool) {
        self.load.add(executed, weight, is_executor, &self.redis.published.ledger());
    }

    /// Returns the load of the last seconds.
    pub(crate) fn load(&self) -> Load {
        self.load.read()
    }

    /// Returns the request that the executor is running, and how long it has been seen.
    pub(crate) fn look_at_executor(&self) -> Option<Sighting> {
        self.watchdog.look(self.redis.kill_switch.running(), Instant::now())
    }

    /// The window for large batches.
    pub(crate) fn window(&self) -> Arc<Window> {
        self.window.clone()
    }

    /// The name of the database to which the group belongs.
    pub fn database(&self) -> &str {
        &self.database
    }

    /// Whether the group belongs to a sharded database.
    pub fn is_sharded(&self) -> bool {
        self.redis.slots.is_sharded()
    }

    /// Whether the group has the keys that no rule has spread, in a database that is not sharded.
    pub fn is_home(&self) -> bool {
        self.redis.slots.is_home()
    }

    /// Whether the group has only spread keys.
    pub fn is_spread(&self) -> bool {
        !self.is_home() && !self.is_sharded()
    }

    /// Whether this node leads the group.
    pub fn is_leader(&self) -> bool {
        self.group.status().is_leader
    }

    /// The newest term of the group that this node knows. It is 0 on a standalone server.
    pub fn term(&self) -> u64 {
        self.group.status().cluster.map_or(0, |cluster| cluster.replica.term.0)
    }

    /// Whether this replica is a voter of its group and holds the data, unlike a witness.
    pub fn has_data(&self) -> bool {
        self.group.status().cluster.is_none_or(|cluster| {
            let own = cluster.replica.membership.get(cluster.replica.id);
            own.is_some_and(|own| own.role == MemberRole::Voter)
        })
    }

    /// Whether new requests should use this replica. That is not so while it has no data or is
    /// leaving, or while it follows and is cut off, far behind, or on a hung or full disk. It stays
    /// true during an ordinary election, and always holds outside a cluster.
    pub fn is_serving(&self) -> bool {
        !self.fitness.is_avoided() && !self.group.is_leaving() && self.has_data()
    }

    /// The monitor's verdict on this replica.
    pub(crate) fn fitness(&self) -> &Fitness {
        &self.fitness
    }

    /// The number of replicas that vote, including witnesses.
    pub fn voters(&self) -> usize {
        self.group.status().cluster.map_or(1, |cluster| cluster.replica.membership.voters().len())
    }

    /// The number of keys in all numbered databases.
    pub fn key_count(&self) -> u64 {
        (0..DATABASE_COUNT).map(|number| self.redis.directory.get(number).keys).sum()
    }

    /// The id of the group.
    pub fn id(&self) -> GroupId {
        self.group.id()
    }

    /// The group, through which all writes go.
    pub fn group(&self) -> &GroupHandle {
        &self.group
    }

    /// The storage engine.
    pub fn engine(&self) -> &Engine {
        self.group.engine()
    }

    /// A consistent view of everything that is applied on this node.
    pub fn view(&self) -> View {
        self.engine().view()
    }

    /// Waits until the entries that flushed or swapped a database are visible. The directory shows
    /// their effect a moment earlier, which would expose half of a transaction.
    pub fn wait_for_moves(&self) {
        // A store that is resuming applies entries while its failure is still set.
        let is_resuming = || {
            self.group.can_resume()
                && self.engine().log().stats().space != strandline_wal::Space::Poisoned
        };
        while self.redis.directory.is_ahead() && (self.group.failure().is_none() || is_resuming()) {
            thread::yield_now();
        }
    }

    /// Whether the databases and slots are still those of the directory's count `moves`, so that
    /// what was read since then is valid.
    pub fn is_unmoved(&self, moves: u64) -> bool {
        let is_running = || self.group.failure().is_none() && !self.group.is_closed();
        while self.engine().is_restoring() && is_running() {
            thread::yield_now();
        }
        self.redis.directory.moves() == moves
    }

    /// The databases and the value cache.
    pub fn redis(&self) -> &Arc<Shared> {
        &self.redis
    }

    /// The group's time, in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        self.group.now_ms()
    }

    /// The time by which keys expire.
    pub fn expiry_time(&self) -> ExpiryTime {
        let uncertainty = self.group.time_uncertainty();
        self.redis.expiry_mark.time(self.group.now_ms(), uncertainty)
    }

    /// The keys that were seen as expired, if this store follows a primary and cannot delete them.
    pub(crate) fn seen_keys(&self) -> Option<&SeenKeys> {
        let is_replica = self.role.admission_flags() & admission_flags::READ_ONLY != 0;
        is_replica.then_some(&self.redis.seen_keys)
    }

    /// Whether a reply that tells of keys which had expired by `expired_ms` must wait for
    /// [`keep_expired`](Self::keep_expired).
    pub(crate) fn could_revive(&self, expired_ms: u64) -> bool {
        self.redis.expiry_mark.is_below(expired_ms) && self.group.knows_time()
    }

    /// Keeps the keys that had expired by `expired_ms` from returning if the clock is set back. This
    /// may wait for the disk.
    pub(crate) fn keep_expired(&self, expired_ms: u64) {
        if self.could_revive(expired_ms) {
            self.redis.expiry_mark.raise(expired_ms, || self.expiry_time().earliest_ms());
        }
    }

    /// The disk and the directory.
    pub fn location(&self) -> (&Arc<dyn Disk>, &Path) {
        (&self.disk, &self.dir)
    }

    /// How the log is synced.
    pub fn sync_method(&self) -> SyncMethod {
        self.disk.profile().sync_method
    }

    /// Whether this node's disk is full, so that it does not let the data grow.
    pub fn is_disk_full(&self) -> bool {
        self.engine().log().stats().space == strandline_wal::Space::Full
    }

    /// Returns the backlogs of deletion that are not empty, and when they were measured.
    pub fn deletions(&self) -> (Vec<Deletion>, Instant) {
        lock(&self.deletions).clone()
    }

    /// Replaces the backlogs of deletion with a new measurement.
    pub fn set_deletions(&self, deletions: Vec<Deletion>) {
        *lock(&self.deletions) = (deletions, Instant::now());
    }

    /// Registers an export, until it drops the time of its last progress.
    pub(crate) fn watch_export(&self, progressed_us: &Arc<AtomicU64>) {
        let mut exports = lock(&self.exports);
        exports.retain(|export| export.strong_count() > 0);
        exports.push(Arc::downgrade(progressed_us));
    }

    /// Returns the time since which some running export has made no progress, on the steady clock.
    pub(crate) fn exports_progressed_us(&self) -> Option<u64> {
        let exports = lock(&self.exports);
        exports.iter().filter_map(Weak::upgrade).map(|time| time.load(Ordering::Relaxed)).min()
    }

    /// The role of the server.
    pub(crate) fn role(&self) -> &Arc<dyn Role> {
        &self.role
    }

    /// Whether this node leads the group and follows no other server.
    pub fn is_primary(&self) -> bool {
        self.role.admission_flags() & admission_flags::READ_ONLY == 0 && self.is_leader()
    }

    /// Whether this node may change data that no client has asked it to change.
    pub fn may_clean_up(&self) -> bool {
        self.role.may_clean_up(self)
    }

    /// Waits until this replica has applied every write that has been acknowledged. Returns false
    /// if that is not confirmed within `timeout`.
    pub(crate) async fn catch_up(&self, timeout: Duration) -> bool {
        matches!(self.await_read(timeout, self.group.confirm_read()).await, Some(Ok(())))
    }

    /// Runs the confirmation of a read until `timeout`, or for longer while the group is busy with
    /// a large write. Returns `None` if it has not finished by then.
    pub(crate) async fn await_read<T>(
        &self,
        timeout: Duration,
        read: impl Future<Output = T>,
    ) -> Option<T> {
        let began = Instant::now();
        let mut read = std::pin::pin!(read);
        let mut left = timeout;
        loop {
            if let Ok(output) = tokio::time::timeout(left, &mut read).await {
                return Some(output);
            }
            left = Deadline::of_read(timeout).left(began.elapsed(), &self.group.delays())?;
        }
    }

    /// Waits until the requests that have reached the executor are complete. Returns false if that
    /// cannot be confirmed.
    pub async fn finish_writes(&self) -> bool {
        // Replies are released in order, and no wait has the ticket 0, so this changes nothing.
        self.group.propose(&release_request(0)).outcome().await.is_ok()
    }

    /// Proposes requests of housekeeping without waiting for them. Returns `None` unless this node
    /// leads and [may clean up](Self::may_clean_up).
    pub(crate) fn propose_housekeeping<'a>(
        &self,
        requests: impl Iterator<Item = &'a [u8]>,
    ) -> Option<Housekeeping<'_>> {
        let appending = self.role.hold();
        if !self.may_clean_up() || !self.group.status().is_leader {
            return None;
        }

        let proposed = requests.map(|request| self.group.propose(request)).collect();
        let deadline = Instant::now() + HOUSEKEEPING_TIMEOUT;
        Some(Housekeeping { proposed, deadline, _appending: appending })
    }

    /// Makes everything durable, stops the store's threads and releases the directory.
    ///
    /// # Errors
    ///
    /// As for [`GroupHandle::close`].
    pub fn close(&self) -> strandline_node::Result<()> {
        self.redis.expiry_mark.close();
        self.group.close()
    }
}

impl Resumable for Store {
    fn engine(&self) -> &Engine {
        self.group.engine()
    }

    fn should_resume(&self) -> bool {
        self.group.can_resume()
    }

    fn try_to_resume(&self) {
        if let Err(error) = self.group.resume() {
            return tracing::warn!(%error, "the store cannot resume yet; reads continue");
        }
        tracing::info!("the disk works again: accepting writes");

        // The writes that were held up may have added elements for which clients wait. The executor
        // looks for those in its next round.
        drop(self.group.propose(&release_request(0)));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::mpsc::{Sender, channel};

    use strandline_disk::{SimulatedDisk, replace_file};
    use strandline_engine::{
        Changes, Durability, EngineOptions, Entry, InstallProgress, KeyspaceId, Result,
    };
    use strandline_redis::executor::RedisExecutor;
    use strandline_replication::group::{Application, Executor, ReplyBuffer};

    use super::*;

    /// Sends a handle when it is to be restored, and waits until that is dropped.
    struct Paused(Sender<Sender<()>>);

    impl Application for Paused {
        fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>, _: ReplyBuffer<'_>) -> Result<()> {
            Ok(())
        }

        fn restore(&mut self, _: &[u8]) -> Result<()> {
            let (resume, resumed) = channel();
            self.0.send(resume).unwrap();
            let _ = resumed.recv();
            Ok(())
        }
    }

    /// A reader used to combine the rows of a snapshot with the databases from before it.
    #[test]
    fn readers_wait_while_a_snapshot_is_being_installed() {
        let (paused, pauses) = channel();
        let [source, store] = [1, 2].map(|seed| {
            let (disk, dir) = (SimulatedDisk::new(seed), Path::new("/node"));
            let machine = Paused(paused.clone());
            let group =
                GroupHandle::open_local(disk.clone(), dir, EngineOptions::default(), machine);
            let role = Arc::new(crate::cluster::elected::Elected);
            Store::new(group.unwrap(), Arc::default(), String::new(), role, disk, dir.into())
        });
        let batch = crate::fixture::put(KeyspaceId::DEFAULT, b"key", b"value");
        source.engine().write(&batch, Durability::Disk).unwrap();
        source.engine().flush().unwrap();

        let (checkpoint, staging, db) =
            (source.engine().checkpoint(), Path::new("/new"), store.engine());
        store.disk.create_dir_all(staging).unwrap();
        for (place, file) in checkpoint.files().iter().enumerate() {
            let bytes = checkpoint.read(place, 0, usize::try_from(file.len).unwrap());
            replace_file(&*store.disk, &staging.join(&file.name), &bytes.unwrap().unwrap())
                .unwrap();
        }
        let (mut install, mut checked) = (db.begin_install(staging).unwrap(), BTreeSet::new());
        while matches!(db.continue_install(&mut install, &mut checked), Ok(InstallProgress::Part)) {
        }

        std::thread::scope(|scope| {
            scope.spawn(|| db.install(&install).unwrap());
            let resume = pauses.recv().unwrap();
            let connection =
                scope.spawn(|| assert!(store.is_unmoved(store.redis.directory.moves())));
            let executor = scope.spawn(|| {
                RedisExecutor::new(store.redis.clone()).begin_round(db, 1, 0).unwrap();
            });

            // This gives a reader that does not wait the time to finish.
            std::thread::sleep(Duration::from_millis(100));
            assert!(!connection.is_finished() && !executor.is_finished());
            drop(resume);
        });
        drop(checkpoint);
        for store in &[source, store] {
            store.close().unwrap();
        }
    }
}
