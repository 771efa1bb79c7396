//! The replica's thread. It connects to the primary, compares the two logs and receives the stream.
//!
//! | this node's log | action |
//! |---|---|
//! | is a prefix, and the primary still has the next entry | stream the missing entries |
//! | is a prefix, but the primary has trimmed the next entry | full sync |
//! | has diverged, and holds no keys or may be discarded | full sync |
//! | has diverged | refuse, and keep serving reads |
//!
//! The thread reconnects after any failure, at first quickly and then once a second. A full sync is
//! expensive, so a failed one is retried with a longer backoff.

use std::time::{Duration, Instant};

use strandline_engine::{Durability, Entry, EntryKind, Error, Index};
use strandline_redis::encoding::databases::DATABASE_COUNT;
use strandline_replication::group::ROUND;

use super::frame::{self, Frame};
use super::upstream::{self, Hello, Upstream};
use crate::config::Target;
use crate::core::{Core, Store};
use crate::replicaof::store::StandaloneStore;
use crate::replicaof::store::full_sync::{self, Incoming};
use crate::replicaof::store::link_state::LinkState;
use crate::replicaof::store::state::Assignment;
use crate::replicaof::store::timeline::{Relation, TimelineHistory};

/// The first pause before reconnecting. It is short so that a restarted primary is found quickly.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// The longest pause before reconnecting, and the first pause after a failed full sync.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The longest pause after failed full syncs.
const FULL_SYNC_PAUSE_MAX: Duration = Duration::from_secs(300);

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
    #[error("{0}")]
    Refused(String),
    /// The node has been given another role or primary.
    #[error("the node's role has changed")]
    Changed,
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
    /// Fetch a checkpoint and discard this node's log, which holds no keys or may be discarded.
    Discard,
}

/// Why this node cannot follow a primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FollowError {
    /// The primary is this node, or follows it.
    Circle(String),
    /// This node has entries that the primary lacks.
    Diverged(String),
}

/// Returns whether any database has a key.
pub fn has_keys(store: &Store) -> bool {
    let directory = &store.redis().directory;
    (0..DATABASE_COUNT).any(|number| directory.get(number).keys > 0)
}

/// The error message for an attempt to follow one of this node's own replicas.
pub fn follows_here(target: &Target) -> String {
    format!(
        "the node at {target} follows this one: run REPLICAOF NO ONE there first, and then this \
         node can follow it"
    )
}

/// Returns the error message if this node is on the `path` of the node at `target`.
fn cycle(path: &[String], run_id: &str, target: &Target) -> Option<String> {
    Some(match path.iter().position(|id| id == run_id)? {
        0 => "that address is this node, which cannot follow itself".to_owned(),
        _ => follows_here(target),
    })
}

/// Whether the node that has sent `hello` follows this one directly, and has all of its entries and
/// no others.
pub fn can_take_over(store: &StandaloneStore, run_id: &str, hello: &Hello) -> bool {
    let last = Index(store.db().log().last().0);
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
    if let Some(text) = cycle(&hello.path, run_id, target) {
        return Err(FollowError::Circle(text));
    }
    let last = Index(store.db().log().last().0);
    let replication = store.replication();
    match replication.history().relation(last, &hello.history, hello.last) {
        Relation::Prefix if last.0 + 1 >= hello.first.0 => Ok(Plan::Entries(Index(last.0 + 1))),
        Relation::Prefix => Ok(Plan::FullSync { last }),
        Relation::Diverged { .. } if may_discard || !has_keys(store) => Ok(Plan::Discard),
        Relation::Diverged { common } => {
            Err(FollowError::Diverged(refusal(target, common, last, hello)))
        }
    }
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
            (epoch, pause) = (assignment.epoch, Duration::ZERO);
        }
        let began = Instant::now();
        let ended = match follow(core, store, &assignment) {
            Ok(never) => match never {},
            Err(ended) => ended,
        };
        if matches!(ended, Ended::Changed) {
            continue;
        }
        let was_syncing = matches!(replication.link(), LinkState::Syncing(..));
        let is_refused = matches!(ended, Ended::Refused(_));
        if replication.set_down(assignment.epoch, &ended.to_string(), is_refused) {
            tracing::warn!(primary = %assignment.target, "not following: {ended}");
        }
        store.refresh_admission(core);
        pause = next_pause(pause, began.elapsed(), was_syncing);
        replication.pause(assignment.epoch, pause);
    }
}

/// Following never succeeds; it only ends with a reason.
enum Never {}

fn follow(core: &Core, store: &StandaloneStore, assignment: &Assignment) -> Result<Never, Ended> {
    let replication = store.replication();
    let db = store.db();
    let config = core.config().clone();
    let mut upstream = Upstream::connect(&config, &assignment.target, &assignment.password)?;
    let mut hello = upstream.hello(&core.run_id)?;
    if assignment.hands_over && can_take_over(store, &core.run_id, &hello) {
        complete_failover(store, assignment, &mut upstream)?;
        hello = upstream.hello(&core.run_id)?;
    }

    let handle = upstream.handle().map_err(upstream::Error::Lost)?;
    if !replication.connected(assignment.epoch, handle, &hello.path) {
        return Err(Ended::Changed);
    }

    // Only durable entries are compared and acknowledged.
    let last = Index(db.log().last().0);
    store.group().wait_durable(last)?;
    {
        let _appending = replication.appending();
        if !replication.is_current(assignment.epoch) {
            return Err(Ended::Changed);
        }
        store.redis().drop_waiting_broadcasts();
    }

    let has = |discard_for| hello.history.list().iter().any(|timeline| timeline.id == discard_for);
    let plan = plan(
        store,
        &core.run_id,
        &assignment.target,
        &hello,
        assignment.discard_for.is_some_and(has),
    );
    let plan = plan.map_err(|(FollowError::Circle(text) | FollowError::Diverged(text))| {
        Ended::Refused(text)
    })?;
    if plan != Plan::Discard && !replication.confirm_prefix(assignment.epoch, last)? {
        return Err(Ended::Changed);
    }

    match plan {
        Plan::Entries(from) => take_entries(core, store, assignment, &mut upstream, &hello, from),
        Plan::FullSync { last } => full_sync_with(core, store, assignment, &mut upstream, last),
        Plan::Discard => {
            if has_keys(store) {
                tracing::warn!(primary = %assignment.target, "discarding this node's data, as requested");
            }
            full_sync_with(core, store, assignment, &mut upstream, Index(0))
        }
    }
}

/// Promotes the replica that `FAILOVER` had chosen when a crash or a lost request interrupted it.
/// Both nodes would otherwise follow each other for ever.
fn complete_failover(
    store: &StandaloneStore,
    assignment: &Assignment,
    upstream: &mut Upstream,
) -> Result<(), Ended> {
    // Another role change could make this node a primary again, and then there would be two.
    let _one = store.replication().role_changes.blocking_lock();
    if !store.replication().is_current(assignment.epoch) {
        return Err(Ended::Changed);
    }

    upstream.ask(&["REPLICAOF", "NO", "ONE"])?;
    tracing::info!(primary = %assignment.target, "completed an interrupted failover");
    Ok(())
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

fn take_entries(
    core: &Core,
    store: &StandaloneStore,
    assignment: &Assignment,
    upstream: &mut Upstream,
    hello: &Hello,
    from: Index,
) -> Result<Never, Ended> {
    let replication = store.replication();
    let before = Index(from.0 - 1);
    let timeline = replication.history().at(before).map_or(0, |timeline| timeline.id);
    let node = replication.node();
    let port = announced_port(core);
    let host = core.config().replica_announce_ip.clone().unwrap_or_default();
    let request = [
        "FOLLOW",
        "FROM",
        &frame::VERSION.to_string(),
        &format!("{node:032x}"),
        &port.to_string(),
        &from.to_string(),
        &format!("{timeline:032x}"),
        &host,
    ];
    upstream.ask(&request[..request.len() - usize::from(host.is_empty())])?;

    tracing::info!(primary = %assignment.target, %from, "following");
    replication.heard(assignment.epoch, hello.last);
    store.refresh_admission(core);

    let mut ended = None;
    let result = upstream.take_frames(|answer, frame, more| {
        match take_frame(store, &core.run_id, assignment, answer, frame, more) {
            Ok(()) => Ok(None),
            Err(Ended::Link(error)) => Err(error),
            Err(other) => {
                ended = Some(other);
                Ok(Some(()))
            }
        }
    });

    // Make the appended entries durable even though they can no longer be acknowledged.
    store.group().drive();
    match (ended, result) {
        (Some(ended), _) => Err(ended),
        (None, Err(error)) if replication.is_current(assignment.epoch) => Err(error.into()),
        (None, _) => Err(Ended::Changed),
    }
}

fn take_frame(
    store: &StandaloneStore,
    run_id: &str,
    assignment: &Assignment,
    answer: &mut Vec<u8>,
    frame: Frame<'_>,
    more: bool,
) -> Result<(), Ended> {
    let replication = store.replication();
    let db = store.db();
    let malformed = |reason| Ended::Link(upstream::Error::Malformed(reason));

    match frame {
        Frame::Heartbeat { durable } => replication.heard(assignment.epoch, durable),
        Frame::Timeline(timeline) => {
            let _appending = replication.appending();
            if !replication.is_current(assignment.epoch) {
                return Err(Ended::Changed);
            }
            if timeline.first.0 != db.log().last().0 + 1 {
                return Err(malformed("a timeline that does not start at the next index"));
            }
            replication.begin_timeline(timeline)?;
        }
        Frame::Entries { first, payloads } => {
            for (payload, at) in payloads.iter().zip(first.0..) {
                let entry = Entry::decode(Index(at), payload)?;
                let known = [EntryKind::NOOP, EntryKind::BATCH, EntryKind::KEYSPACE, ROUND];
                if !known.contains(&entry.header.kind) {
                    return Err(malformed("an entry of a kind that only a cluster has"));
                }
            }

            let _appending = replication.appending();
            if !replication.is_current(assignment.epoch) {
                return Err(Ended::Changed);
            }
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
            // A promotion drops the waiting broadcasts under this lock, and none may come after.
            let _appending = replication.appending();
            if !replication.is_current(assignment.epoch) {
                return Err(Ended::Changed);
            }
            store.redis().receive_broadcast(bytes);
        }
        Frame::Path(path) => {
            let path: Vec<String> = path.split(',').map(str::to_owned).collect();
            let refusal = cycle(&path, run_id, &assignment.target);
            replication.set_path(assignment.epoch, path);
            refusal.map_or(Ok(()), |text| Err(Ended::Refused(text)))?;
        }
        _ => return Err(malformed("an unexpected frame")),
    }

    if !more {
        let last = Index(db.log().last().0);
        store.group().wait_durable(last)?;
        Frame::Durable(last).encode(answer);
    }
    Ok(())
}

fn full_sync_with(
    core: &Core,
    store: &StandaloneStore,
    assignment: &Assignment,
    upstream: &mut Upstream,
    last: Index,
) -> Result<Never, Ended> {
    // A failed save may have left the state file pointing to an earlier checkpoint. Rewrite the
    // file before that checkpoint is deleted.
    store.replication().settle()?;
    let (disk, dir) = store.location();
    let discard = || full_sync::discard(&**disk, &strandline_engine::group_dir(dir));
    let received = receive_checkpoint(store, assignment, upstream, last);
    let (index, history) = received.inspect_err(|_| discard())?;
    // A failed save may still have reached the disk, so the files are kept unless it certainly has
    // not.
    let staged = store.replication().stage(assignment.epoch, index, history).inspect_err(|_| {
        if store.replication().is_saved() {
            discard();
        }
    });
    if staged? {
        tracing::info!(%index, "the full sync is complete; reopening the store");
        core.shutdown.ask_restart();
    } else {
        discard();
    }
    Err(Ended::Changed)
}

/// Receives and verifies a checkpoint beside this node's own state.
fn receive_checkpoint(
    store: &StandaloneStore,
    assignment: &Assignment,
    upstream: &mut Upstream,
    last: Index,
) -> Result<(Index, TimelineHistory), Ended> {
    let replication = store.replication();
    let db = store.db();
    let (disk, dir) = store.location();
    let node = format!("{:032x}", replication.node());
    upstream.ask(&["FOLLOW", "COPY", &frame::VERSION.to_string(), &node])?;
    tracing::info!(primary = %assignment.target, "starting a full sync");
    replication.set_link(assignment.epoch, LinkState::Syncing(0, 0));

    let mut incoming: Option<Incoming> = None;
    let mut failed = None;
    let result = upstream.take_frames(|_, frame, _| {
        let done = match (frame, &mut incoming) {
            (Frame::FullSync { index, history, files }, None) => {
                let group_dir = strandline_engine::group_dir(dir);
                Incoming::begin(disk.clone(), &group_dir, index, history, files)
                    .map(|begun| incoming = Some(begun))
                    .map(|()| false)
            }
            (Frame::Part { file, offset, bytes }, Some(incoming)) => {
                let written = incoming.write(file, offset, bytes);
                let link = LinkState::Syncing(incoming.received, incoming.len());
                replication.set_link(assignment.epoch, link);
                written.map(|()| false)
            }
            (Frame::FullSyncEnd, Some(_)) => Ok(true),
            (Frame::Heartbeat { .. }, _) => Ok(false),
            _ => {
                return Err(upstream::Error::Malformed("an unexpected frame during a full sync"));
            }
        };
        match done {
            Ok(is_done) => Ok(is_done.then_some(())),
            Err(error) => {
                failed = Some(error);
                Ok(Some(()))
            }
        }
    });

    if !replication.is_current(assignment.epoch) {
        return Err(Ended::Changed);
    }
    result?;
    if let Some(error) = failed {
        return Err(full_sync_failed(&assignment.target, error));
    }
    let Some(incoming) = incoming else {
        return Err(upstream::Error::Malformed("the end of a full sync that never started").into());
    };

    let finished = incoming.finish(db, || replication.is_current(assignment.epoch));
    if !replication.is_current(assignment.epoch) {
        return Err(Ended::Changed);
    }
    let (index, history) = finished.map_err(|error| full_sync_failed(&assignment.target, error))?;
    if last > Index(0) && index <= last {
        return Err(upstream::Error::Malformed("a checkpoint older than this node's log").into());
    }
    Ok((index, history))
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
