//! Derives the addresses to listen on, for clients and for peers, from the settings.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};

use crate::config::{AuthClients, Config, Result, split_address};

/// A TCP address for clients.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    pub(crate) has_plain: bool,
    pub(crate) has_tls: bool,
    /// Whether the server may start without this address, as marked by a leading `-` in `bind`.
    pub(crate) is_optional: bool,
}

/// Returns whether other machines may be able to reach a socket that listens on `address`.
pub fn is_public(address: IpAddr) -> bool {
    !address.to_canonical().is_loopback()
}

/// Resolves a host in the syntax of `bind`. Like Redis, it prefers IPv4 for a name.
fn resolve(host: &str, port: u16) -> Option<SocketAddr> {
    let host = match host {
        "*" => "0.0.0.0",
        "::*" => "::",
        host => host,
    };
    (host, port).to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6)
}

/// Returns each distinct host in `bind` with `port`, and whether it is optional.
fn bound_hosts(config: &Config, port: u16) -> Result<Vec<(SocketAddr, bool)>> {
    let mut hosts: Vec<(SocketAddr, bool)> = Vec::new();
    for word in config.bind.split_whitespace() {
        let is_optional = word.starts_with('-');
        match resolve(word.trim_start_matches('-'), port) {
            Some(address) if hosts.iter().any(|(other, _)| *other == address) => {}
            Some(address) => hosts.push((address, is_optional)),
            None if is_optional => {}
            None => return Err(config.invalid("bind", format!("{word} does not resolve"))),
        }
    }
    Ok(hosts)
}

/// Returns the TCP addresses for clients, beginning with those of `port`.
pub(crate) fn endpoints(config: &Config) -> Result<Vec<Endpoint>> {
    let plain = config.port;
    let tls = config.tls_port;
    // `port 0` is how Redis is restricted to TLS or to a Unix socket. Opening a random port instead
    // would bypass that restriction.
    let has_plain = plain != 0 || (tls == 0 && config.unixsocket.is_none());

    let mut endpoints = Vec::new();
    let mut ports = vec![(plain, has_plain, false), (tls, false, tls != 0)];
    let others = [("forward-port", config.forward_port), ("sentinel-port", config.sentinel_port)];
    for (name, port) in others.into_iter().filter(|(_, port)| *port != 0) {
        if !has_plain && tls == 0 && name == "forward-port" {
            let reason = "the other nodes know this one by its client port; set port or tls-port";
            return Err(config.invalid(name, reason));
        }
        // These ports accept the kinds of connection that the client ports accept.
        ports.push((port, !config.is_tls_only(), tls != 0));
    }

    for (port, has_plain, has_tls) in ports {
        for (address, is_optional) in bound_hosts(config, port)? {
            let endpoint = Endpoint { address, has_plain, has_tls, is_optional };
            endpoints.extend((has_plain || has_tls).then_some(endpoint));
        }
    }
    Ok(endpoints)
}

/// Returns the address to listen on for peers, given this node's `advertised` peer address.
///
/// The advertised host is never resolved. It may be a translated address that this machine does not
/// have, or a name that does not exist until the node is running.
///
/// # Errors
///
/// Fails if the host does not resolve, or if `peer-listen` would expose a peer port that has no
/// authentication.
pub fn peer_address(config: &Config, advertised: &str) -> Result<SocketAddr> {
    let is_authenticated = config.authenticates_peers();
    if let Some((host, port)) = config.peer_listen.as_deref().and_then(split_address) {
        return match resolve(host, port) {
            None => Err(config.invalid("peer-listen", format!("{host} does not resolve"))),
            Some(address) if is_public(address.ip()) && !is_authenticated => Err(config.invalid(
                "peer-listen",
                "other machines could join the cluster: set cluster-secret-file, or \
                 cluster-tls-cert with cluster-tls-stage complete",
            )),
            Some(address) => Ok(address),
        };
    }

    let Some((host, port)) = split_address(advertised) else {
        let reason = "it must be a host name or an IP address";
        return Err(config.invalid("cluster-announce-ip", reason));
    };
    let localhost = IpAddr::from(Ipv4Addr::LOCALHOST);
    let own = host.parse().ok().or(host.eq_ignore_ascii_case("localhost").then_some(localhost));

    // Prefer the advertised address itself, then one that peers can reach, then the same family.
    let hosts = bound_hosts(config, port)?.into_iter().map(|(address, _)| address);
    let best = hosts.min_by_key(|address| {
        let is_other_family = address.is_ipv6() != own.is_some_and(|own| own.is_ipv6());
        (Some(address.ip()) != own, !is_public(address.ip()), is_other_family)
    });
    let address = best.unwrap_or(SocketAddr::new(localhost, port));

    match own {
        // A cluster on loopback needs no secret, so its peer port must not follow a wildcard.
        Some(own) if !(is_public(own) || (is_authenticated && address.ip().is_unspecified())) => {
            Ok(SocketAddr::new(own, port))
        }
        _ => {
            if !is_public(address.ip()) {
                tracing::warn!(
                    "listening for peers on {address}, which other machines cannot reach: set \
                     listen or peer-listen"
                );
            }
            Ok(address)
        }
    }
}

/// Returns whether the settings allow listening on a public address without a password.
pub(crate) fn allows_open_access(config: &Config) -> bool {
    config.insecure || !config.protected_mode
}

/// Returns whether other machines can connect to `address` without a client certificate.
pub(crate) fn is_reachable(config: &Config, address: SocketAddr) -> bool {
    let is_tls = address.port() != 0 && address.port() == config.tls_port;
    let is_tls = is_tls || config.is_tls_only();
    is_public(address.ip()) && !(is_tls && config.tls_auth_clients == AuthClients::Yes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::config;

    #[test]
    fn bind_accepts_the_forms_of_redis() {
        for (settings, expected) in [
            ("bind=* -::*", "0.0.0.0:6379 [::]:6379"),
            ("bind=127.0.0.1 localhost ::1", "127.0.0.1:6379 [::1]:6379"),
            ("bind=", ""),
            ("port=0", "127.0.0.1:0"),
            ("port=0,tls-port=7", "127.0.0.1:7"),
            ("port=0,unixsocket=s", ""),
        ] {
            let found = endpoints(&config(settings)).unwrap();
            let found: Vec<_> = found.iter().map(|one| one.address.to_string()).collect();
            assert_eq!(found.join(" "), expected, "{settings}");
        }
    }

    #[test]
    fn the_peer_port_follows_the_listening_host() {
        for (settings, advertised, expected) in [
            ("bind=0.0.0.0,cluster-secret-file=s", "203.0.113.1:9", "0.0.0.0:9"),
            ("bind=0.0.0.0,cluster-secret-file=s", "not-yet.invalid:9", "0.0.0.0:9"),
            ("bind=* ::*,cluster-secret-file=s", "[2001:db8::1]:9", "[::]:9"),
            ("bind=127.0.0.1 10.0.0.1,cluster-secret-file=s", "a.invalid:9", "10.0.0.1:9"),
            ("peer-listen=10.0.0.1:8,cluster-secret-file=s", "a.invalid:9", "10.0.0.1:8"),
            ("bind=0.0.0.0", "127.0.0.2:9", "127.0.0.2:9"),
        ] {
            let found = peer_address(&config(settings), advertised).unwrap();
            assert_eq!(found.to_string(), expected, "{settings}");
        }
        assert!(peer_address(&config("peer-listen=0.0.0.0:9"), "127.0.0.1:9").is_err());
    }

    #[test]
    fn loopback_is_not_public() {
        for (address, expected) in
            [("127.0.0.1", false), ("::1", false), ("::ffff:127.0.0.1", false), ("0.0.0.0", true)]
        {
            assert_eq!(is_public(address.parse().unwrap()), expected, "{address}");
        }
    }
}
