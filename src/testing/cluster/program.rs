//! The program under a cluster test, and the threads that run it in each simulated process.
//!
//! `scenario` calls `serve` whenever a node starts. That starts the program's service or registers
//! its machine, and gives each client and each task a thread. The clients are called until each has
//! succeeded after the end of the faults. Each run simulates one seed.
//!
//! The versions of a program have different types, so a `Program` hides all types behind `Any`.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::runtime::{Purpose, block_on, sleep};
use strandline_engine::Read;
use strandline_simulation::scheduler::Scheduler;
use strandline_simulation::world::time::MILLISECOND;
use strandline_simulation::world::violation::{CheckResult, Checker, Violation};

use super::audit::Audit;
use super::backups::Site;
use super::host::SimulatedHost;
use super::process::{Client, Process};
use super::runtime::ProcessRuntime;
use super::types::Types;
use crate::commit::lock;
use crate::roles::replica::host::Host;
use crate::testing::Stop;
use crate::{Db, Machine, MachineHandle, Options};

pub(super) const CLIENTS_PER_NODE: usize = 2;

/// Clients begin their calls near the multiples of this time, so that even a few of them overlap.
const CALL_INTERVAL: u64 = 40 * MILLISECOND;

/// The pause before a program that has failed to start is started again.
const OPEN_PAUSE: Duration = Duration::from_millis(10);

/// A program that fails to start this often in a row, although no request has failed, never will.
/// A single failure can be a conflict with another node.
const UNEXPLAINED_OPENS_MAX: u32 = 10;

/// The state that the start of a process has built, and that its crash destroys.
#[derive(Clone)]
pub(super) struct Memory {
    pub service: Arc<dyn Any + Send + Sync>,
    /// The `MachineHandle`, if the service is a machine that the test has registered.
    machine: Option<Arc<dyn Any + Send + Sync>>,
}

pub(super) type Notes = Box<dyn Any + Send>;

type Start = Box<dyn Fn(&Instance) -> Result<Memory, String> + Send + Sync>;

/// Calls a client or a task, and blocks until it returns.
type Routine = Box<dyn Fn(&Instance, &Memory) -> Result<(), String> + Send + Sync>;

/// Gets the memory of each running node, by its id.
pub(super) type Check =
    Box<dyn Fn(&Db, &Notes, &BTreeMap<u64, Memory>) -> Result<(), Stop> + Send + Sync>;

/// The code of the nodes. [`cluster_test`](super::cluster_test) explains the parts.
pub(super) struct Program {
    /// From the oldest to the newest.
    pub versions: Vec<Version>,
    pub new_notes: fn() -> Notes,
    pub check: Check,
    /// Checks the state after each write, on each replica.
    pub check_replica: fn(&dyn Read) -> CheckResult,
    pub options: Options,
    pub setup: Setup,
    /// Whether threads are held up inside the calls of the store. Strandline's own simulator tests
    /// the replicas, which gain nothing from a slower program.
    pub has_holdups: bool,
    /// Counts the events of all seeds, so that another thread can tell that the test goes on.
    pub events: AtomicU64,
}

/// The circumstances of a run that only Strandline's own simulator varies.
#[derive(Clone, Copy, Debug, Default)]
pub struct Setup {
    /// The bytes of writes that each process may have in flight, if a memory budget lowers that.
    pub window_size: Option<usize>,
}

/// One build of the program.
pub(super) struct Version {
    start: Start,
    client: Routine,
    tasks: Vec<Routine>,
    pub types: Types,
}

impl Version {
    pub(super) fn of_machine<M: Machine<Command: Debug, Reply: Debug>, S, E: Debug>(
        open: impl Fn(&Db) -> Result<M, E> + Send + Sync + 'static,
        client: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
    ) -> Self {
        let start: Start = Box::new(move |Instance { db, .. }| {
            let machine = Arc::new(open(db).map_err(|error| format!("{error:?}"))?);
            let handle = db.register_shared(Arc::clone(&machine));
            let handle =
                handle.expect("use `ClusterTest::service` if your code registers a machine");
            Ok(Memory { service: machine, machine: Some(Arc::new(handle)) })
        });
        Self { start, client: routine(client), tasks: Vec::new(), types: Types::of::<M>() }
    }

    pub(super) fn of_service<M: Send + Sync + 'static, S, E: Debug>(
        start: impl AsyncFn(Process) -> Result<M, E> + Send + Sync + 'static,
        client: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
    ) -> Self {
        let start: Start = Box::new(move |instance| {
            let service = finish(start(Process::of(instance.clone())));
            let service = Arc::new(service.map_err(|error| format!("{error:?}"))?);
            Ok(Memory { service, machine: None })
        });
        Self { start, client: routine(client), tasks: Vec::new(), types: Types::UNKNOWN }
    }

    pub(super) fn add_task<M: Send + Sync + 'static, S, E: Debug>(
        &mut self,
        task: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
    ) {
        self.tasks.push(routine(task));
    }
}

fn routine<M: Send + Sync + 'static, S, E: Debug>(
    body: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
) -> Routine {
    Box::new(move |instance, memory| {
        let service = Arc::clone(&memory.service).downcast().expect("its version has started it");
        let machine = memory.machine.as_deref();
        let machine = machine.and_then(|handle| handle.downcast_ref::<MachineHandle<M>>()).cloned();

        let client = Client::new(Process::of(instance.clone()), service, machine);
        finish(body(&client)).map_err(|error| format!("{error:?}"))
    })
}

/// Runs `future` on this simulated thread.
pub(super) fn finish<T>(future: impl Future<Output = T>) -> T {
    block_on(Duration::MAX, future).expect("the wait has no limit")
}

/// The state that all processes of one run share.
pub(super) struct Run {
    pub program: Arc<Program>,
    pub scheduler: Scheduler,
    pub notes: Mutex<Notes>,
    pub audit: Mutex<Audit>,
    pub backups: Site,
    has_faults: AtomicBool,
}

impl Run {
    pub(super) fn new(
        program: Arc<Program>,
        scheduler: Scheduler,
        audit: Audit,
        backups: Site,
    ) -> Self {
        let notes = Mutex::new((program.new_notes)());
        Self { program, scheduler, notes, audit: audit.into(), backups, has_faults: true.into() }
    }

    pub(super) fn has_faults(&self) -> bool {
        self.has_faults.load(Ordering::Relaxed)
    }

    pub(super) fn end_faults(&self) {
        self.has_faults.store(false, Ordering::Relaxed);
    }
}

/// The purpose of a thread.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Duty {
    Proposer,
    /// A job of the store.
    Job(Purpose),
    Client,
    Task,
    Check,
}

impl Duty {
    /// Returns whether the thread runs none of the program's code.
    pub(super) fn is_of_store(self) -> bool {
        matches!(self, Self::Proposer | Self::Job(_))
    }
}

/// How far the program of one process has got.
#[derive(Default)]
pub(super) struct Progress {
    /// The clients that have made a successful call after the faults, and have then stopped.
    pub finished_clients: usize,
    pub last_error: Option<String>,
    /// Whether a start has failed, and the event loop has yet to kill its tasks.
    pub has_failed_start: bool,
    /// Whether the tasks have been killed for good, so that no new one may start.
    pub refuses_tasks: bool,
    /// Whether the process has crashed. A thread that was held up then sees its disk fail.
    pub has_crashed: bool,
    /// `None` until the program has started.
    pub memory: Option<Memory>,
}

/// The program in one process.
#[derive(Clone)]
pub(super) struct Instance {
    pub run: Arc<Run>,
    /// The position in `Program::versions`.
    pub version: usize,
    pub db: Db,
    pub host: Arc<SimulatedHost>,
    pub runtime: Arc<ProcessRuntime>,
    pub progress: Arc<Mutex<Progress>>,
}

impl Instance {
    fn code(&self) -> &Version {
        &self.run.program.versions[self.version]
    }

    /// The first thread of the program. It ends only when it is killed.
    pub(super) fn serve(&self) {
        let Some(memory) = self.start() else { return };
        lock(&self.progress).memory = Some(memory.clone());

        for _ in 1..CLIENTS_PER_NODE {
            self.spawn_routine(Duty::Client, &memory, Self::call_client);
        }
        for task in 0..self.code().tasks.len() {
            self.spawn_routine(Duty::Task, &memory, move |own, memory| own.call_task(task, memory));
        }
        self.call_client(&memory);

        // The machine stays registered for the clients of the other nodes.
        sleep(Duration::MAX);
    }

    fn spawn_routine(
        &self,
        duty: Duty,
        memory: &Memory,
        body: impl FnOnce(&Self, &Memory) + Send + 'static,
    ) {
        let own = self.clone();
        let memory = memory.clone();
        self.spawn(duty, move || body(&own, &memory));
    }

    pub(super) fn spawn(&self, duty: Duty, body: impl FnOnce() + Send + 'static) {
        if duty == Duty::Task && lock(&self.progress).refuses_tasks {
            return;
        }
        self.runtime.start(duty, body);
    }

    fn start(&self) -> Option<Memory> {
        let mut unexplained = 0;
        loop {
            let failures = self.host.failures();
            let error = match (self.code().start)(self) {
                Ok(memory) => return Some(memory),
                Err(error) => error,
            };

            // Retrying for ever would hide that an old version cannot start on the data of a new
            // one, because the node is upgraded again later.
            unexplained = if self.host.failures() == failures { unexplained + 1 } else { 0 };
            if unexplained == UNEXPLAINED_OPENS_MAX {
                self.fail(format!("the start keeps failing without a fault: {error}"));
                return None;
            }

            // A real process would exit, and its tasks would end with it.
            lock(&self.progress).has_failed_start = true;
            lock(&self.progress).last_error = Some(error);
            sleep(OPEN_PAUSE);
        }
    }

    fn call_client(&self, memory: &Memory) {
        let scheduler = &self.run.scheduler;
        loop {
            let intervals = 1 + scheduler.random(2);
            let pause = intervals * CALL_INTERVAL - scheduler.time().0 % CALL_INTERVAL;
            sleep(Duration::from_micros(pause + scheduler.random(2 * MILLISECOND)));

            let is_last = !self.run.has_faults();
            if let Err(error) = (self.code().client)(self, memory) {
                lock(&self.run.audit).report.failed_calls += 1;
                lock(&self.progress).last_error = Some(error);
                continue;
            }

            lock(&self.run.audit).report.successful_calls += 1;
            if is_last {
                lock(&self.progress).finished_clients += 1;
                return;
            }
        }
    }

    fn call_task(&self, task: usize, memory: &Memory) {
        // Starting it again would hide that the real program's task stops at its first timeout.
        if let Err(error) = self.code().tasks[task](self, memory) {
            self.fail(format!("a task has ended with an error, and nothing restarts it: {error}"));
        }
    }

    fn fail(&self, reason: String) {
        if lock(&self.progress).has_crashed {
            return;
        }

        let reason = format!("on node {}, {reason}", self.host.id());
        lock(&self.run.audit).keep(Err(Violation::new(Checker::Invariant, reason)));
    }
}
