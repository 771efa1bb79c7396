//! The simulated machines: the data directory of each, and the process that runs on it.
//!
//! A machine keeps its address, while the operator may wipe its directory or replace it with a
//! copy. A process is waiting for a cluster, a member of one, or fenced. Its `run_id` number tells
//! it apart from earlier processes on the same machine.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use easy_ext::ext;
use strandline_disk::SimulatedDisk;
use strandline_replication::cluster::joining::{
    Affiliation, Applicant, Duplicates, Introduction, Locations, PeerPositions, Position,
    Processes, Replies, Standing, Starts,
};
use strandline_replication::cluster::{
    ClusterMap, ControlConfig, Controller, DirectoryId, NodeEntry,
};
use strandline_replication::group::{ClusterId, NodeId};
use strandline_simulation::world::time::{MILLISECOND, SECOND, Time};
use strandline_simulation::world::violation::CheckResult;

use super::links::NodeLinks;
use super::{FormingRun, HOSTS, Host, LISTED, ProcessEvent, TICK, World, address};

const DIR: &str = "/node";

/// A member knows a leader for this long after it has acknowledged a write.
pub(super) const LEADER_VALID: u64 = 1500 * MILLISECOND;

/// A waiting node remembers a cluster that has called it for this long.
const CONTACT_VALID: u64 = 5 * SECOND;

/// A node's directory. Only the cluster map is on the simulated disk.
#[derive(Clone)]
pub(super) struct Directory {
    pub(super) disk: Arc<SimulatedDisk>,
    pub(super) id: DirectoryId,
    /// The machines in the node's setting `join`.
    pub(super) join: Vec<Host>,
    /// Whether it holds a standalone store.
    pub(super) has_data: bool,
    /// The cluster whose map it holds.
    pub(super) cluster: Option<ClusterId>,
    /// The time since which it has been on its machine with these contents.
    pub(super) since: Time,
    pub(super) is_fenced: bool,
    pub(super) starts: Starts,
    pub(super) positions: PeerPositions,
    /// The audit's copy of `positions`: the last report of each peer, with its run.
    pub(super) reports: BTreeMap<NodeId, (u64, Position)>,
}

impl Directory {
    /// Whether its node has another list than the other machines.
    pub(super) fn is_stranger(&self) -> bool {
        self.join != LISTED
    }

    pub(super) fn empty(id: u64) -> Directory {
        Directory {
            disk: SimulatedDisk::new(id),
            id: DirectoryId(id),
            join: LISTED.into(),
            has_data: false,
            cluster: None,
            since: Time(0),
            is_fenced: false,
            starts: Starts::default(),
            positions: PeerPositions::default(),
            reports: BTreeMap::new(),
        }
    }
}

pub(super) struct Machine {
    pub(super) directory: Directory,
    pub(super) snapshot: Option<Directory>,
    pub(super) process: Option<Process>,
}

pub(super) struct Process {
    pub(super) run_id: u64,
    pub(super) started: Time,
    pub(super) stage: Stage,
}

pub(super) enum Stage {
    Waiting(Waiting),
    Member(Box<Member>),
    Fenced,
}

#[derive(Default)]
pub(super) struct Waiting {
    /// When the current round of calls began. Answers to earlier calls have timed out.
    pub(super) round: Time,
    pub(super) replies: Replies,
    /// The member that has last called, whom it expected here, and when.
    pub(super) contact: Option<(Host, (ClusterId, NodeId), Time)>,
    /// Whether an operator has run `cluster init`.
    pub(super) must_init: bool,
    /// Whether every handshake with it fails, until `cluster init` has reported that.
    pub(super) has_wrong_credential: bool,
}

impl Waiting {
    pub(super) fn contact(&self, now: Time) -> Option<(Host, (ClusterId, NodeId))> {
        let (host, expects, time) = self.contact?;
        (now.since(time) < CONTACT_VALID).then_some((host, expects))
    }
}

pub(super) struct Member {
    pub(super) controller: Controller,
    pub(super) at_start: Position,
    pub(super) processes: Processes,
    pub(super) locations: Locations,
    pub(super) duplicates: Duplicates,
    /// The last time that each peer has answered a request for a link.
    pub(super) answered: BTreeMap<NodeId, Time>,
    pub(super) is_writing: bool,
    pub(super) last_write: Option<Time>,
    /// For the audit: whether another process has had the same identity at the same time.
    pub(super) has_twin: bool,
}

impl Member {
    pub(super) fn position(controller: &Controller) -> Position {
        let index = controller.map().version;
        Position { group: Position::MAP, directory: controller.directory(), index }
    }

    pub(super) fn review_locations(&mut self) {
        self.locations.review(self.controller.map(), &self.controller.liveness().suspected);
    }

    pub(super) fn identity(&self) -> (ClusterId, NodeId) {
        (self.controller.map().cluster, self.controller.own())
    }
}

impl Machine {
    pub(super) fn new(directory: Directory) -> Machine {
        Machine { directory, snapshot: None, process: None }
    }

    pub(super) fn member(&self) -> Option<&Member> {
        match &self.process.as_ref()?.stage {
            Stage::Member(member) => Some(member),
            _ => None,
        }
    }

    /// Returns a snapshot of the directory, as a hypervisor takes it. A member that is a majority by
    /// itself is not copied, because its copy asks no peer that could notice.
    pub(super) fn copy(&self) -> Option<Directory> {
        let needs_peers = self.member().is_some_and(|one| one.controller.map().acceptors.len() > 1);
        if self.directory.cluster.is_some() && !needs_peers {
            return None;
        }

        let disk = self.directory.disk.fork(self.directory.id.0);
        disk.power_cut();
        Some(Directory { disk, ..self.directory.clone() })
    }

    pub(super) fn describe(&self) -> String {
        let Some(member) = self.member() else {
            let Directory { has_data, is_fenced, .. } = self.directory;
            return format!("no member (data: {has_data}, fenced: {is_fenced})");
        };

        let (cluster, node) = member.identity();
        format!("node {node} of cluster {cluster}, last write at {:?}", member.last_write)
    }
}

#[ext(MachineLifecycle)]
pub(super) impl World {
    fn start(&mut self, host: Host) -> CheckResult {
        if self.state.machines[&host].process.is_some() {
            return Ok(());
        }

        let run_id = self.next_serial();
        let started = self.queue.now();
        let stage = Stage::Waiting(Waiting::default());
        self.machine(host).process = Some(Process { run_id, started, stage });
        self.schedule(host, TICK, ProcessEvent::Tick);
        self.schedule(host, 0, ProcessEvent::Round);
        self.trace(|| format!("{host} starts run {run_id}"));

        let config = self.control_config();
        let directory = &self.state.machines[&host].directory;
        if directory.is_fenced {
            self.process_on(host).stage = Stage::Fenced;
            return Ok(());
        }
        let opened = Controller::open(directory.disk.mount(), Path::new(DIR), config);
        opened.expect("the disk has no faults").map_or(Ok(()), |found| self.serve(host, found))
    }

    /// Makes a waiting node a member, by saving its first map.
    fn save_map(&mut self, host: Host, own: NodeId, map: ClusterMap) -> CheckResult {
        self.trace(|| format!("{host} becomes node {own} of cluster {}", map.cluster));
        let config = self.control_config();
        let now = self.queue.now();
        let directory = &mut self.machine(host).directory;
        directory.has_data = false;
        directory.cluster = Some(map.cluster);
        directory.since = now;

        let disk = directory.disk.mount();
        let created = Controller::create(disk, Path::new(DIR), config, own, directory.id, map);
        self.serve(host, created.expect("the disk has no faults"))
    }

    fn serve(&mut self, host: Host, controller: Controller) -> CheckResult {
        self.state.audit.adopted(controller.own(), controller.map())?;
        let mut member = Member {
            at_start: Member::position(&controller),
            controller,
            processes: Processes::default(),
            locations: Locations::default(),
            duplicates: Duplicates::default(),
            answered: BTreeMap::new(),
            is_writing: false,
            last_write: None,
            has_twin: false,
        };

        self.state.audit.started(member.identity(), host);
        for other in HOSTS {
            if let Some(twin) = self.member(other).filter(|one| one.identity() == member.identity())
            {
                twin.has_twin = true;
                member.has_twin = true;
            }
        }
        let run_id = self.process_on(host).run_id;
        self.machine(host).directory.starts.begin(run_id, member.at_start);
        self.process_on(host).stage = Stage::Member(Box::new(member));
        Ok(())
    }

    /// Cuts the power of a machine.
    fn stop(&mut self, host: Host) -> CheckResult {
        self.close_links(host)?;
        let machine = self.machine(host);
        machine.directory.disk.power_cut();
        machine.process = None;
        Ok(())
    }

    fn member(&mut self, host: Host) -> Option<&mut Member> {
        match &mut self.machine(host).process.as_mut()?.stage {
            Stage::Member(member) => Some(member),
            _ => None,
        }
    }

    /// Returns the place of the member that runs on `host`.
    fn place(&self, host: Host) -> Option<Affiliation> {
        let member = self.state.machines[&host].member()?;
        let map = member.controller.map();
        Some(Affiliation {
            cluster: map.cluster,
            founded_ms: map.founded_ms,
            nodes: map.nodes.len(),
            node: member.controller.own(),
            map_version: map.version,
            history: map.history(),
            has_leader: member
                .last_write
                .is_some_and(|at| self.queue.now().since(at) < LEADER_VALID),
        })
    }

    fn introduce(&self, host: Host) -> Introduction {
        let Machine { directory, process, .. } = &self.state.machines[&host];
        let process = process.as_ref().expect("the process runs");
        let standing = match &process.stage {
            Stage::Waiting(waiting) => Standing::Waiting(Applicant {
                has_data: directory.has_data,
                replaces: waiting.contact(self.queue.now()).map(|(_, expects)| expects),
                ..Applicant::default()
            }),
            _ => self.place(host).map_or(Standing::Out, Standing::Member),
        };

        let join = directory.join.iter().copied().map(address).collect();
        let directory = Some(directory.id);
        let entry = NodeEntry { peer_address: address(host), directory, ..NodeEntry::default() };
        Introduction { run_id: process.run_id, entry, join, standing }
    }

    fn control_config(&mut self) -> ControlConfig {
        ControlConfig::new(TICK, self.random.next_u64())
    }
}
