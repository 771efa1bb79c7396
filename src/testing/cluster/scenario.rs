//! Simulates one seed of a cluster test: a phase of faults, the time in which the program must
//! recover, and the final checks.
//!
//! The driver of `strandline_simulation` owns the replicas, disks and network, which together are
//! the *world*, and calls this module through `Scenario`. This module adds a store and the
//! program's threads to each node. The *swarm* is the faults and the cluster shape that the seed
//! has chosen. `faults` and `operator` decide what happens to the nodes.

use std::collections::BTreeMap;
use std::fmt::{Arguments, Display};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::Disk;
use strandline_disk::runtime::{Purpose, Runtime};
use strandline_engine::{MemoryBudget, Range, Read, View};
use strandline_replication::group::{Effects, Input, NodeId};
use strandline_replication::{self as replication, Outcome, ReplicaId, Role};
use strandline_simulation::driver::node::DIR;
use strandline_simulation::driver::{self, Launch, ProcessEvent, SETTLES_WITHIN, Scenario};
use strandline_simulation::hash::Hash;
use strandline_simulation::scheduler::{Scheduler, Thread};
use strandline_simulation::world::RunResult;
use strandline_simulation::world::swarm::Swarm;
use strandline_simulation::world::time::{MILLISECOND, SECOND, Time};
use strandline_simulation::world::violation::{CheckResult, Checker, Violation, ensure};

use super::audit::{Audit, AuditedHandler, ProcessId};
use super::backups::Site;
use super::faults::{self, Ambush, Caller, DELAY_MAX, Fault};
use super::history::History;
use super::host::{Reader, Request, SimulatedHost};
use super::operator::{self, Operator, Work};
use super::program::{CLIENTS_PER_NODE, Duty, Instance, Program, Run};
use super::recovery;
use super::report::Report;
use super::runtime::ProcessRuntime;
use crate::commit::lock;
use crate::roles::replica::ReplicatedLog;
use crate::roles::replica::handler::{HandlerState, RequestHandler};
use crate::roles::replica::proposer::Proposer;
use crate::store::Lifecycle;
use crate::testing::Stop;
use crate::types::error::panic_message;
use crate::upkeep::backups::cluster::NodeBackups;
use crate::{Db, Options};

pub(super) const FOUNDERS: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];

/// By this time the first leader has been elected.
pub(super) const FAULTS_BEGIN: Time = Time(300 * MILLISECOND);

/// The request timeouts of processes, in milliseconds. Only the last outlasts most elections.
const TIMEOUTS_MS: [u64; 3] = [60, 120, 400];

/// The time that the tasks get for the work that the last clients have left them.
const TASKS_FINISH_WITHIN: u64 = SECOND;

/// A thread that has woken itself continues after this many microseconds.
const YIELD_TIME: u64 = 200;

/// The most threads of one process. Each task is a real thread.
const THREADS_MAX: usize = 1000;

/// The bytes of log that a replica keeps at most for the commits that its options retain. This is
/// more than a seed writes.
const RETENTION_BYTES: u64 = 1 << 30;

pub(super) type World = driver::World<Cluster>;

/// The result of one seed.
pub(super) struct Simulated {
    pub result: RunResult,
    pub report: Report,
    pub history: History,
}

/// Runs one seed, and prints its events if `is_printed`.
pub(super) fn simulate(program: Arc<Program>, swarm: &Swarm, is_printed: bool) -> Simulated {
    let scheduler = Scheduler::new(swarm.stream("program"));
    let _entered = (scheduler.enter(), ProcessRuntime::new(scheduler.clone()).handle().enter());
    let audit = Audit::new(History::new(scheduler.clone(), is_printed));
    let run = Arc::new(Run::new(program, scheduler, audit, Site::new(swarm.seed)));

    let cluster = Cluster {
        run: Arc::clone(&run),
        operator: Operator::default(),
        ambush: None,
        alarm: Time(0),
        led_term: 0,
        runs: 0,
    };
    let mut result = driver::run(cluster, swarm, false);

    let audit = lock(&run.audit);
    result.stats.add(&audit.stats);
    let stats = &result.stats;
    let report = Report {
        seeds: 1,
        acknowledged: stats.acknowledged,
        unknown: stats.unknown,
        elections: stats.elections,
        kills: stats.kills,
        power_cuts: stats.power_cuts,
        partitions: stats.partitions,
        snapshots: stats.snapshots,
        ..audit.report.clone()
    };
    Simulated { result, report, history: audit.history.clone() }
}

pub(super) struct Cluster {
    pub run: Arc<Run>,
    pub operator: Operator,
    pub ambush: Option<Ambush>,
    /// The time of the last [`Event::Alarm`] that was scheduled for a timer.
    alarm: Time,
    /// The highest term that has had a leader.
    led_term: u64,
    /// The number of runs of commands after the last step.
    runs: u64,
}

pub(super) enum Event {
    /// A request reaches the replica.
    Input(ReplicaId, Box<Input>),
    /// The program of a deposed leader learns who leads.
    LateNews(ReplicaId),
    /// A thread may be able to continue.
    Alarm,
    Fault(Fault),
    Work(Work),
}

/// The state of a process beside its replica.
pub(super) struct Process {
    id: ProcessId,
    handler: Arc<HandlerState>,
    /// `None` until the replica has been opened.
    instance: Option<Instance>,
    workers: Vec<Worker>,
    backups: Option<Arc<NodeBackups>>,
    readers: BTreeMap<u64, Reader>,
    /// The thread that has last left a part of its call to a job.
    delegator: Option<Caller>,
    /// Whether changes of the leader are kept from the program until [`Event::LateNews`].
    awaits_news: bool,
    /// Whether the next proposal is refused, so that the proposer gives up an uncertain write.
    pub refuses_retry: bool,
}

/// A thread of a process.
struct Worker {
    duty: Duty,
    thread: Thread,
    /// The end of its pause or stall.
    held_until: Time,
    /// Whether its last request was a read.
    has_read: bool,
    /// Whether it is held up at a place where it may hold a lock of the program.
    may_hold_lock: bool,
}

impl Process {
    pub(super) fn instance(&self) -> &Instance {
        self.instance.as_ref().expect("the process has started")
    }

    pub(super) fn host(&self) -> &SimulatedHost {
        &self.instance().host
    }

    fn add_thread(&mut self, duty: Duty, thread: Thread) {
        let held_until = Time(0);
        self.workers.push(Worker {
            duty,
            thread,
            held_until,
            has_read: false,
            may_hold_lock: false,
        });
    }

    fn can_run(&self, worker: &Worker, now: Time) -> bool {
        // A thread that blocked on a lock would stop the whole simulation.
        let may_block = || {
            let is_exempt = worker.may_hold_lock || worker.duty.is_of_store();
            !is_exempt && self.workers.iter().any(|other| other.may_hold_lock)
        };
        worker.held_until <= now && worker.thread.is_woken() && !may_block()
    }

    /// Takes over the new threads, and forgets those that have ended.
    fn update_threads(&mut self) {
        let has_failed_start =
            std::mem::take(&mut lock(&self.instance().progress).has_failed_start);
        for (duty, thread) in self.instance().runtime.take_spawned() {
            self.add_thread(duty, thread);
        }
        self.workers.retain(|worker| !worker.thread.has_ended());
        if has_failed_start {
            self.kill_tasks();

            // A destructor of a task that never ran may have been held up, and has died there.
            self.host().holdups().take_at_call();
        }
    }

    fn has_tasks(&self) -> bool {
        self.workers.iter().any(|worker| worker.duty == Duty::Task)
    }

    fn kill_tasks(&mut self) {
        self.workers.retain(|worker| worker.duty != Duty::Task);
    }

    /// Takes the requests of the thread that has just run.
    fn take_requests(&mut self, position: usize) -> Vec<(Caller, Request)> {
        let requests = self.host().take_requests();
        let has_delegated = self.instance().runtime.take_delegated();
        let worker = &mut self.workers[position];
        let is_delegate = worker.duty == Duty::Job(Purpose::Call);
        let with_caller = |request| {
            let caller = Caller { duty: worker.duty, has_read: worker.has_read };
            worker.has_read = matches!(request, Request::Read(_));
            (self.delegator.take_if(|_| is_delegate).unwrap_or(caller), request)
        };
        let requests = requests.into_iter().map(with_caller).collect();

        // The faults aim at an async write as they do at a blocking one.
        if has_delegated && !worker.duty.is_of_store() {
            let has_read = std::mem::take(&mut worker.has_read);
            self.delegator = Some(Caller { duty: worker.duty, has_read });
        }
        requests
    }

    /// Lets the thread that may hold a lock of the program run up to its next wait, so that the
    /// crash does not poison that lock. Its requests are never sent.
    fn end_holdup(&mut self) {
        let Some(instance) = &self.instance else { return };
        lock(&instance.progress).has_crashed = true;
        instance.host.holdups().end();

        // The disk has gone, so a panic may be due to a failed read. One that has left the notes
        // half changed must end the test, because nothing can rely on them.
        if let Some(worker) = self.workers.iter_mut().find(|worker| worker.may_hold_lock)
            && let Err(panic) = worker.thread.run()
            && instance.run.notes.is_poisoned()
        {
            let failure = failure_of_thread(ReplicaId(self.id.node), panic_message(&*panic));
            lock(&instance.run.audit).keep(Err(failure));
        }
    }

    /// Keeps all threads from running before `end`.
    pub(super) fn hold_until(&mut self, end: Time) {
        for worker in &mut self.workers {
            worker.held_until = worker.held_until.max(end);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.end_holdup();

        // The program's destructors still run, and must not reach the store of a dead process.
        if let Some(instance) = self.instance.take() {
            let _entered = instance.runtime.handle().enter();
            let _ = instance.db.store().lifecycle().close();
            lock(&instance.run.audit).record_end(self.id);
            drop(instance.host.take_requests());

            // The service and the new threads refer to the progress, so they would never be freed.
            instance.runtime.end();
            let memory = lock(&instance.progress).memory.take();
            drop(memory);

            // The store goes last, when none of its jobs is in the middle of a slice.
            self.workers.clear();
            drop(instance);
        }
    }
}

impl Scenario for Cluster {
    type Event = Event;
    type Address = ReplicaId;
    type Program = Process;

    const NAME: &str = "cluster";

    fn run(world: &mut World) -> CheckResult {
        for node in FOUNDERS {
            world.add_node(node, 0);
        }
        run_until(world, FAULTS_BEGIN)?;

        faults::begin(world);
        operator::begin(world);
        run_for(world, world.swarm.shape.fault_phase)?;

        faults::end(world);
        run_for(world, DELAY_MAX)?;
        wait_for(world, check_clients)?;
        recovery::finish_expiry(world)?;
        finish_tasks(world)?;
        wait_for(world, check_settled)?;

        compare_replicas(world)?;
        check_program(world)?;
        stop_tasks(world);
        recovery::check(world)
    }

    fn handle(world: &mut World, event: Event) -> CheckResult {
        match event {
            Event::Input(node, input) => world.step(node, *input)?,
            Event::LateNews(node) => {
                let process = process(world, node);
                process.awaits_news = false;
                process.host().announce_leader();
            }
            Event::Alarm => {}
            Event::Fault(fault) => faults::inject(world, fault),
            Event::Work(work) => operator::perform(world, work),
        }
        Ok(())
    }

    fn launch(
        world: &mut World,
        node: ReplicaId,
        _: &Arc<dyn Disk>,
        options: &mut replication::Options,
    ) -> Launch<Process> {
        // A node that joins later learns the members from the leader.
        world.adapt_to_short_run(node, options);
        options.members.retain(|member| FOUNDERS.contains(&member.id) && FOUNDERS.contains(&node));
        adopt_options(&world.state.run.program.options, options);

        let handler = RequestHandler::new();
        let process = Process {
            id: ProcessId { node: node.0, lifetime: world.nodes[&node].lifetime },
            handler: handler.shared(),
            instance: None,
            workers: Vec::new(),
            backups: None,
            readers: BTreeMap::new(),
            delegator: None,
            awaits_news: false,
            refuses_retry: false,
        };

        let run = Arc::clone(&world.state.run);
        Ok(Some((Box::new(AuditedHandler { process: process.id, handler, run }), process)))
    }

    fn started(world: &mut World, id: ReplicaId) -> CheckResult {
        if world.nodes[&id].lifetime > 1 {
            note(world, format_args!("node {id} restarts"));
        }
        let run = Arc::clone(&world.state.run);
        let runtime = ProcessRuntime::new(run.scheduler.clone());
        let (db, host, proposer) = open_store(world, id, runtime.handle());

        let version = world.state.operator.version_of(id);
        let process = process(world, id);
        lock(&run.audit).record_start(process.id, version, run.program.versions[version].types);

        process.backups = run.backups.join(NodeId::hosting(id), &db, &run.program.options);
        let instance = Instance { run, version, db, host, runtime, progress: Arc::default() };
        process.instance = Some(instance.clone());
        instance.spawn(Duty::Proposer, move || proposer.run());
        process.instance().spawn(Duty::Client, move || instance.serve());
        Ok(())
    }

    fn struck(world: &mut World, description: Arguments<'_>) {
        note(world, description);
    }

    fn applied(world: &mut World, id: ReplicaId) -> CheckResult {
        // The executor runs after this step, and its commands read the time.
        world.state.run.scheduler.advance(world.queue.now());

        if let Some(process) = world.process(id) {
            let status = process.group.replica().status();
            let host = process.program.host();
            host.set_apply_backlog(status.committed.0.saturating_sub(status.applied.0));
            host.set_committed(process.group.shared().published());
        }
        lock(&world.state.run.audit).verdict()
    }

    fn stepped(world: &mut World, id: ReplicaId, effects: &Effects) -> CheckResult {
        for (token, result) in &effects.results {
            if let Some(reader) = process(world, id).readers.remove(token) {
                // The reader may have timed out.
                let _ = reader.try_send(result.clone());
            }
        }

        for outcome in &effects.outcomes {
            if let Outcome::RoleChanged { role, term, leader } = outcome {
                change_leader(world, id, leader.map(NodeId::hosting), term.0);
                if *role == Role::Leader {
                    world.state.led_term = world.state.led_term.max(term.0);
                    note(world, format_args!("node {id} leads in term {}", term.0));
                }
            }
        }

        // The step that follows the runs of commands is the one that appends their results.
        let runs = lock(&world.state.run.audit).stats.executed;
        let new_runs = runs - std::mem::replace(&mut world.state.runs, runs);
        if new_runs > 0 {
            faults::on_run(world, id);
            if world.state.operator.has_mixed_versions() {
                report(world, |report| report.mixed_runs += new_runs);
            }
        }
        Ok(())
    }
}

pub(super) fn process(world: &mut World, id: ReplicaId) -> &mut Process {
    &mut world.process_mut(id).expect("the node runs").program
}

/// Returns the nodes that have not left the cluster.
pub(super) fn members(world: &World) -> Vec<ReplicaId> {
    world.ids().into_iter().filter(|id| !world.nodes[id].is_lost).collect()
}

/// Returns the node that leads in the highest term.
pub(super) fn leader(world: &World) -> Option<ReplicaId> {
    let term_led = |id: ReplicaId| {
        let process = world.process(id).filter(|process| process.group.is_leader())?;
        Some((process.group.replica().hard_state().term, id))
    };
    world.ids().into_iter().filter_map(term_led).max().map(|(_, id)| id)
}

/// Adds an event to the history.
pub(super) fn note(world: &World, text: impl Display) {
    world.state.run.scheduler.advance(world.queue.now());
    lock(&world.state.run.audit).history.push(text.to_string(), true);
}

pub(super) fn report(world: &World, count: impl FnOnce(&mut Report)) {
    count(&mut lock(&world.state.run.audit).report);
}

/// Passes an input to the current process of a node, once that is not paused or busy.
pub(super) fn deliver(world: &mut World, id: ReplicaId, delay: u64, input: Input) {
    world.schedule_in(id, delay, ProcessEvent::Scenario(Event::Input(id, input.into())));
}

/// Shows the program of a node the present setting of its clocks.
pub(super) fn share_clock(world: &World, id: ReplicaId) {
    if let Some(process) = world.process(id) {
        let clock = world.nodes[&id].clock.clone();
        process.program.host().set_clock(clock);
    }
}

fn change_leader(world: &mut World, id: ReplicaId, leader: Option<NodeId>, term: u64) {
    let own = process(world, id);
    own.host().set_leader(leader, term);
    if own.awaits_news {
        return;
    }

    let is_deposed = own.host().believed_term().is_some();
    if is_deposed && let Some(delay) = faults::delay_of_news(world) {
        process(world, id).awaits_news = true;
        world.schedule_in(id, delay, ProcessEvent::Scenario(Event::LateNews(id)));

        let ms = delay / MILLISECOND;
        note(world, format_args!("node {id} no longer leads, and learns that {ms} ms late"));
    } else {
        process(world, id).host().announce_leader();
    }
}

/// Gives a replica those of the program's options that a simulated node can honour. The others
/// concern real disks and background threads.
fn adopt_options(program: &Options, replica: &mut replication::Options) {
    let wanted = &program.engine.engine;
    let engine = &mut replica.db.engine;
    engine.keyspaces.clone_from(&wanted.keyspaces);

    // The simulation's own size is small, so that a short run flushes and compacts.
    engine.memtable_size = engine.memtable_size.min(wanted.memtable_size);

    // Real processes share no memory, and one seed must not depend on another.
    engine.memory_budget = wanted.memory_budget.as_ref().map(|own| MemoryBudget::new(own.limit()));

    replica.db.retained_entries = program.engine.retained_entries;
    if replica.db.retained_entries > 0 {
        replica.retention_bytes_max = RETENTION_BYTES;
    }
}

fn open_store(
    world: &mut World,
    id: ReplicaId,
    runtime: Runtime,
) -> (Db, Arc<SimulatedHost>, Arc<Proposer>) {
    let timeout = Duration::from_millis(world.pick(&TIMEOUTS_MS));
    let node = &world.nodes[&id];
    let process = world.process(id).expect("the node runs");
    let host = Arc::new(SimulatedHost::new(
        process.program.id,
        &process.group,
        node.disk.mount(),
        node.clock.clone(),
        timeout,
        Arc::clone(&world.state.run),
        &world.swarm,
    ));
    host.set_leader(None, process.group.replica().status().term.0);
    host.announce_leader();

    let proposer = Proposer::new(host.clone(), timeout);
    let log = ReplicatedLog::new(Arc::clone(&proposer), Arc::clone(&process.program.handler));
    let mut options = world.state.run.program.options.clone();
    options.runtime = runtime;

    let lifecycle = Lifecycle::observed_by(host.clone());
    let db = Db::open_replica(log, lifecycle, node.disk.mount(), Path::new(DIR), &options);
    (db.expect("a simulated job always starts"), host, proposer)
}

pub(super) fn run_for(world: &mut World, duration: u64) -> CheckResult {
    run_until(world, world.queue.now().after(duration))
}

/// Handles events, and after each one lets the threads run that it has woken.
fn run_until(world: &mut World, end: Time) -> CheckResult {
    while world.queue.now() < end {
        world.run_event()?;
        world.state.run.program.events.fetch_add(1, Ordering::Relaxed);
        let now = world.queue.now();
        world.state.run.scheduler.advance(now);
        lock(&world.state.run.audit).show_orphans();

        let mut next = None;
        for id in (1..=world.swarm.shape.replicas).map(ReplicaId) {
            if can_run(world, id) {
                run_threads(world, id)?;
                next = next.or(can_run(world, id).then(|| now.after(YIELD_TIME)));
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

fn can_run(world: &World, id: ReplicaId) -> bool {
    let Some(process) = world.process(id) else { return false };
    let own = &process.program;
    own.instance().runtime.has_spawned()
        || own.workers.iter().any(|worker| own.can_run(worker, world.queue.now()))
}

/// Lets each thread of a node that can continue do so, unless it stalls.
fn run_threads(world: &mut World, id: ReplicaId) -> CheckResult {
    let now = world.queue.now();
    let mut requests = Vec::new();
    for position in 0..process(world, id).workers.len() {
        let own = process(world, id);
        let worker = &own.workers[position];
        if !own.can_run(worker, now) {
            continue;
        }

        let has_read = worker.has_read;
        let delay = match worker.duty {
            Duty::Job(_) => faults::delay_of_job(world),
            Duty::Proposer => None,
            _ if worker.may_hold_lock => None,
            _ => faults::stall(world, id, has_read),
        };
        if let Some(duration) = delay {
            process(world, id).workers[position].held_until = now.after(duration);
            world.queue.after(duration, Event::Alarm);
            continue;
        }

        let own = process(world, id);
        if let Err(panic) = own.workers[position].thread.run() {
            // A mistake that the audit has found, such as a foreign thread, is the likely cause.
            lock(&world.state.run.audit).verdict()?;
            return Err(failure_of_thread(id, panic_message(&*panic)));
        }
        own.workers[position].may_hold_lock = own.host().holdups().take_at_call();
        requests.append(&mut own.take_requests(position));

        // The tasks are about to be killed, which must not happen in a holdup.
        if lock(&own.instance().progress).has_failed_start {
            break;
        }
    }

    let own = process(world, id);
    own.update_threads();
    let is_bounded = own.workers.len() <= THREADS_MAX;
    ensure!(is_bounded, Liveness, "node {id} has more than {THREADS_MAX} tasks at once");

    lock(&world.state.run.audit).verdict()?;
    pass_requests(world, id, requests);
    pass_requests_of_check(world, id);
    if process(world, id).host().take_filled_window() {
        faults::on_full_window(world);
    }
    Ok(())
}

fn failure_of_thread(id: ReplicaId, message: &str) -> Violation {
    let mut reason = format!("the program failed on node {id}: {message}");
    if message.contains("context of a Tokio") {
        reason += "\ntokio's tasks, timers and sockets are not simulated; let your code take its \
                   runtime as an argument, and give it `Process::spawn`, `sleep` and `timeout`";
    }
    Violation::new(Checker::Panic, reason)
}

/// The check runs on the node `id`, but may use the stores of all nodes through their services.
fn pass_requests_of_check(world: &mut World, id: ReplicaId) {
    if !process(world, id).workers.iter().any(|worker| worker.duty == Duty::Check) {
        return;
    }

    let caller = Caller { duty: Duty::Check, has_read: false };
    for other in world.running() {
        process(world, other).update_threads();
        let requests = process(world, other).host().take_requests();
        pass_requests(world, other, requests.into_iter().map(|own| (caller, own)).collect());
    }
}

/// Sends the proposals and reads of a node's threads on their way to its replica.
fn pass_requests(world: &mut World, id: ReplicaId, requests: Vec<(Caller, Request)>) {
    for (caller, request) in requests {
        match request {
            Request::Propose(proposal) => {
                let believed_term = process(world, id).host().believed_term();
                if believed_term.is_some_and(|term| term < world.state.led_term) {
                    report(world, |report| report.deposed_writes += 1);
                }

                faults::propose(world, id, caller, proposal);
            }
            Request::Read(reader) => {
                let token = world.next_serial();
                process(world, id).readers.insert(token, reader);
                deliver(world, id, 0, Input::Read { token });
            }
        }
    }
}

/// Runs until `check` passes, or returns its violation if that takes too long.
fn wait_for(world: &mut World, check: impl Fn(&World) -> CheckResult) -> CheckResult {
    let deadline = world.queue.now().after(SETTLES_WITHIN / 2);
    while check(world).is_err() && world.queue.now() < deadline {
        run_for(world, world.swarm.shape.tick)?;
    }
    check(world)
}

fn check_clients(world: &World) -> CheckResult {
    let members = members(world);
    ensure!(world.running() == members, Liveness, "a node does not restart");
    ensure!(members.len() == FOUNDERS.len(), Liveness, "the replacement of a node does not end");

    for id in members {
        let process = &world.process(id).expect("the node runs").program;
        let progress = lock(&process.instance().progress);
        let error = progress.last_error.as_deref().unwrap_or("none");
        ensure!(
            progress.finished_clients == CLIENTS_PER_NODE,
            Liveness,
            "a client of node {id} has no successful call after the faults; the last error: {error}"
        );
    }
    Ok(())
}

/// Lets the tasks do their remaining work, and then kills them, so that the check sees a store and
/// notes that no longer change.
fn finish_tasks(world: &mut World) -> CheckResult {
    if !world.running().into_iter().any(|id| process(world, id).has_tasks()) {
        return Ok(());
    }
    run_for(world, TASKS_FINISH_WITHIN)?;

    note(world, "the tasks are stopped");
    stop_tasks(world);

    // Their last writes may still be on their way.
    run_for(world, 100 * MILLISECOND)
}

fn stop_tasks(world: &mut World) {
    for id in world.running() {
        let own = process(world, id);
        lock(&own.instance().progress).refuses_tasks = true;
        own.update_threads();
        own.kill_tasks();
    }
}

/// Returns what `read` finds on each running replica.
fn on_replicas<T>(world: &World, read: impl Fn(&strandline_engine::Engine) -> T) -> Vec<T> {
    let processes = world.nodes.values().filter_map(|node| node.process.as_ref());
    processes.map(|process| read(process.engine())).collect()
}

fn check_settled(world: &World) -> CheckResult {
    let applied = on_replicas(world, |engine| engine.applied());
    ensure!(applied == [applied[0]; 3], Liveness, "the replicas stay at {applied:?}");

    let last = lock(&world.state.run.audit).last_index();
    ensure!(applied[0] >= last, Durability, "the replicas have lost entry {last}");
    Ok(())
}

fn compare_replicas(world: &World) -> CheckResult {
    let hashes = on_replicas(world, |engine| hash(&engine.view()));
    ensure!(hashes == [hashes[0]; 3], Agreement, "the replicas end with different data");
    Ok(())
}

/// Calls the program's check on one of the equal replicas.
fn check_program(world: &mut World) -> CheckResult {
    let unfinished = Violation::new(Checker::Liveness, "the check does not return");
    let verdict = Arc::new(Mutex::new(None));

    let mut nodes = BTreeMap::new();
    for id in world.running() {
        // The check may call a service that spawns a task and waits for it.
        let mut progress = lock(&process(world, id).instance().progress);
        progress.refuses_tasks = false;
        nodes.insert(id.0, progress.memory.clone().expect("its clients have finished"));
    }

    let result = Arc::clone(&verdict);
    let process = process(world, world.running()[0]);
    let Instance { run, db, .. } = process.instance().clone();
    process.instance().spawn(Duty::Check, move || {
        let checked = (run.program.check)(&db, &lock(&run.notes), &nodes);
        *lock(&result) = Some(checked);
    });

    wait_for(world, |_| lock(&verdict).as_ref().map(drop).ok_or(unfinished.clone()))?;
    let checked = lock(&verdict).take().expect("the check has returned");
    checked.map_err(|(Stop::Error(reason) | Stop::Panic(reason))| {
        Violation::new(Checker::Invariant, format!("the check failed: {reason}"))
    })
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
