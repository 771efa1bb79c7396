//! The ledger of `compare machine` on openraft, which brings neither storage nor a network.
//!
//! Its log is Strandline's WAL, through `examples/openraft`, so both contestants sync in the same
//! way. Its state is only in memory, and it takes no snapshots and keeps no sessions. Those
//! omissions favour openraft.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::{Stream, TryStreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendError, VoteRequest,
    VoteResponse,
};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{
    LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{
    BasicNode, Config, EntryPayload, RaftNetworkFactory, RaftNetworkV2, RaftSnapshotBuilder,
    SnapshotPolicy, StoredMembership,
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

type Raft = openraft::Raft<Types, Ledger>;
type Called<T> = Result<T, RPCError<Types>>;

struct Cluster {
    leader: Raft,
    runtime: Runtime,
}

fn open(dir: &Path) -> Result<Box<dyn Store>> {
    let runtime = Runtime::new()?;
    Ok(Box::new(Cluster { leader: runtime.block_on(start(dir))?, runtime }))
}

/// Starts three nodes, and returns the first once it leads.
async fn start(dir: &Path) -> Result<Raft> {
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

    // A new leader refuses writes until a majority has answered it.
    let wait = leader.wait(Some(Duration::from_secs(60)));
    wait.leader_with_quorum_acked(None, "the first election").await?;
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
    applied: Option<LogIdOf<Types>>,
    membership: StoredMembershipOf<Types>,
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
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied = Some(entry.log_id);
            let reply = match entry.payload {
                EntryPayload::Blank => 0,
                EntryPayload::Normal(payment) => self.pay(&payment),
                EntryPayload::Membership(members) => {
                    self.membership = StoredMembership::new(self.applied, members);
                    0
                }
            };
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, ()>>> {
        Ok(None)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        no_snapshots()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, (): ()) -> io::Result<()> {
        no_snapshots()
    }
}

impl RaftSnapshotBuilder<Types> for Ledger {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, ()>> {
        no_snapshots()
    }
}

fn no_snapshots() -> ! {
    unreachable!("snapshots are turned off")
}

#[derive(Serialize, Deserialize)]
enum Request {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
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

async fn serve(raft: Raft, stream: TcpStream) -> Result<()> {
    let mut connection = Connection::new(stream)?;
    loop {
        match connection.receive().await? {
            Request::Append(request) => {
                // Only this form of a rejection can be serialised.
                let result = raft.append_entries(request).await?;
                connection.send(result.map_err(StreamAppendError::from)).await?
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

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Called<AppendResult<Types>> {
        let result: Result<_, StreamAppendError<Types>> =
            self.call(Request::Append(request)).await.map_err(|error| Unreachable::new(&error))?;
        Ok(result.map_err(Into::into))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Called<VoteResponse<Types>> {
        self.call(Request::Vote(request)).await.map_err(|error| Unreachable::new(&error).into())
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<Types>,
        _: SnapshotOf<Types, ()>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        no_snapshots()
    }
}
