//! The [`StateMachine`] trait, through which a program executes its own commands.

use crate::{Changes, Entry, Error, GrowthCheck, Index, Result};

/// A deterministic state machine whose data lives in the engine.
///
/// The store calls [`apply`](StateMachine::apply) once for each committed entry, in log order, from
/// one thread at a time. After a restart it calls [`restore`](StateMachine::restore) with the state
/// saved at the flushed index, and then applies the later entries again.
pub trait StateMachine: Send {
    /// Executes one entry, reading and writing through `changes`. The writes take effect atomically
    /// at the entry's index.
    ///
    /// # Errors
    ///
    /// Return only errors of the store itself, such as a corrupt file. They stop the store, as does
    /// a panic. A command that is invalid or exceeds a limit is not an error here: check it before
    /// writing, and give its client an error reply, the same on every replica.
    fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()>;

    /// Returns whether this state machine executes any commands. If not, a standalone store refuses
    /// to append them. Called once, when the store is opened.
    fn has_commands(&self) -> bool {
        true
    }

    /// Returns a function that tells whether a command may add data. Such commands are refused
    /// while the disk is full, which by default applies to all. Called once, when the store is
    /// opened.
    fn growth_check(&self) -> GrowthCheck {
        Box::new(|_| true)
    }

    /// Returns whether an [`apply`](StateMachine::apply) that fails leaves this state machine
    /// unchanged. The store can then [resume](crate::Engine::resume) after a failed read in it, and
    /// applies the entry again.
    fn can_repeat(&self) -> bool {
        false
    }

    /// Called before each entry is applied, including entries that the engine executes itself.
    fn observe(&mut self, _entry: &Entry<'_>) {}

    /// Called when the store has stopped. Entries that were appended but not applied have an
    /// unknown outcome.
    fn failed(&mut self, _error: &Error) {}

    /// Serializes the state machine's in-memory state as of the last applied entry. It is saved
    /// with every flush, so it must be small: at most 1 MiB.
    fn state(&self) -> Vec<u8> {
        Vec::new()
    }

    /// Restores the state that [`state`](StateMachine::state) returned at the flushed index.
    ///
    /// # Errors
    ///
    /// If the bytes are not a valid state.
    fn restore(&mut self, _state: &[u8]) -> Result<()> {
        Ok(())
    }

    /// Called after each series of applied entries, when everything up to `index` is visible to
    /// readers. Replies may be sent from now on, and their clients will read their own writes.
    fn published(&mut self, _index: Index) {}
}
