//! Starts the nodes of a test cluster in this process, and slows down or cuts their connections.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline::replicated::{Node, NodeOptions};
use strandline::{Db, Result};

use crate::relay::{pass_through, relay};
use crate::{PATIENCE, wait_for};

pub(crate) struct Cluster {
    dir: tempfile::TempDir,
    /// The `HOST:PORT` of each founder, in the order of their ids.
    pub peers: Vec<String>,
}

/// Returns an address that no other test in this process gets. Its port is below the ephemeral
/// range, so no connection takes it while its node is stopped.
pub(crate) fn unused_address() -> SocketAddr {
    // The tests of the node and of the server may run meanwhile, and use the ports below these.
    const FIRST_PORT: u32 = 30_000;
    const PORT_COUNT: u32 = 2_768;
    static TRIED: AtomicU32 = AtomicU32::new(0);

    loop {
        // Each process starts elsewhere, so that two of them rarely collide.
        let start = std::process::id().wrapping_mul(256) % PORT_COUNT;
        let port = FIRST_PORT + (start + TRIED.fetch_add(1, Ordering::Relaxed)) % PORT_COUNT;
        let address = SocketAddr::from(([127, 0, 0, 1], u16::try_from(port).unwrap()));
        if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() {
            return address;
        }
    }
}

impl Cluster {
    /// Returns a cluster whose nodes are stopped. A cluster of several is founded first, so that a
    /// test can open its nodes one at a time without waiting for the others.
    pub(crate) fn new(size: u64) -> Self {
        let cluster = Self::unfounded(size);
        if size > 1 {
            let nodes: Vec<_> = (1..=size).map(|id| cluster.node(id)).collect();
            let is_member = |id| cluster.dir(id).join("cluster-map").exists();
            wait_for(|| (1..=size).all(is_member).then_some(()));
            for node in nodes {
                node.close().unwrap();
            }
        }
        cluster
    }

    /// Only chooses the addresses. A cluster of one is founded when its node first opens.
    pub(crate) fn unfounded(size: u64) -> Self {
        let peers = (1..=size).map(|_| unused_address().to_string()).collect();

        // The tests can end while `follower` prepares or closes a cluster in the background. Its
        // files then stay in the build's directory, where `cargo clean` removes them.
        Self { dir: tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(), peers }
    }

    /// Returns the directory of a node. IDs start at 1, so tests use `dir(0)` as a scratch
    /// directory.
    pub(crate) fn dir(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub(crate) fn options(&self, id: u64) -> NodeOptions {
        self.options_at(&self.peers[id as usize - 1]).init(self.peers.len() == 1)
    }

    /// Returns the options of a node that need not be a founder.
    pub(crate) fn options_at(&self, address: &str) -> NodeOptions {
        NodeOptions::new(address, &self.peers.join(","))
            .join_timeout(PATIENCE)
            .request_timeout(PATIENCE)
            .election_timeout(Duration::from_millis(600))
    }

    pub(crate) fn open(&self, id: u64) -> Db {
        self.open_with(id, self.options(id)).unwrap()
    }

    pub(crate) fn open_with(&self, id: u64, node: NodeOptions) -> Result<Db> {
        Db::options().replicated(node).open(self.dir(id))
    }

    pub(crate) fn node(&self, id: u64) -> Node {
        Node::open(self.dir(id), self.options(id)).unwrap()
    }
}

pub(crate) fn store(node: &Node, name: &str) -> Db {
    node.store(name, &Db::options()).unwrap()
}

pub(crate) fn voters(db: &Db) -> Vec<u64> {
    db.group().unwrap().status().unwrap().voters
}

/// Passes the TCP connections for `address` on to the returned address, each at up to 100 kB/s.
pub(crate) fn slow_link(address: &str) -> SocketAddr {
    let forward = |mut dialer: &TcpStream, mut node: &TcpStream| loop {
        let mut bytes = [0; 2000];
        let len = dialer.read(&mut bytes)?;
        if len == 0 {
            return Ok(());
        }

        node.write_all(&bytes[..len])?;
        std::thread::sleep(Duration::from_micros(10 * len as u64));
    };

    let destination = unused_address();
    relay(TcpListener::bind(address).unwrap(), destination, forward, pass_through);
    destination
}

/// Passes the TCP connections for one address on to another, and can cut them.
pub(crate) struct Relay {
    pub destination: SocketAddr,
    /// The connections so far, or `None` while the relay is cut.
    streams: Arc<Mutex<Option<Vec<TcpStream>>>>,
}

impl Relay {
    pub(crate) fn new(address: &str) -> Self {
        let listener = TcpListener::bind(address).unwrap();
        let destination = unused_address();
        let streams = Arc::new(Mutex::new(Some(Vec::new())));

        let shared = Arc::clone(&streams);
        let forward = move |dialer: &TcpStream, node: &TcpStream| {
            match shared.lock().unwrap().as_mut() {
                Some(streams) => streams.extend([dialer.try_clone()?, node.try_clone()?]),
                None => return Ok(()),
            }
            pass_through(dialer, node)
        };
        relay(listener, destination, forward, pass_through);
        Self { destination, streams }
    }

    pub(crate) fn set_cut(&self, is_cut: bool) {
        let mut streams = self.streams.lock().unwrap();
        for stream in std::mem::replace(&mut *streams, (!is_cut).then(Vec::new)).iter().flatten() {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}
