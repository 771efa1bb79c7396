//! ACL users on one node, in a cluster and over `REPLICAOF`.

use std::fs;

use crate::cluster::harness::Cluster;
use crate::common::client::{Client, field};
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{
    await_answer, await_true, clean_command, is_available, run, strandline,
};

const CREATE_ALICE: &str = "acl setuser alice on >wonder-land ~app:* +@read +set +acl|whoami";

/// Authenticates as alice and checks her permissions, except for a write that should succeed.
fn assert_restricted(client: &mut Client) {
    client.await_answer("auth alice wonder-land", "OK");
    assert_eq!(client.ask("acl whoami"), "alice");
    assert_eq!(client.ask("get app:none"), "(nil)");
    for command in ["get other", "set other 1", "del app:1", "flushall", "acl setuser alice +@all"]
    {
        let reply = client.ask(command);
        assert!(reply.starts_with("-NOPERM"), "{command}: {reply}");
    }
}

#[test]
fn a_user_is_restricted_on_every_node_and_after_a_restart() {
    let mut cluster = Cluster::start(3);
    let follower = (cluster.leader() + 1) % 3;
    cluster.client(follower).await_answer(CREATE_ALICE, "OK");
    (0..3).for_each(|index| assert_restricted(&mut cluster.client(index)));
    (0..3).for_each(|index| cluster.kill(index));
    (0..3).for_each(|index| cluster.restart(index));
    cluster.leader();
    let mut clients = [0, 1, 2].map(|index| cluster.client(index));
    for client in &mut clients {
        assert_restricted(client);
        client.await_answer("set app:1 x", "OK");
    }
    cluster.client(follower).await_answer("acl deluser alice", "1");
    for client in &mut clients {
        let closed = client.take().unwrap_err();
        assert_eq!(closed.kind(), std::io::ErrorKind::UnexpectedEof, "idle connections are closed");
    }
}

/// Waits until the server has closed a connection.
fn await_closed(client: &mut Client) {
    client.await_word("ping", "no answer");
}

#[test]
fn a_witness_requires_the_password_too() {
    let cluster = Cluster::launch(3, &[], |index| if index == 2 { "witness = true" } else { "" });
    cluster.client(0).await_answer("acl setuser default >secret", "OK");
    await_answer("the witness", || Some(cluster.client(2).ask("ping")), |it| it.contains("NOAUTH"));
}

/// Regression: such a node executed the writes of any client until it had caught up.
#[test]
fn a_node_that_restarts_or_has_a_new_disk_is_not_open_to_everybody() {
    let mut cluster = Cluster::start(3);
    let mut admin = cluster.client(2);
    admin.await_word("info replication", "map_version:");
    let before = admin.info("map_version");
    admin.await_answer("acl setuser default >secret", "OK");
    await_true("the copy", || admin.info("map_version") != before);
    let copied = admin.info("map_version");

    // An empty disk gets its map from one of the other nodes, so they need the copy too.
    for index in 0..2 {
        await_true("the copy", || {
            let mut peer = cluster.client(index);
            peer.ask("auth default secret");
            let info = peer.ask("info replication");
            info.contains("map_version:") && field(&info, "map_version") >= copied
        });
    }

    // Without a leader, the node cannot apply the change from its log.
    (0..3).for_each(|index| cluster.kill(index));
    cluster.restart(2);
    assert!(cluster.client(2).ask("ping").starts_with("-NOAUTH"));

    cluster.wipe(2);
    let mut early = ["set key 1", "config set maxclients 77"].map(|line| {
        let mut client = cluster.client(2);
        assert_eq!(client.ask("ping"), "PONG");
        client.send(line);
        client
    });
    (0..2).for_each(|index| cluster.restart(index));
    for client in &mut early {
        assert_ne!(client.take().ok().as_deref(), Some("OK"));
        await_closed(client);
    }
}

#[test]
fn an_early_login_ends_with_default_off_even_after_a_failed_setuser() {
    let mut cluster = Cluster::start(3);
    cluster.client(2).await_answer("get key", "(nil)");
    cluster.kill(2);
    cluster.leader();
    cluster.client(0).await_answer("acl setuser default off", "OK");
    (0..2).for_each(|index| cluster.kill(index));

    cluster.restart(2);
    let (mut idle, mut changer) = (cluster.client(2), cluster.client(2));
    assert_eq!(idle.ask("config set write-timeout-ms 100"), "OK");
    assert!(changer.ask("acl setuser eve").starts_with('-'));

    (0..2).for_each(|index| cluster.restart(index));
    await_closed(&mut idle);
    await_closed(&mut changer);
}

#[test]
fn a_login_from_before_cluster_meet_ends_if_it_lacks_the_password() {
    let (member, new) = (Node::sharded(""), Node::sharded(""));
    member.run("cluster addslotsrange 0 16383");
    member.client().await_answer("acl setuser default >secret", "OK");
    let (mut early, mut admin) = (new.client(), new.client());
    assert_eq!(early.ask("ping"), "PONG");

    assert_eq!(admin.ask("auth default secret"), "OK");
    assert_eq!(admin.ask(&member.meeting()), "OK");
    await_closed(&mut early);
}

#[test]
fn users_reach_a_replica_and_their_passwords_are_not_stored() {
    let primary = Node::standalone("--slowlog-log-slower-than 0");
    let mut admin = primary.client();
    assert_eq!(admin.ask(CREATE_ALICE), "OK");
    assert!(!admin.ask("slowlog get -1").contains("wonder-land"));
    let replica = Node::standalone(&format!("--replicaof 127.0.0.1 {}", primary.port));
    assert_restricted(&mut replica.client());
    assert!(replica.client().ask("acl setuser bob on").starts_with("-READONLY"));
    assert!(replica.client().ask("acl log").contains("reason key context toplevel object other"));
    assert_eq!(run(clean_command("grep").current_dir(&primary.dir.0), "-r -l wonder-land .").0, 1);
    if is_available("redis-cli --version") {
        let output = replica
            .redis_cli(&format!("-p {} --user alice --pass wonder-land get a", replica.port));
        assert!(output.contains("NOPERM"), "{output}");
    }
}

#[test]
fn changes_apply_to_open_connections_and_keep_the_order_of_a_pipeline() {
    let server = Node::standalone("");
    let (mut admin, mut alice) = (server.client(), server.client());
    assert_eq!(admin.ask(CREATE_ALICE), "OK");
    assert_eq!(alice.ask("auth alice wonder-land"), "OK");
    alice.send("set app:1 1\r\nset other 1\r\nget app:1");
    let replies = [(); 3].map(|()| alice.take().unwrap());
    assert!(replies[0] == "OK" && replies[1].starts_with("-NOPERM") && replies[2] == "1");
    assert!(admin.ask("acl setuser alice -set bogus").contains("Syntax error"));
    assert_eq!(admin.ask("acl dryrun alice set app:1 2"), "OK");
    assert_eq!(admin.ask("acl setuser alice -set"), "OK");
    assert!(alice.ask("set app:1 2").starts_with("-NOPERM"));
    assert!(admin.ask("acl getuser alice").contains("-@all +@read +acl|whoami -set keys ~app:*"));
    assert_eq!(admin.ask("client kill user alice"), "1");
}

#[test]
fn requirepass_applies_until_setuser_sets_the_passwords_of_default() {
    let server = Node::standalone("--requirepass one");
    let accepts = |password| server.client().ask(&format!("auth {password}")) == "OK";
    let mut admin = server.client();
    for command in ["auth one", "acl setuser default -flushall", "config set requirepass two"] {
        assert_eq!(admin.ask(command), "OK", "{command}");
    }
    assert!(!accepts("one") && accepts("two"));
    assert!(admin.ask("acl setuser default nopass").starts_with("-ERR"));
    assert_eq!(admin.ask("acl setuser default >three"), "OK");
    assert!(accepts("two") && accepts("three"));
    assert_eq!(admin.ask("acl setuser default <two"), "OK");
    assert!(!accepts("two") && accepts("three"));
    assert!(admin.ask("config set requirepass four").contains("ACL SETUSER"));
}

#[test]
fn the_acl_file_defines_users_and_a_bad_one_changes_nothing() {
    let dir = Directory::new();
    let path = dir.sibling("users.acl");
    let base = "user default off\nuser admin on >root ~* &* +@all\n";
    fs::write(&path, base).unwrap();
    // With `default` off, a public address needs no `requirepass`.
    let server = Node::standalone_in(dir, "--aclfile users.acl --bind 0.0.0.0", |_| {});
    let mut admin = server.client();
    assert!(admin.ask("get a").starts_with("-NOAUTH"));
    assert_eq!(admin.ask("auth admin root"), "OK");
    assert!(admin.ask("acl setuser admin off").contains("aclfile"));

    fs::write(&path, format!("{base}user bob on +nosuch\n")).unwrap();
    assert!(admin.ask("acl load").contains("line 3"));
    assert_eq!(strandline(&server.dir, "config check --aclfile users.acl").0, 2);
    fs::write(&path, "").unwrap();
    assert!(admin.ask("acl load").contains("without a password"));
    assert_eq!(admin.ask("acl users"), "admin default");
    fs::write(&path, format!("{base}user bob on nopass\n")).unwrap();
    assert_eq!(admin.ask("acl load"), "OK");
    assert_eq!(server.client().ask("auth bob any"), "OK");
}

#[test]
fn a_monitor_is_disconnected_when_its_user_loses_the_permission() {
    let server = Node::standalone("");
    let (mut admin, mut monitor) = (server.client(), server.client());
    assert_eq!(admin.ask("acl setuser bob on >builder +monitor"), "OK");
    assert_eq!(monitor.ask("auth bob builder"), "OK");
    assert_eq!(monitor.ask("monitor"), "OK");
    assert_eq!(admin.ask("acl setuser bob -monitor"), "OK");
    assert_eq!(admin.ask("get confidential"), "(nil)");
    while let Ok(line) = monitor.take() {
        assert!(!line.contains("confidential"), "{line}");
    }
}

#[test]
fn a_redis_conf_defines_users_and_disables_commands() {
    let dir = Directory::new();
    let text = "rename-command FLUSHALL \"\"\nuser default off\nuser admin on >tide ~* +@all\n";
    std::fs::write(dir.sibling("redis.conf"), text).unwrap();
    let server = Node::standalone_in(dir, "--include redis.conf --rename-command KEYS", |_| {});
    let mut client = server.client();
    assert!(client.ask("get a").starts_with("-NOAUTH"));
    assert_eq!(client.ask("auth admin tide"), "OK");
    assert_eq!(client.ask("set a 1"), "OK");
    assert_eq!(client.ask("acl setuser later on nopass ~* +@all +flushall"), "OK");

    for login in ["auth admin tide", "auth later any"] {
        assert_eq!(client.ask(login), "OK");
        client.check(&[
            ("flushall", "-ERR unknown command 'flushall'"),
            ("keys *", "-ERR unknown command 'keys'"),
            ("eval \"redis.call('flushall')\" 0", "-ERR Unknown Redis command"),
            ("strandline session do 1 1 flushall", "-ERR only write commands"),
            ("command info keys", "(nil)"),
        ]);
    }
    assert_eq!(client.ask("get a"), "1");
}

#[test]
fn a_renamed_command_has_only_its_new_name() {
    let dir = Directory::new();
    let text = "rename-command CONFIG Tide\nrename-command SET put\nrename-command MIGRATE m\n";
    std::fs::write(dir.sibling("redis.conf"), text).unwrap();
    let server = Node::standalone_in(dir, "--include redis.conf", |_| {});
    let mut client = server.client();
    client.check(&[
        ("config get port", "-ERR unknown command 'config'"),
        ("set", "-ERR unknown command 'set'"),
        ("eval \"redis.call('set', 'a', 1)\" 0", "-ERR Unknown Redis command"),
        ("strandline session do 1 1 set a 1", "-ERR only write commands"),
        ("acl dryrun default set a 1", "-ERR Command 'set' not found"),
        ("acl setuser bob -put", "-ERR Error in ACL SETUSER"),
    ]);
    assert!(client.ask("command info put").starts_with("set -3"));
    assert!(client.ask("TIDE get port").starts_with("port"));
    assert_eq!(client.ask("tide set slowlog-log-slower-than 0 masterauth hidden"), "OK");
    let slow = client.ask("slowlog get");
    assert!(slow.contains("(redacted)") && !slow.contains("hidden"), "{slow}");
    assert_eq!(client.ask("put a 1"), "OK");
    assert_eq!(client.ask("eval \"return redis.call('put', 'a', 2, 'get')\" 0"), "1");

    assert_eq!(client.ask("acl setuser bob on nopass ~* +@all -set"), "OK");
    assert_eq!(client.ask("auth bob any"), "OK");
    assert!(client.ask("put a 3").starts_with("-NOPERM"));
}

#[test]
fn a_selector_is_a_separate_set_of_permissions() {
    let server = Node::standalone("--rename-command KEYS");
    let mut client = server.client();
    let rules = "on nopass +get +eval ~a (+set +keys ~b) \"(+get ~c)\"";
    assert_eq!(client.ask(&format!("acl setuser bob {rules}")), "OK");
    assert!(client.ask("acl list").contains("(~c resetchannels -@all +get"));
    assert!(client.ask("acl setuser bob (+get").contains("Unmatched parenthesis"));

    assert_eq!(client.ask("auth bob any"), "OK");
    for line in ["get a", "set b 1", "get c", "eval \"redis.call('set', 'b', 2)\" 0"] {
        assert!(!client.ask(line).starts_with('-'), "{line}");
    }
    for line in ["set a 1", "get b", "keys *", "eval \"redis.call('set', 'c', 2)\" 0"] {
        assert!(client.ask(line).starts_with('-'), "{line}");
    }
}

#[test]
fn a_user_can_be_restricted_to_numbered_databases() {
    const DENIED: &str = "-NOPERM No permissions to access database";
    let server = Node::standalone("");
    let (mut admin, mut client) = (server.client(), server.client());
    let rules = "on nopass ~* &* +@all db=5 DB=2,1,1 \"(~* db=3 +get +select)\"";
    assert_eq!(admin.ask(&format!("acl setuser bob {rules}")), "OK");
    assert!(admin.ask("acl list").contains("&* db=1,2 +@all (~* resetchannels db=3 -@all"));
    assert!(admin.ask("acl getuser bob").contains("databases db=1,2 selectors"));
    for rule in ["db=", "db=1,", "db=a", "db=-1"] {
        assert!(admin.ask(&format!("acl setuser bob {rule}")).starts_with("-ERR"), "{rule}");
    }

    assert_eq!(client.ask("auth bob any"), "OK");
    for line in ["get a", "dbsize", "scan 0", "flushdb", "watch a", "eval return 0", "move a 1"] {
        assert_eq!(client.ask(line), DENIED, "{line}");
    }
    client.check(&[("publish a b", "0"), ("swapdb 1 2", "OK"), ("select 1", "OK")]);
    for line in [
        "select 5",
        "flushall",
        "swapdb 0 1",
        "move a 0",
        "copy a b db 1 db 0",
        "strandline session do 1 1 move a 0",
        "eval \"redis.call('select', 0)\" 0",
        "eval \"redis.call('select', 3) redis.call('del', 'a')\" 0",
    ] {
        assert!(client.ask(line).starts_with(DENIED), "{line}");
    }
    assert!(admin.ask("acl log 1").contains("reason database"));

    // The selector allows only reads in database 3, also after a queued `SELECT`.
    let queue = [("multi", "OK"), ("select 3", "QUEUED"), ("get a", "QUEUED")];
    client.check(&[("set a 1", "OK"), ("copy a b db 2", "1")]);
    client.check(&queue);
    client.check(&[("set a 1", DENIED), ("exec", "-EXECABORT")]);
    client.check(&queue);
    assert_eq!(admin.ask("acl setuser bob clearselectors \"(resetdbs +select)\""), "OK");
    assert!(client.ask("exec").ends_with(&DENIED[1..]));

    assert_eq!(admin.ask("acl setuser bob alldbs"), "OK");
    assert_eq!(client.ask("flushall"), "OK");
}
