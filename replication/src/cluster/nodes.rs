//! The addresses of a cluster's nodes.
//!
//! ```text
//! HOST:PORT[@PEERPORT],...              the setting `join` of a server
//! HOST:PEERPORT,...                     the same for an embedded node
//! 1=HOST:PEERPORT[+witness],...         a `NodeList`, with the ids that the cluster has assigned
//! ```
//!
//! A host is a name, an IPv4 address, or an IPv6 address in brackets. Names are resolved for each
//! connection, so a node can move. The [`ClusterMap`] says which nodes belong to the cluster.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use crate::cluster::ClusterMap;
use crate::ids::{ClusterId, NodeId};

/// The most nodes in a cluster. Every node connects and sends heartbeats to every other one.
pub const NODES_MAX: usize = 512;

/// As in Redis Cluster, a server's peer port is this much higher than its client port by default.
pub const PEER_PORT_OFFSET: u16 = 10_000;

/// The addresses of one node in the setting `join`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// `HOST:PORT` for clients, or an empty string for an embedded node.
    pub address: String,
    /// `HOST:PEERPORT` for the other nodes.
    pub peer_address: String,
}

impl Listed {
    /// Parses a list of servers, each written as `HOST:PORT` or `HOST:PORT@PEERPORT`.
    ///
    /// ```
    /// use strandline_replication::group::nodes::Listed;
    ///
    /// let nodes = Listed::parse_servers("a.example:6379, [::1]:6379@7379")?;
    /// assert_eq!(nodes[0].peer_address, "a.example:16379");
    /// assert_eq!(nodes[1].peer_address, "[::1]:7379");
    /// # Ok::<(), strandline_replication::group::nodes::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error`] says what is wrong and how to correct it.
    pub fn parse_servers(text: &str) -> Result<Vec<Listed>, Error> {
        Self::parse_all(text, "HOST:PORT or HOST:PORT@PEERPORT", parse_server)
    }

    /// Parses a list of nodes that serve no clients, each written as `HOST:PORT`.
    ///
    /// # Errors
    ///
    /// [`Error`] says what is wrong and how to correct it.
    pub fn parse_peers(text: &str) -> Result<Vec<Listed>, Error> {
        Self::parse_all(text, "HOST:PORT", parse_peer)
    }

    fn parse_all(
        text: &str,
        syntax: &'static str,
        parse: fn(&str) -> Result<Listed, &'static str>,
    ) -> Result<Vec<Listed>, Error> {
        let parse = |text: &str| {
            let has_several = text.split([' ', ';']).filter(|part| part.contains(':')).count() > 1;
            let parsed = if has_several { Err("a comma is missing") } else { parse(text) };
            parsed.map_err(|reason| Error::Node { text: text.into(), reason, syntax })
        };
        let list = split_list(text)?.map(parse).collect::<Result<Vec<Listed>, Error>>()?;
        check_distinct(list.iter().flat_map(|node| [&node.address, &node.peer_address]))?;
        Ok(list)
    }
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeInfo {
    /// The node's id.
    pub id: NodeId,
    /// `HOST:PORT` for clients, or an empty string for an embedded node.
    pub address: String,
    /// `HOST:PEERPORT` for the other nodes.
    pub peer_address: String,
    /// Whether the node only votes and keeps the recent log, without a state.
    pub is_witness: bool,
}

/// The nodes of a cluster, as one of them knows them.
///
/// ```
/// use strandline_replication::group::{NodeId, NodeList};
///
/// let nodes = NodeList::parse_peers(2, "1=a.example:7379,2=[::1]:7379,3=c.example:7379+witness")?;
/// assert_eq!(nodes.own().peer_address, "[::1]:7379");
/// assert!(nodes.get(NodeId(3)).is_some_and(|node| node.is_witness));
/// assert_eq!(nodes.others().count(), 2);
/// # Ok::<(), strandline_replication::group::nodes::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeList {
    /// This node.
    pub own: NodeId,
    /// The cluster that the nodes form.
    pub cluster: ClusterId,
    /// The version of the map that the list comes from, or 0 if it comes from none.
    pub version: u64,
    /// The highest node id that is known to have been used.
    pub id_last: u64,
    /// Sorted by id, without duplicates. It always contains `own`.
    list: Vec<NodeInfo>,
}

/// Why a list of nodes is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// One node cannot be parsed.
    #[error("in \"{text}\" {reason}; write each node as {syntax}")]
    Node {
        /// Its text.
        text: String,
        /// The reason why it is invalid.
        reason: &'static str,
        /// The expected form.
        syntax: &'static str,
    },
    /// Two nodes have the same id.
    #[error("two nodes have the id {0}; give each node its own id")]
    SameId(NodeId),
    /// An address appears twice.
    #[error("{0} is named twice; give each port its own address")]
    SameAddress(String),
    /// This node is not in the list.
    #[error("node {0} is not in the list")]
    OwnMissing(NodeId),
    /// The list has more than [`NODES_MAX`] nodes.
    #[error("{0} nodes are listed, but the limit is {NODES_MAX}")]
    TooMany(usize),
}

impl NodeList {
    /// Parses a list of nodes that serve no clients, each written as `ID=HOST:PORT`.
    ///
    /// # Errors
    ///
    /// [`Error`] says what is wrong and how to correct it.
    pub fn parse_peers(own: u64, text: &str) -> Result<NodeList, Error> {
        let mut list =
            split_list(text)?.map(NodeInfo::parse_peer).collect::<Result<Vec<_>, _>>()?;
        list.sort_by_key(|node| node.id);
        if let Some(pair) = list.windows(2).find(|pair| pair[0].id == pair[1].id) {
            return Err(Error::SameId(pair[0].id));
        }
        Self::new(own, list)
    }

    /// Returns the list of a node that knows no other yet.
    pub fn alone(cluster: ClusterId, own: NodeInfo) -> NodeList {
        NodeList { own: own.id, cluster, version: 0, id_last: own.id.0, list: vec![own] }
    }

    /// Returns the list of `nodes`, which are sorted by id, as the first of them knows it.
    pub(super) fn of(cluster: ClusterId, nodes: Vec<NodeInfo>) -> Result<NodeList, Error> {
        let first = nodes.first().map_or(1, |node| node.id.0);
        Ok(NodeList { cluster, ..Self::new(first, nodes)? })
    }

    fn new(own: u64, list: Vec<NodeInfo>) -> Result<NodeList, Error> {
        check_distinct(list.iter().flat_map(|node| [&node.address, &node.peer_address]))?;
        let own = NodeId(own);
        if !list.iter().any(|node| node.id == own) {
            return Err(Error::OwnMissing(own));
        }

        let id_last = list.last().map_or(0, |node| node.id.0);
        Ok(NodeList { own, cluster: ClusterId::DEFAULT, version: 0, id_last, list })
    }

    /// Returns the list of the nodes in `map`. This node stays in it, even if it was removed.
    #[must_use]
    pub fn after(&self, map: &ClusterMap) -> NodeList {
        let mut list: Vec<NodeInfo> = map.nodes.iter().map(|(id, entry)| entry.info(*id)).collect();
        if !map.nodes.contains_key(&self.own) {
            list.push(self.own().clone());
            list.sort_by_key(|node| node.id);
        }

        NodeList { version: map.version, id_last: map.last_node.max(self.own.0), list, ..*self }
    }

    /// Replaces the entry of a listed node that has announced other addresses.
    pub fn relocate(&mut self, node: &NodeInfo) {
        if let Some(known) = self.list.iter_mut().find(|known| known.id == node.id) {
            known.clone_from(node);
        }
    }

    /// Whether the node `id` may connect. It must be listed, or have a higher id than any known
    /// here, as a node that has just joined does. Any other id belongs to a removed node.
    pub fn may_connect(&self, id: NodeId) -> bool {
        id != self.own && (self.get(id).is_some() || id.0 > self.id_last)
    }

    /// Returns all nodes, in order of id.
    pub fn all(&self) -> impl Iterator<Item = &NodeInfo> {
        self.list.iter()
    }

    /// Returns all nodes except this one.
    pub fn others(&self) -> impl Iterator<Item = &NodeInfo> {
        self.list.iter().filter(|node| node.id != self.own)
    }

    /// Returns the node with this id.
    pub fn get(&self, id: NodeId) -> Option<&NodeInfo> {
        let place = self.list.binary_search_by_key(&id, |node| node.id).ok()?;
        Some(&self.list[place])
    }

    /// Returns this node.
    ///
    /// # Panics
    ///
    /// If `own` has been changed to a node that is not in the list.
    pub fn own(&self) -> &NodeInfo {
        self.get(self.own).expect("parsing found the own id in the list")
    }

    /// Whether all nodes have loopback addresses. Of all host names, only `localhost` counts.
    pub fn is_loopback(&self) -> bool {
        self.list.iter().all(NodeInfo::is_loopback)
    }
}

impl NodeInfo {
    /// Parses `ID=HOST:PORT`, optionally followed by `+witness`, for a node that serves no clients.
    ///
    /// # Errors
    ///
    /// [`Error`] says what is wrong and how to correct it.
    pub fn parse_peer(text: &str) -> Result<NodeInfo, Error> {
        let syntax = "ID=HOST:PORT";
        parse_node(text).map_err(|reason| Error::Node { text: text.into(), reason, syntax })
    }

    /// Whether the node has a loopback address. See [`NodeList::is_loopback`].
    pub fn is_loopback(&self) -> bool {
        let (host, _) = self.peer_address.rsplit_once(':').unwrap_or_default();
        let host = host.trim_start_matches('[').trim_end_matches(']');
        host.eq_ignore_ascii_case("localhost")
            || host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
    }
}

fn split_list(text: &str) -> Result<impl Iterator<Item = &str>, Error> {
    let count = text.split(',').count();
    if count > NODES_MAX {
        return Err(Error::TooMany(count));
    }
    Ok(text.split(',').map(str::trim))
}

/// Checks that no address appears twice. Empty ones do not count.
fn check_distinct<'a>(addresses: impl Iterator<Item = &'a String>) -> Result<(), Error> {
    let mut seen = BTreeSet::new();
    let mut repeated = addresses.filter(|address| !address.is_empty() && !seen.insert(*address));
    repeated.next().map_or(Ok(()), |address| Err(Error::SameAddress(address.clone())))
}

/// Checks the form of one `HOST:PORT`.
pub(super) fn check_address(text: &str) -> Result<(), Error> {
    let error = |reason| Error::Node { text: text.into(), reason, syntax: "HOST:PORT" };
    parse_address(text).map(drop).map_err(error)
}

/// Parses one node with its id, or describes the problem.
fn parse_node(text: &str) -> Result<NodeInfo, &'static str> {
    let (id, place) = text.split_once('=').ok_or("there is no '='")?;
    let id = match id.trim().parse() {
        Ok(0) => return Err("the id is 0, and ids begin at 1"),
        Ok(id) if id > NodeId::MAX.0 => return Err("the id is higher than 4294967295"),
        Ok(id) => NodeId(id),
        Err(_) => return Err("the id is not a number"),
    };
    let (place, is_witness) = match place.split_once('+') {
        None => (place, false),
        Some((place, "witness")) => (place, true),
        Some(_) => return Err("the suffix after '+' is not \"witness\""),
    };

    let Listed { address, peer_address } = parse_peer(place)?;
    Ok(NodeInfo { id, address, peer_address, is_witness })
}

fn parse_server(text: &str) -> Result<Listed, &'static str> {
    let (address, peer_port) = match text.split_once('@') {
        Some((address, peer_port)) => (address, Some(peer_port)),
        None => (text, None),
    };
    let (host, port) = parse_address(address)?;
    let peer_port = match peer_port {
        Some(given) => parse_port(given)?,
        None => port.checked_add(PEER_PORT_OFFSET).ok_or("the default peer port is above 65535")?,
    };
    Ok(Listed { address: format!("{host}:{port}"), peer_address: format!("{host}:{peer_port}") })
}

fn parse_peer(text: &str) -> Result<Listed, &'static str> {
    let (host, port) = parse_address(text)?;
    Ok(Listed { address: String::new(), peer_address: format!("{host}:{port}") })
}

fn parse_address(text: &str) -> Result<(&str, u16), &'static str> {
    let (host, port) = text.rsplit_once(':').ok_or("there is no port after the host")?;
    let port = parse_port(port)?;
    check_host(host)?;
    Ok((host, port))
}

fn parse_port(text: &str) -> Result<u16, &'static str> {
    match text.parse() {
        Ok(0) => Err("a port is 0, but peers need a fixed port"),
        Ok(port) => Ok(port),
        Err(_) => Err("a port is not a number from 1 to 65535"),
    }
}

/// The longest DNS name (RFC 1035, section 2.3.4).
const HOST_LEN_MAX: usize = 253;

fn check_host(host: &str) -> Result<(), &'static str> {
    if let Some(inner) = host.strip_prefix('[') {
        let inner = inner.strip_suffix(']').ok_or("a '[' is not closed")?;
        return match inner.parse::<Ipv6Addr>() {
            Ok(address) if address.is_unspecified() => Err(UNSPECIFIED),
            Ok(_) => Ok(()),
            Err(_) => Err("there is no IPv6 address in the brackets"),
        };
    }
    if host.contains(':') {
        return Err("an IPv6 address is not in brackets");
    }
    if host.is_empty() {
        return Err("the host is missing");
    }
    if host.len() > HOST_LEN_MAX {
        return Err("a host's name has at most 253 bytes");
    }
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    if !host.bytes().all(is_valid) {
        return Err("the host is neither a name nor an address");
    }
    match host.parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => Err(UNSPECIFIED),
        _ => Ok(()),
    }
}

const UNSPECIFIED: &str = "the host means every address of a machine, but peers need one address";

/// The nodes 1 to `count`.
#[cfg(test)]
pub(super) fn numbered(count: u64) -> NodeList {
    let list: Vec<String> = (1..=count).map(|id| format!("{id}=localhost:{id}")).collect();
    NodeList::parse_peers(1, &list.join(",")).unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(own: u64, text: &str) -> String {
        NodeList::parse_peers(own, text).unwrap_err().to_string()
    }

    #[test]
    fn a_list_is_parsed_in_any_order() {
        let text = "3=c:2+witness, 1=10.0.0.1:7379,2=[fe80::1]:7379";
        let nodes = NodeList::parse_peers(1, text).unwrap();
        assert_eq!(nodes.all().map(|node| node.id.0).collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!(nodes.others().map(|node| node.id.0).collect::<Vec<_>>(), [2, 3]);
        assert_eq!(nodes.get(NodeId(2)).unwrap().peer_address, "[fe80::1]:7379");
        assert!(nodes.get(NodeId(3)).unwrap().is_witness);
        assert!(!nodes.own().is_witness);
        assert!(nodes.get(NodeId(4)).is_none());
    }

    #[test]
    fn a_list_with_another_separator_is_told_so() {
        for text in ["a:1 b:1", "a:1@2;b:1@2"] {
            let error = Listed::parse_servers(text).unwrap_err().to_string();
            assert!(error.contains("a comma is missing"), "{error}");
        }
    }

    #[test]
    fn both_ports_of_a_server_are_checked() {
        for (text, expected) in
            [("a:0@2", "a port is 0"), ("a:1@65536", "1 to 65535"), ("a:1@1", "a:1 is named twice")]
        {
            let error = Listed::parse_servers(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn errors_describe_the_problem() {
        for (text, expected) in [
            ("", "no '='"),
            ("1=a:2,", "no '='"),
            ("0=a:2", "ids begin at 1"),
            ("4294967296=a:2", "higher than 4294967295"),
            ("x=a:2", "id is not a number"),
            ("-1=a:2", "id is not a number"),
            ("1=a", "no port after the host"),
            ("1=a:0", "a port is 0"),
            ("1=a:65536", "from 1 to 65535"),
            ("1=a:2+wit", "not \"witness\""),
            ("1=:2", "host is missing"),
            ("1=::1:2", "not in brackets"),
            ("1=[::1:2", "not closed"),
            ("1=[::g]:2", "no IPv6 address"),
            ("1=0.0.0.0:2", "every address"),
            ("1=[::]:2", "every address"),
            ("1=a b:2", "neither a name nor an address"),
            ("1=a:2,1=b:2", "two nodes have the id 1"),
            ("1=a:1,2=a:1", "a:1 is named twice"),
            ("2=a:2", "node 1 is not in the list"),
        ] {
            let found = reason(1, text);
            assert!(found.contains(expected), "{text}: {found}");
        }
        let many: Vec<String> = (1..=513).map(|id| format!("{id}=h{id}:2")).collect();
        assert!(reason(1, &many.join(",")).contains("513 nodes are listed"));
        NodeList::parse_peers(1, &many[..512].join(",")).unwrap();
    }

    /// A list with a huge name used to be committed, and then no node could decode it.
    #[test]
    fn host_names_are_limited_in_length() {
        let of_len = |len| format!("1={}:2", "a".repeat(len));
        assert!(NodeList::parse_peers(1, &of_len(253)).is_ok());
        assert!(reason(1, &of_len(254)).contains("253 bytes"));
    }

    #[test]
    fn the_map_replaces_the_list() {
        let nodes = NodeList::parse_peers(3, "1=a:2,2=b:2,3=c:2+witness").unwrap();
        let add = |map: &ClusterMap, node: &str| {
            let change = crate::cluster::MapChange::add_node(&NodeInfo::parse_peer(node).unwrap());
            map.apply(&change).unwrap().unwrap()
        };
        let mut map = add(&ClusterMap::founding(&nodes), "4=d:2");
        let with = nodes.after(&map);
        assert_eq!(with.get(NodeId(4)).unwrap().peer_address, "d:2");
        assert!(!nodes.may_connect(NodeId(3)) && nodes.may_connect(NodeId(4)));

        let [address, peer_address] = ["new:1", "new:2"].map(String::from);
        let change = crate::cluster::MapChange::MoveNode { id: NodeId(2), address, peer_address };
        let moved = with.after(&map.apply(&change).unwrap().unwrap());
        assert_eq!(moved.get(NodeId(2)).unwrap().peer_address, "new:2");

        map.nodes.retain(|id, _| id.0 == 1);
        let without = with.after(&map);
        assert!(without.get(NodeId(2)).is_none() && !without.may_connect(NodeId(2)));
        assert!(without.may_connect(NodeId(5)), "it may be in a newer map");
        assert_eq!(without.own().peer_address, "c:2", "a node that was removed still knows itself");
    }

    #[test]
    fn a_list_is_loopback_only_if_all_nodes_are() {
        for (text, expected) in [
            ("1=127.0.0.1:2,2=[::1]:4,3=localhost:6", true),
            ("1=127.0.0.1:2,2=10.0.0.1:2", false),
            ("1=localhost.example:2", false),
        ] {
            assert_eq!(NodeList::parse_peers(1, text).unwrap().is_loopback(), expected, "{text}");
        }
    }
}
