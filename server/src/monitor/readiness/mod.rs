//! Decides whether clients can be served through this node, and sends waiting ones away if not.
//!
//! Twice a second, the node asks the others for the commit indexes of the groups that they lead.
//! An answer proves that the path of a write works in both directions, and shows how far this
//! node's replica lags. It needs no log entry, and wakes no idle group.
//!
//! A group *fails* on a node if its leader does not answer, or if the node's clients depend on a
//! replica with a [`Fault`]. The node is *impaired* if its users are not confirmed, or if some
//! groups fail, and:
//!
//! - those are all groups, or
//! - it reaches only a minority of the nodes, or
//! - on another node, only some of those groups fail, and no others.
//!
//! The last rule never holds for all nodes at once, so a group that is down for everybody takes
//! no node out of service.
//!
//! ```text
//!        impaired for 3 s, or the disk hangs for 5 s            for 4 s more
//! ready ------------------------------------------> not ready ---------------> lets go of clients
//! ```

mod disk;
mod exchange;
mod replica;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use strandline_node::GroupId;
use strandline_node::platform::clock::Instant;
use strandline_replication::cluster::ClusterMap;

use crate::core::Core;
use crate::core::stores::Fault;
use crate::monitor::state::{Monitor, Service};
use exchange::Answers;
use replica::Replica;

pub(super) use disk::probe_disk;
pub(super) use exchange::serve;

/// The pause between two checks.
const INTERVAL: Duration = Duration::from_millis(500);
/// The same on an impaired node, which must notice its recovery as soon as its clients do.
const IMPAIRED_INTERVAL: Duration = Duration::from_millis(100);
/// A check counts for at most this long, so that a process which was suspended looks again first.
const CHECK_TIME_MAX: Duration = Duration::from_millis(1500);

/// A disk hangs if it has completed no write for this long.
const HUNG_AFTER: Duration = Duration::from_micros(strandline_replication::HUNG_AFTER_US);
/// An impaired node stays ready for this long, and for at least [`HOLD_ELECTIONS`] election
/// timeouts. That is enough for an election with one split vote.
const HOLD_MIN: Duration = Duration::from_secs(3);
const HOLD_ELECTIONS: u32 = 4;
/// A node that is not ready keeps its waiting clients for this long. A load balancer needs that
/// time to notice, or it would send them back.
const LET_GO_AFTER: Duration = Duration::from_secs(4);

/// Keeps the verdicts on the node and on its replicas up to date. It never returns.
pub(super) async fn watch(monitor: Arc<Monitor>) {
    let core = &monitor.core;
    let mut judge = Judge::default();
    let mut last = Instant::now();

    loop {
        // A longer hold must not make a node ready again that is still impaired.
        if judge.impaired.is_zero() {
            judge.hold = HOLD_MIN.max(core.election_timeout() * HOLD_ELECTIONS);
        }

        judge.follow_stores(core);
        let answers = exchange::ask(core, judge.stranded()).await;
        let passed = std::mem::replace(&mut last, Instant::now()).elapsed().min(CHECK_TIME_MAX);

        let probing_since = monitor.observed().probing_since;
        let is_probe_hung = probing_since.is_some_and(|since| since.elapsed() >= HUNG_AFTER);
        let service = judge.review(core, &answers, passed, is_probe_hung);
        let reason = service.reason();
        monitor.observed().service = service;
        judge.let_go(core, reason, passed);

        let is_impaired = reason.is_some() || !judge.impaired.is_zero();
        tokio::time::sleep(if is_impaired { IMPAIRED_INTERVAL } else { INTERVAL }).await;
    }
}

/// The observations of the checks so far.
#[derive(Debug, Default)]
struct Judge {
    /// How long an impaired node stays ready.
    hold: Duration,
    replicas: BTreeMap<GroupId, Replica>,
    /// Whether the node has ever been able to serve. Until then, it is not ready.
    has_served: bool,
    /// How long the node has been impaired, and how long it has not been ready.
    impaired: Duration,
    unready: Duration,
}

impl Judge {
    fn follow_stores(&mut self, core: &Core) {
        let mut known = std::mem::take(&mut self.replicas);
        for store in core.stores() {
            let id = store.id();
            let kept = known.remove(&id).filter(|replica| Arc::ptr_eq(replica.store(), &store));
            self.replicas.insert(id, kept.unwrap_or_else(|| Replica::new(store)));
        }
    }

    /// Returns the tickets of the blocked clients whose replies cannot arrive through the log.
    fn stranded(&self) -> BTreeMap<GroupId, Vec<u64>> {
        let stranded = self.replicas.iter().filter(|(_, replica)| replica.is_stranded());
        let tickets = stranded.map(|(id, one)| (*id, one.store().redis().waiters.tickets()));
        tickets.filter(|(_, tickets)| !tickets.is_empty()).collect()
    }

    fn review(
        &mut self,
        core: &Core,
        answers: &Answers,
        passed: Duration,
        is_probe_hung: bool,
    ) -> Service {
        for replica in self.replicas.values_mut() {
            replica.watch_log(passed);
        }
        let is_hung =
            is_probe_hung || self.replicas.values().any(|replica| replica.stuck() >= HUNG_AFTER);

        let routing = core.routing();
        let Some(map) = routing.map() else {
            let is_in_cluster = core.absence().is_some() || core.node().is_some();
            let fault = is_in_cluster.then_some(Fault::NoLeader);
            return Service { is_hung, fault, failing: None };
        };
        for replica in self.replicas.values_mut() {
            replica.review(&routing, answers, passed, is_hung);
            replica.publish(self.hold, routing.has_several_nodes());
        }

        let faults = self.faults(map, answers, core.has_had_rules());
        let failing: BTreeSet<u64> = faults.keys().map(|group| group.0).collect();
        let others = answers.values().filter_map(|answer| answer.failing.as_ref());
        let is_minority = 2 * (answers.len() + 1) < map.nodes.len();
        let is_confirmed = core.users.are_confirmed();
        let is_impaired =
            !is_confirmed || is_impaired(&failing, map.groups.len(), is_minority, others);

        self.has_served |= !is_impaired;
        self.impaired = if is_impaired { self.impaired + passed } else { Duration::ZERO };
        let otherwise = if is_confirmed { Fault::NoLeader } else { Fault::Unconfirmed };
        let fault = faults.into_values().next().unwrap_or(otherwise);
        let fault = (self.impaired >= self.hold || !self.has_served).then_some(fault);
        Service { is_hung, fault, failing: Some(failing) }
    }

    /// Returns the groups that fail on this node.
    fn faults(
        &self,
        map: &ClusterMap,
        answers: &Answers,
        has_proxy: bool,
    ) -> BTreeMap<GroupId, Fault> {
        let fault_of = |group: &GroupId| match self.replicas.get(group) {
            Some(replica) if replica.is_needed(has_proxy) => replica.fault(),
            _ if answers.values().any(|answer| answer.committed.contains_key(&group.0)) => None,
            _ => Some(Fault::NoLeader),
        };
        map.groups.keys().filter_map(|group| Some((*group, fault_of(group)?))).collect()
    }

    /// Starts or stops sending waiting clients away. `reason` says why the node is not ready.
    fn let_go(&mut self, core: &Core, reason: Option<Fault>, passed: Duration) {
        // A starting node gets the same time as one that has lost its leader.
        let is_counted = self.has_served || self.impaired >= self.hold;
        let reason = reason.filter(|_| is_counted);
        let was_ready = self.unready.is_zero();
        self.unready = if reason.is_some() { self.unready + passed } else { Duration::ZERO };

        // The clients of a single server have nowhere else to go.
        let routing = core.routing();
        let has_groups = routing.groups().is_some_and(|groups| !groups.is_empty());
        let lets_go = self.unready >= LET_GO_AFTER && routing.has_several_nodes() && has_groups;
        let is_change = core.shutdown.set_letting_go(lets_go);

        match reason.map(Fault::text) {
            Some(reason) if lets_go && is_change => {
                tracing::warn!("disconnecting subscribers and blocked clients: {reason}");
            }
            Some(reason) if was_ready && has_groups => tracing::warn!("cannot serve: {reason}"),
            None if !was_ready => tracing::info!("this node can serve again"),
            _ => {}
        }
    }
}

/// Applies the rules of the module to the groups that fail here, and on each of the `others`.
fn is_impaired<'a>(
    failing: &BTreeSet<u64>,
    groups: usize,
    is_minority: bool,
    mut others: impl Iterator<Item = &'a BTreeSet<u64>>,
) -> bool {
    failing.len() == groups
        || is_minority && !failing.is_empty()
        || others.any(|other| other.len() < failing.len() && other.is_subset(failing))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_impaired_if_nothing_works_or_another_node_is_better() {
        let set = |groups: &[u64]| groups.iter().copied().collect::<BTreeSet<_>>();

        for (own, other, is_minority, expected) in [
            (&[][..], &[][..], true, false),
            (&[1], &[1], false, false),
            (&[1], &[1], true, true),
            (&[1], &[], false, true),
            (&[1, 2], &[1], false, true),
            (&[1, 2], &[3], false, false),
            (&[1, 2, 3], &[1, 2, 3], false, true),
        ] {
            let found = is_impaired(&set(own), 3, is_minority, [&set(other)].into_iter());
            assert_eq!(found, expected, "{own:?} against {other:?}");
        }
    }
}
