//! Relays the traffic between the nodes, so that links can be cut or slowed without privileges.
//!
//! Each node advertises the address of its relay. The relay learns the sender from the handshake or
//! from the datagram; see `docs/format/peer-protocol.md`. A cut link drops datagrams and holds TCP
//! data back, as a real network does while the sender retransmits. A node that has not joined yet
//! has no id, so its calls are never cut. A slow link drops datagrams too, and pauses before it
//! passes on each piece of TCP data.
//!
//! TLS hides the handshake. The sender is then the node whose process has the other end of the
//! connection, according to `/proc`.
//!
//! The threads are never joined. They end with their connections or with the process.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use strandline_disk::sync::lock;

const HELLO_LEN: usize = 72;
const HELLO_MAGIC: &[u8] = b"SLLK";
const HELLO_SENDER_AT: usize = 24;
const DATAGRAM_SENDER_AT: usize = 4;
const BUFFER_LEN: usize = 64 << 10;

/// One direction between two nodes: the sender and the receiver.
pub(crate) type Link = (u64, u64);

#[derive(Debug, Default)]
struct NetworkState {
    cut: BTreeSet<Link>,
    /// The delay and the bytes per second of the slow links, by their receiver.
    slow: BTreeMap<u64, (Duration, u32)>,
    /// The number of times that the data on cut links has been discarded.
    resets: u64,
    /// The ID of the latest process of each node.
    processes: BTreeMap<u64, u32>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Network(Arc<(Mutex<NetworkState>, Condvar)>);

impl Network {
    /// Passes everything that arrives at `advertised` on to the peer port of `node`.
    pub(super) fn relay(
        &self,
        node: u64,
        advertised: SocketAddr,
        to: SocketAddr,
    ) -> io::Result<()> {
        let listener = TcpListener::bind(advertised)?;
        // A large buffer would hide a slow link from the sender.
        rustix::net::sockopt::set_socket_recv_buffer_size(&listener, BUFFER_LEN)?;
        let socket = UdpSocket::bind(advertised)?;

        let network = self.clone();
        thread::spawn(move || {
            for dialer in listener.incoming().flatten() {
                let network = network.clone();
                // An error closes the connection, and the node dials again.
                thread::spawn(move || network.relay_connection(dialer, node, to));
            }
        });

        let network = self.clone();
        thread::spawn(move || {
            let mut buffer = vec![0; BUFFER_LEN];
            while let Ok(len) = socket.recv(&mut buffer) {
                let link = (id_at(&buffer, DATAGRAM_SENDER_AT), node);
                let state = network.state();
                if !state.cut.contains(&link) && !state.slow.contains_key(&node) {
                    // Datagrams may be lost.
                    let _ = socket.send_to(&buffer[..len], to);
                }
            }
        });
        Ok(())
    }

    /// Attributes the encrypted connections of a process to `node`.
    pub(super) fn register(&self, node: u64, process: u32) {
        self.state().processes.insert(node, process);
    }

    pub(crate) fn cut(&self, links: impl IntoIterator<Item = Link>) {
        self.state().cut.extend(links);
    }

    /// Slows the links to `receivers` down.
    pub(crate) fn slow(&self, receivers: &[u64], delay: Duration, rate: u32) {
        self.state().slow.extend(receivers.iter().map(|node| (*node, (delay, rate))));
    }

    /// Restores all links. The data that was held back arrives late, or is lost with its connection.
    pub(crate) fn heal(&self, delivers: bool) {
        let mut state = self.state();
        state.cut.clear();
        state.slow.clear();
        state.resets += u64::from(!delivers);
        self.0.1.notify_all();
    }

    fn relay_connection(&self, mut dialer: TcpStream, node: u64, to: SocketAddr) -> io::Result<()> {
        let mut hello = [0; HELLO_LEN];
        dialer.read_exact(&mut hello)?;
        let sender = if hello.starts_with(HELLO_MAGIC) {
            id_at(&hello, HELLO_SENDER_AT)
        } else {
            self.find_dialer(&dialer)?
        };
        if !self.wait_for((sender, node)) {
            return Ok(());
        }

        let mut acceptor = TcpStream::connect(to)?;
        acceptor.set_nodelay(true)?;
        dialer.set_nodelay(true)?;
        acceptor.write_all(&hello)?;
        thread::scope(|scope| {
            scope.spawn(|| self.copy(&acceptor, &dialer, (node, sender)));
            self.copy(&dialer, &acceptor, (sender, node));
        });
        Ok(())
    }

    /// Returns the node that has opened an accepted connection.
    ///
    /// This can fail while sockets come and go. The connection is then refused, because it would
    /// cross every cut.
    fn find_dialer(&self, accepted: &TcpStream) -> io::Result<u64> {
        let sockets = sockets_between(accepted.peer_addr()?.port(), accepted.local_addr()?.port())?;
        let processes = self.state().processes.clone();
        let dialer = processes.into_iter().find(|(_, process)| has_any_open(*process, &sockets));
        dialer.map(|(node, _)| node).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn copy(&self, mut source: &TcpStream, mut sink: &TcpStream, link: Link) {
        let mut buffer = vec![0; BUFFER_LEN];
        loop {
            let len = match source.read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result.unwrap_or(0),
            };
            let slow = self.state().slow.get(&link.1).copied();
            if let Some((delay, bytes_per_s)) = slow {
                thread::sleep(delay + Duration::from_secs(len as u64) / bytes_per_s);
            }

            // The end of a connection does not cross a cut link either.
            if !self.wait_for(link) || len == 0 || sink.write_all(&buffer[..len]).is_err() {
                break;
            }
        }
        // This fails only if the connection has already ended.
        let _ = sink.shutdown(Shutdown::Both);
    }

    /// Waits while a link is cut. Returns false if the data that waited is lost.
    fn wait_for(&self, link: Link) -> bool {
        let state = self.state();
        let resets = state.resets;
        let state = self.0.1.wait_while(state, |state| state.cut.contains(&link));
        state.unwrap_or_else(PoisonError::into_inner).resets == resets
    }

    fn state(&self) -> MutexGuard<'_, NetworkState> {
        lock(&self.0.0)
    }
}

fn id_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*bytes[at..].first_chunk().expect("the buffer is long enough"))
}

/// Returns the TCP sockets with these ports, under the names that they have in `/proc/PID/fd`.
/// Other runs use the same ports on other addresses, so there can be several.
fn sockets_between(local_port: u16, remote_port: u16) -> io::Result<Vec<PathBuf>> {
    let local_end = format!(":{local_port:04X}");
    let remote_end = format!(":{remote_port:04X}");

    let mut sockets = Vec::new();
    for line in fs::read_to_string("/proc/net/tcp")?.lines() {
        let columns: Vec<&str> = line.split_whitespace().collect();
        if let [_, local, remote, _, _, _, _, _, _, inode, ..] = columns[..]
            && local.ends_with(&local_end)
            && remote.ends_with(&remote_end)
        {
            sockets.push(PathBuf::from(format!("socket:[{inode}]")));
        }
    }
    Ok(sockets)
}

/// Returns whether a process is running and has one of `files` open.
fn has_any_open(process: u32, files: &[PathBuf]) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{process}/fd")) else { return false };
    descriptors
        .flatten()
        .any(|descriptor| fs::read_link(descriptor.path()).is_ok_and(|file| files.contains(&file)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encrypted_connection_belongs_to_the_node_whose_process_has_dialed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _dialed = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().unwrap();

        let network = Network::default();
        network.register(1, std::os::unix::process::parent_id());
        assert!(network.find_dialer(&accepted).is_err());

        // The kernel can skip a socket in its list while other sockets are being closed.
        network.register(2, std::process::id());
        assert_eq!((0..100).find_map(|_| network.find_dialer(&accepted).ok()), Some(2));
    }
}
