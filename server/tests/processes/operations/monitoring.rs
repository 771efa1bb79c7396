//! The HTTP pages, the status of a cluster, and alerts.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;

use serde_json::Value;

use crate::common::cluster::Cluster;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{
    assert_exit, assert_has, await_answer, await_file, clean_command, own_port, strandline,
};

/// Returns the status code and the body. `headers` are complete lines.
pub(super) fn get(port: u16, path: &str, headers: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.write_all(format!("GET {path} HTTP/1.0\r\n{headers}\r\n").as_bytes()).unwrap();
    let response = std::io::read_to_string(stream).unwrap();
    (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

fn await_page(port: u16, path: &str, expected: &str) -> String {
    await_answer(path, || Some(get(port, path, "").1), |body| body.contains(expected))
}

/// Creates a script that runs in its own directory. A child writes it, because a descriptor of this
/// process could leak into another test's child and make the file busy.
pub(super) fn script(dir: &Directory, body: &str) -> PathBuf {
    let (path, text) = (dir.sibling("script"), format!("#!/bin/sh\ncd \"${{0%/*}}\"\n{body}\n"));
    let write = ["-c", "printf %s \"$1\" >\"$0\"; chmod +x \"$0\"", path.to_str().unwrap(), &text];
    assert!(clean_command("sh").args(write).status().unwrap().success());
    path
}

pub(super) fn assert_documented(metrics: &str) {
    let reference = include_str!("../../../../docs/server/reference/metrics.md");
    for line in metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        let (name, kind) = line.split_once(' ').unwrap();
        assert!(reference.contains(&format!("| `{name}` | {kind} |")), "{line} is not documented");
    }
}

#[test]
fn a_standalone_server_serves_every_page_despite_idle_connections() {
    let http = own_port();
    let server = Node::standalone(&format!("--http 127.0.0.1:{http}"));
    assert_eq!(server.client().ask("set key value"), "OK");
    let _idle: Vec<_> = (0..100).map(|_| TcpStream::connect(("127.0.0.1", http))).collect();
    for path in ["/", "/main.js", "/livez", "/readyz", "/history.json?from=5"] {
        assert_eq!(get(http, path, "").0, 200, "{path}");
    }
    assert_eq!((get(http, "/nothing", "").0, get(http, "/history.json?x", "").0), (404, 400));
    assert_eq!(get(http, "/status.json", "Host: attacker.example\r\n").0, 401);
    let status: Value = serde_json::from_str(&get(http, "/status.json", "").1).unwrap();
    assert_eq!(status["groups"][0]["keys"], 1);
    assert_documented(&await_page(
        http,
        "/metrics",
        "strandline_commands_total{command=\"set\"} 1",
    ));
}

#[test]
fn a_server_in_memory_reports_that_it_is_not_durable_and_stays_ready() {
    let memory = tempfile::tempdir_in("/dev/shm").ok().filter(|_| !strandline_disk::is_portable());
    let Some(memory) = memory else {
        return eprintln!("skipped: a server in memory, which needs /dev/shm");
    };
    let dir = Directory::new();
    std::os::unix::fs::symlink(memory.path(), &dir.0).unwrap();
    let http = own_port();
    let _server = Node::standalone_in(dir, &format!("--http 127.0.0.1:{http}"), |_| {});

    let summary = "All is well for now, but the disk of this server is not durable: a power cut";
    await_page(http, "/status.json", summary);
    await_page(http, "/status.json", "disk-not-durable/node-0");
    assert_eq!(get(http, "/readyz", "").0, 200);
}

#[test]
fn a_public_port_needs_a_user_who_may_run_info() {
    let flags = format!("--http 0.0.0.0:{}", own_port());
    assert_exit(
        strandline(&Directory::new(), &format!("config check {flags}")),
        2,
        "--requirepass",
    );
    let http = own_port();
    let server = Node::standalone(&format!("--http 0.0.0.0:{http} --requirepass tide"));
    let mut admin = server.client();
    admin.ask("auth tide");
    for user in ["ann on >a +info", "bob on >b +get", "eve on nopass +info"] {
        assert_eq!(admin.ask(&format!("acl setuser {user}")), "OK");
    }
    // In order: default:tide, ann:a, default:wrong, bob:b, eve:x and garbage.
    let logins =
        ["ZGVmYXVsdDp0aWRl", "YW5uOmE=", "ZGVmYXVsdDp3cm9uZw==", "Ym9iOmI=", "ZXZlOng=", "!"];
    let code = |login| get(http, "/metrics", &format!("Authorization: Basic {login}\r\n")).0;
    assert_eq!(logins.map(code), [200, 200, 401, 401, 401, 401]);
    let paths = ["/", "/status.json", "/history.json", "/livez", "/readyz"];
    assert_eq!(paths.map(|path| get(http, path, "").0), [401, 401, 401, 200, 200]);

    // Guessing is throttled, which affects neither the probes nor a later login.
    await_answer("a guess", || Some(code(logins[2]).to_string()), |code| code == "429");
    assert_eq!(get(http, "/livez", "").0, 200);
    await_answer("a login", || Some(code(logins[0]).to_string()), |code| code == "200");
}

/// Answers one request with `status`, and returns its body.
fn receive_webhook(listener: &TcpListener, status: u16) -> Value {
    let mut reader = BufReader::new(listener.accept().unwrap().0);
    let head = (&mut reader).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
    let len = head.filter_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).last();
    let body = serde_json::from_reader((&mut reader).take(len.unwrap())).unwrap();
    write!(reader.get_mut(), "HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n").unwrap();
    body
}

#[test]
fn notify_test_reports_each_channel_without_revealing_the_url() {
    let (dir, listener) = (Directory::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    let url = format!("http://{}/secret-token", listener.local_addr().unwrap());
    let arguments = format!("notify test --notify-script script --notify-webhook {url}");
    for (body, status, code, expected) in [
        ("cat >input", 200, 0, "notify-script: delivered\nnotify-webhook: delivered"),
        ("echo no pager >&2; exit 3", 200, 1, "exit status: 3: no pager"),
        ("true", 302, 1, "notify-webhook: failed: the server answered 302 Found"),
    ] {
        script(&dir, body);
        let (outcome, posted) = std::thread::scope(|scope| {
            let posted = scope.spawn(|| receive_webhook(&listener, status));
            (strandline(&dir, &arguments), posted.join().unwrap())
        });
        assert!(outcome.0 == code && outcome.1.contains(expected), "{outcome:?}");
        assert_eq!(posted["type"], "test");
    }
    await_file(&dir.sibling("input"), "\"type\":\"test\"");
    drop(listener);
    let (code, output) = strandline(&dir, &arguments);
    assert!(code == 1 && !output.contains("secret-token"), "{output}");
    assert_eq!(strandline(&dir, "notify test").0, 2);
    assert_eq!(strandline(&dir, "notify test --notify-script missing").0, 2);
}

#[test]
#[ignore = "slow"]
fn a_dead_leader_is_reported_once_and_a_hanging_script_stalls_no_write() {
    let (scripts, https) = (Directory::new(), [own_port(), own_port(), own_port()]);
    let script = script(&scripts, "cat >>alerts; while [ ! -e resume ]; do sleep 0.05; done");
    let mut cluster = Cluster::start_with(3, |index| {
        let http = https[index];
        format!("election-ms = 1000\nhttp = '127.0.0.1:{http}'\nnotify-script = {script:?}")
    });
    let leader = cluster.leader();
    for http in https {
        await_page(http, "/status.json", "All is well: 3 nodes are up");
        await_page(http, "/history.json", "time_s");
    }
    cluster.kill(leader);
    await_file(&scripts.sibling("alerts"), "node-down");
    let other = (leader + 1) % 3;
    cluster.client(other).await_answer("set key value", "OK");
    std::fs::write(scripts.sibling("resume"), "").unwrap();
    let dead = format!("strandline_node_up{{node=\"{}\"}} 0", leader + 1);
    await_page(https[other], "/metrics", &dead);
    assert_documented(&get(https[cluster.leader()], "/metrics", "").1);

    cluster.restart(leader);
    await_file(&scripts.sibling("alerts"), "node-up");
    let alerts = await_file(&scripts.sibling("alerts"), "");
    let of_leader = alerts.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let condition = format!("down/node-{}", leader + 1);
    let of_leader: Vec<_> = of_leader.filter(|alert| alert["condition"] == *condition).collect();
    assert!(matches!(&of_leader[..], [down, up] if up["ends"] == down["id"]), "{alerts}");
    await_page(https[leader], "/status.json", "node-down");
    assert_has(cluster.admin(other, "status --json").1, "\"summary\"");

    for index in (0..3).filter(|index| *index != other) {
        cluster.kill(index);
    }
    await_page(https[other], "/readyz", "leader: this node knows no leader");
    assert_eq!(get(https[other], "/livez", "").0, 200);
}

#[test]
fn the_status_and_the_metrics_list_every_backlog() {
    let http = own_port();
    let _server = Node::standalone(&format!("--http 127.0.0.1:{http}"));
    let metrics = await_page(http, "/metrics", "strandline_backlog_size{");
    assert_documented(&metrics);

    let status: Value = serde_json::from_str(&get(http, "/status.json", "").1).unwrap();
    let backlogs = status["nodes"][0]["report"]["backlogs"].as_array().unwrap();
    let table = include_str!("../../../../docs/internals/architecture.md");
    for name in backlogs.iter().map(|backlog| backlog["name"].as_str().unwrap()) {
        assert!(table.contains(&format!("| `{name}` |")), "{name} is not documented");
        assert!(metrics.contains(&format!("backlog=\"{name}\"")), "{name} has no metric");
    }
    assert_eq!(backlogs.len(), 10, "only the archive is missing");
}

#[test]
fn a_new_leader_deletes_expired_keys_although_nobody_writes() {
    let mut cluster = Cluster::start_with(3, |_| "active-expire = 'no'");
    let old = cluster.leader();
    cluster.client(old).await_answer("set timer 1 px 1", "OK");
    cluster.kill(old);

    let others: Vec<_> = (0..3).filter(|index| *index != old).collect();
    for index in &others {
        assert_eq!(cluster.client(*index).ask("config set active-expire yes"), "OK");
    }
    cluster.client(cluster.leader_among(&others)).await_answer("dbsize", "0");
}
