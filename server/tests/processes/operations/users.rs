//! ACL users on one node, in a cluster and over `REPLICAOF`.

use std::io::BufRead;

use crate::common::client::{Client, encode};
use crate::common::cluster::Cluster;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{await_true, clean_command, is_available, run};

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
#[ignore = "slow"]
fn a_user_is_restricted_on_every_node_and_after_a_restart() {
    let mut cluster = Cluster::start(3);
    let follower = (cluster.leader() + 1) % 3;
    cluster.client(follower).await_answer(CREATE_ALICE, "OK");
    for index in 0..3 {
        assert_restricted(&mut cluster.client(index));
    }
    for index in 0..3 {
        cluster.kill(index);
    }
    for index in 0..3 {
        cluster.restart(index);
    }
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

#[test]
fn acl_load_on_a_follower_ends_a_wait_that_the_leader_would_serve() {
    let dir = Directory::new();
    let file = dir.sibling("users.acl");
    std::fs::write(&file, "user worker on nopass ~jobs +blpop\n").unwrap();
    let cluster = Cluster::start_with(3, |_| format!("aclfile = {file:?}"));
    let follower = (cluster.leader() + 1) % 3;
    let [mut admin, mut worker] = [follower; 2].map(|index| cluster.client(index));

    worker.run(&["auth worker any"]);
    worker.send("blpop jobs 0");
    await_true("the wait", || admin.info("blocked_clients") == 1);

    std::fs::write(&file, "user worker on nopass +blpop\n").unwrap();
    admin.check(&[("acl load", "OK"), ("rpush jobs secret", "1"), ("llen jobs", "1")]);
    assert!(worker.reply().starts_with("-NOPERM"));
}

#[test]
fn a_stream_of_all_data_ends_when_its_user_loses_the_command() {
    let server = Node::standalone("");
    server.run("acl setuser copier on nopass +sync");
    let mut copier = server.client();
    copier.run(&["auth copier any"]);
    copier.send("sync");
    let mut header = String::new();
    copier.0.read_line(&mut header).unwrap();
    assert!(header.starts_with("$EOF:"), "{header}");
    copier.send_raw(encode("replconf ack 0"));

    server.run("acl setuser copier -sync");
    server.run("set key confidential");
    for line in copier.0.split(b'\n').map_while(Result::ok) {
        assert!(!String::from_utf8_lossy(&line).contains("confidential"));
    }
}

#[test]
fn a_witness_requires_the_password_too() {
    let cluster = Cluster::launch(3, |index| if index == 2 { "witness = true" } else { "" });
    cluster.client(0).await_answer("acl setuser default >secret", "OK");
    cluster.client(2).check(&[("ping", "-NOAUTH")]);
}

/// Regression: such a node executed the writes of any client until it had caught up.
#[test]
#[ignore = "slow"]
fn a_node_that_restarts_or_has_a_new_disk_is_not_open_to_everybody() {
    let mut cluster = Cluster::start_with(3, |_| super::access::NODE_USER);
    cluster.client(2).await_answer("acl setuser default >secret", "OK");

    for index in 0..3 {
        cluster.kill(index);
    }
    cluster.restart(2);
    assert!(cluster.client(2).ask("ping").starts_with("-NOAUTH"));

    cluster.wipe(2);
    let mut early = ["set key 1", "config set maxclients 77"].map(|line| {
        let mut client = cluster.client(2);
        assert_eq!(client.ask("ping"), "PONG");
        client.send(line);
        client
    });
    for index in 0..2 {
        cluster.restart(index);
    }
    for client in &mut early {
        assert_ne!(client.take().ok().as_deref(), Some("OK"));
        client.await_word("ping", "NOAUTH");
    }
}

#[test]
#[ignore = "slow"]
fn an_early_login_ends_with_default_off_even_after_a_failed_setuser() {
    let mut cluster = Cluster::start(3);
    cluster.client(2).await_answer("get key", "(nil)");
    cluster.kill(2);
    cluster.leader();
    cluster.client(0).await_answer("acl setuser default off", "OK");
    for index in 0..2 {
        cluster.kill(index);
    }

    cluster.use_default_write_timeout(2);
    cluster.restart(2);
    let (mut idle, mut changer) = (cluster.client(2), cluster.client(2));
    assert_eq!(idle.ask("ping"), "PONG");
    assert!(changer.ask("acl setuser eve").starts_with('-'));

    for index in 0..2 {
        cluster.restart(index);
    }
    idle.await_word("ping", "NOAUTH");
    changer.await_word("ping", "NOAUTH");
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
