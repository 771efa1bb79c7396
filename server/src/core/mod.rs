//! The state that all features of a server share: the stores, the routing table, the users, the
//! registry of clients, the settings, the counters and the events.
//!
//! A feature receives a [`Core`] and its own state. Nothing here imports a feature.

pub(crate) mod audit;
pub mod auth;
pub mod client;
mod command_id;
pub mod descriptors;
pub mod events;
pub mod memory;
mod room;
pub mod routing;
pub mod scripts;
pub mod shutdown;
pub(crate) mod slow;
pub mod stats;
pub mod stores;
pub mod trials;

pub(crate) use command_id::CommandId;
pub use stores::{Store, Stores};

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock, RwLockReadGuard, Weak};
use std::time::Duration;

use strandline_node::logins::Logins;
use strandline_node::platform::clock::{self, Instant, Randomness};
use strandline_node::platform::thread;
use strandline_node::{GroupId, Joining, Node};
use strandline_redis::clients::Broker;
use strandline_redis::commands::table::COMMANDS;
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::executor::{Executed, Sender};
use strandline_redis::memory::RequestMemory;
use strandline_replication::cluster::{
    ClusterMap, DEFAULT_DATABASE, RoundTrips, Rules, election_timeout_for, group_round_trip,
};
use strandline_replication::group::Delay;
use tokio::sync::Semaphore;

use crate::config::{Config, ConfigError, OutputLimits};
use crate::core::auth::Users;
use crate::core::client::Clients;
use crate::core::events::Events;
use crate::core::memory::ClientMemory;
use crate::core::routing::peers::Peers;
use crate::core::routing::subscriptions::Subscriptions;
use crate::core::routing::{Division, Routing};
use crate::core::scripts::Scripts;
use crate::core::shutdown::Shutdown;
use crate::core::stats::{SlowCommand, SlowLog, Stats};
use crate::core::stores::{Role, load};
use crate::core::trials::Trials;
use crate::net::addresses::{allows_open_access, is_reachable};
use crate::peers::Streams;
use crate::sync::{lock, read, write};

/// The bytes that one permit of [`Core::in_flight`] represents.
pub const PERMIT_LEN: usize = 1024;

/// The default write timeout, in election timeouts. Two thirds of it are left for a failover.
const WRITE_TIMEOUT_ELECTIONS: u32 = 6;

/// [`Core::job_timeout`] as a multiple of `write-timeout-ms`.
const JOB_TIMEOUT_FACTOR: u32 = 10;

/// A stopping node waits this long, or two election timeouts, for other nodes to take over.
const HAND_OVER_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// After that, it keeps redirecting clients for this long. The other nodes hear of the new leaders
/// with the next heartbeat, and a blocked client notices them within half a second.
const REDIRECT_TIME: Duration = Duration::from_millis(750);

/// The reason why the password of a server that other machines can reach cannot be removed.
pub(crate) const WOULD_BE_OPEN: &str =
    "other machines can connect: to allow that, set protected-mode no first";

/// Atomic copies of the settings that are read on hot paths.
#[derive(Debug, Default)]
pub struct Live {
    /// `proto-max-bulk-len`
    pub bulk_len_max: AtomicUsize,
    /// `write-timeout-ms`
    pub write_timeout_ms: AtomicU64,
    /// `election-ms`
    election_ms: AtomicU64,
    /// The round trip that the slowest group needs plus the time of a sync, in microseconds.
    commit_us: AtomicU64,
    /// `stall-timeout-ms`
    pub stall_timeout_ms: AtomicU64,
    /// `slowlog-log-slower-than`, in microseconds.
    pub slower_than_us: AtomicI64,
    /// `slowlog-max-len`
    pub slow_len_max: AtomicUsize,
    /// `latency-monitor-threshold`, in milliseconds.
    pub spike_ms: AtomicU64,
    /// `client-output-buffer-limit`
    pub output_limits: RwLock<OutputLimits>,
    /// `cluster-require-full-coverage`
    pub needs_all_slots: AtomicBool,
    /// `forward-split-mset`
    pub splits_mset: AtomicBool,
    /// `tracking-table-max-keys`
    pub tracked_keys_max: AtomicUsize,
    /// `stale-read-max-ms`, in microseconds.
    pub stale_read_max_us: AtomicU64,
}

/// `CLIENT PAUSE`, and the waits of writers for a `REPLICAOF` replica.
#[derive(Debug, Default)]
pub struct Pause {
    /// The end of the pause, in milliseconds of a monotonic clock, or 0.
    until_ms: AtomicU64,
    /// Whether reads are paused too.
    pub(crate) all: AtomicBool,
    /// The time until which writers wait for a replica, like `until_ms`.
    throttled_until_ms: AtomicU64,
}

impl Pause {
    /// Replaces the current pause. A `timeout_ms` of 0 ends it.
    pub fn set(&self, timeout_ms: u64, includes_reads: bool) {
        let until_ms = (clock::steady_us() / 1000).saturating_add(timeout_ms);
        self.all.store(includes_reads, Ordering::Relaxed);
        self.until_ms.store(if timeout_ms == 0 { 0 } else { until_ms }, Ordering::Relaxed);
    }

    /// Makes writers wait for a replica. A `timeout_ms` of 0 lets them go on.
    pub(crate) fn throttle(&self, timeout_ms: u64) {
        let until_ms = if timeout_ms == 0 { 0 } else { clock::steady_us() / 1000 + timeout_ms };
        self.throttled_until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// Returns whether writers must wait for a replica.
    pub(crate) fn is_throttling(&self) -> bool {
        let until_ms = self.throttled_until_ms.load(Ordering::Relaxed);
        until_ms != 0 && clock::steady_us() / 1000 < until_ms
    }
}

/// The reason why a cluster node serves nothing.
#[derive(Debug, thiserror::Error)]
pub enum Absence {
    /// It waits for a command that founds or meets a cluster.
    #[error("{0}")]
    Unformed(String),
    /// It waits for the nodes in its `join` list.
    #[error("{0}")]
    Joining(String),
    /// It was removed or is fenced.
    #[error("{0}")]
    Excluded(String),
}

/// The state that every feature of a server needs. It knows none of them.
#[derive(Debug)]
pub struct Core {
    /// The data.
    pub(crate) stores: Stores,
    /// The rules for the stores.
    pub(crate) role: Arc<dyn Role>,
    /// Set once this server is a member of a cluster.
    node: OnceLock<Node>,
    /// Set if the server belongs to a cluster, or waits for one.
    joining: Option<Arc<Joining>>,
    /// Whether `join` is set.
    has_join_list: bool,
    /// `cluster-enabled`
    is_cluster_enabled: bool,
    /// The last result of [`routing`](Self::routing).
    routing: Mutex<Arc<Routing>>,
    /// Whether the default database has ever had a rule. Until then, no request needs `routing`.
    has_had_rules: AtomicBool,
    trials: Trials,
    /// The last thread that has freed disk space for a move.
    room_maker: Mutex<Option<thread::JoinHandle<()>>>,
    /// The subscriptions of this node's clients in the default database.
    pub broker: Arc<Broker>,
    /// The subscriptions in each of the other databases.
    brokers: Mutex<BTreeMap<String, Weak<Broker>>>,
    /// The current settings.
    config: RwLock<Config>,
    /// The frequently read settings.
    pub live: Live,
    /// The users and their permissions.
    pub users: Users,
    /// The failed logins on all ports.
    pub(crate) logins: Arc<Logins>,
    /// The script cache.
    pub scripts: Scripts,
    /// The connected clients.
    pub clients: Clients,
    /// The memory that they hold.
    pub client_memory: Arc<ClientMemory>,
    /// The memory of the running requests of all groups.
    pub request_memory: Arc<RequestMemory>,
    /// The ports and the clients of the other nodes.
    pub(crate) peers: Peers,
    /// The announcements of this node's subscriptions to the others.
    pub(crate) subscriptions: Arc<Subscriptions>,
    /// The streams to and from other nodes.
    pub(crate) streams: Arc<Streams>,
    /// Counters for `INFO`.
    pub stats: Stats,
    /// Events for the log, the dashboard and the alert channels.
    pub events: Events,
    /// The state of `CLIENT PAUSE`.
    pub pause: Pause,
    /// Limits the bytes of uncompleted writes, in units of [`PERMIT_LEN`].
    pub in_flight: Semaphore,
    /// The total number of permits.
    pub(crate) permits: u32,
    /// Signals all threads to stop.
    pub shutdown: Shutdown,
    /// When the server started.
    pub started: Instant,
    /// A random id of this process: 40 hexadecimal digits.
    pub run_id: String,
    /// The listening addresses.
    addresses: Mutex<Vec<SocketAddr>>,
}

impl Core {
    /// Creates the state of a server. `store` is its only store, unless a cluster assigns them.
    pub(crate) fn new(
        role: Arc<dyn Role>,
        store: Option<Arc<Store>>,
        joining: Option<Arc<Joining>>,
        config: Config,
    ) -> Self {
        let redis = store.as_ref().map(|store| store.redis().clone());
        let routing = store.as_ref().map(|store| Routing::single(store.id())).unwrap_or_default();
        let stores = Stores::default();
        if let Some(store) = store {
            stores.insert(store);
        }

        let mut randomness = Randomness::new();
        let digits: String = (0..3).map(|_| format!("{:016x}", randomness.draw())).collect();
        let permits = (config.bytes_of(config.in_flight_bytes_max) / PERMIT_LEN)
            .clamp(1, Semaphore::MAX_PERMITS);

        let clients = joining.as_ref().map(|_| Clients::of_node(randomness.draw()));

        let client_memory = Arc::<ClientMemory>::default();
        let core = Self {
            broker: redis.as_ref().map(|redis| redis.broker.clone()).unwrap_or_default(),
            brokers: Mutex::default(),
            users: Users::new(redis),
            logins: joining.as_ref().map(|joining| joining.logins()).unwrap_or_default(),
            stores,
            role,
            node: OnceLock::new(),
            joining,
            has_join_list: config.join.is_some(),
            is_cluster_enabled: config.cluster_enabled,
            routing: Mutex::new(Arc::new(routing)),
            has_had_rules: AtomicBool::new(false),
            trials: Trials::default(),
            room_maker: Mutex::default(),
            config: RwLock::new(config),
            live: Live::default(),
            scripts: Scripts::default(),
            clients: clients.unwrap_or_default(),
            request_memory: client_memory.for_requests(),
            client_memory,
            peers: Peers::default(),
            subscriptions: Arc::default(),
            streams: Arc::default(),
            stats: Stats::default(),
            events: Events::default(),
            pause: Pause::default(),
            in_flight: Semaphore::new(permits),
            permits: u32::try_from(permits).unwrap_or(u32::MAX),
            shutdown: Shutdown::default(),
            started: Instant::now(),
            run_id: digits[..40].to_owned(),
            addresses: Mutex::default(),
        };

        core.subscriptions.watch(DEFAULT_DATABASE, &core.broker);
        core.take_effect(&core.config());
        core
    }

    /// Returns one store for each group of which this node has a replica. There may be none.
    pub fn stores(&self) -> Vec<Arc<Store>> {
        self.stores.all()
    }

    /// Returns the time for anything that other nodes compare with their own, in milliseconds since
    /// the Unix epoch. It is a group's time, or this node's own clock if it knows none.
    pub fn now_ms(&self) -> u64 {
        self.stores.now_ms().unwrap_or_else(clock::now_ms)
    }

    /// Returns this node's replica of a group.
    pub fn store(&self, id: GroupId) -> Option<Arc<Store>> {
        self.stores.get(id)
    }

    /// Returns the store of the default database that `INFO` and other commands without keys
    /// describe, if this node has a replica of that database.
    pub fn main_store(&self) -> Option<Arc<Store>> {
        self.serving(DEFAULT_DATABASE).into_iter().next()
    }

    /// Returns the stores whose keys clients consider to be this node's. In a sharded database,
    /// those are the groups that it leads, or else those of the node that it was told to replicate.
    /// In any other, it is the home.
    pub fn serving(&self, database: &str) -> Vec<Arc<Store>> {
        let mut stores = self.stores();
        stores.retain(|store| store.database() == database);
        let routing = self.routing();
        let Some(slots) =
            routing.database(database).filter(|entry| entry.is_sharded).map(|entry| &entry.slots)
        else {
            stores.retain(|store| !store.is_spread());
            stores.retain(|store| database == DEFAULT_DATABASE || store.has_data());
            return stores;
        };
        let (mut led, mut others): (Vec<_>, Vec<_>) =
            stores.into_iter().partition(|store| store.is_leader());
        let has_slots = |store: &Arc<Store>| {
            let holds =
                store.redis().slots.ownership().is_some_and(|owned| !owned.held().is_empty());
            holds || slots.ranges().any(|(_, group)| group == store.id())
        };
        led.retain(has_slots);
        let own = self.node().and_then(|node| routing.map()?.nodes.get(&node.id()));
        let primary = own.and_then(|own| own.replicates).filter(|_| led.is_empty());
        others.retain(|store| {
            primary.is_some() && routing.owner(store.id()) == primary && store.has_data()
        });
        [led, others].concat()
    }

    /// Returns the current cluster map together with the leaders of the groups.
    pub fn routing(&self) -> Arc<Routing> {
        let parts = self.node().and_then(|node| Some((node.map()?, node.liveness())));
        let mut routing = lock(&self.routing);
        if let Some((map, liveness)) =
            parts.filter(|(map, liveness)| !routing.is_from(map, liveness))
        {
            *routing = Arc::new(Routing::new(map, liveness));
        }

        // A fenced node must not send clients anywhere on the strength of its old map.
        if routing.map().is_some() && self.node().is_some_and(|node| node.fenced().is_some()) {
            *routing = Arc::default();
        }
        routing.clone()
    }

    /// Returns whether a database is sharded. Until there is a cluster map, the settings decide.
    pub fn is_sharded(&self, database: &str) -> bool {
        match self.node().and_then(Node::map) {
            Some(map) => map.databases.get(database).is_some_and(|database| database.is_sharded),
            None => self.is_cluster_enabled,
        }
    }

    /// Returns the way in which the keys of a database are divided.
    pub fn division(&self, database: &str) -> Division {
        if self.is_sharded(database) {
            Division::Cluster
        } else {
            self.routing().division(database)
        }
    }

    /// Whether the default database has or has had a rule, as far as this node knows.
    pub(crate) fn has_had_rules(&self) -> bool {
        self.has_had_rules.load(Ordering::Relaxed)
    }

    /// Makes the connections follow the rules of `map`, if it has any.
    pub(crate) fn note_rules(&self, map: &ClusterMap) {
        if map
            .databases
            .get(DEFAULT_DATABASE)
            .is_some_and(|database| database.rules != Rules::default())
        {
            self.has_had_rules.store(true, Ordering::Relaxed);
        }
    }

    /// Returns why this node serves nothing, if that is so.
    pub fn absence(&self) -> Option<Absence> {
        let Some(node) = self.node() else {
            let waited = self.joining.as_ref()?.wait(Duration::ZERO);
            let why =
                waited.map_or_else(|error| error.to_string(), |_| "this node is starting".into());
            let absence = if self.has_join_list { Absence::Joining } else { Absence::Unformed };
            return Some(absence(why));
        };

        if let Some(cause) = node.fenced() {
            return Some(Absence::Excluded(format!("this node is fenced: {cause}")));
        }
        let is_removed = node.map().is_some_and(|map| !map.nodes.contains_key(&node.id()));
        let advice = if node.is_redundant() {
            "the cluster has all its committed writes, so you can stop it and delete its directory"
        } else {
            "keep its directory, because the cluster has not confirmed that it has all its writes"
        };
        is_removed
            .then(|| Absence::Excluded(format!("this node was removed from its cluster; {advice}")))
    }

    /// Starts to serve from a replica that has been opened.
    pub(crate) fn add_store(&self, store: Arc<Store>) {
        self.stores.insert(store);
        self.configure_stores(&self.config());
    }

    /// Stops serving from a replica that is about to be closed.
    pub(crate) fn remove_store(&self, id: GroupId) {
        self.stores.remove(id);
        self.configure_stores(&self.config());
    }

    /// Returns the subscriptions of this node's clients in a database.
    pub fn broker_of(&self, database: &str) -> Arc<Broker> {
        if database == DEFAULT_DATABASE {
            return self.broker.clone();
        }
        let mut brokers = lock(&self.brokers);
        brokers.retain(|_, broker| broker.strong_count() > 0);
        brokers.get(database).and_then(Weak::upgrade).unwrap_or_else(|| {
            let broker = Arc::<Broker>::default();
            self.subscriptions.watch(database, &broker);
            self.limit_queues(&broker);
            broker.set_flags(self.broker.flags());
            brokers.insert(database.to_owned(), Arc::downgrade(&broker));
            broker
        })
    }

    /// Returns the subscriptions in each database that this node uses.
    pub(crate) fn brokers(&self) -> Vec<(String, Arc<Broker>)> {
        let named = lock(&self.brokers);
        let named =
            named.iter().filter_map(|(name, broker)| Some((name.clone(), broker.upgrade()?)));
        named.chain([(DEFAULT_DATABASE.to_owned(), self.broker.clone())]).collect()
    }

    /// Returns the current `client-output-buffer-limit`.
    pub(crate) fn output_limits(&self) -> OutputLimits {
        *read(&self.live.output_limits)
    }

    fn limit_queues(&self, broker: &Broker) {
        let OutputLimits { pubsub, replica, .. } = self.output_limits();
        let len_max = |hard| if hard == 0 { usize::MAX } else { hard };
        broker.limit_queues(
            len_max(pubsub.hard),
            len_max(replica.hard),
            self.client_memory.messages_len_max(),
        );
    }

    /// Returns the cluster node, or `None` if this server is not a member of a cluster.
    pub fn node(&self) -> Option<&Node> {
        self.node.get()
    }

    /// Hands the groups that this node leads to other nodes, and then requests the shutdown. It
    /// blocks meanwhile. Clients are served until then, so no slot waits for them to leave.
    pub fn stop(&self) {
        // A group cannot be handed over while its executor is busy.
        self.stores.stop_slow_requests();
        let timeout = (2 * self.election_timeout()).max(HAND_OVER_TIMEOUT_MIN);
        if self.node().is_some_and(|node| node.hand_over(timeout)) {
            thread::sleep(REDIRECT_TIME);
        }
        self.shutdown.ask();
    }

    /// Makes this server a member of a cluster.
    pub(crate) fn set_node(&self, node: Node) {
        self.users.set_node(node.clone());
        assert!(self.node.set(node).is_ok(), "a server joins only one cluster");
    }

    /// Returns the commands that the role of the node currently forbids; see
    /// [`admission_flags`](crate::core::stores::admission_flags).
    pub fn admission_flags(&self) -> u8 {
        self.role.admission_flags()
    }

    /// Returns the current settings. `CONFIG SET` waits for the guard, so do not keep it.
    pub fn config(&self) -> RwLockReadGuard<'_, Config> {
        read(&self.config)
    }

    /// Applies all changes of a `CONFIG SET`, or none. `accept` gets the current and the new
    /// settings, and is the last step that can fail.
    pub(crate) fn replace_config(
        &self,
        changes: &[(String, String)],
        accept: impl FnOnce(&Config, &Config) -> Result<(), ConfigError>,
    ) -> Result<(), ConfigError> {
        let mut current = write(&self.config);
        let changed = current.with_changes(changes)?;
        if changes.iter().any(|(name, _)| name.eq_ignore_ascii_case("requirepass")) {
            self.check_requirepass(&changed)?;
        }
        accept(&current, &changed)?;

        changed.warn_about_unused(&current);
        *current = changed;
        self.take_effect(&current);
        Ok(())
    }

    /// Applies the cluster's settings if they have changed, and then passes all to `configure`.
    pub(crate) fn apply_cluster_settings(&self, configure: impl FnOnce(&Config)) {
        if self.config().follows(self.users.table().settings()) {
            return;
        }

        // The table is read under the lock, so that older settings never replace newer ones.
        let mut current = write(&self.config);
        let may_open = !self.depends_on_requirepass(&current);
        current.follow(self.users.table().settings(), may_open);
        self.take_effect(&current);
        configure(&current);
    }

    /// Returns whether other machines could use this server if it had no `requirepass`.
    pub(crate) fn depends_on_requirepass(&self, config: &Config) -> bool {
        self.is_exposed(config) && self.users.is_open_without_requirepass()
    }

    /// Copies the frequently read settings into [`Live`], and passes the others on.
    fn take_effect(&self, config: &Config) {
        crate::config::logging::set_level(config);
        let live = &self.live;
        live.bulk_len_max.store(config.proto_max_bulk_len, Ordering::Relaxed);
        live.write_timeout_ms.store(config.write_timeout_ms, Ordering::Relaxed);
        live.election_ms.store(config.election_ms, Ordering::Relaxed);
        live.stall_timeout_ms.store(config.stall_timeout_ms, Ordering::Relaxed);
        live.slower_than_us.store(config.slowlog_log_slower_than, Ordering::Relaxed);
        live.slow_len_max.store(config.slowlog_max_len, Ordering::Relaxed);
        live.spike_ms.store(config.latency_monitor_threshold, Ordering::Relaxed);
        live.needs_all_slots.store(config.cluster_require_full_coverage, Ordering::Relaxed);
        live.tracked_keys_max.store(config.tracking_table_max_keys, Ordering::Relaxed);
        live.splits_mset.store(config.forward_split_mset, Ordering::Relaxed);
        live.stale_read_max_us.store(config.stale_read_max_ms * 1000, Ordering::Relaxed);
        *write(&live.output_limits) = config.client_output_buffer_limit;

        self.client_memory.set_budget(config.bytes_of(config.maxmemory_clients));
        let memory_max = usize::try_from(config.memory_budget()).unwrap_or(usize::MAX);
        self.request_memory.set_limit(memory_max);
        self.scripts.limit_cache(self.client_memory.scripts_len_max());
        self.scripts.limit_heap(memory_max / 2);
        // A new broker copies the flags of the default one, so that must have them first.
        self.broker.set_flags(config.notify_keyspace_events);
        for (_, broker) in self.brokers() {
            self.limit_queues(&broker);
            broker.set_flags(config.notify_keyspace_events);
        }
        self.users.configure(config);
        self.configure_stores(config);
    }

    /// Applies the settings of the stores, which share the budgets.
    fn configure_stores(&self, config: &Config) {
        let stores = self.stores();
        for store in &stores {
            store.redis().cache.set_len_max(config.bytes_of(config.cache_bytes) / stores.len());
            if let Some(budget) = store.engine().memory_budget() {
                budget.set_limit(config.engine_memory());
            }
            store.group().set_durability(config.durability);
        }
    }

    /// Rejects a new `requirepass` that would have no effect or would leave the server open.
    fn check_requirepass(&self, config: &Config) -> Result<(), ConfigError> {
        let reason = if config.requirepass.is_none() {
            (self.is_exposed(config) && auth::allows_anonymous(config)?).then_some(WOULD_BE_OPEN)
        } else {
            let reason = "the user default has its own passwords: change them with ACL SETUSER";
            let is_replicated = self.users.table().password_rule().is_some();
            (is_replicated || self.users.overrides_requirepass()).then_some(reason)
        };
        reason.map_or(Ok(()), |reason| Err(config.invalid("requirepass", reason)))
    }

    /// Returns whether this server depends on passwords to keep other machines out.
    pub(crate) fn is_exposed(&self, config: &Config) -> bool {
        let is_reachable = |address| is_reachable(config, address);
        !allows_open_access(config) && self.addresses().into_iter().any(is_reachable)
    }

    /// Whether clients must authenticate.
    pub fn needs_password(&self) -> bool {
        self.users.anonymous().is_none()
    }

    /// Like [`record`](Self::record), for a command that has not gone through the executor.
    #[inline]
    pub(crate) fn record_read(&self, executed: &Executed<'_>, store: Option<&Arc<Store>>) {
        if let Some((weight, store)) = self.record(executed).zip(store) {
            store.count_load(executed, weight, false);
        }
    }

    /// Adds the time and the outcome of a command to the statistics and to the slow log. Returns
    /// its weight if it is a sample of the [load](stores::load).
    pub(crate) fn record(&self, executed: &Executed<'_>) -> Option<Duration> {
        let Executed { place, args, sender, elapsed, lookups, error, .. } = *executed;
        let before_ns = self.stats.count_execution(place, elapsed, error.is_some());
        self.stats.count_lookups(lookups);

        // As in Redis, a script is reported as slow, but not the commands that it calls.
        if sender == Sender::Script {
            return None;
        }
        if let Some(error) = error {
            self.stats.count_error(&error.to_string());
        }
        let weight = load::sample_weight(before_ns, elapsed.as_nanos() as u64);

        let microseconds = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        if (1..=microseconds / 1000).contains(&self.live.spike_ms.load(Ordering::Relaxed)) {
            let event =
                if COMMANDS[place].flags.contains(&"fast") { "fast-command" } else { "command" };
            let mut spikes = self.stats.spikes();
            let history = spikes.entry(event.into()).or_default();
            history.record(clock::now_ms() / 1000, microseconds / 1000);
        }
        let slower_than_us = self.live.slower_than_us.load(Ordering::Relaxed);
        if !u64::try_from(slower_than_us).is_ok_and(|limit| microseconds >= limit)
            || COMMANDS[place].flags.contains(&"skip_slowlog")
        {
            return weight;
        }
        let (client, origin) = match sender {
            Sender::Client(id) | Sender::Waiter(None, id) => (self.clients.sender(id), None),
            Sender::Peer(node, id) | Sender::Waiter(Some(node), id) => (None, Some((node, id))),
            Sender::Script => (None, None),
        };
        let address = client.as_ref().map(|client| client.address.to_string());
        let command = SlowCommand {
            id: 0,
            time_us: clock::now_us(),
            microseconds,
            arguments: SlowLog::keep(args.from(0)),
            address: address.unwrap_or_else(|| "?:0".into()),
            name: client.map(|client| client.identity().name.clone()).unwrap_or_default(),
            origin,
        };
        self.stats.slow_commands.fetch_add(1, Ordering::Relaxed);
        self.stats.slow().push(command, self.live.slow_len_max.load(Ordering::Relaxed));
        if origin.is_some() {
            self.peers.name_slow_clients();
        }
        weight
    }

    /// Returns the error that the client gets for a failed command. A read error is logged too.
    pub(crate) fn error_of(&self, failure: Failure) -> CommandError {
        match failure {
            Failure::Refused(error) => error,
            Failure::Store(error) => {
                self.role.report_read_failure(&error);
                let text = self.fit_advice(format!("ERR the store cannot be read: {error}"));
                CommandError::Other(text.into())
            }
        }
    }

    /// Replaces the advice to run `repair` in the text of a storage error, if other nodes have
    /// copies of this node's groups. It then repairs itself, and that command would do nothing.
    pub(crate) fn fit_advice(&self, text: String) -> String {
        let advice = strandline_disk::repair_advice();
        if !text.contains(&advice) || self.stores().iter().any(|store| store.voters() == 1) {
            return text;
        }
        text.replace(&advice, "wait until the node has repaired its copy from the other nodes")
    }

    /// Returns the round trip to each node that this one hears.
    pub(crate) fn round_trips(&self) -> Arc<RoundTrips> {
        self.node().map(Node::round_trips).unwrap_or_default()
    }

    /// Makes the timeouts of a cluster node follow its network, and a disk that syncs in `sync_us`.
    pub(crate) fn adapt_timeouts(&self, sync_us: u64) {
        let Some(node) = self.node() else { return };
        let Some(map) = node.map() else { return };
        let round_trips = node.round_trips();

        // A node that hears no data node is about to need the timeouts that it had.
        let is_data_node = |peer| map.nodes.get(peer).is_some_and(|entry| !entry.is_proxy);
        if !round_trips.keys().any(is_data_node) {
            return;
        }

        let liveness = node.liveness();
        let needs = map.groups.iter().map(|(id, plan)| {
            let leader = liveness.leaders.get(id).map(|leader| leader.node);
            group_round_trip(plan, node.id(), leader, &round_trips)
        });
        let longest = needs.max().unwrap_or_default();
        let longest_us = u64::try_from(longest.as_micros()).unwrap_or(u64::MAX);
        self.live.commit_us.store(longest_us.saturating_add(sync_us), Ordering::Relaxed);
    }

    /// Estimates the election timeout of the slowest group. On slow disks, a group reaches it by
    /// doubling its timeout.
    pub(crate) fn election_timeout(&self) -> Duration {
        let configured = Duration::from_millis(self.live.election_ms.load(Ordering::Relaxed));
        let commit = Duration::from_micros(self.live.commit_us.load(Ordering::Relaxed));
        configured.max(election_timeout_for(commit))
    }

    /// Returns the time after which a write's outcome is reported as unknown.
    pub fn write_timeout(&self) -> Duration {
        match self.live.write_timeout_ms.load(Ordering::Relaxed) {
            0 => self.election_timeout() * WRITE_TIMEOUT_ELECTIONS,
            configured => Duration::from_millis(configured),
        }
    }

    /// The delays that extend the write timeout. One that the operator has set does not follow the
    /// disks.
    pub(crate) fn excused_delays(&self) -> &'static [Delay] {
        let is_fixed = self.live.write_timeout_ms.load(Ordering::Relaxed) != 0;
        if is_fixed { &[Delay::Busy, Delay::Congested] } else { &Delay::ALL }
    }

    /// Returns how long a script or a blocking pop waits for a leader, and then for its outcome.
    ///
    /// Job queues are built from these commands. They wait patiently for a reply, but lose or fail
    /// a job if the reply is an error, so this timeout outlasts even a slow failover.
    pub fn job_timeout(&self) -> Duration {
        self.write_timeout() * JOB_TIMEOUT_FACTOR
    }

    /// Returns the time after which a client that does not read is disconnected.
    pub fn stall_timeout(&self) -> Duration {
        Duration::from_millis(self.live.stall_timeout_ms.load(Ordering::Relaxed))
    }

    /// Returns whether `CLIENT PAUSE` currently holds back this kind of command.
    pub fn is_paused(&self, is_write: bool) -> bool {
        let until_ms = self.pause.until_ms.load(Ordering::Relaxed);
        until_ms != 0
            && (is_write || self.pause.all.load(Ordering::Relaxed))
            && clock::steady_us() / 1000 < until_ms
    }

    /// Records the listening addresses.
    pub fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        *lock(&self.addresses) = addresses;
    }

    /// Returns the listening addresses.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        lock(&self.addresses).clone()
    }
}
