//! Function libraries on one node, on followers and over `REPLICAOF`.

use crate::cluster::harness::Cluster;
use crate::common::node::Node;
use crate::common::process::assert_has;

/// Loads the library `counter` with the functions `add` and `peek`.
pub(crate) const LOAD: &str = concat!(
    r##"function load "#!lua name=counter\n"##,
    "redis.register_function('add', function(keys, args) ",
    "return redis.call('incrby', keys[1], args[1]) end) ",
    "redis.register_function{function_name = 'peek', flags = {'no-writes'}, ",
    r#"callback = function(keys) return redis.call('get', keys[1]) end}""#,
);

#[test]
fn libraries_survive_flushall_and_a_crash_and_reach_a_replica() {
    let mut node = Node::standalone("");
    let rival =
        r##"function load "#!lua name=rival\nredis.register_function('ADD', function() end)""##;
    let mut client = node.client();
    client.check(&[
        ("fcall add 1 n 2", "-ERR Function not found"),
        (LOAD, "counter"),
        (LOAD, "-ERR Library 'counter' already exists"),
        (rival, "-ERR Function ADD already exists"),
        ("fcall ADD 1 n 2", "2"),
        ("fcall_ro peek 1 n", "2"),
        ("fcall_ro add 1 n 2", "-ERR Can not execute a script with write flag"),
        (
            "fcall add 1 n x",
            "-ERR value is not an integer or out of range script: add, on @user_function:2.",
        ),
        ("function stats", "running_script (nil) engines LUA libraries_count 1 functions_count 2"),
        ("acl setuser reader on nopass ~* +@all -@write", "OK"),
        ("flushall", "OK"),
        ("auth reader any", "OK"),
        ("function flush", "-NOPERM"),
    ]);
    assert_has(client.ask("function list"), "library_name counter engine LUA functions name add");
    node.restart();
    assert_eq!(node.ask("fcall add 1 n 5"), "5");

    let replica = Node::standalone("");
    replica.ask(&format!("replicaof {}", node.address()));
    replica.await_word("fcall peek 1 n", "5");
    let refused = [("fcall add 1 n 1", "-READONLY"), ("function delete counter", "-READONLY")];
    replica.client().check(&refused);
    assert_eq!(node.ask("function delete counter"), "OK");
    replica.await_word("fcall peek 1 n", "-ERR Function not found");
}

#[test]
fn a_killed_function_undoes_its_transaction_with_the_load() {
    let node = Node::standalone("");
    let mut client = node.client();
    let load = r##"function load "#!lua name=slow\nredis.register_function('spin', function() while true do redis.call('set', 'a', ('x'):rep(1e5)) end end)""##;
    client.check(&[("multi", "OK"), (load, "QUEUED"), ("fcall spin 0", "QUEUED")]);
    client.send("exec");
    node.client().await_word("function stats", "name spin command fcall spin 0");
    assert_eq!(node.ask("function kill"), "OK");
    assert!(client.take().unwrap().contains("killed"));
    client.check(&[("exists a", "0"), ("fcall spin 0", "-ERR Function not found")]);
}

#[test]
fn a_library_loaded_through_a_follower_outlives_the_leader() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let [one, other] = [1, 2].map(|offset| (leader + offset) % 3);
    cluster.client(one).check(&[(LOAD, "counter"), ("fcall add 1 n 3", "3")]);
    cluster.kill(leader);
    cluster.client(other).await_answer("fcall_ro peek 1 n", "3");
}
