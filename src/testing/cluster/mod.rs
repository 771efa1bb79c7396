//! Runs a program on a simulated cluster. Everything from its `Db` down to the WAL is the real
//! code.
//!
//! | module | purpose |
//! |---|---|
//! | `scenario` | the phases of a run, in the world of `strandline_simulation` |
//! | `faults` | what goes wrong, and when |
//! | `operator` | upgrades the program, and replaces a node |
//! | `program` | the threads of each process, which start the program and call its clients and tasks |
//! | `process` | what the program gets from the test: its store, tasks, time and random numbers |
//! | `holdups` | stops the program's threads inside the calls of the store |
//! | `host` | connects a store to its simulated replica |
//! | `runtime` | runs the jobs of a store as simulated threads |
//! | `backups` | stands in for the target, and for the node's part of the scheduled backups |
//! | `recovery` | checks that health tells the truth, and that everything resumes |
//! | `audit` | compares what the callers are told with what the replicas apply |
//! | `history`, `report` | the events that a failure prints, and their counts |
//! | `types` | shows commands and replies in the history |
//! | `speculation` | stale transactions for Strandline's own simulator |

mod audit;
mod backups;
mod faults;
mod history;
mod holdups;
mod host;
mod operator;
mod process;
mod program;
mod recovery;
mod report;
mod runtime;
mod scenario;
mod speculation;
mod types;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::marker::PhantomData;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};

use strandline_engine::Read;
use strandline_simulation::scheduler::{STUCK_TICKS, TICK};
use strandline_simulation::world::RunResult;
use strandline_simulation::world::profile::{Bias, Profile, short_run};
use strandline_simulation::world::swarm::{FaultClass, Swarm};
use strandline_simulation::world::time::{MILLISECOND, SECOND};
use strandline_simulation::world::violation::CheckResult;

use self::program::{Check, Memory, Notes, Program, Version, finish};
use self::scenario::{Simulated, simulate};
use super::cases::{CLUSTER_CASE, REPLAY, replay_line};
use super::catch;
use crate::{Db, Machine, Options};

pub use process::{Client, Process};
pub use program::Setup;
pub use report::Report;
pub use speculation::Speculation;

/// The environment variable that replaces the default number of seeds.
const SEEDS: &str = "STRANDLINE_SEEDS";
const SEEDS_DEFAULT: u64 = 20;

/// The longest time for which the faults of a seed last. It determines how long a test takes.
const FAULT_PHASE_MAX: u64 = 2600 * MILLISECOND;

/// A seed that handles no event for this many ticks of real time is stuck. This is longer than the
/// limit for one of the program's threads, whose failure says more.
const IDLE_TICKS_MAX: u32 = STUCK_TICKS * 3 / 2;

/// The faults of a cluster of three. A seed has those that are `On`, and chooses among the `Free`
/// ones.
const PROFILE: Profile = {
    use FaultClass::*;
    Profile {
        name: "cluster-test",
        about: "a program runs while its nodes crash and the network fails",
        others: Bias::Off,
        biases: &[
            (Bias::On, &[Kills, PowerCuts, Partitions, SmallLogs, LostReplies]),
            (Bias::On, &[Pauses, ClockJumps, Transfers, StaleLeader, StaleReads]),
            (Bias::Free, &[Loss, Duplicates, Delay, Reordering, Blackouts, Membership]),
        ],
        shape: |shape| short_run(shape, 3),
    }
};

/// The faults that every other seed lacks. A race with a slow client or a deposed leader shows only
/// if the other clients make progress meanwhile, which they seldom do between outages.
const OUTAGES: [FaultClass; 5] = {
    use FaultClass::*;
    [Kills, Partitions, Blackouts, Loss, Reordering]
};

/// Runs a [`Machine`] and its clients on three simulated nodes, through everything that a real
/// cluster may do to them. Needs the feature `simulation`. [`ClusterTest`] runs a whole
/// service, with its tasks, its options and its upgrades. The guide "Testing a state machine" says
/// what to assert.
///
/// Nodes crash, pause, are cut off and are replaced. Clocks jump, threads are held up at any call
/// of the store, commands run twice, stale snapshots are stale, and deposed leaders go on for a
/// while. The test prints and returns a [`Report`] of how often each of these has happened.
///
/// Each of 20 seeds, or of `STRANDLINE_SEEDS`, starts with empty disks and default notes `S`:
///
/// - `open` builds the machine whenever a node starts. It is called again if a fault makes it fail.
/// - `client` does one piece of work. Two clients on each node call it again and again. Timeouts
///   are short, so it often meets [`Unknown`](crate::Error::Unknown) and
///   [`Unavailable`](crate::Error::Unavailable), and a crash ends it wherever it waits. It may
///   return an error, but once the faults have ended, each client must succeed. Use a panic to fail
///   the test.
/// - `check` compares the store with the [notes](Client::notes) at the end.
///
/// The test itself checks that each command has read the state that the writes before it have left,
/// and that its caller gets the reply of the run that was committed. An acknowledged write must be
/// applied once and a refused one never, and all replicas must end up equal. No command, reply or
/// write may contain the real time, the newest version must be able to read all commands and
/// values, and each version all replies.
///
/// ```
/// use strandline::testing::{Client, cluster_test};
/// # use strandline::{Keyspace, Machine, Result, Transaction};
/// # struct Counter(Keyspace<u8, u64>);
/// # impl Machine for Counter {
/// #     type Command = u64;
/// #     type Reply = ();
/// #     type Error = strandline::Error;
/// #     fn apply(&self, tx: &mut Transaction, step: u64) -> Result<()> {
/// #         tx.put(&self.0, 0, tx.get(&self.0, 0)?.unwrap_or(0) + step)
/// #     }
/// # }
///
/// cluster_test(
///     |db| db.typed_keyspace("counter").map(Counter),
///     async |client: &Client<Counter, u64>| {
///         let step = client.random(10);
///         client.machine().execute_async(&step).await?;
///         client.notes(|acknowledged| *acknowledged += step);
///         Ok(())
///     },
///     |db, acknowledged| {
///         assert!(db.typed_keyspace::<u8, u64>("counter")?.get(0)? >= Some(*acknowledged));
///         Ok(())
///     },
/// );
/// ```
///
/// # What is simulated
///
/// Commands, writes, reads, transactions and feeds work, blocking or async. Each client and each
/// task has a thread, of which one runs at a time. The stores delete expired keys, and keep their
/// [scheduled backups](Options::backups) in a simulated target. Archivers, ingestions and the
/// administration of the [group](Db::group) return an error.
///
/// Wait only for the store, for the [`Process`], and for async channels and locks between its
/// tasks. Hold no blocking lock meanwhile. Other threads and async runtimes are not simulated. A
/// call of the store from such a thread fails the test. So does a call that blocks on one, after a
/// minute. The test prints a warning after five seconds.
///
/// # Panics
///
/// If a check fails, or if any of the program's code panics. The test first prints all events of
/// the seed. The message has the last faults, and a command that sets `STRANDLINE_REPLAY` to run
/// that seed first. The run is the same if the program uses no other clock or random numbers than
/// those of its [`Process`] and its transactions.
#[track_caller]
pub fn cluster_test<M, S, E>(
    open: impl Fn(&Db) -> Result<M, E> + Send + Sync + 'static,
    client: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
    check: impl Fn(&Db, &S) -> Result<(), E> + Send + Sync + 'static,
) -> Report
where
    M: Machine<Command: Debug, Reply: Debug>,
    S: Default + Send + 'static,
    E: Debug,
{
    ClusterTest::new(open, client).run(check)
}

/// A [`cluster_test`] of a whole [service](Self::service), or with options, background tasks or
/// upgrades. `M` is the service or the machine of the newest version so far, `S` the notes, and `E`
/// the error of that version's functions.
///
/// ```no_run
/// use strandline::testing::{Client, ClusterTest};
/// # use strandline::{Db, Machine, Result, Transaction};
/// # struct Jobs;
/// # impl Machine for Jobs {
/// #     type Command = ();
/// #     type Reply = ();
/// #     type Error = strandline::Error;
/// #     fn apply(&self, _: &mut Transaction, (): ()) -> Result<()> { Ok(()) }
/// # }
/// # mod new {
/// #     use super::*;
/// #     pub fn open(_: &Db) -> Result<Jobs> { Ok(Jobs) }
/// #     pub async fn client(_: &Client<Jobs>) -> Result<()> { Ok(()) }
/// #     pub async fn scheduler(_: &Client<Jobs>) -> Result<()> { Ok(()) }
/// #     pub fn check(_: &Db, _: &()) -> Result<()> { Ok(()) }
/// # }
/// # use new as old;
/// # fn main() {
///
/// ClusterTest::new(old::open, old::client)
///     .task(old::scheduler)
///     .upgrade(new::open, new::client)
///     .task(new::scheduler)
///     .run(new::check);
/// # }
/// ```
#[must_use = "the test does nothing until it is run"]
pub struct ClusterTest<M, S, E> {
    versions: Vec<Version>,
    options: Options,
    types: PhantomData<fn(M, S) -> E>,
}

impl<M, S, E> Debug for ClusterTest<M, S, E> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("ClusterTest").field("versions", &self.versions.len()).finish()
    }
}

impl<M, S, E> ClusterTest<M, S, E>
where
    M: Send + Sync + 'static,
    S: Default + Send + 'static,
    E: Debug,
{
    /// Begins with the version that all nodes run at first. The arguments are those of
    /// [`cluster_test`].
    pub fn new(
        open: impl Fn(&Db) -> Result<M, E> + Send + Sync + 'static,
        client: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
    ) -> Self
    where
        M: Machine<Command: Debug, Reply: Debug>,
    {
        Self::of(vec![Version::of_machine(open, client)], Options::default())
    }

    /// Like [`new`](Self::new), for a program that starts itself as it does in production.
    ///
    /// Each node calls `start` whenever it starts. That opens the keyspaces of the
    /// [store](Process::db), registers a machine if the program has one, and
    /// [spawns](Process::spawn) the background tasks. Its result is the memory of the process: the
    /// clients get it from [`Client::service`], and a crash destroys it. If `start` fails, its
    /// tasks are killed and it is called again.
    ///
    /// ```no_run
    /// use std::sync::atomic::{AtomicU64, Ordering};
    /// use strandline::testing::{Client, ClusterTest};
    /// use strandline::{Db, Keyspace, Result};
    ///
    /// /// The code that production runs too.
    /// struct Guestbook {
    ///     names: Keyspace<u64, ()>,
    ///     signed_here: AtomicU64,
    /// }
    ///
    /// impl Guestbook {
    ///     fn start(db: &Db) -> Result<Self> {
    ///         Ok(Self { names: db.typed_keyspace("names")?, signed_here: AtomicU64::new(0) })
    ///     }
    ///
    ///     async fn sign(&self, guest: u64) -> Result<()> {
    ///         self.names.put_async(guest, ()).await?;
    ///         self.signed_here.fetch_add(1, Ordering::Relaxed);
    ///         Ok(())
    ///     }
    /// }
    ///
    /// ClusterTest::service(
    ///     async |process| Guestbook::start(process.db()),
    ///     async |client: &Client<Guestbook>| client.service().sign(client.random(10)).await,
    /// )
    /// .options(Db::options().retain_commits(1000))
    /// .run_with_nodes(async |_, (), nodes| {
    ///     assert!(nodes.values().all(|book| book.signed_here.load(Ordering::Relaxed) > 0));
    ///     Ok(())
    /// });
    /// ```
    pub fn service(
        start: impl AsyncFn(Process) -> Result<M, E> + Send + Sync + 'static,
        client: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
    ) -> Self {
        Self::of(vec![Version::of_service(start, client)], Options::default())
    }

    fn of(versions: Vec<Version>, options: Options) -> Self {
        Self { versions, options, types: PhantomData }
    }

    /// Opens the stores of all nodes and versions with `options`. Pass them as they are before
    /// [`Options::replicated`], because the test chooses the settings of the nodes.
    ///
    /// Each process gets a memory budget of its own, with the same limit. The test lowers the size
    /// of memtables, so that a short run flushes them. It compacts without pauses and does not
    /// scrub, so the options that set those rates have no effect. Without
    /// [`retain_commits`](Options::retain_commits), it trims the log as early as it can.
    ///
    /// # Panics
    ///
    /// If a node would refuse the options.
    #[track_caller]
    pub fn options(self, options: Options) -> Self {
        if let Err(error) = options.validate_for_replica() {
            panic!("a cluster test cannot open its stores with these options: {error}");
        }
        Self { options, ..self }
    }

    /// Adds a task to the newest version so far, such as a scheduler that follows
    /// [`Db::leadership`].
    ///
    /// Each node calls it once after each start, and it dies with its node. It may return `Ok` when
    /// it has nothing more to do. An error fails the test, because nothing would restart the task.
    /// After the last client has finished, the tasks get one more second before the check.
    pub fn task(
        mut self,
        task: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
    ) -> Self {
        self.versions.last_mut().expect("there is a version").add_task(task);
        self
    }

    /// Adds a newer version of the program, which has no tasks yet.
    ///
    /// During the faults, the nodes restart with it one at a time, and one of them goes back to the
    /// previous version for a while. A further upgrade begins only once all nodes have this one.
    pub fn upgrade<N: Machine<Command: Debug, Reply: Debug>, F: Debug>(
        mut self,
        open: impl Fn(&Db) -> Result<N, F> + Send + Sync + 'static,
        client: impl AsyncFn(&Client<N, S>) -> Result<(), F> + Send + Sync + 'static,
    ) -> ClusterTest<N, S, F> {
        self.versions.push(Version::of_machine(open, client));
        ClusterTest::of(self.versions, self.options)
    }

    /// Like [`upgrade`](Self::upgrade), with the arguments of [`service`](Self::service).
    pub fn upgrade_service<N: Send + Sync + 'static, F: Debug>(
        mut self,
        start: impl AsyncFn(Process) -> Result<N, F> + Send + Sync + 'static,
        client: impl AsyncFn(&Client<N, S>) -> Result<(), F> + Send + Sync + 'static,
    ) -> ClusterTest<N, S, F> {
        self.versions.push(Version::of_service(start, client));
        ClusterTest::of(self.versions, self.options)
    }

    /// Runs all seeds. Each ends with a call of `check`, when all nodes have the newest version.
    ///
    /// # Panics
    ///
    /// Like [`cluster_test`].
    #[track_caller]
    pub fn run(self, check: impl Fn(&Db, &S) -> Result<(), E> + Send + Sync + 'static) -> Report {
        self.run_with_nodes(async move |db, notes, _| check(db, notes))
    }

    /// Like [`run`](Self::run), but `check` is async, and also gets the id and the
    /// [service](Client::service) of each node that runs. A node that has left is not among them.
    ///
    /// The check may call the services. Their tasks have been killed by then, so that the store no
    /// longer changes. [`service`](Self::service) has an example.
    ///
    /// # Panics
    ///
    /// Like [`cluster_test`].
    #[track_caller]
    pub fn run_with_nodes(
        self,
        check: impl AsyncFn(&Db, &S, &BTreeMap<u64, &M>) -> Result<(), E> + Send + Sync + 'static,
    ) -> Report {
        run_seeds(&Arc::new(self.into_program(check)))
    }

    /// Runs one seed for Strandline's own simulator. `check_replica` gets the state after each
    /// write.
    #[doc(hidden)]
    pub fn simulate(
        self,
        check: impl Fn(&Db, &S) -> Result<(), E> + Send + Sync + 'static,
        check_replica: fn(&dyn Read) -> CheckResult,
        setup: Setup,
        swarm: &Swarm,
        is_printed: bool,
    ) -> RunResult {
        let program = self.into_program(async move |db, notes, _| check(db, notes));
        let program = Program { check_replica, setup, has_holdups: false, ..program };
        simulate(Arc::new(program), swarm, is_printed).result
    }

    fn into_program(
        self,
        check: impl AsyncFn(&Db, &S, &BTreeMap<u64, &M>) -> Result<(), E> + Send + Sync + 'static,
    ) -> Program {
        let check: Check = Box::new(move |db, notes: &Notes, nodes: &BTreeMap<u64, Memory>| {
            let notes = notes.downcast_ref().expect("the notes have this type");
            let services = nodes.iter().map(|(id, memory)| {
                (*id, memory.service.downcast_ref().expect("all nodes have the newest version"))
            });
            let services = services.collect();
            catch(|| finish(check(db, notes, &services)))
        });

        Program {
            versions: self.versions,
            new_notes: || Box::new(S::default()),
            check,
            check_replica: |_| Ok(()),
            options: self.options,
            setup: Setup::default(),
            has_holdups: true,
            events: AtomicU64::new(0),
        }
    }
}

#[track_caller]
fn run_seeds(program: &Arc<Program>) -> Report {
    // The variable also reaches other tests, and may stay set. It must not make any of them pass.
    let replayed = number_in(REPLAY, CLUSTER_CASE).map(|seed| (seed, true));
    let count = number_in(SEEDS, "").unwrap_or(SEEDS_DEFAULT).max(1);

    let mut total = Report::default();
    for (seed, is_replayed) in replayed.into_iter().chain((1..=count).map(|seed| (seed, false))) {
        // A `Swarm` is the faults and the cluster shape that one seed chooses. The first seeds get
        // less time for faults, so that a shallow bug has a short history.
        let mut swarm = Swarm::generate(seed, &PROFILE);
        swarm.shape.fault_phase = (seed.clamp(1, 3) * SECOND).min(FAULT_PHASE_MAX);
        if seed % 2 == 1 {
            swarm = swarm.without(&OUTAGES.into());
        }

        let replay = replay_line(&format!("{CLUSTER_CASE}{seed}"));
        let Some(Simulated { result, report, history }) = supervise(program, swarm, is_replayed)
        else {
            panic!(
                "the cluster test is stuck in seed {seed}: `apply` or a destructor loops, or waits \
                 for something, such as a lock that a client or a task holds in a call of the \
                 store\n{replay}"
            );
        };
        total.add(&report);
        if let Some(violation) = result.violation {
            let reason = violation.reason;
            println!("{total}");
            history.print();
            panic!(
                "the cluster test failed with seed {seed}: {reason}\n{}\nthe test has printed all \
                 events of this seed above, on its standard output\n{replay}",
                history.summary()
            );
        }
    }

    println!("{total}");
    total
}

/// Runs one seed on another thread, and returns `None` if that is stuck. The event loop notices a
/// stuck client or task, but it runs the program's commands and some of its destructors itself.
#[allow(clippy::disallowed_methods, reason = "it watches the simulation from outside")]
fn supervise(program: &Arc<Program>, swarm: Swarm, is_printed: bool) -> Option<Simulated> {
    let (running, ended) = sync_channel::<()>(0);
    let own = Arc::clone(program);
    let thread = std::thread::spawn(move || {
        let _running = running;
        simulate(own, &swarm, is_printed)
    });

    let mut events = 0;
    let mut idle_ticks = 0;
    while ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
        let earlier = std::mem::replace(&mut events, program.events.load(Ordering::Relaxed));
        idle_ticks = if events == earlier { idle_ticks + 1 } else { 0 };
        if idle_ticks == IDLE_TICKS_MAX {
            return None;
        }
    }
    Some(thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
}

/// Returns the number after `prefix` in an environment variable.
fn number_in(variable: &str, prefix: &str) -> Option<u64> {
    let value = std::env::var(variable).ok().filter(|value| !value.is_empty())?;
    let number = value.strip_prefix(prefix)?.parse();
    Some(number.unwrap_or_else(|_| panic!("{variable}={value} does not end in a number")))
}
