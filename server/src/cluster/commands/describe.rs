//! The subcommands of `CLUSTER` that describe the nodes, the slots and their keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use strandline_node::NodeId;
use strandline_redis::resp::{Args, Reply, parse_integer};
use strandline_redis::state::budget::Budget;
use strandline_redis::state::reader::{Reader, Source, keys_in_slot};
use strandline_replication::cluster::{Health, NodeEntry, SLOT_COUNT, SlotSet};

use super::{Result, coded_error, error, member, slot};
use crate::clients::Context;
use crate::cluster::state::ClusterState;
use crate::config::split_address;
use crate::core::stores::with_view;
use crate::core::{Store, slow};

/// A node as Redis Cluster clients see it.
#[derive(Debug)]
struct Shown {
    entry: NodeEntry,
    is_own: bool,
    health: Health,
    epoch: u64,
    /// The name of its master, if it is a replica.
    master: Option<String>,
    slots: SlotSet,
}

/// One database as Redis Cluster clients see it.
#[derive(Debug)]
pub(super) struct Topology {
    nodes: Vec<Shown>,
    version: u64,
    is_ok: bool,
    /// The number of slots whose groups have no leader.
    leaderless: usize,
    /// The wanted number of copies, and the fewest that the map gives to any slot.
    copies: (u8, usize),
}

impl Topology {
    /// Describes the connection's database.
    pub(super) fn of(cluster: &ClusterState, context: &Context<'_>) -> Result<Topology> {
        let core = context.core;
        let name = context.state.route.database();
        let routing = core.routing();
        let (Some(map), Some(database)) = (routing.map(), routing.database(name)) else {
            return Self::of_new_node(cluster, context);
        };

        let own = core.node().map(|node| node.id());
        let mut slots = BTreeMap::<NodeId, SlotSet>::new();
        let mut leaderless = 0;
        let mut fewest = None::<usize>;
        for group in database.slots.groups() {
            let of_group = database.slots.slots_of(group);
            leaderless += if routing.leader(group).is_none() { of_group.len() } else { 0 };
            let copies = map.groups[&group].replicas.iter().filter(|one| !one.is_witness).count();
            fewest = Some(fewest.map_or(copies, |fewest| fewest.min(copies)));
            let of_node = slots.entry(routing.owner(group).unwrap_or_default()).or_default();
            *of_node = of_node.union(&of_group);
        }

        let show = |(id, entry): (&NodeId, &NodeEntry)| {
            // Clients do not expect a replica to have slots.
            let master = entry.replicates.filter(|_| !slots.contains_key(id));
            Shown {
                entry: NodeEntry {
                    address: context.state.route.address(core, *id, &entry.address),
                    ..entry.clone()
                },
                is_own: Some(*id) == own,
                health: routing.liveness().health(*id),
                epoch: id.0,
                master: master.and_then(|id| Some(map.nodes.get(&id)?.name.clone())),
                slots: slots.get(id).cloned().unwrap_or_default(),
            }
        };

        let may_serve =
            routing.is_complete(name) || !core.live.needs_all_slots.load(Ordering::Relaxed);
        Ok(Topology {
            nodes: map.nodes.iter().map(show).collect(),
            version: map.version,
            is_ok: may_serve && leaderless == 0 && !slots.is_empty(),
            leaderless,
            copies: (database.copies, fewest.unwrap_or(0)),
        })
    }

    fn of_new_node(cluster: &ClusterState, context: &Context<'_>) -> Result<Topology> {
        let Some(forming) = cluster.forming().filter(|_| context.core.node().is_none()) else {
            return member(context.core).and(Err(error("the database has been dropped")));
        };
        let (epoch, slots) =
            forming.get().map(|saved| (saved.epoch, saved.slots)).unwrap_or_default();
        let own = Shown {
            entry: forming.joining.entry(),
            is_own: true,
            health: Health::Up,
            epoch,
            master: None,
            slots,
        };
        let copies = (context.core.config().cluster_copies, 0);
        Ok(Topology { version: own.epoch, nodes: vec![own], is_ok: false, leaderless: 0, copies })
    }

    fn own(&self) -> Option<&Shown> {
        self.nodes.iter().find(|node| node.is_own)
    }

    fn replicas_of<'a>(&'a self, master: &'a Shown) -> impl Iterator<Item = &'a Shown> {
        self.nodes.iter().filter(|node| node.master.as_ref() == Some(&master.entry.name))
    }

    /// `CLUSTER MYID`
    pub(super) fn my_id(&self, reply: &mut Reply<'_>) {
        reply.bulk_or_null(self.own().map(|own| own.entry.name.as_bytes()));
    }

    /// `CLUSTER BUMPEPOCH`
    pub(super) fn epoch(&self, reply: &mut Reply<'_>) {
        reply.simple(&format!("STILL {}", self.own().map_or(0, |own| own.epoch)));
    }

    /// `CLUSTER INFO`
    pub(super) fn info(&self, reply: &mut Reply<'_>) {
        let assigned: usize = self.nodes.iter().map(|node| node.slots.len()).sum();
        let masters = self.nodes.iter().filter(|node| !node.slots.is_empty()).count();
        let fields: [(&str, &dyn std::fmt::Display); 11] = [
            ("state", &if self.is_ok { "ok" } else { "fail" }),
            ("slots_assigned", &assigned),
            ("slots_ok", &assigned.saturating_sub(self.leaderless)),
            ("slots_pfail", &0),
            ("slots_fail", &self.leaderless),
            ("known_nodes", &self.nodes.len()),
            ("size", &masters),
            ("current_epoch", &self.version),
            ("my_epoch", &self.own().map_or(0, |own| own.epoch)),
            ("copies_wanted", &self.copies.0),
            ("copies_placed", &self.copies.1),
        ];
        reply.verbatim(&fields.map(|(name, value)| format!("cluster_{name}:{value}\r\n")).concat());
    }

    /// `CLUSTER NODES`
    pub(super) fn nodes(&self, reply: &mut Reply<'_>) {
        reply.verbatim(&self.nodes.iter().map(|node| node.line() + "\n").collect::<String>());
    }

    /// `CLUSTER REPLICAS name`
    pub(super) fn replicas(&self, name: &str, reply: &mut Reply<'_>) -> Result {
        let found = self.nodes.iter().find(|node| node.entry.name == name);
        let master = found.ok_or_else(|| error(format!("Unknown node {name}")))?;
        if master.master.is_some() {
            return Err(error("The specified node is not a master"));
        }
        reply.bulks(self.replicas_of(master).map(|node| node.line()).collect::<Vec<_>>());
        Ok(())
    }

    /// `CLUSTER SLOTS`
    pub(super) fn slots(&self, reply: &mut Reply<'_>) {
        let nodes = self.nodes.iter();
        let mut ranges: Vec<_> =
            nodes.flat_map(|node| node.slots.ranges().map(move |range| (range, node))).collect();
        ranges.sort_by_key(|(range, _)| *range.start());
        reply.array(ranges.len());
        for (range, master) in ranges {
            let replicas = || self.replicas_of(master).filter(|node| node.health != Health::Down);
            reply.array(3 + replicas().count());
            reply.count((*range.start()).into());
            reply.count((*range.end()).into());
            for node in [master].into_iter().chain(replicas()) {
                let (host, port) = node.endpoint();
                reply.array(4);
                reply.bulk(host.as_bytes());
                reply.count(port.into());
                reply.bulk(node.entry.name.as_bytes());
                reply.map(0);
            }
        }
    }

    /// `CLUSTER SHARDS`
    pub(super) fn shards(&self, reply: &mut Reply<'_>) {
        let masters = || self.nodes.iter().filter(|node| node.master.is_none());
        reply.array(masters().count());
        for master in masters() {
            reply.map(2);
            reply.field("slots").array(2 * master.slots.ranges().count());
            let bounds = master.slots.ranges().flat_map(|range| [*range.start(), *range.end()]);
            for slot in bounds {
                reply.count(slot.into());
            }
            reply.field("nodes").array(1 + self.replicas_of(master).count());
            master.fields(reply);
            for node in self.replicas_of(master) {
                node.fields(reply);
            }
        }
    }
}

impl Shown {
    fn endpoint(&self) -> (&str, u16) {
        split_address(&self.entry.address).unwrap_or_default()
    }

    /// Returns the node's line of `CLUSTER NODES`.
    fn line(&self) -> String {
        let flags = [
            (self.is_own, "myself"),
            (self.master.is_none(), "master"),
            (self.master.is_some(), "slave"),
            (self.health == Health::Suspected, "fail?"),
            (self.health == Health::Down, "fail"),
            (self.entry.is_witness || self.entry.is_proxy, "nofailover"),
        ];
        let flags: Vec<&str> = flags.iter().filter(|flag| flag.0).map(|flag| flag.1).collect();
        let (host, port) = self.endpoint();
        let master = self.master.as_deref().unwrap_or("-");
        let (_, peer_port) = split_address(&self.entry.peer_address).unwrap_or_default();
        let link = if self.health == Health::Up { "connected" } else { "disconnected" };
        let Shown { entry: NodeEntry { name, .. }, epoch, slots, .. } = self;
        let flags = flags.join(",");
        let slots =
            if slots.is_empty() { String::new() } else { format!(" {slots}").replace(',', " ") };
        format!("{name} {host}:{port}@{peer_port} {flags} {master} 0 0 {epoch} {link}{slots}")
    }

    /// Writes the node's part of `CLUSTER SHARDS`.
    fn fields(&self, reply: &mut Reply<'_>) {
        let (host, port) = self.endpoint();
        let role = if self.master.is_some() { "replica" } else { "master" };
        let health = if self.health == Health::Down { "fail" } else { "online" };
        reply.map(7);
        reply.field("id").bulk(self.entry.name.as_bytes());
        reply.field("port").count(port.into());
        reply.field("ip").bulk(host.as_bytes());
        reply.field("endpoint").bulk(host.as_bytes());
        reply.field("role").bulk(role.as_bytes());
        // A node has one log for each of its groups, so there is no single offset.
        reply.field("replication-offset").count(0);
        reply.field("health").bulk(health.as_bytes());
    }
}

/// Returns the up-to-date store from which this node serves `slot`, if there is one.
async fn store_of(context: &Context<'_>, slot: u16) -> Result<Option<Arc<Store>>> {
    let holds = |store: &Arc<Store>| {
        store.redis().slots.ownership().is_some_and(|ownership| ownership.held().contains(slot))
    };
    let mut stores = context.core.serving(context.state.route.database()).into_iter();
    let Some(store) = stores.find(holds) else { return Ok(None) };
    if !store.catch_up(context.core.write_timeout()).await {
        return Err(coded_error("CLUSTERDOWN the group of the slot has no majority"));
    }
    Ok(Some(store))
}

/// `CLUSTER COUNTKEYSINSLOT slot`
pub(super) async fn count_keys(context: &Context<'_>, slot: u16, reply: &mut Reply<'_>) -> Result {
    let store = store_of(context, slot).await?;
    reply.unsigned(store.map_or(0, |store| store.redis().slots.usage(slot).keys));
    Ok(())
}

/// `CLUSTER GETKEYSINSLOT slot count`
pub(super) async fn keys(
    cluster: &ClusterState,
    context: &Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let count = parse_integer(args.at(3)).and_then(|count| usize::try_from(count).ok());
    let (Ok(slot @ ..SLOT_COUNT), Some(count)) = (slot(args.at(2)), count) else {
        return Err(error("Invalid slot or number of keys"));
    };

    // `redis-cli` migrates the listed keys one by one. With none, it goes on to `SETSLOT NODE`.
    let is_migrating = cluster.hints().migrating.contains(slot);
    let store = if is_migrating { None } else { store_of(context, slot).await? };
    let keys = match store {
        None => Vec::new(),
        Some(store) => {
            slow::run(move |switch| {
                let budget = Budget::stopped_by(switch);
                with_view(&store, |view| {
                    let redis = store.redis();
                    let mut scratch = Vec::new();
                    let source = Source::View(view);
                    let database = redis.directory.get(0);
                    let reader =
                        Reader::new(source, database, 0, 0, &mut scratch).at(store.expiry_time());
                    keys_in_slot(
                        &reader.owning(redis.slots.ownership()).within(&budget),
                        slot,
                        count,
                    )
                })
            })
            .await?
        }
    };

    reply.bulks(&keys);
    Ok(())
}
