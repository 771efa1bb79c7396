//! Tells the time by which a store's keys expire. All times are in milliseconds since the Unix
//! epoch, and each builds on the one above it:
//!
//! | time | what it adds |
//! |---|---|
//! | [`wall_ms`](Clock::wall_ms) | the runtime's wall clock, or on a replica the group's time |
//! | [`lifted_ms`](Clock::lifted_ms) | never before the latest command; see [`crate::state::clock`] |
//! | [`now_ms`](Clock::now_ms) | never before a deadline that a read has found passed |

use std::sync::Arc;

use strandline_disk::runtime::Runtime;
use strandline_engine::SeenExpired;

use super::role::Role;
use crate::Result;
use crate::commit::command::MachineSlot;
use crate::keys::layout::Deadline;

pub(crate) struct Clock {
    runtime: Runtime,
    role: Arc<dyn Role>,
    /// It holds the floor, which a replica raises as it applies commands.
    machine: Arc<MachineSlot>,
    /// `None` until the store has a directory.
    seen_expired: Option<SeenExpired>,
}

impl Clock {
    pub(super) fn new(runtime: Runtime, role: Arc<dyn Role>, machine: Arc<MachineSlot>) -> Self {
        Self { runtime, role, machine, seen_expired: None }
    }

    pub(super) fn remember_in(&mut self, seen_expired: SeenExpired) {
        seen_expired.load();
        self.seen_expired = Some(seen_expired);
    }

    pub(crate) fn wall_ms(&self) -> u64 {
        self.role.wall_ms(&self.runtime)
    }

    pub(crate) fn lifted_ms(&self) -> u64 {
        self.lift(self.wall_ms())
    }

    /// Returns the later of a reading of [`wall_ms`](Self::wall_ms) and the floor.
    pub(crate) fn lift(&self, wall_ms: u64) -> u64 {
        self.machine.time_floor().lift(wall_ms)
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.lifted_ms().max(self.seen_expired_ms())
    }

    /// Returns the time that a majority of the clocks has certainly reached, by which keys may be
    /// deleted.
    pub(crate) fn confirmed_ms(&self) -> u64 {
        let unconfirmed_ms = self.role.unconfirmed_ms();
        self.lifted_ms().saturating_sub(unconfirmed_ms)
    }

    /// Returns the latest deadline that a read has found passed, or 0.
    pub(crate) fn seen_expired_ms(&self) -> u64 {
        self.seen_expired.as_ref().map_or(0, SeenExpired::mark_ms)
    }

    /// Reads that deadline again, because another process may have raised it.
    pub(crate) fn load_seen_expired(&self) {
        if let Some(seen) = &self.seen_expired {
            seen.load();
        }
    }

    /// Notes that a read has found a key with this deadline expired.
    pub(crate) fn note_expired(&self, deadline: Deadline) {
        if let Some(seen) = &self.seen_expired
            && deadline.0 > seen.mark_ms()
            && self.role.is_only_writer()
        {
            // A snapshot may have its time from before a correction of the clock.
            seen.raise(deadline.0, || deadline.has_passed(self.lifted_ms()));
        }
    }

    /// Forgets that keys up to `deleted_ms` were seen as expired, because they are deleted.
    pub(crate) fn forget_expired(&self, deleted_ms: u64) -> Result<()> {
        Ok(self.seen_expired.as_ref().map_or(Ok(()), |seen| seen.clear(deleted_ms))?)
    }

    pub(super) fn close(&self) {
        if let Some(seen) = &self.seen_expired {
            seen.close();
        }
    }
}
