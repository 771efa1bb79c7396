//! Opening replicated stores, and recovering them from a lost majority.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use strandline_disk::runtime::block_on;
use strandline_disk::{RealDisk, SyncMethod};
use strandline_node as node;
use strandline_node::{GroupId, Joining, NodeId};
use strandline_replication::cluster::{DEFAULT_DATABASE, RecoveryPlan};

use super::local_data::bring_local_store;
use super::{ModeChange, NodeOptions};
use crate::commit::lock;
use crate::roles::replica::ReplicatedLog;
use crate::roles::replica::handler::RequestHandler;
use crate::roles::replica::host::RealHost;
use crate::roles::replica::preparation::PreparationService;
use crate::roles::replica::proposer::Proposer;
use crate::state::positions::{Positions, SHIFT_STEP};
use crate::store::{Lifecycle, Store};
use crate::upkeep::backups::cluster::NodeBackups;
use crate::{Db, Error, Options, Position, Result};

/// One process's membership in a cluster, which hosts up to 32 independent stores.
///
/// Each store has its own log, leader and members, so a slow or failed one does not hold up the
/// others. They share the node's directory, port and connections. For a single store,
/// [`Options::replicated`] is simpler.
///
/// ```
/// use strandline::Db;
/// use strandline::replicated::{Node, NodeOptions};
///
/// # let dir = tempfile::tempdir()?;
/// # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
/// let node = Node::open(&dir, NodeOptions::new(&address, &address).init(true))?;
/// let orders = node.store("orders", &Db::options())?;
/// orders.put("order:1", "paid")?;
/// node.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Node(Arc<Inner>);

struct Inner {
    /// The running node, which may still be waiting to found or join its cluster. It is in an `Arc`
    /// so that a forked child can leak a clone, and never drops the node.
    joining: Arc<Joining>,
    options: NodeOptions,
    stores: Mutex<BTreeMap<GroupId, Weak<Store>>>,
    /// Answers the requests with which a node prepares the replicas for a large ingestion.
    preparations: Arc<PreparationService>,
    /// Set once a store has asked for backups.
    backups: Mutex<Option<Arc<NodeBackups>>>,
    lifecycle: Lifecycle,
}

/// The steps that bring a cluster back into service. See [`Node::recover`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovery {
    /// Whether there is anything to do.
    pub is_needed: bool,
    /// The nodes that do not answer, in ascending order.
    pub silent_nodes: Vec<u64>,
    /// The [id](super::Status::id) of each store that cannot elect a leader, and the last position
    /// of its newest surviving copy. Later commits are lost.
    pub rebuilt_stores: Vec<(u64, Position)>,
    /// The ids of the stores of which no intact copy survives.
    pub stores_without_copy: Vec<u64>,
}

impl Recovery {
    /// Waits for a plan, whose steps have their own timeouts.
    fn wait_for(
        stores: &Node,
        node: &node::Node,
        plan: impl Future<Output = node::Result<RecoveryPlan>>,
    ) -> Result<Self> {
        // The positions are those from before this recovery.
        let map = node.map();
        let positions_of = |group| {
            let earlier = map.as_ref().and_then(|map| map.groups.get(&group)?.recovery.as_ref());
            let number = earlier.map_or(0, |earlier| earlier.seed.generation());
            let store = lock(&stores.0.stores).get(&group).and_then(Weak::upgrade);
            let known = store.map(|store| store.positions()).unwrap_or_default();
            Positions { shift: u64::from(number) * SHIFT_STEP, ..known }
        };

        let plan = block_on(Duration::MAX, plan).ok_or(Error::Unknown)??;
        let rebuilt =
            plan.groups.iter().map(|one| (one.group.0, positions_of(one.group).of(one.last.index)));
        Ok(Self {
            is_needed: !plan.is_empty(),
            silent_nodes: plan.silent.iter().map(|node| node.0).collect(),
            rebuilt_stores: rebuilt.collect(),
            stores_without_copy: plan.without_copy.iter().map(|group| group.0).collect(),
        })
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Node").field(&self.0.joining.entry().peer_address).finish()
    }
}

impl Node {
    /// Binds the port for peers, for both TCP and UDP, and starts connecting to them. It does not wait
    /// for them. The node runs until it is closed, or until it and all its stores have been dropped.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] for invalid options, [`Error::Incompatible`] if the directory
    /// belongs to another program or is fenced, [`Error::Diverged`] if it holds another history than
    /// its cluster, or [`Error::Storage`] if the port is in use.
    pub fn open(dir: impl AsRef<Path>, options: NodeOptions) -> Result<Node> {
        if crate::api::test_scope::is_running() {
            return Err(crate::api::test_scope::replication_refused());
        }
        #[cfg(feature = "simulation")]
        if strandline_simulation::scheduler::Scheduler::current().is_some() {
            let reason = "a cluster test opens the store itself; let your code take the `Db`";
            return Err(Error::InvalidArgument(reason.into()));
        }

        let node_options = bring_local_store(options.of_node()?, dir.as_ref())?;
        Ok(Node(Arc::new(Inner {
            joining: Arc::new(Joining::start(dir, node_options)?),
            options,
            stores: Mutex::default(),
            preparations: Arc::default(),
            backups: Mutex::default(),
            lifecycle: Lifecycle::new(),
        })))
    }

    /// Waits until the node belongs to a cluster.
    fn member(&self) -> Result<node::Node> {
        self.0.lifecycle.check()?;
        Ok(self.0.joining.wait(self.0.options.join_timeout)?)
    }

    /// Implements [`Options::replicated`].
    pub(crate) fn open_store(dir: &Path, node: NodeOptions, options: &Options) -> Result<Db> {
        let options = Options { node: None, creates: true, ..options.clone() };
        options.validate_for_replica()?;

        // After an error the node is closed explicitly. One that has just been fenced would
        // otherwise still hold its port when this call returns.
        let node = Node::open(dir, node)?;
        node.start(DEFAULT_DATABASE, &options, true).inspect_err(|_| drop(node.clone().close()))
    }

    /// Opens this node's replica of the store `name`. Every member of the store must open it.
    ///
    /// The store `default` is the one that [`Options::replicated`] opens. Any other is created by
    /// the first call in the cluster, with a replica on every node, and a node that joins later adds
    /// its own. Both need a majority. A name starts with a letter and has up to 64 letters, digits,
    /// hyphens and underscores.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the name is invalid or the store is already open.
    /// [`Error::Unavailable`] says what a new node is still waiting for at its
    /// [join timeout](NodeOptions::join_timeout). Otherwise as for [`Db::open`].
    pub fn store(&self, name: &str, options: &Options) -> Result<Db> {
        self.start(name, options, false)
    }

    /// Opens the replica of one store. If it `owns_node`, closing the store closes the node too.
    fn start(&self, name: &str, options: &Options, owns_node: bool) -> Result<Db> {
        options.validate_for_replica()?;
        let node = self.member()?;
        if let Some((all, plan)) = lock(&self.0.backups).as_ref().zip(options.backups.as_ref()) {
            all.check(plan)?;
        }
        let handler = RequestHandler::new();
        let shared = handler.shared();
        let disk = Arc::new(RealDisk::open(node.dir(), Some(SyncMethod::PortableFsync))?);

        let group_options = self.0.options.of_group(options);
        let timeout = group_options.request_timeout;
        let group = match name {
            DEFAULT_DATABASE => node.group(group_options, handler),
            _ => node.named_group(name, group_options, handler),
        }?;
        let id = group.id();
        let host = Arc::new(RealHost::new(node.clone(), group, owns_node));
        let replica = ReplicatedLog::start(Proposer::new(host, timeout), shared)?;

        let db = Db::open_replica(replica, Lifecycle::new(), disk, node.dir(), options)?;
        self.0.preparations.add(&node, id, db.store().writer()?.ingestion_space());
        lock(&self.0.stores).insert(id, Arc::downgrade(db.store()));
        self.keep_backups(&node, options)?;
        Ok(db)
    }

    /// Starts the backups of every open store that has none, if any store has asked for them. A
    /// restore needs all stores of the cluster.
    fn keep_backups(&self, node: &node::Node, options: &Options) -> Result<()> {
        let mut backups = lock(&self.0.backups);
        if let Some(plan) = &options.backups {
            let start = || {
                let all = NodeBackups::new(plan.clone());
                let own = Arc::clone(&all);
                node::backup::listen(node, move |from, group, url, status| {
                    own.hear(from, group, url, status);
                });
                all
            };
            backups.get_or_insert_with(start).check(plan)?;
        }
        let Some(all) = &*backups else { return Ok(()) };

        let stores: Vec<_> = lock(&self.0.stores).values().filter_map(Weak::upgrade).collect();
        for store in stores.iter().filter(|store| store.monitor().backups().is_none()) {
            if let Ok(writer) = store.writer() {
                store.monitor().keep_backups(all.start(&writer, store.location())?);
            }
        }
        Ok(())
    }

    /// Changes the route, the commit rule or the minimum of replicas in sync, for all stores.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`], [`Error::Unavailable`] or [`Error::Unknown`].
    pub fn set_mode(&self, change: ModeChange) -> Result<()> {
        Ok(self.member()?.set_mode(change)?)
    }

    /// Returns what [`recover`](Node::recover) would do, and changes nothing. It waits up to 10
    /// seconds for the other nodes.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if a node that answers has not opened all its stores, or if this node
    /// does not have the newest list of members.
    pub fn plan_recovery(&self) -> Result<Recovery> {
        let node = self.member()?;
        Recovery::wait_for(self, &node, node.plan_recovery())
    }

    /// Brings the cluster back into service after it has lost a majority for good, and returns what
    /// was done. **Acknowledged writes can be lost.** Each store that cannot elect a leader
    /// continues from its newest surviving copy. It is safe to call this again.
    ///
    /// `lost` confirms the nodes that do not answer. They must stay stopped, or come back empty.
    ///
    /// # Errors
    ///
    /// As for [`plan_recovery`](Node::plan_recovery), [`Error::InvalidArgument`] if `lost` differs
    /// from the nodes that do not answer, or [`Error::Unknown`].
    ///
    /// # Change feeds
    ///
    /// All positions of a rebuilt store jump ahead, and it gets a new [timeline](Db::timeline). Its
    /// open feeds, and those at a position from before, fail with [`Error::ChangesTrimmed`].
    pub fn recover(&self, lost: &[u64]) -> Result<Recovery> {
        let lost = lost.iter().copied().map(NodeId).collect();
        let node = self.member()?;
        Recovery::wait_for(self, &node, node.recover(&lost))
    }

    /// Closes all stores, transfers leadership where this node has it, and releases the directory
    /// and the port.
    ///
    /// # Errors
    ///
    /// As for [`Db::close`].
    pub fn close(self) -> Result<()> {
        self.0.lifecycle.close()?;
        let hosted = std::mem::take(&mut *lock(&self.0.stores));
        let stores: Vec<_> = hosted.values().filter_map(Weak::upgrade).collect();

        // No store may accept a write after its last archiving. One whose own command makes this
        // call stays open, because closing it fails.
        for store in &stores {
            if store.writer().is_ok_and(|writer| writer.machine().check_outside_command().is_ok()) {
                store.lifecycle().close()?;
            }
        }

        // The stores archive their last commits at once, so that their waiting times overlap.
        for backups in stores.iter().filter_map(|store| store.monitor().backups()) {
            backups.begin_stop();
        }

        // The results are collected first, so that one failure does not leave the rest open.
        let closed: Vec<_> = stores.iter().map(|store| store.close()).collect();
        closed.into_iter().chain([self.0.joining.close().map_err(Error::from)]).collect()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.lifecycle.is_forked() {
            // The node's threads do not exist in this process, so they cannot be joined.
            std::mem::forget(Arc::clone(&self.joining));
        }
    }
}
