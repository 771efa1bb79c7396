//! Transactions, pub/sub and blocking commands, on one node and on a follower of three.

mod blocking;
mod pipelines;
mod pubsub;
mod tracking;
mod transactions;

use crate::cluster::harness::Cluster;
use crate::common::process::Client;
use crate::replicaof::harness::Process;

/// The ports of the node under test, and of a node through which other clients write.
#[derive(Clone, Copy)]
struct Ports {
    near: u16,
    far: u16,
}

impl Ports {
    fn near(self) -> Client {
        Client::connect(self.near).unwrap()
    }

    fn far(self) -> Client {
        Client::connect(self.far).unwrap()
    }
}

/// Runs the scenarios against a standalone server, and then against the two followers of a cluster.
fn everywhere(scenarios: &[fn(Ports)]) {
    let run = |ports: Ports| {
        for scenario in scenarios {
            assert_eq!(ports.far().ask("flushall"), "OK");
            scenario(ports);
        }
    };
    let process = Process::start(&[]);
    run(Ports { near: process.port, far: process.port });
    // The long election timeout keeps a loaded machine from changing the leader.
    let cluster = Cluster::start_with(3, |_| "election-ms = 2000\nstall-max-ms = 0");
    let follower = |offset| cluster.ports[(cluster.leader() + offset) % 3];
    run(Ports { near: follower(1), far: follower(2) });
}

/// Starts a primary and a replica that follows it.
fn primary_and_replica() -> (Process, Process) {
    let (primary, replica) = (Process::start(&[]), Process::start(&[]));
    replica.ask(&format!("replicaof {}", primary.address()));
    replica.await_link();
    (primary, replica)
}

impl Client {
    /// Sends each command and compares its reply. An expected error needs to match only the start.
    #[track_caller]
    fn check(&mut self, cases: &[(&str, &str)]) {
        for (line, expected) in cases {
            let reply = self.ask(line);
            let is_same_error = expected.starts_with('-') && reply.starts_with(expected);
            assert!(is_same_error || reply == *expected, "{line}: {reply:?} is not {expected:?}");
        }
    }

    /// Reads the next replies or messages and compares them.
    #[track_caller]
    fn receives(&mut self, expected: &[&str]) {
        for expected in expected {
            assert_eq!(self.take().unwrap(), *expected);
        }
    }

    /// Runs commands in a transaction and returns the reply of `EXEC`.
    #[track_caller]
    fn transact(&mut self, lines: &[&str]) -> String {
        assert_eq!(self.ask("multi"), "OK");
        for line in lines {
            assert_eq!(self.ask(line), "QUEUED", "{line}");
        }
        self.ask("exec")
    }
}
