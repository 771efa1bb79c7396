//! Finds the [`Fault`] of one replica, from its log and from the answers of its leader.

use std::sync::Arc;
use std::time::Duration;

use strandline_replication::cluster::DEFAULT_DATABASE;

use super::LET_GO_AFTER;
use super::exchange::{Answers, leads};
use crate::core::Store;
use crate::core::routing::Routing;
use crate::core::stores::Fault;

/// A replica may take this long for a sync, or to apply what its leader has committed. With the
/// default `write-timeout-ms`, its clients get errors by then.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The observations of one replica.
#[derive(Debug)]
pub(super) struct Replica {
    store: Arc<Store>,
    /// The progress of the disk while entries wait for it, and how long it has stood still.
    stuck: Option<(u64, Duration)>,
    lag: Lag,
    fault: Option<Fault>,
    /// How long it has had some fault.
    faulty: Duration,
    is_leader: bool,
    term: u64,
}

impl Replica {
    pub(super) fn new(store: Arc<Store>) -> Self {
        Self {
            store,
            stuck: None,
            lag: Lag::default(),
            fault: None,
            faulty: Duration::ZERO,
            is_leader: false,
            term: 0,
        }
    }

    pub(super) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    pub(super) fn fault(&self) -> Option<Fault> {
        self.fault
    }

    /// Returns how long the log has waited for the disk without progress.
    pub(super) fn stuck(&self) -> Duration {
        self.stuck.map_or(Duration::ZERO, |(_, time)| time)
    }

    /// Whether this node's clients depend on the replica. Otherwise they reach the leader by a
    /// redirection or through the proxy, which the default database gets with its first rule.
    pub(super) fn is_needed(&self, has_proxy: bool) -> bool {
        let store = &self.store;
        let is_used = store.has_data() || store.database() == DEFAULT_DATABASE && !has_proxy;
        self.is_leader || is_used && store.is_home() && !store.group().is_witness()
    }

    /// Whether the leader may be serving blocked clients whose replies this replica cannot apply.
    pub(super) fn is_stranded(&self) -> bool {
        // A new leader has only just been asked to serve them.
        let is_cut_off = self.faulty >= DELAY_MAX && self.term == self.store.term();
        self.fault.is_some_and(|fault| fault != Fault::NoLeader || is_cut_off)
    }

    pub(super) fn watch_log(&mut self, passed: Duration) {
        let db = self.store.engine();
        let durable = db.durable();
        let is_waiting = db.log().last().0 > durable.0 && self.store.group().failure().is_none();

        // An entry can wait for several operations, so a slow disk works without a new index.
        let progress = db.log().disk_progress();
        let before = self.stuck.filter(|(count, _)| *count == progress);
        let time = before.map_or(Duration::ZERO, |(_, time)| time + passed);
        self.stuck = is_waiting.then_some((progress, time));
    }

    pub(super) fn review(
        &mut self,
        routing: &Routing,
        answers: &Answers,
        passed: Duration,
        is_hung: bool,
    ) {
        let group = self.store.group();
        let status = group.status();
        let Some(cluster) = status.cluster else { return };
        self.is_leader = leads(&self.store, routing);
        self.term = cluster.replica.term.0;

        let answer = status.leader.and_then(|leader| answers.get(&leader));
        let committed = answer.and_then(|answer| answer.committed.get(&group.id().0));
        if self.is_leader || group.is_witness() {
            self.lag = Lag::default();
        } else {
            self.lag.observe(status.applied.0, committed.copied(), passed);
        }

        let is_stopped = cluster.has_stopped
            || group.failure().is_some()
            || cluster.replica.state_corruption.is_some();
        let is_full = self.store.is_disk_full() || cluster.replica.lacks_room;
        // A large write delays both the leader's answers and this replica, and clients wait for it.
        let is_busy = group.since_busy().is_some_and(|elapsed| elapsed < DELAY_MAX);

        let faults = [
            (is_stopped, Fault::Stopped),
            (is_hung || self.stuck() >= DELAY_MAX, Fault::HungDisk),
            (!self.is_leader && committed.is_none() && !is_busy, Fault::NoLeader),
            (self.lag.is_behind && is_full, Fault::FullDisk),
            (self.lag.is_behind && !is_busy || cluster.replica.receiving.is_some(), Fault::Behind),
        ];
        let had_fault = self.fault.is_some();
        self.fault = faults.into_iter().find_map(|(holds, fault)| holds.then_some(fault));
        let has_lasted = had_fault && self.fault.is_some();
        self.faulty = if has_lasted { self.faulty + passed } else { Duration::ZERO };
    }

    /// Passes the verdict to the connections. An election ends within `hold`.
    pub(super) fn publish(&self, hold: Duration, has_other_nodes: bool) {
        let store = &self.store;
        let is_avoided = match self.fault {
            Some(Fault::Stopped) => true,
            // No other replica is of use while this one leads.
            _ if self.is_leader => false,
            Some(Fault::NoLeader) => self.faulty >= hold,
            Some(_) => true,
            None => store.is_disk_full(),
        };

        let was_given_up = store.fitness().is_given_up();
        let is_given_up = self.faulty >= hold + LET_GO_AFTER && has_other_nodes && store.has_data();
        store.fitness().set(self.fault, is_avoided, is_given_up);

        // The node may stay in service for its other groups.
        if is_given_up {
            store.redis().end_subscriptions();
        }
        if is_given_up && !was_given_up {
            store.redis().flush_caches();
        }
    }
}

/// Measures how long a follower takes to apply what its leader has committed.
#[derive(Debug, Default)]
struct Lag {
    /// A commit index that it has not reached, and for how long.
    target: Option<(u64, Duration)>,
    /// Set by a target that takes too long, and cleared by one that does not.
    is_behind: bool,
}

impl Lag {
    fn observe(&mut self, applied: u64, committed: Option<u64>, passed: Duration) {
        if let Some((index, age)) = self.target.take() {
            if applied >= index {
                self.is_behind = age >= DELAY_MAX;
            } else {
                self.is_behind |= age + passed >= DELAY_MAX;
                self.target = Some((index, age + passed));
            }
        }

        match committed {
            Some(committed) if applied >= committed => *self = Self::default(),
            Some(committed) => self.target = self.target.or(Some((committed, Duration::ZERO))),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_is_behind_until_it_reaches_a_commit_index_in_time() {
        let mut lag = Lag::default();

        for (applied, committed, expected) in [
            (10, 20, false),
            (20, 30, false),
            (21, 40, false),
            (22, 50, true),
            (30, 60, true),
            (31, 70, true),
            (60, 80, false),
        ] {
            lag.observe(applied, Some(committed), DELAY_MAX / 2);
            assert_eq!(lag.is_behind, expected, "{applied} of {committed}");
        }
    }
}
