//! Runs a program on a simulated cluster. Everything from its `Db` down to the WAL is the real
//! code.
//!
//! | module | purpose |
//! |---|---|
//! | `scenario` | the phases of a run, in the world of `strandline_simulation` |
//! | `faults` | what goes wrong, and when |
//! | `operator` | upgrades the program, and replaces a node |
//! | `program` | the threads of each process, which start the program and call its clients and tasks |
//! | `host` | connects a store to its simulated replica |
//! | `audit` | compares what the callers are told with what the replicas apply |
//! | `history`, `report` | the events that a failure prints, and their counts |
//! | `speculation` | stale transactions for Strandline's own simulator |

mod audit;
mod faults;
mod history;
mod host;
mod operator;
mod program;
mod report;
mod scenario;
mod speculation;

use std::fmt::Debug;
use std::marker::PhantomData;
use std::sync::Arc;

use strandline_engine::Read;
use strandline_simulation::world::RunResult;
use strandline_simulation::world::profile::{Bias, Profile, short_run};
use strandline_simulation::world::swarm::{FaultClass, Swarm};
use strandline_simulation::world::time::{MILLISECOND, SECOND};
use strandline_simulation::world::violation::CheckResult;

use self::program::{Program, Version};
use self::scenario::{Simulated, simulate};
use super::cases::{CLUSTER_CASE, REPLAY, replay_line};
use super::catch;
use crate::{Db, Machine};

pub use program::{Client, Setup};
pub use report::Report;
pub use speculation::Speculation;

/// The environment variable that replaces the default number of seeds.
const SEEDS: &str = "STRANDLINE_SEEDS";
const SEEDS_DEFAULT: u64 = 20;

/// The longest time for which the faults of a seed last. It determines how long a test takes.
const FAULT_PHASE_MAX: u64 = 2600 * MILLISECOND;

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
/// cluster may do to them. Needs the feature `simulation`. [`ClusterTest`] adds background tasks
/// and upgrades. The guide "Testing a state machine" says what to assert.
///
/// Nodes crash, pause, are cut off and are replaced. Clocks jump, threads stall, commands run
/// twice, stale snapshots are stale, and deposed leaders go on for a while. The test prints and
/// returns a [`Report`] of how often each of these has happened.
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
/// task has a thread, of which one runs at a time. Backups, ingestions and the administration of
/// the [group](Db::group) return an error. Expired keys are hidden, but not deleted.
///
/// Wait only for the store and for [`Client::sleep`], and hold no lock meanwhile. Other threads and
/// async runtimes are not simulated. A call that is stuck on one fails the test within a minute.
///
/// # Panics
///
/// If a check fails, or if any of the program's code panics. The message has a short history, and a
/// command that sets `STRANDLINE_REPLAY` to run that seed first and print all its events. The run
/// is the same if the program uses no other clock or random numbers than those of its [`Client`]
/// and its transactions.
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

/// A [`cluster_test`] with background tasks or upgrades. `M` is the machine of the newest version
/// so far, `S` the notes, and `E` the error of that version's functions.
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
    types: PhantomData<fn(M, S) -> E>,
}

impl<M, S, E> Debug for ClusterTest<M, S, E> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("ClusterTest").field("versions", &self.versions.len()).finish()
    }
}

impl<M, S, E> ClusterTest<M, S, E>
where
    M: Machine<Command: Debug, Reply: Debug>,
    S: Default + Send + 'static,
    E: Debug,
{
    /// Begins with the version that all nodes run at first. The arguments are those of
    /// [`cluster_test`].
    pub fn new(
        open: impl Fn(&Db) -> Result<M, E> + Send + Sync + 'static,
        client: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
    ) -> Self {
        Self { versions: vec![Version::new(open, client)], types: PhantomData }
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
        self.versions.push(Version::new(open, client));
        ClusterTest { versions: self.versions, types: PhantomData }
    }

    /// Runs all seeds. Each ends with a call of `check`, when all nodes have the newest version.
    ///
    /// # Panics
    ///
    /// Like [`cluster_test`].
    #[track_caller]
    pub fn run(self, check: impl Fn(&Db, &S) -> Result<(), E> + Send + Sync + 'static) -> Report {
        run_seeds(&self.into_program(check, |_| Ok(()), Setup::default()))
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
        simulate(self.into_program(check, check_replica, setup), swarm, is_printed).result
    }

    fn into_program(
        self,
        check: impl Fn(&Db, &S) -> Result<(), E> + Send + Sync + 'static,
        check_replica: fn(&dyn Read) -> CheckResult,
        setup: Setup,
    ) -> Arc<Program> {
        Arc::new(Program {
            versions: self.versions,
            new_notes: || Box::new(S::default()),
            check: Box::new(move |db, notes| {
                catch(|| check(db, notes.downcast_ref().expect("the notes have this type")))
            }),
            check_replica,
            setup,
        })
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

        let Simulated { result, report, history } =
            simulate(Arc::clone(program), &swarm, is_replayed);
        total.add(&report);
        if let Some(violation) = result.violation {
            let reason = violation.reason;
            let replay = replay_line(&format!("{CLUSTER_CASE}{seed}"));
            println!("{total}");
            panic!("the cluster test failed with seed {seed}: {reason}\n{history}\n{replay}");
        }
    }

    println!("{total}");
    total
}

/// Returns the number after `prefix` in an environment variable.
fn number_in(variable: &str, prefix: &str) -> Option<u64> {
    let value = std::env::var(variable).ok().filter(|value| !value.is_empty())?;
    let number = value.strip_prefix(prefix)?.parse();
    Some(number.unwrap_or_else(|_| panic!("{variable}={value} does not end in a number")))
}
