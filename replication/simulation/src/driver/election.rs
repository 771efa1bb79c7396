//! Checks that each term has at most one leader, including across restarts.
//!
//! The `World` keeps one `Leaders` for each group, and calls `elected` whenever a replica becomes
//! leader. A *lifetime* numbers the successive processes of a node.

use std::collections::BTreeMap;

use strandline_replication::{ReplicaId, Term};

use crate::world::violation::{CheckResult, ensure};

/// The leader of each term.
#[derive(Debug, Default)]
pub(super) struct Leaders {
    leaders: BTreeMap<Term, (ReplicaId, u64)>,
}

impl Leaders {
    /// Records that a replica was elected in the given process lifetime.
    ///
    /// # Errors
    ///
    /// Fails if another replica, or this one before a restart, was elected in the same term. Either
    /// case means that some voter voted twice.
    pub(super) fn elected(&mut self, term: Term, leader: ReplicaId, lifetime: u64) -> CheckResult {
        let this = (leader, lifetime);
        let first = *self.leaders.entry(term).or_insert(this);
        ensure!(first == this, Election, "term {term} has two leaders: {first:?} and {this:?}");
        Ok(())
    }

    /// Returns the number of terms that had a leader.
    pub(super) fn count(&self) -> usize {
        self.leaders.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_leader_of_a_term_is_found() {
        let mut leaders = Leaders::default();
        leaders.elected(Term(1), ReplicaId(1), 1).unwrap();
        leaders.elected(Term(1), ReplicaId(1), 1).unwrap();
        leaders.elected(Term(3), ReplicaId(2), 1).unwrap();
        leaders.elected(Term(2), ReplicaId(3), 1).unwrap();
        assert_eq!(leaders.count(), 3);
        assert!(leaders.elected(Term(1), ReplicaId(2), 1).is_err());
        assert!(leaders.elected(Term(3), ReplicaId(2), 2).is_err());
    }
}
