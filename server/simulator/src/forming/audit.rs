//! The safety checks of the simulation. They use what the simulator knows to have happened, not
//! what the nodes believe.
//!
//! The main checks are that each version of a cluster map has one value, that two clusters which
//! can reach each other do not both take writes, that joining discards no data, and that a member
//! is fenced only for a true reason.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use easy_ext::ext;
use strandline_replication::cluster::joining::{Affiliation, Introduction, Replies, Trigger};
use strandline_replication::cluster::{ClusterMap, DirectoryId};
use strandline_replication::group::{ClusterId, NodeId};
use strandline_simulation::world::time::{MILLISECOND, SECOND, Time};
use strandline_simulation::world::violation::{CheckResult, ensure};

use super::links::Link;
use super::machine::LEADER_VALID;
use super::{FormingRun, Host, LISTED, World};
use crate::simulation::checkers::map::Maps;

/// On a healthy network, two clusters have heard of each other after this long.
const HEARING_MAX: u64 = 5 * SECOND;

/// No message is delayed for longer.
const DELAY_MAX: u64 = SECOND;

/// An empty node gives its listed nodes at least this long before it follows a stranger.
const STRANGER_DELAY_MIN: u64 = 10 * SECOND;

/// The evidence on which a node fences itself.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cause {
    SecondCluster(Affiliation),
    Rollback,
    Clone,
    Replaced,
}

#[derive(Default)]
pub(super) struct Audit {
    maps: BTreeMap<ClusterId, Maps>,
    last_writes: BTreeMap<ClusterId, Time>,
    /// The same, for the writes on machines that have the common list.
    last_listed_writes: BTreeMap<ClusterId, Time>,
    /// The directories that were rolled back or cloned.
    copied: BTreeSet<DirectoryId>,
    /// The directories that each cluster has had as acceptors.
    acceptors: BTreeSet<(ClusterId, DirectoryId)>,
    /// The machines on which each member has run.
    hosts: BTreeMap<(ClusterId, NodeId), BTreeSet<Host>>,
    /// The time from which all clusters must have heard of each other.
    heard_from: Option<Time>,
}

impl Audit {
    pub(super) fn copied(&mut self, directory: DirectoryId) {
        self.copied.insert(directory);
    }

    pub(super) fn started(&mut self, member: (ClusterId, NodeId), host: Host) {
        self.hosts.entry(member).or_default().insert(host);
    }

    /// Records that the network is healthy, and that nobody interferes from now on.
    pub(super) fn begin_calm(&mut self, now: Time) {
        self.heard_from = Some(now.after(HEARING_MAX));
    }

    /// Checks that a version has one value. A copied acceptor can break that before it is noticed.
    pub(super) fn adopted(&mut self, node: NodeId, map: &Arc<ClusterMap>) -> CheckResult {
        self.acceptors.extend(map.acceptors.values().map(|directory| (map.cluster, *directory)));
        if self.copied.iter().any(|copied| self.acceptors.contains(&(map.cluster, *copied))) {
            return Ok(());
        }
        self.maps.entry(map.cluster).or_default().adopted(node, map)
    }

    /// Checks that only one cluster takes writes. A stranger's own machine may go on beside it.
    pub(super) fn acknowledged(
        &mut self,
        cluster: ClusterId,
        is_stranger: bool,
        now: Time,
    ) -> CheckResult {
        self.last_writes.insert(cluster, now);
        if !is_stranger {
            self.last_listed_writes.insert(cluster, now);
        }
        let Some(heard_from) = self.heard_from else { return Ok(()) };

        let writing = self.last_listed_writes.iter().filter(|(_, time)| **time >= heard_from);
        let writing: Vec<_> = writing.map(|(cluster, _)| cluster.0).collect();
        ensure!(writing.len() < 2, Split, "the clusters {writing:?} write and reach each other");
        Ok(())
    }
}

/// Checks the `members` that an empty node is about to ask for admission, after it has `waited`
/// that long.
pub(super) fn check_choice(
    own: &Introduction,
    waited: u64,
    members: &[String],
    replies: &Replies,
) -> CheckResult {
    let chosen = || members.iter().filter_map(|address| replies.get(address)?.as_ref().ok());
    let listed = || own.join.iter().filter_map(|address| replies.get(address)?.as_ref().ok());
    let has_leader = |node: &Introduction| node.affiliation().is_some_and(|place| place.has_leader);
    let node = own.label();

    let is_stranger = chosen().all(|member| !member.has_same_list(own));
    let is_early = waited < STRANGER_DELAY_MIN;
    ensure!(!(is_stranger && is_early), Split, "{node} follows the strangers {members:?}");

    let is_dead = !chosen().any(has_leader);
    let has_successor = listed().any(has_leader);
    ensure!(!(is_dead && has_successor), Split, "{node} follows the dead cluster of {members:?}");
    Ok(())
}

#[ext(FormingChecks)]
pub(super) impl World {
    /// Checks that `host` may found a cluster after a round of calls that `began` at that time.
    fn check_founding(
        &self,
        host: Host,
        trigger: Trigger,
        began: Time,
        replies: &Replies,
    ) -> CheckResult {
        for other in LISTED.into_iter().filter(|other| *other != host) {
            let directory = &self.state.machines[&other].directory;
            let has_history = directory.has_data || directory.cluster.is_some();

            // An operator takes the responsibility for the nodes that do not answer.
            let is_known =
                trigger == Trigger::Periodic || replies.contains_key(&super::address(other));
            let is_excused = directory.is_fenced && trigger == Trigger::Init;
            let is_right = !has_history || directory.since >= began || !is_known || is_excused;
            ensure!(is_right, Split, "host {host} founds although host {other} has data or a map");
        }
        Ok(())
    }

    fn check_admission(&self, host: Host) -> CheckResult {
        let has_data = self.state.machines[&host].directory.has_data;
        ensure!(!has_data, Durability, "host {host} joins a cluster, and so discards its data");
        Ok(())
    }

    /// Checks that the member on `from` is not behind what it has told the one on `to`.
    fn check_link(&self, from: Host, to: Host) -> CheckResult {
        let member = self.state.machines[&from].member().expect("a link joins members");
        let found = member.at_start;
        let report = self.state.machines[&to].directory.reports.get(&member.controller.own());

        let is_behind = report.is_some_and(|(run_id, told)| {
            !self.is_running(from, *run_id)
                && told.directory == found.directory
                && told.index > found.index
        });
        ensure!(!is_behind, Identity, "host {to} links to {from}, which it has seen further on");
        Ok(())
    }

    /// Checks that a link which a second process of its sender takes over has fallen silent.
    /// For a process that `has_moved` to another address, a short stall is not enough.
    fn check_displacement(&self, link: Link, has_moved: bool) -> CheckResult {
        let silence_min = if has_moved { 3 * SECOND } else { 300 * MILLISECOND };
        let is_alive = link.heard.is_some_and(|at| self.queue.now().since(at) < silence_min);
        let Link { from, to, .. } = link;
        ensure!(!is_alive, Identity, "node {to} accepts a second process of the running {from}");
        Ok(())
    }

    /// Checks that the member on `host` really is wrong.
    fn check_fencing(&self, host: Host, cause: Cause) -> CheckResult {
        let member = self.state.machines[&host].member().expect("only a member is fenced");
        let (cluster, node) = member.identity();
        let is_copied = self.state.audit.copied.contains(&member.controller.directory());

        let is_justified = match cause {
            // The ids of clusters grow with time.
            Cause::SecondCluster(Affiliation { cluster: other, nodes, .. }) => {
                let last_write = self.state.audit.last_writes.get(&other);
                let is_recent = |at: &Time| self.queue.now().since(*at) < LEADER_VALID + DELAY_MAX;
                let own_nodes = member.controller.map().nodes.len();
                (own_nodes, other) < (nodes, cluster) && last_write.is_some_and(is_recent)
            }
            Cause::Rollback => is_copied,
            Cause::Clone => member.has_twin,
            Cause::Replaced => self.state.audit.hosts[&(cluster, node)].len() > 1,
        };
        ensure!(
            is_justified,
            Fencing,
            "the rightful node {node} of {cluster} is fenced: {cause:?}"
        );
        Ok(())
    }
}
