//! Settings on the command line and in Redis's files, and commands that must not fake success.

use std::fs;

use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{
    assert_exit, await_file, clean_command, is_available, own_port, strandline,
};

#[test]
fn flags_are_written_as_for_redis_server() {
    let dir = Directory::new();
    fs::write(dir.sibling("redis.conf"), "timeout 5\nmaxclients 6\n").unwrap();
    let flags = "--maxclients 7 --bind * -::* --slaveof db1 6379 --insecure --appendonly yes \
                 --slowlog-log-slower-than -1 --listen 127.0.0.1:1 --port 2 --bind * -::* --json";
    let output = assert_exit(strandline(&dir, &format!("config show redis.conf {flags}")), 0, "");
    let shown: serde_json::Value = serde_json::from_str(&output).unwrap();
    for (name, value) in [
        ("timeout", "5"),
        ("maxclients", "7"),
        ("bind", "* -::*"),
        ("replicaof", "db1 6379"),
        ("insecure", "yes"),
        ("slowlog-log-slower-than", "-1"),
        ("port", "2"),
    ] {
        assert_eq!(shown[name], value, "{name}");
    }
    assert_eq!(strandline(&dir, "serve --prot 1").0, 2);
    assert!(strandline(&dir, "completions bash").1.contains("--tls-port"));
}

#[test]
fn the_stock_file_of_debian_starts_a_durable_server() {
    if !is_available("test -r /etc/redis/redis.conf") {
        return;
    }
    let flags = "--config /etc/redis/redis.conf --pidfile pid --logfile log --daemonize no";
    let server = Node::standalone(flags);
    assert_eq!(server.client().ask("config get durability"), "durability disk");
    let log = await_file(&server.dir.sibling("log"), "have no effect");
    assert!(log.contains("appendfsync"), "{log}");
}

#[test]
fn weak_durability_is_announced_in_json_logs() {
    let server = Node::standalone("--durability memory --logfile log --log-format json");
    let log = await_file(&server.dir.sibling("log"), "loses acknowledged writes");
    let warning = log.lines().find(|line| line.contains("loses acknowledged")).unwrap();
    assert_eq!(serde_json::from_str::<serde_json::Value>(warning).unwrap()["level"], "WARN");
}

#[test]
fn ignored_settings_are_announced() {
    let server = Node::standalone("--tls-cert-file server.pem --logfile log");
    await_file(
        &server.dir.sibling("log"),
        "tls-cert-file is ignored: it applies only with tls-port",
    );
    assert_eq!(server.client().ask("config set stale-read-max-ms 7"), "OK");
    await_file(&server.dir.sibling("log"), "stale-read-max-ms is ignored");
}

#[test]
fn the_server_does_not_start_empty_next_to_the_data_of_redis() {
    for name in ["dump.rdb", "appendonly.aof", "appendonlydir"] {
        let dir = Directory::new();
        fs::create_dir(&dir.0).unwrap();
        fs::write(dir.0.join(name), "REDIS0009").unwrap();
        assert_exit(strandline(&dir, "serve --dir data --port 0"), 3, name);
        assert_eq!(fs::read_dir(&dir.0).unwrap().count(), 1, "no store was created");
    }
}

#[test]
fn unimplemented_effects_are_refused() {
    let server = Node::standalone("");
    let mut client = server.client();
    for command in [
        "bgsave",
        "module load search.so",
        "bgrewriteaof",
        "debug reload",
        "debug flushall",
        "config rewrite",
        "config set maxmemory-policy allkeys-lru",
        "config set maxmemory 1kb",
        "config set replica-priority 0",
        "config set lua-time-limit 10",
        "config set client-output-buffer-limit \"master 1mb 0 0\"",
        "config set proto-max-bulk-len 1kb",
    ] {
        let reply = client.ask(command);
        assert!(reply.starts_with("-ERR"), "{command}: {reply}");
    }
    assert_eq!(client.ask("lastsave"), "0");
    assert!(!client.ask("module list").starts_with('-'));
    assert_eq!(client.ask("config set appendfsync everysec hz 20"), "OK");
    assert_eq!(client.ask("config get durability"), "durability disk");
}

#[test]
fn proto_max_bulk_len_limits_an_argument_to_at_most_the_largest_value() {
    let server = Node::standalone("--proto-max-bulk-len 512mb");
    let mut client = server.client();
    assert_eq!(client.ask("config get proto-max-bulk-len"), "proto-max-bulk-len 33554432");

    assert_eq!(client.ask("config set proto-max-bulk-len 1mb"), "OK");
    let echo = |len: usize| format!("*2\r\n$4\r\necho\r\n${len}");
    let longest = "x".repeat(1 << 20);
    assert!(client.ask(&format!("{}\r\n{longest}", echo(longest.len()))) == longest);
    assert!(client.ask(&echo(longest.len() + 1)).ends_with("over the limit of 1048576 bytes"));
}

#[test]
fn the_memory_budget_follows_the_cgroup_limit_and_maxmemory() {
    const LIMIT: &str = "mount -t tmpfs limits /sys/fs/cgroup && \
                         echo 134217728 > /sys/fs/cgroup/memory.max";
    if is_available(&format!("unshare -rm sh -c '{LIMIT}'")) {
        let dir = Directory::new();
        let script = format!("{LIMIT} && exec $0 serve --port 0 --logfile log");
        let mut command = clean_command("unshare");
        command.args(["-rm", "sh", "-c", &script, env!("CARGO_BIN_EXE_strandline")]);
        command.current_dir(dir.sibling(""));
        let server = Node::adopt(dir, &mut command);
        await_file(&server.dir.sibling("log"), "the memory budget is 64 MiB");
    }

    // The WAL buffers keep the size that they got at startup, so start with a moderate budget.
    let server = Node::standalone("--maxmemory 256mb");
    let mut client = server.client();
    assert_eq!(client.ask("config set maxmemory 16mb"), "OK");
    // Zeros take no space, so the keys get the inverse of a string of zeros.
    assert_eq!(client.ask("setrange key0 200000 x"), "200001");
    for number in 1..200 {
        assert_eq!(client.ask(&format!("bitop not key{number} key0")), "200001");
    }
    assert_eq!(client.info("maxmemory"), 16 << 20);
    assert!(client.info("used_memory_engine") < 16 << 20);
    assert_eq!(client.ask("dbsize"), "200", "the budget does not limit the data");
}

#[test]
fn passwords_do_not_leak() {
    let flags = "--requirepass tide-1 --masterauth=tide-2 --logfile log --loglevel debug \
                 --slowlog-log-slower-than 0";
    let server = Node::standalone(flags);
    let mut client = server.client();
    for command in ["auth tide-1", "config set requirepass tide-3", "auth default tide-3"] {
        assert_eq!(client.ask(command), "OK", "{command}");
    }
    let arguments = fs::read_to_string(format!("/proc/{}/cmdline", server.pid())).unwrap();
    let log = fs::read_to_string(server.dir.sibling("log")).unwrap();
    let shown = strandline(&server.dir, &format!("config show {flags}")).1;
    for text in [arguments, log, shown, client.ask("slowlog get -1"), client.ask("info all")] {
        assert!(!text.is_empty() && !text.contains("tide-"), "{text}");
    }
}

#[test]
fn a_replica_is_listed_and_promoted_under_its_announced_address() {
    let (primary, port) = (Node::standalone(""), own_port());
    let follow = format!("--replicaof 127.0.0.1 {}", primary.port);
    let _far = Node::standalone(&format!(
        "{follow} --replica-announce-ip a.invalid --replica-announce-port 7"
    ));
    let _near =
        Node::standalone(&format!("{follow} --port {port} --replica-announce-ip localhost"));

    let mut client = primary.client();
    client.await_word("info replication", "ip=a.invalid,port=7,state=online");
    client.await_word("info replication", &format!("ip=localhost,port={port},state=online"));
    assert_eq!(client.ask(&format!("failover to localhost {port} timeout 60000")), "OK");
}
