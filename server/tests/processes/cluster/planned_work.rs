//! Restarts and removals, as blocked clients and probes see them.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread;

use rustix::process::Signal;

use super::harness::Cluster;
use crate::common::client::Client;
use crate::common::process::{await_answer, own_port};

const WORKERS: usize = 8;

/// Pops jobs until the connection closes. Any error fails the test.
fn work(mut client: Client) -> Vec<String> {
    let mut jobs = Vec::new();
    loop {
        client.send("blpop jobs 0");
        let Ok(reply) = client.take() else { return jobs };
        jobs.push(reply.strip_prefix("jobs ").unwrap_or_else(|| panic!("{reply}")).to_owned());
    }
}

/// Pushes jobs through `producer` until `depart` has made the node on `ports` close the connections
/// of its workers, and checks that no job is lost.
fn assert_no_job_is_lost(mut producer: Client, ports: [u16; 2], depart: impl FnOnce()) {
    producer.await_answer("del jobs", "0");
    let clients = ports.iter().cycle().take(WORKERS).map(|port| Client::connect(*port).unwrap());
    let workers: Vec<_> = clients.map(|client| thread::spawn(|| work(client))).collect();
    let blocked = format!("blocked_clients:{WORKERS}\r");
    Client::connect(ports[0]).unwrap().await_word("info clients", &blocked);

    depart();
    let mut pushed = BTreeSet::new();
    while !workers.iter().all(|worker| worker.is_finished()) {
        let job = pushed.len().to_string();
        let reply = producer.ask(&format!("rpush jobs {job}"));
        assert!(reply.parse::<u64>().is_ok(), "{reply}");
        pushed.insert(job);
    }

    // A waiter that has stayed on the leader would take this one.
    producer.ask("rpush jobs last");
    pushed.insert("last".to_owned());

    let waiting = producer.ask("lrange jobs 0 -1");
    let mut found: BTreeSet<_> = waiting.split_whitespace().map(str::to_owned).collect();
    found.extend(workers.into_iter().flat_map(|worker| worker.join().unwrap()));
    assert_eq!(found, pushed);
    producer.ask("del jobs");
}

#[test]
#[ignore = "slow"]
fn a_node_that_stops_or_is_removed_loses_no_job() {
    let forward = [own_port(), own_port(), own_port()];
    let mut cluster = Cluster::start_with(3, |index| format!("forward-port = {}", forward[index]));
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let ports = [cluster.ports[follower], forward[follower]];

    // The workers of the proxy block on its own replica only once that is a voter.
    cluster.client(follower).await_answer("set ready 1", "OK");
    assert_no_job_is_lost(cluster.client(leader), ports, || cluster.signal(follower, Signal::TERM));

    cluster.kill(follower);
    cluster.restart(follower);
    cluster.leader();
    cluster.client(follower).await_answer("set ready 1", "OK");

    // The proxy's workers move to the leader, and leave when the second step removes the node.
    let mut admin = cluster.client(leader);
    let mut observer = cluster.client(leader);
    thread::scope(|scope| {
        assert_no_job_is_lost(cluster.client(leader), ports, || {
            scope.spawn(|| {
                let (id, listed) = (follower + 1, format!(":{}", ports[0]));
                let remove = || {
                    admin.ask(&format!("member remove {id}"));
                    Some(observer.ask("member list"))
                };
                await_answer("member list", remove, |list| !list.contains(&listed));
            });
        });
    });
}

fn await_readiness(port: u16, expected: &str) {
    let probe = || {
        let (mut stream, mut page) = (TcpStream::connect(("127.0.0.1", port)).ok()?, String::new());
        stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n").ok()?;
        stream.read_to_string(&mut page).ok().map(|_| page)
    };
    await_answer("/readyz", probe, |page| page.contains(expected));
}

#[test]
#[ignore = "slow"]
fn a_restarted_node_is_not_ready_until_it_has_caught_up() {
    let https = [own_port(), own_port(), own_port()];
    let mut cluster = Cluster::launch(3, |index| {
        format!("http = '127.0.0.1:{}'\nwitness = {}", https[index], index == 2)
    });
    for port in https {
        await_readiness(port, "200 OK");
    }

    for index in 0..3 {
        cluster.kill(index);
    }
    cluster.restart(0);
    await_readiness(https[0], "start: this node has not caught up");

    for index in 1..3 {
        cluster.restart(index);
    }
    for port in https {
        await_readiness(port, "200 OK");
    }
}
