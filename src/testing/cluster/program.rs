//! The program under a cluster test, and the threads that run it in each simulated process.
//!
//! `scenario` calls `serve` whenever a node starts. That registers the program's machine, and gives
//! each client and each task a thread. The clients are called until each has succeeded after the
//! end of the faults. Each run simulates one seed.
//!
//! The versions of a program have different types, so a `Program` hides all types behind `Any`.

use std::any::Any;
use std::fmt::Debug;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use strandline_engine::Read;
use strandline_simulation::scheduler::{Scheduler, Thread};
use strandline_simulation::world::time::{MILLISECOND, Time};
use strandline_simulation::world::violation::{CheckResult, Checker, Violation};

use super::audit::{Audit, Types};
use super::host::SimulatedHost;
use crate::store::replicated_log::host::Host;
use crate::store::write::lock;
use crate::store::write::waiting::sleep;
use crate::testing::Stop;
use crate::{Db, Machine, MachineHandle};

pub(super) const CLIENTS_PER_NODE: usize = 2;

/// Clients begin their calls near the multiples of this time, so that even a few of them overlap.
const CALL_INTERVAL: u64 = 40 * MILLISECOND;

/// The pause before a program that has failed to start is started again.
const OPEN_PAUSE: Duration = Duration::from_millis(10);

/// A program that fails to start this often in a row, although no request has failed, never will.
/// A single failure can be a conflict with another node.
const UNEXPLAINED_OPENS_MAX: u32 = 10;

/// The `MachineHandle` of a process.
type Handle = Arc<dyn Any + Send + Sync>;

pub(super) type Notes = Box<dyn Any + Send>;

/// Registers the machine.
type Open = Box<dyn Fn(&Db) -> Result<Handle, String> + Send + Sync>;

/// Calls a client or a task, and blocks until it returns.
type Routine = Box<dyn Fn(&Instance, &Handle) -> Result<(), String> + Send + Sync>;

type Check = Box<dyn Fn(&Db, &Notes) -> Result<(), Stop> + Send + Sync>;

/// The code of the nodes. [`cluster_test`](super::cluster_test) explains the parts.
pub(super) struct Program {
    /// From the oldest to the newest.
    pub versions: Vec<Version>,
    pub new_notes: fn() -> Notes,
    pub check: Check,
    /// Checks the state after each write, on each replica.
    pub check_replica: fn(&dyn Read) -> CheckResult,
    pub setup: Setup,
}

/// The circumstances of a run that only Strandline's own simulator varies.
#[derive(Clone, Copy, Debug, Default)]
pub struct Setup {
    /// The bytes of writes that each process may have in flight, if a memory budget lowers that.
    pub window_size: Option<usize>,
    /// When the operator raises the cluster version from the previous one. Each process learns of
    /// that a little later. With `None`, the cluster is founded with the newest version.
    pub upgrade: Option<Time>,
}

/// One build of the program.
pub(super) struct Version {
    open: Open,
    client: Routine,
    tasks: Vec<Routine>,
    pub types: Types,
}

impl Version {
    pub(super) fn new<M: Machine<Command: Debug, Reply: Debug>, S, E: Debug>(
        open: impl Fn(&Db) -> Result<M, E> + Send + Sync + 'static,
        client: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
    ) -> Self {
        let open: Open = Box::new(move |db| {
            let machine = open(db).map_err(|error| format!("{error:?}"))?;
            Ok(Arc::new(db.register(machine).expect("only the test registers a machine")))
        });
        Self { open, client: routine(client), tasks: Vec::new(), types: Types::of::<M>() }
    }

    pub(super) fn add_task<M: Machine, S, E: Debug>(
        &mut self,
        task: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
    ) {
        self.tasks.push(routine(task));
    }

    pub(super) fn has_tasks(&self) -> bool {
        !self.tasks.is_empty()
    }
}

fn routine<M: Machine, S, E: Debug>(
    body: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
) -> Routine {
    Box::new(move |instance, handle| {
        let machine: &MachineHandle<M> = handle.downcast_ref().expect("its version has opened it");
        let client =
            Client { instance: instance.clone(), machine: machine.clone(), notes: PhantomData };

        let ended = instance.run.scheduler.block_on(Duration::MAX, body(&client));
        ended.expect("the wait has no limit").map_err(|error| format!("{error:?}"))
    })
}

/// The access of a client or a task to its node in a [`cluster_test`](super::cluster_test), which
/// has an example.
pub struct Client<M, S = ()> {
    instance: Instance,
    machine: MachineHandle<M>,
    notes: PhantomData<fn(S) -> S>,
}

impl<M, S> Debug for Client<M, S> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Client").field("node", &self.node()).finish_non_exhaustive()
    }
}

impl<M, S> Client<M, S> {
    /// Returns the id of the node: 1 to 3, or 4 for a node that has joined later.
    pub fn node(&self) -> u64 {
        self.instance.host.id().0
    }

    /// Returns the node's store.
    pub fn db(&self) -> &Db {
        &self.instance.db
    }

    /// Returns the machine that is registered on the node.
    pub fn machine(&self) -> &MachineHandle<M> {
        &self.machine
    }

    /// Returns a number in `0..bound` that the seed determines.
    ///
    /// # Panics
    ///
    /// If `bound` is 0.
    pub fn random(&self, bound: u64) -> u64 {
        self.instance.run.scheduler.random(bound)
    }

    /// Reads the node's wall clock, in place of [`SystemTime::now`]. It jumps forward and back by
    /// up to a minute, and then differs from the clocks of the other nodes and from
    /// [`Transaction::now`](crate::Transaction::now).
    pub fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.instance.host.wall_ms())
    }

    /// Waits in simulated time, whatever the wall clock does. The faults last for up to three
    /// seconds of it.
    pub async fn sleep(&self, duration: Duration) {
        self.instance.run.scheduler.sleep(duration).await;
    }

    /// Reads or changes the notes, which all clients and tasks share and which survive crashes.
    /// `access` must not use the store.
    pub fn notes<T>(&self, access: impl FnOnce(&mut S) -> T) -> T
    where
        S: 'static,
    {
        let notes = self.instance.run.notes.try_lock();
        let mut notes = notes.expect("`Client::notes` must not nest or wait");
        access(notes.downcast_mut().expect("all versions have the same notes"))
    }
}

/// The state that all processes of one run share.
pub(super) struct Run {
    pub program: Arc<Program>,
    pub scheduler: Scheduler,
    pub notes: Mutex<Notes>,
    pub audit: Mutex<Audit>,
    has_faults: AtomicBool,
}

impl Run {
    pub(super) fn new(program: Arc<Program>, scheduler: Scheduler, audit: Audit) -> Self {
        let notes = Mutex::new((program.new_notes)());
        Self { program, scheduler, notes, audit: audit.into(), has_faults: true.into() }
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
    Client,
    Task,
    Check,
}

/// How far the program of one process has got.
#[derive(Default)]
pub(super) struct Progress {
    /// The clients that have made a successful call after the faults, and have then stopped.
    pub finished_clients: usize,
    pub last_error: Option<String>,
    /// The threads that the event loop has yet to take over.
    pub spawned: Vec<(Duty, Thread)>,
}

/// The program in one process.
#[derive(Clone)]
pub(super) struct Instance {
    pub run: Arc<Run>,
    /// The position in `Program::versions`.
    pub version: usize,
    pub db: Db,
    pub host: Arc<SimulatedHost>,
    pub progress: Arc<Mutex<Progress>>,
}

impl Instance {
    fn code(&self) -> &Version {
        &self.run.program.versions[self.version]
    }

    /// The first thread of the program. It ends only when it is killed.
    pub(super) fn serve(&self) {
        let Some(machine) = self.open() else { return };
        for _ in 1..CLIENTS_PER_NODE {
            self.spawn(Duty::Client, &machine, Self::call_client);
        }
        for task in 0..self.code().tasks.len() {
            self.spawn(Duty::Task, &machine, move |own, machine| own.call_task(task, machine));
        }
        self.call_client(&machine);

        // The machine stays registered for the clients of the other nodes.
        sleep(Duration::MAX);
    }

    fn spawn(
        &self,
        duty: Duty,
        machine: &Handle,
        body: impl FnOnce(&Self, &Handle) + Send + 'static,
    ) {
        let own = self.clone();
        let machine = Arc::clone(machine);
        let thread = self.run.scheduler.spawn(move || body(&own, &machine));
        lock(&self.progress).spawned.push((duty, thread));
    }

    fn open(&self) -> Option<Handle> {
        let mut unexplained = 0;
        loop {
            let failures = self.host.failures();
            let error = match (self.code().open)(&self.db) {
                Ok(machine) => return Some(machine),
                Err(error) => error,
            };

            // Retrying for ever would hide that an old version cannot start on the data of a new
            // one, because the node is upgraded again later.
            unexplained = if self.host.failures() == failures { unexplained + 1 } else { 0 };
            if unexplained == UNEXPLAINED_OPENS_MAX {
                self.fail(format!("`open` keeps failing without a fault: {error}"));
                return None;
            }

            lock(&self.progress).last_error = Some(error);
            sleep(OPEN_PAUSE);
        }
    }

    fn call_client(&self, machine: &Handle) {
        let scheduler = &self.run.scheduler;
        loop {
            let intervals = 1 + scheduler.random(2);
            let pause = intervals * CALL_INTERVAL - scheduler.time().0 % CALL_INTERVAL;
            sleep(Duration::from_micros(pause + scheduler.random(2 * MILLISECOND)));

            let is_last = !self.run.has_faults();
            if let Err(error) = (self.code().client)(self, machine) {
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

    fn call_task(&self, task: usize, machine: &Handle) {
        // Starting it again would hide that the real program's task stops at its first timeout.
        if let Err(error) = self.code().tasks[task](self, machine) {
            self.fail(format!("a task has ended with an error, and nothing restarts it: {error}"));
        }
    }

    fn fail(&self, reason: String) {
        let reason = format!("on node {}, {reason}", self.host.id());
        lock(&self.run.audit).keep(Err(Violation::new(Checker::Invariant, reason)));
    }
}
