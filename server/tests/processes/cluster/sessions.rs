//! A numbered request executes exactly once, even if a node fails before it replies.

use super::harness::Cluster;
use crate::common::process::await_answer;

/// Retries a request until its outcome is known, as a client with numbered requests would.
fn retry(cluster: &Cluster, indexes: &[usize], line: &str) -> String {
    let mut turns = indexes.iter().cycle();
    await_answer(line, || Some(cluster.try_client(*turns.next()?)?.ask(line)), is_known)
}

fn is_known(answer: &str) -> bool {
    let unknown = ["-UNKNOWN", "-CLUSTERDOWN", "-TRYAGAIN", "-THROTTLED", "(no answer"];
    !unknown.iter().any(|word| answer.starts_with(word))
}

#[test]
fn a_retry_after_the_leader_died_gets_the_cached_reply() {
    let mut cluster = Cluster::start(3);
    let session = retry(&cluster, &[0, 1, 2], "strandline session open");
    for round in 1..=3 {
        let leader = cluster.leader();
        let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
        // Alternate between the leader and a follower that forwards the request.
        let through = if round % 2 == 0 { others[0] } else { leader };
        let line = format!("strandline session do {session} {round} incr n");
        let mut client = cluster.client(through);
        client.send(&line);
        // Wait until the write is visible, without reading its reply.
        cluster.client(others[1]).await_answer("get n", &round.to_string());
        cluster.kill(leader);
        assert_eq!(retry(&cluster, &others, &line), round.to_string());
        assert_eq!(retry(&cluster, &others, "get n"), round.to_string());
        cluster.restart(leader);
        cluster.client(leader).await_answer("get n", &round.to_string());
        // The restarted node returns the same cached reply.
        assert_eq!(retry(&cluster, &[leader], &line), round.to_string());
    }
}
