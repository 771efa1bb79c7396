//! Decides which node takes the scheduled backups of a group.
//!
//! One node is responsible for each group: the live node with the oldest replica. That choice
//! rarely changes, which keeps the incremental uploads small. It needs no consensus, because two
//! nodes that back up the same group at once do no harm. If the responsible node reports no
//! progress, the next one takes over until the first has archived again.
//!
//! Embedded stores send their reports as notifications of the service `BACKUP_STATUS`. The body is
//! the JSON array `[group, URL of the target, status]`. The server has a service of its own.

use std::collections::BTreeMap;
use std::time::Duration;

use strandline_backup::schedule::Status;
use strandline_replication::cluster::Health;

use crate::platform::clock::Instant;
use crate::{GroupId, Node, NodeId, service};

/// Returns the nodes that can back up a group, starting with the responsible one.
pub fn candidates(node: &Node, group: GroupId) -> Vec<NodeId> {
    let map = node.map();
    let liveness = node.liveness();
    let plan = map.as_ref().and_then(|map| map.groups.get(&group));
    let copies = plan.iter().flat_map(|plan| &plan.replicas).filter(|copy| !copy.is_witness);

    // A node that has lost its disk keeps its place in the plan, but gets a new generation. It can
    // archive nothing until it is rebuilt, and its log then cannot continue the archive.
    let mut copies: Vec<_> = copies.collect();
    copies.sort_by_key(|copy| copy.replica.generation());
    let nodes = copies.into_iter().map(|copy| copy.node());
    nodes.filter(|id| liveness.health(*id) != Health::Down).collect()
}

/// Tells the other nodes the state of a group's backups in the target `url`. Any may miss it.
pub fn publish(node: &Node, group: GroupId, url: &str, status: &Status) {
    let Some(map) = node.map() else { return };
    let body = encode(group, url, status);
    for peer in map.nodes.keys().filter(|peer| **peer != node.id()) {
        node.notify(*peer, service::BACKUP_STATUS, body.clone());
    }
}

/// Calls `hear` with the sender and the contents of each report that another node
/// [publishes](publish). It must not block.
pub fn listen(node: &Node, hear: impl Fn(NodeId, GroupId, &str, Status) + Send + Sync + 'static) {
    node.serve(service::BACKUP_STATUS, move |from, body| {
        let heard = decode(&body).map(|(group, url, status)| {
            hear(from, GroupId(group), &url, status);
            Vec::new()
        });
        std::future::ready(heard.map_err(|error| error.to_string()))
    });
}

fn encode(group: GroupId, url: &str, status: &Status) -> Vec<u8> {
    serde_json::to_vec(&(group.0, url, status)).expect("a report has only numbers and strings")
}

fn decode(body: &[u8]) -> serde_json::Result<(u64, String, Status)> {
    serde_json::from_slice(body)
}

/// The nodes that archive one group, as far as their reports show. Other nodes stand in for one
/// that is up but does not archive, for example because it is still catching up.
#[derive(Debug)]
pub struct Reporters {
    /// When any node was last known to be at work, or else when this one began to listen.
    heard: Instant,
    /// The archived time that each node has reported last, and when that has changed.
    archived: BTreeMap<NodeId, (u64, Instant)>,
    /// Whether an alert has been raised for the silence since `heard`.
    has_alerted: bool,
}

impl Reporters {
    /// The silence after which the next node stands in. It is three intervals of the log archive.
    const SILENCE_MAX: Duration = Duration::from_secs(30);
    /// The silence after which the second and the third node have failed to stand in.
    const ALERT_AFTER: Duration = Duration::from_secs(75);

    /// Begins to listen at `now`.
    pub fn new(now: Instant) -> Self {
        Reporters { heard: now, archived: BTreeMap::new(), has_alerted: false }
    }

    /// Notes a report. A node that is behind repeats its archived time, which does not count as
    /// work. One that reports no time is taking a backup, and an error has its own alert.
    /// Returns whether the node has archived since its last report.
    pub fn note(&mut self, node: NodeId, report: &Status, now: Instant) -> bool {
        let time_ms = report.last_archive_ms;
        let known = self.archived.get(&node);
        let has_archived = time_ms != 0 && known.is_none_or(|(known_ms, _)| *known_ms != time_ms);
        if has_archived {
            self.archived.insert(node, (time_ms, now));
        }
        if has_archived || time_ms == 0 || report.error.is_some() {
            self.heard = now;
            self.has_alerted = false;
        }
        has_archived
    }

    /// Returns `true` once for each silence that shows that no node backs up the group.
    pub fn take_alert(&mut self, now: Instant) -> bool {
        now - self.heard >= Self::ALERT_AFTER && !std::mem::replace(&mut self.has_alerted, true)
    }

    /// Returns whether this node must archive the group. `preferred` has the live nodes that come
    /// before it, and `started` is the time since which it has been archiving, if it is.
    pub fn is_due(&self, preferred: &[NodeId], started: Option<Instant>, now: Instant) -> bool {
        match started {
            Some(started) => {
                let mut reports = preferred.iter().filter_map(|node| self.archived.get(node));
                reports.all(|(_, changed)| *changed < started)
            }
            None => now - self.heard >= Self::SILENCE_MAX * preferred.len() as u32,
        }
    }

    /// Returns the one of `nodes` that has archived the group last.
    pub fn latest_among(&self, nodes: &[NodeId]) -> Option<NodeId> {
        let known = self.archived.iter().filter(|(node, _)| nodes.contains(node));
        known.max_by_key(|(_, (_, changed))| *changed).map(|(node, _)| *node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_a_fixed_encoding() {
        let golden = br#"[3,"/b",{"last_backup_ms":5,"last_archive_ms":7,"error":"full"}]"#;
        let error = Some("full".into());
        let status = Status { last_backup_ms: 5, last_archive_ms: 7, error, ..Status::default() };
        assert_eq!(encode(GroupId(3), "/b", &status), golden);
        assert_eq!(decode(golden).unwrap(), (3, "/b".into(), status));
    }

    #[test]
    fn each_long_silence_raises_one_alert() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut reporters = Reporters::new(start);
        assert_eq!([70, 80, 90].map(|now| reporters.take_alert(at(now))), [false, true, false]);

        reporters.note(NodeId(1), &Status::default(), at(100));
        assert_eq!([170, 180].map(|now| reporters.take_alert(at(now))), [false, true]);
    }

    #[test]
    fn a_node_stands_in_until_a_preferred_one_has_archived() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let report = |last_archive_ms| Status { last_archive_ms, ..Status::default() };
        let (nodes, mut reporters) = ([NodeId(1), NodeId(2)], Reporters::new(start));
        let due = |reporters: &Reporters, now| {
            [0, 1, 2].map(|rank| reporters.is_due(&nodes[..rank], None, at(now)))
        };
        assert_eq!(due(&reporters, 0), [true, false, false]);

        // Node 1 archives, takes a long backup, and then falls behind.
        reporters.note(nodes[0], &report(5), at(10));
        reporters.note(nodes[0], &report(0), at(20));
        reporters.note(nodes[0], &report(5), at(40));
        assert_eq!(due(&reporters, 49), [true, false, false]);
        assert_eq!(due(&reporters, 50), [true, true, false]);
        assert_eq!(due(&reporters, 80), [true, true, true]);

        // Node 2 stands in, also while node 1 takes the backup that starts its timeline.
        reporters.note(nodes[1], &report(6), at(51));
        reporters.note(nodes[0], &report(0), at(55));
        assert!(reporters.is_due(&nodes[..1], Some(at(50)), at(56)));
        assert_eq!(reporters.latest_among(&nodes), Some(nodes[1]));

        reporters.note(nodes[0], &report(7), at(60));
        assert!(!reporters.is_due(&nodes[..1], Some(at(50)), at(60)));
        assert_eq!(due(&reporters, 60), [true, false, false]);
    }
}
