//! Connects the writer to the Raft group.
//!
//! The sequence number of a write counts the writes of this process. The writer's history has only
//! those, so the replicas check the reads of a transaction once more. A command is proposed as it
//! is, and the leader runs it.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};
use strandline_disk::Disk;
use strandline_disk::runtime::{Runtime, Wait};
use strandline_engine::monitoring::{Faults, Requests};
use strandline_engine::{Engine, Entry, EntryKind, Epochs, GroupId, Index, KeyspaceId, View};
use strandline_node::{NodeId, Refusal};
use strandline_replication::group::Delay;

use super::format::{Body, INTERNAL, SKIPPED_SLOTS, decode_request, is_request, skipped_key};
use super::host::Host;
use super::proof::{self, Proof};
use super::{ReplicatedLog, preparation, window};
use crate::commit::command::{Command, MachineSlot};
use crate::commit::history::ReadSet;
use crate::commit::ingestion_space::Staged;
use crate::commit::key_locks::{Claim, KeyLocks, LockId};
use crate::commit::{Action, Reads, Write, lock};
use crate::keys::layout::Deadline;
use crate::keys::overlay::Layered;
use crate::state::listeners::Listeners;
use crate::state::positions::Positions;
use crate::writer::key_lock::Reach;
use crate::writer::role::{Appended, Role};
use crate::writer::{Footprint, Obstacle, Order, Writer};
use crate::{Error, Leadership, Position, Result};

/// A transaction is compared with at most this many of its process's latest
/// writes. Comparing each in a full window with all others would take quadratic time.
const COMPARED_WRITES_MAX: u64 = 256;
/// A delay of the group explains the wait of a read for this long, which is the default timeout.
const DELAY_LASTS: Duration = Duration::from_secs(10);

/// Proposes a write that the writer's history does not need.
fn propose(replica: &ReplicatedLog, write: Arc<Write>) -> Result<Appended> {
    Ok(Appended::Proposed(Box::new(replica.propose(write, |_| ())?)))
}

impl Role for ReplicatedLog {
    fn key_locks_and_machine(&self) -> (Arc<KeyLocks>, Arc<MachineSlot>) {
        (Arc::clone(&self.handler.key_locks), Arc::clone(&self.handler.machine))
    }

    fn append(
        &self,
        writer: &Writer,
        write: &Arc<Write>,
        footprint: Footprint,
        _: &mut Option<Order<'_>>,
    ) -> Result<Appended> {
        let mut _forgotten = None;
        let ticket = self.propose(Arc::clone(write), |sequence| {
            _forgotten = writer.record(&mut writer.history(), sequence, footprint);
        })?;
        Ok(Appended::Proposed(Box::new(ticket)))
    }

    fn append_command(&self, _: &Writer, write: &Arc<Write>, _: &Command) -> Result<Appended> {
        propose(self, Arc::clone(write))
    }

    fn reset_time(&self, _: &Writer) -> Result<()> {
        let request = Action::Request(Body::ResetTime.encode());
        self.propose(Arc::new(Write::durable(request)), |_| ())?.wait()?;
        // The reply can arrive before this node has applied the entry.
        self.catch_up()
    }

    fn visible(&self, _: &Engine) -> u64 {
        self.proposer.settled()
    }

    fn wait_until_visible(&self, _: &Engine, sequence: u64) -> Result<()> {
        self.proposer.wait_until_settled(sequence);
        Ok(())
    }

    fn prepare_ingestion(&self, staging: KeyspaceId, batches: &Staged) -> Result<()> {
        preparation::prepare(self.real_host()?, staging, batches)
    }

    fn view(&self, engine: &Engine) -> (View, u64) {
        // The number is read before the view, so that it can only be too low. That may cause a
        // needless conflict, but never hides one.
        let sequence = self.proposer.settled();
        (engine.view(), sequence)
    }

    fn prove(&self, set: &ReadSet, snapshot: &Layered, deadline: Deadline) -> Result<Vec<u8>> {
        Ok(proof::limit(proof::prove(set, snapshot)?, deadline))
    }

    /// The replicas compare the reads by value, so this check only saves a round trip.
    fn check_reads(&self, writer: &Writer, reads: &Reads) -> Result<(), Obstacle> {
        let mut history = writer.history();
        let after = reads.sequence.max(history.last().saturating_sub(COMPARED_WRITES_MAX));
        if let Some(other) = history.conflict(after, &reads.set) {
            return Err(Obstacle::Conflict(other));
        }
        drop(history);

        // The history lacks the writes of other nodes, which this node may have applied already.
        let proof = Proof::decode(&reads.proof).map_err(Error::from)?;
        let written = lock(&self.handler.recent).written(&proof);
        let is_outdated = written.is_some_and(|written| proof.is_outdated(&written));
        if is_outdated { Err(Obstacle::Outdated) } else { Ok(()) }
    }

    fn confirm_speculation(&self, write: Arc<Write>, _: u64) -> Result<Appended> {
        // A pending write can still fail, so the replicas must check the reads.
        propose(self, write)
    }

    fn would_reject(&self, write: &Write, state: &Layered) -> bool {
        let Some(reads) = &write.reads else { return false };
        let Ok(proof) = Proof::decode(&reads.proof) else { return true };
        !self.handler.holds(&proof, state, Some(&state.overlay)).unwrap_or(false)
    }

    fn full_reach(&self) -> Reach {
        Reach::AllNodes
    }

    fn announce(&self, id: LockId, claim: &Claim, time_limit: Duration) -> Result<Appended> {
        let length_ms = u32::try_from(time_limit.as_millis()).unwrap_or(u32::MAX);
        let request = Action::Request(Body::Claim { id, length_ms, claim: claim.clone() }.encode());
        propose(self, Arc::new(Write::durable(request)))
    }

    fn finishes_in_background(&self) -> bool {
        true
    }

    fn send_proposals(&self) {
        self.proposer.send();
    }

    fn finish_in_background(&self, sequence: u64) {
        self.proposer.send();
        self.proposer.settle_in_background(sequence);
    }

    fn on_finished(&self, wake: Box<dyn Fn() + Send + Sync>) {
        self.proposer.on_settled(wake);
    }

    fn window_size(&self) -> usize {
        self.host().window_size()
    }

    fn cost(&self, write: &Write) -> usize {
        window::cost(write)
    }

    fn overdue(&self) -> Option<(Instant, Error)> {
        self.proposer.overdue()
    }

    fn catch_up(&self) -> Result<()> {
        self.catch_up_within(Duration::ZERO)
    }

    fn catch_up_async(&self) -> Option<Wait<'_, Result<()>>> {
        Some(Box::pin(self.read(Duration::ZERO)))
    }

    fn catch_ups(&self) -> Option<&Requests> {
        Some(&self.reads)
    }

    fn waited_us(&self, now_us: u64) -> Option<u64> {
        // A read times out unless the group is delayed. Otherwise its future is not being polled.
        let delays = self.host().delays();
        let excused = delays.since_excused(&Delay::ALL, Duration::ZERO);
        let is_delayed = delays.cause().is_some() || excused.is_some_and(|ago| ago < DELAY_LASTS);
        let of_reads = self.reads.waited_us(now_us).filter(|_| is_delayed);
        of_reads.max(self.proposer.oldest_wait().map(|wait| wait.as_micros() as u64))
    }

    fn wall_ms(&self, _: &Runtime) -> u64 {
        self.host().now_ms()
    }

    fn knows_time(&self) -> bool {
        self.host().knows_time()
    }

    fn unconfirmed_ms(&self) -> u64 {
        self.host().time_uncertainty().ahead_ms
    }

    /// Extends `ttl` by the span for which the group's time may be behind. The key would otherwise
    /// expire early once a majority of the clocks agrees. It at most doubles.
    fn time_to_live(&self, ttl: Duration) -> Result<Duration> {
        if ttl.is_zero() {
            return Ok(ttl);
        }
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        match self.host().time_uncertainty().lengthening_ms(ttl_ms) {
            Ok(behind_ms) => Ok(ttl.saturating_add(Duration::from_millis(behind_ms))),
            Err(unknown) => Err(Error::Unavailable(unknown.to_string())),
        }
    }

    fn committed(&self, _: &Engine) -> Result<Index> {
        self.host().committed()
    }

    fn effect_of<'a>(
        &self,
        entry: &Entry<'a>,
        position: Position,
    ) -> Result<Option<(EntryKind, &'a [u8])>> {
        // The kinds above `KEYSPACE` include the requests. A request encloses a batch or a change
        // of keyspaces, and counts only if the replicas have executed it.
        if entry.header.kind <= EntryKind::KEYSPACE {
            return Ok(Some((entry.header.kind, entry.command)));
        }
        if !is_request(entry.header.kind) {
            return Ok(None);
        }

        // The request handler stores the index of each request without effect in a ring of internal
        // rows.
        let slot = self.host().engine().get(INTERNAL, &skipped_key(entry.index))?;
        let skipped =
            slot.and_then(|slot| slot.first_chunk().copied()).map_or(0, u64::from_le_bytes);

        // A later entry has reused the slot, so it is no longer known whether this one was skipped.
        if skipped > entry.index.0 {
            let oldest = Position(skipped - SKIPPED_SLOTS);
            return Err(Error::ChangesTrimmed { position, oldest });
        }

        Ok(match decode_request(entry)?.1 {
            _ if skipped == entry.index.0 => None,
            Body::Write { batch, .. } | Body::Result { batch, .. } => {
                Some((EntryKind::BATCH, batch))
            }
            Body::Keyspace(command) | Body::Ingest { command, .. } => {
                Some((EntryKind::KEYSPACE, command))
            }
            _ => None,
        })
    }

    /// It fetches nothing unless `retain_commits` covers the entries.
    fn fetch_retained(&self, after: Index, last: Index) -> Wait<'static, Result<Vec<Vec<u8>>>> {
        let engine = self.host().engine();
        let is_retained = after.0 >= engine.applied().0.saturating_sub(engine.retained_entries());
        if !is_retained || engine.retained_entries() == 0 {
            return Box::pin(std::future::ready(Ok(Vec::new())));
        }

        // The state says which of the entries had an effect, so it must include them.
        self.host().fetch_old_entries(after, last.min(engine.applied()))
    }

    fn listen(&self, _: &Listeners) -> Wait<'_> {
        self.host().progress()
    }

    /// The epochs are in the replicated state.
    fn open(&self, _: &Writer, _: &Arc<dyn Disk>, _: &Path) -> Result<Epochs> {
        Ok(Epochs::default())
    }

    fn positions(&self, _: &Arc<Epochs>) -> Positions {
        self.proposer.positions.current()
    }

    fn identity(&self, _: &Engine) -> u64 {
        let host = self.host();
        host.map().map_or(1, |map| map.cluster.0 ^ host.group_id().0.reverse_bits())
    }

    /// Programs store the result, so the formula must never change.
    fn timeline(&self, _: &Engine) -> Result<u64> {
        // A simulated cluster is never restored or rebuilt, so any constant will do.
        let Some(host) = self.host().real() else { return Ok(1) };
        let map = host.node().map().ok_or_else(|| host.explain(Refusal::Stopped))?;
        let group = host.group().id();

        // A restore founds a cluster with a new id. A recovery gives a new id to the replica from
        // whose log the group continues.
        let recovery = map.groups.get(&group).and_then(|plan| plan.recovery.as_ref());
        let mut hash = Sha256::new();
        hash.update([map.cluster.0, group.0].map(u64::to_le_bytes).as_flattened());
        if let Some(recovery) = recovery {
            hash.update([recovery.seed.0, recovery.last].map(u64::to_le_bytes).as_flattened());
        }
        Ok(u64::from_le_bytes(*hash.finalize().first_chunk().expect("a hash has 32 bytes")))
    }

    fn leadership(&self) -> Result<Leadership> {
        self.host().leadership()
    }

    fn faults(&self) -> Option<Faults> {
        Some(self.host().real()?.group().faults())
    }

    fn is_leader(&self) -> bool {
        self.leadership().is_ok_and(|now| now.is_leader)
    }

    fn lacks_leader(&self) -> Result<bool> {
        Ok(self.leadership()?.leader.is_none())
    }

    fn listen_to_leadership(&self, _: &Listeners) -> Wait<'_> {
        self.host().role_change()
    }

    fn is_only_writer(&self) -> bool {
        self.host().map().is_some_and(|map| map.nodes.len() == 1)
    }

    fn has_remote_commits(&self) -> bool {
        true
    }

    fn node_id(&self) -> u64 {
        self.host().id().0
    }

    /// Only the leader decides this, because a follower may not know of a new member yet.
    fn has_left(&self, node: u64) -> bool {
        self.host().has_left(NodeId(node))
    }

    fn group(&self) -> Option<GroupId> {
        Some(self.host().group_id())
    }

    fn is_witness(&self) -> bool {
        self.host().is_witness()
    }

    fn note_machine(&self, version: u32) {
        // This node may have been passed over as the leader for its earlier machine, or for none.
        self.handler.health.reset(version);
    }

    fn release_replies(&self) -> Result<Box<dyn Fn() -> Result<bool> + '_>> {
        let sessions = self.proposer.stored_replies()?;
        Ok(Box::new(move || self.proposer.release_replies(&sessions)))
    }

    fn close(&self, _: &Engine) -> Result<()> {
        self.stop()
    }
}
