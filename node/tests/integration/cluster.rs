//! A cluster of embedded nodes in this process.

use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use strandline_node::{
    Batch, Changes, Entry, Group, GroupOptions, KeyspaceId, Machine, Node, NodeOptions, Read,
    ReplyBuffer, StorageError,
};
use tempfile::TempDir;

/// How long a test waits for something that should happen.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Counts its commands and replies with the count. The command `slow` takes two seconds.
pub(crate) struct Counter;

impl Machine for Counter {
    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> Result<(), StorageError> {
        if entry.command == b"slow" {
            std::thread::sleep(Duration::from_secs(2));
        }
        let count = changes.get(KeyspaceId::DEFAULT, b"count")?.map_or(0, |count| count[0]) + 1;
        reply.bytes.push(count);
        changes.put(KeyspaceId::DEFAULT, b"count", &[count])
    }
}

pub(crate) struct Cluster {
    pub(crate) dir: TempDir,
    /// The `ID=HOST:PORT` of each node, and of one more that can join.
    pub(crate) peers: Vec<String>,
    pub(crate) options: GroupOptions,
    pub(crate) groups: Vec<Group>,
}

/// Returns an address that no other test in this process gets. Its port is below the ephemeral
/// range, so no connection takes it while its node is stopped.
pub(crate) fn unused_address() -> SocketAddr {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    loop {
        let step = std::process::id() * 64 + TRIED.fetch_add(1, Ordering::Relaxed);
        let port = u16::try_from(10_000 + step % 20_000).expect("it is below 30,000");
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        if TcpListener::bind(address).is_ok() {
            return address;
        }
    }
}

impl Cluster {
    /// Chooses addresses for `size` nodes and starts none of them.
    pub(crate) fn new(size: usize) -> Self {
        let peers = (1..=size + 1).map(|id| format!("{id}={}", unused_address())).collect();
        let mut options = GroupOptions {
            request_timeout: PATIENCE,
            election_timeout: Duration::from_millis(600),
            disk_stall_max: Duration::ZERO,
            ..GroupOptions::default()
        };
        options.db.wal.segment_size = 1 << 20;
        let dir = tempfile::tempdir().expect("a directory can be created");
        Self { dir, peers, options, groups: Vec::new() }
    }

    pub(crate) fn start(size: usize) -> Self {
        let mut cluster = Self::new(size);
        cluster.start_all(|_, options| options);
        cluster
    }

    pub(crate) fn start_all(&mut self, change: impl Fn(u64, NodeOptions) -> NodeOptions) {
        self.groups.clear();
        for id in (1..).take(self.peers.len() - 1) {
            let group = self.open(id, change(id, self.node_options(id))).expect("the node opens");
            self.groups.push(group);
        }
    }

    pub(crate) fn node_options(&self, id: u64) -> NodeOptions {
        let members = self.peers[..self.peers.len() - 1].join(",");
        NodeOptions::new(id, &members).expect("the list is valid")
    }

    pub(crate) fn open(&self, id: u64, options: NodeOptions) -> strandline_node::Result<Group> {
        let node = Node::open(self.dir.path().join(id.to_string()), options)?;
        node.group_with(self.options.clone(), Counter)
    }

    /// Waits for a leader, and returns its position in `groups`.
    pub(crate) fn leader(&self) -> usize {
        wait_for(|| self.groups.iter().position(|group| group.status().is_leader))
    }
}

pub(crate) fn wait_for<T>(mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(Instant::now() < deadline, "the condition never held");
        std::thread::sleep(Duration::from_millis(5));
    }
}

pub(crate) fn term(group: &Group) -> u64 {
    group.status().cluster.expect("the group is replicated").replica.term.0
}

pub(crate) fn batch(key: &str, value: &[u8]) -> Batch {
    let mut batch = Batch::new();
    batch.put(KeyspaceId::DEFAULT, key.as_bytes(), value).expect("the pair fits");
    batch
}

pub(crate) fn get(group: &Group, key: &str) -> Option<Vec<u8>> {
    let view = group.read().expect("a majority answers");
    view.get(KeyspaceId::DEFAULT, key.as_bytes())
        .expect("it is readable")
        .map(|value| value.to_vec())
}
