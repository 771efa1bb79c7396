//! `cluster recover` on a cluster with several groups.

use super::harness::three_nodes;
use crate::cluster::harness::strandline;
use crate::common::process::await_answer;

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

    let address = format!("127.0.0.1:{}", nodes[0].port);
    let recover = |flags: &[&str]| {
        let output = strandline(&[&["cluster", "recover", "--node", &address], flags].concat());
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let has_all = |plan: &str| plan.matches("continues from node 1").count() == 3;
    await_answer("the plan", || Some(recover(&[])), has_all);
    let done = recover(&["--lost", "2,3", "--accept-data-loss"]);
    assert!(done.contains("recovered;"), "{done}");
    for key in ["a", "b", "c"] {
        nodes[0].client().await_answer(&format!("get {key}"), "kept");
        nodes[0].client().await_answer(&format!("set {key} new"), "OK");
    }
}
