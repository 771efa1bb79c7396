//! The simulated operator, who first causes faults and makes mistakes, and later repairs the
//! cluster.
//!
//! The mistakes include wiping a machine, rolling it back to a snapshot, cloning it, and running
//! `cluster init` on it although a cluster exists. A repair empties only the directories that
//! cannot become part of one cluster.

use easy_ext::ext;
use strandline_replication::cluster::{DirectoryId, NodeEntry};
use strandline_simulation::driver::DriverEvent;
use strandline_simulation::world::network::Partition;
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::{MILLISECOND, SECOND};
use strandline_simulation::world::violation::CheckResult;

use super::calls::NodeCalls;
use super::machine::{Directory, MachineLifecycle, Member};
use super::outsiders::OutsiderCalls;
use super::{Event, FAULTS_END, FormingRun, HOSTS, Host, LISTED, UNLISTED, World, address};

#[derive(Clone, Copy, Debug)]
pub(super) enum Mistake {
    /// The machine loses its disk.
    Wipe,
    /// The machine gets the directory of a standalone store.
    BringData,
    /// The machine returns to its last snapshot.
    RollBack,
    /// A copy of the machine replaces another.
    Clone,
    /// The same, while the original is cut off.
    CloneApart,
    /// The machine is emptied and gets `cluster init`.
    Init,
    /// The same, while it is cut off.
    InitApart,
    /// The same, while it has another credential than its peers.
    InitWithWrongCredential,
    /// The machine is cut off, and all others are emptied to found a new cluster.
    Abandon,
}

const MISTAKES: [Mistake; 9] = [
    Mistake::Wipe,
    Mistake::BringData,
    Mistake::RollBack,
    Mistake::Clone,
    Mistake::CloneApart,
    Mistake::Init,
    Mistake::InitApart,
    Mistake::InitWithWrongCredential,
    Mistake::Abandon,
];

#[ext(OperatorActions)]
pub(super) impl World {
    /// Gives some founders data, and schedules the first starts.
    fn install(&mut self) -> CheckResult {
        for host in LISTED {
            self.machine(host).directory.has_data = self.random.chance(200);
            let latest = [100 * MILLISECOND, 2 * SECOND][self.random.index(2)];
            self.queue.after(self.random.below(latest), Event::Start(host));
        }

        self.queue.after(self.random.below(2 * FAULTS_END.0), Event::Start(UNLISTED));
        self.queue.after(self.random.below(2 * SECOND), Event::Fault);
        if self.swarm.stream("stranger").chance(150) { self.start_stranger() } else { Ok(()) }
    }

    /// Starts the last node of an unrelated cluster, whose lost peer had a listed address.
    fn start_stranger(&mut self) -> CheckResult {
        let reused = self.pick(&LISTED);
        self.machine(UNLISTED).directory.join = vec![UNLISTED, reused];
        self.start(UNLISTED)?;

        let directory = Some(DirectoryId(self.next_serial()));
        let lost = NodeEntry { peer_address: address(reused), directory, ..NodeEntry::default() };
        let own = self.introduce(UNLISTED).entry;
        self.found(UNLISTED, &[own, lost])
    }

    fn strike(&mut self) -> CheckResult {
        self.queue.after(self.random.below(2 * SECOND), Event::Fault);
        self.meet_outsiders()?;

        let host = self.pick(&LISTED);
        let is_on = |class| self.swarm.has(class);
        let [cuts, kills, mistakes] =
            [FaultClass::Partitions, FaultClass::Kills, FaultClass::Wipes].map(is_on);

        match self.random.below(6) {
            0 if cuts => {
                let shapes = [Partition::Split, Partition::Pair, Partition::OneWay];
                let cut = self.network.cut(shapes[self.random.index(shapes.len())], &HOSTS, None);
                self.queue.after(self.random.below(4 * SECOND), DriverEvent::Heal(cut));
            }
            1 if kills => {
                self.stats.kills += 1;
                self.stop(host)?;
                self.queue.after(self.random.below(3 * SECOND), Event::Start(host));
            }
            2 | 3 if mistakes => {
                let mistake = self.pick(&MISTAKES);
                self.make(mistake, host)?;
            }
            _ => {
                for machine in self.state.machines.values_mut() {
                    machine.snapshot = machine.copy().or(machine.snapshot.take());
                }
            }
        }
        Ok(())
    }

    fn make(&mut self, mistake: Mistake, host: Host) -> CheckResult {
        self.trace(|| format!("a mistake on {host}: {mistake:?}"));
        let others: Vec<Host> = HOSTS.into_iter().filter(|other| *other != host).collect();
        if matches!(mistake, Mistake::CloneApart | Mistake::InitApart | Mistake::Abandon) {
            let cut = self.network.cut_between(&[host], &others);
            self.queue.after(2 * SECOND + self.random.below(3 * SECOND), DriverEvent::Heal(cut));
        }

        match mistake {
            Mistake::Wipe => self.wipe(host),
            Mistake::BringData => {
                let directory =
                    Directory { has_data: true, ..Directory::empty(self.next_serial()) };
                self.restart_with(host, directory)
            }
            Mistake::RollBack => {
                let snapshot = self.machine(host).snapshot.take();
                snapshot.map_or(Ok(()), |snapshot| self.restart_with_copy(host, snapshot))
            }
            Mistake::Clone | Mistake::CloneApart => {
                let replaced = self.pick(&others);
                let copy = self.state.machines[&host].copy();
                copy.map_or(Ok(()), |copy| self.restart_with_copy(replaced, copy))
            }
            Mistake::Init | Mistake::InitApart => self.init(host),
            Mistake::InitWithWrongCredential => {
                self.init(host)?;
                self.waiting(host).expect("an empty node waits").has_wrong_credential = true;
                Ok(())
            }
            Mistake::Abandon => {
                for other in &others[1..] {
                    self.wipe(*other)?;
                }
                self.init(others[0])
            }
        }
    }

    fn init(&mut self, host: Host) -> CheckResult {
        self.wipe(host)?;
        self.waiting(host).expect("an empty node waits").must_init = true;
        Ok(())
    }

    fn wipe(&mut self, host: Host) -> CheckResult {
        self.stats.wipes += 1;
        let directory = Directory::empty(self.next_serial());
        self.restart_with(host, directory)
    }

    fn restart_with_copy(&mut self, host: Host, copy: Directory) -> CheckResult {
        self.state.audit.copied(copy.id);
        self.restart_with(host, copy)
    }

    fn restart_with(&mut self, host: Host, directory: Directory) -> CheckResult {
        self.stop(host)?;
        self.machine(host).directory = Directory { since: self.queue.now(), ..directory };
        self.start(host)
    }

    /// Empties the directories that cannot become part of one cluster, and no others.
    fn repair(&mut self) -> CheckResult {
        let is_viable = |host: &Host| {
            self.state.machines[host].member().is_some_and(|one| self.has_majority(one))
        };
        let viable: Vec<_> =
            HOSTS.into_iter().filter(is_viable).filter_map(|host| self.place(host)).collect();
        let has_data = |host: &Host| self.state.machines[host].directory.has_data;
        let founder = LISTED.into_iter().find(has_data).filter(|_| viable.is_empty());

        for host in HOSTS {
            let directory = &self.state.machines[&host].directory;
            let is_lost = |cluster| viable.iter().all(|place| place.cluster != cluster);
            let is_surplus = directory.has_data && founder != Some(host);
            let is_useless = directory.is_fenced || directory.cluster.is_some_and(is_lost);
            if is_useless
                || is_surplus
                || self.is_lone_stranger(host)
                || self.has_address_of_another(host)
            {
                self.trace(|| format!("the operator empties {host}"));
                self.wipe(host)?;
            }
        }
        Ok(())
    }

    /// Whether `host` has an unrelated cluster that no listed node has joined. It never joins the
    /// others, and the node at the reused address may be waiting for the operator to deal with it.
    fn is_lone_stranger(&self, host: Host) -> bool {
        let directory = |host: Host| &self.state.machines[&host].directory;
        directory(host).is_stranger()
            && LISTED.into_iter().all(|listed| directory(listed).cluster != directory(host).cluster)
    }

    /// Whether a copied directory runs at another member's address, which it therefore cannot record.
    fn has_address_of_another(&self, host: Host) -> bool {
        self.state.machines[&host].member().is_some_and(|member| {
            let mut nodes = member.controller.map().nodes.iter();
            nodes.any(|(id, node)| {
                *id != member.controller.own() && node.peer_address == address(host)
            })
        })
    }

    /// Whether a majority of the acceptors in the map of `member` still run on their directories.
    fn has_majority(&self, member: &Member) -> bool {
        let map = member.controller.map();
        let members = || self.state.machines.values().filter_map(|machine| machine.member());
        let present = map.acceptors.iter().filter(|(id, directory)| {
            members().any(|one| {
                one.identity() == (map.cluster, **id) && one.controller.directory() == **directory
            })
        });
        2 * present.count() > map.acceptors.len()
    }
}
