//! `WAIT` and `WAITAOF` on any node return the leader's count of replicas that have the write.

use std::time::Instant;

use rustix::process::Signal;

use super::harness::Cluster;
use crate::common::process::await_true;

#[test]
#[ignore = "slow"]
fn any_node_counts_the_replicas_that_have_a_write() {
    let mut cluster = Cluster::start(3);
    for index in 0..3 {
        let mut client = cluster.client(index);
        for round in 0..5 {
            client.await_answer(&format!("set k{index} {round}"), "OK");
            assert_eq!(client.ask("wait 2 0"), "2", "node {index}");
            assert_eq!(client.ask("waitaof 1 2 0"), "1 2", "node {index}");
        }
    }

    // A paused follower gets no new writes, so both other nodes must report one replica.
    let leader = cluster.leader();
    let followers: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    let (asked, still) = (followers[0], followers[1]);
    cluster.signal(still, Signal::STOP);
    for index in [asked, leader] {
        let mut client = cluster.client(index);
        client.await_answer("set more 1", "OK");
        assert_eq!(client.ask("wait 1 0"), "1", "node {index}");
        let began = Instant::now();
        assert_eq!(client.ask("wait 2 300"), "1", "node {index}");
        assert!(began.elapsed().as_millis() >= 300);
        assert_eq!(client.ask("waitaof 1 2 50"), "1 1", "node {index}");
    }
    cluster.signal(still, Signal::CONT);
    let mut client = cluster.client(asked);
    assert_eq!(client.ask("wait 2 0"), "2");

    // After the leader fails, a follower asks the new leader about its client's earlier write.
    client.await_answer("set last 1", "OK");
    cluster.kill(leader);
    cluster.leader_among(&followers);
    assert_eq!(client.ask("wait 1 0"), "1");

    // Without a leader the reply is an error, not a count. If the queried node has just won an
    // election, it still has the count until it notices that it has no quorum.
    let leader = cluster.leader_among(&followers);
    let other = followers[usize::from(followers[0] == leader)];
    let mut client = cluster.client(other);
    client.await_answer("set last 2", "OK");
    assert_eq!(client.ask("wait 2 50"), "1");

    cluster.signal(leader, Signal::STOP);
    await_true("an error", || {
        let answer = client.ask("wait 1 1000");
        assert!(answer == "1" || answer.starts_with("-CLUSTERDOWN"), "{answer}");
        answer != "1"
    });
    cluster.signal(leader, Signal::CONT);
}
