//! The mover, which moves a set of hash slots to another group. It runs on a replica of the source
//! group.
//!
//! It copies the rows like the live migration of a virtual machine (Clark et al., NSDI 2005):
//!
//! 1. One pass sends all rows of the slots, while clients keep using them.
//! 2. The rows that have changed meanwhile are sent again, until few enough remain.
//! 3. The source *seals* the slots, so that they execute no more commands. The remaining rows are
//!    sent, and the target *opens* the slots.
//!
//! The rows travel in pieces. Each piece is read from a new view, so a slow move pins no old data,
//! and a large collection is only a long run of rows.
//!
//! The mover keeps nothing on disk. After a restart or a change of leader, a new mover does not
//! know which rows have changed. It cancels the move, or completes it if the target has already
//! opened the slots.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_disk::canary;
use strandline_engine::{Engine, KeyspaceId, Range, Read, Result};
use strandline_replication::cluster::{MapChange, SlotMove, SlotSet};

use super::Action;
use crate::commands::functions::Catalog;
use crate::encoding::databases::Databases;
use crate::encoding::number::split_ordered;
use crate::encoding::{DATA, ELEMENTS, key};
use crate::error::malformed;
use crate::executor::machine::Shared;
use crate::slots::rows::{PIECE_ROWS_MAX, Rows};
use crate::slots::{Answer, Capture, PieceId, SlotChange, Stage};

/// The slots are sealed when no more than this many rows have changed since the last piece.
const SEAL_ROWS_MAX: usize = 256;
/// They are also sealed after this many pieces that did not reduce the number of changed rows.
/// Clients then write faster than the mover copies, and only stopping them ends the move.
const STALLS_MAX: u32 = 8;
/// The pause before a slot change is repeated, and between checks of a condition that takes a
/// while.
pub(super) const RETRY_MS: u64 = 20;

/// How much of a move is done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The keys that the first pass has read.
    pub keys: u64,
    /// The keys that the slots had at the start.
    pub keys_total: u64,
    /// The bytes of rows that were sent, including rows that were sent again after a change.
    pub bytes: u64,
    /// An estimate of the bytes that the slots had at the start.
    pub bytes_total: u64,
    /// Whether the slots are sealed.
    pub is_sealed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Begin,
    /// Waits until the rows can be read.
    Prepare,
    Copy,
    Seal,
    /// Sends the rest of the rows, the last of them in `Open`.
    Drain,
    Abort,
    Refuse,
    Finish {
        has_moved: bool,
    },
    End {
        has_moved: bool,
    },
}

/// Decides the requests of one move. It does no I/O other than reading the source's store, and has
/// one proposal in flight at a time. It may be dropped at any point.
#[derive(Debug)]
pub(super) struct Mover {
    order: SlotMove,
    token: u64,
    shared: Arc<Shared>,
    capture: Arc<Capture>,
    phase: Phase,
    /// The proposal that is repeated until it has a conclusive answer.
    pending: Option<Action>,
    must_pause: bool,
    /// See [`SlotManager::set_small_pieces`](super::SlotManager::set_small_pieces).
    pub(super) has_small_pieces: bool,
    /// See [`SlotManager::set_scale`](super::SlotManager::set_scale).
    pub(super) scale: u16,
    /// The epoch of the heads that are moved. A flush changes it, and cancels the move.
    epoch: u32,
    /// The ranges that the first pass has yet to read.
    unread: VecDeque<(KeyspaceId, Range)>,
    pieces: u64,
    /// The time and the size in bytes of the last piece of the first pass.
    last_read: (u64, u64),
    was_last_piece_changes: bool,
    /// The lowest number of changed rows since the first pass.
    fewest_changed: usize,
    /// The pieces sent since `fewest_changed` last fell.
    stalls: u32,
    /// The next position of the garbage queue to examine.
    garbage_position: u64,
    progress: Progress,
}

impl Mover {
    /// Creates the mover for a move out of the group whose machine has `shared`. `token` must be a
    /// new random number.
    pub(super) fn new(order: SlotMove, shared: Arc<Shared>, token: u64) -> Mover {
        let total = shared.slots.total(&order.slots);
        Mover {
            capture: shared.slots.start_capture(order.slots.clone()),
            order,
            // `Abort` records the mover 0.
            token: token.max(1),
            shared,
            phase: Phase::Begin,
            pending: None,
            must_pause: false,
            has_small_pieces: false,
            scale: 1,
            epoch: 0,
            unread: VecDeque::new(),
            pieces: 0,
            last_read: (0, 0),
            was_last_piece_changes: false,
            fewest_changed: usize::MAX,
            stalls: 0,
            garbage_position: 0,
            progress: Progress {
                keys_total: total.keys,
                bytes_total: total.bytes,
                ..Progress::default()
            },
        }
    }

    /// Returns the id of the move.
    pub(super) fn id(&self) -> u64 {
        self.order.id
    }

    /// Returns how much of the move is done.
    pub(super) fn progress(&self) -> Progress {
        self.progress
    }

    /// Abandons the move, unless the target has already opened the slots.
    pub(super) fn cancel(&mut self) {
        if matches!(
            self.phase,
            Phase::Begin | Phase::Prepare | Phase::Copy | Phase::Seal | Phase::Drain
        ) {
            self.phase = Phase::Abort;
            self.pending = None;
        }
    }

    /// Returns the next action. `db` is the source's store, and `now_ms` is Unix time. The first
    /// pass reads at most `rate` bytes per second, or at full speed if that is 0.
    ///
    /// # Errors
    ///
    /// If the store cannot be read. The mover then cancels the move.
    pub(super) fn next(&mut self, db: &Engine, now_ms: u64, rate: u64) -> Result<Action> {
        if self.capture.count().is_none() {
            self.cancel();
        }
        if std::mem::take(&mut self.must_pause) {
            return Ok(Action::Wait(RETRY_MS));
        }
        if let Some(pending) = &self.pending {
            return Ok(pending.clone());
        }
        let action = self.decide(db, now_ms, rate).inspect_err(|_| self.cancel())?;
        self.pending = matches!(action, Action::Propose(..)).then(|| action.clone());
        Ok(action)
    }

    /// Takes the reply to the last proposal, or `None` if it was refused or its outcome is unknown.
    pub(super) fn answered(&mut self, reply: Option<&[u8]>) {
        if self.pending.is_none() {
            // The move was cancelled while the proposal was in flight.
            return;
        }
        let answer = reply.and_then(Answer::decode).unwrap_or(Answer::Busy);
        self.phase = match (self.phase, answer) {
            (Phase::Drain, Answer::Busy) if canary!("redis/unsealed-on-timeout") => {
                Phase::Finish { has_moved: false }
            }
            // An obsolete move is in a map that is out of date, and the driver will get a newer one.
            (_, Answer::Busy) | (Phase::Abort, Answer::Obsolete) => {
                self.must_pause = true;
                return;
            }
            (Phase::Begin, Answer::Done) => Phase::Prepare,
            (Phase::Copy | Phase::Drain, Answer::Done) => self.phase,
            (Phase::Seal, Answer::Sealed) => Phase::Drain,
            (Phase::Abort, Answer::Sealed) => Phase::Refuse,
            (Phase::Drain | Phase::Refuse, Answer::Opened) => Phase::Finish { has_moved: true },
            (Phase::Drain | Phase::Refuse, Answer::Refused) => Phase::Finish { has_moved: false },
            (_, Answer::Moved) => Phase::End { has_moved: true },
            (_, Answer::Cancelled) => Phase::End { has_moved: false },
            _ => Phase::Abort,
        };
        self.progress.is_sealed |= answer == Answer::Sealed;
        self.pending = None;
    }

    fn decide(&mut self, db: &Engine, now_ms: u64, rate: u64) -> Result<Action> {
        let SlotMove { id, from, to, .. } = self.order;
        let propose =
            |group, change: SlotChange| Ok(Action::Propose(group, change.encode(now_ms).into()));

        match self.phase {
            Phase::Begin => propose(
                from,
                SlotChange::Begin { id, slots: self.order.slots.clone(), mover: self.token },
            ),
            Phase::Seal => propose(from, SlotChange::Seal { id }),
            Phase::Abort => propose(from, SlotChange::Abort { id }),
            Phase::Refuse => propose(to, SlotChange::Refuse { source: from.0, id }),
            Phase::Finish { has_moved } => propose(from, SlotChange::Finish { id, has_moved }),
            Phase::End { has_moved } => Ok(Action::ChangeMap(MapChange::EndMove { id, has_moved })),
            Phase::Prepare | Phase::Copy | Phase::Drain => {
                let (databases, ledger) = self.shared.published.slots();
                let outgoing = ledger.outgoing().filter(|outgoing| outgoing.id >= id);
                let stage = outgoing.map(|outgoing| (outgoing.id == id).then_some(outgoing.stage));
                let action = match (self.phase, stage) {
                    // The answer came from another replica, and this one has yet to apply the slot
                    // change.
                    (_, None) | (Phase::Drain, Some(Some(Stage::Copying))) => Some(Action::Wait(1)),
                    (Phase::Prepare, Some(Some(Stage::Copying))) => self.prepare(db, &databases)?,
                    (Phase::Copy, Some(Some(Stage::Copying))) => self.copy(db, now_ms, rate)?,
                    (Phase::Drain, Some(Some(Stage::Sealed))) => {
                        self.drain(db, &databases, now_ms)?
                    }
                    _ => {
                        self.cancel();
                        None
                    }
                };
                action.map_or_else(|| self.decide(db, now_ms, rate), Ok)
            }
        }
    }

    /// Plans the first pass. This and the next two functions return `None` if they changed the phase.
    fn prepare(&mut self, db: &Engine, databases: &Databases) -> Result<Option<Action>> {
        // The rows of a flushed collection would be copied without the head that leads to their
        // deletion, so wait until active expiry has put them in the garbage queue.
        let view = db.view();
        let slots = &self.order.slots;
        for epoch in databases.flushed_epochs() {
            for range in slots.ranges() {
                if view.range(DATA, key::head_range(epoch, range)).next().transpose()?.is_some() {
                    return Ok(Some(Action::Wait(RETRY_MS)));
                }
            }
        }
        let epoch = databases.get(0).epoch;
        let heads = slots.ranges().map(|range| (DATA, key::head_range(epoch, range)));
        let elements = slots.ranges().map(|range| (ELEMENTS, key::element_range(range)));
        self.unread = heads.chain(elements).collect();
        self.epoch = epoch;
        self.phase = Phase::Copy;
        Ok(None)
    }

    fn copy(&mut self, db: &Engine, now_ms: u64, rate: u64) -> Result<Option<Action>> {
        let changed = self.capture.count().unwrap_or(0);
        let mut rows = Rows::new(self.has_small_pieces);
        if self.unread.is_empty() {
            if changed < self.fewest_changed {
                self.fewest_changed = changed;
                self.stalls = 0;
            } else {
                self.stalls += 1;
            }
            if changed <= SEAL_ROWS_MAX || self.stalls >= STALLS_MAX {
                self.phase = Phase::Seal;
                return Ok(None);
            }
            self.read_changed(db, &mut rows)?;
            return Ok(Some(self.send(&rows, None, now_ms)));
        }

        let (read_ms, read_len) = self.last_read;
        let cost_ms = (read_len * 1000).checked_div(rate).unwrap_or(0);
        // The absolute difference keeps a clock that was set back from stopping the move.
        let wait_ms = cost_ms.saturating_sub(now_ms.abs_diff(read_ms));
        let is_due = wait_ms == 0;

        let sends_changes = changed >= PIECE_ROWS_MAX && !(is_due && self.was_last_piece_changes);
        if sends_changes {
            self.read_changed(db, &mut rows)?;
        } else if is_due {
            rows.enlarge(self.scale, rate);
            self.read_unread(db, &mut rows)?;
            self.last_read = (now_ms, rows.bytes.len() as u64);
        } else {
            return Ok(Some(Action::Wait(wait_ms.min(RETRY_MS))));
        }
        self.was_last_piece_changes = sends_changes;
        Ok(Some(self.send(&rows, None, now_ms)))
    }

    fn drain(&mut self, db: &Engine, databases: &Databases, now_ms: u64) -> Result<Option<Action>> {
        let mut rows = Rows::new(self.has_small_pieces);
        if canary!("redis/opened-before-tail") {
            self.capture.take(usize::MAX);
        }
        self.read_changed(db, &mut rows)?;
        let Some(changed) = self.capture.count() else {
            self.cancel();
            return Ok(None);
        };
        // The garbage comes last, because the target may start to delete its rows at once.
        let is_last = changed == 0 && self.read_garbage(db, databases, &mut rows)?;
        if is_last {
            let libraries = Catalog::read(&db.view())?;
            for (key, value) in libraries.rows() {
                rows.push(ELEMENTS, key, Some(value));
            }
        }
        Ok(Some(self.send(&rows, is_last.then(|| databases.next_id()), now_ms)))
    }

    /// Proposes the next piece. With the source's `next_id`, it is the last.
    fn send(&mut self, rows: &Rows, next_id: Option<u64>, now_ms: u64) -> Action {
        let piece = PieceId { source: self.order.from.0, id: self.order.id, number: self.pieces };
        let change = match next_id {
            Some(next_id) => {
                let rules = self.shared.published.ledger().rules_of(&self.order.slots);
                SlotChange::Open { piece, next_id, rules }
            }
            None if self.pieces == 0 => {
                SlotChange::Import { piece, slots: self.order.slots.clone() }
            }
            None => SlotChange::Import { piece, slots: SlotSet::default() },
        };
        self.pieces += 1;
        self.progress.bytes += rows.bytes.len() as u64;
        Action::Propose(self.order.to, change.encode_with(&rows.bytes, now_ms).into())
    }

    /// Continues the first pass.
    fn read_unread(&mut self, db: &Engine, rows: &mut Rows) -> Result<()> {
        let view = db.view();
        while let Some((keyspace, range)) = self.unread.front_mut() {
            for row in view.range(*keyspace, range.clone()) {
                let (key, value) = row?;
                rows.push(*keyspace, &key, Some(&value));
                self.progress.keys += u64::from(*keyspace == DATA);
                if rows.is_full() {
                    range.start = Bound::Excluded(key);
                    return Ok(());
                }
            }
            self.unread.pop_front();
        }
        Ok(())
    }

    fn read_changed(&self, db: &Engine, rows: &mut Rows) -> Result<()> {
        rows.enlarge(self.scale, 0);
        let mut keys = self.capture.take(rows.count_max()).into_iter();
        // The view must be newer than the keys.
        let view = db.view();
        while !rows.is_full()
            && let Some((keyspace, key)) = keys.next()
        {
            // A piece has no epochs. The target would take the deletion of a flushed head for that
            // of the live key with the same name.
            let is_flushed = keyspace == DATA && key::epoch_of(&key) != self.epoch;
            if !is_flushed || canary!("redis/flushed-head-moved") {
                rows.push(keyspace, &key, view.get(keyspace, &key)?.as_deref());
            }
        }
        self.capture.add(keys);
        Ok(())
    }

    /// Adds the deleted collections of the sealed slots, which stay in the queue while they are
    /// sealed. Returns whether that is complete.
    fn read_garbage(
        &mut self,
        db: &Engine,
        databases: &Databases,
        rows: &mut Rows,
    ) -> Result<bool> {
        let start = self.garbage_position.max(databases.garbage.start);
        let end = key::garbage_key(databases.garbage.end.max(start));
        let view = db.view();
        for row in view.range(ELEMENTS, Range::half_open(&key::garbage_key(start), Some(&end))) {
            if rows.is_full() {
                return Ok(false);
            }
            let (queue_key, value) = row?;
            let fields = split_ordered(&queue_key[key::ID_LEN..]).zip(split_ordered(&value));
            let ((position, _), (id, _)) =
                fields.ok_or_else(|| malformed("garbage queue", "a row is truncated"))?;
            self.garbage_position = position + 1;
            if self.order.slots.contains(key::slot_of_id(id)) {
                rows.push_garbage(id);
            }
        }
        Ok(true)
    }
}
