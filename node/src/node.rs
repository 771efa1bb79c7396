//! [`Node`]: one process's membership in a cluster.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use strandline_engine::{KEYSPACE_DEFAULT_NAME, KeyspaceId, keyspace_create_entry};
use strandline_replication::group::{
    ClusterId, GroupConfig, GroupReplica, Machine, NodeId, NodeInfo, NodeList, PeerAddresses,
};
use strandline_replication::{Member, MemberRole, Options};
use strandline_wal::disk::{Disk, RealDisk};

use crate::client::{ExactlyOnce, NoCommands};
use crate::clock::Randomness;
use crate::group::{Network, lock};
use crate::transport::Security;
use crate::{Error, Group, GroupOptions, NodeOptions, Result, TICK};

/// A node of a cluster: its directory, its identity and its port for peers.
///
/// A node hosts one group. The group runs until [`close`](Node::close) is called, or until the node
/// and all handles of the group have been dropped.
#[derive(Debug)]
pub struct Node {
    dir: PathBuf,
    nodes: NodeList,
    security: Security,
    joins: bool,
    listener: TcpListener,
    group: Mutex<Option<Group>>,
}

impl Node {
    /// Loads the secret and binds the port for peers. The node joins the cluster when its
    /// [`group`](Node::group) is opened.
    ///
    /// # Errors
    ///
    /// [`Error::Secret`], [`Error::Unauthenticated`] or [`Error::Listen`].
    pub fn open(dir: impl AsRef<Path>, options: NodeOptions) -> Result<Node> {
        let security = options.load_security()?;
        let NodeOptions { nodes, listen, joins, .. } = options;
        let address = listen.unwrap_or_else(|| nodes.own().peer_address.clone());
        let listener =
            TcpListener::bind(&address).map_err(|source| Error::Listen { address, source })?;
        let dir = dir.as_ref().to_path_buf();
        Ok(Node { dir, nodes, security, joins, listener, group: Mutex::default() })
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.nodes.own
    }

    /// The id of this node's cluster.
    pub fn cluster_id(&self) -> ClusterId {
        self.nodes.cluster
    }

    /// Opens or creates the node's group as a key-value store that is written in batches.
    ///
    /// # Errors
    ///
    /// [`Error::WrongDirectory`] if the directory belongs to another node or cluster,
    /// [`Error::InvalidInput`] if the group is already open, and storage errors.
    pub fn group(&self, options: GroupOptions) -> Result<Group> {
        self.open_group(&options, None)
    }

    /// Like [`group`](Node::group), with a state machine that executes commands. All nodes must run
    /// the same machine.
    ///
    /// # Errors
    ///
    /// As for [`group`](Node::group), and [`Error::InvalidInput`] if the machine's
    /// [keyspaces](Machine::keyspaces) are invalid.
    pub fn group_with(
        &self,
        options: GroupOptions,
        machine: impl Machine + 'static,
    ) -> Result<Group> {
        self.open_group(&options, Some(Box::new(machine)))
    }

    /// Transfers leadership if this node has it, stops the group and releases the directory.
    ///
    /// # Errors
    ///
    /// As for [`Group::close`].
    pub fn close(self) -> Result<()> {
        lock(&self.group).take().map_or(Ok(()), |group| group.close())
    }

    fn open_group(
        &self,
        options: &GroupOptions,
        machine: Option<Box<dyn Machine>>,
    ) -> Result<Group> {
        let mut slot = lock(&self.group);
        if slot.as_ref().is_some_and(|group| !group.is_closed()) {
            return Err(Error::InvalidInput("this node's group is already open".into()));
        }
        let replica_options = options.replica_options()?;
        let has_commands = machine.is_some();
        let mut machine = machine.unwrap_or_else(|| Box::new(NoCommands));
        if options.exactly_once {
            machine = Box::new(ExactlyOnce::new(machine));
        }
        let keyspaces = machine.keyspaces().to_vec();
        check_keyspaces(&keyspaces)?;
        let disk = RealDisk::open(&self.dir, options.db.sync_method);
        let disk: Arc<dyn Disk> = Arc::new(disk.map_err(strandline_engine::Error::from)?);
        let addresses = PeerAddresses::load(&*disk, &self.dir);
        let nodes = addresses.as_ref().and_then(|saved| self.nodes.after(saved));
        let config = GroupConfig {
            nodes: nodes.unwrap_or_else(|| self.nodes.clone()),
            tick_us: u64::from(TICK.subsec_micros()),
            is_authenticated: self.security.is_authenticated(),
        };
        let replica_options = self.identify(replica_options);
        let replica = GroupReplica::open(disk.clone(), &self.dir, replica_options, config, machine)
            .map_err(|error| match error {
                strandline_replication::Error::Identity { reason } => self.wrong_directory(reason),
                error => error.into(),
            })?;
        let db = replica.replica().db();
        let is_misplaced = |(name, id): &&(&str, _)| db.keyspace(name).is_some_and(|at| at != *id);
        if let Some((name, _)) = keyspaces.iter().find(is_misplaced) {
            return Err(self.wrong_directory(format!("its keyspace {name} has another id")));
        }
        if self.joins && replica.replica().status().membership.members.is_empty() {
            let node = self.nodes.own();
            tracing::info!(%node, "this node is waiting to be added to a cluster");
        }
        let network = Network {
            group: options.db.group,
            listener: self.listener.try_clone().map_err(Error::System)?,
            security: self.security.clone(),
            addresses,
            disk,
            dir: self.dir.clone(),
        };
        let writable = keyspaces.len() - usize::from(options.exactly_once);
        let group = Group::start_replicated(replica, network, options, writable, has_commands)?;
        Ok(slot.insert(group).clone())
    }

    fn identify(&self, options: Options) -> Options {
        let member = |node: &NodeInfo| Member {
            id: node.id.replica(),
            role: if node.is_witness { MemberRole::Witness } else { MemberRole::Voter },
        };
        Options {
            id: self.nodes.own.replica(),
            cluster: self.nodes.cluster.0,
            is_witness: self.nodes.own().is_witness,
            // A joining node learns the membership from the leader.
            members: self.nodes.all().filter(|_| !self.joins).map(member).collect(),
            seed: Randomness::new().draw(),
            ..options
        }
    }

    fn wrong_directory(&self, reason: String) -> Error {
        Error::WrongDirectory { dir: self.dir.clone(), reason }
    }
}

/// Checks that creating the keyspaces in order will give each the id that the machine expects.
fn check_keyspaces(keyspaces: &[(&str, KeyspaceId)]) -> Result<()> {
    let mut names = std::collections::BTreeSet::from([KEYSPACE_DEFAULT_NAME]);
    for (expected, (name, id)) in (1..).zip(keyspaces) {
        let problem = if id.0 != expected {
            "the ids must count up from 1".into()
        } else if !names.insert(*name) {
            "the names must differ from each other and from \"default\" and \"replies\"".into()
        } else if let Err(error) = keyspace_create_entry(name) {
            error.to_string()
        } else {
            continue;
        };
        let reason = format!("the machine's keyspace {name:?} is invalid: {problem}");
        return Err(Error::InvalidInput(reason));
    }
    Ok(())
}
