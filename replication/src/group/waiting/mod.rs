//! Decides how long a request waits.
//!
//! A request times out once it has had no outcome for its timeout, *counted from the last delay*. A
//! delay is a known reason why requests are slow although the group makes progress. Drivers only
//! report facts. [`Waiting::tick`] finds the delays, and [`Deadline::left`] is the one function that
//! tells a proposer or a reader how much time it has.
//!
//! | [`Delay`] | It is noted while | On which nodes | Module |
//! |---|---|---|---|
//! | `Busy` | the executor runs a long round, or a slow entry is installed | all | `execution` |
//! | `Busy` | a large entry or an ingestion makes progress | all, or only a follower | `fragments` |
//! | `Busy` | a large proposal or reply is in transit, or a reply is behind bulk data | its follower | `forwarding` |
//! | `Busy` | a send queue that the write needs is full | both ends | `congestion` |
//! | `Congested` | heartbeats are queued behind data that is arriving | both ends | |
//! | `SlowDisk` | an entry or a vote waits for a member's disk | all | the engine's `stage` |
//! | `Backlog` | an entry waits for its commit, or the leader holds writes back | that node | the engine's `stage` |
//!
//! | Limit | Value | Meaning |
//! |---|--:|---|
//! | `SLOW_AFTER_US` | 100 ms | A shorter wait is no delay. |
//! | [`HUNG_AFTER_US`](crate::HUNG_AFTER_US) | 5 s | A wait without any progress is no longer a delay. |
//! | `DELAYED_MAX` | 30 s | Only `Busy` still excuses an older request. Its causes have their own limits. |
//!
//! A partition looks like a `Backlog` until the leader is lost. That delay is then withdrawn, because
//! another node may be able to serve the clients.
//!
//! A write that times out has an unknown outcome. Before that happens, the leader therefore refuses
//! the writes that it has not logged yet.
//!
//! Two further findings are no delays. A long wait for the `store` makes a leader hand over (see
//! `leadership`). The [`Cause`] is the part that holds this node's requests up, which their errors
//! and the health of a store name. A hung disk is this node's own at any time, or that of a peer
//! while the group makes no progress. A slow entry excuses no request while that lasts.

mod congestion;
mod deadline;
mod election;
mod store;

use std::sync::Mutex;
use std::time::Duration;

use strandline_disk::canary;
use strandline_disk::sync::lock;
use strandline_engine::monitoring::stage::Stage;
pub(super) use strandline_engine::monitoring::stage::{Position, SLOW_AFTER_US, Wait};
use strandline_engine::monitoring::{WriteWaits, WriteWatch};

use self::congestion::Congestion;
pub use self::deadline::{Cause, Deadline, Delay, DelayReport};
pub(super) use self::election::HeartbeatDelays;
pub(super) use self::store::ExecutorQueue;
use self::store::StoreWatch;
use super::proposals::fragments::APPLY_US_MAX;
use super::{Effects, NodeFacts, NodeId, PeerMessage};
use crate::{HUNG_AFTER_US, RaftReplica, Role};

/// A delay counts as continuing for this long, which outlasts a retransmission by TCP.
const REPORT_US: u64 = 300_000;

/// The delays of one replica, which its member shares with the proposers.
#[derive(Debug, Default)]
pub(super) struct Delays(Mutex<Records>);

#[derive(Debug, Default)]
struct Records {
    /// When each kind of delay was last noted, on the steady clock.
    noted_us: [Option<u64>; Delay::ALL.len()],
    disk: Stage,
    /// As of the last tick.
    cause: Option<Cause>,
}

impl Delays {
    pub(super) fn note(&self, delay: Delay, at_us: u64) {
        let noted_us = &mut lock(&self.0).noted_us[delay as usize];
        *noted_us = Some(at_us).max(*noted_us);
    }

    /// Takes the state of this node's disk, and returns the wait for it.
    pub(super) fn observe_disk(&self, position: Position, now_us: u64) -> Wait {
        let wait = lock(&self.0).disk.observe(position, now_us);
        if wait.is_slow() {
            self.note(Delay::SlowDisk, now_us);
        }
        wait
    }

    pub(super) fn report(&self, now_us: u64) -> DelayReport {
        let records = lock(&self.0);
        let ago = |at_us| Duration::from_micros(now_us.saturating_sub(at_us));
        let since = records.noted_us.map(|noted_us| noted_us.map(ago));
        DelayReport { since, cause: records.cause }
    }
}

/// The state of the member at a tick, from which the delays are found.
pub(super) struct Facts<'a> {
    pub(super) replica: &'a RaftReplica,
    pub(super) node: &'a NodeFacts,
    /// Whether the executor runs a long round, or a slow entry is being installed.
    pub(super) is_executing: bool,
    /// Whether the fragments of a large entry are being logged or applied.
    pub(super) is_fragmenting: bool,
    /// Whether a forwarded proposal has no outcome yet, and whether it or its reply is in transit.
    pub(super) has_forwarded: bool,
    pub(super) is_in_transit: bool,
    /// Whether this leader has writes that it cannot append yet.
    pub(super) has_held: bool,
    pub(super) executor: ExecutorQueue,
    /// The bytes per second to which the backlog of this node's engine limits writers.
    pub(super) write_rate: Option<u64>,
}

/// The actions that the member must take after a tick.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Verdict {
    /// Keep the forwarded proposals from expiring.
    pub(super) postpones_forwards: bool,
    /// Refuse the writes that are not in the log, because their timeouts have begun to run.
    pub(super) refuses_unlogged: bool,
}

/// Finds the delays of one replica.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    congestion: Congestion,
    commit: Stage,
    disk: Wait,
    store: StoreWatch,
    writes: WriteWatch,
    store_us: u64,
    /// When the peers were last told that this node's disk is slow or hung, and its store slow.
    announced_us: [Option<u64>; 2],
    /// The peer that has last reported a hung disk, and until when that is believed.
    hung_peer: Option<(NodeId, u64)>,
    /// The same for a slow disk of a peer, and of this node.
    slow_peer: Option<(NodeId, u64)>,
    slow_until_us: u64,
    /// Since when this leader has held writes back without appending any, and its last entry then.
    held: Option<(u64, u64)>,
    /// The progress of the ingestion that is being applied, and when it last changed.
    ingestion: (Option<u64>, u64),
}

impl Waiting {
    /// The wait for this node's disk, as of the last tick.
    pub(super) fn disk(&self) -> Wait {
        self.disk
    }

    /// The microseconds that writes wait for this node's store, as of the last tick.
    pub(super) fn store_us(&self) -> u64 {
        self.store_us
    }

    pub(super) fn note_hung_disk(&mut self, peer: NodeId, now_us: u64) {
        self.hung_peer = Some((peer, now_us + REPORT_US));
    }

    pub(super) fn note_slow_disk(&mut self, peer: NodeId, now_us: u64) {
        self.slow_peer = Some((peer, now_us + REPORT_US));
    }

    /// Notes the present delays, and tells the peers of those that they cannot see.
    pub(super) fn tick(
        &mut self,
        facts: &Facts<'_>,
        delays: &Delays,
        now_us: u64,
        effects: &mut Effects,
    ) -> Verdict {
        let replica = facts.replica;
        let mut writes = self.writes.observe(replica.engine(), facts.write_rate, now_us);
        if facts.is_fragmenting && canary!("group/large-write-excuses-hung-disk") {
            writes = WriteWaits::default();
        }
        self.watch_disk(replica, delays, now_us);
        let (commit, held_us) = self.watch_backlog(facts, delays, now_us);
        let entries = self.watch_store(facts, writes, now_us, effects);

        // Flushes that hang only slow the writers down until the engine stalls.
        let has_hung_files = writes.segment_us >= HUNG_AFTER_US
            || writes.tables_us >= HUNG_AFTER_US && replica.engine().stalled();
        let is_log_hung = (self.disk.is_hung() || has_hung_files) && has_no_other_cause(replica);
        self.announce_disk(replica, is_log_hung, now_us, effects);

        let is_overdue = self.disk.is_hung() || commit.is_hung() || held_us >= HUNG_AFTER_US;
        let is_own = is_log_hung || entries.is_hung() && has_no_other_cause(replica);
        let cause = self.find_cause(replica, is_own, is_overdue, now_us);
        lock(&delays.0).cause = cause;

        let is_hung = matches!(cause, Some(Cause::HungDisk(_)));
        let is_busy = self.find_slow_work(facts, is_hung, now_us, effects);
        if is_busy {
            delays.note(Delay::Busy, now_us);
        }

        let is_excused = || {
            let deadline = Deadline::new(Duration::from_micros(REPORT_US), &Delay::ALL);
            let age = Duration::from_micros(held_us + HUNG_AFTER_US);
            facts.is_executing || deadline.left(age, &delays.report(now_us)).is_some()
        };
        Verdict {
            postpones_forwards: is_busy,
            refuses_unlogged: (is_overdue || is_log_hung)
                && !is_excused()
                && !canary!("group/held-write-unknown"),
        }
    }

    /// Returns the part that holds requests up. `is_own` is whether this node's disk is hung, and
    /// `is_overdue` whether its writes have long made no progress.
    fn find_cause(
        &self,
        replica: &RaftReplica,
        is_own: bool,
        is_overdue: bool,
        now_us: u64,
    ) -> Option<Cause> {
        let own = NodeId::hosting(replica.id());
        let recent = |peer: Option<(NodeId, u64)>| {
            peer.filter(|(_, until_us)| now_us < *until_us).map(|(peer, _)| peer)
        };
        let is_stuck = is_overdue || replica.leader().is_none();
        let hung = is_own.then_some(own).or(recent(self.hung_peer).filter(|_| is_stuck));

        (hung.map(Cause::HungDisk))
            .or((now_us < self.slow_until_us).then_some(Cause::SlowDisk(own)))
            .or((self.store_us >= SLOW_AFTER_US).then_some(Cause::SlowStore(own)))
            .or(recent(self.slow_peer).map(Cause::SlowDisk))
    }

    /// The rules for `Delay::Busy`. Returns whether this node's proposers must wait. `is_hung` is
    /// whether a hung disk holds them up.
    fn find_slow_work(
        &mut self,
        facts: &Facts<'_>,
        is_hung: bool,
        now_us: u64,
        effects: &mut Effects,
    ) -> bool {
        let replica = facts.replica;
        let progress = replica.engine().ingestion_progress();
        if progress != self.ingestion.0 {
            self.ingestion = (progress, now_us);
        }
        let is_ingesting = progress.is_some() && now_us < self.ingestion.1 + APPLY_US_MAX;
        let has_slow_entry = (is_ingesting || facts.is_fragmenting) && !is_hung;

        // An idle group has nothing to report, and should not pay for its status.
        let is_pending = facts.has_forwarded || replica.committed() < replica.last();
        if !(is_pending || has_slow_entry || facts.is_executing) {
            self.congestion = Congestion::default();
            return facts.is_in_transit;
        }

        let status = replica.status();
        let queues = &facts.node.send_queues;
        let mut told = self.congestion.check(&status, facts.has_forwarded, queues, now_us);
        let has_full_link = !told.is_empty();
        if status.role == Role::Leader && (has_slow_entry || facts.is_executing) {
            told = status.peers.iter().map(|peer| NodeId::hosting(peer.id)).collect();
        }
        effects.messages.extend(told.into_iter().map(|node| (node, PeerMessage::Busy)));

        has_slow_entry || has_full_link || facts.is_in_transit
    }

    /// The rule for `Delay::SlowDisk`.
    fn watch_disk(&mut self, replica: &RaftReplica, delays: &Delays, now_us: u64) {
        let position = Position {
            last: replica.last(),
            done: replica.engine().durable(),
            steps: replica.disk_progress(),
            has_other_work: replica.waits_for_disk(),
        };
        self.disk = delays.observe_disk(position, now_us);
        if self.disk.is_slow() {
            self.slow_until_us = now_us + REPORT_US;
        }
    }

    /// The peers cannot tell a slow disk from a lost node, and without a leader they would not even
    /// know what they are waiting for, so they are told.
    fn announce_disk(
        &mut self,
        replica: &RaftReplica,
        is_hung: bool,
        now_us: u64,
        effects: &mut Effects,
    ) {
        let message = if self.disk.is_slow() && !canary!("group/slow-disk-not-announced") {
            PeerMessage::SlowDisk(self.disk.waited_us)
        } else if is_hung && !canary!("group/hung-disk-not-announced") {
            PeerMessage::HungDisk
        } else {
            return;
        };
        announce(&mut self.announced_us[0], &message, replica, now_us, effects);
    }

    /// Measures the wait for the store, and returns the part that is that of the committed entries.
    /// The peers are told, so that a leader knows whether one of them would do better.
    fn watch_store(
        &mut self,
        facts: &Facts<'_>,
        writes: WriteWaits,
        now_us: u64,
        effects: &mut Effects,
    ) -> Wait {
        let replica = facts.replica;
        let has_slow_entry =
            facts.is_executing || facts.is_fragmenting || self.ingestion.0.is_some();
        let entries = self.store.of_entries(replica, has_slow_entry, now_us);

        // A single step of a large flush or of an ingestion can be slow on any node.
        let tables_us = if writes.tables_us >= HUNG_AFTER_US { writes.tables_us } else { 0 };
        self.store_us = (writes.segment_us.max(tables_us))
            .max(entries.waited_us)
            .max(self.store.of_executor(facts.executor, now_us))
            .max(writes.throttle_us);

        if self.store_us >= SLOW_AFTER_US {
            let message = PeerMessage::SlowStore(self.store_us);
            announce(&mut self.announced_us[1], &message, replica, now_us, effects);
        }
        entries
    }

    /// The rules for `Delay::Backlog`. Returns the wait for the commit, and that of the held writes.
    fn watch_backlog(&mut self, facts: &Facts<'_>, delays: &Delays, now_us: u64) -> (Wait, u64) {
        let replica = facts.replica;
        if replica.leader().is_none() {
            (self.commit, self.held) = Default::default();
            lock(&delays.0).noted_us[Delay::Backlog as usize] = None;
            return Default::default();
        }

        let last = replica.last();
        // Under the commit rule `all`, a commit can wait for the slow syncs of the cluster map.
        let steps = replica.slow_operations();
        let position = Position { last, done: replica.committed(), steps, has_other_work: false };
        let commit = self.commit.observe(position, now_us);

        let unchanged = self.held.filter(|(_, known)| *known == last.0);
        self.held = facts.has_held.then(|| unchanged.unwrap_or((now_us, last.0)));
        let held_us = self.held.map_or(0, |(since_us, _)| now_us.saturating_sub(since_us));

        if commit.is_slow() || (Wait { waited_us: held_us, silent_us: held_us }).is_slow() {
            delays.note(Delay::Backlog, now_us);
        }
        (commit, held_us)
    }
}

/// Sends `message` to all members, unless the last one of its kind has left only a moment ago.
fn announce(
    last_us: &mut Option<u64>,
    message: &PeerMessage,
    replica: &RaftReplica,
    now_us: u64,
    effects: &mut Effects,
) {
    if last_us.is_none_or(|at_us| now_us >= at_us + SLOW_AFTER_US) {
        *last_us = Some(now_us);
        effects.tell_members(&replica.status(), message);
    }
}

/// A full or failed disk and a corrupt state stop all progress too, but have errors of their own.
fn has_no_other_cause(replica: &RaftReplica) -> bool {
    let db = replica.engine();
    !replica.is_resuming()
        && !replica.is_short_of_space()
        && !db.log().stats().is_full
        && db.corruption().is_none()
}
