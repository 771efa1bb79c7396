//! Settings on the command line and in Redis's files, and commands that must not fake success.

use std::fs;

use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{
    assert_exit, await_file, binary_path, clean_command, is_available, strandline,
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
fn weak_durability_is_announced_in_json_logs() {
    let server = Node::standalone("--durability memory --logfile log --log-format json");
    let log = await_file(&server.dir.sibling("log"), "loses acknowledged writes");
    let warning = log.lines().find(|line| line.contains("loses acknowledged")).unwrap();
    assert_eq!(serde_json::from_str::<serde_json::Value>(warning).unwrap()["level"], "WARN");
}

#[test]
fn only_a_build_without_optimisation_warns_about_its_speed() {
    let server = Node::standalone("--logfile log");
    let log = await_file(&server.dir.sibling("log"), "accepting connections");
    let is_debug_build = binary_path().ends_with("/debug/strandline");
    assert_eq!(log.contains("this build is not optimised"), is_debug_build, "{log}");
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
#[ignore = "slow"]
fn the_memory_budget_follows_the_cgroup_limit_and_maxmemory() {
    const LIMIT: &str = "mount -t tmpfs limits /sys/fs/cgroup && \
                         echo 134217728 > /sys/fs/cgroup/memory.max";
    if is_available(&format!("unshare -rm sh -c '{LIMIT}'")) {
        let dir = Directory::new();
        let script = format!("{LIMIT} && exec $0 serve --port 0 --logfile log");
        let mut command = clean_command("unshare");
        command.args(["-rm", "sh", "-c", &script, binary_path()]);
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
fn files_are_read_as_windows_saves_them() {
    let dir = Directory::new();
    let utf16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    fs::write(dir.sibling("redis.conf"), utf16("\u{feff}aclfile users.acl\r\n")).unwrap();

    fs::write(dir.sibling("users.acl"), "\u{feff}user ann on >cr\u{e8}me +@all\r\n").unwrap();
    assert_exit(strandline(&dir, "config check redis.conf"), 0, "");
    fs::write(dir.sibling("users.acl"), b"# cr\xe8me\r\nuser ann on >cr\xe8me\r\n").unwrap();
    let (code, output) = strandline(&dir, "config check redis.conf");
    assert!(code != 0 && output.contains("line 2: it has bytes that are not valid"), "{output}");
}

#[test]
fn a_control_character_in_a_setting_is_escaped_in_info() {
    let node = Node::sharded("--zone a\x1bb");
    assert!(node.ask("info server").contains(r"availability_zone:a\x1bb"));
}
