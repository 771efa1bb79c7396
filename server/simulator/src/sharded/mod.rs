//! The simulation of a database with several groups, for the profiles `sharded` and `spread`.
//!
//! Three groups on four nodes run the real replicas, Redis machines and slot managers. Slots move
//! all the time while clients use them, nodes crash, and the network fails. Crashes are aimed at
//! the parties of a move. The cluster map is a single list of versions that each node learns late;
//! the other profiles test how it is decided. The transactions, scripts, jobs and messages of the
//! Redis workloads have their keys in the moving slots.
//!
//! | module | purpose |
//! |---|---|
//! | `replicas` | carries proposals and their replies |
//! | `moves` | starts and cancels moves, and drives the slot managers |
//! | `clients` | reads and writes registers through stale routing |
//! | `messages` | writes through scripts, and checks the messages that they publish |
//! | `checks` | a slot is open in at most one group, and no row is lost or left behind |
//! | `flush` | ends a run by moving a key that was flushed and written again |
//! | `spreading` | starts with one group instead, and spreads and gathers prefixes |

mod checks;
mod clients;
mod flush;
mod messages;
mod moves;
mod replicas;
mod spreading;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use easy_ext::ext;
use strandline_disk::Disk;
use strandline_engine::{GroupId, Index};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::slots::slot_by_rule;
use strandline_replication::cluster::{ClusterMap, DEFAULT_DATABASE, MapChange, SlotSet};
use strandline_replication::group::{Completion, Effects};
use strandline_replication::{Options, ReplicaId};
use strandline_simulation::driver::options::node_list;
use strandline_simulation::driver::{Address, Launch, Scenario};
use strandline_simulation::world::network::LinkFaults;
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::{MILLISECOND, SECOND, Time};
use strandline_simulation::world::violation::{CheckResult, Checker, Violation};

use self::checks::ShardChecks;
use self::clients::{Client, ShardClients};
use self::flush::Flushes;
use self::messages::{Scripts, ShardMessages};
use self::moves::SlotMoves;
use self::replicas::{Local, Origin, ShardReplicas};
use self::spreading::checks::SpreadChecks;
use self::spreading::clients::SpreadClients;
use self::spreading::{SpreadOperator, Spreading};
use crate::profiles;
use crate::redis::{RedisProposals, Server, Serving, Workloads};
use crate::simulation::checkers::linearizability;
use crate::simulation::workload::history::History;

const NODES: [ReplicaId; 4] = [ReplicaId(1), ReplicaId(2), ReplicaId(3), ReplicaId(4)];
const GROUPS: [GroupId; 3] = [GroupId(1), GroupId(2), GroupId(3)];
/// The faults begin when the first leaders have been elected, and last until the second time.
const FAULTS: (Time, Time) = (Time(300 * MILLISECOND), Time(1800 * MILLISECOND));

type World = strandline_simulation::driver::World<Sharded>;
type Process = strandline_simulation::driver::node::Process<Sharded>;

/// A group and the host of one of its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place(GroupId, ReplicaId);

impl Address for Place {
    fn new(group: GroupId, host: ReplicaId) -> Self {
        Place(group, host)
    }

    fn group(self) -> GroupId {
        self.0
    }

    fn host(self) -> ReplicaId {
        self.1
    }
}

impl fmt::Display for Place {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} in group {}", self.1, self.0)
    }
}

#[derive(Debug)]
pub(crate) enum Event {
    Proposal {
        to: Place,
        entry: Vec<u8>,
        origin: Origin,
    },
    /// The reply to a proposal, or `None` after a timeout or an unknown outcome.
    Reply {
        origin: Origin,
        reply: Option<Vec<u8>>,
    },
    /// Asks a slot manager for its next action, if it is still waiting under this token.
    Manage {
        place: Place,
        token: u64,
    },
    ClientActs(usize),
    ChangeMap(MapChange),
    LearnMap(ReplicaId, Arc<ClusterMap>),
    Operator,
    Spreading(spreading::Event),
    Fault,
}

#[derive(Default)]
pub(crate) struct Sharded {
    /// All versions of the map, and the one that each node knows.
    maps: Vec<Arc<ClusterMap>>,
    known_maps: BTreeMap<ReplicaId, Arc<ClusterMap>>,
    /// The slots that were promised to a group and have not arrived there.
    promises: Vec<(u16, GroupId)>,
    /// The open slots of each group, at the highest index that any replica has applied.
    open: BTreeMap<GroupId, (Index, SlotSet)>,
    clients: Vec<Client>,
    history: History,
    scripts: Scripts,
    workloads: Workloads<Place>,
    /// The number of fields in the large hash, once it has been written.
    bulk_len: Option<usize>,
    /// Whether the flush at the end of the run has been acknowledged.
    has_flushed: bool,
    spreading: Spreading,
}

impl Scenario for Sharded {
    type Event = Event;
    type Address = Place;
    type Program = Server<Self>;

    const NAME: &str = "sharded";

    fn run(world: &mut World) -> CheckResult {
        if world.is_spreading() {
            world.spread_and_gather()?;
        } else {
            world.found();
            world.run_until(FAULTS.0)?;

            world.start_clients_and_faults(Event::Operator);
            world.run_until(FAULTS.1)?;

            world.settle(World::unsettled)?;
            world.check_final_state()?;
        }

        world.state.scripts.check()?;
        linearizability::check(&world.state.history, &mut world.stats)?;
        if world.is_spreading() { Ok(()) } else { world.flush_and_move() }
    }

    fn handle(world: &mut World, event: Event) -> CheckResult {
        match event {
            Event::Proposal { to, entry, origin } => world.propose_for(origin, to, vec![entry])?,
            Event::Manage { place, token } => world.manage(place, token)?,
            Event::Reply { origin: Origin::Manager { place, token }, reply } => {
                world.answer_manager(place, token, reply.as_deref())?;
            }
            Event::Reply { origin: Origin::Client { client, token }, reply } => {
                world.answer_client(client, token, reply.as_deref());
            }
            Event::Reply { origin: Origin::Spreading(call), reply } => {
                world.answer_call(call, reply.as_deref())?;
            }
            Event::Reply { origin: Origin::Flush, reply } => world.answer_flush(reply.as_deref()),
            Event::Spreading(event) => world.handle_spreading(event)?,
            Event::ChangeMap(change) => world.change_map(&change),
            Event::LearnMap(node, map) => world.learn_map(node, map),
            Event::ClientActs(_) | Event::Operator | Event::Fault if !world.has_faults => {}
            Event::ClientActs(client) => {
                world.run_workloads(client)?;
                world.act(client)?;
            }
            Event::Operator => world.operate(),
            Event::Fault => {
                let node = world.pick(world.hosts());
                world.strike_at(node);
                world.queue.after(world.random.below(SECOND), Event::Fault);
            }
        }
        Ok(())
    }

    fn launch(
        world: &mut World,
        place: Place,
        _: &Arc<dyn Disk>,
        options: &mut Options,
    ) -> Launch<Server<Self>> {
        world.adapt_to_short_run(place, options);

        // These runs write long lists, and a full piece of a move must fit into a segment.
        if world.swarm.has(FaultClass::Expiry) {
            options.db.wal.segment_size = 512 << 10;
        }
        Ok(Some(replicas::launch(place.0, &world.swarm)))
    }

    fn ticked(world: &mut World, place: Place) -> CheckResult {
        let is_leader = world.follow_leadership(place);
        if is_leader { world.reclaim(place) } else { Ok(()) }
    }

    fn completed(world: &mut World, place: Place, all: Vec<Completion>) -> CheckResult {
        world.check_open_slots(place)?;
        world.check_rules(place)?;
        world.listen(place)?;
        world.serve_completions(place, all)
    }

    fn stepped(world: &mut World, place: Place, effects: &Effects) -> CheckResult {
        let reads = effects.results.iter();
        for (token, result) in reads {
            world.finish_read(place, *token, result.is_ok())?;
        }
        Ok(())
    }
}

impl Serving for Sharded {
    type Purpose = Origin;
    type Local = Local;

    const IS_SHARDED: bool = true;

    fn workloads(&mut self) -> &mut Workloads<Place> {
        &mut self.workloads
    }

    fn answered(world: &mut World, place: Place, origin: Origin, done: Completion) -> CheckResult {
        world.deliver_completion(place, origin, done);
        Ok(())
    }
}

#[ext(ShardedRun)]
impl World {
    fn found(&mut self) {
        for (at, group) in GROUPS.into_iter().enumerate() {
            // A group with one replica is cheap, and is unavailable whenever its node is down.
            let count = if self.random.chance(600) { 3 } else { 1 };
            for node in NODES.into_iter().cycle().skip(at).take(count) {
                self.add_node(Place(group, node), 0);
            }
        }

        let map = ClusterMap::founding_sharded(&node_list(NODES[0], 3, &self.swarm), 3);
        assert!(map.groups.keys().eq(&GROUPS));
        self.begin_with(map);
    }

    fn begin_with(&mut self, map: ClusterMap) {
        let map = Arc::new(map);
        self.state.known_maps = self.hosts().iter().map(|node| (*node, map.clone())).collect();
        self.state.maps.push(map);
        self.state.clients.resize_with(self.swarm.shape.clients, Client::default);
    }

    /// `operator` is the event at which the operator first acts.
    fn start_clients_and_faults(&mut self, operator: Event) {
        self.write_bulk();
        for client in 0..self.swarm.shape.clients {
            self.queue.after(0, Event::ClientActs(client));
        }

        self.network.link_faults = LinkFaults::mild(&self.swarm);
        self.queue.after(0, operator);
        self.queue.after(100 * MILLISECOND, Event::Fault);
    }

    fn is_spreading(&self) -> bool {
        self.swarm.profile == profiles::SPREAD
    }

    fn hosts(&self) -> &'static [ReplicaId] {
        &NODES[..usize::try_from(self.swarm.shape.replicas).expect("the number is small")]
    }

    fn newest_map(&self) -> &Arc<ClusterMap> {
        self.state.maps.last().expect("there is a first version")
    }
}

/// Returns the slot by which `map` routes a key.
fn slot_in(map: &ClusterMap, key: &str) -> u16 {
    let database = &map.databases[DEFAULT_DATABASE];
    if database.is_sharded {
        return slot_of(key.as_bytes());
    }

    let mut apart = database.rules.list.iter().filter(|rule| rule.stage.is_apart());
    let rule = apart.find(|rule| key.as_bytes().starts_with(&rule.prefix));
    rule.map_or(0, |rule| slot_by_rule(rule, key.as_bytes()))
}

/// Returns the group to which `map` gives a slot.
fn owner_in(map: &ClusterMap, slot: u16) -> GroupId {
    map.databases[DEFAULT_DATABASE].slots.owner(slot).expect("every slot has a group")
}

fn unreadable(place: Place, error: impl fmt::Display) -> Violation {
    Violation::new(Checker::Opening, format!("replica {place} cannot read its state: {error}"))
}
