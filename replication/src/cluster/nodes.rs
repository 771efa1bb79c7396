//! The list of a cluster's nodes and their addresses.
//!
//! ```text
//! 1=HOST:PORT@PEERPORT,2=HOST:PORT@PEERPORT,3=HOST:PORT@PEERPORT+witness    servers
//! 1=HOST:PEERPORT,2=HOST:PEERPORT,3=HOST:PEERPORT+witness                   embedded nodes
//! ```
//!
//! A host is a name, an IPv4 address, or an IPv6 address in brackets. Names are resolved for each
//! connection, so a node can move. Every founder starts with the same list. From then on, the
//! [`ClusterMap`] says which nodes belong to the cluster.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use crate::cluster::{ClusterMap, NodeEntry};
use crate::ids::{ClusterId, NodeId};

/// The most nodes in a cluster. Every node connects and sends heartbeats to every other one.
pub const NODES_MAX: usize = 512;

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
/// let nodes = NodeList::parse(2, "1=a.example:6379@7379,2=[::1]:6379@7379,3=c.example:6379@7379+witness")?;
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
    /// The version of the map that the list comes from, or 0 if it was configured.
    pub version: u64,
    /// The highest node id that is known to have been used.
    pub id_last: u64,
    /// Sorted by id, without duplicates. It always contains `own`.
    list: Vec<NodeInfo>,
    /// The configured list. It gives a second address to try for a node that has moved.
    given: Vec<NodeInfo>,
}

impl fmt::Display for NodeInfo {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, peer_port) = self.peer_address.rsplit_once(':').unwrap_or_default();
        let role = if self.is_witness { "+witness" } else { "" };
        if self.address.is_empty() {
            return write!(out, "{}={}{role}", self.id, self.peer_address);
        }
        write!(out, "{}={}@{peer_port}{role}", self.id, self.address)
    }
}

/// Why a list of nodes is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// One node cannot be parsed.
    #[error(
        "in \"{text}\" {reason}; write each node as {syntax}, followed by +witness for a witness"
    )]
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
    #[error("node {0} is not in the list; add it, or correct this node's id")]
    OwnMissing(NodeId),
    /// The list has more than [`NODES_MAX`] nodes.
    #[error("{0} nodes are listed, but the limit is {NODES_MAX}")]
    TooMany(usize),
}

impl NodeList {
    /// Parses a list of servers, each written as `ID=HOST:PORT@PEERPORT`. `own` is this node's id.
    ///
    /// # Errors
    ///
    /// [`Error`] says what is wrong and how to correct it.
    pub fn parse(own: u64, text: &str) -> Result<NodeList, Error> {
        Self::new(own, parse_list(text, NodeInfo::parse)?)
    }

    /// Parses a list of nodes that serve no clients, each written as `ID=HOST:PORT`.
    ///
    /// # Errors
    ///
    /// [`Error`] says what is wrong and how to correct it.
    pub fn parse_peers(own: u64, text: &str) -> Result<NodeList, Error> {
        Self::new(own, parse_list(text, NodeInfo::parse_peer)?)
    }

    fn new(own: u64, list: Vec<NodeInfo>) -> Result<NodeList, Error> {
        let own = NodeId(own);
        if !list.iter().any(|node| node.id == own) {
            return Err(Error::OwnMissing(own));
        }
        let id_last = list.last().map_or(0, |node| node.id.0);
        Ok(NodeList {
            own,
            cluster: ClusterId::DEFAULT,
            version: 0,
            id_last,
            given: list.clone(),
            list,
        })
    }

    /// Returns the list of the nodes in `map`. This node keeps its own entry, even if it was removed.
    ///
    /// A node that has not [moved](NodeEntry::has_moved) keeps its configured address, because
    /// nodes may reach each other by different addresses, for example through tunnels.
    #[must_use]
    pub fn after(&self, map: &ClusterMap) -> NodeList {
        let info = |(id, entry): (&NodeId, &NodeEntry)| match self
            .given
            .iter()
            .find(|given| given.id == *id && !entry.has_moved)
        {
            Some(given) => NodeInfo { is_witness: entry.is_witness, ..given.clone() },
            None => entry.info(*id),
        };
        let mut list: Vec<NodeInfo> = map.nodes.iter().map(info).collect();
        list.retain(|node| node.id != self.own);
        list.push(self.own().clone());
        list.sort_by_key(|node| node.id);
        let (version, id_last) = (map.version, map.last_node.max(self.own.0));
        NodeList { version, id_last, list, given: self.given.clone(), ..*self }
    }

    /// Returns a node's configured entry, if its address differs from the recorded one.
    pub fn given_elsewhere(&self, id: NodeId) -> Option<&NodeInfo> {
        let given = self.given.iter().find(|node| node.id == id)?;
        self.get(id).filter(|known| known.peer_address != given.peer_address).map(|_| given)
    }

    /// Whether the node `id` may connect. It must be listed, or have a higher id than any known
    /// here, which excludes removed nodes. A joining node knows only itself and accepts any peer.
    pub fn may_connect(&self, id: NodeId) -> bool {
        let joins = self.version == 0 && self.list.len() == 1;
        id != self.own && (joins || self.get(id).is_some() || id.0 > self.id_last)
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
    /// Parses `ID=HOST:PORT@PEERPORT`, optionally followed by `+witness`.
    ///
    /// # Errors
    ///
    /// [`Error`] says what is wrong and how to correct it.
    pub fn parse(text: &str) -> Result<NodeInfo, Error> {
        let syntax = "ID=HOST:PORT@PEERPORT";
        parse_node(text, true).map_err(|reason| Error::Node { text: text.into(), reason, syntax })
    }

    /// Parses `ID=HOST:PORT`, optionally followed by `+witness`, for a node that serves no clients.
    ///
    /// # Errors
    ///
    /// [`Error`] says what is wrong and how to correct it.
    pub fn parse_peer(text: &str) -> Result<NodeInfo, Error> {
        let syntax = "ID=HOST:PORT";
        parse_node(text, false).map_err(|reason| Error::Node { text: text.into(), reason, syntax })
    }

    /// Whether the node has a loopback address. See [`NodeList::is_loopback`].
    pub fn is_loopback(&self) -> bool {
        let (host, _) = self.peer_address.rsplit_once(':').unwrap_or_default();
        let host = host.trim_start_matches('[').trim_end_matches(']');
        host.eq_ignore_ascii_case("localhost")
            || host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
    }
}

/// Parses a list and sorts it by id.
fn parse_list(
    text: &str,
    parse: fn(&str) -> Result<NodeInfo, Error>,
) -> Result<Vec<NodeInfo>, Error> {
    let count = text.split(',').count();
    if count > NODES_MAX {
        return Err(Error::TooMany(count));
    }
    let mut list =
        text.split(',').map(|part| parse(part.trim())).collect::<Result<Vec<NodeInfo>, Error>>()?;
    list.sort_by_key(|node| node.id);
    if let Some(pair) = list.windows(2).find(|pair| pair[0].id == pair[1].id) {
        return Err(Error::SameId(pair[0].id));
    }
    let mut addresses = BTreeSet::new();
    for address in list.iter().flat_map(|node| [&node.address, &node.peer_address]) {
        if !address.is_empty() && !addresses.insert(address) {
            return Err(Error::SameAddress(address.clone()));
        }
    }
    Ok(list)
}

/// Checks a list that may mix servers and embedded nodes.
pub(crate) fn check_list(text: &str) -> Result<(), Error> {
    parse_list(text, parse_either).map(|_| ())
}

/// Parses one node, or describes the problem.
fn parse_node(text: &str, has_clients: bool) -> Result<NodeInfo, &'static str> {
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
    if !has_clients {
        let (host, port) = place.rsplit_once(':').ok_or("there is no port after the host")?;
        let peer_address = format!("{host}:{}", parse_port(port)?);
        check_host(host)?;
        return Ok(NodeInfo { id, address: String::new(), peer_address, is_witness });
    }
    let (address, peer_port) = place.split_once('@').ok_or("there is no '@' with the peer port")?;
    let (host, port) = address.rsplit_once(':').ok_or("there is no port after the host")?;
    let (port, peer_port) = (parse_port(port)?, parse_port(peer_port)?);
    check_host(host)?;
    Ok(NodeInfo {
        id,
        address: format!("{host}:{port}"),
        peer_address: format!("{host}:{peer_port}"),
        is_witness,
    })
}

fn parse_either(text: &str) -> Result<NodeInfo, Error> {
    if text.contains('@') { NodeInfo::parse(text) } else { NodeInfo::parse_peer(text) }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(own: u64, text: &str) -> String {
        NodeList::parse(own, text).unwrap_err().to_string()
    }

    #[test]
    fn a_list_is_parsed_in_any_order() {
        let text = "3=c:1@2+witness, 1=10.0.0.1:6379@7379,2=[fe80::1]:6379@7379";
        let nodes = NodeList::parse(1, text).unwrap();
        assert_eq!(nodes.all().map(|node| node.id.0).collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!(nodes.others().map(|node| node.id.0).collect::<Vec<_>>(), [2, 3]);
        assert_eq!(nodes.own().address, "10.0.0.1:6379");
        assert_eq!(nodes.get(NodeId(2)).unwrap().peer_address, "[fe80::1]:7379");
        assert!(nodes.get(NodeId(3)).unwrap().is_witness);
        assert!(!nodes.own().is_witness);
        assert!(nodes.get(NodeId(4)).is_none());
    }

    #[test]
    fn errors_describe_the_problem() {
        for (text, expected) in [
            ("", "no '='"),
            ("1=a:1@2,", "no '='"),
            ("0=a:1@2", "ids begin at 1"),
            ("4294967296=a:1@2", "higher than 4294967295"),
            ("x=a:1@2", "id is not a number"),
            ("-1=a:1@2", "id is not a number"),
            ("1=a:1", "no '@'"),
            ("1=a@2", "no port after the host"),
            ("1=a:0@2", "a port is 0"),
            ("1=a:1@65536", "from 1 to 65535"),
            ("1=a:1@2+wit", "not \"witness\""),
            ("1=:1@2", "host is missing"),
            ("1=::1:1@2", "not in brackets"),
            ("1=[::1:1@2", "not closed"),
            ("1=[::g]:1@2", "no IPv6 address"),
            ("1=0.0.0.0:1@2", "every address"),
            ("1=[::]:1@2", "every address"),
            ("1=a b:1@2", "neither a name nor an address"),
            ("1=a:1@2,1=b:1@2", "two nodes have the id 1"),
            ("1=a:1@2,2=a:1@3", "a:1 is named twice"),
            ("1=a:1@1", "a:1 is named twice"),
            ("2=a:1@2", "node 1 is not in the list"),
        ] {
            let found = reason(1, text);
            assert!(found.contains(expected), "{text}: {found}");
        }
        let many: Vec<String> = (1..=513).map(|id| format!("{id}=h{id}:1@2")).collect();
        assert!(reason(1, &many.join(",")).contains("513 nodes are listed"));
        NodeList::parse(1, &many[..512].join(",")).unwrap();
    }

    /// A list with a huge name used to be committed, and then no node could decode it.
    #[test]
    fn host_names_are_limited_in_length() {
        let of_len = |len| format!("1={}:1@2", "a".repeat(len));
        assert!(NodeList::parse(1, &of_len(253)).is_ok());
        assert!(reason(1, &of_len(254)).contains("253 bytes"));
    }

    #[test]
    fn the_map_replaces_the_list() {
        let nodes = NodeList::parse(3, "1=a:1@2,2=b:1@2,3=c:1@2+witness").unwrap();
        let add = |map: &ClusterMap, node: &str| {
            let change = crate::cluster::MapChange::add_node(&NodeInfo::parse(node).unwrap());
            map.apply(&change).unwrap().unwrap()
        };
        let mut map = add(&ClusterMap::founding(&nodes), "4=d:1@2");
        let with = nodes.after(&map);
        assert_eq!(with.get(NodeId(4)).unwrap().peer_address, "d:2");
        assert!(!nodes.may_connect(NodeId(3)) && nodes.may_connect(NodeId(4)));

        let tunnelled = NodeList::parse(3, "1=a:1@2,2=tunnel:1@2,3=c:1@2+witness").unwrap();
        assert_eq!(tunnelled.after(&map).get(NodeId(2)).unwrap().peer_address, "tunnel:2");
        let moved = tunnelled.after(&add(&map, "2=new:1@2"));
        assert_eq!(moved.get(NodeId(2)).unwrap().peer_address, "new:2");
        assert_eq!(moved.given_elsewhere(NodeId(2)).unwrap().peer_address, "tunnel:2");
        assert!([1, 3, 4].iter().all(|id| moved.given_elsewhere(NodeId(*id)).is_none()));

        map.nodes.retain(|id, _| id.0 == 1);
        let without = with.after(&map);
        assert!(without.get(NodeId(2)).is_none() && !without.may_connect(NodeId(2)));
        assert!(without.may_connect(NodeId(5)), "it may be in a newer map");
        assert_eq!(without.own().address, "c:1", "a node that was removed still knows itself");
    }

    #[test]
    fn a_list_is_loopback_only_if_all_nodes_are() {
        for (text, expected) in [
            ("1=127.0.0.1:1@2,2=[::1]:3@4,3=localhost:5@6", true),
            ("1=127.0.0.1:1@2,2=10.0.0.1:1@2", false),
            ("1=localhost.example:1@2", false),
        ] {
            assert_eq!(NodeList::parse(1, text).unwrap().is_loopback(), expected, "{text}");
        }
    }
}
