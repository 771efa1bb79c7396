//! The changes that wait on this node for a version of the map.
//! Only the oldest change is proposed, so each version contains one change. Every change is
//! answered with a map that contains it, or with an error. Once it has been proposed, an error is
//! reported as `ChangeError::Unknown`, unless this node has seen that another value was chosen.
//!
//! The `Controller` calls `next_version` when phase 1 of Paxos leaves it free to propose its own
//! value, and `on_chosen` for each new map, whichever node has proposed it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::cluster::{ClusterMap, MapChange, MapError};
use crate::ids::NodeId;

/// The most changes that can wait.
pub(super) const CHANGES_MAX: usize = 1024;

/// A change is given up after this long.
const CHANGE_TIMEOUT_US: u64 = 10_000_000;

/// Why a change of the map did not succeed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// The change contradicts the newest map, and was not made.
    #[error(transparent)]
    Refused(#[from] MapError),
    /// No majority of the acceptors answered in time. The change was not made.
    #[error(
        "the cluster map was not changed, because no majority of its acceptors answers; start the \
         nodes that are down"
    )]
    NoQuorum,
    /// Too many changes are waiting. The change was not made.
    #[error("too many changes of the cluster map are waiting; try again later")]
    Overloaded,
    /// The change was proposed, and may have been made or may still be.
    #[error("the change of the cluster map may or may not take effect; it is safe to repeat it")]
    Unknown,
}

/// The outcomes of changes, by token.
pub(super) type Results = Vec<(u64, Result<Arc<ClusterMap>, ChangeError>)>;

#[derive(Debug)]
struct Waiting {
    change: MapChange,
    /// `None` for a change that was only suggested, and whose outcome nobody awaits.
    token: Option<u64>,
    serial: u64,
    deadline_us: u64,
    /// The values that were proposed for it in the current instance of Paxos.
    proposed: Vec<ClusterMap>,
    /// Whether it was proposed for a version whose value this node never saw.
    has_unseen_outcome: bool,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    waiting: VecDeque<Waiting>,
    last_serial: u64,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The serial number of the newest change.
    pub(super) fn last_serial(&self) -> u64 {
        self.last_serial
    }

    pub(super) fn contains(&self, change: &MapChange) -> bool {
        self.waiting.iter().any(|waiting| waiting.change == *change)
    }

    pub(super) fn push(
        &mut self,
        change: MapChange,
        token: Option<u64>,
        now_us: u64,
        results: &mut Results,
    ) {
        if self.waiting.len() >= CHANGES_MAX {
            results.extend(token.map(|token| (token, Err(ChangeError::Overloaded))));
            return;
        }
        self.last_serial += 1;
        self.waiting.push_back(Waiting {
            change,
            token,
            serial: self.last_serial,
            deadline_us: now_us + CHANGE_TIMEOUT_US,
            proposed: Vec::new(),
            has_unseen_outcome: false,
        });
    }

    pub(super) fn expire(&mut self, now_us: u64, results: &mut Results) {
        while self.waiting.front().is_some_and(|first| first.deadline_us <= now_us) {
            self.finish_first(Err(ChangeError::NoQuorum), results);
        }
    }

    /// Returns the version to propose after `map`. Changes at the front that `map` already contains
    /// or contradicts are answered instead.
    ///
    /// Only the changes up to `serial` are considered. They were waiting before phase 1 began, and
    /// phase 1 has shown that no newer version was chosen by then, so their answers are not stale.
    pub(super) fn next_version(
        &mut self,
        map: &Arc<ClusterMap>,
        serial: u64,
        suspected: &BTreeSet<NodeId>,
        results: &mut Results,
    ) -> Option<ClusterMap> {
        while let Some(first) = self.waiting.front_mut().filter(|first| first.serial <= serial) {
            match map.apply_avoiding(&first.change, suspected) {
                Ok(Some(next)) => {
                    assert_eq!(next.version, map.version + 1, "a proposal is for the next version");
                    if !first.proposed.contains(&next) {
                        first.proposed.push(next.clone());
                    }
                    return Some(next);
                }
                Ok(None) => self.finish_first(Ok(map), results),
                Err(error) => self.finish_first(Err(error.into()), results),
            }
        }
        None
    }

    /// Takes note of a new version. Returns whether it is the one proposed for the first change.
    pub(super) fn on_chosen(&mut self, map: &Arc<ClusterMap>, results: &mut Results) -> bool {
        let Some(first) = self.waiting.front_mut() else { return false };
        let proposed = std::mem::take(&mut first.proposed);

        // If this node has skipped the version that it proposed, the skipped version may have
        // contained the change.
        first.has_unseen_outcome |= proposed.iter().any(|value| value.version != map.version);
        let has_won = proposed.contains(map);
        if has_won {
            self.finish_first(Ok(map), results);
        }
        has_won
    }

    fn finish_first(&mut self, result: Result<&Arc<ClusterMap>, ChangeError>, out: &mut Results) {
        let Some(first) = self.waiting.pop_front() else { return };
        let may_be_made = first.has_unseen_outcome || !first.proposed.is_empty();
        let result = result.map_err(|error| if may_be_made { ChangeError::Unknown } else { error });
        out.extend(first.token.map(|token| (token, result.cloned())));
    }
}
