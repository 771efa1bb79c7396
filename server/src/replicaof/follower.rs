//! The backup's thread: connects to the primary, decides whether it may follow, and takes the feed.
//!
//! ```text
//! own log is a prefix, and the primary's log goes back far enough      entries, from the next one on
//! own log is a prefix, and it does not                                 a copy of the whole state
//! own log is apart, and it holds no keys, or may be discarded          a copy of the whole state
//! own log is apart                                                     refused: stays readable, says why
//! ```
//!
//! Whatever ends the link, it is tried again: soon at first, then once a second. A copy costs as much as the state is
//! large, so one that came to nothing is tried again ever more seldom.

use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_engine::{Durability, Entry, EntryKind, Error, Index};

use super::frame::{self, Frame};
use super::full_sync::{self, Incoming};
use super::link_state::LinkState;
use super::state::Assignment;
use super::state_file::Target;
use super::timeline::{Relation, TimelineHistory};
use super::upstream::{self, Hello, Upstream};
use crate::runtime::server::Server;
use strandline_redis::encoding::databases::DATABASE_COUNT;

/// How long until the next try, at first: a primary that restarts is found as soon as it listens.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// And at last, or at first after a copy that came to nothing.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// At last after such copies.
const PAUSE_COPY_MAX: Duration = Duration::from_secs(300);

/// Why a try has ended.
#[derive(Debug)]
pub enum Ended {
    /// The link.
    Link(upstream::Error),
    /// This node's store.
    Store(Error),
    /// What came of this primary's state is not right.
    FullSync(Target, Error),
    /// It would have to discard, or it makes no sense.
    Refused(String),
    /// Something else is wanted now.
    Changed,
}

impl std::fmt::Display for Ended {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Ended::Link(error) => error.fmt(out),
            Ended::Store(error) => write!(out, "this node's store: {error}"),
            Ended::FullSync(target, error) => write!(
                out,
                "the state that the primary at {target} has sent is corrupt: {error}; look at the primary's directory with \
                 strandline verify"
            ),
            Ended::Refused(text) => out.write_str(text),
            Ended::Changed => out.write_str("something else is wanted now"),
        }
    }
}

impl From<upstream::Error> for Ended {
    fn from(error: upstream::Error) -> Self {
        Ended::Link(error)
    }
}

impl From<Error> for Ended {
    fn from(error: Error) -> Self {
        Ended::Store(error)
    }
}

/// What this node is to do about a primary that has said who it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Take the entries from this one on.
    Entries(Index),
    /// Take a copy of the whole state, as of a later entry than this: what is here is a part of it.
    FullSync {
        /// The last entry here.
        last: Index,
    },
    /// Take a copy of the whole state, and discard what is here, which is nothing or may go.
    Discard,
}

/// Why this node does not follow a primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FollowError {
    /// It follows this node, or is it.
    Circle(String),
    /// This node would have to discard.
    Diverged(String),
}

/// Whether any database has a key.
pub fn has_keys(server: &Server) -> bool {
    let directory = &server.store.redis().directory;
    (0..DATABASE_COUNT).any(|number| directory.get(number).keys > 0)
}

/// Says that a node that is to be followed follows this one.
pub fn follows_here(target: &Target) -> String {
    format!(
        "the node at {target} follows this one: type REPLICAOF NO ONE there first, then its log goes on alone and this \
         node can follow"
    )
}

/// What to do about the primary at `target`, with a log that is at rest.
///
/// # Errors
///
/// Why this node does not follow it.
pub fn plan(
    server: &Server,
    target: &Target,
    hello: &Hello,
    may_discard: bool,
) -> Result<Plan, FollowError> {
    if hello.path.contains(&server.run_id) {
        return Err(FollowError::Circle(match hello.path.first() == Some(&server.run_id) {
            true => "this node is there itself: it cannot follow itself".to_owned(),
            false => follows_here(target),
        }));
    }
    let last = Index(server.store.db().log().last().0);
    let replication = server.store.replication();
    match replication.history().relation(last, &hello.history, hello.last) {
        Relation::Prefix if last.0 + 1 >= hello.first.0 => Ok(Plan::Entries(Index(last.0 + 1))),
        Relation::Prefix => Ok(Plan::FullSync { last }),
        Relation::Diverged { .. } if may_discard || !has_keys(server) => Ok(Plan::Discard),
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
            "the node at {target} has another history than this one: it began anew, or never was its \
             primary"
        ),
        _ => format!(
            "this node has entries {} to {last}, which the node at {target} has not",
            common.0 + 1
        ),
    };
    format!(
        "{what}. Nothing is discarded; reads are served. To keep this node's data, make it the primary: \
         REPLICAOF NO ONE. To give it up and take over the other's: REPLICAOF {} DISCARD",
        target.as_words()
    )
}

/// How long to wait until the next try, after one that `took` so long and had waited for `before`.
fn next_pause(before: Duration, took: Duration, was_syncing: bool) -> Duration {
    match was_syncing {
        true => (2 * before).clamp(PAUSE_MAX, PAUSE_COPY_MAX),
        false if took > PAUSE_MAX => PAUSE_MIN,
        false => (2 * before).clamp(PAUSE_MIN, PAUSE_MAX),
    }
}

/// Why a copy came to nothing. Frames have checksums: what is corrupt has been so before it came.
fn full_sync_failed(target: &Target, error: Error) -> Ended {
    match error {
        Error::Malformed { .. } | Error::Wal(strandline_wal::Error::Corruption { .. }) => {
            Ended::FullSync(target.clone(), error)
        }
        _ => Ended::Store(error),
    }
}

/// Follows whom it is told to, until the node stops.
pub fn run(server: &Arc<Server>) {
    let replication = server.store.replication();
    let (mut pause, mut epoch) = (Duration::ZERO, u64::MAX);
    while let Some(assignment) = replication.wait_for_assignment() {
        if epoch != assignment.epoch {
            (epoch, pause) = (assignment.epoch, Duration::ZERO);
        }
        let began = Instant::now();
        let ended = match follow(server, &assignment) {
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
        server.refresh_admission();
        pause = next_pause(pause, began.elapsed(), was_syncing);
        replication.pause(assignment.epoch, pause);
    }
}

/// Nothing follows from following: it ends only for a reason.
enum Never {}

fn follow(server: &Arc<Server>, assignment: &Assignment) -> Result<Never, Ended> {
    let (replication, db) = (server.store.replication(), server.store.db());
    let mut upstream = Upstream::connect(&assignment.target, &assignment.password)?;
    let hello = upstream.hello(&server.run_id)?;
    let handle = upstream.handle().map_err(upstream::Error::Lost)?;
    if !replication.connected(assignment.epoch, handle, &hello.path) {
        return Err(Ended::Changed);
    }
    // Only what is durable is compared and acknowledged.
    let last = Index(db.log().last().0);
    server.store.group().wait_durable(last)?;
    let has = |discard_for| hello.history.list().iter().any(|timeline| timeline.id == discard_for);
    let plan = plan(server, &assignment.target, &hello, assignment.discard_for.is_some_and(has));
    let plan = plan.map_err(|(FollowError::Circle(text) | FollowError::Diverged(text))| {
        Ended::Refused(text)
    })?;
    if plan != Plan::Discard && !replication.confirm_prefix(assignment.epoch, last)? {
        return Err(Ended::Changed);
    }
    match plan {
        Plan::Entries(from) => take_entries(server, assignment, &mut upstream, &hello, from),
        Plan::FullSync { last } => full_sync_with(server, assignment, &mut upstream, last),
        Plan::Discard => {
            if has_keys(server) {
                tracing::warn!(primary = %assignment.target, "discarding this node's data, as told");
            }
            full_sync_with(server, assignment, &mut upstream, Index(0))
        }
    }
}

fn take_entries(
    server: &Arc<Server>,
    assignment: &Assignment,
    upstream: &mut Upstream,
    hello: &Hello,
    from: Index,
) -> Result<Never, Ended> {
    let replication = server.store.replication();
    let before = Index(from.0 - 1);
    let timeline = replication.history().at(before).map_or(0, |timeline| timeline.id);
    let node = replication.node().unwrap_or(0);
    let port = server.addresses().first().map_or(0, std::net::SocketAddr::port);
    upstream.ask(&[
        "FOLLOW",
        "FROM",
        &frame::VERSION.to_string(),
        &format!("{node:032x}"),
        &port.to_string(),
        &from.to_string(),
        &format!("{timeline:032x}"),
    ])?;
    tracing::info!(primary = %assignment.target, %from, "following");
    replication.heard(assignment.epoch, hello.last);
    server.refresh_admission();
    let mut ended = None;
    let result = upstream.take_frames(|stream, frame, more| {
        match take_frame(server, assignment, stream, frame, more) {
            Ok(()) => Ok(None),
            Err(Ended::Link(error)) => Err(error),
            Err(other) => {
                ended = Some(other);
                Ok(Some(()))
            }
        }
    });
    // What was appended is made durable even if nobody is told.
    server.store.group().drive();
    match (ended, result) {
        (Some(ended), _) => Err(ended),
        (None, Err(error)) if replication.is_current(assignment.epoch) => Err(error.into()),
        (None, _) => Err(Ended::Changed),
    }
}

fn take_frame(
    server: &Arc<Server>,
    assignment: &Assignment,
    stream: &mut TcpStream,
    frame: Frame<'_>,
    more: bool,
) -> Result<(), Ended> {
    let (replication, db) = (server.store.replication(), server.store.db());
    let malformed = |reason| Ended::Link(upstream::Error::Malformed(reason));
    match frame {
        Frame::Heartbeat { durable } => replication.heard(assignment.epoch, durable),
        Frame::Timeline(timeline) => {
            let _appending = replication.appending();
            if !replication.is_current(assignment.epoch) {
                return Err(Ended::Changed);
            }
            if timeline.first.0 != db.log().last().0 + 1 {
                return Err(malformed("a timeline that does not begin here"));
            }
            replication.begin_timeline(timeline)?;
        }
        Frame::Entries { first, payloads } => {
            for (payload, at) in payloads.iter().zip(first.0..) {
                let entry = Entry::decode(Index(at), payload)?;
                let known =
                    [EntryKind::NOOP, EntryKind::BATCH, EntryKind::KEYSPACE, EntryKind::COMMAND];
                if !known.contains(&entry.header.kind) {
                    return Err(malformed("an entry of a kind that only a cluster has"));
                }
            }
            let _appending = replication.appending();
            if !replication.is_current(assignment.epoch) {
                return Err(Ended::Changed);
            }
            if first.0 != db.log().last().0 + 1 {
                return Err(malformed("entries that do not follow"));
            }
            let last = db.append(&payloads, Durability::Disk)?;
            let count = u64::try_from(payloads.len()).unwrap_or(u64::MAX);
            assert_eq!(last.0 + 1, first.0 + count, "on a replica this thread alone appends");
            server.store.group().drive();
            replication.heard(assignment.epoch, last);
        }
        _ => return Err(malformed("a frame that does not belong here")),
    }
    if !more {
        let last = Index(db.log().last().0);
        server.store.group().wait_durable(last)?;
        let mut bytes = Vec::new();
        Frame::Durable(last).encode(&mut bytes);
        std::io::Write::write_all(stream, &bytes).map_err(upstream::Error::Lost)?;
    }
    Ok(())
}

fn full_sync_with(
    server: &Arc<Server>,
    assignment: &Assignment,
    upstream: &mut Upstream,
    last: Index,
) -> Result<Never, Ended> {
    // An earlier copy may be staged, by an order whose saving failed: it goes only when that does not stand there.
    server.store.replication().settle()?;
    let (disk, dir) = server.store.location();
    let discard = || full_sync::discard(&**disk, &strandline_engine::group_dir(dir));
    let received = receive_checkpoint(server, assignment, upstream, last);
    let (index, history) = received.inspect_err(|_| discard())?;
    // If this fails, the order to take it over may stand on the disk all the same.
    let staged =
        server.store.replication().stage(assignment.epoch, index, history).inspect_err(|_| {
            if server.store.replication().is_saved() {
                discard();
            }
        });
    if staged? {
        tracing::info!(%index, "a whole state has come: opening again with it");
        server.shutdown.ask_restart();
    } else {
        discard();
    }
    Err(Ended::Changed)
}

/// Receives a whole state beside this node's own, and checks it.
fn receive_checkpoint(
    server: &Arc<Server>,
    assignment: &Assignment,
    upstream: &mut Upstream,
    last: Index,
) -> Result<(Index, TimelineHistory), Ended> {
    let (replication, db) = (server.store.replication(), server.store.db());
    let (disk, dir) = server.store.location();
    let node = format!("{:032x}", replication.node().unwrap_or(0));
    upstream.ask(&["FOLLOW", "COPY", &frame::VERSION.to_string(), &node])?;
    tracing::info!(primary = %assignment.target, "taking over a whole state");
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
                return Err(upstream::Error::Malformed("a frame that does not belong in a copy"));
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
        return Err(upstream::Error::Malformed("the end of a copy that never began").into());
    };
    let finished = incoming.finish(db, || replication.is_current(assignment.epoch));
    if !replication.is_current(assignment.epoch) {
        return Err(Ended::Changed);
    }
    let (index, history) = finished.map_err(|error| full_sync_failed(&assignment.target, error))?;
    if last > Index(0) && index <= last {
        return Err(upstream::Error::Malformed("a copy that is older than what is here").into());
    }
    Ok((index, history))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A copy that could not succeed came again and again, as fast as the network.
    #[test]
    fn a_copy_in_vain_is_tried_ever_more_seldom() {
        let hour = Duration::from_secs(3600);
        let mut pauses = vec![Duration::ZERO];
        for _ in 0..10 {
            pauses.push(next_pause(*pauses.last().unwrap(), hour, true));
        }
        assert_eq!(pauses[1..4], [1, 2, 4].map(Duration::from_secs));
        assert_eq!(pauses[10], PAUSE_COPY_MAX);
        // A link that held and broke is tried at once.
        assert_eq!(next_pause(PAUSE_COPY_MAX, hour, false), PAUSE_MIN);
        assert_eq!(next_pause(PAUSE_COPY_MAX, Duration::ZERO, false), PAUSE_MAX);
    }

    #[test]
    fn a_corrupt_copy_is_its_senders() {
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
