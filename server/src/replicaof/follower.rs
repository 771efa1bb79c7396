//! The replica's thread. It connects to the primary, compares the two logs and receives the stream.
//!
//! | this node's log | action |
//! |---|---|
//! | is a prefix, and the primary still has the next entry | stream the missing entries |
//! | is a prefix, but the primary has trimmed the next entry | full sync |
//! | has diverged, and holds no data or may be discarded | full sync |
//! | has diverged | refuse, and keep serving reads |
//!
//! The thread reconnects after any failure, at first quickly and then once a second. A full sync is
//! expensive, so a failed one is retried with a longer backoff.

use std::sync::MutexGuard;
use std::time::Duration;

use strandline_engine::{Durability, Entry, EntryKind, Error, Index, group_dir};
use strandline_node::platform::clock::Instant;
use strandline_node::platform::thread;
use strandline_redis::commands::functions;
use strandline_replication::group::{READING_ROUND, ROUND};

use super::frame::{self, Frame};
use super::upstream::{self, Hello, Upstream};
use crate::config::Target;
use crate::core::Core;
use crate::replicaof::store::full_sync::{self, Incoming};
use crate::replicaof::store::link_state::{Cause, LinkState};
use crate::replicaof::store::state::Assignment;
use crate::replicaof::store::timeline::{Relation, TimelineHistory};
use crate::replicaof::store::{ReplicationState, StandaloneStore};

/// The first pause before reconnecting. It is short so that a restarted primary is found quickly.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// The longest pause before reconnecting, and the first pause after a failed full sync.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The longest pause after failed full syncs.
const FULL_SYNC_PAUSE_MAX: Duration = Duration::from_secs(300);

/// The least interval between the syncs of a throttled replica, whose disk is busy already.
const THROTTLED_SYNC_INTERVAL: Duration = Duration::from_millis(100);

/// Why an attempt to follow the primary has ended.
#[derive(Debug, thiserror::Error)]
pub enum Ended {
    /// The connection failed.
    #[error(transparent)]
    Link(#[from] upstream::Error),
    /// This node's store failed.
    #[error("this node's store: {0}")]
    Store(#[from] Error),
    /// The checkpoint from this primary is corrupt.
    #[error(
        "the checkpoint from the primary at {0} is corrupt: {1}; check its directory with \
         `strandline verify`"
    )]
    FullSync(Target, Error),
    /// Following would discard data or form a cycle.
    #[error(transparent)]
    Refused(#[from] FollowError),
    /// The node has been given another role or primary.
    #[error("the node's role has changed")]
    Changed,
}

impl Ended {
    fn cause(&self) -> Cause {
        use upstream::Error::{Lost, Unreachable};
        match self {
            Ended::Link(Unreachable { .. } | Lost(_)) => Cause::Unreachable,
            Ended::Refused(FollowError::Diverged(_)) => Cause::Diverged,
            Ended::Refused(FollowError::Circle(_)) => Cause::Cycle,
            _ => Cause::Other,
        }
    }
}

/// How this node catches up with a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Stream the entries from this index on.
    Entries(Index),
    /// Fetch a checkpoint that contains all of this node's log.
    FullSync {
        /// The last entry of this node's log. The checkpoint must be newer.
        last: Index,
    },
    /// Fetch a checkpoint and discard this node's log, which holds no data or may be discarded.
    Discard,
}

/// Why this node cannot follow a primary.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FollowError {
    /// The primary is this node, or follows it.
    #[error("{0}")]
    Circle(String),
    /// This node has entries that the primary lacks.
    #[error("{0}")]
    Diverged(String),
}

/// The error message for an attempt to follow one of this node's own replicas.
pub fn follows_here(target: &Target) -> String {
    format!(
        "the node at {target} follows this one: run REPLICAOF NO ONE there first, and then this \
         node can follow it"
    )
}

/// Fails if this node is on the `path` of the node at `target`.
fn check_cycle(path: &[String], run_id: &str, target: &Target) -> Result<(), FollowError> {
    Err(FollowError::Circle(match path.iter().position(|id| id == run_id) {
        None => return Ok(()),
        Some(0) => "that address is this node, which cannot follow itself".to_owned(),
        Some(_) => follows_here(target),
    }))
}

/// Whether the node that has sent `hello` follows this one directly, and has all of its entries and
/// no others.
pub fn can_take_over(store: &StandaloneStore, run_id: &str, hello: &Hello) -> bool {
    let last = Index(store.engine().log().last().0);
    let history = store.replication().history();
    hello.path.get(1).is_some_and(|id| id == run_id)
        && hello.last == last
        && history.relation(last, &hello.history, hello.last) == Relation::Prefix
}

/// Decides how to follow the primary at `target`. Nothing may be appended during the call.
///
/// # Errors
///
/// If following would form a cycle or discard data.
pub fn plan(
    store: &StandaloneStore,
    run_id: &str,
    target: &Target,
    hello: &Hello,
    may_discard: bool,
) -> Result<Plan, FollowError> {
    check_cycle(&hello.path, run_id, target)?;
    let last = Index(store.engine().log().last().0);
    let replication = store.replication();
    match replication.history().relation(last, &hello.history, hello.last) {
        Relation::Prefix if last.0 + 1 >= hello.first.0 => Ok(Plan::Entries(Index(last.0 + 1))),
        Relation::Prefix => Ok(Plan::FullSync { last }),
        Relation::Diverged { .. } if may_discard || !has_data(store) => Ok(Plan::Discard),
        Relation::Diverged { common } => {
            Err(FollowError::Diverged(refusal(target, common, last, hello)))
        }
    }
}

/// Whether a full sync would replace keys, users or function libraries. The users and the password
/// in the node's configuration are not in the store, and outlast it.
fn has_data(store: &StandaloneStore) -> bool {
    store.key_count() > 0
        || store.redis().users.table().names().next().is_some()
        || !functions::libraries(&store.view()).is_ok_and(|libraries| libraries.is_empty())
}

fn refusal(target: &Target, common: Index, last: Index, hello: &Hello) -> String {
    let what = match (common, hello.last) {
        (Index(0), Index(0)) => format!(
            "the node at {target} is empty and this one has data: it is new, or it has lost its disk"
        ),
        (Index(0), _) => format!(
            "the node at {target} has a different history: it was reset, or has never been this node's \
             primary"
        ),
        _ => format!(
            "this node has entries {} to {last}, which the node at {target} lacks",
            common.0 + 1
        ),
    };
    format!(
        "{what}. Nothing is discarded; reads are served. To keep this node's data, make it the primary: \
         REPLICAOF NO ONE. To replace it with the other node's data: REPLICAOF {} DISCARD",
        target.as_words()
    )
}

/// Returns the pause after an attempt that lasted `took`, given the previous pause.
fn next_pause(before: Duration, took: Duration, was_syncing: bool) -> Duration {
    if was_syncing {
        (2 * before).clamp(PAUSE_MAX, FULL_SYNC_PAUSE_MAX)
    } else if took > PAUSE_MAX {
        PAUSE_MIN
    } else {
        (2 * before).clamp(PAUSE_MIN, PAUSE_MAX)
    }
}

/// Classifies a failed full sync. Frames have checksums, so corrupt files were already corrupt on
/// the primary.
fn full_sync_failed(target: &Target, error: Error) -> Ended {
    match error {
        Error::Malformed { .. } | Error::Wal(strandline_wal::Error::Corruption { .. }) => {
            Ended::FullSync(target.clone(), error)
        }
        _ => Ended::Store(error),
    }
}

/// Follows the assigned primary, whenever there is one, until the node stops.
pub fn run(core: &Core, store: &StandaloneStore) {
    let replication = store.replication();
    let mut pause = Duration::ZERO;
    let mut epoch = u64::MAX;
    while let Some(assignment) = replication.wait_for_assignment() {
        if epoch != assignment.epoch {
            epoch = assignment.epoch;
            pause = Duration::ZERO;
        }
        let began = Instant::now();
        let Err(ended) = Attempt { core, store, replication, assignment: &assignment }.follow();
        if matches!(ended, Ended::Changed) {
            continue;
        }
        let was_syncing = matches!(replication.link(), LinkState::Syncing(..));
        if replication.set_down(assignment.epoch, &ended.to_string(), ended.cause()) {
            tracing::warn!(primary = %assignment.target, "not following: {ended}");
        }
        store.refresh_admission(core);
        pause = next_pause(pause, began.elapsed(), was_syncing);
        replication.pause(assignment.epoch, pause);
    }
}

/// Returns the port at which the primary reaches this node after `FAILOVER`.
fn announced_port(core: &Core) -> u16 {
    let first = core.addresses().first().map_or(0, |address| address.port());
    let config = core.config();
    match (config.replica_announce_port, config.tls_port) {
        (port @ 1.., _) => port,
        (_, port @ 1..) if config.tls_replication => port,
        _ => first,
    }
}

fn malformed(reason: &'static str) -> Ended {
    upstream::Error::Malformed(reason).into()
}

/// One connection to the primary of an assignment. It never succeeds; it only ends with a reason.
struct Attempt<'a> {
    core: &'a Core,
    store: &'a StandaloneStore,
    replication: &'a ReplicationState,
    assignment: &'a Assignment,
}

impl Attempt<'_> {
    fn follow(&self) -> Result<!, Ended> {
        let Attempt { core, store, replication, assignment } = *self;
        let config = core.config().clone();
        let mut upstream = Upstream::connect(&config, &assignment.target, &assignment.password)?;
        let mut hello = upstream.hello(&core.run_id)?;
        if assignment.hands_over && can_take_over(store, &core.run_id, &hello) {
            self.complete_failover(&mut upstream)?;
            hello = upstream.hello(&core.run_id)?;
        }

        let handle = upstream.handle().map_err(upstream::Error::Lost)?;
        if !replication.connected(assignment.epoch, handle, &hello.path) {
            return Err(Ended::Changed);
        }

        // Only durable entries are compared and acknowledged.
        let last = self.sync()?;
        let appending = self.appending()?;
        store.redis().drop_waiting_broadcasts();
        drop(appending);

        let has = |id| hello.history.list().iter().any(|timeline| timeline.id == id);
        let may_discard = assignment.discard_for.is_some_and(has);
        let plan = plan(store, &core.run_id, &assignment.target, &hello, may_discard)?;
        if plan != Plan::Discard && !replication.confirm_prefix(assignment.epoch, last)? {
            return Err(Ended::Changed);
        }

        match plan {
            Plan::Entries(from) => self.take_entries(&mut upstream, &hello, from),
            Plan::FullSync { last } => self.full_sync(&mut upstream, last),
            Plan::Discard => {
                if has_data(store) {
                    tracing::warn!(primary = %assignment.target, "discarding this node's data, as requested");
                }
                self.full_sync(&mut upstream, Index(0))
            }
        }
    }

    fn check_current(&self) -> Result<(), Ended> {
        self.replication.is_current(self.assignment.epoch).then_some(()).ok_or(Ended::Changed)
    }

    /// Takes the lock for appending. The assignment is current for as long as that is held.
    fn appending(&self) -> Result<MutexGuard<'_, ()>, Ended> {
        let guard = self.replication.appending();
        self.check_current().map(|()| guard)
    }

    /// Makes the whole log durable, and returns its last index.
    fn sync(&self) -> Result<Index, Ended> {
        let last = Index(self.store.engine().log().last().0);
        self.store.group().wait_durable(last)?;
        Ok(last)
    }

    /// Promotes the replica that `FAILOVER` had chosen when a crash or a lost request interrupted
    /// it. Both nodes would otherwise follow each other for ever.
    fn complete_failover(&self, upstream: &mut Upstream) -> Result<(), Ended> {
        // Another role change could make this node a primary again, and then there would be two.
        let _one = self.replication.role_changes.blocking_lock();
        self.check_current()?;

        upstream.ask(&["REPLICAOF", "NO", "ONE"])?;
        tracing::info!(primary = %self.assignment.target, "completed an interrupted failover");
        Ok(())
    }

    fn take_entries(
        &self,
        upstream: &mut Upstream,
        hello: &Hello,
        from: Index,
    ) -> Result<!, Ended> {
        let Attempt { core, store, replication, assignment } = *self;
        let before = Index(from.0 - 1);
        let timeline = replication.history().at(before).map_or(0, |timeline| timeline.id);
        let host = core.config().replica_announce_ip.clone().unwrap_or_default();
        let request = [
            "FOLLOW",
            "FROM",
            &frame::VERSION.to_string(),
            &format!("{:032x}", replication.node()),
            &announced_port(core).to_string(),
            &from.to_string(),
            &format!("{timeline:032x}"),
            &host,
        ];
        upstream.ask(&request[..request.len() - usize::from(host.is_empty())])?;

        // Messages that are not logged were not kept for this node while it had no stream.
        store.end_subscriptions();
        tracing::info!(primary = %assignment.target, %from, "following");
        replication.heard(assignment.epoch, hello.last);
        store.refresh_admission(core);
        let Err(ended) = self.take_frames(upstream);

        // Make the appended entries durable even though they can no longer be acknowledged.
        store.group().drive();
        if matches!(ended, Ended::Link(_)) {
            self.check_current()?;
            store.end_subscriptions();
        }
        Err(ended)
    }

    fn take_frames(&self, upstream: &mut Upstream) -> Result<!, Ended> {
        let mut acknowledged = Instant::now();
        let mut has_path = false;
        loop {
            let (frame, has_more) = upstream.next_frame()?;
            // Every path after the first says that a node above may have missed messages.
            if matches!(frame, Frame::Path(_)) && std::mem::replace(&mut has_path, true) {
                self.store.end_subscriptions();
            }

            let written = match &frame {
                Frame::Entries { payloads, .. } => payloads.iter().map(|entry| entry.len()).sum(),
                _ => 0,
            };
            self.take_frame(frame)?;

            if written > 0 {
                self.throttle(upstream, written, &mut acknowledged)?;
            }
            if !has_more {
                upstream.acknowledge(self.sync()?)?;
                acknowledged = Instant::now();
            }
        }
    }

    /// Pauses as the store demands for `written` bytes. The primary keeps getting acknowledgements,
    /// so it takes this replica for slow and not for dead. `acknowledged` is the time of the last.
    fn throttle(
        &self,
        upstream: &mut Upstream,
        written: usize,
        acknowledged: &mut Instant,
    ) -> Result<(), Ended> {
        let Some(mut pause) = self.store.engine().pause_for(written) else { return Ok(()) };
        while let Some(sleep) = pause.next_sleep() {
            let began = Instant::now();
            self.check_current()?;
            if acknowledged.elapsed() >= THROTTLED_SYNC_INTERVAL {
                upstream.acknowledge(self.sync()?)?;
                *acknowledged = Instant::now();
            }
            thread::sleep(sleep.saturating_sub(began.elapsed()));
        }
        Ok(())
    }

    fn take_frame(&self, frame: Frame<'_>) -> Result<(), Ended> {
        let Attempt { core, store, replication, assignment } = *self;
        let db = store.engine();

        match frame {
            Frame::Heartbeat { durable } => replication.heard(assignment.epoch, durable),
            Frame::Timeline(timeline) => {
                let _appending = self.appending()?;
                if timeline.first.0 != db.log().last().0 + 1 {
                    return Err(malformed("a timeline that does not start at the next index"));
                }
                replication.begin_timeline(timeline)?;
            }
            Frame::Entries { first, payloads } => {
                for (payload, at) in payloads.iter().zip(first.0..) {
                    let entry = Entry::decode(Index(at), payload)?;
                    let known = [
                        EntryKind::NOOP,
                        EntryKind::BATCH,
                        EntryKind::KEYSPACE,
                        ROUND,
                        READING_ROUND,
                    ];
                    if !known.contains(&entry.header.kind) {
                        return Err(malformed("an entry of a kind that only a cluster has"));
                    }
                }

                let _appending = self.appending()?;
                if first.0 != db.log().last().0 + 1 {
                    return Err(malformed("entries out of order"));
                }
                let last = db.append_from_primary(&payloads, Durability::Disk)?;
                let count = u64::try_from(payloads.len()).unwrap_or(u64::MAX);
                assert_eq!(last.0 + 1, first.0 + count, "only this thread appends on a replica");
                store.group().drive();
                replication.heard(assignment.epoch, last);
            }
            Frame::Broadcast(bytes) => {
                // A promotion drops the waiting broadcasts under this lock, and none may come
                // after.
                let _appending = self.appending()?;
                store.redis().receive_broadcast(bytes);
            }
            Frame::Path(path) => {
                let path: Vec<String> = path.split(',').map(str::to_owned).collect();
                let checked = check_cycle(&path, &core.run_id, &assignment.target);
                replication.set_path(assignment.epoch, path);
                checked?;
            }
            _ => return Err(malformed("an unexpected frame")),
        }
        Ok(())
    }

    fn full_sync(&self, upstream: &mut Upstream, last: Index) -> Result<!, Ended> {
        // A failed save may have left the state file pointing to an earlier checkpoint. Rewrite the
        // file before that checkpoint is deleted.
        self.replication.settle()?;
        let (disk, dir) = self.store.location();
        let discard = || full_sync::discard(&**disk, &group_dir(dir));
        let (index, history) =
            self.receive_checkpoint(upstream, last).inspect_err(|_| discard())?;

        // A failed save may still have reached the disk, so the files are kept unless it certainly
        // has not.
        let staged = self.replication.stage(self.assignment.epoch, index, history);
        if staged.is_err() && self.replication.is_saved() {
            discard();
        }
        if staged? {
            tracing::info!(%index, "the full sync is complete; reopening the store");
            self.core.shutdown.ask_restart();
        } else {
            discard();
        }
        Err(Ended::Changed)
    }

    /// Receives and verifies a checkpoint beside this node's own state.
    fn receive_checkpoint(
        &self,
        upstream: &mut Upstream,
        last: Index,
    ) -> Result<(Index, TimelineHistory), Ended> {
        let Assignment { epoch, target, .. } = self.assignment;
        let node = format!("{:032x}", self.replication.node());
        upstream.ask(&["FOLLOW", "COPY", &frame::VERSION.to_string(), &node])?;
        tracing::info!(primary = %target, "starting a full sync");
        self.replication.set_link(*epoch, LinkState::Syncing(0, 0));

        // The end of the assignment interrupts both steps, and is then the reason to report.
        let incoming = self.receive_files(upstream);
        self.check_current()?;
        let finished = incoming?.finish(self.store.engine(), || self.check_current().is_ok());
        self.check_current()?;

        let (index, history) = finished.map_err(|error| full_sync_failed(target, error))?;
        if last > Index(0) && index <= last {
            return Err(malformed("a checkpoint older than this node's log"));
        }
        Ok((index, history))
    }

    fn receive_files(&self, upstream: &mut Upstream) -> Result<Incoming, Ended> {
        let (disk, dir) = self.store.location();
        let failed = |error| full_sync_failed(&self.assignment.target, error);

        let mut incoming: Option<Incoming> = None;
        loop {
            incoming = match (upstream.next_frame()?.0, incoming) {
                (Frame::FullSync { index, history, files }, None) => {
                    let begun =
                        Incoming::begin(disk.clone(), &group_dir(dir), index, history, files);
                    Some(begun.map_err(failed)?)
                }
                (Frame::Part { file, offset, bytes }, Some(mut incoming)) => {
                    let written = incoming.write(file, offset, bytes);
                    let link = LinkState::Syncing(incoming.received, incoming.len);
                    self.replication.set_link(self.assignment.epoch, link);
                    written.map(|()| Some(incoming)).map_err(failed)?
                }
                (Frame::FullSyncEnd, Some(incoming)) => return Ok(incoming),
                (Frame::Heartbeat { .. }, incoming) => incoming,
                _ => return Err(malformed("an unexpected frame during a full sync")),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A full sync that could not succeed used to be repeated as fast as the network allowed.
    #[test]
    fn failed_full_syncs_are_retried_with_backoff() {
        let hour = Duration::from_secs(3600);
        let mut pauses = vec![Duration::ZERO];
        for _ in 0..10 {
            pauses.push(next_pause(*pauses.last().unwrap(), hour, true));
        }
        assert_eq!(pauses[1..4], [1, 2, 4].map(Duration::from_secs));
        assert_eq!(pauses[10], FULL_SYNC_PAUSE_MAX);
        // A connection that worked for a while is retried at once.
        assert_eq!(next_pause(FULL_SYNC_PAUSE_MAX, hour, false), PAUSE_MIN);
        assert_eq!(next_pause(FULL_SYNC_PAUSE_MAX, Duration::ZERO, false), PAUSE_MAX);
    }

    #[test]
    fn a_corrupt_checkpoint_is_blamed_on_the_primary() {
        let target = Target { host: "far".into(), port: 7 };
        let corrupt = strandline_wal::Error::Corruption {
            path: "1.table".into(),
            offset: 5,
            expected: "a checksum".into(),
            found: "another".into(),
        };
        let full = strandline_wal::Error::Full { path: "/node".into() };
        assert!(full_sync_failed(&target, corrupt.into()).to_string().contains("primary at far:7"));
        assert!(
            full_sync_failed(&target, full.into()).to_string().starts_with("this node's store")
        );
    }
}
