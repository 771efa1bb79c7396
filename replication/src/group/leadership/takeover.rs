//! Lets another node take over from a leader whose executor cannot run commands.
//!
//! This applies to an executor that has an [`ExecutorHealth`], as that of the library does. A
//! *command* is a request that [triggers](crate::group::Executor::trigger) the executor. Such an executor
//! runs code of the user's program, which can be missing, outdated or hung on one node and fine on
//! the others. A node in such a state is *impaired*.
//!
//! 1. The executor reports an impairment when it meets one. A hung executor cannot, so `Takeover`
//!    watches the progress of each round, and reports a *stall* itself.
//! 2. The member abandons a stalled round, and logs other requests without the executor.
//! 3. An impaired node tells all members so, for as long as the impairment lasts, and once when it
//!    has ended.
//! 4. An impaired leader transfers its leadership to a voter that is less impaired, or as much but
//!    with a newer program. It refuses commands meanwhile, and their proposers try the next leader.
//! 5. If there is no such voter, it stays, and the commands that it cannot run fail.
//!
//! Each transfer in step 4 goes to a strictly better node, and no other rule returns the leadership
//! to a preferred leader that is impaired. The leadership therefore does not go round in circles.
//!
//! # Slow commands
//!
//! A slow command cannot be told from a hung one until it ends. A round has stalled once it has made
//! no progress for the *stall limit*, or has run for 12 times that:
//!
//! ```text
//! stall limit = 60 s                                       for a repeated command,
//!                                                          or if no node could take over
//!             = 2 * longest recent pause, from 5 to 60 s   otherwise
//! ```
//!
//! For example, a command that computes for 8 s stalls the first leader after 5 s. It is repeated on
//! the second one, and completes there. Both have then seen a pause of 8 s and wait 16 s, so the next
//! such command causes no transfer.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use strandline_disk::canary;
use strandline_disk::sync::lock;

use crate::group::message::REASON_LEN_MAX;
use crate::group::{Effects, Impairment, NodeId, PeerMessage, Refusal};
use crate::{MemberRole, PeerStatus, ReplicaId, Role, Status};

/// The bounds of the stall limit. The lower one leaves the writes behind a hung command half of the
/// default request timeout to reach the next leader.
const STALL_US_MIN: u64 = 5_000_000;
const STALL_US_MAX: u64 = 60_000_000;

/// A round stalls after this many stall limits even if it makes progress, as an endless loop can.
const RUN_STALLS_MAX: u64 = 12;

/// A pause of a command raises the stall limit for this long.
const PAUSE_MEMORY_US: u64 = 3_600_000_000;

/// If two ticks are further apart than this, the whole process has stood still.
const TICK_GAP_US_MAX: u64 = 1_000_000;

/// A reported impairment is forgotten after this time, because its cause may have gone. If it has
/// not, the next command finds it again.
const IMPAIRMENT_US: u64 = 300_000_000;

/// An impaired node announces that at the first interval, and its peers believe it for the second.
const ANNOUNCEMENT_INTERVAL_US: u64 = 200_000;
const ANNOUNCEMENT_US: u64 = 1_000_000;

/// A transfer has failed if the node still leads after this many election timeouts. Its target is
/// then passed over for a while, because each attempt holds up all writes.
const TRANSFER_ELECTIONS_MAX: u64 = 3;
const FAILED_TRANSFER_PAUSE_US: u64 = 10_000_000;

/// Orders nodes from the best to the worst leader: by their impairment, and then by the version of
/// their program.
type Rank = Option<(Impairment, Reverse<u32>)>;

/// The state that an executor shares with its member, which decides whether another node takes over.
#[derive(Debug, Default)]
pub struct ExecutorHealth {
    progress: Arc<AtomicU64>,
    is_repetition: AtomicBool,
    records: Mutex<Records>,
}

#[derive(Debug, Default)]
struct Records {
    /// The most severe impairment that the executor has reported.
    reported: Option<Record>,
    is_stalled: bool,
    /// The version of this node's program.
    version: u32,
    /// Whether this node leads, and has found nobody to take over for its present impairment.
    has_no_successor: bool,
    peers: BTreeMap<NodeId, Record>,
}

#[derive(Clone, Debug)]
struct Record {
    impairment: Impairment,
    version: u32,
    reason: String,
    /// When it is forgotten. The executor has no clock, so the next tick sets this for its reports.
    until_us: Option<u64>,
}

impl Records {
    fn own(&self) -> Option<(Impairment, &str)> {
        if self.is_stalled {
            return Some((Impairment::Stalled, "a command has stopped making progress"));
        }
        self.reported.as_ref().map(|record| (record.impairment, record.reason.as_str()))
    }

    fn rank_of(&self, peer: ReplicaId) -> Rank {
        let record = self.peers.get(&NodeId::hosting(peer))?;
        Some(rank(record.impairment, record.version))
    }

    fn expire(&mut self, now_us: u64) {
        self.reported
            .take_if(|record| *record.until_us.get_or_insert(now_us + IMPAIRMENT_US) <= now_us);
        self.peers.retain(|_, record| record.until_us > Some(now_us));
    }
}

fn rank(impairment: Impairment, version: u32) -> (Impairment, Reverse<u32>) {
    // A newer program helps only against being outdated.
    (impairment, Reverse(if impairment == Impairment::Outdated { version } else { 0 }))
}

impl ExecutorHealth {
    /// Returns the counter that a command raises whenever it makes progress.
    pub fn progress(&self) -> &Arc<AtomicU64> {
        &self.progress
    }

    /// Notes that a command starts. `is_repetition` says whether it has already been lost with an
    /// earlier leader.
    pub fn begin_command(&self, is_repetition: bool) {
        self.is_repetition.store(is_repetition, Ordering::Relaxed);
        self.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// Reports why a command could not run here. Returns true if another node may take over, so that
    /// the command should be proposed again. Otherwise it should fail.
    pub fn report(&self, impairment: Impairment, reason: &str) -> bool {
        let mut records = lock(&self.records);
        let known = records.reported.as_ref().map(|record| record.impairment);

        // A peer that was no better than this node may be better now. The next tick finds out.
        if Some(impairment) > known {
            records.has_no_successor = false;
        }
        if Some(impairment) >= known {
            let reason = reason[..reason.floor_char_boundary(REASON_LEN_MAX)].to_owned();
            let version = records.version;
            records.reported = Some(Record { impairment, version, reason, until_us: None });
        }
        !records.has_no_successor
    }

    /// Forgets the reported impairment, because the program has provided new code for commands.
    /// A higher `version` can run more of them.
    pub fn reset(&self, version: u32) {
        let mut records = lock(&self.records);
        records.reported = None;
        records.version = version;
    }

    /// Returns the nodes that are known to be impaired, each with the reason. `own` is this node.
    pub fn impaired(&self, own: NodeId) -> BTreeMap<NodeId, String> {
        let records = lock(&self.records);
        let peers = records.peers.iter().map(|(node, record)| (*node, record.reason.clone()));
        peers.chain(records.own().map(|(_, reason)| (own, reason.to_owned()))).collect()
    }
}

/// The round that occupies the executor.
#[derive(Clone, Copy, Debug)]
pub(in crate::group) struct RunningRound {
    pub(in crate::group) serial: u64,
    /// Its start on the steady clock.
    pub(in crate::group) since_us: u64,
    /// Whether it has made no progress for so long that it may be hung.
    pub(in crate::group) is_suspect: bool,
    pub(in crate::group) is_abandoned: bool,
}

/// The member's side of an [`ExecutorHealth`]. It only decides, and the member acts.
#[derive(Debug, Default)]
pub(in crate::group) struct Takeover {
    health: Arc<ExecutorHealth>,
    /// The last sign of progress of the running round.
    last_progress: Option<Progress>,
    last_tick_us: u64,
    /// The longest recent time without progress, up to [`STALL_US_MAX`], and when that has ended.
    longest_pause_us: u64,
    longest_pause_at_us: u64,
    announced: Option<(Impairment, u64)>,
    /// When this node became the leader, while it leads.
    leads_since_us: Option<u64>,
    /// The voter that should take over, as of the last tick.
    successor: Option<ReplicaId>,
    /// The target and the start of the transfer that is in progress.
    transfer: Option<(ReplicaId, u64)>,
    /// The targets of failed transfers, and until when each is passed over.
    passed_over: BTreeMap<ReplicaId, u64>,
    /// The answer to commands at present, if they must not reach the executor.
    refusal: Option<Refusal>,
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    serial: u64,
    count: u64,
    at_us: u64,
}

impl Takeover {
    pub(in crate::group) fn new(health: Arc<ExecutorHealth>) -> Self {
        Self { health, ..Self::default() }
    }

    pub(in crate::group) fn role_changed(&mut self, role: Role, now_us: u64) {
        self.leads_since_us = (role == Role::Leader).then_some(now_us);
        self.successor = None;
        self.transfer = None;

        let mut records = lock(&self.health.records);
        records.has_no_successor = false;

        // A command can arrive before the next tick. It would make all later writes of the term queue
        // for an executor that is hung.
        let must_refuse = records.is_stalled && !canary!("group/hung-executor-triggered");
        self.refusal = must_refuse.then_some(Refusal::NoLeader);
    }

    /// Takes a peer's announcement.
    pub(in crate::group) fn receive(
        &self,
        from: NodeId,
        (impairment, version): (Impairment, u32),
        reason: String,
        now_us: u64,
    ) {
        let record =
            Record { impairment, version, reason, until_us: Some(now_us + ANNOUNCEMENT_US) };
        lock(&self.health.records).peers.insert(from, record);
    }

    /// Forgets the impairment of a peer that has recovered, or whose process has probably ended.
    pub(in crate::group) fn forget(&self, node: NodeId) {
        lock(&self.health.records).peers.remove(&node);
    }

    /// Returns the peers to which the leadership should not go merely because they are preferred.
    pub(in crate::group) fn impaired_peers(&self) -> BTreeSet<NodeId> {
        if canary!("group/impaired-node-preferred") {
            return BTreeSet::new();
        }
        lock(&self.health.records).peers.keys().copied().collect()
    }

    /// Returns why this leader must refuse a command, if it must.
    pub(in crate::group) fn refusal(&self) -> Option<&Refusal> {
        self.refusal.as_ref()
    }

    /// Follows the running round at each tick, and returns whether it has stalled. `has_successor`
    /// is asked only when that decides it.
    pub(in crate::group) fn has_stalled(
        &mut self,
        round: Option<RunningRound>,
        now_us: u64,
        has_successor: impl FnOnce(&Self) -> bool,
    ) -> bool {
        self.follow_progress(round.map(|round| round.serial), now_us);
        let Some(RunningRound { since_us, is_abandoned, .. }) = round else { return false };

        let pause_us = self.pause_us(now_us);
        let exceeds =
            |limit_us: u64| pause_us >= limit_us || now_us >= since_us + RUN_STALLS_MAX * limit_us;
        if is_abandoned || !exceeds((2 * self.longest_pause_us).clamp(STALL_US_MIN, STALL_US_MAX)) {
            return false;
        }

        let is_repetition = self.health.is_repetition.load(Ordering::Relaxed)
            && !canary!("group/repeated-command-hurried");
        exceeds(STALL_US_MAX) || !is_repetition && has_successor(self)
    }

    /// Returns whether the running round may be hung, even if it has not reached its limit.
    pub(in crate::group) fn is_suspect(&self, now_us: u64) -> bool {
        self.pause_us(now_us) >= STALL_US_MIN
    }

    /// Returns for how long the running round has made no progress.
    fn pause_us(&self, now_us: u64) -> u64 {
        self.last_progress.map_or(0, |last| now_us.saturating_sub(last.at_us))
    }

    /// Notes whether the round `serial` has made progress, and learns from the pauses that end.
    fn follow_progress(&mut self, serial: Option<u64>, now_us: u64) {
        // A command is not to blame for the time in which its virtual machine was paused.
        let gap_us = now_us.saturating_sub(std::mem::replace(&mut self.last_tick_us, now_us));
        if let Some(last) = self.last_progress.as_mut().filter(|_| gap_us > TICK_GAP_US_MAX) {
            last.at_us += gap_us;
        }
        if now_us >= self.longest_pause_at_us + PAUSE_MEMORY_US {
            self.longest_pause_us = 0;
        }

        let count = self.health.progress.load(Ordering::Relaxed);
        if self.last_progress.is_some_and(|last| (Some(last.serial), last.count) == (serial, count))
        {
            return;
        }

        // A pause beyond the highest limit was a hang that has ended by chance.
        let pause_us = self.pause_us(now_us);
        let is_longest = (self.longest_pause_us..=STALL_US_MAX).contains(&pause_us);
        if is_longest && !canary!("group/slow-commands-not-learned") {
            self.longest_pause_us = pause_us;
            self.longest_pause_at_us = now_us;
        }
        self.last_progress = serial.map(|serial| Progress { serial, count, at_us: now_us });
    }

    /// Returns whether a node could take over if the executor of this one stalled. A node that no
    /// longer leads has been taken over already.
    pub(in crate::group) fn has_successor(
        &self,
        status: &Status,
        is_wanted: impl Fn(ReplicaId) -> bool,
    ) -> bool {
        let records = lock(&self.health.records);
        let mut candidates = self.candidates(&records, Impairment::Stalled, status, is_wanted);
        status.role != Role::Leader || candidates.any(|peer| peer.is_active)
    }

    /// Updates the records at each tick, and returns whether this node is impaired or has just
    /// recovered. If so, the member must call [`give_way`](Self::give_way).
    pub(in crate::group) fn tick(&mut self, is_stalled: bool, now_us: u64) -> bool {
        let mut records = lock(&self.health.records);
        records.is_stalled = is_stalled;
        records.expire(now_us);
        self.passed_over.retain(|_, until_us| now_us < *until_us);

        self.refusal = None;
        self.successor = None;
        let is_impaired = records.own().is_some();
        if !is_impaired {
            self.transfer = None;
        }
        is_impaired || self.announced.is_some()
    }

    /// Announces this node's impairment, and finds the replica that should take over from it.
    /// `is_wanted` tells whether the cluster map lets a replica stay in the group.
    pub(in crate::group) fn give_way(
        &mut self,
        status: &Status,
        is_wanted: impl Fn(ReplicaId) -> bool,
        election_us: u64,
        now_us: u64,
        effects: &mut Effects,
    ) {
        let health = Arc::clone(&self.health);
        let mut records = lock(&health.records);
        let Some((impairment, reason)) = records.own() else {
            // A leader that still took this node for impaired would fail commands needlessly.
            self.announced = None;
            effects.tell_members(status, &PeerMessage::Recovered);
            return;
        };

        // The announcement precedes the transfer, so that the successor does not hand back.
        self.announce((impairment, records.version), reason, status, now_us, effects);
        let Some(leads_since_us) = self.leads_since_us else { return };

        let has_failed = |(_, since_us): &mut (ReplicaId, u64)| {
            now_us >= *since_us + TRANSFER_ELECTIONS_MAX * election_us
        };
        if let Some((target, _)) = self.transfer.take_if(has_failed) {
            self.passed_over.insert(target, now_us + FAILED_TRANSFER_PAUSE_US);
        }

        // A new leader has not heard from all peers yet, so it waits for the silent ones too.
        let is_new = now_us < leads_since_us + election_us;
        let best = self
            .candidates(&records, impairment, status, is_wanted)
            .filter(|peer| peer.is_active || is_new)
            .max_by_key(|peer| (peer.is_active, Reverse(records.rank_of(peer.id)), peer.matched));

        records.has_no_successor = best.is_none();
        self.refusal = match best {
            Some(_) => Some(Refusal::NoLeader),
            None => (impairment == Impairment::Stalled).then_some(Refusal::ExecutorStalled),
        };
        self.successor = best.filter(|peer| peer.is_active).map(|peer| peer.id);
    }

    /// Returns the replica to which this impaired leader must now hand over.
    pub(super) fn take_due_transfer(&mut self, now_us: u64) -> Option<ReplicaId> {
        let target = self.successor.filter(|_| self.transfer.is_none())?;
        self.transfer = Some((target, now_us));
        Some(target)
    }

    /// Returns the peers that would be better leaders than a node with `impairment`.
    fn candidates<'a>(
        &self,
        records: &Records,
        impairment: Impairment,
        status: &'a Status,
        is_wanted: impl Fn(ReplicaId) -> bool,
    ) -> impl Iterator<Item = &'a PeerStatus> {
        // A node with a full disk or one that is leaving would hand the leadership back.
        let may_lead = move |peer: &PeerStatus| {
            let role = status.membership.get(peer.id).map(|member| member.role);
            role == Some(MemberRole::Voter)
                && is_wanted(peer.id)
                && !(peer.is_corrupt
                    || peer.is_disk_full
                    || self.passed_over.contains_key(&peer.id))
        };
        let is_better = move |peer: &PeerStatus| {
            records.rank_of(peer.id) < Some(rank(impairment, records.version))
                || canary!("group/impaired-node-takes-over")
        };
        status.peers.iter().filter(move |peer| may_lead(peer) && is_better(peer))
    }

    fn announce(
        &mut self,
        (impairment, version): (Impairment, u32),
        reason: &str,
        status: &Status,
        now_us: u64,
        effects: &mut Effects,
    ) {
        let is_recent = |(announced, at_us): (Impairment, u64)| {
            announced == impairment && now_us < at_us + ANNOUNCEMENT_INTERVAL_US
        };
        if self.announced.is_some_and(is_recent) {
            return;
        }
        self.announced = Some((impairment, now_us));
        let message = PeerMessage::Impaired { impairment, version, reason: reason.to_owned() };
        effects.tell_members(status, &message);
    }
}
