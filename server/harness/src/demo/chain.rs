//! `strandline demo chain`: kills a node in the middle of a chain under load.
//!
//! The nodes run with `route chain` and `commit all`, so every write waits for the tail. The report
//! shows the chain before and after the kill, and how many copies of each write the leader sent.

use strandline_cli_common::error::Result;

use super::cluster::wait_for_leader;
use super::{DemoArgs, kill_and_restart, under_load};
use crate::nodes::Nodes;
use crate::report::demo::Report;

pub(super) fn show(args: &DemoArgs) -> Result<Report> {
    under_load(args, |nodes, load, bar| {
        let mut details = Vec::new();
        let mut after = Vec::new();
        let choose = |nodes: &Nodes<'_>| {
            let chain = chain(nodes)?;
            let leader = chain[0];
            details.push(("chain", describe(&chain)));
            details.push(("leader_sent", copies(nodes, leader)));

            // If the chain is being re-linked just now, any follower will do.
            let follower = if leader == 1 { 2 } else { 1 };
            let middle = chain[chain.len() / 2];
            let victim = if middle == leader { follower } else { middle };
            details.push(("killed", format!("node {victim}")));
            Ok(victim)
        };
        let observe = |nodes: &Nodes<'_>| chain(nodes).map(|chain| after = chain);

        let mut report = kill_and_restart(args, nodes, load, bar, choose, observe)?;
        details.push(("chain_after_the_kill", describe(&after)));
        report.details = details;
        Ok(report)
    })
}

/// Returns the ids of the nodes in the chain, starting with the leader.
fn chain(nodes: &Nodes<'_>) -> Result<Vec<u64>> {
    let leader = wait_for_leader(nodes)?;
    let mut chain = vec![leader];
    for hop in (0..).map_while(|number| nodes.info(leader, &format!("hop{number}")).ok()) {
        let id = |name: &str| {
            let id = hop.split(',').find_map(|part| part.strip_prefix(name))?;
            id.parse::<u64>().ok()
        };
        if id("from=") == chain.last().copied() {
            chain.extend(id("to="));
        }
    }
    Ok(chain)
}

fn describe(chain: &[u64]) -> String {
    chain.iter().map(u64::to_string).collect::<Vec<_>>().join(" > ")
}

/// Compares the bytes that the leader has sent to its peers with the bytes of its log.
fn copies(nodes: &Nodes<'_>, leader: u64) -> String {
    let number = |name| nodes.info(leader, name).ok()?.parse::<u64>().ok();
    let hundredths = number("peer_bytes_sent")
        .zip(number("log_payload"))
        .and_then(|(sent, logged)| (sent * 100).checked_div(logged));
    hundredths
        .map_or("unknown".into(), |ratio| format!("{}.{:02} x its log", ratio / 100, ratio % 100))
}
