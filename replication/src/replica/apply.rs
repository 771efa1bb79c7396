//! Acts on the results of apply tasks.

use crate::{Error, Output, Replica, Result};

impl Replica {
    pub(crate) fn take_apply_result(&mut self, output: &mut Output) -> Result<bool> {
        if self.stalled.is_some() && self.consensus.is_leader() {
            return Ok(false);
        }
        let Some(result) = self.applier.take_result() else { return Ok(false) };
        if let Some(error) = result.error {
            self.not_applied(error, output)?;
        }
        if result.has_advanced {
            let applied = self.applier.applied();
            self.tell_changes(result.changes, result.has_retired_former)?;
            self.consensus.applied(applied);
            self.watermarks.applied(applied, self.consensus.log(), output);
        }
        Ok(true)
    }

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
