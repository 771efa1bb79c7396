//! Fault injection. Each enabled fault class fires repeatedly until the fault phase ends.
//!
//! A stronger class fires more often. At most a minority of the disks is corrupt at any time,
//! because no replicated store can survive more.

use std::path::Path;

use easy_ext::ext;
use strandline_disk::simulated::{Fault, Random, SimulatedDisk, Survival};
use strandline_replication::group::{GroupId, Input, NodeId};
use strandline_replication::{
    Event as ReplicaEvent, Participation, RecoveryStatus, ReplicaId, Role, Status,
};
use strandline_simulation::driver::node::{COST, Limp, Node, host};
use strandline_simulation::driver::{DriverEvent, SETTLES_WITHIN};
use strandline_simulation::world::network::Partition;
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::{MILLISECOND, SECOND};
use strandline_simulation::world::violation::CheckResult;

use crate::profiles;
use crate::simulation::control::Controllers;
use crate::simulation::faults::figure8::{Figure8, Figure8Script};
use crate::simulation::faults::lost_writes::LostWriteFaults;
use crate::simulation::faults::membership::MembershipFaults;
use crate::simulation::faults::modes::ModeFaults;
use crate::simulation::faults::node_loss::NodeLoss;
use crate::simulation::faults::outdated_files::OutdatedFileFaults;
use crate::simulation::faults::stale_admission::StaleAdmissionScript;
use crate::simulation::faults::stale_leader::{StaleLeader, StaleLeaderScript};
use crate::simulation::replicas::NodeController;
use crate::simulation::{Event, Simulation};

/// Returns the usual time between two faults of a class that fires as discrete events. The other
/// classes are conditions that hold for the whole run.
fn interval(class: FaultClass) -> Option<u64> {
    use FaultClass::*;
    match class {
        Blackouts | Wipes | Rot | StateRot | MisdirectedWrites | LostWrites | Departures => {
            Some(6 * SECOND)
        }
        Partitions | Kills | PowerCuts | Restarts | BrokenOperations | FailedOperations
        | FullDisks | SlowDisks | HangingWrites | ClockJumps | Pauses | SlowNodes | Transfers
        | Campaigns | Figure8 | Membership | LostLinks | StaleLeader | MapChanges | ModeChanges => {
            Some(2 * SECOND)
        }
        OutdatedFiles | Limping => Some(3 * SECOND),
        _ => None,
    }
}

/// With more simultaneous partitions than this there is rarely a quorum.
const CUTS_MAX: usize = 2;

#[ext(Nemesis)]
pub(crate) impl Simulation {
    /// Schedules the first fault of each enabled class.
    fn schedule_faults(&mut self) {
        for class in FaultClass::ALL {
            self.schedule_next_fault(*class);
        }
    }

    fn schedule_next_fault(&mut self, class: FaultClass) {
        let Some((longest, strength)) = interval(class).zip(self.swarm.strength(class)) else {
            return;
        };
        // Space faults out when many classes are enabled, so that the cluster can make progress.
        let active = self.swarm.classes().filter_map(interval).count() as u64;
        let longest = longest / 4 * (1 + active);
        let mean = longest - (longest - longest / 10) * strength / 1000;
        let duration = 10 * MILLISECOND + self.stream(class).below(2 * mean);
        self.queue.after(duration, Event::FaultStarts(class));
    }

    /// Picks a random node, with a bias toward the leader.
    fn victim(&mut self, class: FaultClass) -> ReplicaId {
        let leader = self.leader();
        let ids = self.ids();
        let random = self.stream(class);
        match leader {
            Some(leader) if random.chance(400) => leader,
            _ => ids[random.index(ids.len())],
        }
    }

    /// Returns the running replica that considers itself leader in the highest term.
    fn leader(&self) -> Option<ReplicaId> {
        self.leader_status().map(|status| host(status.id))
    }

    fn leader_status(&self) -> Option<Status> {
        let statuses = self.nodes.values().filter_map(Node::status);
        statuses.filter(|status| status.role == Role::Leader).max_by_key(|status| status.term)
    }

    /// Separates some nodes from all others, and returns the ID of the partition.
    fn cut_off(&mut self, some: &[ReplicaId]) -> u64 {
        let ids = self.ids();
        self.network.cut_off(some, &ids)
    }

    /// Injects one fault of this class and schedules the next.
    fn inject_fault(&mut self, class: FaultClass) -> CheckResult {
        if !self.has_faults {
            return Ok(());
        }
        self.schedule_next_fault(class);
        let id = self.victim(class);
        self.trace(|| format!("fault {} starts, target {id}", class.name()));
        match class {
            FaultClass::Partitions if self.is_scenario_running() => {}
            FaultClass::Partitions => self.partition(),
            FaultClass::Kills => self.kill(id, Fault::Kill),
            FaultClass::PowerCuts => self.kill(id, Fault::PowerCut),
            FaultClass::Blackouts => self.blackout(),
            FaultClass::Restarts => self.restart(id),
            FaultClass::BrokenOperations | FaultClass::FailedOperations => {
                self.fail_operation(class, id)
            }
            FaultClass::FullDisks => {
                self.stats.full_disks += 1;
                self.node(id).set_full(true);
                self.schedule_fault_end(class, id, 2 * SECOND);
            }
            FaultClass::SlowDisks => {
                let most = self.swarm.scaled(class, 5 * MILLISECOND, 2 * SECOND);
                let latency = MILLISECOND + self.stream(class).below(most);
                self.node(id).latency = (latency / 4, latency);
                self.schedule_fault_end(class, id, 3 * SECOND);
            }
            FaultClass::Limping => self.start_limping(id),
            FaultClass::HangingWrites => {
                let hang = SECOND / 2 + self.stream(class).below(4 * SECOND);
                self.node(id).hang = hang;
            }
            FaultClass::Rot
            | FaultClass::StateRot
            | FaultClass::MisdirectedWrites
            | FaultClass::Wipes => {
                self.corrupt_disk(class, id);
            }
            FaultClass::ClockJumps => self.jump_clock(id),
            FaultClass::Pauses => {
                let duration = 20 * MILLISECOND + self.stream(class).below(2 * SECOND);
                let until = self.queue.now().after(duration);
                let node = self.node(id);
                node.ready_at = node.ready_at.max(until);
                self.cut_off_while_paused(id, duration);
            }
            FaultClass::SlowNodes => {
                let most = self.swarm.scaled(class, MILLISECOND / 2, 10 * MILLISECOND);
                self.node(id).cost = most;
                self.schedule_fault_end(class, id, 2 * SECOND);
            }
            FaultClass::LostWrites => self.start_lost_writes(id),
            FaultClass::OutdatedFiles => self.put_back_older_file(id),
            FaultClass::Figure8 => self.start_figure8(),
            FaultClass::StaleLeader => self.start_stale_leader(),
            FaultClass::Departures => self.lose_machine(id),
            FaultClass::Membership => self.change_members(),
            FaultClass::MapChanges if self.swarm.profile == profiles::USERS => {
                return self.start_stale_admission(id);
            }
            FaultClass::MapChanges => return self.propose_competing_changes(),
            FaultClass::ModeChanges => return self.change_mode(),
            FaultClass::Transfers => return self.transfer(),
            FaultClass::LostLinks => {
                let leader = self.nodes[&id].status().and_then(|status| status.leader);
                if let Some(leader) = leader.filter(|leader| host(*leader) != id) {
                    return self.step_if_ready(id, Input::Disconnected(NodeId::hosting(leader)));
                }
            }
            FaultClass::Campaigns => {
                return self.step_if_ready(id, Input::Replica(ReplicaEvent::Campaign));
            }
            _ => {}
        }
        Ok(())
    }

    /// Slows one kind of operation down on the disk of `victim`, or sometimes on all disks.
    fn start_limping(&mut self, victim: ReplicaId) {
        let class = FaultClass::Limping;
        let most = self.swarm.scaled(class, 20 * MILLISECOND, 400 * MILLISECOND);
        let time = MILLISECOND + self.stream(class).below(most);
        let limp = Limp::random(self.stream(class), time);
        for id in if self.stream(class).chance(250) { self.ids() } else { vec![victim] } {
            self.node(id).limp = limp;
            self.schedule_fault_end(class, id, 4 * SECOND);
        }
    }

    /// Moves a wall clock forward or back by up to an hour, and often corrects it later.
    fn jump_clock(&mut self, victim: ReplicaId) {
        let class = FaultClass::ClockJumps;
        let id = self.only_wrong_clock().unwrap_or(victim);
        let hour_ms = 3_600_000;
        let by_ms = self.stream(class).below(2 * hour_ms).cast_signed() - hour_ms.cast_signed();
        self.trace(|| format!("the clock of {id} jumps by {by_ms:+} ms"));
        self.node(id).clock.jump(by_ms);
        if self.stream(class).chance(500) {
            self.schedule_fault_end(class, id, 5 * SECOND);
        }
    }

    fn schedule_fault_end(&mut self, class: FaultClass, id: ReplicaId, most: u64) {
        let duration = 50 * MILLISECOND + self.stream(class).below(most);
        self.queue.after(duration, Event::FaultEnds(class, id));
    }

    /// Ends a temporary fault.
    fn end_fault(&mut self, class: FaultClass, id: ReplicaId) {
        self.trace(|| format!("fault {} ends", class.name()));
        match class {
            FaultClass::FullDisks => self.node(id).set_full(false),
            FaultClass::SlowDisks => self.node(id).latency = self.swarm.shape.write_latency,
            FaultClass::Limping => self.node(id).limp = Limp::default(),
            FaultClass::SlowNodes => self.node(id).cost = COST,
            FaultClass::ClockJumps => self.node(id).clock.correct(),
            FaultClass::LostWrites => self.lose_writes(id),
            FaultClass::FailedOperations => self.kill(id, Fault::PowerCut),
            _ => {}
        }
    }

    fn step_if_ready(&mut self, id: ReplicaId, input: Input) -> CheckResult {
        if self.is_ready(id) { self.step(id, input) } else { Ok(()) }
    }

    /// When leases are enabled, often isolates a paused node until shortly after it resumes. A
    /// paused leader then still believes that it leads.
    fn cut_off_while_paused(&mut self, id: ReplicaId, duration: u64) {
        let has_leases = self.swarm.has(FaultClass::Leases);
        if !has_leases || self.is_scenario_running() || !self.stream(FaultClass::Pauses).chance(500)
        {
            return;
        }
        let cut = self.cut_off(&[id]);
        let more = self.stream(FaultClass::Pauses).below(SECOND);
        self.queue.after(duration + more, DriverEvent::Heal(cut));
    }

    fn partition(&mut self) {
        if self.network.cut_count() >= CUTS_MAX {
            return;
        }

        use Partition::{Bridge, OneWay, Pair, Split};
        let long = 2 * self.swarm.shape.tail_repair_timeout();
        let random = self.stream(FaultClass::Partitions);
        let shape = [Split, Split, Pair, OneWay, Bridge][random.index(5)];
        let most = if random.chance(200) { long } else { 3 * SECOND };
        let duration = 50 * MILLISECOND + random.below(most);

        let ids = self.ids();
        let leader = self.leader();
        let cut = self.network.cut(shape, &ids, leader);
        self.queue.after(duration, DriverEvent::Heal(cut));
    }

    /// Crashes the node's process if it is running.
    fn kill(&mut self, id: ReplicaId, fault: Fault) {
        if !self.nodes[&id].is_up() || !self.has_faults {
            return;
        }
        self.randomize_survival(id);
        self.crash(id, fault);
    }

    fn randomize_survival(&mut self, id: ReplicaId) {
        let survival = Survival::draw(&mut self.random);
        self.node(id).disk.set_survival(survival);
    }

    /// Cuts power to all nodes. Each disk loses a random part of its unsynced data.
    fn blackout(&mut self) {
        for id in self.ids() {
            self.randomize_survival(id);
            if self.nodes[&id].is_up() {
                self.crash(id, Fault::PowerCut);
            } else {
                self.node(id).crash(Fault::PowerCut);
            }
        }
    }

    fn restart(&mut self, id: ReplicaId) {
        if !self.nodes[&id].is_up() {
            return;
        }

        // A process whose handover has run out of time closes with whatever it has in progress.
        if self.random.chance(300) {
            self.close_and_restart(id);
        } else {
            self.restart_with_handover(id);
        }
    }

    /// Arms a fault for one of the disk's next 40 operations.
    fn fail_operation(&mut self, class: FaultClass, id: ReplicaId) {
        let random = self.stream(class);
        let fault = match class {
            FaultClass::BrokenOperations => [Fault::PowerCut, Fault::Kill][random.index(2)],
            _ => [Fault::Eio, Fault::Eio, Fault::Eio, Fault::ShortWrite, Fault::Enospc]
                [random.index(5)],
        };
        let ahead = 1 + random.below(40);
        let (cut_follows, duration) = (random.chance(600), random.below(SECOND));
        self.randomize_survival(id);
        let node = self.node(id);
        node.disk.fail_at(node.disk.operations() + ahead, fault);
        if class == FaultClass::FailedOperations {
            // With the rules of Windows, up to three sharing violations follow.
            node.disk.hold_files_from(node.disk.operations() + ahead, ahead % 4);
            self.stats.failed_operations += 1;
            // Data dropped by a failed fsync is only noticed after a power cut.
            if cut_follows {
                self.queue.after(duration, Event::FaultEnds(class, id));
            }
        }
    }

    /// Returns true if corrupting this disk leaves a majority of the disks intact.
    fn may_corrupt(&self, id: ReplicaId) -> bool {
        let corrupt = self.nodes.values().filter(|node| node.health.is_corrupt).count();
        let node = &self.nodes[&id];
        let has_room = node.health.is_corrupt || corrupt + 1 < self.nodes.len().div_ceil(2);
        has_room && !self.forbids_corruption() && !node.is_lost
    }

    /// Replaces the node's disk with an empty one and restarts the node after a delay.
    fn replace_disk(&mut self, id: ReplicaId, duration: u64) {
        self.stats.wipes += 1;
        self.node(id).wipe();
        self.start_after(id, duration);
    }

    /// Corrupts or wipes a disk if the cluster can tolerate it.
    fn corrupt_disk(&mut self, class: FaultClass, id: ReplicaId) {
        // Runs with membership changes lose whole disks but have no other corruption.
        let is_spared = class != FaultClass::Wipes && self.swarm.has(FaultClass::Membership);
        if is_spared || !self.may_corrupt(id) {
            return;
        }
        match class {
            FaultClass::Wipes => {
                // A node that has never run has nothing to lose.
                if !self.nodes[&id].has_existed {
                    return;
                }
                let duration = 5 * MILLISECOND + self.random.below(300 * MILLISECOND);
                self.replace_disk(id, duration);
                // Often a second disk is lost at the same moment.
                let second = self.victim(class);
                let is_due = second != id && self.stream(class).chance(500);
                if is_due && self.nodes[&second].has_existed && self.may_corrupt(second) {
                    self.replace_disk(second, duration);
                }
            }
            FaultClass::Rot | FaultClass::StateRot => {
                let disk = self.nodes[&id].disk.clone();
                let random = self.stream(class);
                let has_rotted = match class {
                    FaultClass::StateRot => rot_state(&disk, random),
                    _ => rot(&disk, random),
                };
                if !has_rotted {
                    return;
                }
                self.stats.corruptions += 1;
                self.node(id).health.corrupt();
            }
            _ => {
                let to = self.stream(class).below(16) * 4096;
                let node = self.node(id);
                node.disk.misdirect_next_write(to);
                node.health.corrupt();
                self.stats.corruptions += 1;
            }
        }
    }

    /// Marks wiped replicas as healthy once they have recovered and caught up, which allows another
    /// disk to be corrupted.
    fn mark_recovered_disks(&mut self) {
        let last = self.state.oracle.last();
        let Some(map) = self.state.maps.newest() else { return };
        let plan = &map.groups[&GroupId::FIRST];
        for node in self.nodes.values_mut() {
            if !node.health.is_corrupt || !node.health.is_blank {
                continue;
            }
            let Some(status) = node.status() else { continue };
            let is_whole =
                !status.is_log_corrupt && status.corrupt == 0 && status.state_corruption.is_none();
            let id = NodeId::hosting(node.id);
            let directory = node.controller().map(|controller| controller.directory());
            let is_registered =
                map.nodes.get(&id).is_some_and(|entry| entry.directory == directory);
            let is_voter = status.participation == Participation::Active
                && status.membership.voters().contains(&status.id)
                && status.recovery_status == RecoveryStatus::Normal
                && status.durable >= last;
            let has_rejoined = is_voter && !status.is_changing || !map.hosts(GroupId::FIRST, id);
            if is_whole && is_registered && has_rejoined && plan.leaving.is_empty() {
                node.health.is_corrupt = false;
                node.health.stops = 0;
            }
        }
    }

    fn transfer(&mut self) -> CheckResult {
        let Some(leader) = self.leader() else { return Ok(()) };
        let to = self.victim(FaultClass::Transfers);
        let Some(to) = self.nodes[&to].replica().map(|replica| replica.hard_state().id) else {
            return Ok(());
        };
        self.step_if_ready(leader, Input::Replica(ReplicaEvent::Transfer { to }))
    }

    /// Ends the faults and the scripted scenarios, and starts the time allowed for settling.
    fn end_fault_phase(&mut self) {
        self.end_faults();
        self.state.deadline = self.queue.now().after(SETTLES_WITHIN);
        self.state.figure8 = Figure8::None;
        self.state.stale_leader = StaleLeader::None;
    }
}

/// Flips bits in a random file or makes a sector unreadable. Returns false if there is no file.
fn rot(disk: &SimulatedDisk, random: &mut Random) -> bool {
    let mut files = disk.files();
    files.retain(|file| file.len > 0);
    if files.is_empty() {
        return false;
    }
    let file = &files[random.index(files.len())];
    if random.chance(200) {
        disk.make_unreadable(&file.path, random.below(file.len));
        return true;
    }
    // Files fill from the front, so the first blocks are the most likely to hold data.
    let limit = if random.chance(500) { file.len.min(8192) } else { file.len };
    for _ in 0..1 + random.below(3) {
        disk.flip_bit(&file.path, random.below(limit * 8));
    }
    true
}

/// Corrupts a table, a manifest or `CURRENT`: flips bits, deletes the file, or makes reads fail
/// temporarily or permanently. Returns false if there is no such file.
fn rot_state(disk: &SimulatedDisk, random: &mut Random) -> bool {
    let is_state_file = |path: &Path| {
        let name = path.file_name().and_then(std::ffi::OsStr::to_str).unwrap_or_default();
        let is_state = path.parent().is_some_and(|dir| dir.ends_with("state"));
        let is_table = path.extension().is_some_and(|end| end == "table");
        is_state && (is_table || name.starts_with("MANIFEST-") || name == "CURRENT")
    };
    let mut files = disk.files();
    files.retain(|file| file.len > 0 && is_state_file(&file.path));
    if files.is_empty() {
        return false;
    }
    let file = &files[random.index(files.len())];
    if random.chance(200) {
        disk.lose(&file.path);
        return true;
    }
    if random.chance(400) {
        let at = random.below(file.len);
        match random.below(4) {
            0 => disk.fail_reads(&file.path, at, 1 + u32::from(random.chance(500))),
            1 => {
                for at in (0..file.len).step_by(512) {
                    disk.make_unreadable(&file.path, at);
                }
            }
            _ => disk.make_unreadable(&file.path, at),
        }
        return true;
    }
    for _ in 0..1 + random.below(3) {
        disk.flip_bit(&file.path, random.below(file.len * 8));
    }
    true
}
