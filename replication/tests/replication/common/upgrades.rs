//! Three controllers whose programs are replaced while the cluster version is raised.
//!
//! After every step, no running node may be older than a version that any node has activated.
//!
//! A *controller* is the part of a node that decides the cluster map. A raise first makes the new
//! version *required*, which locks old programs out. Once all nodes have saved that, it becomes
//! *active*, and its formats may be written. `group/upgrades.rs` and `canaries.rs` run these
//! scenarios.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;

use strandline_disk::SimulatedDisk;
use strandline_disk::simulated::Random;
use strandline_replication::Error;
use strandline_replication::cluster::{
    ChangeError, ClusterMap, ClusterVersion, ControlConfig, ControlEffects, ControlInput,
    Controller, DirectoryId, Formats,
};
use strandline_replication::group::{NodeId, NodeList};

pub const OLD: ClusterVersion = ClusterVersion(1);
pub const NEW: ClusterVersion = ClusterVersion(2);

const DIR: &str = "/node";
const TICK_US: u64 = 50_000;

/// The three nodes and the messages between them.
pub struct Site {
    disks: BTreeMap<u64, Arc<SimulatedDisk>>,
    running: BTreeMap<u64, (Controller, ClusterVersion)>,
    in_flight: VecDeque<(u64, ControlInput)>,
    /// The newest version that any node has activated.
    active: ClusterVersion,
    /// The baseline of the programs that are started from now on.
    pub baseline: ClusterVersion,
    result: Option<Result<Arc<ClusterMap>, ChangeError>>,
    random: Random,
}

impl Site {
    /// Returns a cluster of the old version, whose nodes all run the new program.
    pub fn rolled(seed: u64) -> Site {
        let nodes = NodeList::parse_peers(1, "1=a:1,2=b:1,3=c:1").unwrap();
        let directories = (1..=3).map(|id| (NodeId(id), DirectoryId(id)));
        let map = ClusterMap::founding(&nodes).with_directories(directories);
        let mut site = Site {
            disks: (1..=3).map(|id| (id, SimulatedDisk::new(seed + id))).collect(),
            running: BTreeMap::new(),
            in_flight: VecDeque::new(),
            active: OLD,
            baseline: OLD,
            result: None,
            random: Random::new(seed),
        };

        for id in 1..=3 {
            let disk = site.disks[&id].mount();
            let config = site.config(OLD);
            Controller::create(
                disk,
                DIR.as_ref(),
                config,
                NodeId(id),
                DirectoryId(id),
                map.clone(),
            )
            .unwrap();
            assert!(site.restart(id, NEW));
        }
        site.run(1);
        site
    }

    fn config(&mut self, supported: ClusterVersion) -> ControlConfig {
        let seed = self.random.next_u64();
        ControlConfig { tick_us: TICK_US, seed, supported, baseline: self.baseline }
    }

    pub fn crash(&mut self, id: u64) {
        self.disks[&id].power_cut();
        self.running.remove(&id);
    }

    /// Returns false if the program refuses the directory.
    pub fn restart(&mut self, id: u64, program: ClusterVersion) -> bool {
        self.crash(id);
        match Controller::open(self.disks[&id].mount(), Path::new(DIR), self.config(program)) {
            Err(Error::Version(_)) => return false,
            opened => self.running.insert(id, (opened.unwrap().unwrap(), program)),
        };
        self.check();
        true
    }

    fn check(&self) {
        for (id, (_, program)) in &self.running {
            assert!(*program >= self.active, "node {id} runs a program that is too old");
        }
    }

    fn step(&mut self, id: u64, input: ControlInput) {
        let Some((controller, _)) = self.running.get_mut(&id) else { return };
        let mut effects = ControlEffects::default();
        let stepped = controller.step_and_save(0, input, &mut effects);
        assert!(matches!(stepped, Ok(()) | Err(Error::Version(_))), "{stepped:?}");
        self.active = self.active.max(controller.map().formats.active);
        self.check();
        if effects.outdated.is_some() {
            return self.crash(id);
        }

        for (to, bytes) in effects.messages.into_iter().chain(effects.datagrams) {
            self.in_flight.push_back((to.0, ControlInput::Received(NodeId(id), bytes)));
        }
        if let Some((_, result)) = effects.results.pop() {
            self.result = Some(result);
        }
    }

    pub fn run(&mut self, seconds: u64) {
        for _ in 0..seconds * 1_000_000 / TICK_US {
            while let Some((id, input)) = self.in_flight.pop_front() {
                self.step(id, input);
            }
            for id in 1..=3 {
                self.step(id, ControlInput::Tick);
            }
        }
    }

    /// Asks node 1 to raise the version, and lets the cluster settle.
    pub fn raise(&mut self) -> Result<Formats, ChangeError> {
        self.step(1, ControlInput::RaiseVersion { token: 0 });
        self.run(3);
        self.result.take().unwrap().map(|_| self.formats(1).unwrap())
    }

    /// Returns `None` if the node has stopped.
    pub fn formats(&self, id: u64) -> Option<Formats> {
        Some(self.running.get(&id)?.0.map().formats)
    }
}

pub fn raise_beside_an_old_or_silent_node(seed: u64) {
    let mut site = Site::rolled(seed);
    site.crash(3);
    site.run(1);
    assert!(site.raise().unwrap_err().to_string().contains("node 3 does not answer"));

    assert!(site.restart(3, OLD));
    site.run(1);
    assert!(site.raise().unwrap_err().to_string().contains("node 3 supports only version 1"));
    assert!((1..=3).all(|id| site.restart(id, OLD)), "a refusal allows a rollback");
}

/// Crashes, rolls back and upgrades nodes during a raise, and loses and reorders messages.
pub fn raise_under_faults(seed: u64) {
    let mut site = Site::rolled(seed);
    site.step(1, ControlInput::RaiseVersion { token: 0 });

    // Node 3 hears nothing for a while, so the others decide without it.
    let deaf_steps = site.random.below(600);
    for step in 0..600 {
        site.in_flight.retain(|(to, _)| *to != 3 || step >= deaf_steps);
        let id = 1 + site.random.below(3);
        match site.random.below(100) {
            0 => site.crash(id),
            1 => _ = site.restart(id, OLD),
            2 => assert!(site.restart(id, NEW)),
            3 => site.step(id, ControlInput::RaiseVersion { token: 0 }),
            4..10 => drop(site.in_flight.pop_front()),
            10..30 => site.step(id, ControlInput::Tick),
            _ => {
                if let Some((to, input)) = site.in_flight.remove(site.random.index(3)) {
                    site.step(to, input);
                }
            }
        }
    }

    assert!((1..=3).all(|id| site.restart(id, NEW)));
    site.run(1);
    assert_eq!(site.raise(), Ok(Formats::of(NEW)));
    assert!((1..=3).all(|id| !site.restart(id, OLD)));
}
