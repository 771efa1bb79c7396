//! Runs the fuzzer as a program of its own. The tests of `strandline fuzz` cover the flags of the
//! simulated disk, and `power_cut.py` runs `disk` under power cuts.

#![allow(clippy::unwrap_used)]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::Value;

#[test]
fn the_printed_command_replays_a_loss() {
    let find_loss = |flags: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_crash-fuzzer"));
        let output = command.args(flags.split_whitespace()).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        String::from_utf8(output.stdout).unwrap().split_once("FAILED").unwrap().1.to_owned()
    };

    let found = find_loss("--ignore-fsync --seed 1 --seconds 600");
    let features = if cfg!(feature = "replicated") { " --features replicated" } else { "" };
    let command = format!("cargo run --release -p crash-fuzzer{features} -- ");
    let (_, flags) = found.split_once(&command).unwrap();
    assert_eq!(find_loss(flags), found);
}

#[test]
fn the_replay_of_a_crash_that_does_not_exist_fails() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_crash-fuzzer"));
    let output = command.args("--seed 1 --programs 1 --crash 999999".split(' ')).output().unwrap();

    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("has no crash 999999"), "{output:?}");
}

/// A fuzzer in the background, which is killed at the end of the test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Running {
    fn start(flags: &str, dir: Option<&Path>) -> Running {
        let mut command = Command::new(env!("CARGO_BIN_EXE_crash-fuzzer"));
        command.args(flags.split(' ')).arg("--json");
        if let Some(dir) = dir {
            command.arg("--dir").arg(dir);
        }
        Running(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
    }

    /// Starts a witness, and returns its address too.
    fn witness() -> (Running, String) {
        Running::witness_on("127.0.0.1")
    }

    fn witness_on(host: &str) -> (Running, String) {
        let mut witness = Running::start(&format!("witness --listen {host}:0"), None);
        let ready: Value = serde_json::from_str(&first_line(&mut witness.0.stdout)).unwrap();
        (witness, ready["address"].as_str().unwrap().into())
    }

    /// Starts a run, and waits until its witness knows of writes.
    fn witnessed(address: &str, dir: &Path) -> Running {
        Running::witnessed_with("--mib 16", address, dir)
    }

    fn witnessed_with(flags: &str, address: &str, dir: &Path) -> Running {
        std::fs::create_dir_all(dir).unwrap();
        let mut run = Running::start(&format!("disk {flags} --witness {address}"), Some(dir));
        let line = first_line(&mut run.0.stderr);
        assert!(line.contains("cut the power"), "{line}");
        run
    }

    /// Returns the exit code, the result and the errors. The child of a run shares its standard
    /// error, so this also waits for the end of that child.
    fn end(mut self) -> (Option<i32>, Value, String) {
        let output = std::io::read_to_string(self.0.stdout.take().unwrap()).unwrap();
        let errors = std::io::read_to_string(self.0.stderr.take().unwrap()).unwrap();
        (self.0.wait().unwrap().code(), serde_json::from_str(&output).unwrap_or_default(), errors)
    }

    #[cfg(unix)]
    fn terminate(&self) {
        let signal = format!("kill -TERM {}", self.0.id());
        assert!(Command::new("sh").args(["-c", &signal]).status().unwrap().success());
    }

    fn kill(mut self) {
        self.0.kill().unwrap();
        self.end();
    }

    #[track_caller]
    fn has_result(self, code: i32) -> Value {
        let (found, result, errors) = self.end();
        assert_eq!(found, Some(code), "{result} {errors}");
        result
    }

    #[track_caller]
    fn cannot_run(self, reason: &str) {
        let (code, result, errors) = self.end();
        assert!(code == Some(3) && errors.contains(reason), "{code:?} {result} {errors}");
        assert!(result.is_null(), "an error has no verdict: {result}");
    }
}

/// The error of a verification that finds an intact store, but no sign of a power cut under load.
const INTACT: &str = "no verdict: the store has all";

fn first_line(pipe: &mut Option<impl Read>) -> String {
    let mut line = String::new();
    BufReader::with_capacity(1, pipe.as_mut().unwrap()).read_line(&mut line).unwrap();
    line
}

fn names_in(dir: &Path) -> Vec<String> {
    dir.read_dir().unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[test]
fn a_run_on_a_real_disk_passes_and_leaves_other_files_alone() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    std::fs::write(dir.join("store"), "the user's").unwrap();

    let (code, _, errors) = Running::start("disk --seconds 1", Some(&dir.join("dta"))).end();
    assert!(code == Some(2) && errors.contains("name an existing directory"), "{errors}");
    Running::start("disk --mib 16000000", Some(dir)).cannot_run("free some space");
    let result = Running::start("disk --seconds 1", Some(dir)).has_result(0);
    assert!(result["acknowledged"].as_u64() > Some(0) && result["kills"].as_u64() > Some(0));
    assert_eq!(names_in(dir), ["store"]);
    assert_eq!(std::fs::read_to_string(dir.join("store")).unwrap(), "the user's");
}

#[test]
#[cfg(unix)] // On Windows, creating a symbolic link needs a privilege.
fn a_verification_gives_a_true_verdict_or_an_error() {
    let temp = tempfile::tempdir().unwrap();
    let dir = &temp.path().join("data");
    let (_witness, address) = Running::witness();
    let verify = |address: &str, dir: &Path| {
        Running::start(&format!("disk --verify --witness {address}"), Some(dir))
    };

    Running::witnessed(&address, dir).kill();
    Running::start("disk", Some(dir)).cannot_run("add --verify");
    verify(&address, temp.path()).cannot_run("check --dir");
    let (_restarted, other_address) = Running::witness();
    verify(&other_address, dir).cannot_run("does not know this run");

    verify(&address, dir).cannot_run(INTACT);

    // A new run must refuse before it removes the store, and nothing may write through a link.
    let mine = dir.join("strandline-fuzz-disk/mine");
    std::fs::write(&mine, "the user's").unwrap();
    Running::start("disk", Some(dir)).cannot_run("has not created");
    let link = dir.join("strandline-fuzz-disk/store/link");
    std::os::unix::fs::symlink(&mine, &link).unwrap();
    verify(&address, dir).cannot_run("has not created");

    let mark = dir.join("strandline-fuzz-disk/passed");
    std::fs::remove_file(&link).unwrap();
    std::fs::remove_file(&mark).unwrap();
    std::fs::hard_link(&mine, &mark).unwrap();
    std::fs::hard_link(&mine, dir.join("strandline-fuzz-disk/probe")).unwrap();
    std::fs::hard_link(&mine, temp.path().join("mine")).unwrap();
    verify(&address, dir).cannot_run(INTACT);

    // The store first loses its files, and then the whole directory vanishes.
    let store = dir.join("strandline-fuzz-disk/store");
    std::fs::remove_dir_all(&store).unwrap();
    std::fs::create_dir(&store).unwrap();
    for message in ["does not open", "has vanished"] {
        let failed = verify(&address, dir).has_result(1);
        assert!(failed["failure"]["message"].as_str().unwrap().contains(message), "{failed}");
        assert!(failed["lost"] == failed["acknowledged"] && failed["oldest_lost_ms"].is_u64());
        let blames_user = failed["warnings"].to_string().contains("if you have removed");
        assert_eq!(blames_user, message == "has vanished", "{failed}");
        let _ = std::fs::remove_dir_all(dir);
    }
    assert_eq!(std::fs::read_to_string(temp.path().join("mine")).unwrap(), "the user's");
}

#[test]
fn a_run_that_has_ended_before_the_power_cut_gets_no_verdict() {
    let temp = tempfile::tempdir().unwrap();
    let (_witness, address) = Running::witness();
    let start = |flags: &str| {
        Running::start(&format!("disk --witness {address} {flags}"), Some(temp.path()))
    };

    start("--seconds 1").has_result(0);
    start("--verify").cannot_run("the run had ended by itself");

    Running::witnessed(&address, temp.path()).kill();
    start("--verify").cannot_run(INTACT);
}

#[test]
fn a_record_that_was_never_verified_is_replaced_only_on_request() {
    let temp = tempfile::tempdir().unwrap();
    let dir = &temp.path().join("data");
    let (_witness, address) = Running::witness();
    let start =
        |flags: &str| Running::start(&format!("disk --witness {address} {flags}"), Some(dir));

    // The disk loses the whole directory. The user creates it again, and forgets `--verify`.
    Running::witnessed(&address, dir).kill();
    std::fs::remove_dir_all(dir).unwrap();
    std::fs::create_dir(dir).unwrap();
    start("--mib 16").cannot_run("never verified");
    std::fs::remove_dir_all(dir).unwrap();
    assert!(start("--verify").has_result(1)["lost"].as_u64() > Some(0));

    Running::witnessed(&address, dir).kill();
    Running::witnessed_with("--mib 16 --replace", &address, dir).kill();
    start("--verify").cannot_run(INTACT);
}

/// A sync of a large write acknowledges nothing for a long time, in which a small volatile cache
/// empties. `power_cut.py --cache-cuts` measures how often the load catches such a cache.
#[test]
fn nearly_all_writes_that_a_witness_hears_of_are_small() {
    const BULK_WRITERS: usize = 8;
    let temp = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let flags = format!("disk --mib 16 --seed 1 --witness {}", listener.local_addr().unwrap());
    let run = Running::start(&flags, Some(temp.path()));
    let (stream, _) = listener.accept().unwrap();

    let mut reports = BufReader::new(&stream).lines().map(|line| {
        (&stream).write_all(b"\"Recorded\"\n").unwrap();
        let request: Value = serde_json::from_str(&line.unwrap()).unwrap();
        let counts = request["Synced"]["counts"].as_array().cloned().unwrap_or_default();
        counts.iter().map(|count| count.as_u64().unwrap()).collect::<Vec<_>>()
    });
    let counts = reports.find(|counts| counts.iter().sum::<u64>() >= 1000).unwrap();

    assert!(counts[..BULK_WRITERS].iter().sum::<u64>() <= 20, "{counts:?}");
    run.kill();
}

#[test]
#[cfg(unix)] // On Windows, a listener on `[::]` accepts only IPv6.
fn a_run_from_another_address_does_not_replace_a_record() {
    // IPv4 and IPv6 give this machine two addresses.
    if TcpListener::bind("[::1]:0").is_err() {
        return;
    }
    let (_witness, address) = Running::witness_on("[::]");
    let (_, port) = address.rsplit_once(':').unwrap();
    let [ours, theirs] = ["127.0.0.1", "[::1]"].map(|host| format!("{host}:{port}"));

    let temp = tempfile::tempdir().unwrap();
    let [dir, aside] = ["data", "aside"].map(|name| temp.path().join(name));
    let verify =
        |address: &str| Running::start(&format!("disk --verify --witness {address}"), Some(&dir));
    let crash = |address: &str| Running::witnessed(address, &dir).kill();
    let bring_back = || {
        std::fs::remove_dir_all(&dir).unwrap();
        std::fs::rename(&aside, &dir).unwrap();
    };

    crash(&ours);
    std::fs::rename(&dir, &aside).unwrap();
    verify(&theirs).cannot_run("only from the address");
    crash(&theirs);
    bring_back();
    verify(&ours).cannot_run(INTACT);

    // The machine gets a new address, and its disk then goes back to the verified run.
    std::fs::rename(&dir, &aside).unwrap();
    Running::witnessed_with("--mib 16 --replace", &theirs, &dir).kill();
    bring_back();
    verify(&theirs).cannot_run("knows another run");
}

#[test]
#[cfg(unix)] // Windows has no limit that a test could lower.
fn a_low_limit_on_open_files_is_no_finding() {
    let temp = tempfile::tempdir().unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", r#"ulimit -n 14 && exec "$0" disk --json --mib 16 --dir "$1""#]);
    command.arg(env!("CARGO_BIN_EXE_crash-fuzzer")).arg(temp.path());

    let run = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    Running(run).cannot_run("Too many open files");
}

#[test]
#[cfg(unix)] // Windows has no signals.
fn a_run_cleans_up_after_a_signal_and_stops_without_its_witness() {
    let temp = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(|name| temp.path().join(name));
    let (witness, address) = Running::witness();
    let abandoned = Running::witnessed(&address, &second);

    // On a busy machine, the signal can find the writes blocked. The run then keeps its store.
    assert!((0..10).any(|_| {
        let interrupted = Running::witnessed_with("--mib 16 --replace", &address, &first);
        interrupted.terminate();
        interrupted.cannot_run("interrupted");
        !first.join("strandline-fuzz-disk").exists()
    }));
    let _ = std::fs::remove_dir(&first);
    Running::start(&format!("disk --verify --witness {address}"), Some(&first))
        .cannot_run("knows no run");

    drop(witness);
    abandoned.cannot_run("does not answer");
    assert_eq!(names_in(temp.path()), ["second"]);
    assert!(second.join("strandline-fuzz-disk/unwitnessed").exists());
}

/// A witness that never answers blocks the main thread for 30 s, as a hung disk would.
#[test]
#[ignore = "slow"]
#[cfg(unix)] // Windows has no signals.
fn a_signal_ends_a_run_that_is_blocked() {
    let temp = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let flags = format!("disk --verify --witness {}", listener.local_addr().unwrap());
    let run = Running::start(&flags, Some(temp.path()));
    let _connection = listener.accept().unwrap();

    run.terminate();
    run.cannot_run("the files of the run are left");
}

#[test]
fn the_witness_drops_a_stranger_that_sends_too_much() {
    let (_witness, address) = Running::witness();
    let mut stream = TcpStream::connect(&address).unwrap();
    assert!((0..1000).any(|_| stream.write_all(&[b' '; 64 << 10]).is_err()));

    let temp = tempfile::tempdir().unwrap();
    Running::start(&format!("disk --verify --witness {address}"), Some(temp.path()))
        .cannot_run("holds none; check --dir");
}

#[cfg(not(feature = "replicated"))]
#[test]
fn a_build_without_replication_names_the_command_that_has_it() {
    let (code, _, errors) = Running::start("disk --replicas 3", None).end();
    let command = "cargo run --release -p crash-fuzzer --features replicated -- disk --replicas 3";
    assert!(code == Some(2) && errors.contains(command), "{code:?} {errors}");
}

#[cfg(feature = "replicated")]
mod replicas {
    use super::*;

    const FLAGS: &str = "--replicas 3 --mib 16";

    #[test]
    #[ignore = "slow"]
    fn a_run_passes_and_removes_its_directory() {
        let temp = tempfile::tempdir().unwrap();
        let result = Running::start(&format!("disk {FLAGS} --seconds 5"), Some(temp.path()));
        let result = result.has_result(0);

        for count in ["acknowledged", "kills", "current_reads"] {
            assert!(result[count].as_u64() > Some(0), "{count}: {result}");
        }
        assert_eq!(result["full_checks"], 3);
        assert!(names_in(temp.path()).is_empty());
    }

    #[test]
    #[ignore = "slow"]
    fn a_verification_names_each_lost_replica() {
        let temp = tempfile::tempdir().unwrap();
        let (_witness, address) = Running::witness();
        let verify = |flags: &str| {
            Running::start(&format!("disk --witness {address} {flags}"), Some(temp.path()))
        };
        let store = temp.path().join("strandline-fuzz-disk/store");

        Running::witnessed_with(FLAGS, &address, temp.path()).kill();
        verify("--verify --replicas 3").cannot_run(INTACT);
        assert_eq!(verify("--verify --replicas 5").end().0, Some(2));

        let cases: [(&str, &[u32]); 5] = [
            ("3/groups/1/log", &[3]),
            ("3/groups", &[3]),
            ("3", &[3]),
            ("2", &[2, 3]),
            ("1", &[1, 2, 3]),
        ];
        for (removed, nodes) in cases {
            std::fs::remove_dir_all(store.join(removed)).unwrap();
            let failed = verify("--verify").has_result(1);

            let message = failed["failure"]["message"].as_str().unwrap();
            for node in 1..=3 {
                let is_named = message.contains(&format!("node {node} has lost its replica"));
                assert_eq!(is_named, nodes.contains(&node), "{removed}: {failed}");
            }
            assert_eq!(failed["lost"] == failed["acknowledged"], nodes.len() == 3, "{failed}");
            assert!(!store.join(removed).exists(), "a node was started");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    #[ignore = "slow"]
    fn a_verification_names_a_replica_that_has_gone_back() {
        let temp = tempfile::tempdir().unwrap();
        let (_witness, address) = Running::witness();
        let verify =
            || Running::start(&format!("disk --verify --witness {address}"), Some(temp.path()));
        let replica = temp.path().join("strandline-fuzz-disk/store/3");
        let older = temp.path().join("older");

        // The nodes are paused, so that the copy is consistent. They then write for a while.
        let run = Running::witnessed_with(FLAGS, &address, temp.path());
        let id = run.0.id();
        let nodes = format!("$(grep -ls '^PPid:.{id}$' /proc/[0-9]*/status | cut -d/ -f3)");
        let script = format!(
            r#"sleep 1; n={nodes}; kill -STOP $n; sleep 0.3; cp -r "$0" "$1"; kill -CONT $n; sleep 8"#
        );
        let copied = Command::new("sh").args(["-c", &script]).arg(&replica).arg(&older).status();
        assert!(copied.unwrap().success());
        run.kill();
        verify().cannot_run(INTACT);

        std::fs::remove_dir_all(&replica).unwrap();
        std::fs::rename(&older, &replica).unwrap();
        let failed = verify().has_result(1);
        let message = failed["failure"]["message"].as_str().unwrap();
        assert!(message.starts_with("node 3 has gone back"), "{failed}");
    }

    #[cfg(target_os = "linux")]
    #[test]
    #[ignore = "slow"]
    fn a_paused_node_does_not_outlive_the_run() {
        for signal in ["INT", "KILL"] {
            let temp = tempfile::tempdir().unwrap();
            let (_witness, address) = Running::witness();
            let run = Running::witnessed_with(FLAGS, &address, temp.path());

            let id = run.0.id();
            let nodes = format!("$(grep -ls '^PPid:.{id}$' /proc/[0-9]*/status | cut -d/ -f3)");
            let script = format!("kill -STOP {nodes}; kill -{signal} {id}");
            assert!(Command::new("sh").args(["-c", &script]).status().unwrap().success());
            // This returns only once every node has ended.
            run.end();
        }
    }
}
