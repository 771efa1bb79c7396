//! Transactions, pub/sub and blocking commands, on one node and on a follower of three.

mod blocking;
mod pipelines;
mod pubsub;
mod tracking;
mod transactions;

use crate::common::client::Client;
use crate::common::cluster::Cluster;
use crate::common::node::Node;
use crate::transcript;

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

/// Runs a transcript on a standalone server. The script `followers.txt` of the simulated servers
/// runs it on a cluster.
fn standalone(name: &str) {
    let process = Node::standalone("");
    transcript::run_on("session", name, &[("near", process.port), ("far", process.port)]);
}

/// Runs scenarios against a standalone server, and then against the two followers of a cluster.
fn everywhere(scenarios: &[fn(Ports)]) {
    let run = |ports: Ports| {
        for scenario in scenarios {
            assert_eq!(ports.far().ask("flushall"), "OK");
            scenario(ports);
        }
    };

    let process = Node::standalone("");
    run(Ports { near: process.port, far: process.port });

    // The long election timeout keeps a loaded machine from changing the leader.
    let cluster = Cluster::start_with(3, |_| "election-ms = 2000\nstall-max-ms = 0");
    let follower = |offset| cluster.ports[(cluster.leader() + offset) % 3];
    run(Ports { near: follower(1), far: follower(2) });
}

#[test]
#[ignore = "slow"]
fn slow_commands_are_timed_and_stopped() {
    transcript::run("session", "slow_commands");
}

#[test]
#[ignore = "slow"]
fn what_outlives_a_command_follows_the_rights_of_its_user() {
    standalone("rights");
}

#[test]
fn sessions_work_on_a_replica() {
    transcript::run("session", "replicas");
}
