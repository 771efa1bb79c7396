//! Lua scripts and functions on one node, on every node of a cluster, and over `REPLICAOF`.

use crate::common::client::Client;
use crate::common::cluster::Cluster;
use crate::common::node::Node;
use crate::common::process::await_answer;
use crate::transcript;

/// Increments an undeclared key by reading and writing it, which is correct only in isolation.
const INCREMENT: &str =
    r#"eval "return redis.call('set', 'n', (redis.call('get', 'n') or 0) + 1)" 0"#;

#[test]
fn scripts_follow_the_rules_of_commands() {
    transcript::run("client", "scripts");
}

#[test]
#[ignore = "slow"]
fn function_libraries_are_stored_and_replicated() {
    transcript::run("client", "functions");
}

#[test]
fn pipelined_scripts_keep_their_order_among_other_commands() {
    let node = Node::standalone("");
    let mut client = node.client();
    let counting = |number: usize| match number % 50 {
        48 => "incr n",
        _ => r#"eval "return redis.call('incr', 'n')" 0"#,
    };
    // The large replies make the script thread hand the later scripts back.
    let large = r#"eval "return ('x'):rep(5e6)" 0"#;
    let others = [("eval error() 0", "-ERR"), ("eval", "-ERR wrong"), (large, "xx"), (large, "xx")];
    let mut exchanges = Vec::new();
    for number in 1..=200 {
        exchanges.push((counting(number), number.to_string()));
        if number % 90 == 0 {
            exchanges.extend(others.map(|(line, reply)| (line, reply.to_owned())));
        }
    }
    exchanges.push(("get n", "200".into()));
    client.pipeline(&exchanges.iter().map(|(line, reply)| (*line, &**reply)).collect::<Vec<_>>());
}

#[test]
fn an_aborted_script_writes_nothing() {
    let node = Node::standalone("");
    let mut client = node.client();
    let hungry = r#"eval "redis.call('set', 'a', 1) local s = 'x' while true do s = s .. s end" 0"#;
    client.check(&[(hungry, "-ERR the script exceeded the memory limit")]);
    client.send(r#"eval "redis.call('set', 'a', 1) while true do end" 0"#);
    // The script ends by itself at its instruction limit if this is too late to kill it.
    std::thread::scope(|scope| {
        let reply = scope.spawn(|| client.take().unwrap());
        while !reply.is_finished() {
            node.ask("script kill");
        }
        assert!(reply.join().unwrap().starts_with("-ERR"));
    });
    client.check(&[("exists a", "0"), (INCREMENT, "OK")]);
}

#[test]
fn scripts_and_commands_on_all_nodes_lose_no_update() {
    const ROUNDS: usize = 30;
    let cluster = Cluster::start(3);
    cluster.leader();
    // Returns the number of increments whose outcome is unknown.
    let increment = |mut client: Client, line: &str| {
        let (mut done, mut unknown) = (0, 0);
        while done < ROUNDS {
            let refusals = ["-CLUSTERDOWN", "-TRYAGAIN", "-THROTTLED"];
            match client.ask(line) {
                reply if reply.starts_with("-UNKNOWN") => unknown += 1,
                reply if refusals.iter().any(|code| reply.starts_with(code)) => {}
                reply if reply.starts_with(['-', '(']) => panic!("{line}: {reply}"),
                _ => done += 1,
            }
        }
        unknown
    };
    let unknown: usize = std::thread::scope(|scope| {
        let workers = [INCREMENT, "incr n"].map(|line| {
            [0, 1, 2].map(|index| {
                let client = cluster.client(index);
                scope.spawn(move || increment(client, line))
            })
        });
        workers.into_iter().flatten().map(|worker| worker.join().unwrap()).sum()
    });
    let ask = || Some(cluster.client(0).ask("get n"));
    let total = await_answer("get n", ask, |reply| !reply.starts_with('-')).parse().unwrap();
    assert!((6 * ROUNDS..=6 * ROUNDS + unknown).contains(&total), "{total}, {unknown} unknown");
}

#[test]
fn errorstats_counts_each_error_of_a_script_once() {
    let node = Node::standalone("");
    let mut client = node.client();
    assert_eq!(client.ask("rpush list a"), "1");
    for (script, expected) in [
        ("return {err='MY_CODE x'}", "MY_CODE:count=1"),
        ("return {1, redis.error_reply('MINE x')}", "MINE:count=1"),
        ("redis.pcall('incr') redis.pcall('incr')", "ERR:count=2"),
        ("return redis.pcall('incr', 'list')", "WRONGTYPE:count=1"),
        ("return redis.call('incr', 'list')", "WRONGTYPE:count=1"),
    ] {
        assert_eq!(client.ask("config resetstat"), "OK");
        client.ask(&format!("eval \"{script}\" 0"));
        let info = client.ask("info errorstats");
        assert_eq!(info.trim(), format!("# Errorstats\r\nerrorstat_{expected}"), "{script}");
    }
}
