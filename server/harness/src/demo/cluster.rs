//! Chooses the nodes of each demo, and waits for them. The nodes are those of `fuzz cluster`.

use std::collections::BTreeSet;

use strandline_cli_common::error::{Error, Result};
use strandline_client::Reply;

use super::{DemoArgs, STEP_MAX, Scenario, wait_for};
use crate::nodes::{Endpoints, Nodes, Preset, Sandbox, Topology};

/// The nodes of a chain share one saturated machine, so the default timeout would take them for
/// stalled.
const CHAIN_FLAGS: &str = "--election-ms 1000";

/// The same holds for the nodes that grow. Their clients expect no error, so they wait longer.
const GROW_FLAGS: &str = "--election-ms 1000 --write-timeout-ms 10000";
/// A demo starts with at most seven nodes and adds one, or grows to seven.
const NODE_ID_MAX: u16 = 8;

/// Starts the nodes of a demo on empty directories, and runs `work` once all of them serve reads.
/// Then kills the nodes and deletes their directories.
pub(super) fn with_nodes<T>(
    args: &DemoArgs,
    work: impl FnOnce(&mut Nodes<'_>) -> Result<T>,
) -> Result<T> {
    let preset = preset(args)?;
    let sandbox = Sandbox::create(&std::env::temp_dir(), "demo")?;
    let endpoints = Endpoints::new(preset.topology, NODE_ID_MAX)?;
    let mut nodes = Nodes::found(&preset, &sandbox, &endpoints)?;
    nodes.form(STEP_MAX)?;

    // A node that joins a cluster under full load may take long to catch up.
    wait_until_readable(&nodes)?;
    work(&mut nodes)
}

fn preset(args: &DemoArgs) -> Result<Preset> {
    let refuse = |reason: &str| Err(Error::Usage { reason: reason.into() });
    let (topology, node_count) = match (args.scenario, args.nodes) {
        (Scenario::Crash, 2) => {
            return refuse(
                "one of two nodes is no majority, so writes cannot resume after the kill; \
                 use --nodes 1, or 3 or more",
            );
        }
        (Scenario::Chain | Scenario::Paxos | Scenario::Reshard, 2) => {
            return refuse("this demo needs --nodes 3 or more");
        }
        (Scenario::Grow, 2 | 3) => {
            return refuse("each key has three copies, so this demo needs --nodes 4 or more");
        }
        (Scenario::Grow, _) => (Topology::Raft, 1),
        (Scenario::Crash | Scenario::Backup | Scenario::Overload, 1) => (Topology::Single, 1),
        (Scenario::Crash | Scenario::Backup | Scenario::Overload, count) => (Topology::Raft, count),
        (Scenario::Failover | Scenario::Sentinel, count) => (Topology::Raft, count.max(3)),
        (Scenario::Chain, 1) => (Topology::Pipeline, 5),
        (Scenario::Chain, count) => (Topology::Pipeline, count),
        // All five nodes are acceptors.
        (Scenario::Paxos, 1) => (Topology::Raft, 5),
        (Scenario::Paxos, count) => (Topology::Raft, count),
        (Scenario::Reshard, count) => (Topology::Sharded, count.max(3)),
    };

    let mut flags = BTreeSet::new();
    if topology == Topology::Pipeline {
        flags.insert(CHAIN_FLAGS);
    }
    if matches!(args.scenario, Scenario::Grow) {
        flags.insert(GROW_FLAGS);
    }
    // No demo cuts a link, and relays would lower the throughput that it reports.
    Ok(Preset {
        topology,
        node_count: node_count.into(),
        flags,
        has_relays: false,
        has_probes: false,
        has_hanging_disks: false,
        canary: None,
    })
}

/// Runs `strandline cluster` on node 1, and passes its latest line of output to `show` meanwhile.
pub(super) fn administer(nodes: &Nodes<'_>, arguments: &str, show: impl Fn(String)) -> Result<()> {
    let mut command = nodes.administer(arguments, 1)?;
    let has_succeeded = wait_for(&format!("`cluster {arguments}` did not end"), || {
        show(command.last_line());
        command.has_succeeded()
    })?;

    let reason = format!("`cluster {arguments}` has failed: {}", command.last_line());
    if has_succeeded { Ok(()) } else { Err(Error::Refused { reason }) }
}

/// Waits for a leader and returns its id. A single node counts as the leader.
pub(super) fn wait_for_leader(nodes: &Nodes<'_>) -> Result<u64> {
    wait_for("no leader was elected", || nodes.ids().into_iter().find(|id| nodes.leads(*id)))
}

/// Waits until every node serves or redirects reads. A restarted node has to catch up first.
pub(super) fn wait_until_readable(nodes: &Nodes<'_>) -> Result<()> {
    for id in nodes.ids() {
        let is_readable = || match nodes.ask(id, "GET demo").ok()? {
            Reply::Error(text) => text.starts_with("MOVED").then_some(()),
            _ => Some(()),
        };
        wait_for(&format!("node {id} did not serve reads"), is_readable)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_demo_gets_enough_nodes_or_is_refused() {
        // The sizes for `--nodes` 1, 2 and 4.
        let cases = [
            (Scenario::Crash, [Some(1), None, Some(4)]),
            (Scenario::Failover, [Some(3), Some(3), Some(4)]),
            (Scenario::Sentinel, [Some(3), Some(3), Some(4)]),
            (Scenario::Chain, [Some(5), None, Some(4)]),
            (Scenario::Reshard, [Some(3), None, Some(4)]),
            (Scenario::Grow, [Some(1), None, Some(1)]),
            (Scenario::Paxos, [Some(5), None, Some(4)]),
            (Scenario::Backup, [Some(1), Some(2), Some(4)]),
            (Scenario::Overload, [Some(1), Some(2), Some(4)]),
        ];
        for (scenario, expected) in cases {
            let size = |nodes| {
                let args = DemoArgs { scenario, nodes, seconds: 1, json: false };
                preset(&args).ok().map(|preset| preset.node_count)
            };
            assert_eq!([1, 2, 4].map(size), expected, "{scenario:?}");
        }
    }
}
