//! The subcommands of `CLUSTER` that change the nodes, their roles or their slots.

use std::sync::Arc;
use std::time::Duration;

use strandline_node::platform::clock::Instant;
use strandline_node::platform::task;
use strandline_node::{Joining, Node, NodeId};
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, parse_integer};
use strandline_replication::cluster::nodes::PEER_PORT_OFFSET;
use strandline_replication::cluster::{
    ClusterMap, DEFAULT_DATABASE, GroupPlan, MapChange, RoleChange, SLOT_COUNT, SlotSet,
};

use super::{Result, change_map, coded_error, error, member, named_node, slot, text, unmatched};
use crate::clients::Context;
use crate::cluster::state::membership_file::Membership;
use crate::cluster::state::{ClusterState, Forming};
use crate::config::Target;
use crate::core::{Core, Store};

/// How long a command waits for the groups to follow a change that is already in the map.
const SETTLE_MAX: Duration = Duration::from_secs(10);
/// How long `FORGET` waits for the replicas of a node to be rebuilt elsewhere.
const FORGET_MAX: Duration = Duration::from_secs(600);
/// How long a command waits for this node, and its hints, to learn of a new map.
const LAG_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Executes a subcommand whose reply is `OK`.
pub(super) async fn execute(
    cluster: &ClusterState,
    context: &Context<'_>,
    name: &str,
    args: Args<'_>,
) -> Result {
    let database = context.state.route.database();

    match (name, args.len()) {
        ("addslots" | "addslotsrange", 3..) => add_slots(cluster, context, slots(args)?).await,
        ("setslot", 4 | 5) => super::set_slot::execute(cluster, database, args).await,
        ("saveconfig", 2) => Ok(()),
        ("meet" | "replicate" | "failover" | "forget" | "reset", _)
            if database != DEFAULT_DATABASE =>
        {
            Err(error("this changes the whole cluster; select the default database first"))
        }
        ("meet", 4 | 5) => meet(cluster, args).await,
        ("replicate", 3) => replicate(&cluster.core, named_node(&cluster.core, args, 2)?).await,
        ("failover", 2) => fail_over(&cluster.core).await,
        ("failover", 3) if args.is(2, "force") || args.is(2, "takeover") => Err(error(
            "a majority elects a new leader by itself, and a takeover without one could lose \
             acknowledged writes; after a permanent loss, use `strandline cluster recover`",
        )),
        ("forget", 3) => forget(cluster, args).await,
        ("reset", 2) => reset(cluster, false).await,
        ("reset", 3) if args.is(2, "soft") || args.is(2, "hard") => {
            reset(cluster, args.is(2, "hard")).await
        }
        ("failover" | "reset", 3) => Err(CommandError::Syntax.into()),
        ("delslots" | "delslotsrange", 3..) => delete_slots(cluster, Some(slots(args)?)).await,
        ("flushslots", 2) => delete_slots(cluster, None).await,
        ("set-config-epoch", 3) => {
            let epoch = parse_integer(args.at(2)).and_then(|epoch| u64::try_from(epoch).ok());
            let epoch = epoch.ok_or_else(|| error("Invalid config epoch specified"))?;
            let (forming, saved, _turn) = new_node(cluster).await.ok_or_else(|| {
                error("The user can assign a config epoch only when the node does not know any other node.")
            })?;
            forming.set(Membership { epoch, ..saved }).map_err(error)
        }
        _ => Err(unmatched(args)),
    }
}

/// Parses the slots of `ADDSLOTS` and `DELSLOTS`, or the ranges of their variants.
fn slots(args: Args<'_>) -> Result<SlotSet> {
    let numbers = args.from(2).map(slot).collect::<Result<Vec<u16>>>()?;
    let width = if args.is(1, "addslots") || args.is(1, "delslots") { 1 } else { 2 };
    if !numbers.len().is_multiple_of(width) {
        return Err(unmatched(args));
    }
    let mut is_named = vec![false; SLOT_COUNT.into()];
    for (first, last) in numbers.chunks(width).map(|range| (range[0], range[width - 1])) {
        if first > last {
            let reason =
                format!("start slot number {first} is greater than end slot number {last}");
            return Err(error(reason));
        }
        let mut is_repeated =
            |slot: &u16| std::mem::replace(&mut is_named[usize::from(*slot)], true);
        if let Some(slot) = (first..=last).find(&mut is_repeated) {
            return Err(error(format!("Slot {slot} specified multiple times")));
        }
    }
    Ok((0..SLOT_COUNT).filter(|slot| is_named[usize::from(*slot)]).collect())
}

/// Returns the saved state of a node that waits for `CLUSTER MEET`, and the turn to change it.
async fn new_node(
    cluster: &ClusterState,
) -> Option<(&Forming, Membership, tokio::sync::MutexGuard<'_, ()>)> {
    let forming = cluster.forming()?;
    let turn = forming.turn.lock().await;
    Some((forming, forming.get().filter(|_| !forming.has_joined())?, turn))
}

/// Changes the slots that a new node brings into its cluster.
fn claim(forming: &Forming, saved: Membership, slots: SlotSet) -> Result {
    forming.set(Membership { slots: slots.clone(), ..saved.clone() }).map_err(error)?;
    if forming.joining.claim_slots(slots) {
        return Ok(());
    }

    forming.set(saved).map_err(error)?;
    Err(coded_error("TRYAGAIN this node is just joining a cluster"))
}

/// Runs `work` on a thread that may block, and then waits until the server uses its node. The work
/// finishes even if the client disconnects.
async fn join_by<T: Send + 'static>(
    cluster: &ClusterState,
    work: impl FnOnce(&Joining) -> strandline_node::Result<T> + Send + 'static,
) -> Result<T> {
    let forming = cluster.forming();
    let forming = forming.ok_or_else(|| error("this node is standalone; start it with --join"))?;
    let joining = forming.joining.clone();

    let done = task::spawn_blocking(move || work(&joining)).await.map_err(error)?;
    let result = done.map_err(error)?;

    wait_until(&cluster.core, SETTLE_MAX, || cluster.core.node().is_some()).await;
    member(&cluster.core).map(|_| result)
}

/// `MEMBER INIT`: founds a cluster on a node that is waiting for one.
pub(super) async fn init(cluster: &ClusterState, context: &Context<'_>) -> Result {
    let local = context.client.local_address.ip();
    join_by(cluster, move |joining| {
        joining.note_address(local);
        joining.init()
    })
    .await?;

    let (node, map) = member(&cluster.core)?;
    if !map.nodes.contains_key(&node.id()) {
        return Err(error("this node was removed from its cluster; see its status"));
    }

    settle(&cluster.core, DEFAULT_DATABASE).await;
    Ok(())
}

/// Waits until `is_done` holds. Returns false if `limit` passes first.
pub(super) async fn wait_until(core: &Core, limit: Duration, is_done: impl Fn() -> bool) -> bool {
    let started = Instant::now();
    while !is_done() {
        if started.elapsed() > limit || core.shutdown.is_asked() {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// Waits a while for each group of the database to be led by its preferred leader, and for this
/// node's new replicas to start. Tools compare the nodes' views right after a change.
pub(super) async fn settle(core: &Core, database: &str) -> bool {
    let is_settled = || {
        let routing = core.routing();
        let Some(map) = routing.map() else { return false };
        map.groups_of(database).all(|(id, plan)| {
            let wanted =
                plan.preferred_leader.filter(|node| !routing.liveness().suspected.contains(node));
            let is_led =
                routing.leader(id).is_some_and(|leader| wanted.is_none_or(|node| node == leader));
            let is_open = |store: Arc<Store>| {
                let has_slots = store.redis().slots.ownership().is_none_or(|ownership| {
                    map.databases[database].slots.slots_of(id).is_subset(&ownership.held())
                });
                !store.is_leader() || has_slots
            };
            is_led && core.store(id).is_none_or(is_open)
        })
    };
    wait_until(core, SETTLE_MAX, is_settled).await
}

async fn meet(cluster: &ClusterState, args: Args<'_>) -> Result {
    let port = |at: usize, kind: &str| {
        let port = text(args, at).parse::<u16>().ok().filter(|port| *port > 0);
        port.ok_or_else(|| error(format!("Invalid TCP {kind} port specified: {}", text(args, at))))
    };
    let default = port(3, "base")?.checked_add(PEER_PORT_OFFSET);
    let peer_port = if args.len() == 5 { Some(port(4, "bus")?) } else { default };
    let peer_port = peer_port.ok_or_else(|| error("give the node's peer port after its port"))?;

    let address = Target { host: text(args, 2), port: peer_port }.to_string();
    let name = join_by(cluster, move |joining| joining.meet(&address)).await?;

    let knows = || cluster.core.routing().map().is_some_and(|map| map.node_named(&name).is_some());
    if !wait_until(&cluster.core, SETTLE_MAX, knows).await {
        let reason = "the node has joined, but this one has not received the new cluster map";
        return Err(error(reason));
    }
    settle(&cluster.core, DEFAULT_DATABASE).await;
    Ok(())
}

fn refuse_busy(slots: &SlotSet, assigned: &SlotSet) -> Result {
    let busy = slots.intersection(assigned).iter().next();
    busy.map_or(Ok(()), |slot| Err(error(format!("Slot {slot} is already busy"))))
}

async fn add_slots(cluster: &ClusterState, context: &Context<'_>, slots: SlotSet) -> Result {
    let database = context.state.route.database();
    if let Some((forming, saved, turn)) = new_node(cluster).await {
        if cluster.core.config().witness || cluster.core.config().proxy_only {
            return Err(error("a witness or a proxy cannot own slots"));
        }
        refuse_busy(&slots, &saved.slots)?;

        let slots = slots.union(&saved.slots);
        let founds_cluster = slots == SlotSet::all();
        if founds_cluster {
            forming.joining.note_address(context.client.local_address.ip());
        }
        let asked_ms = strandline_node::platform::clock::now_ms();
        claim(forming, saved, slots)?;
        drop(turn);

        if !founds_cluster {
            return Ok(());
        }
        join_by(cluster, |joining| joining.wait(SETTLE_MAX)).await?;
        let (_, map) = member(&cluster.core)?;
        if map.founded_ms < asked_ms {
            return Err(error("this node has rejoined its cluster, and got no new slots"));
        }
    } else {
        let (node, map) = member(&cluster.core)?;
        let assigned = map.databases.get(database).map(|entry| entry.slots.assigned());
        refuse_busy(&slots, &assigned.unwrap_or_default())?;
        give_slots(node, database, node.id(), slots).await?;
    }
    settle(&cluster.core, database).await;
    Ok(())
}

pub(super) async fn give_slots(
    node: &Node,
    database: &str,
    to: NodeId,
    slots: SlotSet,
) -> Result<Arc<ClusterMap>> {
    let database = database.to_owned();
    let avoid = node.liveness().suspected.clone();
    change_map(node, MapChange::Role(RoleChange::AddSlots { database, node: to, slots, avoid }))
        .await
}

/// `DELSLOTS`, or `FLUSHSLOTS` if `slots` is `None`.
async fn delete_slots(cluster: &ClusterState, slots: Option<SlotSet>) -> Result {
    let (forming, saved, _turn) = new_node(cluster).await.ok_or_else(|| {
        error("a slot of a cluster keeps its data and always has an owner; move it with CLUSTER SETSLOT slot NODE id")
    })?;
    let claimed = saved.slots.clone();
    let slots = slots.unwrap_or_else(|| claimed.clone());
    if let Some(slot) = slots.difference(&claimed).iter().next() {
        return Err(error(format!("Slot {slot} is already unassigned")));
    }
    claim(forming, saved, claimed.difference(&slots))
}

async fn replicate(core: &Core, primary: NodeId) -> Result {
    let (node, _) = member(core)?;
    change_map(node, MapChange::Role(RoleChange::Replicate { node: node.id(), primary })).await?;
    Ok(())
}

async fn fail_over(core: &Core) -> Result {
    let (node, map) = member(core)?;
    let primary = map.nodes.get(&node.id()).and_then(|own| own.replicates);
    let primary = primary.ok_or_else(|| error("You should send CLUSTER FAILOVER to a replica"))?;
    change_map(node, MapChange::Role(RoleChange::Failover { node: node.id(), primary })).await?;

    let late = "TRYAGAIN the roles are swapped, but this node has not caught up and taken over yet";
    if settle(core, DEFAULT_DATABASE).await { Ok(()) } else { Err(coded_error(late)) }
}

/// Removes a node from the whole cluster. `redis-cli` sends this to every other node in turn.
async fn forget(cluster: &ClusterState, args: Args<'_>) -> Result {
    let id = match named_node(&cluster.core, args, 2) {
        Ok(id) => id,
        Err(unknown) => {
            let is_forgotten = || cluster.hints().forgotten.contains(&text(args, 2));
            let is_forgotten = wait_until(&cluster.core, LAG_MAX, is_forgotten).await;
            return is_forgotten.then_some(()).ok_or(unknown);
        }
    };

    let (node, map) = member(&cluster.core)?;
    if id == node.id() {
        return Err(error("I tried hard but I can't forget myself..."));
    }

    let others =
        |plan: &GroupPlan| plan.replicas.iter().any(|one| one.node() != id && !one.is_witness);
    for (group, _) in map.placements_on(id) {
        let plan = &map.groups[&group];
        let database = &plan.database;
        let slots = map.databases[database].slots.slots_of(group);
        if !others(plan) && !slots.is_empty() {
            return Err(error(format!(
                "the node holds the last copy of slots {slots} of database {database}; move them first"
            )));
        }
    }

    let is_gone = || node.map().is_some_and(|map| !map.nodes.contains_key(&id));
    if let Err(failure) =
        change_map(node, MapChange::RemoveMember { node: id, is_forced: false }).await
    {
        // Another node may have completed the removal a moment ago.
        return wait_until(&cluster.core, LAG_MAX, is_gone).await.then_some(()).ok_or(failure);
    }

    if wait_until(&cluster.core, FORGET_MAX, is_gone).await {
        Ok(())
    } else {
        Err(coded_error(
            "TRYAGAIN the node's replicas are still being rebuilt elsewhere; it is removed when \
             that is done, which `strandline cluster status` shows",
        ))
    }
}

/// Makes this node a new one, unless that could lose data.
async fn reset(cluster: &ClusterState, is_hard: bool) -> Result {
    let found = cluster.forming().and_then(|forming| Some((forming, forming.get()?)));
    let (forming, saved) = found.ok_or_else(|| {
        error("the setting join names this node's cluster; change it, and move the directory away, but keep it")
    })?;
    let has_left = || {
        let Ok((node, map)) = member(&cluster.core) else { return false };
        let hosts = map.groups.keys().any(|group| map.hosts(*group, node.id()));
        map.nodes.get(&node.id()).is_none_or(|own| own.is_draining && !hosts)
    };
    let _turn = forming.turn.lock().await;
    let is_member = forming.has_joined();
    let is_leaving = |(node, map): (&Node, Arc<ClusterMap>)| {
        map.nodes.get(&node.id()).is_some_and(|own| own.is_draining)
    };
    if member(&cluster.core).is_ok_and(is_leaving) {
        // The map that completes its removal may still be on its way.
        wait_until(&cluster.core, SETTLE_MAX, has_left).await;
    }
    let mut all_permits = None;
    if is_member && !has_left() {
        let (_, map) = member(&cluster.core)?;
        if map.nodes.len() > 1 {
            let reason = "this node is still a member; send CLUSTER FORGET to another node first";
            return Err(error(reason));
        }
        // A write that was acknowledged after the check below would be erased.
        let all = cluster.core.in_flight.acquire_many(cluster.core.permits);
        let all = tokio::time::timeout(SETTLE_MAX, all).await.ok().and_then(|all| all.ok());
        all_permits = Some(all.ok_or_else(|| error("writes are in progress; try again"))?);
        for store in cluster.core.stores() {
            if !store.catch_up(SETTLE_MAX).await || store.key_count() > 0 {
                let reason = "CLUSTER RESET can't be called with master nodes containing keys";
                return Err(error(reason));
            }
        }
    } else if is_member {
        // A node that was removed while it was down may have the only copy of some writes.
        let is_redundant = || cluster.core.node().is_some_and(Node::is_redundant);
        if !wait_until(&cluster.core, SETTLE_MAX, is_redundant).await {
            return Err(error(
                "this node's data has not been compared with its former cluster; start the other \
                 nodes, or move the directory away and keep it",
            ));
        }
    }

    let mut fresh = Membership { is_resetting: is_member, ..Membership::new() };
    if !is_hard {
        fresh.name = saved.name;
    }
    forming.set(fresh.clone()).map_err(error)?;
    if let Some(permits) = all_permits {
        permits.forget();
    }

    if is_member || !forming.joining.claim_slots(fresh.slots) {
        cluster.core.shutdown.ask_restart();
    } else {
        forming.joining.rename(fresh.name);
    }
    Ok(())
}
