//! Starts and stops a server.
//!
//! Settings are checked and ports are bound before the store is opened, so that common mistakes are
//! reported at once. Connections are accepted last.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use strandline_engine::{EngineOptions, Index, MemoryBudget, Resumer};
use strandline_node::backup::Layout;
use strandline_node::platform::disk;
use strandline_node::platform::task::Runtime;
use strandline_node::platform::thread::{self, JoinHandle};
use strandline_node::{GroupOptions, Joining, LocalData, NodeOptions, check_zone};
use strandline_replication::cluster::DEFAULT_DATABASE;

use crate::cluster::elected::Elected;
use crate::cluster::forming;
use crate::cluster::state::Forming;
use crate::cluster::state::membership_file::MembershipFile;
use crate::config::{Config, Deployment, Edit};
use crate::connection::Server;
use crate::connection::event_loop::{EventLoop, Inbox};
use crate::connection::listener::{self, Listener};
use crate::connection::watch::Descriptor;
use crate::core::{Core, Store, auth};
use crate::error::{Error, Result};
use crate::replicaof::store::{StandaloneStore, ownership};
use crate::replicaof::{Replicaof, follower};
use crate::runtime::{housekeeping, member};
use crate::{monitor, net};

/// A running server, with its threads.
#[derive(Debug)]
pub struct RunningServer {
    server: Arc<Server>,
    /// The threads, which exit at shutdown.
    threads: Vec<JoinHandle<Result<()>>>,
    /// The listening sockets, kept for a restart.
    listeners: Vec<Listener>,
    /// Resumes a standalone store after a disk error.
    resumer: Option<Resumer<Store>>,
}

/// Starts a node with these settings, and those that `CONFIG SET` has saved in its directory.
///
/// # Errors
///
/// If a setting is invalid, an address is in use, or the store cannot be opened.
pub fn start(mut config: Config) -> Result<RunningServer> {
    let disk = disk::open_plain(&config.dir).map_err(strandline_engine::Error::from)?;
    let needs_users = config.keep_restored_login(&*disk)?;
    let has_superseded = config.apply_saved(&*disk)?;
    if needs_users && auth::allows_anonymous(&config)? {
        return Err(Error::UsersMissing);
    }
    let node = start_on(config, Vec::new())?;

    // The file changes only now that the directory is locked. Superseded values would come back if
    // the configuration were changed back.
    if has_superseded && let Err(error) = node.server.save_config(&Edit::Forget(Vec::new())) {
        tracing::warn!("{error}");
    }
    Ok(node)
}

/// Starts a node on existing listeners, or binds new ones if the list is empty.
fn start_on(config: Config, listeners: Vec<Listener>) -> Result<RunningServer> {
    config.validate()?;
    monitor::Setup::check(&config)?;
    check_backup_key(&config)?;
    if config.deployment() == Deployment::Standalone {
        let options = db_options(&config);
        return start_standalone(config, listeners, |dir| Ok(StandaloneStore::open(dir, options)?));
    }

    // Joining writes to the directory, so whatever can refuse the start comes first.
    let listeners = bind(&config, listeners)?;
    let bound = addresses_of(&listeners);
    check_node(&config, &bound)?;
    drop(monitor::Setup::new(&config)?);
    let has_local_data = check_directory(&config)?;

    let dir = config.dir.clone();
    let saved = config.join.is_none().then(|| MembershipFile::open(&dir)).transpose();
    let saved = saved.map_err(|source| Error::Membership { dir: dir.clone(), source })?;
    let membership = saved.as_ref().map(|(_, membership)| membership.clone());
    let (name, slots) = membership.map(|saved| (saved.name, saved.slots)).unwrap_or_default();

    let local_data = has_local_data.then(|| standalone_data(db_options(&config)));
    let options = NodeOptions { slots, local_data, ..forming::options(&config, &bound, name)? };
    let forming = Forming::new(Arc::new(Joining::start(&dir, options)?), saved);
    let core = Core::new(Arc::new(Elected), None, Some(forming.joining.clone()), config);
    serve(Server::new(core, Replicaof::default(), Some(forming)), listeners, member::begin)
}

/// Checks that a cluster node can use its directory, and returns whether that holds the data of a
/// standalone server. It changes nothing.
fn check_directory(config: &Config) -> Result<bool> {
    let dir = &config.dir;
    let plain = disk::open_plain(dir).map_err(strandline_engine::Error::from)?;
    strandline_engine::check_node_directory(&*plain, dir)?;

    let is_standalone = ownership::is_standalone_with_data(dir)?;
    let layout = Layout::of_restored(dir)?.or(is_standalone.then(Layout::standalone));
    let database = layout.as_ref().and_then(|layout| layout.databases.get(DEFAULT_DATABASE));
    if let Some(database) = database.filter(|data| data.is_sharded != config.cluster_enabled) {
        let reason = if database.is_sharded {
            "the data in this directory is sharded; set it to yes"
        } else {
            "the data in this directory is not sharded; create a sharded cluster in empty \
             directories, and copy the keys with `strandline import`"
        };
        return Err(config.invalid("cluster-enabled", reason).into());
    }
    if layout.is_some() && (config.witness || config.proxy_only) {
        let name = if config.witness { "witness" } else { "proxy-only" };
        let reason = "such a node holds no data, but its directory does";
        return Err(config.invalid(name, reason).into());
    }
    if !is_standalone {
        return Ok(false);
    }

    let store = StandaloneStore::open(dir, db_options(config))?;
    let is_replica = store.replication().follows().is_some();
    store.close()?;
    if is_replica {
        let reason = "this server is a replica; run REPLICAOF NO ONE on it first";
        return Err(config.invalid("join", reason).into());
    }
    Ok(true)
}

fn standalone_data(options: EngineOptions) -> LocalData {
    LocalData::new(move |dir| {
        tracing::info!("the standalone store becomes the data of a new cluster");
        ownership::convert_to_founder(StandaloneStore::open(dir, options.clone())?.store(), dir)
    })
}

fn db_options(config: &Config) -> EngineOptions {
    let mut options = EngineOptions {
        sync_method: config.wal_sync_method,
        scrub_bytes_per_second: config.scrub_rate,
        shrink_on_close: true,
        ..EngineOptions::default()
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
    monitor::Setup::check(config)?;
    check_backup_key(config)?;
    if config.deployment() == Deployment::Standalone {
        return Ok(());
    }

    let endpoints = net::addresses::endpoints(config)?;
    check_node(config, &endpoints.iter().map(|endpoint| endpoint.address).collect::<Vec<_>>())
}

fn check_backup_key(config: &Config) -> Result<()> {
    let key = config.backup_key();
    key.map(drop).map_err(|error| config.invalid("backup-key-file", error.to_string()).into())
}

/// Checks the settings of a cluster node that listens for clients on `bound`.
fn check_node(config: &Config, bound: &[SocketAddr]) -> Result<()> {
    check_zone(&config.zone)?;
    forming::options(config, bound, String::new()).map(drop)
}

fn addresses_of(listeners: &[Listener]) -> Vec<SocketAddr> {
    listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect()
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
) -> Result<RunningServer> {
    start_standalone(config, Vec::new(), open)
}

/// Binds the addresses for clients, unless a restart has kept the sockets.
fn bind(config: &Config, kept: Vec<Listener>) -> Result<Vec<Listener>> {
    if kept.is_empty() { listener::listen(config) } else { Ok(kept) }
}

fn start_standalone(
    mut config: Config,
    listeners: Vec<Listener>,
    open: impl FnOnce(&Path) -> Result<StandaloneStore>,
) -> Result<RunningServer> {
    let listeners = bind(&config, listeners)?;
    let store = open(&config.dir)?;
    let last = Index(store.engine().log().last().0);
    let state = if last.0 == 0 { "open, and empty" } else { "open" };
    tracing::info!(dir = &*config.dir.to_string_lossy(), sync_method = %store.sync_method(), "the store is {state}");

    let replication = store.replication();
    let user = config.get("masteruser");
    let began = replication.begin(last, &config.replicaof, user, &config.masterauth);
    if user.is_empty() && !replication.user().is_empty() {
        config.set("masteruser", &replication.user(), crate::config::Origin::Command)?;
    }

    let core = Core::new(store.role().clone(), Some(store.store().clone()), None, config);
    serve(Server::new(core, Replicaof::of(store), None), listeners, |server| {
        began?;
        super::password::load(server)
    })
}

/// Calls `prepare`, and then accepts connections. After an error, everything is closed again.
fn serve(
    server: Server,
    listeners: Vec<Listener>,
    prepare: impl FnOnce(&Arc<Server>) -> Result<()>,
) -> Result<RunningServer> {
    let threads = match server.config().io_threads {
        0 => (thread::cores() / 2).max(1),
        threads => threads,
    };
    let server = Arc::new(server);

    server.replicaof.refresh_admission(&server.core);
    server.set_addresses(addresses_of(&listeners));
    let mut node =
        RunningServer { server, threads: Vec::new(), listeners: Vec::new(), resumer: None };
    let loaded = node.server.users.load_file(&node.server.config());
    let spawned = loaded
        .map_err(Error::from)
        .and_then(|()| prepare(&node.server))
        .inspect(|()| node.server.users.warn_about_requirepass())
        .and_then(|()| monitor::Setup::new(&node.server.config()))
        .and_then(|monitor| node.spawn_all(listeners, threads, monitor).map_err(Error::System));
    if let Err(error) = spawned {
        node.server.shutdown.ask();
        // Report the first error.
        let _ = node.finish();
        return Err(error);
    }
    Ok(node)
}

impl RunningServer {
    fn spawn(
        &mut self,
        name: &str,
        work: impl FnOnce(Arc<Server>) -> Result<()> + Send + 'static,
    ) -> std::io::Result<()> {
        let server = self.server.clone();
        let thread = thread::spawn(name, move || work(server))?;
        self.threads.push(thread);
        Ok(())
    }

    fn spawn_all(
        &mut self,
        listeners: Vec<Listener>,
        threads: usize,
        monitor: monitor::Setup,
    ) -> std::io::Result<()> {
        let monitor = monitor.attach(self.server.monitor.clone());
        self.spawn("monitor", |_| monitor().map_err(Error::System))?;

        let standalone = self.server.replicaof.store().cloned();
        if let Some(store) = &standalone {
            super::host::attach(&self.server, store.redis(), store.database(), store.id());
            self.resumer = Some(Resumer::start(store.store()).map_err(std::io::Error::other)?);
        }

        let completion_fd =
            standalone.as_ref().map_or(Ok(None), |store| store.group().completion_fd())?;
        let descriptor = completion_fd.map(Descriptor::new);
        let inboxes: Vec<Arc<Inbox>> = (0..threads).map(|_| Arc::default()).collect();
        for (number, inbox) in inboxes.iter().cloned().enumerate() {
            let descriptor = descriptor.clone();
            let run = |server| EventLoop::run(server, inbox, descriptor).map_err(Error::System);
            self.spawn(&format!("connections-{number}"), run)?;
        }

        for listener in listeners {
            self.listeners.push(listener.try_clone()?);
            let inboxes = inboxes.clone();
            self.spawn("listener", move |server| {
                let runtime = Runtime::new("listener");
                let accepting = listener::accept(&server, listener, inboxes);
                runtime.and_then(|runtime| runtime.block_on(accepting)).map_err(Error::System)
            })?;
        }

        self.spawn("housekeeping", |server| {
            housekeeping::run(&server);
            Ok(())
        })?;
        match standalone {
            Some(store) => self.spawn("follower", move |server| {
                follower::run(&server, &store);
                Ok(())
            }),
            None if self.server.node().is_some() => Ok(()),
            None => self.spawn("forming", |server| member::attach_when_joined(&server)),
        }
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
    /// As for [`start`] and [`finish`](RunningServer::finish).
    pub fn restart(mut self) -> Result<RunningServer> {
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
        // The request of another node's client, or of one that has left, can run until the end.
        let server = self.server.clone();
        server.stores.stop_slow_requests_during(|| self.close())
    }

    fn close(mut self) -> Result<()> {
        self.server.shutdown.ask();
        if let Some(store) = self.server.replicaof.store() {
            store.replication().stop();
        }
        self.listeners.clear();

        let mut joined = Ok(());
        for thread in self.threads {
            let name = thread.name().to_owned();
            joined = joined.and(thread.join().unwrap_or(Err(Error::Panicked(name))));
        }

        if let Some(resumer) = &self.resumer {
            resumer.stop();
        }
        crate::backup::stop(&self.server.backups);
        // A node closes its groups together, so that their leadership transfers overlap.
        let mut closed: Vec<_> =
            self.server.cluster.forming().iter().map(|forming| forming.joining.close()).collect();
        closed.extend(self.server.stores().iter().map(|store| store.close()));
        if let Some(forming) = self.server.cluster.forming() {
            forming.unlock();
        }

        let closed: strandline_node::Result<()> = closed.into_iter().collect();
        joined.and(closed.map_err(Error::from))
    }
}
