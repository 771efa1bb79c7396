//! The load balancer before the forward ports, which follows `/readyz`.
//!
//! It works like a Service of Kubernetes: each new connection goes to the next ready node, and is
//! left alone from then on. It only names that node and relays nothing, so the history shows which
//! node has answered each request.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use strandline_disk::sync::lock;

use super::{Endpoints, Port};
use crate::history::{History, Stall};

const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// The default of Kubernetes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PAGE_LEN_MAX: u64 = 4096;

#[derive(Debug)]
pub(crate) struct Balancer<'a> {
    endpoints: &'a Endpoints,
    ready: Mutex<BTreeSet<u64>>,
    connections: AtomicUsize,
    /// The probes that a node has answered late or not at all.
    stalls: Mutex<Vec<Stall>>,
    is_stopped: AtomicBool,
}

impl<'a> Balancer<'a> {
    /// Creates a balancer for nodes that are all ready by the time that it gets a client.
    pub(crate) fn new(endpoints: &'a Endpoints) -> Self {
        let ready = Mutex::new(lock(&endpoints.listed).iter().copied().collect());
        let (connections, stalls, is_stopped) = Default::default();
        Balancer { endpoints, ready, connections, stalls, is_stopped }
    }

    /// Returns the forward port for a new connection, unless no node is ready.
    pub(crate) fn pick(&self) -> Option<SocketAddr> {
        let mut ids = lock(&self.endpoints.listed).clone();
        ids.retain(|id| lock(&self.ready).contains(id));
        let at = self.connections.fetch_add(1, Ordering::Relaxed).checked_rem(ids.len())?;
        Some(self.endpoints.address(ids[at], Port::Proxy))
    }

    /// Probes the node at this position of the list until [`stop`](Self::stop). Each position needs
    /// a thread, so that a node that does not answer delays no other probe.
    pub(crate) fn watch(&self, position: usize, history: &History) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            std::thread::sleep(PROBE_INTERVAL);
            let Some(id) = lock(&self.endpoints.listed).get(position).copied() else { continue };

            let begin = history.now();
            let answer = self.endpoints.probe(id);
            let end = history.now();
            if answer.is_err() || end - begin > Stall::MIN {
                lock(&self.stalls).push(Stall { node: Some(id), begin, end });
            }

            if matches!(answer, Ok(Ok(()))) {
                lock(&self.ready).insert(id);
            } else {
                lock(&self.ready).remove(&id);
            }
        }
    }

    pub(crate) fn stalls(&self) -> Vec<Stall> {
        lock(&self.stalls).clone()
    }

    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl Endpoints {
    /// Asks a node's `/readyz`. The inner error has the checks that fail.
    pub(super) fn probe(&self, id: u64) -> io::Result<Result<(), String>> {
        let mut stream = TcpStream::connect_timeout(&self.address(id, Port::Http), PROBE_TIMEOUT)?;
        stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
        stream
            .write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;

        let mut page = String::new();
        stream.take(PAGE_LEN_MAX).read_to_string(&mut page)?;
        let (head, body) = page.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(if head.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(body.trim().into()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nodes::Topology;

    #[test]
    fn connections_go_to_the_ready_nodes_in_turn() {
        let endpoints = Endpoints::new(Topology::Raft, 3).unwrap();
        *lock(&endpoints.listed) = vec![1, 2, 3];
        let balancer = Balancer::new(&endpoints);
        let next = |()| balancer.pick().map(|address| endpoints.id_of(address));
        assert_eq!([(); 4].map(next), [1, 2, 3, 1].map(Some));

        lock(&balancer.ready).remove(&2);
        assert_eq!([(); 3].map(next), [1, 3, 1].map(Some));

        lock(&balancer.ready).clear();
        assert_eq!(balancer.pick(), None);
    }
}
