//! Executes a request with a [`Receipt`] at most once, however often it is sent.
//!
//! A receipt is a random ID together with the time of the first attempt. A sender that has lost a
//! reply sends the request again with the same receipt, marked as a *repetition*.
//!
//! The round that executes such a request also stores its [`Outcome`] in a row, and any later copy
//! of the request gets that outcome. This is done even if the request has changed nothing.
//! Otherwise, in a repeated pipeline, it would run again after the requests that had followed it. A
//! request that [stops](super::Stop) has no outcome, unless it has blocked.
//!
//! Outcomes are queued, and [active expiry](super::expiry) deletes them after a minute. Three cases
//! need care, and none of them relies on accurate clocks:
//!
//! - **A repetition arrives after its outcome was deleted.** The state remembers a range that
//!   covers the sending times of all deleted outcomes. A repetition from that range without a row
//!   is answered with the error `UNKNOWN`.
//! - **The first attempt arrives after its repetition.** First attempts are not checked against
//!   that range. Instead, the outcome of a repetition is replaced by a small row when it expires,
//!   and the late first attempt finds that row.
//! - **A blocking command waits for hours.** Its outcome, which proves that it has not been served,
//!   is queued again and again until a minute after the wait has ended.
//!
//! These rows count neither toward the budget of a request nor as new data on a full disk, so they
//! never make a request fail.

use strandline_disk::canary;
use strandline_engine::{Error, Range, Read, Value};

use super::blocked::Blocked;
use super::{Draft, OPCODE_COMMAND, OPCODE_TRANSACTION};
use crate::encoding::receipts::{Outcome, OutcomeKey, Queued, queue_key, ring_key};
use crate::encoding::{REPLIES, malformed};
use crate::request::{Envelope, Receipt};
use crate::resp::Reply;
use crate::state::budget::ENTRY_WRITE_LEN_MAX;
use crate::state::overlay::Layered;

/// A longer reply is not kept.
const REPLY_LEN_MAX: usize = 4 << 20;
/// The same limit on a full disk, and in a round that has little room left.
const SHORT_REPLY_LEN_MAX: usize = 4 << 10;

/// The row of an expired repetition stays until this many others have followed it. Only a failure
/// causes repetitions, and each of their rows takes about 50 bytes.
const RING_LEN: u64 = 1 << 18;

const FORGOTTEN: &str = "UNKNOWN the outcome of this write is no longer known: read before \
                         writing again";
const TOO_LONG: &str = "UNKNOWN this write was executed, but its reply was lost in a failover and \
                        was too long to keep";
const OVERTAKEN: &str = "UNKNOWN this command was sent again, and the repetition decides its \
                         outcome";

/// One of the copies of a request that has a receipt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    key: OutcomeKey,
    is_repeated: bool,
}

impl Attempt {
    /// Returns `None` unless the request has a receipt and is a command or a transaction.
    pub(super) fn of(envelope: &Envelope) -> Option<Self> {
        let Receipt { id, sent_ms } = envelope.receipt?;
        let attempt = Self { key: OutcomeKey::new(sent_ms, id), is_repeated: envelope.is_repeated };
        matches!(envelope.opcode, OPCODE_COMMAND | OPCODE_TRANSACTION).then_some(attempt)
    }

    /// Writes the reply and returns true if the request must not be executed. Otherwise it sends
    /// back any earlier copy that still waits.
    pub(super) fn answer(
        self,
        draft: &Draft,
        base: &dyn Read,
        blocked: &mut Blocked,
        reply: &mut Reply<'_>,
    ) -> Result<bool, Error> {
        let row = read(draft, base, &self.key.0)?;
        let row = row.filter(|_| self.is_repeated || !canary!("redis/late-attempt-executed"));
        let is_doubtful = self.is_repeated
            && draft.state.databases.receipts.may_have_forgotten(self.key.sent_ms());

        match row.as_deref().map(Outcome::decode).transpose()? {
            None if !is_doubtful => return Ok(false),
            None | Some(Outcome::Expired) => reply.error(FORGOTTEN),
            Some(Outcome::Replied(bytes)) => reply.raw(bytes),
            Some(Outcome::TooLong) => reply.error(TOO_LONG),
            // Nobody waits for this copy, so an element that it took would be lost.
            Some(Outcome::Waiting { is_repeated: true, .. }) if !self.is_repeated => {
                reply.error(OVERTAKEN);
            }
            Some(Outcome::Waiting { ticket, .. }) => {
                if is_waiting(blocked, self.key, ticket) {
                    blocked.evict_one(ticket);
                }
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Records the reply to the request, which was executed at `now_ms`.
    pub(super) fn record(self, draft: &mut Draft, reply: &[u8], has_written: bool, now_ms: u64) {
        // Refused writes would use up the space that deletions need. The counter is logged with
        // the next round that has an entry, and until then the request can safely run again.
        if draft.is_disk_full && !has_written && !self.is_repeated {
            return draft.state.databases.receipts.forget(self.key.sent_ms(), now_ms);
        }

        let has_room =
            !draft.is_disk_full && draft.round_len() + reply.len() <= ENTRY_WRITE_LEN_MAX;
        let len_max = if has_room { REPLY_LEN_MAX } else { SHORT_REPLY_LEN_MAX };
        let is_kept = reply.len() <= len_max;
        self.write(draft, if is_kept { Outcome::Replied(reply) } else { Outcome::TooLong });
    }

    /// Records that the request waits under `ticket`.
    pub(super) fn record_wait(self, draft: &mut Draft, ticket: u64) {
        self.write(draft, Outcome::Waiting { ticket, is_repeated: self.is_repeated });
    }

    fn write(self, draft: &mut Draft, outcome: Outcome<'_>) {
        let Self { key, is_repeated } = self;
        outcome.encode(|value| draft.overlay.write(REPLIES, &key.0, Some(value)));

        let ticket =
            if let Outcome::Waiting { ticket, .. } = outcome { Some(ticket) } else { None };
        enqueue(draft, Queued { key, is_repeated, ticket });
        let counters = &mut draft.state.databases.receipts;
        counters.due_end = counters.queue.end;
        draft.changes += 1;
    }
}

fn read(draft: &Draft, base: &dyn Read, key: &[u8]) -> Result<Option<Value>, Error> {
    draft.overlay.get(REPLIES, key).map_or_else(|| base.get(REPLIES, key), Ok)
}

fn is_waiting(blocked: &Blocked, key: OutcomeKey, ticket: u64) -> bool {
    let attempt = blocked.get(ticket).and_then(|waiter| waiter.attempt);
    attempt.is_some_and(|attempt| attempt.key == key)
}

fn enqueue(draft: &mut Draft, queued: Queued) {
    let queue = &mut draft.state.databases.receipts.queue;
    queued.encode(|value| draft.overlay.write(REPLIES, &queue_key(queue.end), Some(value)));
    queue.end += 1;
}

/// Takes up to `count_max` receipts before the position `end` from the queue.
///
/// # Errors
///
/// If a row cannot be read. Nothing is undone, so the round must be dropped.
pub(super) fn expire(
    draft: &mut Draft,
    base: &dyn Read,
    blocked: &Blocked,
    (end, count_max): (u64, u64),
    now_ms: u64,
) -> Result<(), Error> {
    let counters = &draft.state.databases.receipts;
    let start = counters.queue.start;
    let end = end.min(counters.due_end).min(start + count_max);
    if end <= start {
        return Ok(());
    }

    let range = Range::half_open(&queue_key(start), Some(&queue_key(end)));
    let layered = Layered { overlay: &mut draft.overlay, base };
    let rows = layered.range(REPLIES, range).collect::<Result<Vec<_>, Error>>()?;
    if rows.len() as u64 != end - start {
        return Err(malformed("receipt", "a row of the queue is missing"));
    }

    for (key, value) in rows {
        draft.overlay.write(REPLIES, &key, None);
        expire_one(draft, base, blocked, Queued::decode(&value)?, now_ms)?;
    }
    draft.state.databases.receipts.queue.start = end;
    draft.changes += 1;
    Ok(())
}

fn expire_one(
    draft: &mut Draft,
    base: &dyn Read,
    blocked: &Blocked,
    queued: Queued,
    now_ms: u64,
) -> Result<(), Error> {
    let Queued { key, is_repeated, ticket } = queued;
    if let Some(ticket) = ticket {
        let row = read(draft, base, &key.0)?;
        let outcome = row.as_deref().map(Outcome::decode).transpose()?;
        // The outcome that has replaced it has its own place in the queue.
        if outcome != Some(Outcome::Waiting { ticket, is_repeated }) {
            return Ok(());
        }

        // This does not move `due_end`, so blocked clients alone cause no further writes.
        if is_waiting(blocked, key, ticket) {
            enqueue(draft, queued);
            return Ok(());
        }

        // The wait may have ended just now, with the previous leader.
        if ticket != 0 {
            Attempt { key, is_repeated }.record_wait(draft, 0);
            return Ok(());
        }
    }

    draft.state.databases.receipts.forget(key.sent_ms(), now_ms);
    if !is_repeated {
        draft.overlay.write(REPLIES, &key.0, None);
        return Ok(());
    }

    // The first attempt may still arrive, for example from a node that was suspended.
    let expired = draft.state.databases.receipts.expired;
    let place = ring_key(expired % RING_LEN);
    if let Some(oldest) = read(draft, base, &place)? {
        draft.overlay.write(REPLIES, &oldest, None);
    }
    draft.overlay.write(REPLIES, &place, Some([&key.0, &[]]));
    Outcome::Expired.encode(|value| draft.overlay.write(REPLIES, &key.0, Some(value)));
    draft.state.databases.receipts.expired += 1;
    Ok(())
}

#[cfg(test)]
mod tests;
