//! The program under a cluster test, and the thread that runs it in each simulated process.
//!
//! `scenario` calls `serve` whenever a node starts. That registers the program's machine, and calls
//! its clients until each has succeeded after the end of the faults. A *run* is the simulation of
//! one seed.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_engine::Read;
use strandline_simulation::scheduler::{Scheduler, join_all};
use strandline_simulation::world::time::MILLISECOND;
use strandline_simulation::world::violation::CheckResult;

use crate::store::mutation::lock;
use crate::{Db, Machine, MachineHandle};

pub(super) const CLIENTS_PER_NODE: usize = 2;

/// Clients begin their calls near the multiples of this time, so that even a few of them overlap.
const CALL_INTERVAL: u64 = 40 * MILLISECOND;

/// The pause before a program that has failed to start is started again.
const OPEN_PAUSE: Duration = Duration::from_millis(10);

/// The code of each node. [`cluster_test`](super::cluster_test) explains the parts.
pub trait Program: Send + Sync + 'static {
    /// The state machine.
    type Machine: Machine<Command: Debug, Reply: Debug>;
    /// The records that the clients keep for the check.
    type Notes: Default + Send + 'static;
    /// The failure of a call.
    type Error: Debug;

    /// Builds the machine.
    fn open(&self, db: &Db) -> Result<Self::Machine, Self::Error>;

    /// Does one piece of a client's work.
    fn act(
        &self,
        client: &Client<Self::Machine, Self::Notes>,
    ) -> impl Future<Output = Result<(), Self::Error>>;

    /// Checks the final state.
    fn check(&self, db: &Db, notes: &Self::Notes) -> Result<(), Self::Error>;

    /// Checks the state after each write, on each replica.
    fn check_replica(_state: &dyn Read) -> CheckResult {
        Ok(())
    }
}

/// A client's access to its node in a [`cluster_test`](super::cluster_test), which has an example.
pub struct Client<M, S = ()> {
    node: u64,
    db: Db,
    machine: MachineHandle<M>,
    run: Arc<Run<S>>,
}

impl<M, S> Debug for Client<M, S> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Client").field("node", &self.node).finish_non_exhaustive()
    }
}

impl<M, S> Client<M, S> {
    /// Returns the id of the node, from 1 to 3.
    pub fn node(&self) -> u64 {
        self.node
    }

    /// Returns the node's store.
    pub fn db(&self) -> &Db {
        &self.db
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
        self.run.scheduler.random(bound)
    }

    /// Waits in simulated time. The faults last for up to two seconds of it.
    pub async fn sleep(&self, duration: Duration) {
        self.run.scheduler.sleep(duration).await;
    }

    /// Reads or changes the notes, which all clients share and which survive crashes. `access` must
    /// not use the store.
    pub fn notes<T>(&self, access: impl FnOnce(&mut S) -> T) -> T {
        let mut notes = self.run.notes.try_lock().expect("`Client::notes` must not nest or wait");
        access(&mut notes)
    }
}

/// The state that all processes of one run share.
pub(super) struct Run<S> {
    pub scheduler: Scheduler,
    pub notes: Mutex<S>,
    pub has_faults: AtomicBool,
}

/// How far the program of one process has got.
#[derive(Default)]
pub(super) struct Progress {
    /// Whether each client has made a successful call after the faults, and has then stopped.
    pub has_finished: bool,
    pub last_error: Option<String>,
}

/// The body of a process. It ends only when its thread is killed.
pub(super) async fn serve<P: Program>(
    program: &P,
    run: &Arc<Run<P::Notes>>,
    node: u64,
    db: Db,
    progress: &Mutex<Progress>,
) {
    let scheduler = &run.scheduler;
    let fail = |error: P::Error| lock(progress).last_error = Some(format!("{error:?}"));
    let machine = loop {
        match program.open(&db) {
            Ok(machine) => break db.register(machine).expect("only the test registers a machine"),
            Err(error) => fail(error),
        }
        scheduler.sleep(OPEN_PAUSE).await;
    };

    let client = Client { node, db, machine, run: Arc::clone(run) };
    let call_repeatedly = async || {
        loop {
            let intervals = 1 + scheduler.random(2);
            let pause = intervals * CALL_INTERVAL - scheduler.time().0 % CALL_INTERVAL;
            scheduler.sleep(Duration::from_micros(pause + scheduler.random(2 * MILLISECOND))).await;

            let is_last = !run.has_faults.load(Ordering::Relaxed);
            match program.act(&client).await {
                Ok(()) if is_last => return,
                Ok(()) => {}
                Err(error) => fail(error),
            }
        }
    };
    join_all((0..CLIENTS_PER_NODE).map(|_| call_repeatedly())).await;

    // The machine stays registered for the clients of the other nodes.
    lock(progress).has_finished = true;
    std::future::pending().await
}
