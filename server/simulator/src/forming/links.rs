//! Simulates the links between members, and drives the controllers that talk over them.
//!
//! A *link* is one direction of a connection between two running members, and opens after a
//! successful call. A *controller* is the real code that agrees on the cluster map by Paxos.

use easy_ext::ext;
use strandline_replication::cluster::joining::Position;
use strandline_replication::cluster::{ControlEffects, ControlInput, MapChange};
use strandline_replication::group::NodeId;
use strandline_simulation::world::time::Time;
use strandline_simulation::world::violation::CheckResult;

use super::audit::FormingChecks;
use super::machine::{MachineLifecycle, Member};
use super::{Event, FormingRun, Host, ProcessEvent, TICK, World, address};

/// One direction between two running members of a cluster.
#[derive(Clone, Copy)]
pub(super) struct Link {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    /// When the last message arrived.
    pub(super) heard: Option<Time>,
}

#[derive(Debug)]
pub(crate) enum Payload {
    Control(Vec<u8>),
    Datagram(Vec<u8>),
    Report(Position),
}

#[ext(NodeLinks)]
pub(super) impl World {
    /// Opens a link that the process `run_id` on `to` has approved.
    fn open_link(&mut self, from: Host, to: Host, run_id: u64) -> CheckResult {
        let is_new = self.is_running(to, run_id) && !self.state.links.contains_key(&(from, to));
        let places = self.place(from).zip(self.place(to)).filter(|_| is_new);
        let Some((sender, receiver)) = places else { return Ok(()) };

        self.check_link(from, to)?;
        self.state
            .links
            .insert((from, to), Link { from: sender.node, to: receiver.node, heard: None });
        self.control(from, ControlInput::Connected(receiver.node))
    }

    /// Closes the link to `to` of any process of `node` that does not run on `caller`.
    fn displace_twin(
        &mut self,
        caller: Host,
        node: NodeId,
        to: Host,
        has_moved: bool,
    ) -> CheckResult {
        let mut links = self.state.links.iter();
        let found =
            links.find(|(ends, link)| ends.1 == to && ends.0 != caller && link.from == node);
        let Some((&ends, &link)) = found else { return Ok(()) };

        self.check_displacement(link, has_moved)?;
        self.state.links.remove(&ends);
        self.control(ends.0, ControlInput::Disconnected(link.to))
    }

    fn close_links(&mut self, host: Host) -> CheckResult {
        let ends =
            self.state.links.keys().copied().filter(|(from, to)| *from == host || *to == host);
        for ends in ends.collect::<Vec<_>>() {
            self.close_link(ends)?;
        }
        Ok(())
    }

    fn close_link(&mut self, (from, to): (Host, Host)) -> CheckResult {
        let Some(link) = self.state.links.remove(&(from, to)) else { return Ok(()) };
        if !self.network.is_cut(from, to) {
            self.member(to).expect("a link joins members").processes.disconnect(link.from);
        }
        self.control(from, ControlInput::Disconnected(link.to))
    }

    fn tick(&mut self, host: Host) -> CheckResult {
        self.schedule(host, TICK, ProcessEvent::Tick);
        self.control(host, ControlInput::Tick)
    }

    /// A member's periodic work: it reports its position, announces its address, and writes.
    fn keep_up(&mut self, host: Host) -> CheckResult {
        let token = self.next_serial();
        let member = self.member(host).expect("the node is a member");
        let id = member.controller.own();
        let position = Member::position(&member.controller);
        let was_writing = std::mem::replace(&mut member.is_writing, true);

        let links = self.state.links.iter().filter(|((from, _), _)| *from == host);
        for (ends, link) in links.map(|(ends, link)| (*ends, *link)).collect::<Vec<_>>() {
            self.send(host, link.to, Payload::Report(position));
            // A connection across a partition times out after a while.
            if self.network.is_cut(ends.0, ends.1) && self.random.chance(150) {
                self.close_link(ends)?;
            }
        }

        let announce =
            MapChange::MoveNode { id, address: String::new(), peer_address: address(host) };
        self.control(host, ControlInput::Suggest(announce))?;
        if was_writing {
            return Ok(());
        }

        let change =
            MapChange::SetBalancing { groups_per_node: None, rebuild_after_ms: Some(token) };
        self.control(host, ControlInput::Change { token, change })
    }

    /// Delivers one input to the controller on `host`, if there is one, and handles its effects.
    fn control(&mut self, host: Host, input: ControlInput) -> CheckResult {
        let now = self.queue.now();
        let is_stranger = self.state.machines[&host].directory.is_stranger();
        let Some(member) = self.member(host) else { return Ok(()) };
        let (cluster, own) = member.identity();
        let mut effects = ControlEffects::default();
        member
            .controller
            .step_and_save(now.0, input, &mut effects)
            .expect("links stay within a cluster");

        member.review_locations();
        member.is_writing &= effects.results.is_empty();
        if effects.results.iter().any(|(_, result)| result.is_ok()) {
            member.last_write = Some(now);
            self.stats.acknowledged += 1;
            self.state.audit.acknowledged(cluster, is_stranger, now)?;
        }
        if let Some(map) = effects.map {
            self.state.audit.adopted(own, &map)?;
        }

        for (to, bytes) in effects.messages {
            self.send(host, to, Payload::Control(bytes));
        }
        for (to, bytes) in effects.datagrams {
            self.send(host, to, Payload::Datagram(bytes));
        }
        Ok(())
    }

    fn send(&mut self, from: Host, node: NodeId, payload: Payload) {
        let found = self.state.links.iter().find(|(ends, link)| ends.0 == from && link.to == node);
        let Some((&(_, to), _)) = found else { return };

        let event = ProcessEvent::Message { from, run_id: self.process_on(from).run_id, payload };
        let run_id = self.process_on(to).run_id;
        self.transmit(from, to, Event::Process { host: to, run_id, event });
    }

    fn on_message(
        &mut self,
        (from, run_id): (Host, u64),
        host: Host,
        payload: Payload,
    ) -> CheckResult {
        let now = self.queue.now();
        let is_sender_running = self.is_running(from, run_id);
        let link = self.state.links.get_mut(&(from, host)).filter(|_| is_sender_running);
        let Some(link) = link else { return Ok(()) };
        link.heard = Some(now);
        let peer = link.from;
        self.member(host).expect("a link joins members").processes.hear(peer, now.0);

        match payload {
            Payload::Control(bytes) => self.control(host, ControlInput::Received(peer, bytes)),
            Payload::Datagram(bytes) => self.control(host, ControlInput::Datagram(peer, bytes)),
            Payload::Report(position) => {
                let directory = &mut self.machine(host).directory;
                directory.positions.record(peer, run_id, &[position]);
                directory.reports.insert(peer, (run_id, position));
                Ok(())
            }
        }
    }
}
