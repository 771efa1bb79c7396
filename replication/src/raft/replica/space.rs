//! Keeps full disks from stopping the group for good.
//!
//! A deletion is a log entry, so a replica can free space only after it has stored all earlier
//! entries. The leader must therefore not append more than a quorum can store. It must also not let
//! a follower use up its [reserve](strandline_disk::reserve), the space that it keeps for flushes
//! and compactions. Followers report a full disk with [`Body::DiskFull`], and the leader acts as
//! follows:
//!
//! | disks that are full | entries that may add data |
//! |---|---|
//! | the leader's, or so many that the others are no quorum | are refused |
//! | a minority of followers | are withheld from those that lack the room for their backlog |
//!
//! A follower lacks the room if `2 * bytes of the entries that it lacks > room in its report`,
//! because it writes each entry to its log and to a table. With 10 MiB of room, it is *left behind*
//! once it lags by more than 5 MiB. It catches up when space is freed on its disk, or from a
//! snapshot when so much has been deleted that one fits. Withholding looks like message loss to
//! Raft, so none of this affects safety.
//!
//! The leader can send more than the whole reserve before it sees a report. For one election
//! timeout, a full follower therefore drops the appends that do not fit. If the leader still sends
//! them after that, the quorum needs this follower, so it stores them.
//!
//! Only the entries themselves show whether they add data, so the leader reads an append before it
//! withholds it. It then pauses that follower. Raft would otherwise read the same entries again for
//! every answer to a heartbeat, from the disk once they have left the cache.

use std::collections::BTreeMap;

use strandline_disk::canary;
use strandline_disk::reserve::Reserve;
use strandline_engine::Index;

use crate::raft::consensus::Progress;
use crate::raft::core::Core;
use crate::raft::message::{Body, Message};
use crate::raft::snapshot::receive::Receiver;
use crate::{MemberRole, Output, PeerState, ReplicaId, Term};

/// A report is forgotten after this many election timeouts.
const REPORT_TIMEOUTS: u64 = 2;

/// A follower writes each entry to its log and then to a table.
const COPIES: u64 = 2;

/// The last report of a follower whose disk is full.
#[derive(Clone, Copy, Debug)]
struct Report {
    /// The bytes that the follower can still spend on entries.
    room: u64,
    /// The bytes that it can spend on a snapshot.
    spare: u64,
    /// The tick on which the report arrived.
    tick: u64,
}

/// Reports this replica's full disk, and on a leader tracks those of its followers.
#[derive(Debug, Default)]
pub(super) struct FullDisks {
    reports: BTreeMap<ReplicaId, Report>,
    /// For each follower, the index before the last append that paused it.
    withheld_after: BTreeMap<ReplicaId, u64>,
    /// On a follower, the term and the tick since which appends have not fitted.
    declining_since: Option<(Term, u64)>,
    ticks: u64,
}

impl FullDisks {
    /// Expires old reports. A follower with a full disk sends its own report once per heartbeat
    /// interval.
    pub(super) fn tick(&mut self, core: &Core, receiver: &Receiver, output: &mut Output) {
        self.ticks += 1;
        let oldest = self.ticks.saturating_sub(core.election_timeouts(REPORT_TIMEOUTS));
        self.reports.retain(|_, report| core.consensus.is_leader() && report.tick >= oldest);
        self.withheld_after.retain(|peer, _| self.reports.contains_key(peer));

        let is_snapshot_too_large = receiver.lacks_room() && receiver.sender().is_none();
        if self.ticks.is_multiple_of(u64::from(core.options.heartbeat_ticks))
            && let Some(leader) = core.consensus.leader().filter(|leader| *leader != core.id())
            && let Some(reserve) = core.engine().reserve()
            && (reserve.is_full() || is_stuck(core) || is_snapshot_too_large)
        {
            let report = Body::DiskFull { room: room(core, reserve), spare: reserve.spare() };
            core.send(leader, report, output);
        }
    }

    /// Returns whether a follower must drop this message, because it has no room for the entries
    /// and the leader may not know that yet.
    pub(super) fn declines(&mut self, core: &Core, message: &Message) -> bool {
        let Body::Append { entries, .. } = &message.body else { return false };
        let Some(reserve) = core.engine().reserve() else { return false };

        let needed = entries.iter().map(|entry| COPIES * entry.len() as u64).sum();
        reserve.expect_growth(needed);
        if !reserve.is_full() {
            self.declining_since = None;
            return false;
        }
        if !entries.iter().any(|entry| core.engine().may_grow(entry)) {
            return false;
        }
        if needed <= room(core, reserve) || canary!("raft/full-follower-takes-all") {
            self.declining_since = None;
            return false;
        }

        // A new leader has seen no report yet, so the election timeout starts again for it.
        self.declining_since.take_if(|(term, _)| *term < message.term);
        let (_, since) = *self.declining_since.get_or_insert((message.term, self.ticks));
        self.ticks - since < core.election_timeouts(1)
    }

    pub(super) fn receive(&mut self, core: &Core, from: ReplicaId, room: u64, spare: u64) {
        if core.consensus.is_leader() && core.apply_tracker.membership().contains(from) {
            self.reports.insert(from, Report { room, spare, tick: self.ticks });
        }
    }

    pub(super) fn is_full(&self, peer: ReplicaId) -> bool {
        self.reports.contains_key(&peer) && !canary!("raft/full-followers-ignored")
    }

    /// Whether the group needs a follower whose disk is full for its quorum.
    pub(super) fn lack_quorum(&self, core: &Core) -> bool {
        !self.reports.is_empty() && !is_quorum_without(core, |peer| self.is_full(peer.id))
    }

    /// Pauses the recipient of a message if that is an append which it should not store. Returns
    /// whether the message must be dropped.
    pub(super) fn withhold(&mut self, core: &mut Core, to: ReplicaId, body: &Body) -> bool {
        let Body::Append { previous, entries, .. } = body else { return false };
        if !self.is_left_behind(core, to)
            || !entries.iter().any(|entry| core.engine().may_grow(entry))
        {
            return false;
        }

        core.consensus.pause_appends(to, previous.0);
        if core.consensus.is_paused_after(to, previous.0) {
            self.withheld_after.insert(to, previous.0);
        }
        true
    }

    /// Whether the next append to `peer` has been withheld before, and would be withheld again.
    pub(super) fn keeps_paused(&self, core: &Core, peer: ReplicaId) -> bool {
        let previous = self.withheld_after.get(&peer);
        previous.is_some_and(|previous| core.consensus.is_paused_after(peer, *previous))
            && self.is_left_behind(core, peer)
    }

    fn is_left_behind(&self, core: &Core, id: ReplicaId) -> bool {
        self.is_full(id) && self.left_behind(core).iter().any(|peer| peer.id == id)
    }

    /// The followers that lack the room for their backlog, unless the quorum needs one of them.
    fn left_behind(&self, core: &Core) -> Vec<Progress> {
        let lacks_room = |peer: &Progress| {
            let needed = core.log().bytes_after(peer.matched).saturating_mul(COPIES);
            self.reports.get(&peer.id).is_some_and(|report| needed > report.room)
        };
        if is_quorum_without(core, lacks_room) {
            core.consensus.progress().into_iter().filter(lacks_room).collect()
        } else {
            Vec::new()
        }
    }

    /// The followers that were left behind and have the space for a snapshot, with their match
    /// indexes. It is empty on most ticks, because the caller may have to start a flush.
    pub(super) fn awaiting_snapshot(&self, core: &Core) -> Vec<(ReplicaId, Index)> {
        if self.reports.is_empty() || !self.ticks.is_multiple_of(core.election_timeouts(1)) {
            return Vec::new();
        }

        let stored = core.engine().stats().0.stored_bytes();
        let is_witness = |peer: &Progress| {
            let member = core.apply_tracker.membership().get(peer.id);
            member.is_some_and(|member| member.role == MemberRole::Witness)
        };

        // The tables must take less than half of the peer's spare space. The snapshot of a witness
        // has no tables, and always fits.
        let fits = |peer: &Progress| is_witness(peer) || stored < self.reports[&peer.id].spare / 2;
        let peers = self.left_behind(core).into_iter().filter(fits);
        peers.map(|peer| (peer.id, Index(peer.matched))).collect()
    }
}

/// Has the reserve's ballast resized, if a measurement in a step has found that to be due.
pub(super) fn resize_reserve(core: &Core) {
    if core.engine().reserve().is_some_and(|reserve| reserve.take_resize_due()) {
        let db = core.engine().clone();
        core.tasks.run(move || db.reserve().map(|reserve| reserve.measure()));
    }
}

/// The bytes that a follower may spend on more entries: `room of the reserve - unflushed bytes`.
/// The unflushed entries in its log will need that much again when they are written to tables.
fn room(core: &Core, reserve: &Reserve) -> u64 {
    if is_stuck(core) {
        return 0;
    }
    reserve.room().saturating_sub(core.log().bytes_after(core.apply_tracker.flushed().0))
}

/// Whether a follower can make no use of more entries until it has more space: its log cannot grow,
/// or it cannot apply an entry that ingests tables.
fn is_stuck(core: &Core) -> bool {
    is_log_stuck(core) || core.engine().is_ingestion_postponed()
}

/// Whether the log is stalled because the disk has no space for another WAL segment. A smaller
/// amount of space may still be free.
pub(super) fn is_log_stuck(core: &Core) -> bool {
    core.pipeline.is_stalled() && core.engine().log().stats().is_full
}

/// Whether the leader and its active followers are a quorum without the `excluded` ones. A follower
/// that waits for a snapshot stores no entries, and the snapshot may never fit.
fn is_quorum_without(core: &Core, excluded: impl Fn(&Progress) -> bool) -> bool {
    let takes_entries = |peer: &Progress| peer.is_active && peer.state != PeerState::Snapshotting;
    let counts = |peer: &Progress| peer.id == core.id() || takes_entries(peer) && !excluded(peer);
    core.consensus
        .is_quorum(core.consensus.progress().into_iter().filter(counts).map(|peer| peer.id))
}
