//! Lua scripts on one node, on every node of a cluster, and over `REPLICAOF`.

use crate::cluster::harness::Cluster;
use crate::common::client::Client;
use crate::common::node::{Node, primary_and_replica};
use crate::common::process::await_answer;

/// Increments an undeclared key by reading and writing it, which is correct only in isolation.
const INCREMENT: &str =
    r#"eval "return redis.call('set', 'n', (redis.call('get', 'n') or 0) + 1)" 0"#;

#[test]
fn scripts_are_cached_and_their_writes_survive_a_crash() {
    let mut node = Node::standalone("");
    let sha = node.ask(r#"script load "return redis.call('rpush', KEYS[1], unpack(ARGV))""#);
    node.client().check(&[
        (&format!("evalsha {sha} 1 list a b"), "2"),
        (&format!("evalsha_ro {sha} 1 list c"), "-ERR Write commands are not allowed"),
        (r#"eval "redis.call('select', 1) return redis.call('incr', 'other')" 0"#, "1"),
        ("exists other", "0"),
        (r#"eval "redis.call('set', 'kept', 1) redis.call('incr', 'list')" 0"#, "-WRONGTYPE"),
        (r#"eval "return redis.call('multi')" 0"#, "-ERR This Redis command is not allowed"),
        (r#"eval "return redis.call('cluster', 'keyslot', 'a')" 0"#, "15495"),
        (r#"eval "return redis.call('wait', 1, 0)" 0"#, "0"),
        ("eval ( 0", "-ERR Error compiling script"),
        ("eval return 1", "-ERR Number of keys can't be greater"),
    ]);
    node.restart();
    let missing = (&*format!("evalsha {sha} 1 list c"), "-NOSCRIPT");
    node.client().check(&[("lrange list 0 -1", "a b"), ("get kept", "1"), missing]);
}

#[test]
fn a_numbered_request_is_refused_in_a_script_and_in_a_transaction() {
    let node = Node::standalone("");
    let mut client = node.client();
    let session = client.ask("strandline session open");
    let script = "return redis.call('strandline', 'session', 'do', ARGV[1], 1, 'incr', 'n')";
    assert!(client.ask(&format!("eval \"{script}\" 0 {session}")).contains("not allowed"));
    let request = format!("strandline session do {session} 1 incr n");
    client.check(&[("multi", "OK"), (&request, "-ERR"), ("exec", "-EXECABORT"), (&request, "1")]);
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
fn a_script_in_a_transaction_sees_earlier_commands_and_obeys_watches() {
    let node = Node::standalone("");
    let mut client = node.client();
    let queued =
        [("multi", "OK"), ("set n 5", "QUEUED"), (INCREMENT, "QUEUED"), ("get n", "QUEUED")];
    client.check(&[("watch w", "OK")]);
    client.check(&queued);
    client.check(&[("exec", "OK OK 6"), ("del n", "1")]);

    let mut client = node.client();
    client.check(&[("watch w", "OK")]);
    client.check(&queued);
    assert_eq!(node.ask("set w changed"), "OK");
    client.check(&[("exec", "(nil)"), ("exists n", "0")]);
}

#[test]
fn a_script_has_the_permissions_of_its_user() {
    let node = Node::standalone("");
    node.client().check(&[
        ("acl setuser app on >secret ~app:* +@all", "OK"),
        ("auth app secret", "OK"),
        (INCREMENT, "-NOPERM"),
        (r#"eval "return redis.call('incr', 'app:n')" 0"#, "1"),
    ]);
}

#[test]
fn a_replica_gets_the_effects_of_a_random_script_and_runs_only_reads() {
    let (primary, replica) = primary_and_replica();
    primary.ask("sadd cards 1 2 3 4 5 6 7 8 9");
    let card = primary.ask(
        r#"eval "local c = redis.call('spop', 'cards') redis.call('set', 'drawn', c) return c" 0"#,
    );
    replica.await_word(r#"eval "return redis.call('get', 'drawn')" 0"#, &card);
    replica.client().check(&[(&format!("sismember cards {card}"), "0"), (INCREMENT, "-READONLY")]);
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
            match client.ask(line) {
                reply if reply.starts_with("-UNKNOWN") => unknown += 1,
                reply
                    if ["-CLUSTERDOWN", "-TRYAGAIN", "-THROTTLED"]
                        .iter()
                        .any(|code| reply.starts_with(code)) => {}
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
fn a_script_can_dump_a_function_but_not_load_it() {
    let node = Node::standalone("");
    node.client().check(&[
        (r#"eval "return string.dump(function() end):sub(2, 4)" 0"#, "Lua"),
        (r#"eval "return type((loadstring(string.dump(function() end))))" 0"#, "nil"),
    ]);
}

#[test]
fn command_describes_keys_to_clients_and_scripts() {
    let node = Node::standalone("");
    let mut client = node.client();
    assert_eq!(
        node.ask(r#"eval "return redis.call('command', 'count')" 0"#),
        node.ask("command count")
    );
    for (line, expected) in [
        ("getkeys eval x 0", ""),
        ("getkeys ping", "-ERR The command has no key arguments"),
        ("getkeysandflags get a", "a RO access"),
        ("getkeysandflags set a b", "a OW update"),
        ("getkeysandflags set a b get", "a RW access update"),
        ("getkeysandflags lmove a b left left", "a RW access delete b RW insert"),
        ("getkeysandflags strandline session do 1 1 del a", "a RM delete"),
    ] {
        assert_eq!(client.ask(&format!("command {line}")), expected);
    }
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
