//! The position of a commit. `state::positions` derives it from the log index.

/// The number of a commit, which it has for good and on every node. Positions rise, but do not
/// count commits: they jump by billions when a store is opened or elects a leader.
///
/// No other commit gets the same position, even if a crash or a repair loses this one, or the store
/// is restored, put back from a copy or created again. The change feed therefore refuses a position
/// whose commit the store does not have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(pub u64);

impl Position {
    /// The position before the first commit.
    pub const START: Position = Position(0);
}

impl std::fmt::Display for Position {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(out)
    }
}
