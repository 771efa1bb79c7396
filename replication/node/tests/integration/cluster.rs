//! A cluster of embedded nodes in this process.
//!
//! This is the harness of the other test files. The *founders* are the nodes that create the
//! cluster. A parameter `id` counts them from 1, while positions in `nodes` and `groups` start at
//! zero.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use strandline_engine::EntryKind;
use strandline_node::{
    Application, Batch, Changes, Entry, EntryHeader, Error, Failure, GroupHandle, GroupOptions,
    Joining, KeyspaceId, Node, NodeOptions, Read, ReplyBuffer, Secret, StorageError,
};
use tempfile::TempDir;

/// How long a test waits for something that should happen.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Counts its commands and replies with the count. The command `slow` takes two seconds.
pub(crate) struct Counter;

impl Application for Counter {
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

/// Declares some keyspaces, and passes each command to a function.
pub(crate) struct Stub {
    pub(crate) keyspaces: Vec<(&'static str, KeyspaceId)>,
    pub(crate) apply: fn(&[u8]) -> Result<(), StorageError>,
}

impl Application for Stub {
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        &self.keyspaces
    }

    fn apply(
        &mut self,
        entry: &Entry<'_>,
        _: &mut Changes<'_>,
        _: ReplyBuffer<'_>,
    ) -> Result<(), StorageError> {
        (self.apply)(entry.command)
    }
}

pub(crate) struct Cluster {
    dir: TempDir,
    /// The options of each founder, and of one more node that can join.
    pub(crate) nodes: Vec<NodeOptions>,
    pub(crate) options: GroupOptions,
    pub(crate) groups: Vec<GroupHandle>,
}

/// Returns an address that no other test takes while this process runs. Its port is below the
/// ephemeral range, so no connection takes it while its node is stopped.
pub(crate) fn unused_address() -> SocketAddr {
    /// A UDP socket on another loopback address marks a port as reserved without blocking it. The
    /// server's tests use the same mark, because they may run meanwhile.
    static HELD: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    static TRIED: AtomicU32 = AtomicU32::new(0);

    for _ in 0..20_000 {
        let step = std::process::id() * 64 + TRIED.fetch_add(1, Ordering::Relaxed);
        let port = u16::try_from(10_000 + step % 20_000).expect("it is below 30,000");
        let address = SocketAddr::from(([127, 0, 0, 1], port));

        // Some systems have only one loopback address, and under Wine a mark would block the port.
        // Their ports are used without a mark.
        let mark = if cfg!(windows) {
            Err(ErrorKind::Unsupported.into())
        } else {
            UdpSocket::bind(("127.0.0.2", port))
        };
        let is_reserved = mark.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
        if !is_reserved && TcpListener::bind(address).is_ok() {
            HELD.lock().unwrap().extend(mark);
            return address;
        }
    }
    panic!("no port is free");
}

/// Returns the certificate that all nodes of the tests use.
#[cfg(feature = "tls")]
pub(crate) fn tls() -> strandline_node::Tls {
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/tls");
    let [certificate, key, authority] =
        ["node.pem", "node.key", "authority.pem"].map(|name| dir.join(name));
    // Git does not preserve this mode.
    #[cfg(unix)]
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    // A key that others can read is accepted if it is read-only.
    #[cfg(windows)]
    let private = {
        let mut permissions = key.metadata().expect("the key exists").permissions();
        permissions.set_readonly(true);
        permissions
    };
    std::fs::set_permissions(&key, private).expect("the key exists");
    strandline_node::Tls::load(&certificate, &key, &authority).expect("the files are valid")
}

impl Cluster {
    /// Chooses addresses for `size` nodes and starts none of them.
    pub(crate) fn new(size: usize) -> Self {
        let peers: Vec<String> = (0..=size).map(|_| unused_address().to_string()).collect();
        let node = |address: &String| NodeOptions::new(address, &peers[..size].join(","));
        let mut nodes: Vec<_> = peers.iter().map(node).map(Result::unwrap).collect();
        nodes[0].must_init = size == 1;

        let mut options = GroupOptions {
            request_timeout: PATIENCE,
            election_timeout: Duration::from_millis(600),
            disk_stall_max: Duration::ZERO,
            ..GroupOptions::default()
        };
        options.db.wal.segment_size = 1 << 20;
        let dir = tempfile::tempdir().expect("a directory can be created");
        Self { dir, nodes, options, groups: Vec::new() }
    }

    pub(crate) fn start(size: usize) -> Self {
        let mut cluster = Self::new(size);
        cluster.start_all();
        cluster
    }

    /// Gives the nodes a secret, which is the same only if it `is_shared`.
    pub(crate) fn set_secrets(&mut self, is_shared: bool) {
        for (id, node) in (1..).zip(&mut self.nodes) {
            let text = format!("the secret number {}", if is_shared { 0 } else { id });
            node.security.secret = Some(Secret::new(text.as_bytes()).unwrap());
        }
    }

    /// Starts all founders with their first group, after stopping those that are running.
    pub(crate) fn start_all(&mut self) {
        self.groups.clear();
        self.groups = self.open_nodes().iter().map(|node| self.group(node)).collect();
    }

    /// Starts all founders, and does not wait for them to form a cluster.
    pub(crate) fn start_joining(&self) -> Vec<Joining> {
        let start = |id| Joining::start(self.dir(id), self.nodes[id - 1].clone()).unwrap();
        (1..self.nodes.len()).map(start).collect()
    }

    /// Opens all founders, without their groups.
    pub(crate) fn open_nodes(&self) -> Vec<Node> {
        self.start_joining().into_iter().map(|joining| joining.wait(PATIENCE).unwrap()).collect()
    }

    pub(crate) fn open(&self, id: usize) -> Node {
        open_node(self.dir(id), self.nodes[id - 1].clone()).unwrap()
    }

    pub(crate) fn group(&self, node: &Node) -> GroupHandle {
        node.group(self.options.clone(), Counter).unwrap()
    }

    pub(crate) fn dir(&self, id: usize) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub(crate) fn address(&self, id: usize) -> &str {
        &self.nodes[id - 1].entry.peer_address
    }

    /// Waits for a leader, and returns its position in `groups`.
    pub(crate) fn leader(&self) -> usize {
        wait_for(|| self.groups.iter().position(|group| group.status().is_leader))
    }
}

pub(crate) fn open_node(dir: PathBuf, options: NodeOptions) -> strandline_node::Result<Node> {
    Joining::start(dir, options)?.wait(PATIENCE)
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

pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    wait_for(|| condition().then_some(()));
}

pub(crate) fn term(group: &GroupHandle) -> u64 {
    group.status().cluster.expect("the group is replicated").replica.term.0
}

/// Writes that are repeated until the group has a leader.
pub(crate) trait Writes {
    fn commit(&self, kind: EntryKind, body: &[u8]) -> strandline_node::Result<Vec<u8>>;

    fn execute(&self, command: &[u8]) -> strandline_node::Result<Vec<u8>> {
        self.commit(EntryKind::COMMAND, command)
    }

    fn put(&self, key: &str, value: &[u8]) -> strandline_node::Result<()> {
        let mut batch = Batch::new();
        batch.put(KeyspaceId::DEFAULT, key.as_bytes(), value)?;
        self.commit(EntryKind::BATCH, batch.encoded()).map(drop)
    }
}

impl Writes for GroupHandle {
    fn commit(&self, kind: EntryKind, body: &[u8]) -> strandline_node::Result<Vec<u8>> {
        let entry = [&EntryHeader::of_kind(kind).encode()[..], body].concat();
        loop {
            match self.propose(&entry).wait(PATIENCE) {
                Ok(reply) => return Ok(reply),
                Err(Failure::Unknown) => return Err(Error::Unknown),
                // A read waits for a leader, and fails if none can come.
                Err(Failure::Refused(refusal)) if refusal.is_transient() => {
                    self.catch_up(Duration::ZERO)?
                }
                Err(Failure::Refused(refusal)) => return Err(refusal.into()),
            }
        }
    }
}

pub(crate) fn get(group: &GroupHandle, key: &str) -> Option<Vec<u8>> {
    group.catch_up(Duration::ZERO).expect("a majority answers");
    group.engine().get(KeyspaceId::DEFAULT, key.as_bytes()).unwrap().map(|value| value.to_vec())
}
