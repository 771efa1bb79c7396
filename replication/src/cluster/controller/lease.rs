//! The lease under which a node may rely on the [users](ClusterMap::users) in its map.
//!
//! Once a change of the users, such as a revoked password, has been acknowledged, no node may use
//! the old ones. A node therefore uses its users only while it has a lease of 2 s. A change is
//! acknowledged once every node has applied it, or after 3 s, when the leases of the others have
//! ended (Gray and Cheriton, "Leases", SOSP 1989).
//!
//! A lease starts at a time at which the node had missed no change. Heartbeats prove such a time:
//!
//! 1. The node sends a heartbeat at the time T on its own clock.
//! 2. The next heartbeat of an acceptor echoes T. It *confirms* the node's map if the acceptor
//!    knows of no newer one, and has accepted no proposal that could change the users.
//! 3. Once a majority of the acceptors have confirmed the map after T, the lease lasts until T + 2
//!    s. Any change that the node lacks must have been decided after T.
//!
//! A node with a broken link may not hear a majority. It can instead take over the confirmation of
//! a peer whose map is not newer than its own. Its lease then starts at T minus the age of that
//! confirmation.
//!
//! A lease never starts before the process. An earlier process of the node may have applied a newer
//! map, which this one lacks if the directory was emptied or rolled back. That change was
//! acknowledged because of the earlier process's report, without a wait for any lease to end.
//!
//! A change does not wait for a node whose lease ended long ago. Each node reports the peers that
//! it has not *supported* for 3 s, which means that it has heard no heartbeat from them that it
//! would confirm. The nodes that have not applied a change are passed over if all others report
//! them, and those others include a majority of the acceptors:
//!
//! - No majority can have confirmed the map of such a node in the last 3 s, because every majority
//!   includes an acceptor that reports it. So these nodes have no confirmation to give each other.
//! - None of the others has passed a confirmation to it in that time. They never will for the old
//!   users, because their reports were made with the new map.
//!
//! Clocks need not agree, but none may run more than 1.5 times as fast as another.
//!
//! The `Controller` calls `advance` at the start of each step and `review` at its end. The
//! *acceptors* are the nodes whose majority decides the next version of the map.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use strandline_disk::canary;

use super::ControlEffects;
use super::queue::{CHANGES_MAX, ChangeError};
use crate::cluster::ClusterMap;
use crate::cluster::detector::{Detector, Heartbeat, LeaseReport};
use crate::ids::NodeId;

/// The length of a lease. It spans twenty heartbeats, so that a busy or distant node keeps it.
const LEASE_US: u64 = 2_000_000;

/// After this long on one node's clock, a lease has ended on that of any other.
const EXPIRY_US: u64 = LEASE_US * 3 / 2;

/// A peer that still lacks a change of the users after one to two times this long is no longer
/// supported. It may be deaf, or unable to save the map, and would delay every further change.
const OVERDUE_US: u64 = LEASE_US / 2;

/// A caller that waits until no node uses older users than those of `version`.
#[derive(Debug)]
struct Waiter {
    token: u64,
    version: u64,
    expiry_us: u64,
}

/// One node's lease, and its waits for those of the others. Times are on its monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Lease {
    own: NodeId,
    /// The nonce of this node's heartbeats.
    nonce: u64,
    /// The time of the first step.
    started_us: u64,
    now_us: u64,
    /// The node's map, from the first step onwards.
    map: Option<Arc<ClusterMap>>,
    /// The last version that may have changed the users, and when this node learnt of it.
    changed_version: u64,
    changed_us: u64,
    /// Until then, a node that has left the map may still have a lease.
    removal_expiry_us: u64,
    /// Until then, a lease may rest on the confirmations of other acceptors than those of `map`.
    acceptors_expiry_us: u64,
    /// When this process last heard a heartbeat of each peer that it supported.
    supported_us: BTreeMap<NodeId, u64>,
    /// A peer with an older map than this is not supported.
    overdue_version: u64,
    /// The next value of `overdue_version`, and when it takes effect.
    next_overdue_version: u64,
    next_overdue_us: u64,
    /// The last version whose users the program has applied.
    applied_version: u64,
    /// The last time for which a majority of the acceptors have confirmed the map.
    confirmed_us: Option<u64>,
    end_us: u64,
    waiters: Vec<Waiter>,
}

impl Lease {
    pub(super) fn new(own: NodeId, nonce: u64) -> Self {
        Self { own, nonce, ..Self::default() }
    }

    pub(super) fn end_us(&self) -> u64 {
        self.end_us
    }

    /// Begins a step. A map that the previous step has adopted counts as learnt only now. Its
    /// deciding vote may have been this node's own, after a slow sync in that step, and an earlier
    /// time would end the wait for the other leases too soon.
    pub(super) fn advance(&mut self, now_us: u64, map: &Arc<ClusterMap>) {
        assert!(now_us >= self.now_us, "the clock is monotonic");
        self.now_us = now_us;
        if now_us >= self.next_overdue_us {
            self.overdue_version = self.next_overdue_version;
            self.next_overdue_version = self.changed_version;
            self.next_overdue_us = now_us + OVERDUE_US;
        }

        if self.follows(map) {
            return;
        }
        if self.map.is_none() {
            self.started_us = now_us;
        }

        // A version that this node has never seen may have had any users and acceptors.
        let before = self.map.replace(map.clone());
        let before = before.as_deref();
        let previous = before.filter(|old| old.version + 1 == map.version);
        if previous.is_none_or(|old| old.users != map.users) {
            self.changed_version = map.version;
            self.changed_us = now_us;
        }
        if previous.is_none_or(|old| old.acceptors != map.acceptors) {
            self.acceptors_expiry_us = now_us + EXPIRY_US;
        }
        if before.map_or(0, removed_count) != removed_count(map) {
            self.removal_expiry_us = now_us + EXPIRY_US;
            self.supported_us.retain(|id, _| map.nodes.contains_key(id));
        }
    }

    /// Takes note of the heartbeat that the next reports to its sender will echo.
    pub(super) fn hear(&mut self, from: NodeId, heard: &Heartbeat) {
        if self.supports(heard) {
            self.supported_us.insert(from, self.now_us);
        }
    }

    /// Whether a lease may rest on the echo of `heard`. Once this is false, it stays false.
    fn supports(&self, heard: &Heartbeat) -> bool {
        heard.map_version >= self.overdue_version
    }

    /// Returns the peers whose leases cannot rest on any report of this node. An earlier process
    /// may have supported a peer until this one started.
    pub(super) fn unsupported(&self, detector: &Detector) -> BTreeSet<NodeId> {
        let last_us = |id: &NodeId| self.supported_us.get(id).copied().unwrap_or(self.started_us);
        detector.peers().filter(|id| self.now_us - last_us(id) >= EXPIRY_US).collect()
    }

    /// Whether `advance` has already seen this version of the map.
    fn follows(&self, map: &ClusterMap) -> bool {
        self.map.as_ref().is_some_and(|known| known.version == map.version)
    }

    /// Records that the program has applied a version. Returns whether a peer may wait for that.
    pub(super) fn set_applied(&mut self, version: u64) -> bool {
        let before = self.applied_version;
        self.applied_version = before.max(version);
        before < self.changed_version && before < version
    }

    /// Queues a caller until no node uses older users than those in this node's map.
    pub(super) fn add_waiter(&mut self, token: u64, effects: &mut ControlEffects) {
        if self.waiters.len() >= CHANGES_MAX {
            return effects.results.push((token, Err(ChangeError::Overloaded)));
        }

        let wait_us = if canary!("cluster/users-acknowledged-early") { 0 } else { EXPIRY_US };
        let expiry_us = self.changed_us + wait_us;
        self.waiters.push(Waiter { token, version: self.changed_version, expiry_us });
    }

    /// Whether half of the lease has passed without a renewal by the acceptors.
    pub(super) fn is_running_out(&self) -> bool {
        self.confirmed_us.is_none_or(|time_us| self.now_us - time_us >= LEASE_US / 2)
    }

    /// Returns this node's report to a peer whose last heartbeat was `heard`, `held_us` ago.
    pub(super) fn report(
        &self,
        heard: Option<&Heartbeat>,
        held_us: u64,
        newest: Option<u64>,
    ) -> LeaseReport {
        let is_supported = heard.is_some_and(|heard| self.supports(heard));
        LeaseReport {
            sent_us: self.now_us,
            echo: heard.map(|heard| heard.nonce.wrapping_add(heard.lease.sent_us)),
            newest: newest.filter(|_| is_supported),
            age_us: self.confirmed_us.filter(|_| is_supported).map(|time_us| self.now_us - time_us),
            applied_version: self.applied_version,
            held_us,
        }
    }

    /// Ends a step. `newest` is this node's own [`LeaseReport::newest`].
    pub(super) fn review(
        &mut self,
        map: &Arc<ClusterMap>,
        newest: Option<u64>,
        detector: &Detector,
        effects: &mut ControlEffects,
    ) {
        if !self.follows(map) {
            return;
        }

        // A change of the users does not wait for a removed node, so it must get no lease.
        if map.nodes.contains_key(&self.own) {
            self.renew(map, newest, detector);
        }
        if !self.waiters.is_empty() {
            self.release_waiters(map, detector, effects);
        }
    }

    fn renew(&mut self, map: &ClusterMap, newest: Option<u64>, detector: &Detector) {
        let confirms = |newest: Option<u64>| newest.is_some_and(|newest| newest <= map.version);
        let confirmed_by = |id: &NodeId| match detector.latest(*id) {
            Some(heard) => self.echoed_us(heard).filter(|_| confirms(heard.lease.newest)),
            None => (*id == self.own && confirms(newest)).then_some(self.now_us),
        };
        let mut times: Vec<u64> = map.acceptors.keys().filter_map(confirmed_by).collect();
        times.sort_unstable();

        let is_buggy = canary!("cluster/users-lease-without-majority");
        let minority = if is_buggy { 0 } else { map.acceptors.len() / 2 };
        // The latest time that a majority has confirmed: with five acceptors, the third latest.
        self.confirmed_us = self.confirmed_us.max(times.into_iter().nth_back(minority));

        // Only a majority's confirmation is passed on, so two nodes cannot renew each other.
        let through_peers = detector.peers().filter_map(|id| {
            let heard = detector.latest(id).filter(|heard| heard.map_version <= map.version)?;
            self.peer_confirmed_us(heard)
        });
        if let Some(start_us) = through_peers.max().max(self.confirmed_us)
            && self.applied_version >= self.changed_version
        {
            assert!(start_us <= self.now_us, "a lease starts in the past");
            self.end_us = self.end_us.max(start_us + LEASE_US);
        }
    }

    /// Returns when a majority confirmed the map of the peer that has sent `heard`, unless that may
    /// have been before this process started.
    fn peer_confirmed_us(&self, heard: &Heartbeat) -> Option<u64> {
        let echoed_us = self.echoed_us(heard)?;
        let age_us = heard.lease.age_us?;

        // The age is measured on the peer's clock, which may be the slower one, so the real age can
        // be 1.5 times as high.
        let earliest_us = echoed_us.checked_sub(age_us.saturating_add(age_us.div_ceil(2)))?;
        let is_since_start =
            earliest_us >= self.started_us || canary!("cluster/users-lease-from-before-start");
        is_since_start.then(|| echoed_us - age_us)
    }

    /// Returns a time before which the peer cannot have sent `heard`. The peer echoes
    /// `nonce + sent_us` of this node's last heartbeat. An echo from an earlier process of this
    /// node has another nonce, and so yields a random number that is not a recent time.
    pub(super) fn echoed_us(&self, heard: &Heartbeat) -> Option<u64> {
        Some(heard.lease.echo?.wrapping_sub(self.nonce)).filter(|time_us| *time_us <= self.now_us)
    }

    fn release_waiters(
        &mut self,
        map: &Arc<ClusterMap>,
        detector: &Detector,
        effects: &mut ControlEffects,
    ) {
        let mut waiters = std::mem::take(&mut self.waiters);
        let is_over = |waiter: &mut Waiter| {
            self.now_us >= waiter.expiry_us || self.is_in_force(waiter.version, map, detector)
        };
        for waiter in waiters.extract_if(.., is_over) {
            effects.results.push((waiter.token, Ok(map.clone())));
        }
        self.waiters = waiters;
    }

    /// Whether the reports prove that every node has applied `version` or has no lease.
    fn is_in_force(&self, version: u64, map: &ClusterMap, detector: &Detector) -> bool {
        // A node that was removed recently is no longer asked, but may still have a lease.
        if self.applied_version < version || self.now_us < self.removal_expiry_us {
            return false;
        }

        let report_of =
            |id| detector.latest(id).filter(|heard| heard.lease.applied_version >= version);
        let behind: BTreeSet<_> = detector.peers().filter(|id| report_of(*id).is_none()).collect();
        if behind.is_empty() {
            return true;
        }

        let reporting = map.acceptors.keys().filter(|id| !behind.contains(id)).count();
        let mut reports = detector.peers().filter_map(report_of);
        self.now_us >= self.acceptors_expiry_us
            && reporting > map.acceptors.len() / 2
            && behind.is_subset(&self.unsupported(detector))
            && (reports.all(|heard| behind.is_subset(&heard.unsupported))
                || canary!("cluster/users-lease-ignores-other-links"))
    }
}

/// Whether an acceptor must stop confirming `map` once it has accepted `next`, which may be chosen
/// without its knowledge. Other acceptors could go on to change the users, and such a change would
/// not wait for a removed node.
pub(super) fn ends_confirmations(map: &ClusterMap, next: &ClusterMap) -> bool {
    next.users != map.users
        || next.acceptors != map.acceptors
        || removed_count(next) != removed_count(map)
}

/// Returns a number that grows whenever a node is removed.
fn removed_count(map: &ClusterMap) -> u64 {
    map.last_node.saturating_sub(map.nodes.len() as u64)
}
