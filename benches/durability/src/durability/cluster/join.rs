//! Connects the nodes of `--join`: the first dials all others, and checks that they match.
//!
//! The first node also listens while it dials. If the lists differ in their order, two nodes may
//! both take themselves for the first, and they would otherwise never compare their lists.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use strandline::replicated::Secret;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::output::print_error;

use super::link::{Connection, Link, Role, no_secret};
use crate::durability::flags::NodeArgs;
use crate::durability::results::Settings;
use crate::measure::TICK;
use crate::session::Session;

/// The distance from the port of a node to that of its replica, as for the server's peer port.
const REPLICA_PORT_OFFSET: u16 = 10_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The fields of a greeting that are compared first, because others are derived from them.
const LEADING_FIELDS: [&str; 3] = ["version", "join", "in_flight"];

fn host_and_port(node: &str) -> Result<(&str, u16)> {
    match node.rsplit_once(':').map(|(host, port)| (host, port.parse())) {
        Some((host, Ok(port @ 1..))) => Ok((host, port)),
        _ => Err(Error::Usage { reason: format!("write the node '{node}' as HOST:PORT") }),
    }
}

/// Returns the address on which the replica of a node listens.
pub(super) fn replica_address(node: &str) -> Result<String> {
    let (host, port) = host_and_port(node)?;
    let Some(port) = port.checked_add(REPLICA_PORT_OFFSET) else {
        let reason = format!(
            "the replica of node {node} needs the port that is {REPLICA_PORT_OFFSET} higher, which \
             does not exist; choose a port up to {}",
            u16::MAX - REPLICA_PORT_OFFSET
        );
        return Err(Error::Usage { reason });
    };
    Ok(format!("{host}:{port}"))
}

/// Refuses a list in which the port of a replica does not exist, or is that of another node.
fn check_ports(nodes: &[String]) -> Result<()> {
    for node in nodes {
        let replica = replica_address(node)?;
        if nodes.iter().any(|other| other.eq_ignore_ascii_case(&replica)) {
            let reason = format!(
                "the replica of node {node} needs {replica}, which --join lists as another node; \
                 choose ports that are not {REPLICA_PORT_OFFSET} apart"
            );
            return Err(Error::Usage { reason });
        }
    }
    Ok(())
}

/// Connects to the first address of a host that accepts.
pub(super) fn connect(address: &str) -> io::Result<TcpStream> {
    let mut result = Err(ErrorKind::NotFound.into());
    for address in address.to_socket_addrs()? {
        result = result.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
    }
    result
}

pub(super) fn listen(address: &str) -> Result<TcpListener> {
    TcpListener::bind(address).map_err(|error| Error::Refused {
        reason: format!(
            "cannot listen on {address}: {error}; give --listen an address of this machine whose \
             port is free, as is the port {REPLICA_PORT_OFFSET} higher"
        ),
    })
}

/// Returns a listener whose `accept` does not block.
fn listen_without_blocking(address: &str) -> Result<TcpListener> {
    let listener = listen(address)?;
    listener.set_nonblocking(true).map_err(|source| Error::System { what: "a socket", source })?;
    Ok(listener)
}

pub(super) fn load_secret(file: Option<&Path>) -> Result<Secret> {
    let secret = file.map_or_else(|| Ok(no_secret()), Secret::load);
    secret.map_err(|error| Error::Usage { reason: error.to_string() })
}

/// One node, before it is connected.
pub(super) struct Joiner<'a> {
    session: &'a Session,
    args: &'a NodeArgs,
    greeter: Greeter,
    deadline: Instant,
}

impl<'a> Joiner<'a> {
    pub(super) fn new(
        session: &'a Session,
        args: &'a NodeArgs,
        settings: Settings,
    ) -> Result<Self> {
        check_ports(&args.join)?;

        for node in &args.join {
            let is_local = |address: SocketAddr| address.ip().is_loopback();
            if args.secret_file.is_none()
                && !node.to_socket_addrs().is_ok_and(|mut addresses| addresses.all(is_local))
            {
                let reason = format!(
                    "{node} is not a loopback address, so the nodes need a secret; run \
                     `(umask 077; head -c 32 /dev/urandom | base64 > secret)`, copy that file to \
                     every machine, and add --secret-file secret"
                );
                return Err(Error::Usage { reason });
            }
        }

        let version = env!("CARGO_PKG_VERSION");
        Ok(Joiner {
            session,
            args,
            greeter: Greeter {
                secret: load_secret(args.secret_file.as_deref())?,
                greeting: json!({ "version": version, "join": args.join, "settings": settings }),
            },
            deadline: Instant::now() + Duration::from_secs(args.join_timeout_seconds()),
        })
    }

    /// Connects the first node to all others, and returns their links in the order of `--join`.
    pub(super) fn dial_others(&self, address: &str) -> Result<Vec<Link>> {
        let listener = listen_without_blocking(address)?;
        let mut links: Vec<_> = self.args.join[1..].iter().map(|_| None).collect();
        let greeter = &self.greeter;
        let rival = OnceLock::new();
        let is_done = AtomicBool::new(false);

        // Two nodes that dial each other at once would both wait, unless another thread answers.
        let dialled = std::thread::scope(|scope| {
            scope.spawn(|| greeter.answer_rivals(&listener, &rival, &is_done));
            let dialled = self.dial_until_complete(&mut links, &rival);
            is_done.store(true, Relaxed);
            dialled
        });

        let links: Vec<_> = links.into_iter().flatten().collect();
        if let Err(error) = &dialled {
            for link in &links {
                link.fail(error);
            }
        }
        dialled.map(|()| links)
    }

    fn dial_until_complete(
        &self,
        links: &mut [Option<Link>],
        rival: &OnceLock<String>,
    ) -> Result<()> {
        loop {
            // A mismatch does not end the pass, so that all running nodes learn of it.
            let mut refusal = rival.get().map(|reason| Error::Usage { reason: reason.clone() });
            let mut missing = Vec::new();
            for (node, link) in self.args.join[1..].iter().zip(&mut *links) {
                if link.is_some() {
                    continue;
                }
                self.session.describe(format!("waiting for node {node}"));
                match connect(node)
                    .and_then(|stream| self.greeter.greet(stream, Role::Dialler, node))
                {
                    Ok(Ok(new)) => *link = Some(new),
                    Ok(Err(mismatch)) => refusal = Some(mismatch),
                    Err(error) if error.kind() == ErrorKind::InvalidData => {
                        let reason = format!("node {node} does not match: {error}");
                        refusal = Some(Error::Refused { reason });
                    }
                    Err(error) => missing.push(format!("{node} ({error})")),
                }
            }

            refusal.map_or(Ok(()), Err)?;
            if missing.is_empty() {
                return Ok(());
            }
            for link in links.iter().flatten() {
                link.check()?;
            }
            self.pause(|| {
                self.timeout(&format!("there was no answer from {}", missing.join(" and ")))
            })?;
        }
    }

    /// Waits until the first node has connected to this one.
    pub(super) fn accept_first(&self, address: &str) -> Result<Link> {
        let first = &self.args.join[0];
        let listener = listen_without_blocking(address)?;
        self.session.describe(format!("waiting for node {first}"));

        // Anyone can connect, so a caller without the secret must not end the wait.
        let mut refused = None;
        loop {
            if let Ok((stream, caller)) = listener.accept() {
                match self.greeter.greet(stream, Role::Listener, first) {
                    Ok(link) => return link,
                    Err(error) if error.kind() == ErrorKind::InvalidData && refused.is_none() => {
                        let reason = format!("a caller from {} was refused: {error}", caller.ip());
                        print_error(format_args!("warning: {reason}"));
                        refused = Some(reason);
                    }
                    Err(_) => {}
                }
            }

            self.pause(|| match &refused {
                Some(reason) => format!(
                    "{reason}. The wait for the first node, {first}, ended after {} s",
                    self.args.join_timeout_seconds()
                ),
                None => self.timeout(&format!(
                    "the first node, {first}, has not connected; if it has already ended, its \
                     output says why"
                )),
            })?;
        }
    }

    /// Waits a moment before the next attempt, unless the time is up.
    fn pause(&self, reason: impl Fn() -> String) -> Result<()> {
        self.session.check()?;
        if Instant::now() < self.deadline {
            std::thread::sleep(TICK);
            return Ok(());
        }
        Err(Error::Refused { reason: reason() })
    }

    /// Describes a timeout whose cause is not known.
    fn timeout(&self, problem: &str) -> String {
        format!(
            "within {} s, {problem}. Start the command on every node with the same --join list in \
             the same order, check the firewall, or raise --join-timeout",
            self.args.join_timeout_seconds(),
        )
    }
}

/// Authenticates other nodes, and compares them with this one.
struct Greeter {
    secret: Secret,
    /// Everything in which the nodes must agree.
    greeting: Value,
}

impl Greeter {
    /// Authenticates a connection. The inner error says how the node at its other end differs.
    fn greet(&self, stream: TcpStream, role: Role, node: &str) -> io::Result<Result<Link>> {
        let (connection, answer) = Connection::greet(stream, &self.secret, role, &self.greeting)?;
        let Some(difference) = difference("greeting", &answer, &self.greeting) else {
            return connection.into_link(format!("node {node}")).map(Ok);
        };

        // A caller is the first node of its own list, which may not be the list of this node.
        let caller = answer["join"][0].as_str().filter(|_| role == Role::Listener);
        let node = caller.unwrap_or(node);
        let reason = format!(
            "node {node} does not match: {difference}; run the same version with the same flags \
             on all nodes"
        );
        Ok(Err(Error::Usage { reason }))
    }

    /// Answers nodes that also take themselves for the first, and records how one of them differs.
    fn answer_rivals(
        &self,
        listener: &TcpListener,
        rival: &OnceLock<String>,
        is_done: &AtomicBool,
    ) {
        while !is_done.load(Relaxed) {
            if let Ok((stream, caller)) = listener.accept()
                && let Ok(Err(mismatch)) = self.greet(stream, Role::Listener, &caller.to_string())
            {
                rival.get_or_init(|| mismatch.to_string());
            }
            std::thread::sleep(TICK);
        }
    }
}

/// Names a flag in which another node's value differs from this one's. The version comes first.
fn difference(name: &str, other: &Value, own: &Value) -> Option<String> {
    if other == own {
        return None;
    }

    let rank = |name: &str| LEADING_FIELDS.iter().take_while(|field| **field != name).count();
    let mut fields = own.as_object().into_iter().flatten().collect::<Vec<_>>();
    fields.sort_by_key(|(name, _)| rank(name));
    let inner = fields.into_iter().find_map(|(name, own)| difference(name, &other[name], own));

    inner.or_else(|| {
        Some(format!("its {} is {}, but this node's is {}", flag(name), show(other), show(own)))
    })
}

/// Returns the name by which the user knows a field of the greeting.
fn flag(field: &str) -> String {
    match field {
        "version" | "greeting" | "settings" => field.into(),
        "level" => "--durability".into(),
        "read_kind" => "kind of read (from --workload)".into(),
        "write_kind" => "kind of write (from --workload)".into(),
        _ => format!("--{}", field.replace('_', "-")),
    }
}

/// Formats a value as it is written on the command line.
fn show(value: &Value) -> String {
    match value {
        Value::Null => "not set".into(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(show).collect::<Vec<_>>().join(","),
        _ => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_names_the_version_before_any_setting() {
        let greeting = |version, keys| json!({ "version": version, "settings": { "keys": keys } });
        let found = |other| difference("", &other, &greeting("0.1.0", 5));
        assert_eq!(found(greeting("0.1.0", 5)), None);
        assert_eq!(found(greeting("0.1.0", 6)).unwrap(), "its --keys is 6, but this node's is 5");
        assert!(found(greeting("0.2.0", 6)).unwrap().starts_with("its version is 0.2.0,"));
    }

    #[test]
    fn a_replica_uses_the_port_that_is_10000_higher() {
        assert_eq!(replica_address("[::1]:7101").unwrap(), "[::1]:17101");
        assert_eq!(replica_address("host:55535").unwrap(), "host:65535");
        assert!(replica_address("host:55536").is_err());
        assert!(replica_address("host").is_err() && replica_address("host:0").is_err());
    }
}
