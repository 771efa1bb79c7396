//! Runtimes and their tasks.
//!
//! A simulation has one Tokio runtime. Each simulated runtime is a set of local tasks in it, which
//! runs only while its simulated thread does. A task therefore stalls and dies with its machine.

use std::io;
use std::ops::{Deref, DerefMut};
use std::pin::pin;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinHandle, LocalSet};

use super::simulation::installed;
use super::thread;

/// A runtime with timers and sockets, for one thread. Dropping it cancels its tasks.
pub struct Runtime(Kind);

enum Kind {
    Real(tokio::runtime::Runtime),
    Simulated(SimulatedRuntime),
}

struct SimulatedRuntime {
    before_sleep: Box<dyn Fn() + Send>,
}

impl Drop for SimulatedRuntime {
    fn drop(&mut self) {
        installed().expect("the runtime is simulated").cancel_tasks();
    }
}

fn real_builder(name: &str) -> Builder {
    strandline_disk::platform::fill_closed_streams();
    let mut builder = Builder::new_current_thread();
    builder.enable_all().thread_name(format!("{name}-blocking"));
    builder
}

impl Runtime {
    /// Creates a runtime for the thread called `name`. It fails if descriptors or threads have run
    /// out.
    ///
    /// Tokio and the timer of `Delay` panic if they need their first thread
    /// and the process is at its limit. Those threads are therefore started here, and never end.
    pub fn new(name: &str) -> io::Result<Runtime> {
        if installed().is_some() {
            return Runtime::with_hook(name, || {});
        }

        // This fails with an error where they would panic.
        let trials = [thread::spawn(name, || {})?, thread::spawn(name, || {})?];
        let _ = trials.map(thread::JoinHandle::join);

        let runtime = real_builder(name).thread_keep_alive(Duration::MAX).build()?;
        runtime.spawn_blocking(|| {});
        drop(super::clock::Delay::new(Duration::ZERO));
        Ok(Runtime(Kind::Real(runtime)))
    }

    /// Creates a runtime that calls `before_sleep` whenever it has run out of work.
    pub fn with_hook(
        name: &str,
        before_sleep: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<Runtime> {
        if installed().is_some() {
            let before_sleep = Box::new(before_sleep);
            return Ok(Runtime(Kind::Simulated(SimulatedRuntime { before_sleep })));
        }

        Ok(Runtime(Kind::Real(real_builder(name).on_thread_park(before_sleep).build()?)))
    }

    /// Runs `future` and the spawned tasks on this thread, until `future` ends.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let simulated = match &self.0 {
            Kind::Real(runtime) => return runtime.block_on(future),
            Kind::Simulated(simulated) => simulated,
        };

        let simulation = installed().expect("the runtime is simulated");
        let tasks = simulation.tasks(simulation.thread());
        let mut running = pin!(tasks.run_until(future));
        thread::block_on(std::future::poll_fn(|context| {
            let polled = running.as_mut().poll(context);
            (simulated.before_sleep)();
            polled
        }))
    }

    /// Drops the runtime without waiting for its blocking tasks.
    pub fn shutdown_background(self) {
        if let Kind::Real(runtime) = self.0 {
            runtime.shutdown_background();
        }
    }
}

/// Lets any thread spawn tasks on a [`Runtime`].
#[derive(Clone, Debug)]
pub enum Handle {
    /// A runtime of Tokio.
    Real(tokio::runtime::Handle),
    /// The runtime of the simulated thread with this id.
    Simulated(usize),
}

impl Handle {
    /// The runtime of the calling task. It panics outside of one.
    pub fn current() -> Handle {
        Handle::try_current().expect("the caller is a task")
    }

    /// The runtime of the calling task, if the caller is one.
    pub fn try_current() -> Option<Handle> {
        match installed() {
            None => tokio::runtime::Handle::try_current().ok().map(Handle::Real),
            Some(simulation) => Some(Handle::Simulated(simulation.thread())),
        }
    }

    /// Starts a task.
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        match self {
            Handle::Real(runtime) => runtime.spawn(task),
            Handle::Simulated(thread) => tasks_of(*thread).spawn_local(erased(task)),
        }
    }
}

fn tasks_of(thread: usize) -> std::rc::Rc<LocalSet> {
    installed().expect("the runtime is simulated").tasks(thread)
}

/// Keeps Tokio's code for a task from being compiled a second time for each type of future.
fn erased<T>(
    task: impl Future<Output = T> + 'static,
) -> std::pin::Pin<Box<dyn Future<Output = T>>> {
    Box::pin(task)
}

/// Starts a task on the caller's runtime.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    Handle::current().spawn(task)
}

/// Runs `work` on a thread that may block.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let Some(simulation) = installed() else { return tokio::task::spawn_blocking(work) };

    let (sender, result) = oneshot::channel();
    simulation.spawn("blocking", Box::new(move || drop(sender.send(work()))));
    let waiting = erased(async { result.await.expect("a panic ends the simulation") });
    tasks_of(simulation.thread()).spawn_local(waiting)
}

/// Tasks that are cancelled together when the set is dropped.
#[derive(Debug)]
pub struct JoinSet<T>(tokio::task::JoinSet<T>);

impl<T: Send + 'static> JoinSet<T> {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self(tokio::task::JoinSet::new())
    }

    /// Starts a task on the caller's runtime.
    pub fn spawn(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.spawn_on(task, &Handle::current())
    }

    /// Starts a task on `runtime`.
    pub fn spawn_on(
        &mut self,
        task: impl Future<Output = T> + Send + 'static,
        runtime: &Handle,
    ) -> AbortHandle {
        match runtime {
            Handle::Real(runtime) => self.0.spawn_on(task, runtime),
            Handle::Simulated(thread) => self.0.spawn_local_on(erased(task), &tasks_of(*thread)),
        }
    }

    /// Waits for all tasks, and returns their results in the order in which they ended.
    pub async fn join_all(self) -> Vec<T> {
        self.0.join_all().await
    }
}

impl<T: Send + 'static> Default for JoinSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Deref for JoinSet<T> {
    type Target = tokio::task::JoinSet<T>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<T> DerefMut for JoinSet<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
