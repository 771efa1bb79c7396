//! Publishes Sentinel's events to the subscribers of this node.
//!
//! Every node compares its own view with the previous one, so a client hears of a failover from
//! whichever node it is connected to.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_node::{GroupId, NodeId};
use strandline_replication::cluster::Health;

use super::{Master, View};
use crate::core::Core;

/// The interval between two comparisons. It adds to the time in which a client learns of a failover.
const INTERVAL: Duration = Duration::from_millis(20);

/// A channel and a message.
type Event = (&'static str, String);

/// The state of one master that subscribers have been told about.
#[derive(Debug, Default)]
struct Announced {
    /// The last known leader, with its host and port. The node may since have left the cluster.
    leader: Option<(NodeId, String)>,
    health: BTreeMap<NodeId, Health>,
}

/// Runs until the server is dropped.
pub(super) async fn publish(core: Weak<Core>) {
    // Clients with and without TLS are told of different ports.
    let mut plain = BTreeMap::new();
    let mut tls = BTreeMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(core) = core.upgrade() else { return };
        publish_changes(&core, false, &mut plain);
        if core.config().tls_port != 0 {
            publish_changes(&core, true, &mut tls);
        }
    }
}

/// Tells the clients that use TLS, or the others, how the view differs from `announced`.
fn publish_changes(core: &Core, is_tls: bool, announced: &mut BTreeMap<GroupId, Announced>) {
    let Some(view) = View::of(core, is_tls) else { return };
    announced.retain(|group, _| view.map.groups.contains_key(group));
    let events: Vec<Event> = (view.masters.iter())
        .flat_map(|master| announced.entry(master.group).or_default().update(&view, master))
        .collect();
    if events.is_empty() {
        return;
    }

    let mut clients = core.clients.all();
    clients.retain(|client| client.is_tls.load(Ordering::Relaxed) == is_tls);
    let forward_port = core.config().forward_port;
    clients.retain(|client| !client.local_address.has_port(forward_port));
    let ids = clients.iter().map(|client| client.id).collect();
    for (channel, message) in events {
        core.broker.publish_to(&ids, channel.as_bytes(), message.as_bytes());
    }
}

impl Announced {
    fn update(&mut self, view: &View, master: &Master) -> Vec<Event> {
        let mut events = Vec::new();
        for &node in &master.data_nodes {
            let now = view.health(node);
            let before = self.health.insert(node, now);
            if before.is_none() && self.leader.is_some() {
                events.push(("+slave", self.describe(view, master, node)));
            }
            let changes = health_channels(before.unwrap_or(now), now);
            events.extend(changes.map(|channel| (channel, self.describe(view, master, node))));
        }
        self.health.retain(|node, _| master.data_nodes.contains(node));

        let Some(leader) = master.leader else { return events };
        let new = spaced_address(view, leader);
        if let Some((_, old)) =
            self.leader.replace((leader, new.clone())).filter(|(previous, _)| *previous != leader)
        {
            events.push(("+failover-end", format!("master {} {old}", master.name)));
            events.push(("+switch-master", format!("{} {old} {new}", master.name)));
            events.extend(
                master.replicas().map(|node| ("+slave", self.describe(view, master, node))),
            );
        }
        events
    }

    /// Names a node in the form that Sentinel's messages use.
    fn describe(&self, view: &View, master: &Master, node: NodeId) -> String {
        let name = &master.name;
        let address = spaced_address(view, node);
        match &self.leader {
            Some((leader, at)) if *leader != node => {
                format!("slave {} {address} @ {name} {at}", view.addresses[&node])
            }
            _ => format!("master {name} {address}"),
        }
    }
}

fn spaced_address(view: &View, node: NodeId) -> String {
    <[_; 2]>::from(view.address(node)).join(" ")
}

/// Returns the channels that report a change of health.
fn health_channels(before: Health, now: Health) -> impl Iterator<Item = &'static str> {
    let changes = [
        ("+sdown", before == Health::Up && now != Health::Up),
        ("+odown", before != Health::Down && now == Health::Down),
        ("-odown", before == Health::Down && now != Health::Down),
        ("-sdown", before != Health::Up && now == Health::Up),
    ];
    changes.into_iter().filter_map(|(channel, has_changed)| has_changed.then_some(channel))
}
