//! Applying what is committed.

use strandline_engine::Index;

use crate::{Error, Output, Replica, Result};

/// The most entries that are applied in one step, and about the most bytes, some tens of milliseconds: a leader that applies
/// what a restart has left says between them that it lives.
const APPLIED_MAX: u64 = 1 << 14;
const APPLIED_LEN_MAX: u64 = 16 << 20;
/// So many entries are applied before it is looked how many bytes they were.
const SLICE: u64 = 1 << 7;

impl Replica {
    /// Applies some of what is committed, in a step that began behind `begun`; `false` if there was nothing, or it is enough.
    pub(crate) fn apply(&mut self, begun: Index, output: &mut Output) -> Result<bool> {
        let before = self.db().applied();
        // A leader that applies a joint change appends another entry: not while one is still on its way to the log.
        let waits = self.stalled.is_some() && self.consensus.is_leader();
        let log = self.consensus.log();
        let len = || log.bytes_after(begun.0).saturating_sub(log.bytes_after(before.0));
        let end = match before == begun || len() < APPLIED_LEN_MAX {
            true => (before.0 + SLICE).min(begun.0 + APPLIED_MAX),
            false => before.0,
        };
        let committed = self.committed.min(Index(end));
        if before >= committed || self.is_corrupt() || waits {
            return Ok(false);
        }
        if let Err(error) = self.db().commit(committed) {
            self.not_applied(error, output)?;
        }
        let applied = self.db().applied();
        if applied == before {
            return Ok(false);
        }
        self.applied_up_to(applied, output)?;
        Ok(true)
    }

    /// Has the work on tables go on that writes wait for: it may have been given up on a full disk, and where nothing is left to
    /// be applied nobody else would say so.
    pub(crate) fn urge(&self) -> Result<()> {
        if !self.is_corrupt() && self.db().applied() >= self.committed && self.db().stalled() {
            self.db().commit(self.committed)?;
        }
        Ok(())
    }

    fn applied_up_to(&mut self, applied: Index, output: &mut Output) -> Result<()> {
        self.tell_changes()?;
        self.consensus.applied(applied);
        self.watermarks.applied(applied, self.consensus.log(), output);
        Ok(())
    }

    /// An entry could not be applied. If the state is corrupt that waits for another one.
    fn not_applied(&mut self, error: strandline_engine::Error, output: &mut Output) -> Result<()> {
        if self.db().corruption().is_none() {
            return Err(error.into());
        }
        self.note_corruption(output)?;
        if self.is_corrupt() {
            return Ok(());
        }
        let failure = Error::Stopped { reason: error.to_string() };
        self.db().stop(error);
        Err(failure)
    }
}
