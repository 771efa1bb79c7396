//! The properties that the simulator checks, and their violations.

use std::fmt;

/// A checked property. Each canary, which is a deliberate bug for testing the simulator, names the
/// checkers that must catch it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Checker {
    /// All replicas execute the same command and reach the same state at each index.
    Agreement,
    /// Each term has at most one leader.
    Election,
    /// Each version of the cluster map has one value, and acceptors keep their promises.
    Map,
    /// Lost datagrams alone cause neither a suspicion nor a failover.
    Suspicion,
    /// A replica honours its votes and acknowledgements across restarts.
    Promises,
    /// The reads and writes of each register are linearizable.
    Linearizability,
    /// Local reads are no older than the staleness bound.
    Staleness,
    /// No replica and no entry has a time that only a minority of the clocks has shown.
    Time,
    /// Every acknowledged write is present.
    Durability,
    /// No rejected or overwritten write takes effect.
    Rejection,
    /// No request is executed twice.
    ExactlyOnce,
    /// A proposal is completed once, with the replies to its own commands.
    Replies,
    /// Transactions are atomic and isolated.
    Transactions,
    /// Published messages arrive in order, at most once, and after the state that they describe.
    Messages,
    /// A slot is open in at most one group, and only that group keeps and counts its rows.
    Ownership,
    /// Each key is in the group that the rules for spread prefixes assign it to, and a rule changes
    /// only when that is safe.
    Spreading,
    /// Every member of the in-sync set has every committed entry on disk.
    InSync,
    /// A replica that is stopped on purpose first gives up its leadership and finishes its writes.
    Handover,
    /// The cluster makes progress within a bounded time after the faults end.
    Liveness,
    /// A replica with a healthy disk opens and keeps running.
    Opening,
    /// A replica ID is never used with two directories, and a peer links to no copy of one.
    Identity,
    /// No cluster is founded beside a listed node's data, and clusters that meet do not both serve.
    Split,
    /// A node is fenced only if its directory really must not be used.
    Fencing,
    /// The check of the program under test passes.
    Invariant,
    /// No assertion in the code under test fails.
    Panic,
    /// The same seed produces the same run.
    Determinism,
}

/// Writes the name used in reports, such as `exactly-once`.
impl fmt::Display for Checker {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, letter) in format!("{self:?}").char_indices() {
            let separator = if at > 0 && letter.is_uppercase() { "-" } else { "" };
            write!(out, "{separator}{}", letter.to_lowercase())?;
        }
        Ok(())
    }
}

/// A violated property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The checker that found it.
    pub checker: Checker,
    /// A description of the failure.
    pub reason: String,
}

impl Violation {
    /// Creates a violation.
    pub fn new(checker: Checker, reason: impl Into<String>) -> Self {
        Self { checker, reason: reason.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.checker, self.reason)
    }
}

/// The result of a check.
pub type CheckResult<T = ()> = std::result::Result<T, Violation>;

/// Returns a violation of the named checker, with a formatted reason, unless the condition holds.
#[macro_export]
macro_rules! ensure {
    ($holds:expr, $checker:ident, $($reason:tt)+) => {{
        let holds: bool = $holds;
        if !holds {
            let checker = $crate::world::violation::Checker::$checker;
            return Err($crate::world::violation::Violation::new(checker, format!($($reason)+)));
        }
    }};
}
pub use ensure;
