//! Starts and stops a server.
//!
//! Settings are checked and ports are bound before the store is opened, so that common mistakes are
//! reported at once. Connections are accepted last.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use strandline_engine::{DbOptions, Index, MemoryBudget};
use strandline_node::backup::Layout;
use strandline_node::{GroupOptions, NodeList, NodeOptions};
use strandline_replication::cluster::{ClusterMap, DEFAULT_DATABASE};

use crate::cluster::{credentials, forming};
use crate::config::{Config, Deployment};
use crate::connection::event_loop::{EventLoop, Inbox};
use crate::connection::listener::{self, Listener};
use crate::error::{Error, Result};
use crate::replicaof::follower;
use crate::runtime::{housekeeping, member};
use crate::state::cluster::Forming;
use crate::state::stores::ownership;
use crate::state::{Server, StandaloneStore, Stores};
use crate::{monitor, net};

/// A running node.
#[derive(Debug)]
pub struct Node {
    server: Arc<Server>,
    /// The threads that serve clients. They exit at shutdown.
    serving: Vec<JoinHandle<std::io::Result<()>>>,
    /// The housekeeping thread. It exits at shutdown.
    housekeeping: Option<JoinHandle<()>>,
    /// The thread that follows a primary after `REPLICAOF`.
    follower: Option<JoinHandle<()>>,
    /// The listening sockets, kept for a restart.
    listeners: Vec<Listener>,
}

/// Starts a node with these settings.
///
/// # Errors
///
/// If a setting is invalid, an address is in use, or the store cannot be opened.
pub fn start(config: Config) -> Result<Node> {
    start_on(config, Vec::new())
}

/// Starts a node on existing listeners, or binds new ones if the list is empty.
fn start_on(config: Config, listeners: Vec<Listener>) -> Result<Node> {
    config.validate()?;
    monitor::Setup::check(&config)?;
    let Some(member) = node_options(&config)? else {
        if config.deployment() == Deployment::Meeting {
            ownership::refuse_restored_directory(&config.dir)?;
            let (listeners, state) =
                (bind(&config, listeners)?, Forming::open(&config, member::attach)?);
            let server = Server::with_stores(Stores::default(), config);
            server.set_forming(state);
            return serve(server, listeners, forming::resume);
        }
        let options = db_options(&config);
        return start_standalone(config, listeners, |dir| Ok(StandaloneStore::open(dir, options)?));
    };
    let address = net::peer_address(&config, member.peer_address())?;
    let member = member.listen(address.to_string());

    // Opening the node writes to the directory, so whatever can refuse the start comes first.
    member.validate()?;
    crate::cluster::planner::options(&config).validate()?;
    let listeners = bind(&config, listeners)?;
    drop(monitor::Setup::new(&config)?);
    prepare_directory(&config, address)?;

    let member = strandline_node::Node::open(&config.dir, member)?;
    let server = Server::with_stores(Stores::default(), config);
    serve(server, listeners, |server| member::attach(server, member))
}

/// Checks that a listed node can use its directory, and converts that of a standalone server.
fn prepare_directory(config: &Config, peer_address: SocketAddr) -> Result<()> {
    let dir = &config.dir;
    let is_standalone = ownership::is_standalone_with_data(dir)?;
    let is_unsharded = is_standalone
        || Layout::of_restored(dir)?.is_some_and(|layout| {
            layout.databases.get(DEFAULT_DATABASE).is_some_and(|database| !database.is_sharded)
        });
    if is_unsharded && config.cluster_enabled {
        let reason = "the data in this directory is not sharded; create a sharded cluster in empty \
             directories, and copy the keys with `strandline import`";
        return Err(config.invalid("cluster-enabled", reason).into());
    }
    if !is_standalone {
        return Ok(());
    }

    let nodes = config.cluster.as_deref().unwrap_or_default();
    if config.join || nodes.contains(',') || nodes.contains("+witness") {
        let reason = "the directory holds the data of a standalone server, which the other nodes \
             would not have; list only this node, without join, and add the others once it runs";
        return Err(config.invalid("cluster", reason).into());
    }
    std::net::TcpListener::bind(peer_address).map_err(|source| strandline_node::Error::Listen {
        address: peer_address.to_string(),
        source,
    })?;

    let store = StandaloneStore::open(dir, db_options(config))?;
    if store.replication().follows().is_some() {
        store.close()?;
        let reason = "this server is a replica; run REPLICAOF NO ONE on it first";
        return Err(config.invalid("cluster", reason).into());
    }
    tracing::info!("the standalone store becomes the first node of a cluster");
    ownership::convert_to_founder(&store, dir)
}

fn db_options(config: &Config) -> DbOptions {
    let mut options = DbOptions {
        sync_method: config.wal_sync_method,
        scrub_bytes_per_second: config.scrub_rate,
        shrink_on_close: true,
        ..DbOptions::default()
    };
    options.engine.memory_budget = Some(MemoryBudget::new(config.engine_memory()));
    options
}

/// Checks the settings as far as is possible without starting a node.
///
/// # Errors
///
/// The first problem found.
pub fn check(config: &Config) -> Result<()> {
    listener::check(config)?;
    crate::cluster::planner::options(config).validate()?;
    monitor::Setup::check(config)?;
    node_options(config)?.map_or(Ok(()), |node| Ok(node.validate()?))
}

/// The options of a cluster node, or `None` for a standalone server.
fn node_options(config: &Config) -> Result<Option<NodeOptions>> {
    if config.deployment() == Deployment::Meeting {
        return credentials::check(config).map(|()| None);
    }
    let Some(list) = &config.cluster else {
        return if config.node_id == 0 { Ok(None) } else { Err(Error::NoCluster) };
    };
    let mut nodes = NodeList::parse(config.node_id, list).map_err(Error::Cluster)?;
    nodes.cluster.0 = config.cluster_id;
    let sharded = ClusterMap::founding_sharded(&nodes, config.cluster_copies);
    let mut options = NodeOptions::with_nodes(nodes).join(config.join).mode(config.mode());
    if config.cluster_enabled {
        options = options.founding(sharded);
    }
    credentials::add(options, config).map(Some)
}

pub(super) fn group_options(config: &Config) -> GroupOptions {
    GroupOptions {
        db: db_options(config),
        election_timeout: Duration::from_millis(config.election_ms),
        lease_drift_per_mille: config.leases.then_some(config.lease_drift_per_mille.into()),
        retention_bytes_max: config.retention_bytes_max,
        lag_bytes_max: Some(config.lag_bytes_max).filter(|bound| *bound > 0),
        snapshot_bytes_per_second: config.snapshot_rate,
        disk_stall_max: Duration::from_millis(config.stall_max_ms),
        memory_free_min: config.memory_left_min,
        // The Redis machine has its own commands for numbered requests.
        ..GroupOptions::default()
    }
}

/// Starts a node whose store is opened by `open`. Tests use it with simulated disks.
///
/// # Errors
///
/// As for [`start`].
pub fn start_with(
    config: Config,
    open: impl FnOnce(&Path) -> Result<StandaloneStore>,
) -> Result<Node> {
    start_standalone(config, Vec::new(), open)
}

/// Binds the addresses for clients, unless a restart has kept the sockets.
fn bind(config: &Config, kept: Vec<Listener>) -> Result<Vec<Listener>> {
    if kept.is_empty() { listener::listen(config) } else { Ok(kept) }
}

fn start_standalone(
    config: Config,
    listeners: Vec<Listener>,
    open: impl FnOnce(&Path) -> Result<StandaloneStore>,
) -> Result<Node> {
    let listeners = bind(&config, listeners)?;
    let store = open(&config.dir)?;
    let last = Index(store.db().log().last().0);
    let state = if last.0 == 0 { "open, and empty" } else { "open" };
    tracing::info!(dir = &*config.dir.to_string_lossy(), sync_method = %store.sync_method(), "the store is {state}");
    let began = store.replication().begin(last, &config.replicaof, &config.masterauth);
    serve(Server::new(store, config), listeners, |_| Ok(began?))
}

/// Calls `prepare`, and then accepts connections. After an error, everything is closed again.
fn serve(
    server: Server,
    listeners: Vec<Listener>,
    prepare: impl FnOnce(&Arc<Server>) -> Result<()>,
) -> Result<Node> {
    let threads = match server.config().io_threads {
        0 => (std::thread::available_parallelism().map_or(1, usize::from) / 2).max(1),
        threads => threads,
    };
    let server = Arc::new(server);
    crate::backup::start(&server);
    server.refresh_admission();
    let bound = listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();
    server.set_addresses(bound);
    let mut node = Node {
        server,
        serving: Vec::new(),
        housekeeping: None,
        follower: None,
        listeners: Vec::new(),
    };
    let spawned = prepare(&node.server)
        .and_then(|()| Ok(node.server.users.load_file(&node.server.config())?))
        .and_then(|()| monitor::Setup::new(&node.server.config()))
        .and_then(|monitor| node.spawn(listeners, threads, monitor).map_err(Error::System));
    if let Err(error) = spawned {
        node.server.shutdown.ask();
        // Report the first error.
        let _ = node.finish();
        return Err(error);
    }
    Ok(node)
}

impl Node {
    fn spawn(
        &mut self,
        listeners: Vec<Listener>,
        threads: usize,
        monitor: monitor::Setup,
    ) -> std::io::Result<()> {
        let thread = std::thread::Builder::new().name("monitor".into());
        self.serving.push(thread.spawn(monitor.attach(self.server.clone()))?);
        if let Some(store) = self.server.standalone() {
            super::host::attach(&self.server, store.redis(), store.database());
        }
        let inboxes: Vec<Arc<Inbox>> = (0..threads).map(|_| Arc::default()).collect();
        for (number, inbox) in inboxes.iter().enumerate() {
            let (server, inbox) = (self.server.clone(), inbox.clone());
            let polled = server.standalone().filter(|_| number == 0);
            let completion_fd = polled.map_or(Ok(None), |store| store.group().completion_fd())?;
            let thread = std::thread::Builder::new().name(format!("connections-{number}"));
            self.serving.push(thread.spawn(move || EventLoop::run(server, inbox, completion_fd))?);
        }
        for listener in listeners {
            self.listeners.push(listener.try_clone()?);
            let (server, inboxes) = (self.server.clone(), inboxes.clone());
            let thread = std::thread::Builder::new().name("listener".into());
            self.serving.push(thread.spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                runtime.block_on(listener::accept(server, listener, inboxes))
            })?);
        }
        let server = self.server.clone();
        let thread = std::thread::Builder::new().name("housekeeping".into());
        self.housekeeping = Some(thread.spawn(move || housekeeping::run(&server))?);
        let server = self.server.clone();
        if let Some(store) = server.standalone().cloned() {
            let thread = std::thread::Builder::new().name("follower".into());
            self.follower = Some(thread.spawn(move || follower::run(&server, &store))?);
        }
        Ok(())
    }

    /// Returns the shared server state.
    pub fn server(&self) -> &Arc<Server> {
        &self.server
    }

    /// Returns the listening addresses.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.server.addresses()
    }

    /// Stops the node and reopens it with the same sockets and the current settings. New
    /// connections wait meanwhile.
    ///
    /// # Errors
    ///
    /// As for [`start`] and [`finish`](Node::finish).
    pub fn restart(mut self) -> Result<Node> {
        let listeners = std::mem::take(&mut self.listeners);
        let config = self.server.config().clone();
        self.finish()?;
        start_on(config, listeners)
    }

    /// Stops the node: clients first, then the store.
    ///
    /// # Errors
    ///
    /// If not everything could be made durable, or a thread had panicked.
    pub fn finish(self) -> Result<()> {
        // The script of another node's client, or of one that has left, can run until the end.
        let server = self.server.clone();
        server.scripts.stop_slow_during(|| self.close())
    }

    fn close(mut self) -> Result<()> {
        self.server.shutdown.ask();
        if let Some(store) = self.server.standalone() {
            store.replication().stop();
        }
        self.listeners.clear();
        let mut first_error = None;
        for thread in self.serving {
            let name = thread.thread().name().unwrap_or("?").to_owned();
            match thread.join() {
                Ok(Ok(())) => {}
                Ok(Err(error)) => first_error = first_error.or(Some(Error::System(error))),
                Err(_) => first_error = first_error.or(Some(Error::Panicked(name))),
            }
        }
        if self.follower.is_some_and(|thread| thread.join().is_err()) {
            first_error = first_error.or(Some(Error::Panicked("follower".into())));
        }
        if self.housekeeping.is_some_and(|thread| thread.join().is_err()) {
            first_error = first_error.or(Some(Error::Panicked("housekeeping".into())));
        }
        crate::backup::stop(&self.server);
        // A node closes its groups together, so that their leadership transfers overlap.
        let mut closed: Vec<_> = self.server.node().iter().map(|node| node.close()).collect();
        closed.extend(self.server.stores().iter().map(|store| store.close()));
        self.server.forming().inspect(|forming| forming.close());
        let closed: strandline_node::Result<()> = closed.into_iter().collect();
        match (first_error, closed) {
            (Some(error), _) => Err(error),
            (None, closed) => Ok(closed?),
        }
    }
}
