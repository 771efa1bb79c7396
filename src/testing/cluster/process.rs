//! The handles through which a program uses its simulated process. A service gets a `Process` in
//! place of its async runtime. Only the test's own code gets a `Client`.

use std::fmt::{self, Debug};
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::program::{Duty, Instance, finish};
use crate::roles::replica::host::Host;
use crate::{Db, Machine, MachineHandle};

/// One process of a [`ClusterTest`](super::ClusterTest), from its start to its crash: its store,
/// its tasks, its time and its random numbers. It is cheap to clone.
///
/// Let your service take these through a trait of its own, and implement that once for your async
/// runtime and once for this type:
///
/// ```
/// use std::time::Duration;
/// use strandline::testing::Process;
///
/// trait Runtime: Clone + Send + Sync + 'static {
///     fn spawn(&self, task: impl Future<Output = ()> + Send + 'static);
///     fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send;
/// }
///
/// impl Runtime for Process {
///     fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
///         Process::spawn(self, task);
///     }
///
///     async fn sleep(&self, duration: Duration) {
///         Process::sleep(self, duration).await;
///     }
/// }
/// ```
#[derive(Clone)]
pub struct Process(Instance);

impl Debug for Process {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Process").field("node", &self.node()).finish_non_exhaustive()
    }
}

impl Process {
    pub(super) fn of(instance: Instance) -> Self {
        Self(instance)
    }

    /// Returns the id of the node: 1 to 3, or 4 for a node that has joined later.
    pub fn node(&self) -> u64 {
        self.0.host.id().0
    }

    /// Returns the node's store.
    pub fn db(&self) -> &Db {
        &self.0.db
    }

    /// Runs `task` in the background, in place of `tokio::spawn`. It has a thread of its own, so it
    /// may also make the store's blocking calls. Use an async channel to get a result from it.
    ///
    /// The task dies with its process, or one second after the last client has finished. The test
    /// fails if the task panics, or if a process has about 1,000 tasks at once.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn(Duty::Task, move || finish(task));
    }

    /// Waits in simulated time, whatever the wall clock does. The faults last for up to three
    /// seconds of it.
    pub async fn sleep(&self, duration: Duration) {
        self.0.run.scheduler.sleep(duration).await;
    }

    /// Runs `future` for up to `limit` of simulated time. If it has not finished by then, this
    /// drops it and returns `None`.
    pub async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        self.0.run.scheduler.timeout(limit, future).await
    }

    /// Reads the node's wall clock, in place of [`SystemTime::now`]. It jumps forward and back by
    /// up to a minute, and then differs from the clocks of the other nodes and from
    /// [`Transaction::now`](crate::Transaction::now).
    pub fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.0.host.wall_ms())
    }

    /// Returns a number in `0..bound` that the seed determines.
    ///
    /// # Panics
    ///
    /// If `bound` is 0.
    pub fn random(&self, bound: u64) -> u64 {
        self.0.run.scheduler.random(bound)
    }
}

/// The access of a client or a task to its node in a [`cluster_test`](super::cluster_test), which
/// has an example. It dereferences to the node's [`Process`].
pub struct Client<M, S = ()> {
    process: Process,
    service: Arc<M>,
    machine: Option<MachineHandle<M>>,
    notes: PhantomData<fn(S) -> S>,
}

impl<M, S> Debug for Client<M, S> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Client").field("node", &self.node()).finish_non_exhaustive()
    }
}

impl<M, S> Deref for Client<M, S> {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl<M, S> Client<M, S> {
    pub(super) fn new(
        process: Process,
        service: Arc<M>,
        machine: Option<MachineHandle<M>>,
    ) -> Self {
        Self { process, service, machine, notes: PhantomData }
    }

    /// Returns the value that `start` or `open` has built in this process. All its clients and
    /// tasks share that, and a crash destroys it.
    pub fn service(&self) -> &M {
        &self.service
    }

    /// Returns the handle of the machine that `open` has built and the test has registered.
    ///
    /// # Panics
    ///
    /// In the test of a [service](super::ClusterTest::service), which registers its own machine.
    pub fn machine(&self) -> &MachineHandle<M>
    where
        M: Machine,
    {
        self.machine.as_ref().expect("use `ClusterTest::new` to let the test register a machine")
    }

    /// Reads or changes the notes, which all clients and tasks share and which survive crashes.
    /// `access` must not use the store.
    pub fn notes<T>(&self, access: impl FnOnce(&mut S) -> T) -> T
    where
        S: 'static,
    {
        let notes = self.process.0.run.notes.try_lock();
        let mut notes = notes.expect("`Client::notes` must not nest or wait");
        access(notes.downcast_mut().expect("all versions have the same notes"))
    }
}
