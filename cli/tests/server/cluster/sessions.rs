//! A numbered request executes exactly once, even if a node fails before it replies.

use strandline_replication::SESSIONS_MAX;

use super::harness::Cluster;
use crate::common::client::Client;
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

#[test]
#[ignore = "slow"]
fn invalid_session_and_request_numbers_are_rejected() {
    let cluster = Cluster::start(3);
    let never = retry(&cluster, &[1], "strandline session do 999999 1 incr n");
    assert!(never.starts_with("-EXPIRED session 999999"), "{never}");
    let session = retry(&cluster, &[0], "strandline session open");
    let set = |number: u32, index: usize| {
        retry(&cluster, &[index], &format!("strandline session do {session} {number} incr n"))
    };
    assert_eq!((set(1, 0), set(200, 1)), ("1".to_owned(), "2".to_owned()));
    assert!(set(1, 2).starts_with("-EXPIRED request 1"));
    let read = retry(&cluster, &[0], &format!("strandline session do {session} 201 get n"));
    assert!(read.starts_with("-ERR"), "{read}");
    assert_eq!(retry(&cluster, &[2], "get n"), "2");
}

#[test]
#[ignore = "slow"]
fn a_user_who_opens_too_many_sessions_loses_only_its_own() {
    fn log_in(cluster: &Cluster, index: usize, user: &str) -> Client {
        let mut client = cluster.client(index);
        client.await_answer(&format!("auth {user} secret"), "OK");
        client
    }
    fn open(client: &mut Client, count: usize) -> Vec<String> {
        client.send(&vec!["strandline session open"; count].join("\r\n"));
        (0..count).map(|_| client.reply()).collect()
    }
    fn is_open(client: &mut Client, session: &str) -> bool {
        let reply =
            client.await_reply(&format!("strandline session do {session} 1 del k"), is_known);
        assert!(reply == "0" || reply.starts_with("-EXPIRED"), "{reply}");
        reply == "0"
    }

    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    for user in ["idle", "greedy", "deleted"] {
        cluster.nodes[leader].run(&format!("acl setuser {user} on >secret ~* +@all"));
    }
    let idle = open(&mut log_in(&cluster, leader, "idle"), 2);
    open(&mut log_in(&cluster, leader, "deleted"), 1);
    assert_eq!(cluster.nodes[leader].ask("acl deluser deleted"), "1");

    // The deleted user's session goes first, and then two of the greedy user.
    let greedy = open(&mut log_in(&cluster, leader, "greedy"), SESSIONS_MAX);

    // The next leader has the same sessions, and makes room for another user.
    cluster.kill(leader);
    let leader = cluster.leader();
    let mut client = log_in(&cluster, leader, "idle");
    let new = client.await_reply("strandline session open", is_known);
    assert!(idle.iter().chain([&new]).all(|session| is_open(&mut client, session)));

    let mut client = log_in(&cluster, leader, "greedy");
    let are_open: Vec<_> = greedy[..4].iter().map(|one| is_open(&mut client, one)).collect();
    assert_eq!(are_open, [false, false, false, true]);
}
