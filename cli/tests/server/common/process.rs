//! Starts a server process and talks to it with inline commands.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Returns a command that inherits no `STRANDLINE_*` variable. The server would take variables of the
/// test suite, such as `STRANDLINE_SEED`, for unknown settings.
pub(crate) fn clean_command(program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"STRANDLINE_") {
            command.env_remove(name);
        }
    }
    command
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

/// Starts `strandline serve` and waits until it is ready.
pub(crate) fn serve(prepare: impl FnOnce(&mut Command)) -> Child {
    let mut command = clean_command(env!("CARGO_BIN_EXE_strandline"));
    command.arg("serve").stdout(Stdio::piped()).stderr(Stdio::piped());
    prepare(&mut command);
    let mut child = command.spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let mut log = child.stderr.take();
    if !line.starts_with("ready") {
        let why = log.as_mut().map(std::io::read_to_string);
        panic!("{line:?}: {why:?}");
    }
    // Drain the log so that the server never blocks on it.
    std::thread::spawn(move || log.map(|mut log| std::io::copy(&mut log, &mut std::io::sink())));
    child
}

/// A client that sends inline commands.
pub(crate) struct Client(BufReader<TcpStream>);

impl Client {
    /// Connects, or returns `None` if the server is down.
    pub(crate) fn connect(port: u16) -> Option<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        Some(Self(BufReader::new(stream)))
    }

    /// Sends a command and returns the reply as text. Array items are joined with spaces, and
    /// errors keep their leading `-`.
    pub(crate) fn ask(&mut self, line: &str) -> String {
        self.send(line);
        self.take().unwrap_or_else(|error| format!("(no answer: {error})"))
    }

    /// Sends a command without waiting for the reply.
    pub(crate) fn send(&mut self, line: &str) {
        // If the server is down, reading the reply reports it.
        let _ = self.0.get_mut().write_all(format!("{line}\r\n").as_bytes());
    }

    /// Reads the next reply.
    pub(crate) fn take(&mut self) -> std::io::Result<String> {
        let mut line = String::new();
        if self.0.read_line(&mut line)? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        let line = line.trim_end();
        let (kind, rest) = line.split_at(1);
        match kind {
            "$" | "*" if rest == "-1" => Ok("(nil)".into()),
            "$" => {
                let mut bytes = vec![0; rest.parse::<usize>().unwrap() + 2];
                self.0.read_exact(&mut bytes)?;
                bytes.truncate(bytes.len() - 2);
                Ok(String::from_utf8_lossy(&bytes).into_owned())
            }
            "*" => {
                let count: usize = rest.parse().unwrap();
                let parts: std::io::Result<Vec<String>> = (0..count).map(|_| self.take()).collect();
                Ok(parts?.join(" "))
            }
            ":" | "+" => Ok(rest.to_owned()),
            _ => Ok(line.to_owned()),
        }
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

/// Checks the start of the reply to each command.
#[track_caller]
pub(crate) fn check(client: &mut Client, cases: &[(&str, &str)]) {
    for (line, expected) in cases {
        let reply = client.ask(line);
        assert!(reply.starts_with(expected), "{line}: {reply}");
    }
}
