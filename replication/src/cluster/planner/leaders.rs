//! Decides when a group's leader should hand over to a node with better network links.
//!
//! Once a second, in a *survey*, the nodes report their round-trip times to the peers that they
//! hear. A node's *distance* is the time within which a majority of the group answers it. Node A is
//! *clearly better* than node B in either of these cases:
//!
//! - A hears all nodes that B hears, and more.
//! - Both hear the same nodes, and `distance(B) > 2 * distance(A) + 15 ms`.
//!
//! A node is *poor* while another is clearly better. This is not a step of the planner, whose node
//! may be at one end of a cut link. Each node calls `LeaderAdvisor::review` for its own replicas,
//! and a leader acts on the advice without a change of the map.
//!
//! Three rules prevent flapping: the difference must be large, it must last for [`POOR_SURVEYS`],
//! and the poor node is then avoided until it has been good for [`AVOIDED_SURVEYS`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::holders;
use crate::cluster::{GroupPlan, RoundTrips};
use crate::ids::NodeId;

/// The pause between two surveys.
pub const LINKS_INTERVAL: Duration = Duration::from_secs(1);

/// A leader hands over after this many poor surveys in a row. That outlasts the time in which the
/// nodes notice that a peer has stopped or started.
const POOR_SURVEYS: u32 = 5;
/// A node that was poor is avoided until it has been good for this many surveys.
const AVOIDED_SURVEYS: u32 = 60;

/// `AVOIDED_SURVEYS` doubles whenever a node becomes poor again, at most this often. A leader's own
/// load can make it seem far away, and the leadership must not keep rotating because of that.
const DOUBLINGS_MAX: u32 = 6;

/// The constant in the comparison of two distances. The zones of one region differ by less, and so
/// keep their equal shares of the leaders.
const DISTANCE_MARGIN: Duration = Duration::from_millis(15);

/// Tells a replica to which nodes it should hand over, if it leads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderAdvice {
    /// The nodes that should lead instead of this one, the best first.
    pub successors: Vec<NodeId>,
    /// The nodes that should not get the leadership merely because the map prefers them.
    pub avoided: BTreeSet<NodeId>,
}

/// Follows the links of one group's nodes from survey to survey.
#[derive(Debug, Default)]
pub struct LeaderAdvisor {
    records: BTreeMap<NodeId, Record>,
}

#[derive(Debug, Default)]
struct Record {
    /// The consecutive surveys in which another node was clearly better.
    poor_surveys: u32,
    /// The surveys for which the node is still avoided.
    avoided_surveys: u32,
    /// How often `avoided_surveys` has run out, up to `DOUBLINGS_MAX`.
    doublings: u32,
}

impl LeaderAdvisor {
    /// Takes the round trips that the nodes reported in one survey, and advises the node `own`.
    pub fn review(
        &mut self,
        own: NodeId,
        plan: &GroupPlan,
        links: &BTreeMap<NodeId, RoundTrips>,
    ) -> LeaderAdvice {
        let with_data = plan.replicas.iter().filter(|placement| !placement.is_witness);
        let mut candidates: Vec<Candidate> = with_data
            .filter_map(|placement| Candidate::new(placement.node(), plan, links))
            .collect();
        candidates.sort_by_key(|one| (Some(one.node) != plan.preferred_leader, one.distance));
        let is_poor = |one: &Candidate| candidates.iter().any(|other| other.is_better_than(one));

        self.records.retain(|node, _| plan.placement_on(*node).is_some());
        let mut advice = LeaderAdvice::default();
        for node in holders(plan) {
            let record = self.records.entry(node).or_default();
            record.add_survey(candidates.iter().any(|one| one.node == node && is_poor(one)));
            if record.avoided_surveys > 0 {
                advice.avoided.insert(node);
            }
        }

        if let Some(this) = candidates.iter().find(|one| one.node == own)
            && self.records[&own].poor_surveys == POOR_SURVEYS
        {
            // An avoided node is no successor if it is merely nearer. It is one if it hears more
            // nodes, because a cut link makes requests fail.
            let successors = candidates.iter().filter(|other| {
                other.is_better_than(this)
                    && !is_poor(other)
                    && (other.heard != this.heard || !advice.avoided.contains(&other.node))
            });
            advice.successors = successors.map(|other| other.node).collect();
        }
        advice
    }
}

impl Record {
    fn add_survey(&mut self, is_poor: bool) {
        self.poor_surveys = if is_poor { POOR_SURVEYS.min(self.poor_surveys + 1) } else { 0 };
        if self.avoided_surveys == 1 {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        }
        self.avoided_surveys = self.avoided_surveys.saturating_sub(1);

        if self.poor_surveys == POOR_SURVEYS || is_poor && self.avoided_surveys > 0 {
            self.avoided_surveys = AVOIDED_SURVEYS << self.doublings;
        }
    }
}

/// A node that could lead the group.
struct Candidate {
    node: NodeId,
    /// The nodes that it hears, including itself. Those without a replica have clients too.
    heard: BTreeSet<NodeId>,
    /// The round trip within which a majority of the group answers it.
    distance: Duration,
}

impl Candidate {
    /// Returns `None` if the node has not reported or hears no majority. Raft deals with that.
    fn new(node: NodeId, plan: &GroupPlan, links: &BTreeMap<NodeId, RoundTrips>) -> Option<Self> {
        let mut round_trips = links.get(&node)?.clone();
        round_trips.insert(node, Duration::ZERO);

        let mut times: Vec<_> = holders(plan).filter_map(|peer| round_trips.get(&peer)).collect();
        times.sort_unstable();
        let distance = **times.get(plan.replicas.len() / 2)?;
        Some(Candidate { node, heard: round_trips.into_keys().collect(), distance })
    }

    fn is_better_than(&self, other: &Candidate) -> bool {
        if self.heard == other.heard {
            self.distance < other.distance.saturating_sub(DISTANCE_MARGIN) / 2
        } else {
            self.heard.is_superset(&other.heard)
        }
    }
}
