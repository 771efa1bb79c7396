//! The state shared by all connections: the stores, settings, clients and counters.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard, Weak};
use std::time::{Duration, Instant};

use strandline_node::clock::{self, Randomness};
use strandline_node::{GroupId, Node};
use strandline_redis::commands::table::COMMANDS;
use strandline_redis::executor::{Executed, Sender};
use strandline_redis::session::Broker;
use strandline_replication::cluster::DEFAULT_DATABASE;
use tokio::sync::Semaphore;

use crate::config::{Config, ConfigError, Origin, OutputLimits, Target};
use crate::net::addresses::{allows_open_access, is_reachable};
use crate::state::auth::{self, Users};
use crate::state::client::Clients;
use crate::state::cluster::{Forming, Hints, Moves};
use crate::state::events::Events;
use crate::state::overload::{ClientMemory, Overload};
use crate::state::routing::Routing;
use crate::state::routing::peers::Peers;
use crate::state::scripts::Scripts;
use crate::state::shutdown::Shutdown;
use crate::state::stats::{Monitor, SlowCommand, SlowLog, Stats};
use crate::state::stores::read_failures::ReadFailures;
use crate::state::stores::replication::link_state::LinkState;
use crate::state::stores::replication::state::admission_flags;
use crate::state::{StandaloneStore, Store, Stores};

/// The bytes that one permit of [`Server::in_flight`] represents.
pub const PERMIT_LEN: usize = 1024;

/// [`Server::job_timeout`] as a multiple of `write-timeout-ms`.
const JOB_TIMEOUT_FACTOR: u32 = 10;

/// A stopping node waits this long, or two election timeouts, for other nodes to take over.
const HAND_OVER_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// After that, it keeps redirecting clients for this long. The other nodes hear of the new leaders
/// with the next heartbeat, and a blocked client notices them within half a second.
const REDIRECT_TIME: Duration = Duration::from_millis(750);

/// Atomic copies of the settings that are read on hot paths.
#[derive(Debug, Default)]
pub struct Live {
    /// `proto-max-bulk-len`
    pub bulk_len_max: AtomicUsize,
    /// `write-timeout-ms`
    pub write_timeout_ms: AtomicU64,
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

/// `CLIENT PAUSE`.
#[derive(Debug, Default)]
pub struct Pause {
    /// The end of the pause, in milliseconds of a monotonic clock, or 0.
    until_ms: AtomicU64,
    /// Whether reads are paused too.
    all: AtomicBool,
}

impl Pause {
    /// Replaces the current pause. A `timeout_ms` of 0 ends it.
    pub fn set(&self, timeout_ms: u64, includes_reads: bool) {
        let until_ms = (clock::steady_us() / 1000).saturating_add(timeout_ms);
        self.all.store(includes_reads, Ordering::Relaxed);
        self.until_ms.store(if timeout_ms == 0 { 0 } else { until_ms }, Ordering::Relaxed);
    }
}

/// The state shared by all threads of a server.
#[derive(Debug)]
pub struct Server {
    /// The data.
    pub(crate) stores: Stores,
    /// Set once this server is a member of a cluster.
    node: OnceLock<Node>,
    /// Set if the server belongs to a cluster, or waits for one.
    forming: OnceLock<Forming>,
    /// `cluster-enabled`
    is_cluster_enabled: bool,
    /// The last result of [`routing`](Self::routing).
    routing: Mutex<Arc<Routing>>,
    /// The state of the `CLUSTER` command.
    hints: Mutex<Hints>,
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
    /// The script cache.
    pub scripts: Scripts,
    /// The scheduled and requested backups.
    pub backups: crate::state::backups::Backups,
    /// The circuit breakers of the proxy.
    pub proxy_breakers: crate::state::routing::Breakers,
    /// The changes that this node follows for its tracking clients.
    pub feeds: crate::state::cluster::FeedRegistry,
    /// The connected clients.
    pub clients: Clients,
    /// The memory that their unsent replies hold.
    pub client_memory: Arc<ClientMemory>,
    /// The ports and the clients of the other nodes.
    pub(crate) peers: Peers,
    /// Counters for `INFO`.
    pub stats: Stats,
    /// Events for the log, the dashboard and the alert channels.
    pub events: Events,
    /// The mode, the history of activity and the counters of alerts.
    pub monitor: Monitor,
    /// Rate limits and load shedding.
    pub overload: Arc<Overload>,
    /// The slot moves that this node is carrying out.
    pub moves: Moves,
    /// The read failures logged so far.
    read_failures: ReadFailures,
    /// The state of `CLIENT PAUSE`.
    pub pause: Pause,
    /// Limits the bytes of uncompleted writes, in units of [`PERMIT_LEN`].
    pub in_flight: Arc<Semaphore>,
    /// The total number of permits.
    permits: usize,
    /// Signals all threads to stop.
    pub shutdown: Shutdown,
    /// Whether the replicas of a cluster node have caught up since it started.
    pub has_caught_up: AtomicBool,
    /// When the server started.
    pub started: Instant,
    /// A random id of this process: 40 hexadecimal digits.
    pub run_id: String,
    /// The listening addresses.
    addresses: Mutex<Vec<SocketAddr>>,
}

impl Server {
    /// Creates the shared state around an open store.
    pub fn new(store: StandaloneStore, config: Config) -> Self {
        Self::with_stores(Stores::of(store), config)
    }

    /// Creates the shared state. A cluster node starts without stores.
    pub(crate) fn with_stores(stores: Stores, config: Config) -> Self {
        let redis = stores.standalone().map(|store| store.redis().clone());
        let mut randomness = Randomness::new();
        let digits: String = (0..3).map(|_| format!("{:016x}", randomness.draw())).collect();
        let permits = (config.bytes_of(config.in_flight_bytes_max) / PERMIT_LEN)
            .clamp(1, Semaphore::MAX_PERMITS);
        let server = Self {
            broker: redis.as_ref().map(|redis| redis.broker.clone()).unwrap_or_default(),
            brokers: Mutex::default(),
            users: Users::new(redis),
            stores,
            node: OnceLock::new(),
            forming: OnceLock::new(),
            is_cluster_enabled: config.cluster_enabled,
            routing: Mutex::default(),
            hints: Mutex::default(),
            config: RwLock::new(config),
            live: Live::default(),
            scripts: Scripts::default(),
            backups: crate::state::backups::Backups::default(),
            proxy_breakers: Default::default(),
            feeds: Default::default(),
            clients: Clients::default(),
            client_memory: Arc::default(),
            peers: Peers::default(),
            stats: Stats::default(),
            events: Events::default(),
            monitor: Monitor::default(),
            overload: Arc::default(),
            moves: Moves::default(),
            read_failures: ReadFailures::default(),
            pause: Pause::default(),
            in_flight: Arc::new(Semaphore::new(permits)),
            permits,
            shutdown: Shutdown::default(),
            has_caught_up: AtomicBool::new(false),
            started: Instant::now(),
            run_id: digits[..40].to_owned(),
            addresses: Mutex::default(),
        };
        server.peers.watch(&server.broker);
        server.take_effect(&server.config());
        server
    }

    /// Returns one store for each group of which this node has a replica. There may be none.
    pub fn stores(&self) -> Vec<Arc<Store>> {
        self.stores.all()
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
    pub fn serving(&self, database: &str) -> Vec<Arc<Store>> {
        let mut stores = self.stores();
        stores.retain(|store| store.database() == database);
        let routing = self.routing();
        let Some(slots) = routing.database(database).filter(|it| it.is_sharded).map(|it| &it.slots)
        else {
            stores.retain(|store| database == DEFAULT_DATABASE || store.has_data());
            return stores;
        };
        let (mut led, mut others): (Vec<_>, Vec<_>) =
            stores.into_iter().partition(|it| it.is_leader());
        let has_slots = |store: &Arc<Store>| {
            let holds = store.redis().slots.ownership().is_some_and(|it| !it.held().is_empty());
            holds || slots.ranges().any(|(_, group)| group == store.id())
        };
        led.retain(has_slots);
        let own = self.node().and_then(|node| routing.map()?.nodes.get(&node.id()));
        let primary = own.and_then(|own| own.replicates).filter(|_| led.is_empty());
        others.retain(|it| primary.is_some() && routing.owner(it.id()) == primary && it.has_data());
        [led, others].concat()
    }

    /// Returns the current cluster map together with the leaders of the groups.
    pub fn routing(&self) -> Arc<Routing> {
        let parts = self.node().and_then(|node| Some((node.map()?, node.liveness())));
        let mut routing = self.routing.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// Locks the state of the `CLUSTER` command.
    pub(crate) fn hints(&self) -> MutexGuard<'_, Hints> {
        self.hints.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a database is sharded. Until there is a cluster map, the settings decide.
    pub fn is_sharded(&self, database: &str) -> bool {
        match self.node().and_then(Node::map) {
            Some(map) => map.databases.get(database).is_some_and(|database| database.is_sharded),
            None => self.is_cluster_enabled,
        }
    }

    /// Returns the state with which a server founds or joins its cluster, unless it is standalone.
    pub(crate) fn forming(&self) -> Option<&Forming> {
        self.forming.get()
    }

    /// Returns why a cluster node serves nothing: it has no cluster yet, was removed or is fenced.
    pub fn absence(&self) -> Option<String> {
        let Some(node) = self.node() else {
            let waited = self.forming()?.joining.wait(Duration::ZERO);
            return Some(
                waited.map_or_else(|error| error.to_string(), |_| "this node is starting".into()),
            );
        };

        if let Some(cause) = node.fenced() {
            return Some(format!("this node is fenced: {cause}"));
        }
        let is_removed = node.map().is_some_and(|map| !map.nodes.contains_key(&node.id()));
        is_removed.then(|| "this node was removed from its cluster; stop it".into())
    }

    /// Makes this a server that belongs to a cluster, or waits for one.
    pub(crate) fn set_forming(&self, forming: Forming) {
        assert!(self.forming.set(forming).is_ok(), "this is set once, at start-up");
    }

    /// Returns the store if this is a standalone server.
    pub fn standalone(&self) -> Option<&Arc<StandaloneStore>> {
        self.stores.standalone()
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
        let mut brokers = self.brokers.lock().unwrap_or_else(PoisonError::into_inner);
        brokers.retain(|_, broker| broker.strong_count() > 0);
        brokers.get(database).and_then(Weak::upgrade).unwrap_or_else(|| {
            let broker = Arc::<Broker>::default();
            self.peers.watch(&broker);
            self.limit_queues(&broker);
            brokers.insert(database.to_owned(), Arc::downgrade(&broker));
            broker
        })
    }

    /// Returns the subscriptions in each database that this node uses.
    pub(crate) fn brokers(&self) -> Vec<(String, Arc<Broker>)> {
        let named = self.brokers.lock().unwrap_or_else(PoisonError::into_inner);
        let named =
            named.iter().filter_map(|(name, broker)| Some((name.clone(), broker.upgrade()?)));
        named.chain([(DEFAULT_DATABASE.to_owned(), self.broker.clone())]).collect()
    }

    /// Returns the current `client-output-buffer-limit`.
    pub(crate) fn output_limits(&self) -> OutputLimits {
        *self.live.output_limits.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn limit_queues(&self, broker: &Broker) {
        let OutputLimits { pubsub, replica, .. } = self.output_limits();
        let len_max = |hard| if hard == 0 { usize::MAX } else { hard };
        broker.limit_queues(len_max(pubsub.hard), len_max(replica.hard));
    }

    /// Passes the submitted proposals of every store on to its log.
    pub fn flush_stores(&self) {
        self.stores.flush();
    }

    /// Returns the cluster node, or `None` if this server is not a member of a cluster.
    pub fn node(&self) -> Option<&Node> {
        self.node.get()
    }

    /// Hands the groups that this node leads to other nodes, and then requests the shutdown. It
    /// blocks meanwhile. Clients are served until then, so no slot waits for them to leave.
    pub fn stop(&self) {
        // A group cannot be handed over while its executor is busy.
        self.scripts.stop_slow(true);
        let election_ms = self.config().election_ms;
        let timeout = Duration::from_millis(2 * election_ms).max(HAND_OVER_TIMEOUT_MIN);
        if self.node().is_some_and(|node| node.hand_over(timeout)) {
            std::thread::sleep(REDIRECT_TIME);
        }
        self.shutdown.ask();
    }

    /// Makes this server a member of a cluster.
    pub(crate) fn set_node(&self, node: Node) {
        assert!(self.node.set(node).is_ok(), "a server joins only one cluster");
    }

    /// Returns the commands that `REPLICAOF` replication currently forbids; see
    /// [`admission_flags`].
    pub fn admission_flags(&self) -> u8 {
        self.standalone().map_or(0, |store| store.replication().admission_flags())
    }

    /// Returns the primary that this server follows after `REPLICAOF`.
    pub fn primary(&self) -> Option<Target> {
        self.standalone()?.replication().follows()
    }

    /// Returns the current settings. `CONFIG SET` waits for the guard, so do not keep it.
    pub fn config(&self) -> RwLockReadGuard<'_, Config> {
        self.config.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies all changes of a `CONFIG SET`, or none.
    ///
    /// # Errors
    ///
    /// The error of the first invalid change.
    pub fn change_config(&self, changes: &[(String, String)]) -> Result<(), ConfigError> {
        let mut current = self.config.write().unwrap_or_else(PoisonError::into_inner);
        let changed = current.with_changes(changes)?;
        if changes.iter().any(|(name, _)| name.eq_ignore_ascii_case("requirepass")) {
            self.check_requirepass(&changed)?;
        }
        // A replica uses the saved password, so the change fails if it cannot be saved.
        if changes.iter().any(|(name, _)| {
            crate::config::find(name).is_some_and(|found| found.name == "masterauth")
        }) && let Some(store) = self.standalone()
            && let Err(error) = store.replication().set_password(&changed.masterauth)
        {
            return Err(ConfigError::Invalid {
                name: "masterauth",
                value: String::new(),
                expected: format!("it cannot be saved: {error}; nothing has changed"),
                origin: Origin::Command,
            });
        }
        changed.warn_about_unused(&current);
        let has_new_target = current.backup_to != changed.backup_to;
        *current = changed;
        self.take_effect(&current);
        drop(current);
        if has_new_target {
            self.backups.forget_status();
        }
        self.refresh_admission();
        Ok(())
    }

    /// Recomputes which commands are refused because of the replication state. It is called after
    /// each change of that state and several times a second.
    pub fn refresh_admission(&self) {
        let Some(store) = self.standalone() else { return };
        let replication = store.replication();
        // The disk may still be full.
        let _ = replication.save_deferred();
        let (wanted, lag_s, serves_stale) = {
            let config = self.config();
            (
                config.min_replicas_to_write,
                config.min_replicas_max_lag,
                config.replica_serve_stale_data,
            )
        };
        let is_replica = replication.admission_flags() & admission_flags::READ_ONLY != 0;
        let replicas = store.replicas();
        let is_alone = !is_replica
            && wanted > 0
            && lag_s > 0
            && replicas.responsive(Duration::from_secs(lag_s)) < wanted;
        replication.set(admission_flags::NO_REPLICAS, is_alone);
        // A primary is also read-only during a failover, but its data is not stale.
        let is_stale = replication.follows().is_some()
            && !serves_stale
            && !matches!(replication.link(), LinkState::Up { .. });
        replication.set(admission_flags::STALE, is_stale);
    }

    /// Copies the frequently read settings into [`Live`], and passes the others on.
    fn take_effect(&self, config: &Config) {
        crate::config::logging::set_level(config);
        let live = &self.live;
        live.bulk_len_max.store(config.proto_max_bulk_len, Ordering::Relaxed);
        live.write_timeout_ms.store(config.write_timeout_ms, Ordering::Relaxed);
        live.stall_timeout_ms.store(config.stall_timeout_ms, Ordering::Relaxed);
        live.slower_than_us.store(config.slowlog_log_slower_than, Ordering::Relaxed);
        live.slow_len_max.store(config.slowlog_max_len, Ordering::Relaxed);
        live.spike_ms.store(config.latency_monitor_threshold, Ordering::Relaxed);
        live.needs_all_slots.store(config.cluster_require_full_coverage, Ordering::Relaxed);
        live.tracked_keys_max.store(config.tracking_table_max_keys, Ordering::Relaxed);
        live.splits_mset.store(config.forward_split_mset, Ordering::Relaxed);
        live.stale_read_max_us.store(config.stale_read_max_ms * 1000, Ordering::Relaxed);
        *live.output_limits.write().unwrap_or_else(PoisonError::into_inner) =
            config.client_output_buffer_limit;

        self.client_memory.set_budget(config.bytes_of(config.maxmemory_clients));
        self.brokers().iter().for_each(|(_, broker)| self.limit_queues(broker));
        self.users.configure(config);
        self.overload.configure(config);
        self.configure_stores(config);
    }

    /// Applies the settings of the stores, which share the budgets.
    fn configure_stores(&self, config: &Config) {
        let stores = self.stores();
        for store in &stores {
            store.redis().cache.set_len_max(config.bytes_of(config.cache_bytes) / stores.len());
            if let Some(budget) = store.db().memory_budget() {
                budget.set_limit(config.engine_memory());
            }
            store.group().set_durability(config.durability);
            store.redis().broker.set_flags(config.notify_keyspace_events);
        }
    }

    /// Rejects a new `requirepass` that would have no effect or would leave the server open.
    fn check_requirepass(&self, config: &Config) -> Result<(), ConfigError> {
        let reason = if config.requirepass.is_none() {
            (self.is_exposed(config) && auth::allows_anonymous(config)?)
                .then_some("other machines can connect: to allow that, set protected-mode no first")
        } else {
            let reason = "the user default has its own passwords: change them with ACL SETUSER";
            self.users.overrides_requirepass().then_some(reason)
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

    /// Adds the time and the outcome of a command to the statistics and to the slow log.
    pub(crate) fn record(&self, executed: &Executed<'_>) {
        let Executed { place, args, sender, elapsed, lookups, error } = *executed;
        self.stats.commands[place].record(elapsed, error.is_some());
        self.stats.count_lookups(lookups);

        // As in Redis, a script is reported as slow, but not the commands that it calls.
        if sender == Sender::Script {
            crate::state::audit::log(&self.stores, None, &COMMANDS[place], args);
            return;
        }
        error.inspect(|error| self.stats.count_error(&error.to_string()));

        let microseconds = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        if (1..=microseconds / 1000).contains(&self.live.spike_ms.load(Ordering::Relaxed)) {
            let event =
                if COMMANDS[place].flags.contains(&"fast") { "fast-command" } else { "command" };
            self.stats
                .spikes()
                .entry(event)
                .or_default()
                .record(clock::now_ms() / 1000, microseconds / 1000);
        }
        let slower_than_us = self.live.slower_than_us.load(Ordering::Relaxed);
        if !u64::try_from(slower_than_us).is_ok_and(|limit| microseconds >= limit)
            || COMMANDS[place].flags.contains(&"skip_slowlog")
        {
            return;
        }
        let client = match sender {
            Sender::Client(id) | Sender::Waiter(Some(id)) => self.clients.get(id),
            Sender::Peer | Sender::Script | Sender::Waiter(None) => None,
        };
        let command = SlowCommand {
            id: 0,
            time_s: clock::now_ms() / 1000,
            microseconds,
            arguments: SlowLog::keep(args.from(0)),
            address: client
                .as_ref()
                .map_or_else(|| "?:0".into(), |client| client.address.to_string()),
            name: client.map(|client| client.identity().name.clone()).unwrap_or_default(),
        };
        self.stats.slow_commands.fetch_add(1, Ordering::Relaxed);
        self.stats.slow().push(command, self.live.slow_len_max.load(Ordering::Relaxed));
    }

    /// Logs a read error and returns the error reply for it.
    pub fn read_failed(&self, error: &strandline_engine::Error) -> String {
        if let Some(store) = self.standalone() {
            self.read_failures.report(error, store.location().1);
        }
        format!("ERR the store cannot be read: {error}")
    }

    /// Returns the total number of in-flight permits.
    pub fn permits(&self) -> usize {
        self.permits
    }

    /// Returns the time after which a write's outcome is reported as unknown.
    pub fn write_timeout(&self) -> Duration {
        Duration::from_millis(self.live.write_timeout_ms.load(Ordering::Relaxed))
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
        *self.addresses.lock().unwrap_or_else(PoisonError::into_inner) = addresses;
    }

    /// Returns the listening addresses.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_engine::DbOptions;
    use strandline_wal::disk::SimulatedDisk;

    use super::*;

    /// The client must not get `OK` while the replica keeps using the old password.
    #[test]
    fn masterauth_is_refused_if_it_cannot_be_saved() {
        let disk = SimulatedDisk::new(1);
        let store =
            StandaloneStore::open_on(disk.clone(), Path::new("/node"), DbOptions::default())
                .unwrap();
        let server = Server::new(store, Config::default());
        let replication = server.standalone().unwrap().replication();
        replication.follow(Target { host: "far".into(), port: 7 }, "old", None).unwrap();
        let change = [("masterauth".to_owned(), "new".to_owned())];
        disk.set_full(true);
        assert!(server.change_config(&change).is_err());
        assert_eq!((&*server.config().masterauth, &*replication.password()), ("", "old"));
        disk.set_full(false);
        server.change_config(&change).unwrap();
        assert_eq!((&*server.config().masterauth, &*replication.password()), ("new", "new"));
        server.standalone().unwrap().close().unwrap();
    }
}
