//! Runs programs, and waits for conditions.

use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
pub(crate) use strandline_harness::clean_command;
use strandline_harness::{Launcher, ServerProcess};
use strandline_server::config::Config;
use tempfile::NamedTempFile;

use super::directory::Directory;

/// Returns the binary under test: the absolute path in `STRANDLINE_TEST_BINARY`, such as that of an
/// optimised build, or else the one that Cargo has built with the tests.
pub(crate) fn binary_path() -> &'static str {
    static CHOSEN: LazyLock<Option<String>> =
        LazyLock::new(|| std::env::var("STRANDLINE_TEST_BINARY").ok());

    CHOSEN.as_deref().unwrap_or(env!("CARGO_BIN_EXE_strandline"))
}

/// Returns a command for the binary under test.
pub(crate) fn binary() -> Command {
    clean_command(binary_path())
}

/// Runs a command with further arguments, and returns its exit code and all its output.
pub(crate) fn run(command: &mut Command, arguments: &str) -> (i32, String) {
    let output = command.args(arguments.split_whitespace()).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().unwrap(), text)
}

/// Like [`run`], for the binary under test.
pub(crate) fn run_line(arguments: &str) -> (i32, String) {
    run(&mut binary(), arguments)
}

/// Like [`run_line`], next to a data directory.
pub(crate) fn strandline(dir: &Directory, arguments: &str) -> (i32, String) {
    run(binary().current_dir(dir.sibling("")), arguments)
}

/// Like [`run`], for a shell command that runs in `dir` and can call `strandline`.
pub(crate) fn shell(dir: &Path, command_line: &str) -> (i32, String) {
    let binaries = Path::new(binary_path()).parent().unwrap();
    let path = format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap());
    run(clean_command("sh").args(["-c", command_line]).env("PATH", path).current_dir(dir), "")
}

/// Checks the exit code of a program and a part of its output. Returns all of the output.
#[track_caller]
pub(crate) fn assert_exit((code, output): (i32, String), expected: i32, part: &str) -> String {
    assert!(code == expected && output.contains(part), "exit code {code}: {output}");
    output
}

/// Like [`run_line`], for a subcommand that must succeed.
#[track_caller]
pub(crate) fn succeed(arguments: &str) -> String {
    assert_exit(run_line(arguments), 0, "")
}

/// Checks that a reply or an output contains `part`.
#[track_caller]
pub(crate) fn assert_has(text: String, part: &str) {
    assert!(text.contains(part), "expected {part:?} in {text:?}");
}

/// Returns whether a command line succeeds on this machine, and prints a note if it does not.
pub(crate) fn is_available(command_line: &str) -> bool {
    let works = clean_command("sh").args(["-c", command_line]).output().unwrap().status.success();
    if !works {
        println!("skipped: `{command_line}` fails here");
    }
    works
}

/// Copies a directory and everything in it.
pub(crate) fn copy_directory(from: &Path, to: &Path) {
    assert!(clean_command("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// The timeout for any step, long enough for a loaded machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);

/// Reserves a port for a server that must get it again after a restart. The port is below the
/// ephemeral range, and no other test takes it while this process runs.
pub(crate) fn own_port() -> u16 {
    /// A UDP socket on another loopback address marks a port as reserved without blocking it.
    static HELD: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());
    let mut held = HELD.lock().unwrap();
    let start = std::process::id() as usize * 64 + held.len();
    let ports = (0..20_000).map(|step| 10_000 + u16::try_from((start + step) % 20_000).unwrap());
    for port in ports {
        if let Ok(socket) = UdpSocket::bind(("127.0.0.2", port))
            && TcpListener::bind(("127.0.0.1", port)).is_ok()
        {
            held.push(socket);
            return port;
        }
    }
    panic!("no port is free");
}

/// Returns a launcher for servers that run next to the data directory `dir`, and log to `log_dir`.
pub(crate) fn launcher(dir: &Directory, log_dir: &Path) -> Launcher {
    let parent = dir.sibling("");
    let program = || Ok(binary_path().into());
    Launcher::new(program, log_dir, PATIENCE, move |command| {
        command.current_dir(&parent);

        // The tests lengthen these settings to bear a loaded machine. An idle one can do without.
        if std::env::var_os("STRANDLINE_TEST_DEFAULT_TIMEOUTS").is_some() {
            let defaults = Config::default();
            command.args(["--election-ms", &defaults.election_ms.to_string()]);
            command.args(["--stall-max-ms", &defaults.stall_max_ms.to_string()]);
        }
    })
}

/// Returns the error message of a `serve` that must fail.
#[track_caller]
pub(crate) fn refused_start(arguments: &str) -> String {
    let log = NamedTempFile::new().unwrap();
    let spawned = ServerProcess::spawn(binary(), log.path(), |command| {
        command.args(arguments.split(' '));
    });

    let mut server = spawned.unwrap();
    let error = server.await_ready(PATIENCE).unwrap_err();
    let code = server.exit_status().and_then(|status| status.code());
    assert!(matches!(code, Some(2 | 3)), "{error}");
    std::fs::read_to_string(log).unwrap()
}

/// Sends a signal. After SIGSTOP, it returns only when all threads of the process have stopped.
pub(crate) fn send_signal(child_id: u32, signal: Signal) {
    let pid = Pid::from_raw(child_id.cast_signed()).unwrap();
    kill_process(pid, signal).unwrap();

    // One thread receives the signal and stops the others, which serve requests until it has run.
    if signal == Signal::STOP {
        let states = WaitIdOptions::STOPPED | WaitIdOptions::EXITED;
        let options = states | WaitIdOptions::NOWAIT | WaitIdOptions::NOHANG;
        await_true("the stop", || waitid(WaitId::Pid(pid), options).unwrap().is_some());
    }
}

/// Repeats `ask` until its reply satisfies `is_wanted`, and returns that reply.
pub(crate) fn await_answer(
    line: &str,
    mut ask: impl FnMut() -> Option<String>,
    is_wanted: impl Fn(&str) -> bool,
) -> String {
    let began = Instant::now();
    loop {
        match ask() {
            Some(answer) if is_wanted(&answer) => return answer,
            answer => assert!(began.elapsed() < PATIENCE, "{line}: {answer:?}"),
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Waits until a condition holds.
pub(crate) fn await_true(what: &str, mut condition: impl FnMut() -> bool) {
    await_answer(what, || condition().then(String::new), |_| true);
}

/// Waits until a file contains `expected`, and returns its contents.
pub(crate) fn await_file(path: &Path, expected: &str) -> String {
    await_answer(expected, || std::fs::read_to_string(path).ok(), |text| text.contains(expected))
}
