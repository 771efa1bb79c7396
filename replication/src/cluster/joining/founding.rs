//! Decides what a waiting node does next, and builds the first map of a cluster.
//!
//! A waiting node regularly calls all addresses in its `join` list, and applies these rules to the
//! replies. They keep it from founding a second cluster, and from discarding data.
//!
//! 1. A node whose list leads to a cluster joins it, unless the node has data.
//! 2. No cluster is founded while a listed node belongs to one, or is known to replace a member.
//! 3. All listed nodes, at least two, must answer with the same list and the same settings. Only an
//!    operator can overrule this, and the node then founds a cluster alone. Not even an operator
//!    overrules a node that is running but does not say whether it belongs to a cluster.
//! 4. At most one founder has data, and that one writes the first map. Without data, it is the
//!    founder with the lowest address. Several founders may have data only if they have exactly the
//!    parts of one restore. The first part then writes the map, and the others join.
//! 5. A cluster that calls an empty node's address may only have forgotten to remove an earlier
//!    node there. The node does not join that cluster if its list is evidently meant for another.
//!
//! A node is *waiting* until it has a cluster map. It *has data* if its directory holds a
//! standalone store or a restored backup. A backup can be restored into several directories, each a
//! *part* with some of its groups. `Introduction::run_id` identifies the process of a node.

use std::collections::{BTreeMap, BTreeSet};

use strandline_disk::canary;

use super::{Applicant, ClusterSettings, Introduction, Part, Standing};
use crate::cluster::nodes::NodeList;
use crate::cluster::{
    ClusterMap, DEFAULT_DATABASE, MapChange, MapError, ModeChange, NodeEntry, RoleChange,
};
use crate::ids::{ClusterId, NodeId};

/// A node founds no cluster before it has listened for this long. The members of an existing
/// cluster call each address in their map at least every 500 ms, so the node hears of that cluster
/// even if none of them is in its list.
pub const FOUNDING_DELAY_US: u64 = 700_000;

/// An empty node gives its listed nodes this long to start, before it follows a cluster that has
/// called it but has nothing to do with its list.
const STRANGER_DELAY_US: u64 = 10_000_000;

/// For each peer address that was called, the node's introduction or why there is none.
pub type Replies = BTreeMap<String, Result<Introduction, NoReply>>;

/// Why a call has brought no introduction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoReply {
    /// The error of the call.
    pub reason: String,
    /// Whether no connection could be made. Otherwise a node may well be running there, for example
    /// with another credential.
    pub is_unreachable: bool,
}

/// The occasion for [`decide`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trigger {
    /// The node has called its list, as it does regularly.
    Periodic,
    /// An operator has asked for a new cluster with `cluster init`.
    Init,
}

/// The next step of a waiting node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Ask the member at one of these peer addresses for admission. The best one comes first.
    Join(Vec<String>),
    /// Write the first map for these founders, which include this node.
    Found(Vec<NodeEntry>),
    /// Do nothing, for this reason.
    Wait(String),
}

/// Decides the next step of the waiting node `own`, from the replies to one round of calls.
///
/// # Panics
///
/// If `own` is not waiting.
pub fn decide(own: &Introduction, replies: &Replies, trigger: Trigger) -> Decision {
    let applicant = own.applicant().expect("only a waiting node decides");
    if !canary!("cluster/founded-beside-a-cluster") || trigger == Trigger::Periodic {
        if let Some(decision) = join_existing(applicant, replies) {
            return decision;
        }
        if let Some(reason) = find_former_member(own, replies) {
            return Decision::Wait(reason);
        }
    }

    let founders = match trigger {
        Trigger::Periodic => agreed_founders(own, replies),
        Trigger::Init => sole_founder(own, replies),
    };
    match founders {
        Ok(founders) => {
            assert!(
                founders.iter().any(|node| node.run_id == own.run_id),
                "this node is a founder"
            );
            assert!(
                founders.iter().all(|node| node.applicant().is_some()),
                "no founder belongs to a cluster already"
            );
            Decision::Found(founders.iter().map(|node| node.entry.clone()).collect())
        }
        Err(reason) => Decision::Wait(reason),
    }
}

/// Like [`decide`], for a node that has waited for `waited_us`, and that expects to replace a member
/// only because a cluster has called its address. It applies rule 5.
///
/// # Panics
///
/// If `own` is not waiting.
pub fn decide_when_called(
    own: &Introduction,
    replies: &Replies,
    trigger: Trigger,
    waited_us: u64,
) -> Decision {
    let applicant = own.applicant().expect("only a waiting node decides");
    let Some((cluster, id)) = applicant.replaces else { return decide(own, replies, trigger) };

    let is_caller =
        |node: &Introduction| node.affiliation().is_some_and(|place| place.cluster == cluster);
    let has_leader = |node: &Introduction| node.affiliation().is_some_and(|place| place.has_leader);
    let callers = || replies.values().flatten().filter(|node| is_caller(node));
    let listed = || own.join.iter().filter_map(|address| replies.get(address)?.as_ref().ok());
    let Some(caller) = callers().next() else { return decide(own, replies, trigger) };

    // The calling cluster is a stranger if this node's list names other nodes, none of which
    // belongs to that cluster, and no member of it has the same list.
    let is_stranger = own.join.iter().any(|address| *address != own.entry.peer_address)
        && !listed().any(is_caller)
        && !callers().any(|node| node.has_same_list(own))
        && !canary!("cluster/stranger-captures-node");

    // The caller may be left over from a dead cluster, which has the same list as its successor.
    // Only the successor has a leader.
    let is_successor = |node: &Introduction| node.has_same_list(own) && has_leader(node);
    let mut rivals = listed().filter(|node| node.affiliation().is_some() && !is_caller(node));
    let has_rival = rivals.any(|node| is_stranger || is_successor(node));

    // Join the listed cluster instead, but only if the calling one has no leader. With a leader, it
    // could fence this node as soon as it had joined the other.
    if has_rival && !callers().any(has_leader) && !canary!("cluster/dead-cluster-captures-node") {
        let mut others = replies.clone();
        others.retain(|_, node| !node.as_ref().is_ok_and(is_caller));
        let applicant = Applicant { replaces: None, ..applicant.clone() };
        return join_existing(&applicant, &others).expect("a listed node is a member");
    }

    let is_founder = |node: &Introduction| {
        node.has_same_list(own) && node.applicant().is_some_and(|other| other.replaces.is_none())
    };
    if is_stranger && (has_rival || waited_us < STRANGER_DELAY_US || listed().any(is_founder)) {
        return Decision::Wait(format!(
            "cluster {cluster} expects its node {id} at this address, but join leads to none of its \
             members; to replace that node, list {} in join; otherwise run `strandline cluster \
             remove {id}` there",
            caller.label()
        ));
    }
    decide(own, replies, trigger)
}

/// Rule 1: chooses the members to ask for admission. Returns `None` if no suitable member has
/// answered.
fn join_existing(applicant: &Applicant, replies: &Replies) -> Option<Decision> {
    let answered =
        replies.iter().filter_map(|(address, node)| Some((address, node.as_ref().ok()?)));
    let mut members: Vec<_> =
        answered.filter_map(|(address, node)| Some((address, node, node.affiliation()?))).collect();
    if let Some((cluster, _)) = applicant.replaces {
        members.retain(|(.., member)| member.cluster == cluster);
    }

    // Prefer clusters with a leader, so that a node which is left over from a dead cluster does not
    // keep this node from joining the live one.
    let is_alive =
        |cluster| members.iter().any(|(.., one)| one.cluster == cluster && one.has_leader);
    let alive: Vec<_> = members.iter().filter(|(.., one)| is_alive(one.cluster)).copied().collect();
    if !alive.is_empty() {
        members = alive;
    }
    members.sort_by_key(|(.., member)| std::cmp::Reverse((member.has_leader, member.map_version)));
    let (_, best, member) = members.first()?;

    // A node with a part of a restore may ask for admission, because only the member knows whether
    // its cluster was founded with that part.
    let is_whole = applicant.has_data && applicant.part.is_none();
    if is_whole && !canary!("cluster/node-with-data-joins") {
        return Some(Decision::Wait(format!(
            "{} belongs to a cluster, and joining it would discard this node's data; use an empty \
             directory, and copy the data with `strandline import`, or stop that node if its cluster \
             is obsolete",
            best.label()
        )));
    }
    if let Some((_, other, _)) = members.iter().find(|(.., one)| one.cluster != member.cluster) {
        return Some(Decision::Wait(format!(
            "{} and {} belong to different clusters; list the nodes of only one in join",
            best.label(),
            other.label()
        )));
    }
    Some(Decision::Join(members.iter().map(|(address, ..)| (*address).clone()).collect()))
}

/// Rule 2: returns the reason to wait if a waiting node, possibly this one, is known to replace a
/// member.
fn find_former_member(own: &Introduction, replies: &Replies) -> Option<String> {
    [own].into_iter().chain(replies.values().flatten()).find_map(|node| {
        let (cluster, id) = node.applicant()?.replaces?;
        Some(format!(
            "{} is node {id} of cluster {cluster}, and no member of that cluster answers; start \
             one and list it in join; if none is left, restore a backup into an empty directory, or \
             stop a server that has data and see `strandline repair DIR --without-peers`; if the \
             address has been reused, remove node {id} from that cluster",
            node.label()
        ))
    })
}

fn has_data(node: &Introduction) -> bool {
    node.applicant().is_some_and(|applicant| applicant.has_data)
}

fn part_of(node: &Introduction) -> Option<Part> {
    node.applicant()?.part
}

/// Checks that `holders` have each part of the same restore as `first` once, and nothing else.
/// Returns the holder of part 1.
fn check_parts<'a>(
    (first, wanted): (&Introduction, Part),
    holders: &[&'a Introduction],
) -> Result<&'a Introduction, String> {
    let Part { state, count, .. } = wanted;
    let mut by_number = BTreeMap::new();
    for holder in holders {
        let part = part_of(holder).filter(|part| (part.state, part.count) == (state, count));
        let Some(Part { number, .. }) = part else {
            return Err(format!(
                "{} and {} do not have parts of the same restore; restore every part with the \
                 same --at and the same number of parts",
                first.label(),
                holder.label()
            ));
        };
        if let Some(other) = by_number.insert(number, *holder) {
            return Err(format!(
                "both {} and {} have part {number}/{count} of the restore; give each part to one \
                 node",
                other.label(),
                holder.label()
            ));
        }
    }

    let missing = (1..=count).find(|number| !by_number.contains_key(number));
    by_number.remove(&1).filter(|_| missing.is_none()).ok_or_else(|| {
        let number = missing.unwrap_or(1);
        format!(
            "no listed node has part {number}/{count} of the restore; restore it on one of them"
        )
    })
}

fn can_store_data(node: &Introduction) -> bool {
    !node.entry.is_witness && !node.entry.is_proxy
}

/// Checks that every node that accepts connections has said whether it belongs to a cluster.
fn check_reachable_nodes(replies: &Replies) -> Result<(), String> {
    let failed = replies.iter().filter_map(|(address, node)| Some((address, node.as_ref().err()?)));
    let running: Vec<_> = failed
        .filter(|(_, failure)| !failure.is_unreachable)
        .map(|(address, failure)| format!("{address} ({})", failure.reason))
        .collect();
    if running.is_empty() || canary!("cluster/failed-call-ignored") {
        return Ok(());
    }

    Err(format!(
        "cannot talk to {}; a node that is running there may belong to a cluster, so correct the \
         cause; take its address out of join only if that node has no data",
        running.join(", ")
    ))
}

/// The operator's exception to rule 3.
fn sole_founder<'a>(
    own: &'a Introduction,
    replies: &Replies,
) -> Result<Vec<&'a Introduction>, String> {
    check_reachable_nodes(replies)?;

    let mut others = replies.values().flatten().filter(|node| node.run_id != own.run_id);
    if let Some(holder) = others.find(|node| has_data(node))
        && !canary!("cluster/init-ignores-data")
    {
        return Err(format!("{} has data; found the cluster there", holder.label()));
    }
    if let Some(Part { number, count, .. }) = part_of(own) {
        return Err(format!(
            "this node has only part {number}/{count} of a restore; start the nodes of all parts \
             with the same list in join"
        ));
    }
    if !can_store_data(own) {
        return Err("a witness or a proxy cannot found a cluster alone".into());
    }
    Ok(vec![own])
}

/// Rules 3 and 4. Returns the founders in the order of the list, if `own` should write the map.
fn agreed_founders<'a>(
    own: &'a Introduction,
    replies: &'a Replies,
) -> Result<Vec<&'a Introduction>, String> {
    const INIT: &str = "only if no other node has data or has ever belonged to a cluster, run \
                        `strandline cluster init` to found one here (`NodeOptions::init` in the \
                        library)";

    let mut founders = Vec::new();
    let mut silent = Vec::new();
    for address in &own.join {
        match replies.get(address) {
            _ if *address == own.entry.peer_address => founders.push(own),
            Some(Ok(node)) => founders.push(check_founder(own, address, node)?),
            Some(Err(NoReply { reason, .. })) => silent.push(format!("{address} ({reason})")),
            None => silent.push(address.clone()),
        }
    }

    check_reachable_nodes(replies)?;
    if !silent.is_empty() && !canary!("cluster/founded-without-all-nodes") {
        return Err(format!(
            "no answer from {}; start every listed node, or {INIT}",
            silent.join(", ")
        ));
    }
    if !own.join.contains(&own.entry.peer_address) {
        let own = &own.entry.peer_address;
        return Err(format!(
            "no listed node belongs to a cluster, and {own} is not listed; {INIT}"
        ));
    }
    if founders.len() < 2 {
        return Err(format!("join lists no other node; {INIT}"));
    }
    if !founders.iter().any(|node| can_store_data(node)) {
        return Err("all listed nodes are witnesses or proxies".into());
    }

    let holders: Vec<_> = founders.iter().copied().filter(|node| has_data(node)).collect();
    let part = holders.iter().find_map(|node| Some((*node, part_of(node)?)));
    let writer = match (part, &holders[..]) {
        (Some(part), _) => Some(check_parts(part, &holders)?),
        (None, []) => founders.iter().copied().min_by_key(|node| &node.entry.peer_address),
        (None, [holder]) => Some(*holder),
        (None, [first, ..]) if canary!("cluster/founded-with-two-stores") => Some(*first),
        (None, [first, second, ..]) => {
            return Err(format!(
                "both {} and {} have data, and only one founder may; move the directory of one away",
                first.label(),
                second.label()
            ));
        }
    };
    match writer.filter(|writer| writer.run_id != own.run_id) {
        Some(writer) => Err(format!("{} is about to found the cluster", writer.label())),
        None => Ok(founders),
    }
}

/// Checks that the node at the listed `address` would found the same cluster as `own`.
fn check_founder<'a>(
    own: &Introduction,
    address: &str,
    node: &'a Introduction,
) -> Result<&'a Introduction, String> {
    let (Standing::Waiting(ours), Standing::Waiting(theirs)) = (&own.standing, &node.standing)
    else {
        return Err(format!(
            "{} was removed from a cluster or is fenced; see its status, or list a member",
            node.label()
        ));
    };
    if node.entry.peer_address != address {
        return Err(format!(
            "the node at {address} announces {}; list the addresses that the nodes announce",
            node.entry.peer_address
        ));
    }
    if !node.has_same_list(own) {
        return Err(format!(
            "{} has another list in join; give all founders the same",
            node.label()
        ));
    }
    if theirs.supported != ours.supported {
        return Err(format!(
            "{} supports cluster version {}, but this node version {}; give all founders the same \
             release",
            node.label(),
            theirs.supported,
            ours.supported
        ));
    }

    let mut settings = ours.settings.named().into_iter().zip(theirs.settings.named());
    match settings.find(|(ours, theirs)| ours != theirs) {
        Some(((name, ours), (_, theirs))) => Err(format!(
            "{} has {name} {theirs}, but this node has {name} {ours}; give all founders the same",
            node.label()
        )),
        None => Ok(node),
    }
}

/// Returns version 1 of the map. The founders get the ids from 1 in their order, and all of them
/// are acceptors and voters from the start, as far as their roles allow.
///
/// # Errors
///
/// [`MapError::Invalid`] if the addresses or the settings do not fit together.
pub fn first_map(
    cluster: ClusterId,
    founded_ms: u64,
    founders: &[NodeEntry],
    settings: &ClusterSettings,
) -> Result<ClusterMap, MapError> {
    let numbered = || (1..).map(NodeId).zip(founders);
    let storing = numbered().filter(|(_, entry)| !entry.is_proxy);
    let nodes = NodeList::of(cluster, storing.map(|(id, entry)| entry.info(id)).collect())
        .map_err(|error| MapError::Invalid(error.to_string()))?;
    let mut map = if settings.is_sharded {
        ClusterMap::founding_sharded(&nodes, settings.copies)
    } else {
        ClusterMap::founding(&nodes)
    };

    // Check that `min-in-sync` fits the founders, and discard the resulting map. A cluster that
    // starts with one node is exempt, because it is expected to grow.
    if founders.len() > 1 {
        let min_in_sync = Some(settings.mode.min_in_sync);
        map.apply(&MapChange::SetMode(ModeChange { min_in_sync, ..ModeChange::default() }))?;
    }

    for (id, entry) in numbered() {
        map.nodes.insert(id, entry.clone().named(cluster, id));
        map.last_node = id.0;
    }
    map.founded_ms = founded_ms;
    map.balancing = settings.balancing;

    let directories = numbered().filter_map(|(id, entry)| Some((id, entry.directory?)));
    Ok(map.with_mode(settings.mode).with_directories(directories))
}

impl Applicant {
    /// Returns version 1 of the map of a sharded cluster whose slots the operator assigns, as in Redis
    /// Cluster. Its only node has `entry`, and the slots that it has claimed.
    pub fn first_map_with_slots(
        &self,
        cluster: ClusterId,
        founded_ms: u64,
        entry: &NodeEntry,
    ) -> ClusterMap {
        let node = NodeId(1);
        let nodes = NodeList::alone(cluster, entry.info(node));
        let mut map = ClusterMap::founding_without_slots(&nodes, self.settings.copies);
        map.nodes.insert(node, entry.clone().named(cluster, node));
        map.founded_ms = founded_ms;
        map.balancing = self.settings.balancing;
        let map = map
            .with_mode(self.settings.mode)
            .with_directories(entry.directory.map(|id| (node, id)));
        if self.slots.is_empty() {
            return map;
        }

        // This is refused only if the node has been restarted in a role without slots.
        let database = DEFAULT_DATABASE.to_owned();
        let slots = self.slots.clone();
        let add = RoleChange::AddSlots { database, node, slots, avoid: BTreeSet::new() };
        let with_slots = map.apply(&MapChange::Role(add)).ok().flatten();
        ClusterMap { version: map.version, ..with_slots.unwrap_or(map) }
    }
}
