//! The ledger of `compare machine` on openraft, which brings neither storage nor a network.
//!
//! Its log is Strandline's WAL, through `examples/openraft`, so both contestants sync in the same
//! way. Its state is only in memory, and it takes no snapshots and keeps no sessions. Those
//! omissions favour openraft.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Cursor};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use openraft::error::{InstallSnapshotError, RPCError, RaftError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::storage::RaftStateMachine;
use openraft::{
    BasicNode, Config, Entry, EntryPayload, LogId, Raft, RaftNetwork, RaftNetworkFactory,
    RaftSnapshotBuilder, Snapshot, SnapshotMeta, SnapshotPolicy, StorageError, StoredMembership,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strandline_disk::RealDisk;
use strandline_openraft::LogStore;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use super::Payment;
use crate::workloads::writes::{Opener, Store, Writer};

pub(super) const OPENER: Opener = Opener { name: "openraft", open };

openraft::declare_raft_types!(Types: D = Payment, R = i64);

type Stored<T> = Result<T, StorageError<u64>>;
type Called<T, E = RaftError<u64>> = Result<T, RPCError<u64, BasicNode, E>>;

struct Cluster {
    leader: Raft<Types>,
    runtime: Runtime,
}

fn open(dir: &Path) -> Result<Box<dyn Store>> {
    let runtime = Runtime::new()?;
    Ok(Box::new(Cluster { leader: runtime.block_on(start(dir))?, runtime }))
}

/// Starts three nodes, and returns the first once it leads.
async fn start(dir: &Path) -> Result<Raft<Types>> {
    // The times are in milliseconds. They are long, because openraft also uses the heartbeat
    // interval as the timeout of an append, which includes the follower's sync.
    let config = Config {
        heartbeat_interval: 1000,
        election_timeout_min: 10_000,
        election_timeout_max: 20_000,
        snapshot_policy: SnapshotPolicy::Never,
        ..Config::default()
    };
    let config = Arc::new(config.validate()?);

    let mut nodes = Vec::new();
    let mut members = BTreeMap::new();
    for id in 0..3_u64 {
        let dir = dir.join(id.to_string());
        std::fs::create_dir(&dir)?;
        let log = LogStore::open(Arc::new(RealDisk::open(&dir, None)?), &dir, Default::default())?;
        let raft = Raft::new(id, Arc::clone(&config), Network, log, Ledger::default()).await?;
        nodes.push(raft.clone());

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        members.insert(id, BasicNode::new(listener.local_addr()?));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(raft.clone(), stream));
            }
        });
    }

    let leader = nodes.swap_remove(0);
    leader.initialize(members).await?;
    leader.wait(Some(Duration::from_secs(60))).current_leader(0, "the first election").await?;
    Ok(leader)
}

impl Store for Cluster {
    fn durable_by(&self) -> String {
        "a majority's sync".into()
    }

    fn writer(&self, _: usize) -> Result<Writer<'_>> {
        Ok(Box::new(|_, _| {
            Ok(self.runtime.block_on(self.leader.client_write(Payment::next())).map(drop)?)
        }))
    }
}

#[derive(Default)]
struct Ledger {
    balances: HashMap<String, i64>,
    paid: HashMap<String, Payment>,
    applied: Option<LogId<u64>>,
    membership: StoredMembership<u64, BasicNode>,
}

impl Ledger {
    fn pay(&mut self, payment: &Payment) -> i64 {
        if self.paid.insert(payment.id.clone(), payment.clone()).is_none() {
            *self.balances.entry(payment.from.clone()).or_default() -= payment.amount;
            *self.balances.entry(payment.to.clone()).or_default() += payment.amount;
        }
        self.balances[&payment.to]
    }
}

impl RaftStateMachine<Types> for Ledger {
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Stored<(Option<LogId<u64>>, StoredMembership<u64, BasicNode>)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<I: IntoIterator<Item = Entry<Types>> + Send>(
        &mut self,
        entries: I,
    ) -> Stored<Vec<i64>> {
        let mut replies = Vec::new();
        for entry in entries {
            self.applied = Some(entry.log_id);
            replies.push(match entry.payload {
                EntryPayload::Blank => 0,
                EntryPayload::Normal(payment) => self.pay(&payment),
                EntryPayload::Membership(members) => {
                    self.membership = StoredMembership::new(self.applied, members);
                    0
                }
            });
        }
        Ok(replies)
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<Types>>> {
        Ok(None)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        no_snapshots()
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<Cursor<Vec<u8>>>> {
        no_snapshots()
    }

    async fn install_snapshot(
        &mut self,
        _: &SnapshotMeta<u64, BasicNode>,
        _: Box<Cursor<Vec<u8>>>,
    ) -> Stored<()> {
        no_snapshots()
    }
}

impl RaftSnapshotBuilder<Types> for Ledger {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<Types>> {
        no_snapshots()
    }
}

fn no_snapshots() -> ! {
    unreachable!("snapshots are turned off")
}

#[derive(Serialize, Deserialize)]
enum Request {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<u64>),
}

/// A connection that carries messages with their lengths.
struct Connection(BufStream<TcpStream>);

impl Connection {
    fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        Ok(Self(BufStream::new(stream)))
    }

    async fn send(&mut self, message: impl Serialize) -> io::Result<()> {
        let bytes = postcard::to_vec(&message).map_err(io::Error::other)?;
        self.0.write_u32_le(bytes.len().try_into().map_err(io::Error::other)?).await?;
        self.0.write_all(&bytes).await?;
        self.0.flush().await
    }

    async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut bytes = vec![0; self.0.read_u32_le().await? as usize];
        self.0.read_exact(&mut bytes).await?;
        postcard::from_bytes(&bytes).map_err(io::Error::other)
    }
}

async fn serve(raft: Raft<Types>, stream: TcpStream) -> Result<()> {
    let mut connection = Connection::new(stream)?;
    loop {
        match connection.receive().await? {
            Request::Append(request) => {
                connection.send(raft.append_entries(request).await?).await?
            }
            Request::Vote(request) => connection.send(raft.vote(request).await?).await?,
        }
    }
}

struct Network;

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, _: u64, node: &BasicNode) -> Client {
        Client { address: node.addr.clone(), connection: None }
    }
}

struct Client {
    address: String,
    /// `None` during a call. A call that times out thus drops the connection, and the next call
    /// cannot read its late response.
    connection: Option<Connection>,
}

impl Client {
    async fn call<T: DeserializeOwned>(&mut self, request: Request) -> io::Result<T> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::new(TcpStream::connect(&self.address).await?)?,
        };

        connection.send(request).await?;
        let response = connection.receive().await?;
        self.connection = Some(connection);
        Ok(response)
    }
}

impl RaftNetwork<Types> for Client {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Called<AppendEntriesResponse<u64>> {
        self.call(Request::Append(request)).await.map_err(|error| Unreachable::new(&error).into())
    }

    async fn vote(&mut self, request: VoteRequest<u64>, _: RPCOption) -> Called<VoteResponse<u64>> {
        self.call(Request::Vote(request)).await.map_err(|error| Unreachable::new(&error).into())
    }

    async fn install_snapshot(
        &mut self,
        _: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> Called<InstallSnapshotResponse<u64>, RaftError<u64, InstallSnapshotError>> {
        no_snapshots()
    }
}
