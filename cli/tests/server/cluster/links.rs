//! Connections between nodes that fail while they carry a request, a reply or a message.

use std::io::{self, ErrorKind, Read, Write};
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
    /// The fault happens once, instead of the delivery of this word.
    armed: Option<(&'static str, Fault)>,
    /// The sender of each connection so far, and its fault.
    connections: Vec<(u8, Option<Fault>)>,
}

impl Network {
    /// Returns what happens to these bytes on the connection with this number.
    fn judge(&mut self, number: usize, bytes: &[u8]) -> Option<Fault> {
        let text = String::from_utf8_lossy(bytes);
        let fault = self.armed.take_if(|(word, _)| text.contains(*word)).map(|(_, fault)| fault);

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
fn a_failed_connection_leaves_no_write_unknown_and_no_subscriber_unaware() {
    let network = Arc::<Mutex<Network>>::default();
    let arm = |word, fault| {
        let earlier = network.lock().unwrap().armed.replace((word, fault));
        assert!(earlier.is_none(), "the fault before {word} has not happened");
    };
    let cluster = start(&network);

    // The first write is lost. The second changes nothing, so the log does not have its reply.
    let mut follower = cluster.client((cluster.leader() + 1) % 3);
    follower.await_answer("database create carts sharded", "OK");
    follower.await_answer("set kept lost-reply", "OK");
    follower.await_answer("set later lost-", "OK");
    follower.await_answer("wait 2 0", "2");
    arm("lost-write", Fault::Reset);
    assert_eq!(follower.ask("incr lost-write"), "1");
    arm("lost-reply", Fault::Reset);
    assert_eq!(follower.ask("set kept other nx get"), "lost-reply");

    // An entry that only the leader has is decided once its successor hears from it. The word is
    // only in the entry, so the fault hits whichever node leads.
    let mut leader = cluster.client(cluster.leader());
    arm("lost-entry", Fault::Silence);
    assert_eq!(leader.ask("append later entry"), "10");
    network.lock().unwrap().heal();

    for database in ["default", "carts"] {
        let [mut publisher, subscribers @ ..] = [cluster.leader(), 0, 1, 2].map(|index| {
            let mut client = cluster.client(index);
            client.await_answer(&format!("select {database}"), "OK");
            client
        });
        let subscribers = subscribers.map(|mut client| {
            client.await_answer("subscribe news", "subscribe news 1");
            client
        });

        arm("lost-message", Fault::Reset);
        let is_published = publisher.ask("publish news lost-message").parse::<u64>().is_ok();
        if is_published {
            for mut subscriber in subscribers {
                match subscriber.take() {
                    Ok(message) => assert_eq!(message, "message news lost-message"),
                    Err(error) => assert_eq!(error.kind(), ErrorKind::UnexpectedEof, "{database}"),
                }
            }
        }
    }
}

#[cfg(feature = "lua")]
#[test]
#[ignore = "slow"]
fn a_write_that_has_waited_behind_slow_work_is_repeated_after_a_failover() {
    let mut cluster = Cluster::start_with(3, |_| "election-ms = 1500");
    cluster.await_well(0);
    let leader = cluster.leader();
    let mut follower = cluster.client((leader + 1) % 3);
    follower.await_answer("set count 0", "OK");
    follower.await_answer("config set write-timeout-ms 1000", "OK");

    // The write is in the slow script, because a queued one could be refused with `BUSY`. A script
    // has ten times the timeout and is repeated for two thirds of that, which ends before `end`.
    // The default `stall-max-ms` would stop the script after ten seconds.
    let seconds = |time: &str| time.split(' ').next().unwrap().parse::<u64>().unwrap();
    let end = seconds(&follower.ask("time")) + 8;
    follower.send(&format!(
        "eval \"local is_early = tonumber(redis.call('time')[1]) < {end} \
         redis.call('strlen', KEYS[1]) while is_early do redis.call('ping') end \
         return redis.call('incr', KEYS[1])\" 1 count"
    ));

    let mut observer = cluster.client(leader);
    observer.await_word("info commandstats", "cmdstat_strlen");
    observer.await_reply("time", |time| seconds(time) >= end);
    cluster.kill(leader);

    assert_eq!(follower.reply(), "1");
}
