//! Connections between nodes that lose their data without being closed.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use super::harness::{Cluster, node_list};
use crate::common::process::own_port;
use crate::common::relay::relay;

const HELLO_LEN: usize = 72;
const KEEPALIVE: [u8; 8] = [0; 8];

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    /// The connection is closed.
    Reset,
    /// All present connections of the sender lose their data, and keepalives do not reveal it.
    Silence,
}

/// The state of the relays in front of all peer ports.
#[derive(Default)]
struct Network {
    /// The silence begins once, instead of the delivery of this word.
    armed: Option<&'static str>,
    /// The sender of each connection so far, and its fault.
    connections: Vec<(u8, Option<Fault>)>,
}

impl Network {
    /// Returns what happens to these bytes on the connection with this number.
    fn judge(&mut self, number: usize, bytes: &[u8]) -> Option<Fault> {
        let text = String::from_utf8_lossy(bytes);
        let fault = self.armed.take_if(|word| text.contains(*word)).map(|_| Fault::Silence);

        let (sender, earlier) = self.connections[number];
        if fault == Some(Fault::Silence) {
            let silenced = self.connections.iter_mut().filter(|(from, _)| *from == sender);
            for connection in silenced {
                connection.1 = fault;
            }
        }
        fault.or(earlier)
    }

    /// Returns the number of a new connection. A sender that opens another link has noticed the
    /// silence, which then ends.
    fn add(&mut self, hello: &[u8; HELLO_LEN]) -> usize {
        let sender = hello[24];
        let is_call = hello[16..24] == [0; 8];
        if !is_call && self.connections.contains(&(sender, Some(Fault::Silence))) {
            self.heal();
        }

        self.connections.push((sender, None));
        self.connections.len() - 1
    }

    /// Closes the silenced connections.
    fn heal(&mut self) {
        let faults = self.connections.iter_mut().filter_map(|(_, fault)| fault.as_mut());
        for fault in faults {
            *fault = Fault::Reset;
        }
    }
}

fn pass_on(
    mut dialer: &TcpStream,
    mut node: &TcpStream,
    network: &Mutex<Network>,
) -> io::Result<()> {
    let mut hello = [0; HELLO_LEN];
    dialer.read_exact(&mut hello)?;
    node.write_all(&hello)?;

    let number = network.lock().unwrap().add(&hello);
    let mut buffer = vec![0; 1 << 16];
    while let Ok(len @ 1..) = dialer.read(&mut buffer) {
        let fault = network.lock().unwrap().judge(number, &buffer[..len]);
        match fault {
            None => node.write_all(&buffer[..len])?,
            Some(Fault::Silence) => dialer.write_all(&KEEPALIVE)?,
            Some(Fault::Reset) => break,
        }
    }
    Ok(())
}

/// Leaves the dialer's side open when the node closes its own, which would reveal a silence.
fn pass_back(mut node: &TcpStream, mut dialer: &TcpStream) -> io::Result<()> {
    io::copy(&mut node, &mut dialer).map(drop)
}

fn start(network: &Arc<Mutex<Network>>) -> Cluster {
    let cluster = Cluster::prepare(node_list(3));
    for index in 0..3 {
        let port = own_port();
        let listener = TcpListener::bind(cluster.peer_address(index)).unwrap();
        let network = network.clone();
        let forward = move |dialer: &TcpStream, node: &TcpStream| pass_on(dialer, node, &network);
        relay(listener, ([127, 0, 0, 1], port).into(), forward, pass_back);

        cluster.configure(index, &format!("peer-listen = '127.0.0.1:{port}'"));
    }
    cluster.found()
}

#[test]
#[ignore = "slow"]
fn a_silent_connection_leaves_no_write_unknown() {
    let network = Arc::<Mutex<Network>>::default();
    let cluster = start(&network);
    cluster.await_well(0);
    let mut follower = cluster.client((cluster.leader() + 1) % 3);
    follower.await_answer("set later lost-", "OK");
    follower.await_answer("wait 2 0", "2");

    // An entry that only the leader has is decided once its successor hears from it. The word is
    // only in the entry, so the fault hits whichever node leads.
    let mut leader = cluster.client(cluster.leader());
    network.lock().unwrap().armed = Some("lost-entry");
    assert_eq!(leader.ask("append later entry"), "10");
    assert_eq!(network.lock().unwrap().armed, None);
}
