//! Drives each node's controller, and connects it to the node's replica.
//!
//! The controller shares the fate of the replica's process: it is paused and killed with it. Its
//! work costs no simulated time, because it has its own thread in a real node.

use std::sync::Arc;

use strandline_replication::cluster::{ClusterMap, ControlEffects, ControlInput, MapChange};
use strandline_replication::group::{Input, NodeId, NodeInfo};
use strandline_replication::{Error, ReplicaId};

use crate::simulation::{Event, Phase, Simulation};
use crate::world::network::Delivery;
use crate::world::swarm::FaultClass;
use crate::world::time::SECOND;
use crate::world::violation::{CheckResult, Checker, Violation};

impl Simulation {
    /// Returns the map with which a running node would admit `id` if its directory had none. The
    /// map may be out of date, and each start asks another node.
    pub(crate) fn map_for_admission(&self, id: ReplicaId) -> Option<Arc<ClusterMap>> {
        let reachable = self.nodes.values().filter(|peer| !self.network.is_cut(peer.id, id));
        let maps: Vec<_> = reachable
            .filter_map(|peer| Some(peer.controller.as_ref()?.map()))
            .filter(|map| map.nodes.contains_key(&NodeId::hosting(id)))
            .collect();

        let turn = usize::try_from(self.nodes[&id].lifetime).unwrap_or(0);
        Some(maps[turn.checked_rem(maps.len())?].clone())
    }

    /// Gives a replica that has just opened the map from its node's directory.
    pub(crate) fn start_control(&mut self, id: ReplicaId) -> CheckResult {
        let controller = self.nodes[&id].controller.as_ref();
        let Some(map) = controller.map(|controller| controller.map()).cloned() else {
            return Ok(());
        };
        self.maps.adopted(NodeId::hosting(id), &map)?;
        self.process(id, Input::Map(map))
    }

    /// Delivers one input to a node's controller and handles all of its effects.
    pub(crate) fn control(&mut self, id: ReplicaId, input: ControlInput) -> CheckResult {
        let node = self.node(id);
        let Some(controller) = &mut node.controller else { return Ok(()) };
        let mut effects = ControlEffects::default();
        let stepped = controller.step(input, &mut effects);
        if node.disk.is_down() {
            return self.dies(id, "in its controller");
        }
        if let Some(controller) = &self.nodes[&id].controller {
            self.maps.observe(NodeId::hosting(id), controller)?;
        }
        match stepped {
            Ok(()) => {}
            Err(Error::Message { .. }) => self.stats.messages_refused += 1,
            Err(error @ Error::Identity { .. }) => {
                return Err(Violation::new(Checker::Map, format!("on node {id}: {error}")));
            }
            Err(error) => self.trace(|| format!("{id} cannot save its map: {error}")),
        }
        let messages = effects.messages.into_iter().map(|message| (message, false));
        let datagrams = effects.datagrams.into_iter().map(|datagram| (datagram, true));
        for ((to, bytes), is_datagram) in messages.chain(datagrams) {
            self.send_control(id, ReplicaId(to.0), bytes, is_datagram);
        }
        if let Some(map) = effects.map {
            self.trace(|| format!("{id} adopts map {}: {:?}", map.version, map.groups));
            self.stats.maps_adopted += 1;
            self.maps.adopted(NodeId::hosting(id), &map)?;
            self.check_in_sync()?;
            self.process(id, Input::Map(map))?;
        }
        if let Some(liveness) = effects.liveness {
            self.trace(|| format!("{id} sees {:?}", liveness.nodes));
            if !liveness.suspected.is_empty() && self.has_only_datagram_faults() {
                let reason = format!("node {id} suspects running nodes: {:?}", liveness.nodes);
                return Err(Violation::new(Checker::Suspicion, reason));
            }
            self.process(id, Input::Suspected(liveness.suspected.clone()))?;
        }
        Ok(())
    }

    fn send_control(&mut self, from: ReplicaId, to: ReplicaId, bytes: Vec<u8>, is_datagram: bool) {
        let now = self.queue.now();
        if self.nodes.get(&to).is_none_or(|node| !is_datagram && now < node.misses_maps_until) {
            return;
        }
        let deliveries = match is_datagram {
            true => self.network.send_datagram(now, from, to, bytes),
            false => self.network.send(now, from, to, bytes),
        };
        for Delivery { at, bytes } in deliveries {
            self.queue.at(at, Event::ControlArrives { from, to, bytes, is_datagram });
        }
    }

    /// Whether lost, repeated and reordered datagrams are all that has gone wrong in this run. No
    /// node may then be suspected, and no leader may be replaced.
    pub(crate) fn has_only_datagram_faults(&self) -> bool {
        let is_fault =
            |class: &FaultClass| !matches!(class, FaultClass::Chain | FaultClass::CommitAll);
        self.phase == Phase::Faults
            && self.swarm.classes().filter(is_fault).eq([FaultClass::DatagramLoss])
    }

    /// Checks that an election is not the result of lost datagrams.
    pub(crate) fn check_failover(&self, id: ReplicaId) -> CheckResult {
        let is_settled = self.leaders.count() > 0 && self.queue.now().0 > 2 * SECOND;
        if is_settled && self.has_only_datagram_faults() {
            let reason = format!("replica {id} has replaced a healthy leader");
            return Err(Violation::new(Checker::Suspicion, reason));
        }
        Ok(())
    }

    /// Makes several nodes propose different changes at the same moment. Each gives a node a new
    /// address for clients, which nothing in the simulation uses.
    pub(crate) fn propose_competing_changes(&mut self) -> CheckResult {
        for id in self.running() {
            if self.nodes[&id].ready_at > self.queue.now() || self.random.chance(300) {
                continue;
            }
            for _ in 0..=self.random.below(3) {
                self.tokens += 1;
                let address = format!("client-{}:1", self.tokens);
                let NodeInfo { id: node, peer_address, .. } = self.node_info(id);
                let change = MapChange::MoveNode { id: node, address, peer_address };
                self.control(id, ControlInput::Suggest(change))?;
            }
        }
        Ok(())
    }

    /// Acts as the operator who lists each new node in the map, in the order of their ids.
    pub(crate) fn list_new_nodes(&mut self) -> CheckResult {
        let Some(next) = self.maps.newest().map(|map| ReplicaId(map.last_node + 1)) else {
            return Ok(());
        };
        let running = self.running();
        if !self.nodes.contains_key(&next) || running.is_empty() {
            return Ok(());
        }
        let via = running[self.random.index(running.len())];
        self.control(via, ControlInput::Suggest(MapChange::add_node(&self.node_info(next))))
    }

    fn node_info(&self, id: ReplicaId) -> NodeInfo {
        NodeInfo {
            id: NodeId::hosting(id),
            address: String::new(),
            peer_address: format!("localhost:{id}"),
            is_witness: self.swarm.is_witness(id),
        }
    }
}
