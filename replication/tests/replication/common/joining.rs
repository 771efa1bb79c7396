//! Single decisions of the rules for founding and joining, each of which a canary breaks.
//!
//! A *canary* is a deliberate bug. `canaries.rs` runs each function with its canary and expects a
//! panic, which is why they all take a seed. Node `a` has no cluster, and decides from its peers'
//! replies. `Trigger::Periodic` is its periodic attempt, and `Trigger::Init` is `cluster init`.

use strandline_replication::cluster::NodeEntry;
use strandline_replication::cluster::joining::{
    Affiliation, Applicant, Decision, Introduction, NoReply, Processes, Replies, Standing, Trigger,
    Verdict, decide_when_called,
};
use strandline_replication::group::{ClusterId, NodeId};

/// Returns the node on `host`, which lists a host for each letter of `join`.
fn node(host: char, join: &str, standing: Standing) -> Introduction {
    let address = |host| format!("{host}:1");
    let entry = NodeEntry { peer_address: address(host), ..NodeEntry::default() };
    Introduction { run_id: host.into(), entry, join: join.chars().map(address).collect(), standing }
}

fn waiting(has_data: bool) -> Standing {
    Standing::Waiting(Applicant { has_data, ..Applicant::default() })
}

/// An empty node that cluster 7 has called.
fn called() -> Standing {
    let replaces = Some((ClusterId(7), NodeId(2)));
    Standing::Waiting(Applicant { replaces, ..Applicant::default() })
}

fn member(cluster: u64, has_leader: bool) -> Standing {
    Standing::Member(Affiliation {
        cluster: ClusterId(cluster),
        founded_ms: cluster,
        nodes: 2,
        node: NodeId(1),
        map_version: 1,
        history: Default::default(),
        has_leader,
    })
}

fn replies(nodes: impl IntoIterator<Item = Introduction>) -> Replies {
    nodes.into_iter().map(|node| (node.entry.peer_address.clone(), Ok(node))).collect()
}

fn assert_waits(own: &Introduction, replies: &Replies, trigger: Trigger) {
    let decision = decide_when_called(own, replies, trigger, 0);
    assert!(matches!(decision, Decision::Wait(_)), "{decision:?}");
}

pub fn two_nodes_with_data_found_no_cluster(_seed: u64) {
    let replies = replies([node('b', "ab", waiting(true))]);
    assert_waits(&node('a', "ab", waiting(true)), &replies, Trigger::Periodic);
}

pub fn init_spares_a_node_with_data(_seed: u64) {
    let replies = replies([node('b', "ab", waiting(true))]);
    assert_waits(&node('a', "ab", waiting(false)), &replies, Trigger::Init);
}

pub fn init_waits_for_a_node_whose_handshake_fails(_seed: u64) {
    let failure = NoReply { reason: "the handshake fails".into(), is_unreachable: false };
    let replies = Replies::from([("b:1".to_owned(), Err(failure))]);
    assert_waits(&node('a', "ab", waiting(false)), &replies, Trigger::Init);
}

/// Cluster 7 has called the node but has no leader. Cluster 8 has one.
pub fn a_called_node_prefers_the_living_cluster(_seed: u64) {
    let replies = replies([node('b', "abc", member(7, false)), node('c', "abc", member(8, true))]);
    let decision = decide_when_called(&node('a', "abc", called()), &replies, Trigger::Periodic, 0);
    assert_eq!(decision, Decision::Join(vec!["c:1".to_owned()]));
}

/// The only member of the calling cluster that answers is not in this node's `join` list.
pub fn a_called_node_does_not_follow_a_stranger(_seed: u64) {
    let replies = replies([node('z', "az", member(7, true))]);
    assert_waits(&node('a', "ab", called()), &replies, Trigger::Periodic);
}

pub fn a_clone_waits_for_a_stalled_process(_seed: u64) {
    let mut processes = Processes::default();
    // Process 1 of node 2 is heard at time 0. One second later, process 2 asks for a link under the
    // same id from another address. The first may only be stalled, so the second must wait.
    assert!(processes.accept(NodeId(2), 1, 0));
    assert!(matches!(processes.check_link(NodeId(2), 2, true, 1_000_000), Some(Verdict::Busy(_))));
}
