//! Turns the settings into the options of a cluster node, and finds the node's own addresses.
//!
//! All nodes have the same list in `join`. A node recognises itself in it by its client port and by
//! a host that is its own. Any other node announces the address on which it listens.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use strandline_node::platform::net::is_local;
use strandline_node::{Mode, NodeOptions};
use strandline_replication::cluster::joining::ClusterSettings;
use strandline_replication::cluster::nodes::{Listed, PEER_PORT_OFFSET};
use strandline_replication::cluster::{Balancing, NodeEntry};

use super::credentials;
use crate::config::{Config, Target, split_address};
use crate::error::Result;
use crate::net::{self, is_public};

/// Returns the options of a node that listens for clients on `bound` and has this `name`.
pub(crate) fn options(config: &Config, bound: &[SocketAddr], name: String) -> Result<NodeOptions> {
    let listed = config.join.as_deref().map(Listed::parse_servers).transpose();
    let listed =
        listed.map_err(|error| config.invalid("join", error.to_string()))?.unwrap_or_default();

    let (own, is_host_unknown) = match find_own(config, &listed, bound)? {
        Some(own) => (own.clone(), false),
        None => unlisted(config, bound)?,
    };
    let listen = peer_listen(config, &own.peer_address)?;
    let entry = NodeEntry {
        address: own.address,
        peer_address: own.peer_address,
        is_witness: config.witness,
        is_proxy: config.proxy_only,
        name,
        ..NodeEntry::default()
    };

    let balancing = Balancing {
        groups_per_node: config.groups_per_node,
        rebuild_after_ms: config.rebuild_after_ms,
    };
    let settings = ClusterSettings {
        is_sharded: config.cluster_enabled,
        copies: config.cluster_copies,
        mode: Mode { route: config.route, commit: config.commit, min_in_sync: config.min_in_sync },
        balancing,
    };

    let listen = Some(listen.to_string());
    let options = NodeOptions::of_entry(entry, &listed);
    let options = NodeOptions { is_host_unknown, listen, settings, ..options };
    let options = credentials::add(options, config)?;
    options.validate()?;
    Ok(options)
}

/// Returns this node's entry in the list, if it has one.
fn find_own<'a>(
    config: &Config,
    listed: &'a [Listed],
    bound: &[SocketAddr],
) -> Result<Option<&'a Listed>> {
    let ports = match config.cluster_announce_port {
        0 => [config.port, config.tls_port],
        announced => [announced; 2],
    };

    let mut unresolved = None;
    for node in listed {
        let (host, port) = split_address(&node.address).expect("the list was parsed");
        match ports.contains(&port).then(|| is_own_host(config, host, bound)) {
            Some(Some(true)) => return check_peer_port(config, node).map(|()| Some(node)),
            Some(None) => unresolved = Some(host),
            _ => {}
        }
    }

    // The name may be this node's own. Guessing wrong would add it to the cluster a second time.
    let Some(host) = unresolved else { return Ok(None) };
    let reason = format!(
        "{host} does not resolve, so this node cannot tell whether that is its own name; correct \
         the list, or set cluster-announce-ip to this node's name or address"
    );
    Err(config.invalid("join", reason).into())
}

/// Returns whether `host` means this node, or `None` if that is unknown.
fn is_own_host(config: &Config, host: &str, bound: &[SocketAddr]) -> Option<bool> {
    let resolve = || Some((host, 0).to_socket_addrs().ok()?.map(|address| address.ip()));
    if let Some(announced) = &config.cluster_announce_ip {
        let resolves_to =
            |ip: IpAddr| resolve().is_some_and(|mut all| all.any(|other| other == ip));
        let is_same = announced.eq_ignore_ascii_case(host);
        return Some(is_same || announced.parse().is_ok_and(resolves_to));
    }

    // Several nodes on one machine can have the same port, each on an address of its own.
    let listens_on_all = bound.iter().any(|address| address.ip().is_unspecified());
    let is_bound = |ip: IpAddr| bound.iter().any(|address| address.ip() == ip);
    Some(resolve()?.any(|ip| is_bound(ip) || listens_on_all && is_local(ip)))
}

fn check_peer_port(config: &Config, own: &Listed) -> Result<()> {
    let (name, port) = match config.cluster_announce_bus_port {
        0 => ("cluster-port", config.cluster_port),
        announced => ("cluster-announce-bus-port", announced),
    };
    if port == 0 || split_address(&own.peer_address).is_some_and(|(_, listed)| listed == port) {
        return Ok(());
    }

    let reason =
        format!("join has another peer port for this node; list it as {}@{port}", own.address);
    Err(config.invalid(name, reason).into())
}

/// Returns the addresses of a node that is not in the list, and whether their host is only a guess.
fn unlisted(config: &Config, bound: &[SocketAddr]) -> Result<(Listed, bool)> {
    let Some(first) = bound.first() else {
        return Err(config.invalid("port", "a cluster node needs port or tls-port").into());
    };

    // Only a node with a credential may be reached from other machines.
    let is_wanted = |ip: &IpAddr| is_public(*ip) == config.authenticates_peers();
    let ip = bound.iter().map(SocketAddr::ip).find(is_wanted).unwrap_or(first.ip());
    let host = match &config.cluster_announce_ip {
        Some(announced) => announced.clone(),
        None if ip.is_unspecified() => "127.0.0.1".to_owned(),
        None => ip.to_string(),
    };

    let given = |port: u16| Some(port).filter(|port| *port != 0);
    let port = given(config.cluster_announce_port).unwrap_or(first.port());
    let peer_port = given(config.cluster_announce_bus_port)
        .or(config.peer_listen.as_deref().and_then(split_address).map(|(_, port)| port))
        .map_or_else(|| own_peer_port(config, first.port()), Ok)?;

    let address = |port| Target { host: host.clone(), port }.to_string();
    let own = Listed { address: address(port), peer_address: address(peer_port) };
    Ok((own, config.cluster_announce_ip.is_none() && ip.is_unspecified()))
}

/// Returns the peer port that goes with the client port `port`.
fn own_peer_port(config: &Config, port: u16) -> Result<u16> {
    let default =
        port.checked_add(PEER_PORT_OFFSET).filter(|_| config.port != 0 || config.tls_port != 0);
    let reason =
        "the peer port is port plus 10000 by default, which is not possible here; choose one";
    let chosen = Some(config.cluster_port).filter(|port| *port != 0).or(default);
    Ok(chosen.ok_or_else(|| config.invalid("cluster-port", reason))?)
}

/// Returns the address on which the node listens for peers. Its port can differ from the announced
/// one, for example in a container.
fn peer_listen(config: &Config, announced: &str) -> Result<SocketAddr> {
    let mut address = net::peer_address(config, announced)?;
    if config.peer_listen.is_none() && config.cluster_announce_bus_port != 0 {
        let port = if config.is_tls_only() { config.tls_port } else { config.port };
        address.set_port(own_peer_port(config, port)?);
    }
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_finds_itself_by_its_port_and_host() {
        let list = "127.0.0.1:7001,127.0.0.2:7001@9000,localhost:7002,a.invalid:7003";
        let listed = Listed::parse_servers(list).unwrap();
        for (settings, expected) in [
            ("port=7001", "127.0.0.1:17001"),
            ("port=7001,bind=127.0.0.2", "127.0.0.2:9000"),
            ("port=7002", "localhost:17002"),
            ("port=0,tls-port=7002", "localhost:17002"),
            ("port=7004", "not listed"),
            ("port=7003", "does not resolve"),
            ("port=7003,cluster-announce-ip=a.invalid", "a.invalid:17003"),
            ("port=1,cluster-announce-port=7001", "127.0.0.1:17001"),
            ("port=7001,cluster-port=9001", "list it as 127.0.0.1:7001@9001"),
        ] {
            let config = crate::fixture::config(settings);
            let endpoints = net::addresses::endpoints(&config).unwrap();
            let bound: Vec<_> = endpoints.iter().map(|endpoint| endpoint.address).collect();

            let found = match find_own(&config, &listed, &bound) {
                Ok(own) => own.map_or("not listed".into(), |own| own.peer_address.clone()),
                Err(error) => error.to_string(),
            };
            assert!(found.contains(expected), "{settings}: {found}");
        }
    }
}
