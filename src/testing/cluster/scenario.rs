//! Simulates one seed of a cluster test: a phase of faults, the time in which the program must
//! recover, and the final checks.
//!
//! The driver of `strandline_simulation` owns the replicas, disks and network, which together are
//! the *world*, and calls this module through `Scenario`. This module adds a store and the
//! program's threads to each node. The *swarm* is the faults and the cluster shape that the seed
//! has chosen.
//!
//! Crashes and partitions are mostly aimed at the leader. Besides, proposals are held up on their
//! way to the replica and their outcomes are lost, so that a short run has many unknown outcomes.

use std::collections::BTreeMap;
use std::fmt::{Arguments, Display};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::Disk;
use strandline_disk::simulated::Fault;
use strandline_engine::{Range, Read, View};
use strandline_replication::group::{
    Completion, Effects, Failure, Input, NodeId, Proposal, Waiter,
};
use strandline_replication::{self as replication, Outcome, ReplicaId, Role};
use strandline_simulation::driver::node::DIR;
use strandline_simulation::driver::{self, Launch, ProcessEvent, SETTLES_WITHIN, Scenario};
use strandline_simulation::hash::Hash;
use strandline_simulation::scheduler::{Scheduler, Thread};
use strandline_simulation::world::RunResult;
use strandline_simulation::world::network::LinkFaults;
use strandline_simulation::world::swarm::{FaultClass, Swarm};
use strandline_simulation::world::time::{MILLISECOND, Time};
use strandline_simulation::world::violation::{CheckResult, Checker, Violation, ensure};

use super::audit::{Audit, AuditedApplier, ProcessId};
use super::history::History;
use super::host::{Reader, Request, SimulatedHost};
use super::program::{Program, Progress, Run, serve};
use crate::error::panic_message;
use crate::store::Store;
use crate::store::mutation::lock;
use crate::store::replicated_log::ReplicatedLog;
use crate::store::replicated_log::applier::{ApplierState, RequestApplier};
use crate::store::replicated_log::proposer::Proposer;
use crate::store::writer::Log;
use crate::testing::{Stop, catch};
use crate::{Db, Options};

const NODES: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];

/// By this time the first leader has been elected.
const FAULTS_BEGIN: Time = Time(300 * MILLISECOND);

/// The request timeouts of processes, in milliseconds. Only the last outlasts most elections.
const TIMEOUTS_MS: [u64; 3] = [60, 120, 400];

/// No proposal or message is held up for longer than this.
const DELAY_MAX: u64 = 410 * MILLISECOND;

/// A thread that has woken itself continues after this many microseconds.
const YIELD_TIME: u64 = 200;

type World<P> = driver::World<Cluster<P>>;

/// Runs one seed. Returns its result and a summary of its events, which it prints if `is_printed`.
pub fn simulate<P: Program>(
    program: Arc<P>,
    swarm: &Swarm,
    is_printed: bool,
) -> (RunResult, String) {
    let scheduler = Scheduler::new(swarm.stream("program"));
    let _entered = scheduler.enter();
    let history = History::new(scheduler.clone(), is_printed);
    let audit = Arc::new(Mutex::new(Audit::new::<P::Machine>(history)));
    let run = Arc::new(Run { scheduler, notes: Mutex::default(), has_faults: true.into() });

    let cluster = Cluster { program, run, audit: Arc::clone(&audit), alarm: Time(0) };
    let mut result = driver::run(cluster, swarm, false);

    let audit = lock(&audit);
    result.stats.add(&audit.stats);
    (result, audit.history.summary())
}

struct Cluster<P: Program> {
    program: Arc<P>,
    run: Arc<Run<P::Notes>>,
    audit: Arc<Mutex<Audit>>,
    /// The time of the last [`Event::Alarm`] that was scheduled.
    alarm: Time,
}

enum Event {
    /// A request reaches the replica.
    Input(ReplicaId, Box<Input>),
    /// The proposer is told that the outcome of an attempt is unknown.
    ReportUnknown(Waiter),
    /// A thread may be able to continue.
    Alarm,
    Fault,
}

/// The state of a process beside its replica.
struct Process {
    id: ProcessId,
    applier: Arc<ApplierState>,
    /// `None` until the replica has been opened.
    store: Option<(Db, Arc<SimulatedHost>)>,
    threads: Vec<Thread>,
    readers: BTreeMap<u64, Reader>,
    progress: Arc<Mutex<Progress>>,
}

impl Process {
    fn engine(&self) -> &Db {
        &self.store.as_ref().expect("the process has started").0
    }

    fn host(&self) -> &SimulatedHost {
        &self.store.as_ref().expect("the process has started").1
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The program's destructors still run, and must not reach the store of a dead process.
        if let Some((db, _)) = &self.store {
            let _ = db.store().lifecycle().close();
        }
    }
}

impl<P: Program> Scenario for Cluster<P> {
    type Event = Event;
    type Address = ReplicaId;
    type Program = Process;

    const NAME: &str = "cluster";

    fn run(world: &mut World<P>) -> CheckResult {
        for node in NODES {
            world.add_node(node, 0);
        }
        Self::run_until(world, FAULTS_BEGIN)?;

        world.network.link_faults = LinkFaults::mild(&world.swarm);
        world.queue.after(world.random.below(200 * MILLISECOND), Event::Fault);
        Self::run_until(world, FAULTS_BEGIN.after(world.swarm.shape.fault_phase))?;

        Self::note(world, "the faults end");
        world.end_faults();
        world.state.run.has_faults.store(false, Ordering::Relaxed);
        let is_quiet_at = world.queue.now().after(DELAY_MAX);
        Self::run_until(world, is_quiet_at)?;
        Self::wait_for(world, Self::check_settled)?;

        Self::compare_replicas(world)?;
        Self::check_program(world)
    }

    fn handle(world: &mut World<P>, event: Event) -> CheckResult {
        match event {
            Event::Input(node, input) => world.step(node, *input)?,
            Event::ReportUnknown(waiter) => waiter.fail(Failure::Unknown),
            Event::Fault if world.has_faults => Self::strike(world),
            Event::Fault | Event::Alarm => {}
        }
        Ok(())
    }

    fn launch(
        world: &mut World<P>,
        node: ReplicaId,
        _: &Arc<dyn Disk>,
        options: &mut replication::Options,
    ) -> Launch<Process> {
        world.adapt_to_short_run(node, options);
        let applier = RequestApplier::new();
        let process = Process {
            id: ProcessId { node: node.0, lifetime: world.nodes[&node].lifetime },
            applier: applier.shared(),
            store: None,
            threads: Vec::new(),
            readers: BTreeMap::new(),
            progress: Arc::default(),
        };

        let audit = Arc::clone(&world.state.audit);
        let applier =
            AuditedApplier { process: process.id, applier, audit, check_state: P::check_replica };
        Ok(Some((Box::new(applier), process)))
    }

    fn started(world: &mut World<P>, id: ReplicaId) -> CheckResult {
        if world.nodes[&id].lifetime > 1 {
            Self::note(world, format_args!("node {id} restarts"));
        }
        let (db, host, proposer) = Self::open_store(world, id);

        let program = Arc::clone(&world.state.program);
        let run = Arc::clone(&world.state.run);
        let scheduler = run.scheduler.clone();
        let process = Self::process(world, id);
        let progress = Arc::clone(&process.progress);

        process.store = Some((db.clone(), host));
        process.threads.push(scheduler.spawn(move || proposer.run()));
        process.threads.push(scheduler.spawn(move || {
            run.scheduler.block_on(Duration::MAX, serve(&*program, &run, id.0, db, &progress));
        }));
        Ok(())
    }

    fn struck(world: &mut World<P>, description: Arguments<'_>) {
        Self::note(world, description);
    }

    fn applied(world: &mut World<P>, id: ReplicaId) -> CheckResult {
        if let Some(process) = world.process(id) {
            process.program.host().set_committed(process.group.shared().published());
        }
        lock(&world.state.audit).verdict()
    }

    fn stepped(world: &mut World<P>, id: ReplicaId, effects: &Effects) -> CheckResult {
        for (token, result) in &effects.results {
            if let Some(reader) = Self::process(world, id).readers.remove(token) {
                // The reader may have timed out.
                let _ = reader.try_send(result.clone());
            }
        }

        for outcome in &effects.outcomes {
            if let Outcome::RoleChanged { role, term, leader } = outcome {
                Self::process(world, id).host().set_leader(leader.map(NodeId::hosting), term.0);
                if *role == Role::Leader {
                    Self::note(world, format_args!("node {id} leads in term {}", term.0));
                }
            }
        }
        Ok(())
    }
}

impl<P: Program> Cluster<P> {
    fn process(world: &mut World<P>, id: ReplicaId) -> &mut Process {
        &mut world.process_mut(id).expect("the node runs").program
    }

    fn note(world: &World<P>, text: impl Display) {
        world.state.run.scheduler.advance(world.queue.now());
        lock(&world.state.audit).history.push(text.to_string(), true);
    }

    fn open_store(world: &mut World<P>, id: ReplicaId) -> (Db, Arc<SimulatedHost>, Arc<Proposer>) {
        let timeout = Duration::from_millis(world.pick(&TIMEOUTS_MS));
        let node = &world.nodes[&id];
        let process = world.process(id).expect("the node runs");
        let host = Arc::new(SimulatedHost::new(
            process.program.id,
            process.engine().clone(),
            node.clock.clone(),
            timeout,
            Arc::clone(&world.state.audit),
        ));
        host.set_leader(None, process.group.replica().status().term.0);
        lock(&world.state.audit).started.push(process.program.id);

        let proposer = Proposer::new(host.clone(), timeout);
        let log = ReplicatedLog::new(Arc::clone(&proposer), Arc::clone(&process.program.applier));
        let mut options = Options::default();
        options.engine.background = false;

        let engine = process.engine().clone();
        let store =
            Store::new(engine, Log::Replicated(log), node.disk.mount(), Path::new(DIR), &options);
        (Db::of(Arc::new(store.expect("it starts no threads"))), host, proposer)
    }

    /// Handles events, and after each one lets the threads run that it has woken.
    fn run_until(world: &mut World<P>, end: Time) -> CheckResult {
        while world.queue.now() < end {
            world.run_event()?;
            let now = world.queue.now();
            world.state.run.scheduler.advance(now);

            let mut next = None;
            for id in NODES {
                if Self::run_threads(world, id)? {
                    next = Some(now.after(YIELD_TIME));
                }
            }

            if let Some(next) = next.or_else(|| world.state.run.scheduler.next_timer())
                && (next < world.state.alarm || world.state.alarm <= now)
            {
                world.state.alarm = next;
                world.queue.at(next, Event::Alarm);
            }
        }
        Ok(())
    }

    /// Returns whether a thread of the node wants to run again.
    fn run_threads(world: &mut World<P>, id: ReplicaId) -> CheckResult<bool> {
        let is_woken = |process: &Process| process.threads.iter().any(Thread::is_woken);
        if !world.process(id).is_some_and(|process| is_woken(&process.program)) {
            return Ok(false);
        }

        for thread in &mut Self::process(world, id).threads {
            thread.run().map_err(|panic| {
                let reason = format!("the program failed on node {id}: {}", panic_message(&*panic));
                Violation::new(Checker::Panic, reason)
            })?;
        }
        lock(&world.state.audit).verdict()?;

        for request in Self::process(world, id).host().take_requests() {
            let (delay, input) = match request {
                Request::Propose(mut proposal) => {
                    (Self::disturb(world, id, &mut proposal), Input::Propose(vec![proposal]))
                }
                Request::Read(reader) => {
                    let token = world.next_serial();
                    Self::process(world, id).readers.insert(token, reader);
                    (0, Input::Read { token })
                }
            };
            world.schedule_in(id, delay, ProcessEvent::Scenario(Event::Input(id, input.into())));
        }
        Ok(is_woken(Self::process(world, id)))
    }

    /// Injects the faults of one proposal, and returns its delay.
    fn disturb(world: &mut World<P>, id: ReplicaId, proposal: &mut Proposal) -> u64 {
        if !world.has_faults || !world.swarm.has(FaultClass::LostReplies) {
            return 0;
        }

        let waiter = &mut proposal.waiter;

        // Of all proposals, 2% are delayed and 2% lose their reply. For 6%, the proposer is told
        // that the outcome is unknown, although the proposal continues.
        match world.random.below(100) {
            0..2 => return world.random.below(DELAY_MAX),
            2..4 => waiter.sink = Arc::<Mutex<Vec<Completion>>>::default(),
            4..10 => {
                let copy = Waiter { replies: Vec::new(), sink: waiter.sink.clone(), ..*waiter };
                world.schedule_in(id, 0, ProcessEvent::Scenario(Event::ReportUnknown(copy)));
            }
            _ => {}
        }
        0
    }

    /// Injects a fault, and schedules the next one. The chances are per mille.
    fn strike(world: &mut World<P>) {
        world.queue.after(100 * MILLISECOND + world.random.below(800 * MILLISECOND), Event::Fault);
        if world.swarm.has(FaultClass::Blackouts) && world.random.chance(150) {
            for id in world.running() {
                world.crash(id, Fault::PowerCut);
            }
            return;
        }

        let leads = |id: &ReplicaId| world.process(*id).is_some_and(|one| one.group.is_leader());
        let leader = NODES.into_iter().find(leads);
        let any = world.pick(&NODES);
        let id = leader.filter(|_| world.random.chance(700)).unwrap_or(any);
        world.strike_at(id);
    }

    /// Runs until `check` passes, or returns its violation if that takes too long.
    fn wait_for(world: &mut World<P>, check: impl Fn(&World<P>) -> CheckResult) -> CheckResult {
        let deadline = world.queue.now().after(SETTLES_WITHIN / 2);
        while check(world).is_err() && world.queue.now() < deadline {
            Self::run_until(world, world.queue.now().after(world.swarm.shape.tick))?;
        }
        check(world)
    }

    fn check_settled(world: &World<P>) -> CheckResult {
        ensure!(world.running() == NODES, Liveness, "a node does not restart");
        let processes = NODES.map(|id| (id, world.process(id).expect("the node runs")));

        for (id, process) in processes {
            let progress = lock(&process.program.progress);
            let error = progress.last_error.as_deref().unwrap_or("none");
            ensure!(
                progress.has_finished,
                Liveness,
                "a client of node {id} has no successful call after the faults; the last error: {error}"
            );
        }

        let applied = processes.map(|(_, process)| process.engine().applied());
        ensure!(applied == [applied[0]; 3], Liveness, "the replicas stay at {applied:?}");

        let last = lock(&world.state.audit).last_index();
        ensure!(applied[0] >= last, Durability, "the replicas have lost entry {last}");
        Ok(())
    }

    fn compare_replicas(world: &World<P>) -> CheckResult {
        let hashes =
            NODES.map(|id| hash(&world.process(id).expect("the node runs").engine().view()));
        ensure!(hashes == [hashes[0]; 3], Agreement, "the replicas end with different data");
        Ok(())
    }

    /// Calls the program's check on one of the equal replicas.
    fn check_program(world: &mut World<P>) -> CheckResult {
        let unfinished = Violation::new(Checker::Liveness, "the check does not return");
        let verdict = Arc::new(Mutex::new(None));

        let result = Arc::clone(&verdict);
        let program = Arc::clone(&world.state.program);
        let notes = std::mem::take(&mut *lock(&world.state.run.notes));
        let db = Self::process(world, NODES[0]).engine().clone();
        let thread = world.state.run.scheduler.spawn(move || {
            let checked = catch(|| program.check(&db, &notes));
            *lock(&result) = Some(checked);
        });
        Self::process(world, NODES[0]).threads.push(thread);

        Self::wait_for(world, |_| lock(&verdict).as_ref().map(drop).ok_or(unfinished.clone()))?;
        let checked = lock(&verdict).take().expect("the check has returned");
        checked.map_err(|(Stop::Error(reason) | Stop::Panic(reason))| {
            Violation::new(Checker::Invariant, format!("the check failed: {reason}"))
        })
    }
}

fn hash(view: &View) -> Hash {
    let mut hash = Hash::default();
    for (keyspace, name) in view.keyspaces() {
        hash = hash.bytes(name.as_bytes());
        for pair in Read::range(view, keyspace, Range::all()) {
            let (key, value) = pair.expect("the disks are intact");
            hash = hash.bytes(&key).bytes(&value);
        }
    }
    hash
}
