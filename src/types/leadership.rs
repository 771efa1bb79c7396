//! Says which node leads a store.

/// The leader of a store, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leadership {
    /// Whether this node leads. A local store always does, unless it is read-only.
    pub is_leader: bool,
    /// The id of the node that leads. It is `None` during an election, and in a local store.
    pub leader: Option<u64>,
    /// The Raft term, or 0 in a local store. A term has at most one leader, and each later leader
    /// has a higher one. A cluster that is restored from a backup starts with low terms again.
    pub term: u64,
}
