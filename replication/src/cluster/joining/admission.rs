//! Decides which id a member gives to a *waiting* node, one that has no cluster map yet. The member
//! calls these functions when such a node asks to join.
//!
//! A node that has the address of a member, or is known to replace one, gets that member's id. Any
//! other node is added to the map with the next id.

use std::collections::BTreeSet;

use super::{Applicant, Call, Introduction, Purpose, Verdict, yes_or_no};
use crate::cluster::{ClusterMap, DEFAULT_DATABASE, MapChange, MapError, NodeEntry, RoleChange};
use crate::ids::NodeId;

/// The way in which a waiting node becomes a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It takes the place of this member, whose directory is lost. That needs no change of the map,
    /// and so no majority. Its replicas get new ids, because they lack the votes and the entries of
    /// the old ones.
    Replace(NodeId),
    /// This change adds it. Asking again with the resulting map returns its id as `Replace`.
    Add(MapChange),
}

/// Returns the objection of the member `own` to a request for admission that was meant for another
/// cluster, if any. Otherwise this cluster would gain a voter by mistake, and lose it when the
/// other cluster is shut down.
///
/// A node may reach a member under any name, such as that of a load balancer. But a node that lists
/// itself in its `join` setting names a whole cluster, by the announced addresses. It is refused if
/// that list differs from the member's, and it has dialled an address that the member does not
/// announce.
pub fn check_destination(own: &Introduction, call: &Call) -> Option<Verdict> {
    let Call { from, purpose, dialled, .. } = call;
    let has_other_list = from.join.contains(&from.entry.peer_address) && !from.has_same_list(own);
    if *purpose != Purpose::Join || !has_other_list || call.has_dialled(&own.entry) {
        return None;
    }

    Some(Verdict::Refused(format!(
        "the node at {dialled} announces {} and has another list in join; list the addresses that \
         the nodes announce, and check that {dialled} does not lead to another cluster",
        own.entry.peer_address
    )))
}

/// Decides how the node with `entry` is admitted to the cluster of `map`. `avoid` has the nodes that
/// seem to be down.
///
/// The caller must also make sure that the node answers at its address, and that no process of a
/// replaced member is running.
///
/// # Errors
///
/// [`MapError::Invalid`] says why the node cannot be admitted now.
pub fn admit(
    map: &ClusterMap,
    entry: &NodeEntry,
    applicant: &Applicant,
    purpose: &Purpose,
    avoid: &BTreeSet<NodeId>,
) -> Result<Admission, MapError> {
    let checked = applicant.supported.check_supports(map.formats.required);
    checked.map_err(|error| MapError::Invalid(error.to_string()))?;

    let is_sharded = map.databases.get(DEFAULT_DATABASE).is_some_and(|default| default.is_sharded);
    check_switch("cluster-enabled", is_sharded, applicant.settings.is_sharded)?;

    // A backup can be restored into several directories, each a *part* with some of its groups. A
    // node with such a part can join only the cluster that it has helped to found. The first map
    // then has its directory, and has placed the groups of its part there.
    if applicant.part.is_some() {
        let is_founder = |node: &NodeEntry| {
            node.directory == entry.directory && node.peer_address == entry.peer_address
        };
        let founder = map.nodes.iter().find(|(_, node)| is_founder(node));
        return founder.map(|(id, _)| Admission::Replace(*id)).ok_or_else(|| {
            MapError::Invalid(
                "it was not founded with this node's part of a restore, and joining would discard \
                 that; use an empty directory, or stop the cluster if it is obsolete"
                    .into(),
            )
        });
    }

    let mut at_address =
        map.nodes.iter().filter(|(_, node)| node.peer_address == entry.peer_address);
    let replaced = applicant.replaces.filter(|(cluster, _)| *cluster == map.cluster);
    if let Some(id) = replaced.map(|(_, id)| id).or(at_address.next().map(|(id, _)| *id)) {
        return check_replacement(map, id, entry).map(|()| Admission::Replace(id));
    }

    // Leave the `DirectoryId` out. The node registers it itself, so it becomes an acceptor only
    // once it runs.
    let entry = NodeEntry { directory: None, ..entry.clone() };
    let id = NodeId(map.last_node + 1);
    // `CLUSTER MEET` may bring slots. A proxy gets no replica. Any other node gets a replica of the
    // default database, if that is not sharded.
    Ok(Admission::Add(match purpose {
        Purpose::Meet => {
            let slots = applicant.slots.clone();
            MapChange::Role(RoleChange::Join { entry, slots, avoid: avoid.clone() })
        }
        _ if entry.is_proxy => MapChange::AddNode { id, entry },
        _ => MapChange::AddMember(entry.info(id)),
    }))
}

fn check_replacement(map: &ClusterMap, id: NodeId, entry: &NodeEntry) -> Result<(), MapError> {
    let Some(known) = map.nodes.get(&id).filter(|known| !known.is_draining) else {
        return Err(MapError::Invalid(format!(
            "it would replace node {id}, which has left the cluster or is leaving; it joins as a \
             new node once that is done and its directory is empty; to keep node {id} instead, run \
             `strandline cluster remove {id} --cancel`"
        )));
    };

    check_switch("witness", known.is_witness, entry.is_witness)?;
    check_switch("proxy-only", known.is_proxy, entry.is_proxy)
}

fn check_switch(name: &str, expected: bool, found: bool) -> Result<(), MapError> {
    if expected == found {
        return Ok(());
    }

    Err(MapError::Invalid(format!(
        "the cluster expects {name} {} of this node, but it has {name} {}; restart it with that \
         setting",
        yes_or_no(expected),
        yes_or_no(found)
    )))
}
