//! Runs the benchmark on nodes in separate processes. No test asserts a time.

#![cfg(feature = "replicated")]
#![expect(clippy::unwrap_used, reason = "the helpers of tests may panic")]

use std::io::Write;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

const SHORT: &str = "--seconds 1 --rounds 1";

/// A directory with two secrets and a directory `data`, and the addresses of three nodes.
struct Lab {
    temp: TempDir,
    nodes: [String; 3],
}

impl Lab {
    fn new() -> Lab {
        let temp = tempfile::tempdir().unwrap();
        std::fs::create_dir(temp.path().join("data")).unwrap();
        for name in ["secret", "other-secret"] {
            let path = temp.path().join(name);
            let mut file = strandline_disk::platform::create_private_file(&path).unwrap();
            file.write_all(name.repeat(4).as_bytes()).unwrap();
        }
        Lab { temp, nodes: [(); 3].map(|()| free_address()) }
    }

    fn start(&self, flags: &str) -> Child {
        let mut command = Command::new(env!("CARGO_BIN_EXE_durability-bench"));
        command.args(["--dir", "data"]).args(flags.split(' ')).current_dir(self.temp.path());
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    fn start_node(&self, index: usize, flags: &str) -> Child {
        self.start(&format!(
            "--listen {} --join {} {flags}",
            self.nodes[index],
            self.nodes.join(",")
        ))
    }

    /// Waits until the replica with that number has opened its store.
    fn await_replica(&self, number: usize, command: &mut Child) {
        let has_store = |session: &Path| session.join(format!("replica-{number}")).exists();
        let sessions = || self.temp.path().join("data").read_dir().unwrap().flatten();
        while !sessions().any(|session| has_store(&session.path())) {
            assert_eq!(command.try_wait().unwrap(), None);
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn is_clean(&self) -> bool {
        self.temp.path().join("data").read_dir().unwrap().count() == 0
    }
}

/// Returns an address whose port is free, as is that of its replica. The system does not pick such
/// low ports for outgoing connections, and no other test of this process gets the same.
fn free_address() -> String {
    static TAKEN: AtomicU16 = AtomicU16::new(0);
    let first = 2000 + (std::process::id() % 150) as u16 * 50;
    let is_free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let mut ports = std::iter::repeat_with(|| first + TAKEN.fetch_add(1, Relaxed));
    format!("127.0.0.1:{}", ports.find(|port| is_free(*port) && is_free(port + 10_000)).unwrap())
}

/// The replicas share the standard error of their command, so this also waits for their end.
fn finish(command: Child, code: i32, message: &str) -> Output {
    let output = command.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{message}: {output:?}");
    output
}

fn send_signal(name: &str, command: &Child) {
    let kill = format!("kill -{name} {}", command.id());
    assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());
}

#[test]
#[ignore = "slow"]
fn three_local_processes_report_each_node_and_link_a_catch_up_and_a_failover() {
    let lab = Lab::new();
    let load = "--workload ycsb-a --keys 100 --in-flight 64";
    let command = lab.start(&format!("--replicas 3 {load} {SHORT} --json --report page.html"));
    let results: Value = serde_json::from_slice(&finish(command, 0, "").stdout).unwrap();
    assert_eq!(results["rows"][0]["in_flight"], 64);

    let cluster = &results["cluster"];
    let nodes = cluster["nodes"].as_array().unwrap();
    let is_positive = |figure: &Value| figure.as_f64().unwrap() > 0.0;
    assert!(nodes.iter().all(|node| is_positive(&node["disk"]["serial"]["p50_us"])), "{cluster}");
    assert!((0..3).all(|link| is_positive(&cluster["links"][link]["round_trip_us"])), "{cluster}");
    assert!(nodes.iter().filter(|node| node["lag_bytes"][0].is_array()).count() >= 2, "{cluster}");
    assert!(is_positive(&cluster["catch_up"]["missed_bytes"]), "{cluster}");
    assert!(is_positive(&cluster["failover"]["pause_us"]), "{cluster}");

    let page = std::fs::read_to_string(lab.temp.path().join("page.html")).unwrap();
    for part in ["Lag over time", "Failover", cluster["limit"]["cause"].as_str().unwrap()] {
        assert!(page.contains(part), "{part}: {page}");
    }
    assert!(lab.is_clean());
}

#[test]
#[ignore = "slow"]
fn only_the_first_of_three_commands_prints_the_results() {
    let lab = Lab::new();
    let commands =
        [0, 1, 2].map(|node| lab.start_node(node, &format!("--secret-file secret {SHORT}")));
    let texts = commands.map(|command| String::from_utf8(finish(command, 0, "").stdout).unwrap());

    assert!(texts[0].contains("Catch-up") && texts[0].contains(&lab.nodes[2]), "{}", texts[0]);
    assert!(texts[1..].iter().all(|text| text.contains("prints the results")), "{texts:?}");
    assert!(lab.is_clean());
}

#[test]
#[ignore = "slow"]
fn a_missing_node_is_named() {
    let lab = Lab::new();
    finish(lab.start_node(0, "--join-timeout 1"), 3, &format!("no answer from {}", lab.nodes[1]));
    finish(lab.start_node(1, "--join-timeout 1"), 3, "has not connected");
    assert!(lab.is_clean());
}

#[test]
fn both_nodes_name_a_flag_in_which_they_differ() {
    let lab = Lab::new();
    let [first, second] = [(0, "--in-flight 64"), (1, "--threads 3")]
        .map(|(node, flags)| lab.start_node(node, flags));
    finish(first, 2, "its --in-flight is not set, but this node's is 64");
    finish(second, 2, "its --in-flight is 64, but this node's is not set");
    assert!(lab.is_clean());
}

#[test]
fn two_nodes_that_are_both_first_name_their_lists() {
    let lab = Lab::new();
    let [a, b, c] = &lab.nodes;
    let first = lab.start_node(0, SHORT);
    let second = lab.start(&format!("--listen {b} --join {b},{a},{c} {SHORT}"));

    finish(first, 2, &format!("node {b} does not match: its --join is {b},{a},{c}"));
    finish(second, 2, &format!("node {a} does not match: its --join is {a},{b},{c}"));
    assert!(lab.is_clean());
}

#[test]
fn a_first_node_that_cannot_listen_says_so() {
    let lab = Lab::new();
    let nodes = "192.0.2.1:7101,192.0.2.2:7101,192.0.2.3:7101";
    let flags = format!("--listen 192.0.2.1:7101 --join {nodes} --secret-file secret");
    finish(lab.start(&flags), 3, "cannot listen on 192.0.2.1:7101");
    assert!(lab.is_clean());
}

#[test]
#[cfg_attr(windows, ignore = "Windows has no signals")]
fn a_caller_with_another_secret_is_refused_and_does_not_end_the_wait() {
    let lab = Lab::new();
    let second = lab.start_node(1, "--secret-file secret");
    finish(lab.start_node(0, "--secret-file other-secret"), 3, "another secret");
    finish(lab.start_node(0, "--threads 8"), 3, "this node was started without --secret-file");

    send_signal("INT", &second);
    finish(second, 3, "interrupted");
    assert!(lab.is_clean());
}

#[test]
fn a_mistake_in_the_nodes_is_refused() {
    let lab = Lab::new();
    for (flags, advice) in [
        ("--replicas 2", "3..=7"),
        ("--replicas 3 --durability memory", "omit --durability"),
        ("--replicas 3 --join a:1,b:1,c:1", "omit --join,"),
        ("--replicas 3 --secret-file secret", "omit --secret-file,"),
        ("--replicas 3 --join-timeout 5", "omit --join-timeout,"),
        ("--replicas 3 --listen a:1", "omit --listen,"),
        ("--join a:1,b:1,c:1", "both --listen and --join"),
        ("--listen a:1", "both --listen and --join"),
        ("--listen a:1 --join a:1,b:1,c:55536", "up to 55535"),
        ("--listen a:1 --join a:1,b:1,b:10001", "needs b:10001"),
        ("--listen a:1 --join a:1,b:1", "3 to 7 nodes"),
        ("--listen a:1 --join a:1,b:1,b:1", "twice"),
        ("--listen d:1 --join a:1,b:1,c:1", "does not list d:1"),
        ("--listen a --join a,b,c", "HOST:PORT"),
        ("--listen b:1 --join a:1,b:1,c:1 --report page.html", "only a:1"),
        ("--listen 192.0.2.1:1 --join 192.0.2.1:1,192.0.2.2:1,192.0.2.3:1", "--secret-file"),
    ] {
        finish(lab.start(flags), 2, advice);
    }
    assert!(lab.is_clean());
}

#[test]
#[ignore = "slow"]
#[cfg(unix)] // Windows has no signals.
fn an_interrupt_or_a_kill_leaves_no_process_and_no_directory() {
    for signal in ["INT", "KILL"] {
        let lab = Lab::new();
        let mut command = lab.start("--replicas 3 --seconds 2 --rounds 1 --keys 100000");
        lab.await_replica(3, &mut command);
        send_signal(signal, &command);

        // This returns once the replicas have closed their standard error too.
        assert!(!command.wait_with_output().unwrap().status.success());
        assert!(lab.is_clean(), "{signal}");
    }
}

#[test]
#[ignore = "slow"]
fn the_death_of_one_command_ends_the_others() {
    let lab = Lab::new();
    let flags = "--seconds 2 --rounds 1 --keys 100000";
    let [first, second, mut third] = [0, 1, 2].map(|node| lab.start_node(node, flags));
    lab.await_replica(3, &mut third);
    third.kill().unwrap();
    third.wait_with_output().unwrap();

    for command in [first, second] {
        finish(command, 3, &format!("node {}: its process has ended", lab.nodes[2]));
    }
    assert!(lab.is_clean());
}
