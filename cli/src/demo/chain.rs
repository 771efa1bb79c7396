//! `strandline demo chain`: kills a node in the middle of a chain under load.
//!
//! The nodes run with `route chain` and `commit all`, so every write waits for the tail. The report
//! shows the chain before and after the kill, and how many copies of each write the leader sent.

use super::nodes::Nodes;
use super::report::Report;
use super::{DemoArgs, kill_and_restart, under_load};
use crate::error::Result;

const DEFAULT_NODES: u32 = 5;
/// The nodes share one saturated machine, so the default timeout would take them for stalled.
const FLAGS: &str = "--route chain --commit all --election-ms 1000";

pub(super) fn show(args: &DemoArgs) -> Result<Report> {
    under_load(args, args.cluster_size(DEFAULT_NODES)?, FLAGS, |nodes, load, bar| {
        let mut details = Vec::new();
        let mut after = Vec::new();
        let choose = |nodes: &Nodes| {
            let chain = chain(nodes)?;
            details.push(("chain", describe(&chain)));
            details.push(("leader_sent", copies(nodes, chain[0])));
            // If the chain is being re-linked just now, any follower will do.
            let others = nodes.addresses().len();
            let victim = chain.get(chain.len() / 2).filter(|node| **node != chain[0]);
            let victim = victim.copied().unwrap_or((chain[0] + 1) % others);
            details.push(("killed", format!("node {}", victim + 1)));
            Ok(victim)
        };
        let observe = |nodes: &Nodes| chain(nodes).map(|chain| after = chain);
        let mut report = kill_and_restart(args, nodes, load, bar, choose, observe)?;
        details.push(("chain_after_the_kill", describe(&after)));
        report.details = details;
        Ok(report)
    })
}

/// Returns the indexes of the nodes in the chain, starting with the leader.
fn chain(nodes: &Nodes) -> Result<Vec<usize>> {
    let leader = nodes.leader()?;
    let mut chain = vec![leader];
    for hop in (0..).map_while(|number| nodes.info(leader, &format!("hop{number}"))) {
        let index = |name: &str| {
            let id = hop.split(',').find_map(|part| part.strip_prefix(name))?;
            id.parse::<usize>().ok()?.checked_sub(1)
        };
        chain.extend(index("to=").filter(|_| index("from=") == chain.last().copied()));
    }
    Ok(chain)
}

fn describe(chain: &[usize]) -> String {
    chain.iter().map(|index| (index + 1).to_string()).collect::<Vec<_>>().join(" > ")
}

/// Compares the bytes that the leader has sent to its peers with the bytes of its log.
fn copies(nodes: &Nodes, leader: usize) -> String {
    let number = |name| nodes.info(leader, name)?.parse::<u64>().ok();
    let hundredths = number("peer_bytes_sent")
        .zip(number("log_payload"))
        .and_then(|(sent, logged)| (sent * 100).checked_div(logged));
    hundredths
        .map_or("unknown".into(), |ratio| format!("{}.{:02} x its log", ratio / 100, ratio % 100))
}
