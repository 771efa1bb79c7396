//! The simulation of disks that are slow although their WAL is not, for the profile `limping`.
//!
//! Each client writes one value after another through a healthy node. After a while, the reads, the
//! writes of tables or the metadata calls become very slow. The other profiles have such faults too,
//! but among so many others that they cannot judge the rate of writes.
//!
//! | slow disks | what must happen |
//! |---|---|
//! | the leader's, or a follower's | the clients get at least half of their earlier rate again |
//! | all | the leadership does not go round in circles |
//!
//! Afterwards, all replicas must have the same state, with every acknowledged write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use easy_ext::ext;
use strandline_disk::Disk;
use strandline_engine::{Batch, Changes, Engine, Entry, EntryHeader, KeyspaceId, Result, View};
use strandline_replication::group::{
    Application, Completion, Executor, Progress, ReplyBuffer, Work,
};
use strandline_replication::{Options, ReplicaId};
use strandline_simulation::driver::node::Limp;
use strandline_simulation::driver::{Launch, Scenario};
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::{MILLISECOND, SECOND};
use strandline_simulation::world::violation::{CheckResult, Violation, ensure};

use crate::full_log::PlainWrites;

const CLIENTS: usize = 4;

/// The pause between the outcome of a client's write and its next one.
const THINK_TIME: u64 = 60 * MILLISECOND;

/// A client goes on without an outcome after this time.
const TIMEOUT: u64 = 2 * SECOND;

/// The rate of writes is measured for this long.
const WINDOW: u64 = 2 * SECOND;

/// The time in which the backlog of a slow disk must build up, and the group must get around it.
const GRACE: u64 = 7 * SECOND;

type World = strandline_simulation::driver::World<Limping>;

/// The only event: a client sends its next write, unless it has sent one since that with this token.
pub(crate) struct Write {
    client: usize,
    after: u64,
}

#[derive(Default)]
pub(crate) struct Limping {
    /// The token of each client's latest write.
    latest: [u64; CLIENTS],
    /// The clients of the writes that have no outcome yet, by token.
    pending: BTreeMap<u64, usize>,
    acknowledged: Vec<u64>,
    /// The only node whose disk is slow. The clients leave it alone.
    avoided: Option<ReplicaId>,
}

/// Logs each batch unchanged, after one load that stands for reading the old value.
#[derive(Default)]
struct ColdKeys {
    loaded: BTreeSet<Vec<u8>>,
}

impl Application for ColdKeys {
    fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>, _: ReplyBuffer<'_>) -> Result<()> {
        Ok(())
    }

    fn executor(&self) -> Option<Box<dyn Executor>> {
        Some(Box::new(Self::default()))
    }
}

impl Executor for ColdKeys {
    fn restart(&mut self, _: Option<u64>) {}

    fn begin_round(&mut self, db: &Engine, _: u64, _: u64) -> Result<View> {
        Ok(db.view())
    }

    fn execute(&mut self, _: &Arc<View>, work: Work<'_>, _: ReplyBuffer<'_>) -> Result<Progress> {
        let Some(mut entry) = self.loaded.take(&work.requests[0]) else {
            self.loaded.insert(work.requests[0].clone());
            return Ok(Progress { load: Some(Box::new(|_| {})), ..Progress::default() });
        };

        EntryHeader::stamp_time(&mut entry, work.time_ms).expect("a batch has a header");
        Ok(Progress { executed: 1, has_written: true, load: None, entries: vec![entry] })
    }

    fn is_brief(&self, _: &[u8]) -> bool {
        false
    }
}

impl Scenario for Limping {
    type Event = Write;
    type Address = ReplicaId;
    type Program = ();

    const NAME: &str = "limping";

    fn run(world: &mut World) -> CheckResult {
        for node in 1..=world.swarm.shape.replicas {
            world.add_node(ReplicaId(node), 0);
        }
        for client in 0..CLIENTS {
            world.queue.after(0, Write { client, after: 0 });
        }

        world.run_for(SECOND)?;
        if world.swarm.has(FaultClass::Limping) {
            world.slow_disks_down()?;
        }

        world.settle(World::unsettled)?;
        world.check_states(&world.state.acknowledged)
    }

    fn handle(world: &mut World, Write { client, after }: Write) -> CheckResult {
        let is_due = world.has_faults && world.state.latest[client] == after;
        if is_due { world.write(client) } else { Ok(()) }
    }

    fn launch(
        world: &mut World,
        node: ReplicaId,
        _: &Arc<dyn Disk>,
        options: &mut Options,
    ) -> Launch<()> {
        world.adapt_to_short_run(node, options);
        Ok(Some((Box::new(ColdKeys::default()), ())))
    }

    fn completed(world: &mut World, _: ReplicaId, all: Vec<Completion>) -> CheckResult {
        for Completion { tag, failure, .. } in all {
            let client = world.state.pending.remove(&tag.sequence).expect("a write ends once");
            world.queue.after(THINK_TIME, Write { client, after: tag.sequence });
            if failure.is_none() {
                world.state.acknowledged.push(tag.sequence);
                world.stats.acknowledged += 1;
            }
        }
        Ok(())
    }
}

#[ext(LimpingRun)]
impl World {
    fn write(&mut self, client: usize) -> CheckResult {
        let token = self.next_serial();
        self.state.latest[client] = token;
        self.state.pending.insert(token, client);
        self.queue.after(TIMEOUT, Write { client, after: token });

        let mut value = vec![0; 600];
        self.random.fill(&mut value);
        let mut batch = Batch::new();
        batch.put(KeyspaceId::DEFAULT, &token.to_le_bytes(), &value).expect("the value is small");

        let mut nodes = self.ids();
        nodes.retain(|node| Some(*node) != self.state.avoided);
        let node = self.pick(&nodes);
        self.submit(node, token, vec![batch.as_entry().to_vec()])
    }

    fn slow_disks_down(&mut self) -> CheckResult {
        let healthy = self.count_writes()?;
        let time = self.swarm.scaled(FaultClass::Limping, 500 * MILLISECOND, SECOND);
        let limp = Limp::random(&mut self.random, time);

        let nodes = self.ids();
        self.state.avoided = match self.random.below(5) {
            0 => None,
            1 => Some(self.pick(&nodes)),
            _ => self.current_leader().map(|leader| leader.id),
        };
        let slow = self.state.avoided.map_or(nodes, |node| vec![node]);
        self.trace(|| format!("the disks of {slow:?} become slow: {limp:?}"));
        for node in &slow {
            self.node(*node).limp = limp;
        }

        self.run_for(GRACE)?;
        let limping = self.count_writes()?;
        let transfers = self.stats.fault_transfers;
        ensure!(
            slow.len() > 1 || 2 * limping >= healthy,
            Liveness,
            "with {limp:?} on {slow:?}, the group makes {limping} writes instead of {healthy}"
        );
        ensure!(
            transfers < self.swarm.shape.replicas,
            Liveness,
            "with {limp:?} on {slow:?}, the leader has handed over {transfers} times"
        );
        Ok(())
    }

    /// Returns the number of writes that are acknowledged within `WINDOW`.
    fn count_writes(&mut self) -> std::result::Result<usize, Violation> {
        let before = self.state.acknowledged.len();
        self.run_for(WINDOW)?;
        Ok(self.state.acknowledged.len() - before)
    }
}
