//! Random runs: the clients and checkers of `fuzz cluster`, while faults and planned work happen.
//!
//! The seed also chooses the topology and the links. Further clients check the promises about
//! [users](rights) and [messages].

mod faults;
mod messages;
mod rights;

use std::io::{self, BufRead, ErrorKind, Write};
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use strandline_client::{REPLY_LEN_MAX, Reply, Scanner};
use strandline_disk::random::Random;
use strandline_harness::workload::{self, Servers, Wire};
use strandline_node::platform::thread::{beside, lock, sleep};

use crate::client::Client;
use crate::cluster::{Cluster, FORWARD_PORT, PORT};
use crate::world::network::{address_of, machine_of};
use crate::world::{CLIENTS, below, pick};

const PASSWORD: &str = "tide";

/// The longest pause of a client between two requests. Shorter ones cost processor time.
const PAUSE_MAX_MS: u64 = 600;

/// The state that the clients share.
struct Audience {
    members: Mutex<Vec<u8>>,
    port: u16,
    is_over: AtomicBool,
    outages: Mutex<Vec<faults::Outage>>,
}

impl Audience {
    fn members(&self) -> Vec<u8> {
        lock(&self.members).clone()
    }

    fn log_in(&self, member: u8, login: &str) -> Option<Client> {
        Client::connect(address_of(member, self.port), Duration::from_secs(3), login)
    }

    fn log_in_anywhere(&self, login: &str) -> Option<Client> {
        self.log_in(pick(&self.members()), login)
    }

    /// Pauses for a random time, and returns whether the run goes on.
    fn continues_after(&self, pause_max_ms: u64) -> bool {
        sleep(Duration::from_millis(1 + below(pause_max_ms)));
        !self.is_over.load(Ordering::Relaxed)
    }
}

pub(crate) fn play() {
    let is_sharded = below(4) == 0;
    let port = pick(&[PORT, FORWARD_PORT]);
    let sharding = if is_sharded { "--cluster-enabled yes" } else { "" };
    // The common user is the credential of nodes that join after the password has been set.
    let flags = &format!("--user node on >shared {sharding}");
    tracing::info!(is_sharded, port, "TEST: three nodes");
    choose_links();

    let mut cluster = Cluster::default();
    cluster.found(3, flags);
    assert_eq!(cluster.ask(1, &format!("config set requirepass {PASSWORD}")).unwrap(), "OK");
    cluster.password = PASSWORD.into();

    let audience = &Audience {
        members: cluster.all().into(),
        port,
        is_over: false.into(),
        outages: Mutex::default(),
    };
    let anomalies = workload::run(audience, below(u64::MAX), PAUSE_MAX_MS, is_sharded, |periods| {
        let others = || beside("rights", || rights::check(audience), || messages::check(audience));
        beside("messages", others, || {
            faults::Nemesis { cluster, audience, periods, flags, is_sharded }.attack();
            audience.is_over.store(true, Ordering::Relaxed);
        });
    });
    assert!(anomalies.is_empty(), "{}", anomalies.join("\n"));
}

/// Gives each link a delay and a bandwidth at which the default timeouts must work.
fn choose_links() {
    let delay_max_ms = pick(&[1, 3, 10]);
    let machines = 3 + faults::FAULTS;
    for one in CLIENTS..machines {
        for other in one + 1..=machines {
            let delay_ms = below(delay_max_ms + 1).max(u64::from(one == CLIENTS));
            let rate = pick(&[1 << 20, 10 << 20, 100 << 20]);
            Cluster::change_links(&[one], &[other], |link| {
                link.delay_ms = delay_ms;
                link.bytes_per_second = Some(rate);
            });
        }
    }
}

impl Servers for Audience {
    fn pick(&self, _: &mut Random) -> SocketAddr {
        address_of(pick(&self.members()), self.port)
    }

    fn id_of(&self, address: SocketAddr) -> u64 {
        machine_of(address).into()
    }

    fn connect(&self, address: SocketAddr, timeout: Duration) -> io::Result<Box<dyn Wire>> {
        let client = Client::connect(address, timeout, PASSWORD).ok_or(ErrorKind::NotConnected)?;
        Ok(Box::new(Connection { client, input: Vec::new(), output: Vec::new() }))
    }
}

struct Connection {
    client: Client,
    input: Vec<u8>,
    output: Vec<u8>,
}

impl Wire for Connection {
    fn queue(&mut self, words: &[&[u8]]) {
        write!(self.output, "*{}\r\n", words.len()).unwrap();
        for word in words {
            write!(self.output, "${}\r\n", word.len()).unwrap();
            self.output.extend([word, &b"\r\n"[..]].concat());
        }
    }

    fn send(&mut self) -> io::Result<()> {
        self.client.0.get_mut().write_all(&std::mem::take(&mut self.output))
    }

    fn reply(&mut self) -> io::Result<Reply> {
        let mut scanner = Scanner::new(REPLY_LEN_MAX);
        loop {
            if let Some(len) = scanner.scan(&self.input)? {
                return Reply::decode(self.input.drain(..len).as_slice());
            }

            let len = self.input.write(self.client.0.fill_buf()?)?;
            self.client.0.consume(len);
            if len == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
    }

    fn is_open(&self) -> bool {
        !self.client.0.get_ref().is_readable()
    }
}
