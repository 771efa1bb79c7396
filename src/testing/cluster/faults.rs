//! Chooses the faults of a cluster test, and aims them at the moments in which they do harm.
//!
//! A run lasts for only a few seconds, so faults at random times would seldom meet a call. Most
//! therefore hit the leader, and an *ambush* waits for the next command or proposal. Each fault
//! belongs to a class, which the profile of the run enables:
//!
//! | class | faults |
//! |---|---|
//! | `Kills`, `PowerCuts`, `Blackouts`, `Partitions` | crashes and partitions |
//! | `LostReplies` | a proposal is held up on its way to the replica, or its outcome is lost |
//! | `Pauses` | a process stops for a while, or one thread does, as between a read and a write |
//! | `Pauses` | also, `holdups` stops a thread inside a call of the store |
//! | `ClockJumps` | one wall clock jumps, and later it is corrected, or the others follow it |
//! | `Transfers` | the leader hands over, and may get the leadership back at once |
//! | `StaleLeader` | ambushes; a deposed leader's program learns of it late; `host` discards runs |
//! | `StaleLeader` | also, a write is refused, or gets `Unknown` and arrives later |
//! | any, if the program keeps backups | the writes to their target fail for a while |
//! | `StaleReads` | `host` serves old snapshots |
//!
//! Times are in microseconds, and `chance(n)` means `n` in 1,000.

use std::sync::{Arc, Mutex};

use strandline_disk::simulated::Fault as Crash;
use strandline_replication::ReplicaId;
use strandline_replication::group::{
    AdminCommand, Completion, Failure, Input, NodeId, Proposal, Waiter,
};
use strandline_simulation::driver::{DriverEvent, ProcessEvent};
use strandline_simulation::world::network::LinkFaults;
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::{MILLISECOND, SECOND};

use super::host::INJECTED_REFUSAL;
use super::program::Duty;
use super::scenario::{
    Event, FAULTS_BEGIN, FOUNDERS, World, deliver, leader, members, note, process, report,
    share_clock,
};

/// No proposal, message or thread is held up for longer than this.
pub(super) const DELAY_MAX: u64 = 410 * MILLISECOND;

/// The limits of a clock's jump. The longer ones outlast the leases of a real program.
const JUMPS_MAX: [u64; 4] = [100 * MILLISECOND, 500 * MILLISECOND, 5 * SECOND, 60 * SECOND];

pub(super) enum Fault {
    /// A crash or a partition.
    Strike,
    /// The same, aimed at the leader, and not repeated.
    StrikeLeader,
    /// A pause, a transfer or an ambush.
    Interrupt,
    /// The leadership returns to a node that has handed it over.
    TransferTo(ReplicaId),
    JumpClock,
    AlignClocks,
    /// The writes to the backup target begin or cease to fail.
    FailTarget(bool),
    /// The proposer is told that the outcome of an attempt is unknown.
    ReportUnknown(Waiter),
}

/// A fault that waits for its moment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ambush {
    /// The leader is cut off once it has run a command, so the next leader runs that again.
    AfterRun,
    /// A node crashes while it waits for a write, and so between two steps of a client.
    InCall,
}

/// The thread that has made a request, or on whose behalf a job has made it.
#[derive(Clone, Copy)]
pub(super) struct Caller {
    pub duty: Duty,
    /// Whether its previous request was a read.
    pub has_read: bool,
}

pub(super) fn begin(world: &mut World) {
    world.network.link_faults = LinkFaults::mild(&world.swarm);
    schedule(world, 0, 200, Fault::Strike);
    if world.swarm.has(FaultClass::StaleLeader) {
        schedule(world, 0, 300, Fault::Interrupt);
    }
    if world.swarm.has(FaultClass::ClockJumps) {
        schedule(world, 0, 400, Fault::JumpClock);
    }
    if world.state.run.program.options.backups.is_some() {
        schedule(world, 0, 1500, Fault::FailTarget(true));
    }
}

pub(super) fn end(world: &mut World) {
    note(world, "the faults end");
    world.end_faults();
    world.state.run.end_faults();
    world.state.ambush = None;
    world.state.run.backups.set_failing(false);
    align_clocks(world);
}

/// Returns a time from `least_ms` to `most_ms`, in microseconds.
fn between(world: &mut World, least_ms: u64, most_ms: u64) -> u64 {
    least_ms * MILLISECOND + world.random.below((most_ms - least_ms) * MILLISECOND)
}

fn schedule(world: &mut World, least_ms: u64, most_ms: u64, fault: Fault) {
    let delay = between(world, least_ms, most_ms);
    world.queue.after(delay, Event::Fault(fault));
}

fn happens(world: &mut World, class: FaultClass, chance: u32) -> bool {
    world.has_faults && world.swarm.has(class) && world.random.chance(chance)
}

pub(super) fn inject(world: &mut World, fault: Fault) {
    match fault {
        Fault::ReportUnknown(waiter) => waiter.fail(Failure::Unknown),
        _ if !world.has_faults => {}
        Fault::Strike => strike(world),
        Fault::StrikeLeader => {
            if let Some(id) = leader(world) {
                world.strike_at(id);
            }
        }
        Fault::Interrupt => interrupt(world),
        Fault::TransferTo(id) => hand_over(world, AdminCommand::Transfer(NodeId::hosting(id))),
        Fault::FailTarget(is_failing) => {
            schedule(world, 100, 1500, Fault::FailTarget(!is_failing));
            world.state.run.backups.set_failing(is_failing);
            report(world, |report| report.target_failures += u64::from(is_failing));
            note(
                world,
                if is_failing { "the backup target fails" } else { "the target works again" },
            );
        }
        Fault::JumpClock => jump_clock(world),
        Fault::AlignClocks => {
            schedule(world, 50, 500, Fault::JumpClock);
            align_clocks(world);
        }
    }
}

/// Returns the leader with the given chance, and otherwise any node.
fn target(world: &mut World, chance: u32) -> ReplicaId {
    let any = world.pick(&members(world));
    leader(world).filter(|_| world.random.chance(chance)).unwrap_or(any)
}

fn strike(world: &mut World) {
    schedule(world, 100, 900, Fault::Strike);
    if happens(world, FaultClass::Blackouts, 150) {
        for id in world.running() {
            world.crash(id, Crash::PowerCut);
        }
        return;
    }

    let id = target(world, 700);
    world.strike_at(id);
}

fn interrupt(world: &mut World) {
    schedule(world, 100, 500, Fault::Interrupt);
    match world.random.below(100) {
        0..20 => world.state.ambush = Some(Ambush::AfterRun),
        20..40 => world.state.ambush = Some(Ambush::InCall),
        40..60 if world.swarm.has(FaultClass::Pauses) => pause(world),
        60.. if world.swarm.has(FaultClass::Transfers) => {
            // A node that leads again still has whatever it has cached in its earlier term.
            if let Some(id) = leader(world).filter(|_| world.random.chance(600)) {
                schedule(world, 10, 150, Fault::TransferTo(id));
            }
            hand_over(world, AdminCommand::StepDown);
        }
        _ => {}
    }
}

pub(super) fn hand_over(world: &mut World, command: AdminCommand) {
    if let Some(id) = leader(world) {
        let token = world.next_serial();
        deliver(world, id, 0, Input::Admin { token, command });
    }
}

fn pause(world: &mut World) {
    let id = target(world, 600);
    if !world.nodes[&id].is_up() {
        return;
    }

    let duration = between(world, 50, 400);
    let end = world.queue.now().after(duration);
    let node = world.node(id);
    node.ready_at = node.ready_at.max(end);
    process(world, id).hold_until(end);
    world.queue.at(end, Event::Alarm);

    report(world, |report| report.pauses += 1);
    note(world, format_args!("node {id} pauses for {} ms", duration / MILLISECOND));
}

/// Returns for how long a client or a task that could continue is held up, if it is.
pub(super) fn stall(world: &mut World, id: ReplicaId, has_read: bool) -> Option<u64> {
    // A run without random crashes has the time for more stalls.
    let chance = if world.swarm.has(FaultClass::Kills) { 25 } else { 90 };

    // A thread that waits for a read has not seen the data yet, so a stall seldom does harm there.
    // `stall_after_read` takes its place.
    let chance = if has_read { chance / 4 } else { chance };
    if !happens(world, FaultClass::Pauses, chance) {
        return None;
    }

    let duration = between(world, 20, 400);
    report(world, |report| report.stalls += 1);
    note(world, format_args!("a thread of node {id} stalls for {} ms", duration / MILLISECOND));
    Some(duration)
}

/// Returns for how long a job of the store that could continue has to wait for a thread, if it does.
pub(super) fn delay_of_job(world: &mut World) -> Option<u64> {
    if happens(world, FaultClass::Pauses, 5) {
        return Some(between(world, 20, 200));
    }
    world.random.chance(200).then(|| between(world, 0, 1))
}

/// Returns for how long the program of a deposed leader is not told so, if the news is late.
pub(super) fn delay_of_news(world: &mut World) -> Option<u64> {
    happens(world, FaultClass::StaleLeader, 600).then(|| between(world, 20, 300))
}

fn jump_clock(world: &mut World) {
    schedule(world, 100, 600, Fault::AlignClocks);
    let victim = target(world, 500);
    let id = world.only_wrong_clock().unwrap_or(victim);
    let limit = world.pick(&JUMPS_MAX);
    let ms = between(world, 10, limit / MILLISECOND) / MILLISECOND;
    let by_ms = if world.random.chance(500) { ms as i64 } else { -(ms as i64) };

    world.node(id).clock.jump(by_ms);
    share_clock(world, id);
    report(world, |report| report.clock_jumps += 1);
    note(world, format_args!("the clock of node {id} jumps by {by_ms:+} ms"));
}

/// Corrects the wrong clock. Sometimes all clocks jump to the latest instead, which the store's
/// time must follow, so that leases end early.
fn align_clocks(world: &mut World) {
    let now = world.queue.now();
    let times: Vec<_> = world.nodes.values().map(|node| node.clock.wall_ms(now)).collect();

    // A newcomer may have copied the wrong clock, but only one of the three founders has it.
    let mut founders = times[..FOUNDERS.len()].to_vec();
    founders.sort_unstable();
    let takes_latest = world.only_wrong_clock().is_none() && world.random.chance(700);
    let common =
        if takes_latest { *times.iter().max().expect("there are nodes") } else { founders[1] };

    for (id, time) in world.ids().into_iter().zip(&times) {
        world.node(id).clock.jump(common.cast_signed() - time.cast_signed());
        share_clock(world, id);
    }
    if times.iter().any(|time| *time != common) {
        let text =
            if common == founders[1] { "the clock is corrected" } else { "all clocks follow it" };
        note(world, text);
    }
}

/// Called when the leader has run a command, before it sends the result.
pub(super) fn on_run(world: &mut World, id: ReplicaId) {
    if world.state.ambush.take_if(|ambush| *ambush == Ambush::AfterRun).is_some() {
        let duration = between(world, 150, 400);
        let cut = world.network.cut_off(&[id], &world.ids());
        world.queue.after(duration, DriverEvent::Heal(cut));

        let ms = duration / MILLISECOND;
        note(world, format_args!("node {id} runs a command, and is cut off for {ms} ms"));
    }
}

/// Called when a process has filled its window. The writes stay in flight for only a few
/// milliseconds, so a failover is aimed at them.
pub(super) fn on_full_window(world: &mut World) {
    if happens(world, FaultClass::Kills, 300) {
        schedule(world, 0, 5, Fault::StrikeLeader);
    }
}

/// Sends a proposal to its replica, unless a fault refuses it.
pub(super) fn propose(world: &mut World, id: ReplicaId, caller: Caller, mut proposal: Proposal) {
    let is_task = caller.duty == Duty::Task;
    let is_retry = std::mem::take(&mut process(world, id).refuses_retry) && world.has_faults;
    if is_retry || is_refused(world, is_task) {
        return proposal.waiter.fail(Failure::Refused(INJECTED_REFUSAL));
    }

    let is_stalled =
        caller.has_read && happens(world, FaultClass::Pauses, if is_task { 350 } else { 100 });
    let delay = if is_stalled {
        stall_after_read(world, id)
    } else if happens(world, FaultClass::StaleLeader, 100) {
        give_up_early(world, id, &mut proposal)
    } else {
        disturb(world, id, &mut proposal)
    };
    deliver(world, id, delay, Input::Propose(vec![proposal]));
}

/// Tasks write less often than clients, so a larger share of their writes is refused.
fn is_refused(world: &mut World, is_task: bool) -> bool {
    // The next leader often does the work that a task has dropped, which hides the bug. A failure
    // near the end of the faults is seldom followed by an election.
    let end = FAULTS_BEGIN.after(world.swarm.shape.fault_phase);
    let is_near_end = world.queue.now().after(500 * MILLISECOND) >= end;
    let task_chance = if is_near_end { 600 } else { 100 };
    happens(world, FaultClass::StaleLeader, if is_task { task_chance } else { 20 })
}

/// Returns the delay of a write whose thread stalls after the read on which it may rest.
///
/// The thread has already made its proposal, so that is held up in its place. The later writes of
/// its node wait behind that, while reads and the other nodes go on.
fn stall_after_read(world: &mut World, id: ReplicaId) -> u64 {
    let duration = between(world, 20, 200);
    let end = world.queue.now().after(duration);
    process(world, id).host().suspend_timeouts_until(end);

    let ms = duration / MILLISECOND;
    report(world, |report| report.stalls += 1);
    note(
        world,
        format_args!("a thread of node {id} stalls for {ms} ms between a read and a write"),
    );
    duration
}

/// Makes the caller get `Unknown` without a timeout, and returns the delay of its proposal.
///
/// The proposer gives up once an attempt has an unknown outcome and its retry is refused, which
/// takes 10 ms. The proposal usually arrives after the caller has had the time to read. If a later
/// write of the node has overtaken it, the replicas reject it.
fn give_up_early(world: &mut World, id: ReplicaId, proposal: &mut Proposal) -> u64 {
    let waiter = &mut proposal.waiter;
    let unread = Arc::<Mutex<Vec<Completion>>>::default();
    let sink = std::mem::replace(&mut waiter.sink, unread);
    Waiter { replies: Vec::new(), sink, ..*waiter }.fail(Failure::Unknown);

    process(world, id).refuses_retry = true;
    between(world, 0, 50)
}

/// Injects the other faults of one proposal, and returns its delay.
fn disturb(world: &mut World, id: ReplicaId, proposal: &mut Proposal) -> u64 {
    if world.state.ambush.take_if(|ambush| *ambush == Ambush::InCall).is_some() {
        let delay = between(world, 0, 4);
        world.queue.after(delay, DriverEvent::Crash(id));
    }
    if !world.has_faults || !world.swarm.has(FaultClass::LostReplies) {
        return 0;
    }

    // Of all proposals, 2% are delayed and 2% lose their reply. For 6%, the proposer is told that
    // the outcome is unknown, although the proposal continues.
    let waiter = &mut proposal.waiter;
    match world.random.below(100) {
        0..2 => return world.random.below(DELAY_MAX),
        2..4 => waiter.sink = Arc::<Mutex<Vec<Completion>>>::default(),
        4..10 => {
            let copy = Waiter { replies: Vec::new(), sink: waiter.sink.clone(), ..*waiter };
            let event = Event::Fault(Fault::ReportUnknown(copy));
            world.schedule_in(id, 0, ProcessEvent::Scenario(event));
        }
        _ => {}
    }
    0
}
