//! `MEMBER TRANSFER [HOST:PORT]`: hands every group that this node leads to another node.
//!
//! The new leaders also become the preferred ones, so the groups do not return by themselves.

use std::sync::Arc;
use std::time::Duration;

use strandline_node::AdminCommand;
use strandline_redis::resp::{Args, Reply};

use super::change::wait_until;
use super::{Result, coded_error, error, member, text};
use crate::core::{Core, Store};

/// Raft abandons a transfer after an election timeout, so it is requested several times.
const ATTEMPTS_MAX: usize = 5;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

const NOT_TRANSFERRED: &str = "TRYAGAIN leadership has not been transferred; the other nodes may \
     be down, lagging or recovering: see `strandline cluster status`";

/// Replies with each group and its new leader.
pub(super) async fn execute(core: &Core, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let (node, map) = member(core)?;
    let find = |address: String| {
        let found = core.peers.node_at(&map, &address);
        found.ok_or_else(|| error(format!("{address} is not a node of this cluster")))
    };
    let target = (args.len() == 3).then(|| find(text(args, 2))).transpose()?;
    if target == Some(node.id()) {
        return Err(error("name a node other than the one that gives up its groups"));
    }

    // Check all groups first, so that a refusal changes nothing.
    let mut led = core.stores();
    led.retain(|store| store.is_leader());
    for store in &led {
        let copies = map.groups.get(&store.id()).into_iter().flat_map(|plan| &plan.replicas);
        let mut others = copies.filter(|one| !one.is_witness && one.node() != node.id());
        if !others.any(|one| target.is_none_or(|target| one.node() == target)) {
            let who = target.map_or("no other node has a".into(), |id| format!("node {id} has no"));
            return Err(error(format!("{who} copy of group {}", store.id())));
        }
    }

    let successor = |store: &Arc<Store>| {
        let leader = store.group().status().leader;
        leader.filter(|leader| target.map_or(*leader != node.id(), |target| *leader == target))
    };
    for _ in 0..ATTEMPTS_MAX {
        for store in led.iter().filter(|store| store.is_leader()) {
            let command = target.map_or(AdminCommand::StepDown, AdminCommand::Transfer);
            // A refusal shows below, as a group without a successor.
            let _ = tokio::time::timeout(ATTEMPT_TIMEOUT, store.group().admin(command)).await;
        }
        wait_until(core, ATTEMPT_TIMEOUT, || led.iter().all(|one| successor(one).is_some())).await;

        let Some(leaders) = led.iter().map(successor).collect::<Option<Vec<_>>>() else { continue };
        reply.array(led.len());
        for (store, leader) in led.iter().zip(leaders) {
            reply.array(2);
            reply.unsigned(store.id().0);
            reply.unsigned(leader.0);
        }
        return Ok(());
    }
    Err(coded_error(NOT_TRANSFERRED))
}
