//! Redis's replication commands: roles, replicas and failover.

mod leadership;

use std::fmt::Write;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_disk::text::escaped;
use strandline_node::cluster::Health;
use strandline_node::{AdminCommand, ClusterStatus, Index, Node, NodeId, NodeInfo};
use strandline_redis::commands::numbers;
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};
use strandline_replication::cluster::DEFAULT_DATABASE;
use strandline_replication::{MemberRole, PeerState, PeerStatus, RecoveryStatus, Role};

use super::member::mode::{self, join};
use crate::clients::{Audience, Context, Next, Result, Wait, error};
use crate::config::Target;
use crate::core::Core;
use crate::replicaof::Replicaof;
use crate::replicaof::commands::{self as replicaof, RoleReply};
use crate::replicaof::role_change::{self, RoleChange};

/// `ROLE`
pub(crate) fn role(feature: &Replicaof, context: &Context<'_>, reply: &mut Reply<'_>) -> Result {
    if context.state.is_sentinel {
        crate::sentinel::role(context.core, reply);
    } else {
        own_role(feature, context).write(reply);
    }
    Ok(Next::Continue)
}

fn own_role(feature: &Replicaof, context: &Context<'_>) -> RoleReply {
    let lone_master = RoleReply::Master(Index(0), Vec::new());
    if context.state.is_forward_port {
        return lone_master;
    }
    if let Some(store) = feature.store() {
        return RoleReply::of(store);
    }

    let route = &context.state.route;
    let store = match route.get() {
        _ if route.is_away_from_home() => context.core.serving(route.database()).pop(),
        store => store.cloned(),
    };
    let status = store.map(|store| store.group().status());
    let Some((applied, cluster)) =
        status.and_then(|status| Some((status.applied, status.cluster?)))
    else {
        if let Some((_, leader)) = remote_home(Audience::of(context), route.database()) {
            return RoleReply::Replica(leader, "connected", Index(0));
        }

        // A sharded node without data is a master without slots. Any other node is waiting for its
        // replica, and must not attract the clients that look for the leader.
        let waiting = RoleReply::Replica(Target::default(), "connect", Index(0));
        return if route.is_sharded() { lone_master } else { waiting };
    };

    let address = |node| endpoint(Audience::of(context), node);
    if cluster.replica.role == Role::Leader {
        let replicas = data(&cluster).map(|(node, peer)| (address(node), peer.matched));
        return RoleReply::Master(applied, replicas.collect());
    }
    match leader(&cluster) {
        Some(leader) => RoleReply::Replica(address(leader), "connected", applied),
        None => RoleReply::Replica(Target::default(), "connect", applied),
    }
}

/// Returns the leader of a database that has or has had spread prefixes. A node without a replica
/// of its home passes requests on, like a follower.
fn remote_home(audience: Audience<'_>, name: &str) -> Option<(NodeId, Target)> {
    let routing = audience.core.routing();
    let database = routing.database(name).filter(|database| database.rules.version > 0)?;
    let leader = routing.leader(database.home()?)?;

    let address = audience.core.peers.address(leader, routing.address(leader)?, audience.is_tls);
    let (host, port) = address.rsplit_once(':')?;
    Some((leader, Target { host: host.to_owned(), port: port.parse().ok()? }))
}

fn leader(cluster: &ClusterStatus) -> Option<&NodeInfo> {
    cluster.nodes.get(NodeId::hosting(cluster.replica.leader?))
}

/// `REPLICAOF NO ONE | host port`. In a cluster, elections decide the roles.
pub(crate) fn replicaof(
    feature: &Replicaof,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    let change = replicaof::parse_role_change(args)?;
    if context.state.route.is_sharded() {
        return Err(error("REPLICAOF not allowed in cluster mode."));
    }
    let Some(cluster) = context.state.route.require()?.group().status().cluster else {
        return Ok(change_role(feature, context, change));
    };

    let leader = leader(&cluster);
    let nodes = &cluster.nodes;
    let own = cluster.nodes.own;
    let refusal = |reason: String| Err(error(reason));
    let leads = leader.map_or("no node is known to lead".to_owned(), |node| {
        format!("node {} at {} leads", node.id, node.address)
    });

    let RoleChange::Follow { target, .. } = change else {
        if leader.is_some_and(|leader| leader.id == own) {
            reply.simple("OK This node leads already");
            return Ok(Next::Continue);
        }
        return refusal(format!(
            "the cluster elects its leader automatically: {leads}; to make this node the \
             leader, type FAILOVER TO {} there",
            nodes.get(own).map_or(String::new(), |node| node.address.replace(':', " "))
        ));
    };

    let Some(asked) = nodes.all().find(|node| is_at(node, &target)) else {
        return refusal(format!("{target} is not a node of this cluster, and {leads}"));
    };
    match leader {
        _ if asked.is_witness => {
            refusal(format!("node {} is a witness and cannot take over: {leads}", asked.id))
        }
        _ if asked.id == own => refusal("this node cannot follow itself".into()),
        Some(leader) if leader.id == asked.id => {
            reply.simple("OK Already connected to specified master");
            Ok(Next::Continue)
        }
        // The caller wants the target to lead. A leadership transfer does that safely.
        Some(leader) if leader.id == own => {
            Ok(leadership::transfer(context, AdminCommand::Transfer(asked.id)))
        }
        _ => refusal(format!(
            "the cluster elects its leader: {leads}; to change that, type FAILOVER TO {} on \
             the leader",
            asked.address.replace(':', " ")
        )),
    }
}

/// Changes the role of a standalone server, and replies with the result.
fn change_role(feature: &Replicaof, context: &Context<'_>, change: RoleChange) -> Next {
    let core = context.core.clone();
    let store = feature.store().cloned().ok_or("ERR a cluster elects its leaders");
    let changed = async move { role_change::change_role(&core, store?, change).await };
    Next::reply_later(changed, |reply, text| reply.simple(&text))
}

/// Returns whether `target` is the node's client address. The names of `localhost` are equivalent,
/// but another loopback address such as 127.0.0.2 can belong to another node.
fn is_at(node: &NodeInfo, target: &Target) -> bool {
    let (host, port) = host_and_port(node);
    let [host, wanted] = [host, &target.host].map(|host| host.trim_matches(['[', ']']));
    let is_localhost =
        |host: &str| host.eq_ignore_ascii_case("localhost") || matches!(host, "127.0.0.1" | "::1");
    let is_same = host.eq_ignore_ascii_case(wanted);
    port == target.port && (is_same || is_localhost(host) && is_localhost(wanted))
}

/// `FAILOVER [TO host port] [TIMEOUT ms] | ABORT`: transfers leadership without losing a write.
pub(crate) fn failover(
    feature: &Replicaof,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result {
    if context.state.route.is_sharded() {
        let reason = "FAILOVER not allowed in cluster mode. Use CLUSTER FAILOVER instead.";
        return Err(error(reason));
    }

    if args.len() == 2 && args.is(1, "abort") {
        let catching_up = feature.store().map(|store| &store.replication().catching_up);
        if !catching_up.is_some_and(|catching_up| catching_up.swap(false, Ordering::AcqRel)) {
            return Err(error("No failover in progress."));
        }
        reply.ok();
        return Ok(Next::Continue);
    }

    let (to, timeout) = replicaof::failover(args)?;
    let Some(cluster) = context.state.route.require()?.group().status().cluster else {
        let change = RoleChange::TransferLeadership { to, timeout };
        return Ok(change_role(feature, context, change));
    };

    let Some(to) = to else { return Ok(leadership::transfer(context, AdminCommand::StepDown)) };
    let is_target = |node: &NodeInfo| {
        let address = context.state.route.address(context.core, node.id, &node.address);
        is_at(node, &to) || is_at(&NodeInfo { address, ..node.clone() }, &to)
    };
    let node = cluster.nodes.all().find(|node| is_target(node) && !node.is_witness);
    let node =
        node.ok_or(CommandError::other("ERR FAILOVER target HOST and PORT is not a replica."))?;
    Ok(leadership::transfer(context, AdminCommand::Transfer(node.id)))
}

/// Parses `WAIT replicas timeout`, which counts the replicas that have a client's acknowledged
/// writes, or `WAITAOF local replicas timeout`, which also reports on the leader's disk.
pub(crate) fn parse_wait(core: &Core, args: Args<'_>) -> Result<Wait> {
    let local = match (args.len() == 4).then(|| numbers::integer(args.at(1))).transpose()? {
        None => None,
        Some(local @ 0..=1) => Some(local == 1),
        Some(_) => return Err(error("value is out of range, must be between 0 and 1")),
    };
    let replicas = usize::try_from(numbers::integer(args.at(args.len() - 2))?).unwrap_or(0);
    let timeout = numbers::integer(args.at(args.len() - 1));
    let timeout = timeout.map_err(|_| error("timeout is not an integer or out of range"))?;
    let timeout_ms = u64::try_from(timeout).map_err(|_| error("timeout is negative"))?;

    // A replica accepts no writes, so there is nothing to wait for.
    if core.role.is_copy() {
        let name = if local.is_some() { "WAITAOF" } else { "WAIT" };
        return Err(error(format!(
            "{name} cannot be used with replica instances. Please also note that since Redis 4.0 \
             if a replica is configured to be writable (which is not the default) writes to \
             replicas are just local and are not propagated."
        )));
    }
    Ok(Wait { replicas, local, timeout_ms })
}

fn host_and_port(node: &NodeInfo) -> (&str, u16) {
    let (host, port) = node.address.rsplit_once(':').unwrap_or((&node.address, ""));
    (host, port.parse().unwrap_or(0))
}

/// Returns the host and the port at which this client reaches a node.
fn endpoint(audience: Audience<'_>, node: &NodeInfo) -> Target {
    let address = audience.core.peers.address(node.id, &node.address, audience.is_tls);
    let port = crate::config::split_address(&address).map_or(0, |(_, port)| port);
    Target { host: host_and_port(node).0.to_owned(), port }
}

/// Returns the followers that hold data, with the leader's view of each.
fn data(cluster: &ClusterStatus) -> impl Iterator<Item = (&NodeInfo, &PeerStatus)> {
    let peers = cluster.replica.peers.iter();
    let known = peers.filter_map(|peer| Some((cluster.nodes.get(NodeId::hosting(peer.id))?, peer)));
    known.filter(|(node, _)| !node.is_witness)
}

/// Writes the replication section of `INFO`.
pub(crate) fn info(
    feature: &Replicaof,
    audience: Audience<'_>,
    out: &mut String,
) -> std::fmt::Result {
    // The forward port accepts every command, whichever nodes lead.
    if audience.is_forwarded {
        write!(out, "role:master\r\nconnected_slaves:0\r\nmaster_repl_offset:0\r\n")?;
    } else {
        group_info(feature, audience, out)?;
    }
    audience.core.node().map_or(Ok(()), |node| map_info(node, out))
}

/// Writes the fields about the cluster map and the failure detector.
fn map_info(node: &Node, out: &mut String) -> std::fmt::Result {
    let map = node.map();
    let liveness = node.liveness();
    let datagrams = node.datagram_stats();
    let (version, checksum) = map.as_ref().map_or((0, 0), |map| (map.version, map.checksum()));
    write!(out, "map_version:{version}\r\nmap_checksum:{checksum:08x}\r\n")?;
    let acceptors = map.iter().flat_map(|map| map.acceptors.keys());
    write!(out, "map_acceptors:{}\r\n", join(acceptors, ","))?;
    for health in [Health::Suspected, Health::Down] {
        let nodes = liveness.nodes.iter().filter(|(_, found)| **found == health);
        write!(out, "nodes_{}:{}\r\n", health.name(), join(nodes.map(|(id, _)| id), ","))?;
    }
    for (name, count) in [
        ("sent", datagrams.sent),
        ("received", datagrams.received),
        ("malformed", datagrams.malformed),
        ("forged", datagrams.forged),
        ("replayed", datagrams.replayed),
    ] {
        write!(out, "datagrams_{name}:{count}\r\n")?;
    }
    Ok(())
}

fn group_info(feature: &Replicaof, audience: Audience<'_>, out: &mut String) -> std::fmt::Result {
    let core = audience.core;
    if let Some(store) = feature.store() {
        return replicaof::info(store, &core.config(), out);
    }

    let found = core.main_store().and_then(|store| Some((store.group().status().cluster?, store)));
    let Some((cluster, store)) = found else {
        if let Some((node, (leader, Target { host, port }))) =
            core.node().zip(remote_home(audience, DEFAULT_DATABASE))
        {
            write!(out, "role:slave\r\nmaster_host:{host}\r\nmaster_port:{port}\r\n")?;
            write!(out, "master_link_status:up\r\nmaster_last_io_seconds_ago:0\r\n")?;
            write!(out, "master_sync_in_progress:0\r\nconnected_slaves:0\r\n")?;
            write!(out, "cluster_id:{}\r\nnode_id:{}\r\n", node.cluster_id(), node.id())?;
            return write!(out, "leader_id:{leader}\r\n");
        }

        // As in `role`, only a sharded node is a master before it has a replica.
        let role = if core.is_sharded(DEFAULT_DATABASE) {
            "role:master"
        } else {
            "role:slave\r\nmaster_host:\r\nmaster_port:0\r\nmaster_link_status:down"
        };
        write!(out, "{role}\r\nconnected_slaves:0\r\n")?;

        // An import recognises the members of its destination by this field.
        if let Some(node) = core.node() {
            write!(out, "cluster_id:{}\r\n", node.cluster_id())?;
        }
        return Ok(());
    };
    let group = store.group();
    let applied = group.engine().applied();
    let status = &*cluster.replica;
    if status.role == Role::Leader {
        write!(out, "role:master\r\n")?;
    } else {
        let leader = leader(&cluster);
        let Target { host, port } = leader.map(|node| endpoint(audience, node)).unwrap_or_default();
        // A follower forgets a leader that has been silent for an election timeout.
        let (link, silent_s) = if leader.is_some() { ("up", 0) } else { ("down", -1) };
        write!(out, "role:slave\r\nmaster_host:{host}\r\nmaster_port:{port}\r\n")?;
        write!(out, "master_link_status:{link}\r\nmaster_last_io_seconds_ago:{silent_s}\r\n")?;
        replicaof::write_sync_fields(
            status.receiving.map(|one| (one.bytes, one.bytes_total)),
            out,
        )?;
        write!(out, "master_sync_lacks_room:{}\r\n", u8::from(status.lacks_room))?;
        let is_unusable = status.snapshot_failure.is_some();
        write!(out, "master_sync_unusable:{}\r\n", u8::from(is_unusable))?;
        replicaof::write_replica_fields(applied, out)?;
    }

    let connected = data(&cluster).filter(|(_, peer)| peer.is_active).count();
    write!(out, "connected_slaves:{connected}\r\n")?;
    for (number, (node, peer)) in data(&cluster).enumerate() {
        let Target { host, port } = endpoint(audience, node);
        let state = match peer_state(peer) {
            "snapshot" => "send_bulk",
            state => state,
        };
        let lag_s = peer.lag_ticks / TICKS_PER_SECOND;
        write!(out, "slave{number}:ip={host},port={port},state={state},offset={},", peer.matched)?;
        write!(out, "lag={lag_s},lag_entries={},lag_bytes={},", peer.lag_entries, peer.lag_bytes)?;
        write!(out, "lag_ms={}", peer.lag_ticks * (1000 / TICKS_PER_SECOND))?;
        if let Some(sent) = peer.sending {
            write!(out, ",snapshot_sent={},snapshot_bytes={}", sent.bytes, sent.bytes_total)?;
        }
        write!(out, "\r\n")?;
    }
    if let Some(status) = group.mode_status() {
        mode::info(&status, out)?;
    }
    write!(out, "master_failover_state:no-failover\r\n")?;
    write!(out, "master_replid:{}\r\nmaster_replid2:{}\r\n", core.run_id, "0".repeat(40))?;
    write!(out, "master_repl_offset:{applied}\r\nsecond_repl_offset:-1\r\n")?;
    write!(out, "cluster_id:{}\r\nnode_id:{}\r\n", cluster.nodes.cluster, cluster.nodes.own)?;
    write!(out, "leader_id:{}\r\n", status.leader.map_or(0, |id| NodeId::hosting(id).0))?;
    write!(out, "term:{}\r\ncommitted:{}\r\n", status.term, status.committed)?;
    write!(out, "min_match_index:{}\r\napplied:{applied}\r\n", status.min_match_index)?;
    write!(out, "durable:{}\r\nlast:{}\r\n", status.durable, status.last)?;
    let recovery = recovery_status(status.recovery_status);
    write!(out, "first:{}\r\nrecovery_status:{recovery}\r\n", status.first)?;
    write!(
        out,
        "state_corruption:{}\r\n",
        escaped(status.state_corruption.as_deref().unwrap_or("none"))
    )?;
    write!(out, "states_replaced:{}\r\n", status.states_replaced)?;
    let age_us_max = core.live.stale_read_max_us.load(Ordering::Relaxed);
    // -1 means not known yet. Asking starts a measurement.
    let age = group.staleness(Duration::from_micros(age_us_max));
    let age_ms = age.map_or("-1".to_owned(), |age| age.as_micros().div_ceil(1000).to_string());
    write!(out, "stale_read_max_ms:{}\r\nstaleness_ms:{age_ms}\r\n", age_us_max / 1000)?;
    write!(out, "stale_reads:{}\r\nlease:{}\r\n", cluster.stale_reads, u8::from(status.has_lease))?;
    write!(out, "lease_reads:{}\r\n", status.lease_reads)
}

/// Returns a member's role in one word.
pub(crate) fn role_name(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
        MemberRole::Witness => "witness",
    }
}

/// Returns a replica's recovery status in one word.
pub(crate) fn recovery_status(recovery_status: RecoveryStatus) -> &'static str {
    match recovery_status {
        RecoveryStatus::Normal => "normal",
        RecoveryStatus::RecoveringTail => "recovering_tail",
    }
}

/// Raft ticks per second; see [`TICK`](strandline_node::TICK).
const TICKS_PER_SECOND: u64 = 100;
const _: () = assert!(strandline_node::TICK.as_millis() == 10);

/// Returns the leader's replication state for a peer, in one word.
pub(crate) fn peer_state(peer: &PeerStatus) -> &'static str {
    match (peer.is_active, peer.state) {
        (false, _) => "offline",
        (true, PeerState::Snapshotting) => "snapshot",
        (true, _) => "online",
    }
}
