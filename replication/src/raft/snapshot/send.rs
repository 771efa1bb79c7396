//! The leader's side of a snapshot transfer: it pins checkpoints and serves chunks of their files.
//!
//! 1. Raft finds that a peer needs trimmed entries, or the peer asks because its state is corrupt.
//! 2. `Sender::offer` takes a checkpoint and sends the list of its files. The offer is repeated
//!    while the peer makes no progress.
//! 3. The peer's requests are queued, and are served within a budget of bytes for each tick.
//! 4. `Sender::finish` reports the result to Raft and releases the checkpoint. The log stays pinned
//!    until the peer has nearly caught up. A peer that has refused the snapshot gets no other offer
//!    for one election timeout.
//!
//! A transfer lives only in memory, and ends when this replica stops leading. Disk tasks take the
//! checkpoints and read the chunks, and `Sender::take_results` continues when they have ended.
//!
//! A *checkpoint* is the manifest and the tables that hold the state at the flushed index. To *pin*
//! a checkpoint or the log is to keep compaction or trimming from deleting what the peer needs.
//! `retention` limits how large a pinned log may grow.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use strandline_disk::Pacer;
use strandline_engine::{Checkpoint, CheckpointFile, Index};

use super::CHUNK_LEN_MAX;
use crate::disk_task::Pending;
use crate::raft::applied_state::machine::{SnapshotMeta, malformed_local_state};
use crate::raft::core::Core;
use crate::raft::message::{FileOffer, SnapshotBody};
use crate::raft::recovery::rejoin::Rejoin;
use crate::{MemberRole, Output, ReplicaId, Result, Transfer};

/// The number of fetch requests queued for one peer. Further ones are dropped.
const QUEUE_MAX: usize = 64;
/// A transfer is abandoned after this many election timeouts without progress. That is enough for
/// the peer to restart, and bounds how long files and log entries stay pinned.
const STALL_TIMEOUTS: u64 = 100;
/// A chunk is sent at least once in this many election timeouts, however low the rate limit is.
/// Otherwise the receiver would abandon the transfer.
const CHUNK_INTERVAL_TIMEOUTS: i64 = 5;
/// A peer that has refused a snapshot no longer counts as corrupt after this many election timeouts
/// without another refusal or a transfer. If it were still corrupt, it would have asked again.
const REFUSAL_TIMEOUTS: u64 = 10;

/// A requested part of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkRequest {
    pub(crate) file: u32,
    pub(crate) offset: u64,
    pub(crate) len: u32,
}

/// A peer for which the log is kept, during its transfer or while it fetches the entries after it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pin {
    pub(super) peer: ReplicaId,
    /// The peer needs the entries after this index.
    pub(super) index: Index,
    /// The size of its snapshot, and how many bytes of that have been sent.
    pub(super) snapshot_len: u64,
    pub(super) sent: u64,
    /// The ticks since the peer last showed progress.
    pub(super) idle_ticks: u64,
}

/// The snapshots that a leader is sending.
#[derive(Default)]
pub(crate) struct Sender {
    transfers: BTreeMap<ReplicaId, Outgoing>,
    /// Peers that have installed a snapshot and are still far behind.
    catching_up: BTreeMap<ReplicaId, Pin>,
    /// Peers that have asked for a snapshot because their state is corrupt.
    corrupt: BTreeSet<ReplicaId>,
    /// The ticks since each of these peers declined an offer or could not use a snapshot.
    refusals: BTreeMap<ReplicaId, u64>,
    /// Bytes that may still be sent in this tick. A negative value is borrowed from later ticks.
    budget: i64,
    /// Makes the reads yield to the logs on the same device. A running read has it.
    pacer: Option<Pacer>,
    /// The checkpoints that are being taken for peers. That may wait for a write of the manifest.
    preparing: BTreeMap<ReplicaId, Pending<Checkpoint>>,
    /// The peer for which Raft wants a newer snapshot, and the checkpoint that may provide it.
    refreshing: Option<(ReplicaId, Pending<Checkpoint>)>,
    reading: Option<Pending<(Pacer, Vec<Chunk>)>>,
    /// The number of checkpoints prepared for sending.
    count: u64,
}

/// The result of a request.
struct Chunk {
    peer: ReplicaId,
    id: u64,
    request: ChunkRequest,
    /// `None` if the request is out of bounds.
    bytes: strandline_engine::Result<Option<Bytes>>,
}

/// The transfer to one peer. Positions count bytes through the concatenated files.
struct Outgoing {
    id: u64,
    checkpoint: Arc<Checkpoint>,
    /// Whether the entries after the checkpoint are kept for the peer.
    pins_log: bool,
    offer: SnapshotBody,
    /// Ticks since `furthest` moved or the peer reported that it is verifying the files.
    idle_ticks: u64,
    /// The position of each file, followed by the total length.
    starts: Vec<u64>,
    /// The position that the peer has reached in its current attempt.
    reached: u64,
    /// The highest position of any attempt. A peer with a full disk restarts repeatedly, which must
    /// not count as progress.
    furthest: u64,
    /// The bytes of the chunks that have been sent, including repeated ones.
    sent: u64,
    queue: VecDeque<ChunkRequest>,
}

impl Outgoing {
    fn new(id: u64, checkpoint: Checkpoint, meta: SnapshotMeta) -> Self {
        let describe = |file: CheckpointFile| FileOffer {
            name: file.name,
            len: file.len,
            checksum: file.checksum,
        };
        let files: Vec<FileOffer> = checkpoint.files().into_iter().map(describe).collect();
        let mut starts = vec![0];
        starts.extend(files.iter().scan(0, |end, file| {
            *end += file.len;
            Some(*end)
        }));
        let SnapshotMeta { index, term, membership } = meta;
        Self {
            id,
            checkpoint: Arc::new(checkpoint),
            pins_log: true,
            offer: SnapshotBody::Offer { id, index, term, membership, files },
            idle_ticks: 0,
            starts,
            reached: 0,
            furthest: 0,
            sent: 0,
            queue: VecDeque::new(),
        }
    }

    fn pin(&self, peer: ReplicaId) -> Option<Pin> {
        let snapshot_len = self.starts.last().copied().unwrap_or(0);
        self.pins_log.then(|| Pin {
            peer,
            index: self.checkpoint.index(),
            snapshot_len,
            // A peer that keeps starting again must not slow the writers for ever.
            sent: self.sent.min(snapshot_len),
            idle_ticks: self.idle_ticks,
        })
    }

    /// Records that the peer has requested everything before this offset. A request for the very
    /// first byte starts a new attempt.
    fn advance(&mut self, file: u32, offset: u64) {
        let at = usize::try_from(file).unwrap_or(usize::MAX);
        if let (Some(start), Some(end)) = (self.starts.get(at), self.starts.last()) {
            let before = if (file, offset) == (0, 0) { 0 } else { self.reached };
            self.reached = start.saturating_add(offset).min(*end).max(before);
        }
        if self.reached > self.furthest {
            self.furthest = self.reached;
            self.idle_ticks = 0;
        }
    }
}

/// Whether a witness that has lost its log must not get a snapshot at `index` yet.
///
/// The witness may have acknowledged entries that another voter still lacks. After a snapshot it
/// would vote as if it had them, but could not supply them. If the leader then failed, the witness
/// would refuse its vote to that voter, which could never catch up. So the snapshot waits until a
/// quorum without the witness has those entries.
///
/// A peer that is known to be behind the start of the log needs a snapshot anyway and is not waited
/// for, and neither is one that has lost its disk.
fn must_delay_witness(core: &Core, rejoin: &Rejoin, witness: ReplicaId, index: Index) -> bool {
    let first = core.log().first();

    // A match index of 0 means that the leader does not know yet where the peer's log ends.
    let lacks_entries = |matched| matched < index.0 && (matched == 0 || matched + 1 >= first);
    let peers = core.consensus.progress().into_iter().filter(|peer| peer.id != witness);
    let complete = peers.filter(|peer| {
        peer.id == core.id() || !lacks_entries(peer.matched) || rejoin.has_lost_disk(peer.id)
    });
    rejoin.is_peer_recovering(core, witness)
        && !core.consensus.is_quorum(complete.map(|peer| peer.id))
}

fn take_checkpoint(core: &Core) -> Pending<Checkpoint> {
    let db = core.engine().clone();
    core.tasks.run(move || db.checkpoint())
}

/// Tells Raft about the latest checkpoint, because it has asked for a newer one for `peer`.
fn refresh_snapshot_meta(core: &mut Core, peer: ReplicaId, checkpoint: &Checkpoint) -> Result<()> {
    if core.lacks_state() {
        return Ok(());
    }
    if checkpoint.index() > Index(0) {
        let meta = SnapshotMeta::decode(checkpoint.index(), checkpoint.machine_state())
            .map_err(malformed_local_state)?;
        let lists_peer = meta.membership.contains(peer);
        core.consensus.set_snapshot_meta(meta);
        if lists_peer {
            return Ok(());
        }
    }
    // The change that added the peer is applied but not yet flushed.
    core.apply_tracker.request_flush();
    Ok(())
}

impl Sender {
    /// The peer that needs the oldest entries.
    pub(super) fn oldest_pin(&self) -> Option<Pin> {
        let receiving = self.transfers.iter().filter_map(|(peer, transfer)| transfer.pin(*peer));
        receiving.chain(self.catching_up.values().copied()).min_by_key(|pin| pin.index)
    }

    /// Stops keeping log entries for transfers. The transfers continue, because a peer that has one
    /// snapshot needs only the changed files of the next, whereas one that restarts may never
    /// finish.
    pub(super) fn unpin_log(&mut self) {
        self.catching_up.clear();
        for transfer in self.transfers.values_mut() {
            transfer.pins_log = false;
        }
    }

    /// Whether a peer has asked for more chunks than this replica has been allowed to send.
    pub(super) fn has_requests(&self) -> bool {
        self.transfers.values().any(|transfer| !transfer.queue.is_empty())
    }

    /// Abandons all transfers.
    pub(crate) fn clear(&mut self) {
        self.transfers.clear();
        self.preparing.clear();
        self.refreshing = None;
        self.catching_up.clear();
        self.corrupt.clear();
        self.refusals.clear();
    }

    /// Whether `peer` is waiting for a snapshot to replace a corrupt state.
    pub(crate) fn is_corrupt(&self, peer: ReplicaId) -> bool {
        self.corrupt.contains(&peer)
    }

    pub(crate) fn progress(&self, peer: ReplicaId) -> Option<Transfer> {
        let transfer = self.transfers.get(&peer)?;
        let (bytes_total, starts) = transfer.starts.split_last()?;
        let count = |count: usize| u64::try_from(count).expect("files are bounded");
        let started = starts.partition_point(|start| *start < transfer.reached);
        let is_done = transfer.reached == *bytes_total;
        Some(Transfer {
            files: count(if is_done { started } else { started.saturating_sub(1) }),
            files_total: count(starts.len()),
            bytes: transfer.reached,
            bytes_total: *bytes_total,
            bytes_reused: 0,
        })
    }

    /// Repeats the current offer to `to`, or starts to take a checkpoint for a new one.
    pub(crate) fn offer(&mut self, core: &mut Core, to: ReplicaId, output: &mut Output) {
        // Raft asks again after each heartbeat, and each offer takes a checkpoint and lists all
        // files.
        let has_just_refused =
            self.refusals.get(&to).is_some_and(|ticks| *ticks < core.election_timeouts(1));

        if let Some(transfer) = self.transfers.get(&to) {
            core.send(to, transfer.offer.clone(), output);
        } else if core.lacks_state() || has_just_refused {
            core.consensus.report_snapshot(to, false);
        } else {
            self.preparing.entry(to).or_insert_with(|| take_checkpoint(core));
        }
    }

    /// Continues after the disk tasks that have ended.
    pub(crate) fn take_results(
        &mut self,
        core: &mut Core,
        rejoin: &Rejoin,
        output: &mut Output,
    ) -> Result<()> {
        if !core.consensus.is_leader() {
            self.clear();
        }
        if let Some((peer, refresh)) = &self.refreshing
            && let Some(checkpoint) = refresh.take()
        {
            refresh_snapshot_meta(core, *peer, &checkpoint)?;
            self.refreshing = None;
        }

        let taken = self.preparing.iter().filter_map(|(to, task)| Some((*to, task.take()?)));
        for (to, checkpoint) in taken.collect::<Vec<_>>() {
            self.preparing.remove(&to);
            if let Some(transfer) = self.prepare(core, rejoin, to, checkpoint) {
                core.send(to, transfer.offer.clone(), output);
                self.transfers.insert(to, transfer);
                continue;
            }

            // The peer or Raft will ask again, and the checkpoint should be new enough by then.
            core.consensus.report_snapshot(to, false);
            if self.is_corrupt(to) && !core.lacks_state() {
                core.apply_tracker.request_flush();
            }
        }

        if let Some((pacer, chunks)) = Pending::take_from(&mut self.reading) {
            self.pacer = Some(pacer);
            for chunk in chunks {
                self.send_chunk(core, chunk, output);
            }
            self.read_chunks(core);
        }
        Ok(())
    }

    /// Starts a transfer of `checkpoint`. Returns `None` if this replica has no state, the
    /// checkpoint's membership does not list `to`, or `to` is a witness that must wait.
    fn prepare(
        &mut self,
        core: &Core,
        rejoin: &Rejoin,
        to: ReplicaId,
        checkpoint: Checkpoint,
    ) -> Option<Outgoing> {
        if core.lacks_state() {
            return None;
        }
        let meta = SnapshotMeta::decode(checkpoint.index(), checkpoint.machine_state()).ok();
        let meta = meta.filter(|meta| meta.membership.contains(to))?;
        self.count += 1;
        // The id must differ from those of other leaders, terms and restarts.
        let origin =
            [core.id().0, core.consensus.term().0, core.hard_state.get().open_count, self.count];
        let bytes: Vec<u8> = origin.iter().flat_map(|word| word.to_le_bytes()).collect();
        let id = u64::from(crc32fast::hash(&bytes)) << 32 | (self.count & 0xffff_ffff);
        if meta.membership.get(to).is_none_or(|member| member.role != MemberRole::Witness) {
            return Some(Outgoing::new(id, checkpoint, meta));
        }
        let is_delayed = must_delay_witness(core, rejoin, to, meta.index);
        (!is_delayed).then(|| Outgoing::new(id, checkpoint.without_tables(), meta))
    }

    /// Handles a request from a peer with a corrupt state for a snapshot at `index` or later. Raft
    /// is not involved, because the peer's log is intact.
    pub(crate) fn receive_wanted(
        &mut self,
        core: &mut Core,
        from: ReplicaId,
        index: Index,
        output: &mut Output,
    ) {
        if !core.consensus.is_leader() || !core.apply_tracker.membership().contains(from) {
            return;
        }
        self.corrupt.insert(from);
        if core.lacks_state() {
            return;
        }
        if core.engine().flushed() >= index {
            self.offer(core, from, output);
        } else if !self.transfers.contains_key(&from) {
            // The peer will ask again, and the checkpoint should be new enough by then.
            core.apply_tracker.request_flush();
        }
    }

    /// Queues a request for a chunk. A length of 0 only keeps the transfer alive.
    pub(crate) fn receive_fetch(
        &mut self,
        core: &mut Core,
        from: ReplicaId,
        id: u64,
        request: ChunkRequest,
        output: &mut Output,
    ) {
        let Some(transfer) = self.transfers.get_mut(&from).filter(|transfer| transfer.id == id)
        else {
            return core.send(from, SnapshotBody::Gone { id }, output);
        };
        if request.len == 0 {
            transfer.idle_ticks = 0;
            return;
        }
        transfer.advance(request.file, request.offset);
        if transfer.queue.len() < QUEUE_MAX && !transfer.queue.contains(&request) {
            transfer.queue.push_back(request);
        }
        self.read_chunks(core);
    }

    /// Ends a transfer and reports the result to Raft. Returns whether the peer has been sent any
    /// of its data, which is not so if it has declined the offer or `id` is not current.
    pub(crate) fn finish(
        &mut self,
        core: &mut Core,
        peer: ReplicaId,
        id: u64,
        installed: bool,
    ) -> bool {
        let Some(transfer) = self.transfers.get(&peer).filter(|transfer| transfer.id == id) else {
            return false;
        };
        let has_sent = transfer.sent > 0;
        if let Some(pin) = transfer.pin(peer)
            && installed
        {
            self.catching_up.insert(peer, Pin { idle_ticks: 0, ..pin });
        }

        if installed {
            // A peer that is still corrupt will ask again.
            self.corrupt.remove(&peer);
            self.refusals.remove(&peer);
        } else {
            self.refusals.insert(peer, 0);
        }
        self.transfers.remove(&peer);
        core.consensus.report_snapshot(peer, installed);
        has_sent
    }

    /// Refills the send budget, repeats offers and abandons stalled transfers.
    pub(crate) fn tick(&mut self, core: &mut Core, output: &mut Output) {
        if !core.consensus.is_leader() {
            return self.clear();
        }
        if self.refreshing.is_none() && !core.lacks_state() {
            let wanted = core.consensus.take_snapshot_wanted();
            self.refreshing = wanted.map(|peer| (peer, take_checkpoint(core)));
        }

        // Each tick adds `rate` to the budget, which never exceeds `rate`. A whole chunk is sent
        // while any budget is left, so the budget can be negative. That debt is capped at the
        // refill of `debt_ticks`, so that the next chunk leaves before the receiver gives up.
        let rate = i64::from(core.options.snapshot_bytes_per_tick);
        let debt_ticks = CHUNK_INTERVAL_TIMEOUTS * i64::from(core.options.election_ticks);
        self.budget = (rate + self.budget.max(-rate.saturating_mul(debt_ticks))).min(rate);
        let idle_ticks_max = core.election_timeouts(STALL_TIMEOUTS);
        self.track_catch_up(core, idle_ticks_max);
        self.age_refusals(core);
        self.transfers.retain(|peer, transfer| {
            transfer.idle_ticks += 1;
            if transfer.idle_ticks > idle_ticks_max {
                core.consensus.report_snapshot(*peer, false);
                return false;
            }
            if transfer.idle_ticks.is_multiple_of(core.retry_ticks()) {
                core.send(*peer, transfer.offer.clone(), output);
            }
            true
        });
        self.read_chunks(core);
    }

    /// Forgets the peers that have stopped asking, as after a restart with repaired files.
    fn age_refusals(&mut self, core: &Core) {
        self.refusals.retain(|peer, ticks| {
            *ticks += 1;
            let is_current = *ticks <= core.election_timeouts(REFUSAL_TIMEOUTS)
                || self.transfers.contains_key(peer);
            if !is_current {
                self.corrupt.remove(peer);
            }
            is_current
        });
    }

    /// Keeps pinning the log for a peer until the next trim would spare it anyway, or until it stops
    /// making progress.
    fn track_catch_up(&mut self, core: &Core, idle_ticks_max: u64) {
        let progress = core.consensus.progress();
        self.catching_up.retain(|id, pin| {
            let Some(peer) = progress.iter().find(|peer| peer.id == *id) else { return false };
            pin.idle_ticks = if peer.matched > pin.index.0 { 0 } else { pin.idle_ticks + 1 };
            pin.index = pin.index.max(Index(peer.matched));

            let is_far = pin.index < core.apply_tracker.flushed()
                || core.log().bytes_after(pin.index.0) > core.options.retention_bytes_max / 2;
            is_far && pin.idle_ticks <= idle_ticks_max
        });
    }

    /// Starts to read the queued requests round-robin until the tick's budget is used up, unless a
    /// read is running or the disk's I/O budget asks for a pause.
    fn read_chunks(&mut self, core: &Core) {
        if self.reading.is_some() || self.pacer.as_ref().is_some_and(|one| one.pause().is_some()) {
            return;
        }

        // The pacer is asked between two reads, so one read must not be long.
        let mut reads = Vec::new();
        let mut len = 0;
        while self.budget > 0 && len < Pacer::SLICE_LEN && self.has_requests() {
            for (peer, transfer) in &mut self.transfers {
                if self.budget > 0
                    && let Some(request) = transfer.queue.pop_front()
                {
                    let wanted = request.len.min(CHUNK_LEN_MAX);
                    self.budget -= i64::from(wanted);
                    len += wanted as usize;
                    reads.push((*peer, transfer.id, request, Arc::clone(&transfer.checkpoint)));
                }
            }
        }
        if reads.is_empty() {
            return;
        }

        let mut pacer = self.pacer.take().unwrap_or_else(|| core.engine().pacer().urgent());
        self.reading = Some(core.tasks.run(move || {
            let mut chunks = Vec::new();
            for (peer, id, request, checkpoint) in reads {
                let at = usize::try_from(request.file).unwrap_or(usize::MAX);
                let wanted = request.len.min(CHUNK_LEN_MAX) as usize;
                let read = pacer.run(wanted, || checkpoint.read(at, request.offset, wanted));
                let bytes = read.map(|found| found.map(Bytes::from_owner));
                chunks.push(Chunk { peer, id, request, bytes });
            }
            (pacer, chunks)
        }));
    }

    fn send_chunk(&mut self, core: &mut Core, chunk: Chunk, output: &mut Output) {
        let Chunk { peer, id, request: ChunkRequest { file, offset, len }, bytes } = chunk;
        let Some(transfer) = self.transfers.get_mut(&peer).filter(|transfer| transfer.id == id)
        else {
            return;
        };

        match bytes {
            Ok(Some(bytes)) => {
                transfer.advance(file, offset.saturating_add(u64::from(len)));
                transfer.sent += bytes.len() as u64;
                core.send(peer, SnapshotBody::Chunk { id, file, offset, bytes }, output);
            }
            Ok(None) => {}
            // If the current state still uses the unreadable file, the state is now known to be
            // corrupt and another replica will lead. Otherwise the next checkpoint does not contain
            // the file.
            Err(_) => {
                core.send(peer, SnapshotBody::Gone { id }, output);
                core.consensus.report_snapshot(peer, false);
                self.transfers.remove(&peer);
            }
        }
    }
}
