//! Finds the problems of a replica's group, as far as this node knows them. It asks no other node.

use std::time::{Duration, Instant, SystemTime};

use strandline_disk::runtime;
use strandline_engine::monitoring::{CERTIFICATE_DAYS_MIN, LAG_BYTES_MAX};
use strandline_node::cluster::Health;
use strandline_node::{MemberRole, Node, NodeId, PeerStatus, Status, TICK};
use strandline_replication::group::Cause;

use super::examiner::DISK_REMEDY;
use crate::roles::replica::ReplicatedLog;
use crate::roles::replica::host::RealHost;
use crate::{Error, Problem, ProblemKind, Severity};

/// An election ends well within this time.
const ELECTION_MAX: Duration = Duration::from_secs(5);
/// A follower that has lacked an entry for this long is behind, however little it lacks.
const LAG_MAX: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_secs(24 * 3600);

#[derive(Default)]
pub(super) struct ClusterExaminer {
    leaderless_since: Option<Instant>,
}

/// Returns the members of a group that `node` does not hear, in ascending order. Declaring a node
/// down takes a majority, which may be gone, so a suspected one counts too.
pub(crate) fn down_members(node: &Node, raft: &Status) -> Vec<u64> {
    let liveness = node.liveness();
    let members = raft.membership.members.iter().map(|member| NodeId::hosting(member.id));
    let is_down = |id: &NodeId| liveness.nodes.get(id).is_some_and(|health| *health != Health::Up);
    let mut down: Vec<_> = members.filter(is_down).map(|id| id.0).collect();
    down.sort_unstable();
    down.dedup();
    down
}

impl ClusterExaminer {
    /// `is_held_up` is whether the requests of this node wait or fail.
    pub(super) fn examine(&mut self, replica: &ReplicatedLog, is_held_up: bool) -> Vec<Problem> {
        let has_leader = match replica.host().leadership() {
            // The replica's faults include its error, and it hears nothing of its group.
            Ok(_) if replica.host().has_stopped() => {
                self.leaderless_since = None;
                return Vec::new();
            }
            Ok(leadership) => leadership.leader.is_some(),
            // The replica's faults include this one.
            Err(Error::Storage(_)) => return Vec::new(),
            Err(error) => return vec![Problem::of_stop(&error)],
        };

        let mut problems = Vec::from_iter(self.of_leader(has_leader));
        let cause = replica.host().delays().cause();
        problems.extend(cause.and_then(|cause| of_cause(cause, replica.host().id(), is_held_up)));
        if let Some(host) = replica.host().real() {
            let raft = host.group().status().cluster.expect("the group is replicated").replica;
            let down = down_members(host.node(), &raft);
            match host.node().lack_of_descriptors() {
                Some(lack) => problems.push(of_descriptors(lack, has_leader)),
                None => problems.extend(down.iter().map(|id| of_down_node(host.node(), *id))),
            }

            let is_up = |peer: &&PeerStatus| !down.contains(&NodeId::hosting(peer.id).0);
            let peers = raft.peers.iter().filter(is_up);
            problems.extend(peers.filter_map(|peer| of_follower(peer, &raft)));
            problems.extend(of_own_copy(&raft));
            problems.extend(of_clocks(host));
            problems.extend(of_histories(host.node()));
            problems.extend(of_certificates(host.node()));
        }

        for (node, reason) in replica.handler().health.impaired(replica.host().id()) {
            let description = format!("node {node} cannot run commands: {reason}");
            let remedy =
                "Register the current machine, with newly opened keyspaces, on every node.";
            let kind = ProblemKind::NodeImpaired;
            problems.push(Problem::warning(kind, description, remedy).on(node.0));
        }
        problems
    }

    fn of_leader(&mut self, has_leader: bool) -> Option<Problem> {
        if has_leader {
            self.leaderless_since = None;
            return None;
        }

        let lasted = runtime::since(*self.leaderless_since.get_or_insert_with(runtime::now));
        let severity = if lasted < ELECTION_MAX { Severity::Warning } else { Severity::Critical };
        let description = "this node knows no leader, so reads and writes wait";
        let remedy = "If this lasts, start the nodes that are down, and check the network. If a \
                      majority is lost for good, see `Node::recover`.";
        Some(Problem::new(ProblemKind::NoLeader, severity, description, remedy))
    }
}

/// A part that is only slow is a problem once it holds requests up.
fn of_cause(cause: Cause, own: NodeId, is_held_up: bool) -> Option<Problem> {
    let (node, severity) = match cause {
        Cause::HungDisk(node) => (node, Severity::Critical),
        Cause::SlowDisk(node) | Cause::SlowStore(node) if is_held_up => (node, Severity::Warning),
        Cause::SlowDisk(_) | Cause::SlowStore(_) => return None,
    };
    let problem = Problem::new(ProblemKind::DiskSlow, severity, cause.to_string(), DISK_REMEDY);
    Some(if node == own { problem } else { problem.on(node.0) })
}

fn of_descriptors(lack: String, has_leader: bool) -> Problem {
    let severity = if has_leader { Severity::Warning } else { Severity::Critical };
    let remedy = "Close other files or connections, or raise the limit on open files.";
    Problem::new(ProblemKind::OutOfDescriptors, severity, lack, remedy)
}

fn of_down_node(own: &Node, id: u64) -> Problem {
    let address = own.map().and_then(|map| Some(map.nodes.get(&NodeId(id))?.peer_address.clone()));
    let mut description = format!("node {id} at {} does not answer", address.unwrap_or_default());
    let mut remedy = "Start it and check the network, or add another node and remove this one.";
    if let Some(reason) = own.mismatches().get(&NodeId(id)) {
        description += &format!(", or is running with other settings: {reason}");
        remedy = "Correct the setting, and restart the node that had it wrong.";
    }
    Problem::warning(ProblemKind::NodeDown, description, remedy).on(id)
}

/// Returns what the leader knows to be wrong with a running follower.
fn of_follower(peer: &PeerStatus, leader: &Status) -> Option<Problem> {
    let node = NodeId::hosting(peer.id).0;
    if peer.is_disk_full {
        let severity = if leader.is_quorum_full { Severity::Critical } else { Severity::Warning };
        let description = format!("the disk of node {node} is full");
        let remedy = "Delete data or other files, or enlarge that disk. No restart is needed.";
        return Some(Problem::new(ProblemKind::DiskFull, severity, description, remedy).on(node));
    }

    let lag = TICK.saturating_mul(u32::try_from(peer.lag_ticks).unwrap_or(u32::MAX));
    let is_behind = peer.lag_bytes >= LAG_BYTES_MAX
        || peer.sending.is_some()
        || peer.lag_entries > 0 && lag >= LAG_MAX;
    is_behind.then(|| {
        // A learner is expected to be behind, and no majority depends on it.
        let is_learner = peer.role == MemberRole::Learner;
        let severity = if is_learner { Severity::Notice } else { Severity::Warning };
        let description = format!("node {node} lacks {} entries of the log", peer.lag_entries);
        let remedy = "If it does not catch up, look at that node's health and at the network.";
        Problem::new(ProblemKind::NodeBehind, severity, description, remedy).on(node)
    })
}

fn of_own_copy(raft: &Status) -> Option<Problem> {
    let kind = ProblemKind::NodeBehind;
    if let Some(reason) = &raft.snapshot_failure {
        let description = format!("this node cannot install the leader's snapshot: {reason}");
        let remedy = "Remove the cause. The node keeps trying.";
        return Some(Problem::critical(kind, description, remedy));
    }

    raft.receiving.is_some().then(|| {
        let description = "this node is copying a snapshot, so its reads wait";
        Problem::warning(kind, description, "Wait until it has caught up.")
    })
}

fn of_clocks(host: &RealHost) -> impl Iterator<Item = Problem> {
    host.group().wrong_clocks().into_iter().map(|wrong| {
        let direction = if wrong.ahead_ms > 0 { "ahead" } else { "behind" };
        let error_ms = wrong.ahead_ms.unsigned_abs();
        let description = format!("the clock of node {} is {error_ms} ms {direction}", wrong.node);
        let remedy = "Correct it. Wrong clocks do no harm only while they are a minority.";
        Problem::warning(ProblemKind::ClockWrong, description, remedy).on(wrong.node.0)
    })
}

fn of_histories(own: &Node) -> impl Iterator<Item = Problem> {
    own.diverged().into_iter().map(|(node, conflict)| {
        let description = format!("node {node} has stopped with another history: {conflict}");
        let remedy = "Choose one of the two histories, and keep the files of the other.";
        Problem::critical(ProblemKind::Diverged, description, remedy).on(node.0)
    })
}

fn of_certificates(own: &Node) -> Option<Problem> {
    let left = own
        .certificate_expiry()?
        .duration_since(SystemTime::UNIX_EPOCH + runtime::since_epoch())
        .unwrap_or_default();
    let days = left.as_secs() / DAY.as_secs();
    (days.cast_signed() < CERTIFICATE_DAYS_MIN).then(|| {
        let severity = if left.is_zero() { Severity::Critical } else { Severity::Warning };
        let description = format!("a certificate of this node has {days} whole days left");
        let remedy = "Replace its file. No restart is needed.";
        Problem::new(ProblemKind::CertificateExpiring, severity, description, remedy)
    })
}
