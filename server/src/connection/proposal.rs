//! Collects a connection's consecutive writes, proposes them as one batch and waits for the
//! replies.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_engine::{EntryHeader, EntryKind};
use tokio::time::Instant;

use super::admission::READ_ONLY;
use super::{CLOCK_REFRESH_INTERVAL, Connection, KEPT_LEN_MAX, ReplyMode, Step};
use crate::replicaof::state::admission_flags;
use crate::runtime::server::PERMIT_LEN;
use strandline_client::split_replies;
use strandline_node::transport::link::BODY_LEN_MAX;
use strandline_node::{Completion, Failure, Refusal, Tag, Waiter};
use strandline_redis::commands::Command;
use strandline_redis::encoding::head::PAYLOAD_LEN_MAX;
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::error::{DISK_FULL, THROTTLED};
use strandline_redis::resp::{Protocol, Reply};
use strandline_redis::state::entry;

/// The timeout is split into this many waits, and at least [`WAIT_PARTS_MIN`] of them must pass. A
/// busy thread thus gets enough turns to flush and apply the batch before it times out.
const WAIT_PARTS: u32 = 16;
const WAIT_PARTS_MIN: u32 = 6;

/// The pause before a request that was refused during an election is made again.
pub(super) const ELECTION_PAUSE: Duration = Duration::from_millis(5);

/// A batch is proposed when it reaches this many writes or [`BATCH_BYTES_MAX`] bytes.
const BATCH_WRITES_MAX: usize = 1024;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The most writes per batch that return a value. Each value may have the maximum size, and all
/// replies are buffered together and may have to fit into one peer frame.
const BATCH_VALUES_MAX: usize = 3;
const _: () = assert!(BATCH_VALUES_MAX * PAYLOAD_LEN_MAX + BATCH_WRITES_MAX * 512 < BODY_LEN_MAX);

/// The reply to a write whose outcome is unknown. Client libraries do not retry on this code.
pub(crate) const UNKNOWN: &str =
    "UNKNOWN the outcome of this write is not known: read before writing again";

/// Writes that will be proposed together.
#[derive(Debug, Default)]
pub(super) struct ProposalBatch {
    /// The concatenated log entries.
    pub(super) entries: Vec<u8>,
    /// The end offset of each entry.
    pub(super) ends: Vec<usize>,
    /// The number of writes that return a value.
    values: usize,
    /// The position of each `PUBLISH` in the batch, and the number of its local receivers.
    publishes: BTreeMap<usize, usize>,
    /// A reusable buffer for the replies.
    pub(super) replies: Vec<u8>,
}

impl ProposalBatch {
    /// Removes the entries of the first `count` writes.
    fn remove_first(&mut self, count: usize) {
        let len = self.ends.drain(..count).next_back().unwrap_or(0);
        self.entries.drain(..len);
        self.ends.iter_mut().for_each(|end| *end -= len);
    }
}

/// Appends the reply of a write. For a successful `PUBLISH`, `receivers` replaces its count.
pub(super) fn append_reply(output: &mut Vec<u8>, reply: &[u8], receivers: Option<usize>) {
    match receivers.filter(|_| reply.starts_with(b":")) {
        Some(count) => Reply::new(output, Protocol::Resp2).count(count),
        None => output.extend_from_slice(reply),
    }
}

fn header(database: usize, slot: u16, time_ms: u64, seed: u64) -> EntryHeader {
    let database = u16::try_from(database).expect("there are 16 databases");
    EntryHeader { kind: EntryKind::COMMAND, database, slot, time_ms, seed, term: 0 }
}

impl Connection {
    /// Adds the current request to the batch.
    pub(super) fn collect(&mut self, opcode: u16, command: &Command) -> Step {
        let args = self.parser.args(&self.input[self.taken..]);
        self.show_to_monitors(args);
        let slot = command.key_positions(args).next().map_or(0, |place| slot_of(args.at(place)));
        let header = header(self.state.database, slot, self.now_ms, self.randomness.draw());
        entry::encode(&mut self.batch.entries, &header, opcode, args.from(1));
        if let Some(count) = self.local_receivers(command, args) {
            self.batch.publishes.insert(self.batch.ends.len(), count);
        }
        self.batch.ends.push(self.batch.entries.len());
        self.batch.values += usize::from(command.returns_value(args));
        let is_full = self.batch.ends.len() >= BATCH_WRITES_MAX
            || self.batch.values >= BATCH_VALUES_MAX
            || self.batch.entries.len() >= BATCH_BYTES_MAX
            || self.state.reply_mode == ReplyMode::SkipNext;
        if is_full { Step::DoneThenCommit } else { Step::Done }
    }

    /// Proposes the batch, waits for it and appends its replies to the output.
    pub(super) async fn commit_batch(&mut self) {
        if self.state.proxy.is_some() {
            self.forward_batch().await;
        }
        if !self.scripts.is_empty() {
            // The future is large, and most connections never need it.
            Box::pin(self.run_collected_scripts()).await;
        }
        if self.batch.ends.is_empty() {
            return;
        }
        self.forget_state();
        self.send_what_fits();
        let count = self.batch.ends.len();
        let mut replies = self.propose_routed().await;
        let publishes = std::mem::take(&mut self.batch.publishes);
        if !publishes.is_empty()
            && let Some(parts) = split_replies(&replies, count)
        {
            let mut corrected = Vec::with_capacity(replies.len());
            for (position, part) in parts.into_iter().enumerate() {
                append_reply(&mut corrected, part, publishes.get(&position).copied());
            }
            replies = corrected;
        }
        if self.state.reply_mode != ReplyMode::On {
            replies.clear();
            if self.state.reply_mode == ReplyMode::SkipNext {
                self.state.reply_mode = ReplyMode::On;
            }
        }
        debug_assert!(count > 0, "an empty batch is never proposed");
        if self.output.is_empty() {
            std::mem::swap(&mut self.output, &mut replies);
        } else {
            self.output.extend_from_slice(&replies);
        }
        replies.clear();
        if replies.capacity() <= KEPT_LEN_MAX {
            self.batch.replies = replies;
        }
        self.batch.entries.clear();
        if self.batch.entries.capacity() > KEPT_LEN_MAX {
            self.batch.entries = Vec::new();
        }
        self.batch.ends.clear();
        self.batch.values = 0;
        self.now_ms = self.state.route.now_ms();
    }

    /// Commits one entry that a server command has built, and appends its reply. The batch is empty,
    /// because it is committed before any server command runs.
    pub(super) async fn commit_entry(&mut self, opcode: u16, arguments: &[String]) {
        let flags = self.server.admission_flags();
        if let Some(text) = super::admission::write_refused(flags) {
            return self.answer_error(text);
        }
        let header =
            EntryHeader { time_ms: self.now_ms, ..EntryHeader::of_kind(EntryKind::COMMAND) };
        entry::encode(
            &mut self.batch.entries,
            &header,
            opcode,
            arguments.iter().map(String::as_bytes),
        );
        self.batch.ends.push(self.batch.entries.len());
        let reply = self.propose().await;
        self.output.extend_from_slice(&reply);
        self.batch = Default::default();
    }

    /// Commits the entry that `encode` appends, and returns its reply. The batch must be empty.
    pub(super) async fn propose_alone(
        &mut self,
        slot: u16,
        encode: impl FnOnce(&mut Vec<u8>, &EntryHeader),
    ) -> Vec<u8> {
        self.stage(slot, encode);
        let reply = self.propose_routed().await;
        self.batch = ProposalBatch::default();
        reply
    }

    /// Adds the entry that `encode` appends to the batch.
    pub(super) fn stage(&mut self, slot: u16, encode: impl FnOnce(&mut Vec<u8>, &EntryHeader)) {
        self.forget_state();
        let header = header(self.state.database, slot, self.now_ms, self.randomness.draw());
        encode(&mut self.batch.entries, &header);
        self.batch.ends.push(self.batch.entries.len());
    }

    /// Proposes the batch and returns one reply per write.
    pub(super) async fn propose(&mut self) -> Vec<u8> {
        let (mut replies, failure) = self.propose_through_elections().await;
        if failure == Some(Failure::Refused(Refusal::DiskFull)) {
            // The future is large, and most connections never need it.
            replies.extend_from_slice(&Box::pin(self.propose_without_growth()).await);
            return replies;
        }
        self.answer_rest(replies, failure)
    }

    /// Answers a batch that a full disk has refused as a whole. The writes that add no data are
    /// proposed again.
    async fn propose_without_growth(&mut self) -> Vec<u8> {
        let entries = std::mem::take(&mut self.batch.entries);
        let (mut start, mut is_refused) = (0, Vec::new());
        for end in std::mem::take(&mut self.batch.ends) {
            let entry = &entries[std::mem::replace(&mut start, end)..end];
            let may_grow = self.state.route.store().db().may_grow(entry);
            if !may_grow {
                self.batch.entries.extend_from_slice(entry);
                self.batch.ends.push(self.batch.entries.len());
            }
            is_refused.push(may_grow);
        }

        let (count, mut accepted) = (self.batch.ends.len(), Vec::new());
        if count > 0 {
            let (replies, failure) = self.propose_through_elections().await;
            accepted = self.answer_rest(replies, failure);
        }

        let mut accepted = split_replies(&accepted, count).unwrap_or_default().into_iter();
        is_refused.into_iter().fold(Vec::new(), |mut replies, is_refused| {
            let reply = if is_refused { None } else { accepted.next() };
            let Some(reply) = reply else {
                return self.refusals(replies, if is_refused { DISK_FULL } else { UNKNOWN }, 1);
            };
            replies.extend_from_slice(reply);
            replies
        })
    }

    /// Proposes the batch. If that fails, the batch keeps the writes without a reply.
    ///
    /// Writes that a change of leader has refused were certainly not executed, so they are proposed
    /// again. Most clients then notice a failover only as a pause.
    async fn propose_through_elections(&mut self) -> (Vec<u8>, Option<Failure>) {
        // If a blocking pop is answered with `UNKNOWN`, its element may be lost.
        let timeout = match self.ticket {
            Some(_) => self.server.job_timeout(),
            None => self.server.write_timeout(),
        };
        let began = Instant::now();
        let (mut replies, mut failure) = self.propose_once(began, timeout).await;
        // The last attempt needs enough time, or a certain refusal would turn into `UNKNOWN`.
        while matches!(&failure, Some(Failure::Refused(refusal)) if refusal.is_due_to_election())
            && began.elapsed() < timeout * 2 / 3
            && self.ticket.is_none()
        {
            tokio::time::sleep(ELECTION_PAUSE).await;
            let more;
            (more, failure) = self.propose_once(began, timeout).await;
            replies.extend_from_slice(&more);
        }
        (replies, failure)
    }

    /// Adds the reply for `failure` to `replies`, once for each write that is left in the batch.
    fn answer_rest(&self, replies: Vec<u8>, failure: Option<Failure>) -> Vec<u8> {
        let left = self.batch.ends.len();
        match failure {
            None => replies,
            Some(Failure::Refused(refusal)) => {
                self.refusals(replies, &refusal_text(&refusal), left)
            }
            Some(Failure::Unknown) => {
                let unknown = u64::try_from(left).unwrap_or(u64::MAX);
                self.server.stats.unknown_outcomes.fetch_add(unknown, Ordering::Relaxed);
                self.refusals(replies, UNKNOWN, left)
            }
        }
    }

    /// Makes one attempt at the batch. If that fails, the batch keeps the writes without a reply.
    async fn propose_once(
        &mut self,
        began: Instant,
        timeout: Duration,
    ) -> (Vec<u8>, Option<Failure>) {
        let count = self.batch.ends.len();
        let kibibytes = self.batch.entries.len().div_ceil(PERMIT_LEN);
        // A write larger than the in-flight limit takes all permits.
        let room = self.server.permits();
        let cost = u32::try_from(kibibytes.min(room)).unwrap_or(u32::MAX);
        // Waiting for permits may use half the timeout. A write that gets none is safely refused.
        if !self.acquire_permits(cost, began + timeout / 2).await {
            let replies = std::mem::take(&mut self.batch.replies);
            return (self.refusals(replies, THROTTLED, count), None);
        }
        if began.elapsed() >= CLOCK_REFRESH_INTERVAL {
            self.restamp();
        }
        // A role change sets this flag and then takes all permits, so no write can slip past it.
        if self.server.admission_flags() & admission_flags::READ_ONLY != 0 {
            self.server.in_flight.add_permits(usize::try_from(cost).expect("u32 fits"));
            let replies = std::mem::take(&mut self.batch.replies);
            return (self.refusals(replies, READ_ONLY, count), None);
        }
        self.submit(cost);
        if let Some(ticket) = &self.ticket {
            ticket.begin_pop();
        }
        let Some(Completion { replies, executed, last, failure, .. }) =
            self.finished(began + timeout).await
        else {
            self.state.route.store().group().report_timeout();
            return (Vec::new(), Some(Failure::Unknown));
        };
        self.note_write(last);
        if failure.is_some() {
            self.batch.remove_first(usize::try_from(executed).expect("it is at most count"));
        }
        (replies, failure)
    }

    /// Hands the collected writes to the group. The event loop returns the `cost` permits when the
    /// completion arrives, even if this connection has stopped waiting.
    fn submit(&mut self, cost: u32) {
        self.batch_number += 1;
        self.slot.expect(self.batch_number);
        let waiter = Waiter {
            tag: Tag { client: self.client.id, sequence: self.batch_number, cost },
            format: self.state.protocol.format(),
            replies: std::mem::take(&mut self.batch.replies),
            sink: self.mailbox.clone(),
        };
        let ProposalBatch { entries, ends, .. } = &self.batch;
        let mut start = 0;
        let entries: Vec<&[u8]> =
            ends.iter().map(|end| &entries[std::mem::replace(&mut start, *end)..*end]).collect();
        if self.state.route.store().group().submit(&entries, waiter) {
            self.mailbox.request_flush();
        }
    }

    /// Waits for the submitted batch. Returns `None` if it misses `deadline`.
    async fn finished(&self, deadline: Instant) -> Option<Completion> {
        let part = deadline.saturating_duration_since(Instant::now()) / WAIT_PARTS;
        for waited in 1.. {
            if let Ok(run) = tokio::time::timeout(part, self.slot.finished()).await {
                return Some(run);
            }
            // A long stall caused by another connection counts as only one wait.
            if waited >= WAIT_PARTS_MIN && Instant::now() >= deadline {
                break;
            }
            // The thread that polls the log may be busy too.
            self.state.route.store().group().drive();
        }
        None
    }

    /// Sets the time in the batch's entries to now, after a wait.
    fn restamp(&mut self) {
        self.now_ms = self.state.route.now_ms();
        let mut start = 0;
        for end in &self.batch.ends {
            let entry = &mut self.batch.entries[std::mem::replace(&mut start, *end)..*end];
            EntryHeader::stamp_time(entry, self.now_ms).expect("entries have a header");
        }
    }

    /// Takes in-flight permits. Returns false if they are not free before `deadline`. Timed-out
    /// writes keep their permits until they complete, so a hung disk cannot cause unbounded
    /// buffering.
    async fn acquire_permits(&self, cost: u32, deadline: Instant) -> bool {
        let in_flight = &self.server.in_flight;
        let permits = match in_flight.try_acquire_many(cost) {
            Ok(permits) => Ok(permits),
            Err(_) => match tokio::time::timeout_at(deadline, in_flight.acquire_many(cost)).await {
                Ok(permits) if Instant::now() < deadline => permits,
                // Permits that arrive this late leave no time for the write.
                _ => return false,
            },
        };
        // The semaphore is never closed.
        if let Ok(permits) = permits {
            permits.forget();
        }
        true
    }

    fn refusals(&self, mut replies: Vec<u8>, text: &str, count: usize) -> Vec<u8> {
        for _ in 0..count {
            Reply::new(&mut replies, self.state.protocol).error(text);
        }
        replies
    }
}

/// The error reply for a request that the group refused. Its code tells clients whether to retry.
pub(crate) fn refusal_text(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Overloaded => THROTTLED.into(),
        Refusal::DiskFull => DISK_FULL.into(),
        Refusal::Overwritten | Refusal::Closed => {
            format!("TRYAGAIN {refusal}; the command was not executed")
        }
        Refusal::NotLeader(_) => format!("READONLY {refusal}"),
        Refusal::Storage(reason) => format!("MISCONF {reason}"),
        Refusal::NotReady(reason) => format!("TRYAGAIN {reason}"),
        Refusal::TooFewNodes(reason) => format!("NOREPLICAS {reason}"),
        Refusal::TooFewInSync { .. } => format!("NOREPLICAS {refusal}"),
        Refusal::Invalid(reason) => format!("ERR {reason}"),
        Refusal::Witness | Refusal::Corrupt | Refusal::Stopped => {
            format!("CLUSTERDOWN {refusal}; ask another node")
        }
        _ => format!("CLUSTERDOWN {refusal}; the command was not executed, try again"),
    }
}
