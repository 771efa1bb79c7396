//! Detects a replica that has applied the log differently from the leader.
//!
//! The log holds commands and not their results, so a bug, faulty memory or a binary with different
//! behaviour could make replicas diverge silently. Each replica therefore keeps a running checksum
//! of the rows that its commands write. A *check entry* does two things:
//!
//! 1. It carries the checksum that the leader saved at the previous check entry. A replica that
//!    saved a different one there stops.
//! 2. It makes every replica save its running checksum for the next check entry.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use strandline_engine::{EntryHeader, EntryKind, Index, Result};

use super::entry;
use super::random::Random;
use crate::error::malformed;
use crate::resp::Args;

/// The opcode of a check entry. Its arguments are the index and the checksum that the leader saved.
pub const OPCODE_CHECK: u16 = 1028;

/// The minimum interval between check entries.
const CHECK_INTERVAL_MS: u64 = 60_000;

/// The checksums in the machine state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksums {
    /// The checksum of all rows written so far.
    pub running: u64,
    /// The index of the last check entry.
    saved_index: u64,
    /// The running checksum at that entry.
    saved: u64,
}

impl Checksums {
    /// Adds the checksum of the rows that one entry wrote.
    pub(super) fn add(&mut self, entry_checksum: u32) {
        self.running = Random::new(self.running ^ u64::from(entry_checksum)).bits();
    }

    /// Applies the check entry at `index`.
    pub(super) fn check(
        &mut self,
        index: Index,
        args: Args<'_>,
        shared: &Consistency,
    ) -> Result<()> {
        let number = |at| Some(u64::from_le_bytes(args.get(at)?.try_into().ok()?));
        let (Some(saved_index), Some(expected)) = (number(1), number(2)) else {
            return Err(malformed("check entry", "an argument is missing or has the wrong size"));
        };
        // The indexes differ if another check entry was appended after this one was built.
        if saved_index == self.saved_index && expected != self.saved {
            shared.has_diverged.store(true, Ordering::Release);
            let reason = format!(
                "this node has diverged: its checksum at index {saved_index} is {:016x}, but the \
                 log records {expected:016x}; rebuild it from another node",
                self.saved
            );
            return Err(malformed("replica state", reason));
        }
        (self.saved_index, self.saved) = (index.0, self.running);
        Ok(())
    }

    /// Appends the checksums to a machine state.
    pub(super) fn encode(&self, bytes: &mut Vec<u8>) {
        for number in [self.running, self.saved_index, self.saved] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
    }

    /// Decodes the result of [`encode`](Self::encode), and returns it with the remaining bytes.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, &[u8])> {
        let truncated = || malformed("machine state", "the checksums are truncated");
        let (numbers, rest) = bytes.split_first_chunk::<24>().ok_or_else(truncated)?;
        let [running, saved_index, saved] =
            std::array::from_fn(|at| u64::from_le_bytes(numbers.as_chunks().0[at]));
        Ok((Self { running, saved_index, saved }, rest))
    }
}

/// The checksums of the visible state, and the result of the checks.
#[derive(Debug, Default)]
pub struct Consistency {
    checksums: Mutex<Checksums>,
    has_diverged: AtomicBool,
}

impl Consistency {
    /// Returns the checksums as of the last visible entry.
    pub fn checksums(&self) -> Checksums {
        *self.checksums.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn publish(&self, checksums: Checksums) {
        *self.checksums.lock().unwrap_or_else(PoisonError::into_inner) = checksums;
    }

    /// Records that a snapshot has replaced the state.
    pub(super) fn reset(&self, checksums: Checksums) {
        self.publish(checksums);
        self.has_diverged.store(false, Ordering::Release);
    }

    /// Checks that the data of this node may be served.
    ///
    /// # Errors
    ///
    /// If a check has failed.
    pub fn check_readable(&self) -> Result<()> {
        if self.has_diverged.load(Ordering::Acquire) {
            return Err(malformed("replica state", "this node has diverged from the leader"));
        }
        Ok(())
    }
}

/// Decides when the leader proposes a check entry.
#[derive(Debug, Default)]
pub struct CheckSchedule {
    /// The running checksum at the previous call.
    running: u64,
    /// The time of the last check entry, or of the first call.
    checked_ms: Option<u64>,
}

impl CheckSchedule {
    /// Returns a check entry if one is due and rows were written since the previous call.
    ///
    /// An idle primary proposes nothing. If it has been replaced without knowing it, an entry of
    /// its own would prevent it from following its successor.
    pub fn next(&mut self, shared: &Consistency, now_ms: u64) -> Option<Vec<u8>> {
        let Checksums { running, saved_index, saved } = shared.checksums();
        let is_idle = std::mem::replace(&mut self.running, running) == running;
        let checked_ms = self.checked_ms.get_or_insert(now_ms);
        if is_idle || now_ms.abs_diff(*checked_ms) < CHECK_INTERVAL_MS {
            return None;
        }
        *checked_ms = now_ms;
        let header = EntryHeader { time_ms: now_ms, ..EntryHeader::of_kind(EntryKind::COMMAND) };
        let (arguments, mut payload) = ([saved_index, saved].map(u64::to_le_bytes), Vec::new());
        entry::encode(&mut payload, &header, OPCODE_CHECK, arguments.iter().map(|one| &one[..]));
        Some(payload)
    }
}
