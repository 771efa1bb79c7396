//! Drives each node's controller, and connects it to the node's replica.
//!
//! The controller shares the fate of the replica's process: it is paused and killed with it. Its
//! steps cost no simulated time, because it has its own thread in a real node. Its saves take as long
//! as the disk needs.

use std::path::Path;
use std::sync::Arc;

use easy_ext::ext;
use strandline_disk::Disk;
use strandline_replication::cluster::{
    ClusterMap, ControlConfig, ControlEffects, ControlInput, Controller, DirectoryId, MapChange,
};
use strandline_replication::group::{Effects, GroupId, Input, NodeId, NodeInfo};
use strandline_replication::{DiskTask, Error, Outcome, ReplicaId, Result, Role};
use strandline_simulation::driver::node::DIR;
use strandline_simulation::driver::options::node_list;
use strandline_simulation::driver::{DriverEvent, ProcessEvent};
use strandline_simulation::world::network::{Delivery, Network};
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::SECOND;
use strandline_simulation::world::violation::{CheckResult, Checker, Violation, ensure};

use crate::simulation::checkers::in_sync::InSyncCheck;
use crate::simulation::faults::modes::FirstMode;
use crate::simulation::replicas::{NodeController, ReplicaChecks};
use crate::simulation::{Event, Simulation};

#[ext(Controllers)]
pub(crate) impl Simulation {
    /// Opens or creates a node's controller. A node that has no map and is not a new founder needs
    /// another that admits it.
    fn open_controller(
        &mut self,
        id: ReplicaId,
        disk: &Arc<dyn Disk>,
    ) -> Result<Option<Controller>> {
        let dir = Path::new(DIR);
        let seed = self.node(id).random.next_u64();
        let config = ControlConfig::new(self.swarm.shape.tick, seed);
        if let Some(controller) = Controller::open(disk.clone(), dir, config.clone())? {
            return Ok(Some(controller));
        }

        // A founder that has run before may have made promises, so it needs a new directory id.
        let is_new_founder = id.0 <= self.swarm.shape.replicas && !self.nodes[&id].has_existed;
        let (directory, map) = match self.map_for_admission(id) {
            _ if is_new_founder => (DirectoryId(id.0), self.first_map()),
            Some(map) => (DirectoryId(seed), map.clone()),
            None => return Ok(None),
        };
        Controller::create(disk.clone(), dir, config, NodeId::hosting(id), directory, map).map(Some)
    }

    /// Returns the map on which the founders have agreed. A first directory has its node's id.
    fn first_map(&self) -> ClusterMap {
        let count = self.swarm.shape.replicas;
        ClusterMap::founding(&node_list(ReplicaId(1), count, &self.swarm))
            .with_mode(self.swarm.mode())
            .with_directories((1..=count).map(|id| (NodeId(id), DirectoryId(id))))
    }

    /// Returns the map with which a running node would admit `id` if its directory had none. The
    /// map may be out of date, and each start asks another node.
    fn map_for_admission(&self, id: ReplicaId) -> Option<&ClusterMap> {
        let reachable = self.nodes.values().filter(|peer| !self.network.is_cut(peer.id, id));
        let maps: Vec<_> = reachable
            .filter_map(|peer| Some(peer.controller()?.map()))
            .filter(|map| map.nodes.contains_key(&NodeId::hosting(id)))
            .collect();

        let turn = usize::try_from(self.nodes[&id].lifetime - 1).unwrap_or(0);
        Some(maps[turn.checked_rem(maps.len())?].as_ref())
    }

    /// Gives a replica that has just opened the map from its node's directory.
    fn start_control(&mut self, id: ReplicaId) -> CheckResult {
        let Some(map) = self.nodes[&id].controller().map(Controller::map) else { return Ok(()) };
        self.state.maps.adopted(NodeId::hosting(id), map)?;
        self.apply_map(id, map.clone())
    }

    /// Gives a map to a node's replica. Like a server, the node then applies the users in it, and
    /// waits until it could acknowledge them to a client.
    fn apply_map(&mut self, id: ReplicaId, map: Arc<ClusterMap>) -> CheckResult {
        let version = map.version;
        self.step(id, Input::Map(map))?;
        self.control(id, ControlInput::UsersApplied(version))?;
        self.control(id, ControlInput::AwaitUsers { token: version })
    }

    /// Checks the users of all nodes that would serve a client now.
    fn check_leases(&self) -> CheckResult {
        for (id, node) in &self.nodes {
            if let Some(controller) = node.controller()
                && controller.lease_end_us() > node.clock.steady_us(self.queue.now())
            {
                self.state.maps.check_lease(NodeId::hosting(*id), controller.map())?;
            }
        }
        Ok(())
    }

    /// Passes the changes of role and the wishes of a replica to its controller.
    fn inform_controller(&mut self, id: ReplicaId, effects: Effects) -> CheckResult {
        for outcome in effects.outcomes {
            if let Outcome::RoleChanged { role, term, .. } = outcome {
                let term = (role == Role::Leader).then_some(term);
                self.control(id, ControlInput::Leading(GroupId::FIRST, term))?;
            }
        }
        for change in effects.map_changes {
            self.suggest(id, change)?;
        }
        Ok(())
    }

    /// Asks a node's controller for a change of the map.
    fn suggest(&mut self, id: ReplicaId, change: MapChange) -> CheckResult {
        self.control(id, ControlInput::Suggest(change))
    }

    /// Delivers one input to a node's controller and handles all of its effects.
    fn control(&mut self, id: ReplicaId, input: ControlInput) -> CheckResult {
        let Some(node) = self.nodes.get(&id) else { return Ok(()) };
        let steady_us = node.clock.steady_us(self.queue.now());
        let Some(local) = self.local(id) else { return Ok(()) };
        let mut effects = ControlEffects::default();
        let stepped = local.controller.step(steady_us, input, &mut effects);
        for task in effects.disk_tasks {
            let delay = self.random.below(100);
            self.schedule_in(id, delay, ProcessEvent::Scenario(Event::ControllerSaves(id, task)));
        }

        let controller = self.nodes[&id].controller().expect("the node runs");
        self.state.maps.observe(NodeId::hosting(id), controller)?;
        match stepped {
            Ok(()) => {}
            Err(Error::Message { reason, .. }) => self.refuse_message(id, &reason)?,
            Err(error @ Error::Identity { .. }) => {
                return Err(Violation::new(Checker::Map, format!("on node {id}: {error}")));
            }
            Err(error) => self.trace(|| format!("{id} cannot save its map: {error}")),
        }

        for (version, _) in effects.results.iter().filter(|(_, result)| result.is_ok()) {
            self.state.maps.acknowledge_users(*version);
        }
        self.check_leases()?;

        let messages = effects.messages.into_iter().map(|message| (message, false));
        let datagrams = effects.datagrams.into_iter().map(|datagram| (datagram, true));
        for ((to, bytes), is_datagram) in messages.chain(datagrams) {
            self.send_control(id, ReplicaId(to.0), bytes, is_datagram);
        }
        if let Some(map) = effects.map {
            self.trace(|| format!("{id} adopts map {}: {:?}", map.version, map.groups));
            self.stats.maps_adopted += 1;
            self.state.maps.adopted(NodeId::hosting(id), &map)?;
            self.check_in_sync()?;
            self.apply_map(id, map)?;
        }
        if let Some(liveness) = effects.liveness {
            self.trace(|| format!("{id} sees {:?}", liveness.nodes));
            let is_excused = liveness.suspected.is_empty() || !self.has_only_datagram_faults();
            ensure!(
                is_excused,
                Suspicion,
                "node {id} suspects running nodes: {:?}",
                liveness.nodes
            );
            self.step(id, Input::Suspected(liveness.suspected.clone()))?;
        }
        Ok(())
    }

    /// Runs a controller's disk task, and reports back after the time that it takes.
    fn save_map(&mut self, id: ReplicaId, task: DiskTask) -> CheckResult {
        self.stats.disk_tasks += 1;
        let before = self.nodes[&id].disk_use();
        let done = Event::ControlArrives(id, ControlInput::DiskDone(task.run()));
        if self.nodes[&id].disk.is_down() {
            return self.dies(id, "in its controller");
        }

        let duration = self.disk_time(id, before);
        self.schedule_in(id, duration, ProcessEvent::Scenario(done));
        Ok(())
    }

    fn send_control(&mut self, from: ReplicaId, to: ReplicaId, bytes: Vec<u8>, is_datagram: bool) {
        let now = self.queue.now();
        let misses_maps = self.state.misses_maps_until.get(&to).is_some_and(|until| now < *until);
        if !self.nodes.contains_key(&to) || misses_maps && !is_datagram {
            return;
        }

        let input = if is_datagram { ControlInput::Datagram } else { ControlInput::Received };
        let send = if is_datagram { Network::send_datagram } else { Network::send };
        for Delivery { at, bytes } in send(&mut self.network, now, from, to, bytes) {
            let event = Event::ControlArrives(to, input(NodeId::hosting(from), bytes));
            self.queue.at(at, DriverEvent::Packet { from, to, event });
        }
    }

    /// Whether lost, repeated and reordered datagrams are all that has gone wrong in this run. No
    /// node may then be suspected, and no leader may be replaced.
    fn has_only_datagram_faults(&self) -> bool {
        let is_fault =
            |class: &FaultClass| !matches!(class, FaultClass::Chain | FaultClass::CommitAll);
        self.has_faults && self.swarm.classes().filter(is_fault).eq([FaultClass::DatagramLoss])
    }

    /// Checks that an election is not the result of lost datagrams.
    fn check_failover(&self, id: ReplicaId) -> CheckResult {
        let is_early = self.stats.elections == 1 || self.queue.now().0 <= 2 * SECOND;
        let is_excused = is_early || !self.has_only_datagram_faults();
        ensure!(is_excused, Suspicion, "replica {id} has replaced a healthy leader");
        Ok(())
    }

    /// Makes several nodes propose different changes at the same moment. Each replaces the users,
    /// or gives a node a new address for clients, which nothing in the simulation uses.
    fn propose_competing_changes(&mut self) -> CheckResult {
        for id in self.running() {
            if !self.is_ready(id) || self.random.chance(300) {
                continue;
            }
            if let Some(controller) = self.nodes[&id].controller() {
                let before = controller.map().users.clone();
                let after = self.next_serial().to_le_bytes().to_vec();
                self.suggest(id, MapChange::SetUsers { before, after })?;
            }
            for _ in 0..=self.random.below(3) {
                let address = format!("client-{}:1", self.next_serial());
                let NodeInfo { id: node, peer_address, .. } = self.node_info(id);
                self.suggest(id, MapChange::MoveNode { id: node, address, peer_address })?;
            }
        }
        Ok(())
    }

    /// Acts as the operator who lists each new node in the map, in the order of their ids.
    fn list_new_nodes(&mut self) -> CheckResult {
        let Some(next) = self.state.maps.newest().map(|map| ReplicaId(map.last_node + 1)) else {
            return Ok(());
        };
        let running = self.running();
        if !self.nodes.contains_key(&next) || running.is_empty() {
            return Ok(());
        }
        let via = self.pick(&running);
        self.suggest(via, MapChange::add_node(&self.node_info(next)))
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
