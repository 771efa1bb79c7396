//! The simulation of the library's replicated store, for the profile `library`.
//!
//! Three nodes run real replicas with the library's state machine. As in an embedding program, each
//! process is also the only client of its replica, and numbers its requests with the library's
//! session. The processes transfer money in transactions while crashes and partitions are aimed at
//! the leader. The threads of the library, and its validation within one process, do not run here.
//!
//! | module | purpose |
//! |---|---|
//! | `clients` | makes transfers, and proposes, repeats and abandons them |
//! | `audit` | checks every entry on every replica, and the outcomes that clients were told |

mod audit;
mod clients;

use std::sync::{Arc, Mutex};

use easy_ext::ext;
use strandline_disk::Disk;
use strandline_replication::group::Completion;
use strandline_replication::{Options, ReplicaId};
use strandline_simulation::driver::{Launch, ProcessEvent, Scenario};
use strandline_simulation::world::network::LinkFaults;
use strandline_simulation::world::time::{MILLISECOND, SECOND, Time};
use strandline_simulation::world::violation::CheckResult;

use self::audit::{Audit, AuditedMachine};
use self::clients::{Client, Clients};
use crate::lock;

const NODES: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];
/// The faults begin when the first leader has been elected, and last until the second time.
const FAULTS: (Time, Time) = (Time(400 * MILLISECOND), Time(3 * SECOND));

type World = strandline_simulation::driver::World<Library>;

pub(crate) enum Event {
    /// The client on this node makes requests, or repeats them.
    Act(ReplicaId),
    /// An attempt reaches the replica.
    Propose { node: ReplicaId, token: u64, entries: Vec<Vec<u8>> },
    /// The client stops waiting for an attempt.
    TimeOut { node: ReplicaId, token: u64 },
    /// A node crashes or is isolated, usually the leader.
    Fault,
}

#[derive(Default)]
pub(crate) struct Library {
    audit: Arc<Mutex<Audit>>,
}

impl Scenario for Library {
    type Event = Event;
    type Address = ReplicaId;
    type Program = Client;

    const NAME: &str = "library";

    fn run(world: &mut World) -> CheckResult {
        NODES.into_iter().for_each(|node| world.add_node(node, 0));
        world.run_until(FAULTS.0)?;
        world.network.link_faults = LinkFaults::mild(&world.swarm);
        world.queue.after(0, Event::Fault);
        world.run_until(FAULTS.1)?;

        world.settle(|world| {
            let node = NODES.into_iter().find(|node| !world.has_settled(*node))?;
            Some(format!("node {node} has not committed a transaction or caught up"))
        })?;

        let audit = lock(&world.state.audit);
        let mut processes = NODES.into_iter().filter_map(|node| world.process(node));
        processes.try_for_each(|process| audit.check_outcomes(&process.db().view()))
    }

    fn handle(world: &mut World, event: Event) -> CheckResult {
        match event {
            Event::Act(node) => world.act(node)?,
            Event::Propose { node, token, entries } => world.submit(node, token, entries)?,
            Event::TimeOut { node, token } => world.time_out(node, token)?,
            Event::Fault if world.has_faults => world.strike(),
            Event::Fault => {}
        }
        Ok(())
    }

    fn launch(
        world: &mut World,
        node: ReplicaId,
        _: &Arc<dyn Disk>,
        options: &mut Options,
    ) -> Launch<Client> {
        world.adapt_to_short_run(node, options);
        let delay = world.random.below(world.swarm.shape.tick);
        world.schedule(node, delay, Event::Act(node));

        let machine = AuditedMachine::new(world.state.audit.clone());
        Ok(Some((Box::new(machine), Client::new(world.next_serial()))))
    }

    fn applied(world: &mut World, _: ReplicaId) -> CheckResult {
        lock(&world.state.audit).verdict()
    }

    fn completed(world: &mut World, node: ReplicaId, all: Vec<Completion>) -> CheckResult {
        all.into_iter().try_for_each(|completion| world.complete(node, completion))
    }
}

#[ext(LibraryRun)]
impl World {
    fn client(&mut self, node: ReplicaId) -> &mut Client {
        &mut self.process_mut(node).expect("the node runs").program
    }

    fn has_settled(&self, node: ReplicaId) -> bool {
        let acknowledged = lock(&self.state.audit).last_acknowledged();
        self.process(node).is_some_and(|process| {
            process.program.has_finished() && process.db().applied() >= acknowledged
        })
    }

    fn strike(&mut self) {
        self.queue.after(100 * MILLISECOND + self.random.below(800 * MILLISECOND), Event::Fault);
        let leads = |node: &ReplicaId| self.process(*node).is_some_and(|one| one.group.is_leader());
        let leader = NODES.into_iter().find(leads);
        let any = self.pick(&NODES);
        let node = leader.filter(|_| self.random.chance(800)).unwrap_or(any);
        self.strike_at(node);
    }

    /// Schedules an event for the current client of `node`. It is dropped after a crash.
    fn schedule(&mut self, node: ReplicaId, delay: u64, event: Event) {
        self.schedule_in(node, delay, ProcessEvent::Scenario(event));
    }
}
