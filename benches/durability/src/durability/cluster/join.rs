//! Connects the nodes of `--join`: the first dials all others, and checks that they match.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::path::Path;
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

/// Returns the address on which the replica of a node listens.
pub(super) fn replica_address(node: &str) -> Result<String> {
    let parts = node.rsplit_once(':');
    let Some((host, Ok(port @ 1..))) = parts.map(|(host, port)| (host, port.parse::<u16>())) else {
        return Err(Error::Usage { reason: format!("write the node '{node}' as HOST:PORT") });
    };
    let port = port.checked_add(REPLICA_PORT_OFFSET).unwrap_or_else(|| port - REPLICA_PORT_OFFSET);
    Ok(format!("{host}:{port}"))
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

pub(super) fn load_secret(file: Option<&Path>) -> Result<Secret> {
    let secret = file.map_or_else(|| Ok(no_secret()), Secret::load);
    secret.map_err(|error| Error::Usage { reason: error.to_string() })
}

/// One node, before it is connected.
pub(super) struct Joiner<'a> {
    session: &'a Session,
    args: &'a NodeArgs,
    secret: Secret,
    /// Everything in which the nodes must agree.
    greeting: Value,
    deadline: Instant,
}

impl<'a> Joiner<'a> {
    pub(super) fn new(
        session: &'a Session,
        args: &'a NodeArgs,
        settings: Settings,
    ) -> Result<Self> {
        for node in &args.join {
            replica_address(node)?;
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
            secret: load_secret(args.secret_file.as_deref())?,
            greeting: json!({ "version": version, "join": args.join, "settings": settings }),
            deadline: Instant::now() + Duration::from_secs(args.join_timeout),
        })
    }

    /// Connects the first node to all others, and returns their links in the order of `--join`.
    pub(super) fn dial_others(&self) -> Result<Vec<Link>> {
        let mut links: Vec<_> = self.args.join[1..].iter().map(|_| None).collect();
        let dialled = self.dial_until_complete(&mut links);
        let links: Vec<_> = links.into_iter().flatten().collect();
        if let Err(error) = &dialled {
            for link in &links {
                link.fail(error);
            }
        }
        dialled.map(|()| links)
    }

    fn dial_until_complete(&self, links: &mut [Option<Link>]) -> Result<()> {
        loop {
            // A mismatch does not end the pass, so that all running nodes learn of it.
            let mut refusal = None;
            let mut missing = Vec::new();
            for (node, link) in self.args.join[1..].iter().zip(&mut *links) {
                if link.is_some() {
                    continue;
                }
                self.session.describe(format!("waiting for node {node}"));
                match connect(node).and_then(|stream| self.greet(stream, Role::Dialler, node)) {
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
            self.pause(|| format!("there was no answer from {}", missing.join(" and ")))?;
        }
    }

    /// Waits until the first node has connected to this one.
    pub(super) fn accept_first(&self, address: &str) -> Result<Link> {
        let first = &self.args.join[0];
        let listener = listen(address)?;
        let failed = |source| Error::System { what: "a socket", source };
        listener.set_nonblocking(true).map_err(failed)?;
        self.session.describe(format!("waiting for node {first}"));

        // Anyone can connect, so a caller without the secret must not end the wait.
        let mut refused = None;
        loop {
            if let Ok((stream, caller)) = listener.accept() {
                match self.greet(stream, Role::Listener, first) {
                    Ok(link) => return link,
                    Err(error) if error.kind() == ErrorKind::InvalidData && refused.is_none() => {
                        let reason = format!("a caller from {} was refused: {error}", caller.ip());
                        print_error(format_args!("warning: {reason}"));
                        refused = Some(format!(", and {reason}"));
                    }
                    Err(_) => {}
                }
            }
            let refused = refused.as_deref().unwrap_or_default();
            self.pause(|| format!("the first node, {first}, has not connected{refused}"))?;
        }
    }

    /// Authenticates a connection. The inner error says how the node at its other end differs.
    fn greet(&self, stream: TcpStream, role: Role, node: &str) -> io::Result<Result<Link>> {
        let (connection, answer) = Connection::greet(stream, &self.secret, role, &self.greeting)?;
        let Some(difference) = difference("greeting", &answer, &self.greeting) else {
            return connection.into_link(format!("node {node}")).map(Ok);
        };
        let reason = format!(
            "node {node} does not match: it has {difference}; run the same version with the same \
             flags on all nodes"
        );
        Ok(Err(Error::Usage { reason }))
    }

    /// Waits a moment before the next attempt, unless the time is up.
    fn pause(&self, problem: impl Fn() -> String) -> Result<()> {
        self.session.check()?;
        if Instant::now() < self.deadline {
            std::thread::sleep(TICK);
            return Ok(());
        }
        let reason = format!(
            "within {} s, {}; start the command on every node of --join, check the firewall, or \
             raise --join-timeout",
            self.args.join_timeout,
            problem(),
        );
        Err(Error::Refused { reason })
    }
}

/// Names a field in which another node's value differs from this one's. The version comes first.
fn difference(name: &str, other: &Value, own: &Value) -> Option<String> {
    if other == own {
        return None;
    }
    let mut fields = own.as_object().into_iter().flatten().collect::<Vec<_>>();
    fields.sort_by_key(|(name, _)| *name != "version");
    let inner = fields.into_iter().find_map(|(name, own)| difference(name, &other[name], own));
    inner.or_else(|| Some(format!("{name} {other} instead of {own}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_names_the_version_before_any_setting() {
        let greeting = |version, keys| json!({ "version": version, "settings": { "keys": keys } });
        let found = |other| difference("", &other, &greeting("0.1.0", 5));
        assert_eq!(found(greeting("0.1.0", 5)), None);
        assert_eq!(found(greeting("0.1.0", 6)).unwrap(), "keys 6 instead of 5");
        assert_eq!(found(greeting("0.2.0", 6)).unwrap(), r#"version "0.2.0" instead of "0.1.0""#);
    }

    #[test]
    fn every_port_has_one_for_its_replica() {
        assert_eq!(replica_address("[::1]:7101").unwrap(), "[::1]:17101");
        assert_eq!(replica_address("host:60000").unwrap(), "host:50000");
        assert!(replica_address("host").is_err() && replica_address("host:0").is_err());
    }
}
