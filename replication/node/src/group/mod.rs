//! [`GroupHandle`]: one log, one storage engine and one state machine.
//!
//! A group is either *replicated*, where an entry is committed once a majority has it on disk, or
//! *local*, where it is committed once this node has it on disk. Callers use the same methods for
//! both. The local case exists because it lets a server's event loop drive the log directly, which
//! saves two thread switches per write.
//!
//! This module has the low-level interface, which never retries and suits an event loop. The
//! `client` module builds `propose`, `catch_up` and the other blocking methods on it.

pub(crate) mod client;
mod clocks;
mod disk_worker;
mod driver;
mod faults;
mod local;
pub(crate) mod network;
mod problem_log;
mod replicated;
mod runner;
mod worker;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::fd::OwnedFd;
use strandline_disk::Disk;
use strandline_engine::monitoring::log_recovery;
use strandline_engine::{Durability, Engine, EngineOptions, Index};
use strandline_replication::cluster::planner::LeaderAdvice;
use strandline_replication::group::{
    AdminCommand, Application, Copies, Deadline, Delay, DelayReport, GroupId, GroupMachine,
    GroupMember, Input, LogId, NodeId, NodeList, Refusal, Shared, TimeUncertainty, Waiter,
    WrongClock,
};
use strandline_replication::{Participation, Status};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use crate::platform::clock;
use crate::sync::lock;
use crate::{GroupOptions, Result};
use local::Local;
use network::Network;
use replicated::Replicated;

/// A handle to a group. Clones refer to the same group and can be used from any thread.
#[derive(Clone)]
pub struct GroupHandle {
    inner: Arc<Inner>,
}

struct Inner {
    id: GroupId,
    db: Engine,
    shared: Arc<Shared>,
    /// See [`GroupHandle::progress`].
    progress: Arc<Notify>,
    /// The applied index when the group was opened. See `committed_in_log`.
    applied_at_open: Index,
    request_timeout: Duration,
    kind: Kind,
}

enum Kind {
    Local(Arc<Local>),
    Replicated(Box<Replicated>),
}

/// A snapshot of a group's status on this node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct GroupStatus {
    /// Whether this node appends writes itself. It is always true in a local group.
    pub is_leader: bool,
    /// The leader, if the group is replicated and one is known.
    pub leader: Option<NodeId>,
    /// The last entry that is applied on this node.
    pub applied: Index,
    /// The last entry that is on this node's disk.
    pub durable: Index,
    /// The details of a replicated group.
    pub cluster: Option<ClusterStatus>,
}

/// The status of a replicated group. It is at most one [`TICK`](crate::TICK) old.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The nodes and their addresses.
    pub nodes: Arc<NodeList>,
    /// The role, term, membership and, on the leader, each peer's lag.
    pub replica: Arc<Status>,
    /// How many bounded-stale reads this node has served without asking the leader.
    pub stale_reads: u64,
    /// Whether an error has stopped the replica.
    pub has_stopped: bool,
    /// Whether it tries to continue by itself. Otherwise close the group and open it again.
    pub is_resuming: bool,
    /// Whether that error was a panic in the state machine, which reopening would repeat.
    pub has_panicked: bool,
}

impl GroupHandle {
    /// Opens or creates a group that is not replicated.
    ///
    /// # Errors
    ///
    /// If the directory is in use, corrupt, unreadable, or was written by another program.
    pub fn open_local(
        disk: Arc<dyn Disk>,
        dir: &Path,
        mut options: EngineOptions,
        machine: impl Application + 'static,
    ) -> strandline_engine::Result<GroupHandle> {
        let id = options.group;
        options.wal.events = true;
        // Keep invalid data at the end of the log for now. The WAL's `fence` below voids it, after
        // `log_recovery` has reported it and the replay is known to have succeeded.
        options.wal.keep_suspect_tail = true;

        let keyspaces = machine.keyspaces().to_vec();
        let request_timeout = GroupOptions::default().request_timeout;
        let shared = Arc::new(Shared::default());
        let progress = watch_progress(&shared);
        let machine = Box::new(GroupMachine::new(Box::new(machine), shared.clone()));
        let db = Engine::open_with(disk, dir, options, machine)?;
        log_recovery(&db);
        // After a panic during replay, the state lacks acknowledged writes and must not be served.
        db.check_running()?;
        db.log().fence()?;

        let applied_at_open = db.applied();
        let kind = Kind::Local(Local::start(&db, shared.clone(), &keyspaces)?);
        let inner = Inner { id, db, shared, progress, applied_at_open, request_timeout, kind };
        Ok(GroupHandle { inner: Arc::new(inner) })
    }

    pub(crate) fn start_replicated(
        replica: GroupMember,
        network: Arc<Network>,
        options: &GroupOptions,
    ) -> Result<GroupHandle> {
        let db = replica.replica().engine().clone();
        let shared = replica.shared().clone();
        log_recovery(&db);
        let progress = watch_progress(&shared);
        // The timer cannot represent a deadline centuries away.
        let request_timeout = options.request_timeout.min(Duration::from_secs(365 * 24 * 3600));
        let applied_at_open = db.applied();
        let id = options.db.group;
        let kind = Kind::Replicated(
            Replicated::start(replica, network, options, progress.clone())?.into(),
        );
        let inner = Inner { id, db, shared, progress, applied_at_open, request_timeout, kind };
        Ok(GroupHandle { inner: Arc::new(inner) })
    }

    /// The group's id within its cluster.
    pub fn id(&self) -> GroupId {
        self.inner.id
    }

    /// Proposes encoded entries as one consecutive batch, without waiting. The outcome goes to
    /// `waiter`, possibly before this call returns.
    ///
    /// Returns true if the caller must call [`flush`](Self::flush) or [`drive`](Self::drive) before
    /// it sleeps. An event loop does that once for all its connections, so they share a disk write.
    ///
    /// # Panics
    ///
    /// If `entries` is empty.
    #[must_use = "the proposal may not be sent until the group is flushed"]
    pub fn submit(&self, entries: &[&[u8]], waiter: Waiter) -> bool {
        assert!(!entries.is_empty(), "a proposal has at least one entry");
        match &self.inner.kind {
            Kind::Local(local) => local.submit(entries, waiter),
            Kind::Replicated(replicated) => {
                replicated.submit(entries.iter().map(|entry| entry.to_vec()).collect(), waiter)
            }
        }
    }

    /// Like [`submit`](Self::submit), but a replicated group does not copy the entries.
    ///
    /// # Panics
    ///
    /// If `entries` is empty.
    #[must_use = "the proposal may not be sent until the group is flushed"]
    pub fn submit_owned(&self, entries: Vec<Vec<u8>>, waiter: Waiter) -> bool {
        assert!(!entries.is_empty(), "a proposal has at least one entry");
        match &self.inner.kind {
            Kind::Local(local) => {
                local.submit(&Vec::from_iter(entries.iter().map(Vec::as_slice)), waiter)
            }
            Kind::Replicated(replicated) => replicated.submit(entries, waiter),
        }
    }

    /// Passes the submitted proposals to the disk and the peers, and executes brief ones. In a
    /// local group, the caller's event loop must watch [`completion_fd`](Self::completion_fd).
    pub fn flush(&self) {
        match &self.inner.kind {
            Kind::Local(local) => local.flush(),
            Kind::Replicated(replicated) => replicated.flush(true),
        }
    }

    /// Whether [`flush`](Self::flush) may have work to do.
    pub fn has_unflushed(&self) -> bool {
        self.replicated().is_none_or(Replicated::has_unflushed)
    }

    /// Like [`flush`](Self::flush), for a caller without an event loop. The group's own threads
    /// make the submitted entries durable and apply them. The call does not wait.
    pub fn drive(&self) {
        match &self.inner.kind {
            Kind::Local(local) => local.drive(),
            // The argument says whether this thread may step the replica. With an executor it must
            // not, because the caller may hold locks that executing its request would need.
            Kind::Replicated(replicated) => {
                replicated.flush(self.inner.shared.execution().is_none())
            }
        }
    }

    /// A descriptor that becomes readable when [`poll_completions`](Self::poll_completions) has
    /// work, or `None` if the group needs no such help.
    ///
    /// # Errors
    ///
    /// If the process has run out of file descriptors.
    pub fn completion_fd(&self) -> std::io::Result<Option<OwnedFd>> {
        self.local().map_or(Ok(None), Local::completion_fd)
    }

    /// Applies the entries that have become durable, on this thread if they are few. Returns true
    /// if the caller must call [`flush`](Self::flush) before it sleeps.
    #[must_use = "later proposals may not be sent until the group is flushed"]
    pub fn poll_completions(&self) -> bool {
        self.local().is_some_and(Local::poll_completions)
    }

    /// Reports that a write has timed out. A local group then refuses writes until its disk makes
    /// progress, because appends would soon block the caller's thread.
    pub fn report_timeout(&self) {
        if let Some(local) = self.local() {
            local.report_timeout();
        }
    }

    /// Reports that the request in the executor cannot be stopped, so that a leader hands over. Repeat
    /// the call for as long as that holds.
    pub fn report_stuck_executor(&self) {
        self.inner.shared.report_stuck_executor();
    }

    /// Returns the delays that extend the [`Deadline`] of a request.
    #[doc(hidden)]
    pub fn delays(&self) -> DelayReport {
        let Inner { db, shared, .. } = &*self.inner;
        let now_us = clock::steady_us();
        if let Some(execution) = shared.execution() {
            execution.check_busy(now_us);
        }

        // A local group has no ticks, so its waiting proposers do their work. A replicated group
        // must not refuse here: that calls the sinks, and the caller may hold the lock of one.
        if self.local().is_some() {
            shared.observe_disk(db, now_us);
            if let Some(execution) = shared.execution() {
                execution.refuse_if_stuck(now_us);
            }
        }

        shared.delays(now_us)
    }

    /// Whether a change of the leader or the members, which began `waited` ago, has taken longer than
    /// `timeout`. While a disk is slow, that time does not run.
    #[doc(hidden)]
    pub fn is_overdue(&self, waited: Duration, timeout: Duration) -> bool {
        Deadline::new(timeout, &[Delay::SlowDisk]).left(waited, &self.delays()).is_none()
    }

    /// How long ago the group was last known to be occupied by a slow request, such as a script or
    /// a large write, or `None` if it never was.
    #[doc(hidden)]
    pub fn since_busy(&self) -> Option<Duration> {
        self.delays().since(Delay::Busy)
    }

    /// Blocks until the log is on this node's disk up to `index`. In a local group, those entries
    /// are then also applied.
    ///
    /// # Errors
    ///
    /// If the log or the state machine has failed.
    pub fn wait_durable(&self, index: Index) -> strandline_engine::Result<()> {
        self.local().map_or_else(|| self.inner.db.wait(index), |local| local.wait(index))
    }

    /// Sets when a local group acknowledges writes. A replicated group always waits for a majority
    /// of disks.
    pub fn set_durability(&self, durability: Durability) {
        if let Some(local) = self.local() {
            local.set_durability(durability);
        }
    }

    /// When writes are acknowledged.
    pub fn durability(&self) -> Durability {
        self.local().map_or(Durability::Disk, Local::durability)
    }

    /// Whether this node's state may be read at once. In a replicated group, that requires proof
    /// that the state is no older than `max_age`; each call makes the replica renew that proof for
    /// a while. Otherwise call [`confirm_read`](Self::confirm_read) first.
    pub fn is_readable(&self, max_age: Duration) -> bool {
        self.replicated().is_none_or(|replicated| replicated.is_readable(max_age))
    }

    /// An upper bound on the age of this node's state, if one is known. Like
    /// [`is_readable`](Self::is_readable), this asks the group to keep the age below `max_age`.
    pub fn staleness(&self, max_age: Duration) -> Option<Duration> {
        self.replicated().map_or(Some(Duration::ZERO), |replicated| replicated.staleness(max_age))
    }

    /// Waits until this node's state contains every write that was acknowledged before the call.
    ///
    /// # Errors
    ///
    /// If no majority confirms the leader. The call has no timeout of its own.
    pub async fn confirm_read(&self) -> std::result::Result<(), Refusal> {
        match self.replicated() {
            Some(replicated) => replicated.confirm_read().await,
            None => Ok(()),
        }
    }

    /// Asks which nodes have the log on disk up to `entry`. Returns `None` if no leader can tell at
    /// present.
    pub async fn copies(&self, entry: LogId) -> Option<Copies> {
        match self.replicated() {
            Some(replicated) => replicated.copies(entry).await,
            None => Some(Copies { on_leader: self.inner.db.durable() >= entry.index, replicas: 0 }),
        }
    }

    /// Starts a leadership transfer. [`status`](Self::status) shows when it has finished.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotLeader`] on a follower, or the reason why the command is not possible.
    pub async fn admin(&self, command: AdminCommand) -> std::result::Result<(), Refusal> {
        match self.replicated() {
            Some(replicated) => replicated.admin(command).await,
            None => Err(not_in_cluster()),
        }
    }

    /// Completes the next time that entries are applied, the start of a replica's log moves, or the
    /// replica stops or [is removed](Self::is_removed). Create the future before checking the
    /// state, so that no notification is missed.
    pub fn progress(&self) -> Notified<'_> {
        self.inner.progress.notified()
    }

    /// Completes when the term or the leader may have changed, or the replica stops, is removed or
    /// is closed. Create the future before checking the [status](Self::status).
    pub fn role_change(&self) -> Notified<'_> {
        match self.replicated() {
            Some(replicated) => replicated.mailbox.role_change.notified(),
            None => self.progress(),
        }
    }

    /// The group's time, in milliseconds since the Unix epoch. Entries are stamped with it, so
    /// reads that depend on time should use it too. It comes from the clocks of a majority of the
    /// voters. Until the replica [knows it](Self::knows_time), this is the node's own wall clock.
    pub fn now_ms(&self) -> u64 {
        let time_ms = self.replicated().and_then(|group| group.time.at(clock::steady_us()));
        time_ms.unwrap_or_else(clock::now_ms)
    }

    /// Whether the replica has learned the group's time since it was opened. It has once a
    /// linearizable read has succeeded. A local group always knows its time.
    pub fn knows_time(&self) -> bool {
        self.replicated().is_none_or(|group| group.time.is_known())
    }

    /// How wrong the [time](Self::now_ms) may be, while no majority of the clocks agrees on it.
    pub fn time_uncertainty(&self) -> TimeUncertainty {
        self.replicated().map(|group| group.time.uncertainty()).unwrap_or_default()
    }

    /// The running members whose wall clocks differ from the group's time, as the leader has last
    /// reported.
    pub fn wrong_clocks(&self) -> Vec<WrongClock> {
        self.replicated().map(|group| group.time.wrong_clocks()).unwrap_or_default()
    }

    /// The group's status on this node.
    pub fn status(&self) -> GroupStatus {
        let cluster = self.replicated().map(Replicated::status);
        let replica = cluster.as_ref().map(|cluster| &cluster.replica);
        GroupStatus {
            is_leader: replica.is_none_or(|status| status.leader == Some(status.id)),
            leader: replica.and_then(|status| status.leader).map(NodeId::hosting),
            applied: self.inner.db.applied(),
            durable: self.inner.db.durable(),
            cluster,
        }
    }

    /// The replication mode, this node's upstream and downstream, and the lag on each hop. Returns
    /// `None` if the group is not replicated.
    pub fn mode_status(&self) -> Option<crate::ModeStatus> {
        Some(lock(&self.replicated()?.mailbox.mode).clone())
    }

    /// The storage error that has stopped writes on this node, if any.
    pub fn failure(&self) -> Option<String> {
        self.inner.shared.failure()
    }

    /// Whether a disk error has stopped a local group, so that [`resume`](Self::resume) may help. It
    /// cannot if an entry is corrupt or has failed midway. A replica resumes by itself,
    /// or is reopened.
    pub fn can_resume(&self) -> bool {
        let db = self.engine();
        self.local().is_some_and(|local| !local.is_closed())
            && (self.failure().is_some() || db.has_failed_write())
            && db.can_resume()
    }

    /// Lets a local group take writes again after a disk error, and clears its
    /// [`failure`](Self::failure). The writes whose outcome was unknown take effect first. The call
    /// waits for the disk, and has no effect on a replicated group.
    ///
    /// # Errors
    ///
    /// As for [`Engine::resume`]. The error becomes the group's failure, and reads continue.
    pub fn resume(&self) -> strandline_engine::Result<()> {
        self.local().map_or(Ok(()), Local::resume)
    }

    /// The storage engine, for reads and statistics. Reads through it may be stale.
    pub fn engine(&self) -> &Engine {
        &self.inner.db
    }

    /// Transfers leadership if this node has it, makes everything durable, stops the group's
    /// threads and releases the directory. Writes that are still in progress fail with
    /// [`Unknown`](crate::Error::Unknown), and later requests on any handle are refused. The node's
    /// other groups and its peer connections are not affected.
    ///
    /// # Errors
    ///
    /// If not everything could be made durable, or a thread had panicked.
    pub fn close(&self) -> Result<()> {
        self.inner.close()
    }

    /// Calls `hook` whenever this replica finds that it has missed a broadcast, before it delivers
    /// a later one. A broadcast is data that the leader's executor sends to the replicas outside
    /// the log, such as published messages. The hook must not block, and only the first one is
    /// kept.
    pub fn on_missed_broadcast(&self, hook: impl Fn() + Send + Sync + 'static) {
        if let Some(replicated) = self.replicated() {
            let _ = replicated.mailbox.on_missed_broadcast.set(Box::new(hook));
        }
    }

    /// Makes the executor forget the clients of `node`, as if the connection from it had closed.
    #[doc(hidden)]
    pub fn forget_clients(&self, node: NodeId) {
        if let Some(replicated) = self.replicated() {
            replicated.mailbox.step(Input::Interrupted(node));
        }
    }

    /// Makes this replica transfer leadership now and whenever it is elected, until it is closed.
    pub(crate) fn resign(&self) {
        if let Some(replicated) = self.replicated() {
            replicated.mailbox.step(Input::Resign);
        }
    }

    /// Tells this replica which nodes are suitable leaders, judged by their round-trip times.
    pub(crate) fn advise(&self, advice: LeaderAdvice) {
        if let Some(replicated) = self.replicated() {
            replicated.mailbox.step(Input::Advice(advice));
        }
    }

    /// Makes a replicated group start its shutdown, for which [`close`](Self::close) then waits.
    pub(crate) fn begin_close(&self) {
        if let Some(replicated) = self.replicated() {
            replicated.begin_close();
        }
    }

    /// The index up to which this node's log is known to be committed. This can be below the
    /// applied index: installing a snapshot advances that index while the log still holds
    /// uncommitted entries.
    pub fn committed_in_log(&self) -> Index {
        self.inner.applied_at_open.max(self.inner.shared.published())
    }

    /// Whether the group has been closed on this node.
    pub fn is_closed(&self) -> bool {
        match &self.inner.kind {
            Kind::Local(local) => local.is_closed(),
            Kind::Replicated(replicated) => replicated.is_closed(),
        }
    }

    /// Whether this replica is a follower that is about to be removed. It gets entries for about
    /// another second, in which its node should finish the requests that depend on it.
    pub fn is_leaving(&self) -> bool {
        self.replicated().is_some_and(|replica| replica.mailbox.is_leaving.load(Ordering::Relaxed))
    }

    /// Whether the cluster map no longer lists this replica. It then serves no more requests.
    pub fn is_removed(&self) -> bool {
        let status = self.replicated().map(Replicated::status);
        status.is_some_and(|status| status.replica.participation == Participation::Fenced)
    }

    /// Returns why this replica's node has stopped serving, if it is [fenced](crate::Node::fenced).
    pub fn fenced(&self) -> Option<&crate::Fence> {
        self.replicated()?.control.fenced()
    }

    /// Whether this replica votes without holding data.
    pub fn is_witness(&self) -> bool {
        self.replicated().is_some_and(|replicated| replicated.is_witness)
    }

    fn local(&self) -> Option<&Local> {
        match &self.inner.kind {
            Kind::Local(local) => Some(&**local),
            Kind::Replicated(_) => None,
        }
    }

    fn replicated(&self) -> Option<&Replicated> {
        match &self.inner.kind {
            Kind::Local(_) => None,
            Kind::Replicated(replicated) => Some(replicated),
        }
    }
}

impl std::fmt::Debug for GroupHandle {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Group").field("db", &self.inner.db).finish_non_exhaustive()
    }
}

impl Inner {
    fn close(&self) -> Result<()> {
        let closed = match &self.kind {
            Kind::Local(local) => local.close(),
            Kind::Replicated(replicated) => replicated.close(),
        };
        self.progress.notify_waiters();
        closed
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Err(error) = self.close() {
            tracing::error!(%error, "the group was not closed cleanly");
        }
    }
}

fn not_in_cluster() -> Refusal {
    Refusal::Invalid("this node is not part of a cluster".into())
}

/// Returns a signal that is notified whenever the group applies entries or its log fails.
fn watch_progress(shared: &Shared) -> Arc<Notify> {
    let progress = Arc::new(Notify::new());
    let notify = progress.clone();
    shared.set_hook(move |failure| {
        if let Some(error) = failure {
            tracing::error!(%error, "the log has stopped; writes are refused, reads continue");
        }
        notify.notify_waiters();
    });
    progress
}
