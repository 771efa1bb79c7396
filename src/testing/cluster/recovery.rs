//! Checks the [invariants](crate::testing::invariants) of a cluster once its faults have ended.
//!
//! Those faults are too short to show whether health tells the truth. Some seeds therefore have an
//! *outage* of one node, which outlasts [`BLAME_WITHIN`]. It follows the program's check, so that no
//! program has to allow for it. A *probe* on each node makes the requests meanwhile.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use strandline_disk::runtime;
use strandline_disk::sync::lock;
use strandline_replication::ReplicaId;
use strandline_simulation::driver::SETTLES_WITHIN;
use strandline_simulation::world::time::{MILLISECOND, SECOND};
use strandline_simulation::world::violation::{CheckResult, Checker, Violation};

use super::program::Duty;
use super::scenario::{World, leader, members, note, process, report, run_for};
use crate::testing::invariants::{
    BLAME_WITHIN, Verdict, check_archive, check_blame, check_expiry, check_sound,
};
use crate::{Db, Problem, ProblemKind};

/// The test waits for the expiry of the keys that have at most this long to live when the last
/// client has finished.
const EXPIRY_HORIZON_MS: u64 = 3000;

/// One seed in this many has an outage.
const OUTAGE_ONE_IN: u64 = 8;
const OUTAGE_TIME: u64 = 12 * SECOND;

const PROBE_INTERVAL: Duration = Duration::from_millis(400);
const CHECK_INTERVAL: u64 = 200 * MILLISECOND;

#[derive(Clone, Copy)]
enum Outage {
    CutOff,
    HungDisk(ReplicaId),
}

impl Outage {
    /// Returns whether a problem that node `id` reports points to this outage.
    fn is_named(self, id: ReplicaId, problem: &Problem) -> bool {
        match self {
            Self::CutOff => problem.kind == ProblemKind::NoLeader,
            Self::HungDisk(victim) => {
                problem.kind == ProblemKind::DiskSlow && problem.node.unwrap_or(id.0) == victim.0
            }
        }
    }
}

/// Since when a probe has had no round in which its write and its read succeeded.
type FailingSince = Arc<Mutex<Option<Instant>>>;

/// Waits until the keys that expire soon are deleted, and then stops the expiry, so that the tasks
/// can react to every deletion.
pub(super) fn finish_expiry(world: &mut World) -> CheckResult {
    let end_ms = stores(world)[0].1.store().now_ms() + EXPIRY_HORIZON_MS;
    settle(world, |_, db| check_expiry(db, end_ms))?;
    for (_, db) in stores(world) {
        db.store().stop_jobs();
    }
    Ok(())
}

/// Checks that the nodes serve requests, that the archive catches up, and that health clears.
pub(super) fn check(world: &mut World) -> CheckResult {
    let probes: Vec<_> = members(world).into_iter().map(|id| (id, probe(world, id))).collect();
    let failing_since = |id: ReplicaId| {
        *lock(&probes.iter().find(|(node, _)| *node == id).expect("each node has a probe").1)
    };

    if world.swarm.seed % OUTAGE_ONE_IN == 2 {
        let (outage, cut) = begin_outage(world);
        for _ in 0..OUTAGE_TIME / CHECK_INTERVAL {
            run_for(world, CHECK_INTERVAL)?;
            on_all(world, |id, db| match failing_since(id).map(runtime::since) {
                Some(waited) if waited >= BLAME_WITHIN => {
                    check_blame(db, |problem| outage.is_named(id, problem))
                }
                _ => Ok(()),
            })?;
        }
        note(world, "the outage ends");
        if let Some(cut) = cut {
            world.network.heal(cut);
        }
    }

    let last = lock(&world.state.run.audit).last_index();
    settle(world, |id, db| {
        failing_since(id).map_or(Ok(()), |_| Err("its requests keep failing".to_owned()))?;
        // The clocks of the nodes run at different rates, so they are never sound. Whether a node
        // can run commands is up to the program.
        check_sound(db, &[ProblemKind::ClockWrong, ProblemKind::NodeImpaired])?;
        check_archive(db, last)
    })
}

/// Returns the outage, and the number of its partition if it has one.
fn begin_outage(world: &mut World) -> (Outage, Option<u64>) {
    let any = world.pick(&members(world));
    let id = leader(world).filter(|_| world.random.chance(500)).unwrap_or(any);
    report(world, |report| report.outages += 1);

    if (world.swarm.seed / OUTAGE_ONE_IN).is_multiple_of(2) {
        note(world, format_args!("after the check, node {id} is cut off"));
        (Outage::CutOff, Some(world.network.cut_off(&[id], &world.ids())))
    } else {
        note(world, format_args!("after the check, the disk of node {id} hangs"));
        world.node(id).hang = OUTAGE_TIME;
        (Outage::HungDisk(id), None)
    }
}

fn probe(world: &mut World, id: ReplicaId) -> FailingSince {
    let failing_since = Arc::new(Mutex::new(Some(runtime::now())));
    let shared = Arc::clone(&failing_since);
    let instance = process(world, id).instance();
    let db = instance.db.clone();

    instance.spawn(Duty::Client, move || {
        loop {
            lock(&shared).get_or_insert_with(runtime::now);
            if db.delete("probe").and_then(|()| db.get("probe")).is_ok() {
                *lock(&shared) = None;
            }
            runtime::sleep(PROBE_INTERVAL);
        }
    });
    failing_since
}

fn stores(world: &World) -> Vec<(ReplicaId, Db)> {
    let store = |id| Some((id, world.process(id)?.program.instance().db.clone()));
    members(world).into_iter().filter_map(store).collect()
}

fn on_all(world: &World, check: impl Fn(ReplicaId, &Db) -> Verdict) -> CheckResult {
    stores(world).into_iter().try_for_each(|(id, db)| {
        let blame = |reason| format!("the store of node {id} breaks a promise: {reason}");
        check(id, &db).map_err(|reason| Violation::new(Checker::Liveness, blame(reason)))
    })
}

/// Runs until `check` passes on all nodes at once.
fn settle(world: &mut World, check: impl Fn(ReplicaId, &Db) -> Verdict) -> CheckResult {
    let deadline = world.queue.now().after(SETTLES_WITHIN);
    while on_all(world, &check).is_err() && world.queue.now() < deadline {
        run_for(world, CHECK_INTERVAL)?;
    }
    on_all(world, check)
}
