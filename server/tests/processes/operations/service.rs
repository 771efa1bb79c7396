//! Signals, `daemonize`, systemd's readiness notification and running as PID 1.

use std::fs;
use std::io::{self, PipeReader, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;

use rustix::io::ioctl_fionbio;
use rustix::process::{Pid, Signal, kill_process};

use crate::common::client::Client;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{
    PATIENCE, assert_exit, await_answer, await_file, await_true, binary, binary_path,
    clean_command, is_available, own_port, strandline,
};

#[test]
fn daemonize_returns_when_the_server_is_ready_or_has_failed() {
    let (dir, port) = (Directory::new(), own_port());
    let command = format!("serve --dir data --port {port} --daemonize yes --pidfile pid");
    assert_exit(strandline(&dir, &command), 0, "ready on");
    let pid = fs::read_to_string(dir.sibling("pid")).unwrap();
    let pong = Client::connect(port).unwrap().ask("ping");
    let (code, output) = strandline(&dir, &command);
    let pid_afterwards = fs::read_to_string(dir.sibling("pid"));
    kill_process(Pid::from_raw(pid.trim().parse().unwrap()).unwrap(), Signal::TERM).unwrap();
    assert_eq!((pong.as_str(), pid_afterwards.unwrap()), ("PONG", pid));
    assert!(code == 3 && output.contains("cannot listen"), "{output}");
    await_true("the PID file is gone", || !dir.sibling("pid").exists());
}

#[test]
fn systemd_is_notified_and_daemonize_is_ignored_under_it() {
    let dir = Directory::new();
    let path = dir.sibling("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(PATIENCE)).unwrap();
    let next_state = || {
        let mut buffer = [0; 64];
        let len = manager.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..len]).into_owned()
    };
    let mut server = Node::standalone_in(dir, "--daemonize yes", |command| {
        command.env("NOTIFY_SOCKET", &path);
    });
    assert_eq!(next_state(), "READY=1");
    server.signal(Signal::TERM);
    assert_eq!(next_state(), "STOPPING=1");
    assert!(server.await_exit());
}

/// Starts the program with its output and its errors going to a pipe that is full. Also returns the
/// pipe's other end, which must stay open.
fn start_on_full_pipe(arguments: &str) -> (Node, PipeReader) {
    let (reader, mut writer) = io::pipe().unwrap();
    ioctl_fionbio(&writer, true).unwrap();
    while writer.write(&[0]).is_ok() {}
    ioctl_fionbio(&writer, false).unwrap();

    let dir = Directory::new();
    let mut command = binary();
    command.args(arguments.split(' ')).current_dir(dir.sibling(""));
    command.stdout(writer.try_clone().unwrap()).stderr(writer);
    (Node::adopt(dir, &mut command), reader)
}

#[test]
#[ignore = "slow"]
fn a_server_that_starts_on_a_full_pipe_stops_on_sigterm() {
    let port = own_port();
    let (mut server, _pipe) =
        start_on_full_pipe(&format!("serve --dir data --port {port} --pidfile pid"));
    await_true("the server has started", || server.dir.sibling("pid").exists());
    assert_eq!(Client::connect(port).unwrap().ask("set a 1"), "OK");

    server.terminate();
    assert!(server.await_exit());
}

#[test]
#[ignore = "slow"]
fn a_subcommand_that_prints_to_a_full_pipe_stops_on_sigterm() {
    let port = own_port();
    let (mut witness, _pipe) =
        start_on_full_pipe(&format!("fuzz witness --listen 127.0.0.1:{port}"));
    await_true("it listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());

    witness.terminate();
    witness.await_exit();
}

#[test]
fn as_pid_1_the_server_reaps_orphans_and_stops_on_sigterm() {
    const UNSHARE: &str = "unshare --map-root-user --pid --fork --kill-child";
    if !is_available(&format!("{UNSHARE} true")) {
        return;
    }
    let dir = Directory::new();
    // The server replaces the shell, and so inherits the shell's background child.
    let script = "sleep 0 & exec $0 serve --dir data --port 0 --daemonize yes --logfile log";
    let mut command = clean_command("unshare");
    command.args(UNSHARE.split(' ').skip(1)).args(["sh", "-c", script]);
    command.arg(binary_path()).current_dir(dir.sibling(""));
    let mut server = Node::adopt(dir, &mut command);
    await_file(&server.dir.sibling("log"), "accepting connections");
    let children = |pid: &str| fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok();
    let Some(pid) = children(&server.pid().to_string()) else {
        return println!("skipped: this kernel does not list child processes");
    };
    await_answer("zombies", || children(pid.trim()), str::is_empty);
    kill_process(Pid::from_raw(pid.trim().parse().unwrap()).unwrap(), Signal::TERM).unwrap();
    assert!(server.await_exit());
}
