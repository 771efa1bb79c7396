//! [`Route`]: the database that a connection has selected, and the store of its current command.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use strandline_node::platform::clock::{self, Instant};
use strandline_node::{GroupId, NodeId};
use strandline_redis::clients::Broker;
use strandline_redis::commands::{Command, Trait};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::error::CommandError;
use strandline_redis::resp::Args;
use strandline_redis::slots::Ownership;
use strandline_redis::state::time::ExpiryTime;
use strandline_replication::cluster::{DEFAULT_DATABASE, Database};

use super::{Cause, Division, Miss, Routing};
use crate::core::{Absence, Core, Store};

/// The reply to a command that needs a replica on this node when there is none.
pub const NO_REPLICA: &str =
    "CLUSTERDOWN this node holds no data of the database, or has not reached its cluster yet";

/// The reply to a command whose keys are in different slots of a sharded database.
pub const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";

const NOT_SERVED: &str = "CLUSTERDOWN Hash slot not served";
const INCOMPLETE: &str = "CLUSTERDOWN The cluster is down: not all slots are assigned to a node";
const NO_LEADER: &str =
    "CLUSTERDOWN the group that owns the slot has no leader; the command was not executed";
const DEMOTED: &str = "READONLY another node leads the slots of this node at present";
const TOO_FEW_COPIES: &str = "NOREPLICAS the group that owns the slot is new and does not have all \
     its replicas yet; check that all nodes are running";

/// The kind of replica that a command needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Any replica with data.
    Replica,
    /// The leader.
    Leader,
    /// The leader of a group that is ready for writes.
    Write,
}

/// The replicas that a connection uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reach {
    /// That of the client port: in a sharded database, only a leader executes commands.
    #[default]
    Leaders,
    /// That of `forward-port`: a follower executes commands too, and forwards the writes.
    Followers,
    /// That of a lane of the proxy, which uses the replica of one group. If its client is on another
    /// node, only a leader takes its writes, so that a lane which was given up has no late effect.
    Lane {
        /// The group.
        group: GroupId,
        /// Whether the client is on another node.
        is_remote: bool,
    },
}

/// Returns the slot of a command's keys or shard channels, or `None` if it has neither.
///
/// # Errors
///
/// If they are in different slots.
pub fn slot_of_command(command: &Command, args: Args<'_>) -> Result<Option<u16>, Miss> {
    let channels = match (command.has(Trait::ShardChannels), command.has(Trait::Publishes)) {
        (true, true) => 1..2,
        (true, false) => 1..args.len(),
        (false, _) => 0..0,
    };
    let mut slots = command.key_positions(args).chain(channels).map(|at| slot_of(args.at(at)));
    match slots.next() {
        Some(first) if slots.any(|other| other != first) => {
            Err(Miss::new(Cause::Impossible, CROSS_SLOT))
        }
        first => Ok(first),
    }
}

/// A database other than the default one.
#[derive(Debug)]
struct Named {
    name: String,
    broker: Arc<Broker>,
}

/// The database that a connection has selected, and the store that its current command uses.
///
/// The store is chosen for each pipeline, so an idle connection keeps no removed replica alive.
#[derive(Debug, Default)]
pub struct Route {
    named: Option<Named>,
    division: Division,
    /// Whether the client needs a proxy on any port.
    needs_proxy: bool,
    reach: Reach,
    /// Whether the client uses TLS, and must be sent to ports with TLS.
    is_tls: bool,
    store: Option<Arc<Store>>,
    /// Whether `store` is about to be removed, so that it takes no further data commands.
    is_leaving: bool,
    /// Whether `store` can take new requests. That is looked up at most once for each pipeline.
    is_serving: OnceLock<bool>,
    /// Whether the route has been [direct](Self::is_direct) since the database was selected.
    was_direct: bool,
    /// The slots of `store`, and the need that it was found to meet. Later commands of the pipeline
    /// skip the search.
    checked: Option<(Arc<Ownership>, Need)>,
    /// When the current command began to wait for its slot.
    waiting_since: Option<Instant>,
}

impl Route {
    /// Creates the route of a new connection.
    pub fn new(is_tls: bool) -> Self {
        Self { is_tls, ..Self::default() }
    }

    /// Sets the replicas that the connection uses.
    pub fn set_reach(&mut self, reach: Reach) {
        self.reach = reach;
    }

    /// Returns whether a follower must not execute the connection's writes.
    pub fn needs_leader(&self) -> bool {
        match self.reach {
            Reach::Leaders => self.is_sharded(),
            Reach::Followers => false,
            Reach::Lane { is_remote, .. } => is_remote,
        }
    }

    /// Returns whether the client uses TLS.
    pub fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// Returns the address at which this client reaches a node that announces `address`.
    pub fn address(&self, core: &Core, node: NodeId, address: &str) -> String {
        core.peers.address(node, address, self.is_tls)
    }

    /// Selects the store for commands without keys, at the start of a pipeline.
    pub fn begin(&mut self, core: &Core) {
        // The connection has kept a store that is never removed.
        if self.store.is_some() && !core.role.removes_stores() {
            return;
        }
        // This is a short cut for the default database of an ordinary cluster.
        let first = core.store(GroupId::FIRST).filter(|store| {
            self.named.is_none() && store.database() == DEFAULT_DATABASE && store.is_home()
        });
        let is_plain = first.is_some() && !core.has_had_rules();
        self.division = if is_plain { Division::None } else { core.division(self.database()) };
        self.store = match self.reach {
            Reach::Lane { group, .. } => core.store(group).filter(|store| store.has_data()),
            _ => first.or_else(|| core.serving(self.database()).into_iter().next()),
        };
        self.is_leaving = self.get().is_some_and(|store| store.group().is_leaving());
        self.was_direct |= self.is_direct();
        self.is_serving.take();
        self.checked = None;

        // After the last prefix has been gathered, this node may have to wait for its replica.
        self.needs_proxy = matches!(self.division, Division::Prefixes(_))
            && (self.division.is_spreading() || !self.is_direct() || !self.store().has_data());
    }

    /// Releases the store at the end of a pipeline.
    pub fn end(&mut self) {
        self.store.take_if(|store| store.role().removes_stores());
        self.checked = None;
        self.waiting_since = None;
    }

    /// Switches to the database with this name.
    ///
    /// # Errors
    ///
    /// If it does not exist, or this node cannot tell. Nothing has changed then.
    pub fn select(&mut self, core: &Core, name: &str) -> Result<(), CommandError> {
        let is_default = name == DEFAULT_DATABASE;
        if !is_default && core.routing().database(name).is_none() {
            let text = match core.absence() {
                // Without a current map, the node cannot know which databases exist.
                Some(Absence::Joining(why) | Absence::Excluded(why)) => {
                    format!("CLUSTERDOWN {why}")
                }
                _ => format!("ERR database {} does not exist", name.escape_debug()),
            };
            return Err(CommandError::Other(text.into()));
        }
        self.named =
            (!is_default).then(|| Named { name: name.to_owned(), broker: core.broker_of(name) });
        self.was_direct = false;
        self.begin(core);
        Ok(())
    }

    /// The name of the selected database.
    pub fn database(&self) -> &str {
        self.named.as_ref().map_or(DEFAULT_DATABASE, |named| &named.name)
    }

    /// Whether the selected database is sharded.
    pub fn is_sharded(&self) -> bool {
        self.division.is_sharded()
    }

    /// The way in which the keys of the selected database were divided when the pipeline began.
    pub fn division(&self) -> &Division {
        &self.division
    }

    /// Whether prefixes are spread, so that a client needs a proxy on any port.
    pub fn needs_proxy(&self) -> bool {
        self.needs_proxy
    }

    /// Whether a data command has chosen a store that has only spread keys.
    pub fn is_away_from_home(&self) -> bool {
        self.division.is_spread() && self.get().is_some_and(|store| store.is_spread())
    }

    /// The subscriptions of the selected database.
    pub fn broker<'a>(&'a self, core: &'a Core) -> &'a Arc<Broker> {
        self.named.as_ref().map_or(&core.broker, |named| &named.broker)
    }

    /// Whether every command uses the current store, so that keys need not be examined.
    pub fn is_direct(&self) -> bool {
        !self.is_sharded() && self.store.is_some() && !self.is_leaving
    }

    /// Whether the store of an unsharded database [can take new requests](Store::is_serving).
    pub fn is_serving(&self) -> bool {
        *self.is_serving.get_or_init(|| self.get().is_some_and(|store| store.is_serving()))
    }

    /// Whether [`is_direct`](Self::is_direct) has held since the database was selected.
    pub fn was_direct(&self) -> bool {
        self.was_direct
    }

    /// Returns the store, if this node has one for the current command.
    pub fn get(&self) -> Option<&Arc<Store>> {
        self.store.as_ref()
    }

    /// Returns the store for a command that cannot do without one.
    ///
    /// # Errors
    ///
    /// If this node has no replica of the connection's database.
    pub fn require(&self) -> Result<&Arc<Store>, CommandError> {
        self.get().ok_or(CommandError::other(NO_REPLICA))
    }

    /// Returns the store of a data command.
    ///
    /// # Panics
    ///
    /// If there is none. A data command that has no store is refused before it executes.
    pub fn store(&self) -> &Arc<Store> {
        self.get().expect("the command was routed to a store")
    }

    /// Whether `store` is the current store.
    pub fn is_at(&self, store: &Arc<Store>) -> bool {
        self.get().is_some_and(|current| Arc::ptr_eq(current, store))
    }

    /// Returns the time by which the store's keys expire.
    pub fn expiry_time(&self) -> ExpiryTime {
        self.get().map_or_else(|| ExpiryTime::exact(clock::now_ms()), |store| store.expiry_time())
    }

    /// Whether the current store has already been found suitable for such a command.
    pub fn covers(&self, slot: u16, need: Need) -> bool {
        let checked = self.checked.as_ref();
        checked.is_some_and(|(ownership, met)| need <= *met && ownership.open.contains(slot))
    }

    /// Whether an earlier command of this pipeline has chosen another store than `store`.
    pub fn has_chosen_other(&self, store: &Arc<Store>) -> bool {
        self.checked.is_some() && !self.is_at(store)
    }

    /// Makes `store` the current store. It meets `need`, if one is given.
    pub fn enter(&mut self, store: Arc<Store>, need: Option<Need>) {
        if !self.is_at(&store) && !self.is_sharded() {
            self.is_leaving = store.group().is_leaving();
            self.is_serving.take();
        }
        self.checked = store.redis().slots.ownership().zip(need);
        self.store = Some(store);
    }

    /// Returns a replica on this node in which `slot` is open, and which can take requests.
    pub fn find_replica(&self, core: &Core, slot: u16) -> Option<Arc<Store>> {
        let is_fit = |store: &Arc<Store>| {
            store.database() == self.database()
                && store.redis().slots.owned().open.contains(slot)
                && store.is_serving()
        };
        self.store.clone().filter(is_fit).or_else(|| core.stores().into_iter().find(is_fit))
    }

    /// Like [`find_replica`](Self::find_replica), for a database whose prefixes are spread.
    ///
    /// # Errors
    ///
    /// The redirection to a node that has the slot, or the reason why there is none.
    pub fn find_spread(&self, core: &Core, slot: u16) -> Result<Arc<Store>, Miss> {
        self.find_replica(core, slot).ok_or_else(|| {
            let routing = core.routing();
            let database = routing.database(self.database());
            match database.and_then(|database| Some((database, database.slots.owner(slot)?))) {
                Some((database, owner)) => redirect(self, core, &routing, database, slot, owner),
                None => self.miss_database(core),
            }
        })
    }

    /// Returns whether a command may wait longer for a transient miss to pass. The limit is half of
    /// the write timeout. Once it is reached, the rest of the pipeline does not wait either.
    /// Nothing waits on a node that is stopping.
    pub fn may_wait(&mut self, core: &Core) -> bool {
        self.checked = None;
        let waited = self.waiting_since.get_or_insert_with(Instant::now).elapsed();
        waited < core.write_timeout() / 2 && !core.shutdown.is_asked()
    }

    /// Records that a command no longer waits.
    pub fn stop_waiting(&mut self) {
        self.waiting_since = None;
    }

    /// Finds this node's store for a command with keys in `slot`.
    ///
    /// # Errors
    ///
    /// The redirection to another node, or the reason why no node can execute the command.
    pub fn find(&self, core: &Core, slot: u16, need: Need) -> Result<Arc<Store>, Miss> {
        let routing = core.routing();
        let name = self.database();
        let Some(database) = routing.database(name) else {
            return Err(self.miss_database(core));
        };
        // Another node may have assigned the slots a moment ago.
        let owner = database.slots.owner(slot).ok_or_else(|| Miss::transient(NOT_SERVED))?;
        if !routing.is_complete(name) && core.live.needs_all_slots.load(Ordering::Relaxed) {
            return Err(Miss::transient(INCOMPLETE));
        }
        let local = if let Some(store) = self.find_of_lane(core) {
            Some(store.and_then(|store| check_slot(store, slot))?)
        } else if database.is_sharded {
            local_owner(core, name, slot, need, self.reach)?
        } else {
            core.serving(name).pop().filter(|store| !store.group().is_leaving())
        };
        match local {
            Some(store) if need == Need::Write && lacks_copies(&store, &routing, database) => {
                Err(Miss { cause: Cause::Degraded, ..Miss::transient(TOO_FEW_COPIES) })
            }
            Some(store) => Ok(store),
            None => Err(redirect(self, core, &routing, database, slot, owner)),
        }
    }

    /// Like [`find`](Self::find), for a request that a lane's group may have executed before. Its
    /// executor must look for the receipt even if the slot has left since.
    ///
    /// # Errors
    ///
    /// The reason why the group cannot execute the request.
    pub fn find_for_repetition(
        &self,
        core: &Core,
        slot: u16,
        need: Need,
    ) -> Result<Arc<Store>, Miss> {
        match self.find_of_lane(core) {
            Some(Ok(store)) if check_slot(store.clone(), slot).is_err() => Ok(store),
            _ => self.find(core, slot, need),
        }
    }

    /// Finds the store of a lane, whichever slots it has. Returns `None` for other connections.
    fn find_of_lane(&self, core: &Core) -> Option<Result<Arc<Store>, Miss>> {
        let Reach::Lane { group, .. } = self.reach else { return None };
        let is_usable = |store: &Arc<Store>| store.has_data() && !store.group().is_leaving();
        Some(core.store(group).filter(is_usable).ok_or_else(|| Miss::unavailable(NO_REPLICA)))
    }

    /// Returns the miss for a database that this node's map does not have.
    fn miss_database(&self, core: &Core) -> Miss {
        match (core.absence(), &self.named) {
            (Some(Absence::Unformed(_)), _) => Miss::unavailable(NOT_SERVED),
            // A node with a list usually has its cluster a moment after its start.
            (Some(Absence::Joining(why)), _) => Miss::transient(format!("CLUSTERDOWN {why}")),
            (Some(Absence::Excluded(why)), _) => Miss::unavailable(format!("CLUSTERDOWN {why}")),
            (None, Some(Named { name, .. })) => {
                Miss::denied(format!("ERR database {name} has been dropped"))
            }
            (None, None) => Miss::transient(NO_REPLICA),
        }
    }

    /// Finds the store for a command without keys in a sharded database.
    ///
    /// # Errors
    ///
    /// If this node serves no slots, or only as a replica and the command writes.
    pub fn find_own(&self, core: &Core, need: Need) -> Result<Arc<Store>, Miss> {
        if let Some(found) = self.find_of_lane(core) {
            return found;
        }

        match core.serving(self.database()).into_iter().next() {
            Some(store) if need == Need::Write && !store.is_leader() => Err(Miss::denied(DEMOTED)),
            Some(store) => Ok(store),
            None => Err(Miss::of_excluded_node(core).unwrap_or(Miss::unavailable(NO_REPLICA))),
        }
    }

    /// Checks that this node can execute a command on all keys that clients expect it to have.
    ///
    /// # Errors
    ///
    /// If it has no map yet, or a group that is listed under it has no leader. A `write` is also refused if this
    /// node leads nothing but should, because the client probably knows an older topology.
    pub fn check_all(&self, core: &Core, is_write: bool) -> Result<(), Miss> {
        let routing = core.routing();
        let name = self.database();
        let Some((node, map)) = core.node().zip(routing.map()) else {
            // A node that no command has made part of a cluster is known to have no keys.
            let is_empty = matches!(core.absence(), Some(Absence::Unformed(_)));
            return if is_empty { Ok(()) } else { Err(self.miss_database(core)) };
        };

        let groups =
            routing.database(name).map(|database| database.slots.groups()).unwrap_or_default();
        let is_led = |group: &GroupId| core.store(*group).is_some_and(|store| store.is_leader());
        let is_listed_here = |group: &&GroupId| routing.owner(**group) == Some(node.id());
        if !groups.iter().filter(is_listed_here).all(is_led) {
            return Err(Miss::transient(NO_LEADER));
        }
        let is_demoted = !groups.iter().any(is_led)
            && map.own_groups(name, node.id()).any(|group| groups.contains(&group));
        if is_write && is_demoted { Err(Miss::denied(DEMOTED)) } else { Ok(()) }
    }

    /// Returns the reply that sends a client to the node where its command belongs now. It is for a
    /// command that cannot change its store, so that node may be this one.
    pub fn moved_here(&self, core: &Core, slot: u16) -> Miss {
        let routing = core.routing();
        let own = core.node().and_then(|node| Some((node.id(), routing.address(node.id())?)));
        own.map_or(Miss::unavailable(NO_REPLICA), |(id, own)| {
            moved(slot, &self.address(core, id, own))
        })
    }
}

/// Returns the store in which the slot is open. The groups know that earlier than the map does.
fn local_owner(
    core: &Core,
    database: &str,
    slot: u16,
    need: Need,
    reach: Reach,
) -> Result<Option<Arc<Store>>, Miss> {
    let may_execute = |store: &Store| match reach {
        Reach::Followers if need > Need::Replica => store.is_serving(),
        _ => store.is_leader() || need == Need::Replica && store.has_data(),
    };

    let mut miss = None;
    for store in core.stores().into_iter().filter(|store| store.database() == database) {
        let Some(ownership) = store.redis().slots.ownership() else { continue };
        match ownership.check(slot) {
            Ok(()) if may_execute(&store) => return Ok(Some(store)),
            Err(closed) if closed.is_sealed && store.is_leader() => {
                miss = Some(closed.into());
            }
            _ => {}
        }
    }
    miss.map_or(Ok(None), Err)
}

/// Returns the store of a lane if `slot` is open in it. The proxy itself finds the slot's new group.
fn check_slot(store: Arc<Store>, slot: u16) -> Result<Arc<Store>, Miss> {
    match store.redis().slots.ownership().map_or(Ok(()), |ownership| ownership.check(slot)) {
        Ok(()) => Ok(store),
        Err(closed) if closed.is_sealed => Err(closed.into()),
        Err(_) => Err(moved_elsewhere(slot)),
    }
}

/// Returns the miss for a slot that is not open on this node, and that the map gives to `owner`.
fn redirect(
    route: &Route,
    core: &Core,
    routing: &Routing,
    database: &Database,
    slot: u16,
    mut owner: GroupId,
) -> Miss {
    // The source of a move gives up a slot before the map records the end of the move.
    if core.store(owner).is_some_and(|store| store.is_leader())
        && let Some(found) = database.moves.iter().find(|one| one.slots.contains(slot))
    {
        owner = found.to;
    }

    let own = core.node().map(|node| node.id());
    let Some(leader) = routing.leader(owner) else {
        return Miss::of_excluded_node(core).unwrap_or_else(|| Miss::transient(NO_LEADER));
    };
    let Some(address) = routing.address(leader).filter(|_| Some(leader) != own) else {
        return Miss::moving(slot);
    };

    // A leader that this node does not hear is probably about to be replaced.
    let is_suspected = routing.liveness().suspected.contains(&leader);
    // The clients of an unsharded database may not follow redirections, so they wait for a replica
    // that the map has given to this node to be opened and to become a voter.
    let placement =
        routing.map().zip(own).and_then(|(map, own)| map.groups.get(&owner)?.placement_on(own));
    let is_opening =
        !database.is_sharded && placement.is_some_and(|placement| !placement.is_witness);
    let lacks_port = route.is_tls && !core.peers.knows(leader);

    let moved = moved(slot, &route.address(core, leader, address));
    Miss { is_transient: is_suspected || is_opening || lacks_port, ..moved }
}

/// Returns the farewell with which a lane sends a request back to be routed again.
pub fn moved_elsewhere(slot: u16) -> Miss {
    moved(slot, "elsewhere")
}

/// Clients expect an IPv6 address without brackets.
fn moved(slot: u16, address: &str) -> Miss {
    Miss::new(Cause::Moved, format!("MOVED {slot} {}", address.replace(['[', ']'], "")))
}

/// Whether a group without keys is still waiting for replicas that the map has given it.
///
/// The first nodes of a cluster create their groups before the others have joined. Without this
/// check, the first writes could be acknowledged with a single copy. A group that has keys is not
/// held up, because filling its new replicas can take hours.
fn lacks_copies(store: &Store, routing: &Routing, database: &Database) -> bool {
    if !database.is_sharded || store.key_count() > 0 {
        return false;
    }
    let planned = routing.map().and_then(|map| map.groups.get(&store.id()));
    let wanted = planned.map_or(0, |plan| plan.replicas.len()).min(database.copies.into());
    store.voters() < wanted
}
