//! Runs a program on a simulated cluster. Everything from its `Db` down to the WAL is the real code.
//!
//! | module | purpose |
//! |---|---|
//! | `scenario` | the phases and the faults of a run, in the world of `strandline_simulation` |
//! | `program` | the thread of each process, which starts the program and calls its clients |
//! | `host` | connects a store to its simulated replica |
//! | `audit` | compares what the callers are told with what the replicas apply |
//! | `history` | the events that a failure prints |
//! | `speculation` | stale transactions for Strandline's own simulator |

mod audit;
mod history;
mod host;
mod program;
mod scenario;
mod speculation;

use std::fmt::Debug;
use std::marker::PhantomData;
use std::sync::Arc;

use strandline_simulation::world::profile::{Bias, Profile, short_run};
use strandline_simulation::world::swarm::{FaultClass, Swarm};
use strandline_simulation::world::time::MILLISECOND;

use super::cases::{CLUSTER_CASE, REPLAY, replay_line};
use crate::{Db, Machine};

pub use program::{Client, Program};
pub use scenario::simulate;
pub use speculation::Speculation;

/// The environment variable that replaces the default number of seeds.
const SEEDS: &str = "STRANDLINE_SEEDS";
const SEEDS_DEFAULT: u64 = 24;

/// The faults of a cluster of three. Every seed has those that are `On`, and chooses among the
/// `Free` ones.
const PROFILE: Profile = {
    use FaultClass::*;
    Profile {
        name: "cluster-test",
        about: "a program runs while its nodes crash and the network fails",
        others: Bias::Off,
        biases: &[
            (Bias::On, &[Kills, PowerCuts, Partitions, SmallLogs, LostReplies]),
            (Bias::Free, &[Loss, Duplicates, Delay, Reordering, Blackouts]),
        ],
        shape: |shape| short_run(shape, 3),
    }
};

/// Runs a [`Machine`] and its clients on three simulated nodes, under kills, power cuts, partitions
/// and lost replies, with logs so short that nodes need snapshots. Needs the feature `simulation`.
/// Returns the number of writes and commands that were acknowledged.
///
/// Each of 24 seeds, or of `STRANDLINE_SEEDS`, starts with empty disks and default notes `S`:
///
/// - `open` builds the machine whenever a node starts. It is called again if it fails.
/// - `client` does one piece of work. Two clients on each node call it again and again. Timeouts are
///   short, so it often meets [`Unknown`](crate::Error::Unknown) and
///   [`Unavailable`](crate::Error::Unavailable), and a crash ends it wherever it waits. It may return
///   an error, but once the faults have ended, each client must succeed. Use a panic to fail the test.
/// - `check` compares the store with the [notes](Client::notes) at the end.
///
/// The test itself checks that each command has read the state that the writes before it have left,
/// and that its caller gets the reply of the run that was committed. An acknowledged write must be
/// applied once and a refused one never, and all replicas must end up equal.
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
/// Commands, writes, reads, transactions and feeds work, blocking or async. A node has one thread,
/// so a blocking call also holds up its other client. Backups, ingestions and the administration of
/// the [group](Db::group) return an error. Expired keys are hidden, but not deleted.
///
/// Wait only for the store and for [`Client::sleep`], and hold no lock meanwhile. Other threads and
/// async runtimes are not simulated. A call that is stuck on one fails the test within a minute.
///
/// # Panics
///
/// If a check fails, or if any of the program's code panics. The message has a short history, and a
/// command that sets `STRANDLINE_REPLAY` to run that seed first and print all its events. The run is
/// the same if the program uses no other clock or random numbers than those of its [`Client`].
#[track_caller]
pub fn cluster_test<M, S, E>(
    open: impl Fn(&Db) -> Result<M, E> + Send + Sync + 'static,
    client: impl AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
    check: impl Fn(&Db, &S) -> Result<(), E> + Send + Sync + 'static,
) -> u64
where
    M: Machine<Command: Debug, Reply: Debug>,
    S: Default + Send + 'static,
    E: Debug,
{
    let program = Arc::new(Closures { open, client, check, notes: PhantomData });

    // The variable also reaches other tests, and may stay set. It must not make any of them pass.
    let replayed = number_in(REPLAY, CLUSTER_CASE).map(|seed| (seed, true));
    let count = number_in(SEEDS, "").unwrap_or(SEEDS_DEFAULT).max(1);

    let mut acknowledged = 0;
    for (seed, is_replayed) in replayed.into_iter().chain((1..=count).map(|seed| (seed, false))) {
        // A `Swarm` is the faults and the cluster shape that one seed chooses. The first seeds get
        // less time for faults, so that a shallow bug has a short history.
        let mut swarm = Swarm::generate(seed, &PROFILE);
        swarm.shape.fault_phase = seed.min(10) * 200 * MILLISECOND;

        let (result, history) = simulate(Arc::clone(&program), &swarm, is_replayed);
        acknowledged += result.stats.acknowledged;
        if let Some(violation) = result.violation {
            let reason = violation.reason;
            let replay = replay_line(&format!("{CLUSTER_CASE}{seed}"));
            panic!("the cluster test failed with seed {seed}: {reason}\n{history}\n{replay}");
        }
    }
    acknowledged
}

/// Returns the number after `prefix` in an environment variable.
fn number_in(variable: &str, prefix: &str) -> Option<u64> {
    let value = std::env::var(variable).ok().filter(|value| !value.is_empty())?;
    let number = value.strip_prefix(prefix)?.parse();
    Some(number.unwrap_or_else(|_| panic!("{variable}={value} does not end in a number")))
}

/// The arguments of [`cluster_test`].
struct Closures<O, A, C, S> {
    open: O,
    client: A,
    check: C,
    notes: PhantomData<fn(S)>,
}

impl<M, S, E, O, A, C> Program for Closures<O, A, C, S>
where
    M: Machine<Command: Debug, Reply: Debug>,
    S: Default + Send + 'static,
    E: Debug,
    O: Fn(&Db) -> Result<M, E> + Send + Sync + 'static,
    A: AsyncFn(&Client<M, S>) -> Result<(), E> + Send + Sync + 'static,
    C: Fn(&Db, &S) -> Result<(), E> + Send + Sync + 'static,
{
    type Machine = M;
    type Notes = S;
    type Error = E;

    fn open(&self, db: &Db) -> Result<M, E> {
        (self.open)(db)
    }

    async fn act(&self, client: &Client<M, S>) -> Result<(), E> {
        (self.client)(client).await
    }

    fn check(&self, db: &Db, notes: &S) -> Result<(), E> {
        (self.check)(db, notes)
    }
}
