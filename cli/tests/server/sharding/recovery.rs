//! `cluster recover` on a cluster with several groups.

use super::harness::three_nodes;
use crate::common::process::{assert_has, await_true};

#[test]
fn every_group_is_rebuilt_from_the_one_surviving_node() {
    let mut nodes = three_nodes();
    for (node, key) in nodes.iter().zip(["b", "c", "a"]) {
        node.client().await_answer(&format!("set {key} kept"), "OK");
    }
    let mut reader = nodes[0].client();
    assert_eq!(reader.ask("readonly"), "OK");
    ["a", "b", "c"].iter().for_each(|key| reader.await_answer(&format!("get {key}"), "kept"));
    nodes[1..].iter_mut().for_each(|node| node.kill());

    let plan = || nodes[0].admin("cluster recover").1;
    await_true("the plan", || plan().matches("continues from node 1").count() == 3);
    assert_has(nodes[0].admin("cluster recover --lost 2,3 --accept-data-loss").1, "recovered;");
    for key in ["a", "b", "c"] {
        nodes[0].client().await_answer(&format!("get {key}"), "kept");
        nodes[0].client().await_answer(&format!("set {key} new"), "OK");
    }
}
