//! The part of the status that only a node itself knows.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_engine::Stats;
use strandline_node::platform::thread;
use strandline_node::{Node, NodeId, PeerStatus, Status, TICK};
use strandline_redis::moves::Progress;
use strandline_replication::{Participation, RecoveryStatus};

use super::BlockReport;
use super::usage::{LoadReport, PrefixUsage};
use crate::cluster::roles::{peer_state, role_name};
use crate::core::Store;
use crate::core::events::Mode;
use crate::core::trials::Finding;
use crate::monitor::history::Sample;
use crate::monitor::state::{Backlog, Certificate, Limit, Monitor};
use crate::monitor::{checks, ports};
use crate::replicaof::Link;

/// A shorter silence of a peer may be a pause, and not a broken link.
const UNHEARD_AFTER: Duration = Duration::from_secs(3);

/// Finding this reads several files.
static CORES: LazyLock<usize> = LazyLock::new(thread::cores);

/// A node's description of itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    /// The version of the program.
    pub version: String,
    /// Seconds since the start.
    pub uptime_s: u64,
    /// How the node serves its clients.
    pub mode: Mode,
    /// Why the mode is not normal, or an empty string.
    pub mode_cause: String,
    /// The number of connections.
    pub clients: usize,
    /// The resident memory of the process.
    pub memory_bytes: u64,
    /// The size of the file system that holds the node's directory, or 0 if it is unknown.
    pub disk_bytes: u64,
    /// The part of it that the server can still use.
    pub disk_free_bytes: u64,
    /// Why a power cut can lose its acknowledged writes, if its mount is known to drop syncs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability_warning: Option<String>,
    /// The commands that have exceeded `slowlog-log-slower-than`.
    pub slow_commands: u64,
    /// The activity of the last second.
    pub activity: Sample,
    /// The time that a sync takes, if the disk is slow.
    pub slow_sync_ms: Option<u64>,
    /// By how much its clock is ahead of the time of its groups, or behind, if it is wrong.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_ahead_ms: Option<i64>,
    /// For each of its files, the certificate that expires first, and then all others that are due.
    pub certificates: Vec<Certificate>,
    /// The limits that it has nearly reached.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub limits: Vec<Limit>,
    /// The checks of its machine and its settings that fail, each with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub failed_checks: BTreeMap<String, String>,
    /// The nodes that it does not reach at their addresses for clients, each with the error.
    pub unreachable: BTreeMap<u64, String>,
    /// Whether it has yet to check the address of a node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_checking_addresses: bool,
    /// The nodes that refuse its peer connections because their settings differ, with the reasons.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub mismatches: BTreeMap<u64, String>,
    /// The round trip to each node that it hears, in microseconds.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub round_trips_us: BTreeMap<u64, u64>,
    /// The nodes that it has not heard for some seconds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unheard: Vec<u64>,
    /// Its `cluster-tls-stage`, if it has certificates but also accepts peers without TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_stage: Option<String>,
    /// Why it cannot serve clients, if that is so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unready: Option<String>,
    /// The node's replicas.
    pub replicas: Vec<ReplicaReport>,
    /// The progress of the slot moves that the node is carrying out, by their ids.
    pub moves: BTreeMap<u64, Progress>,
    /// The primary that a standalone server follows after `REPLICAOF`.
    pub primary: Option<Link>,
    /// The servers that follow this one after `REPLICAOF`.
    pub followers: Vec<Link>,
    /// The background work that the node has yet to do.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub backlogs: Vec<Backlog>,
    /// The version of its cluster map, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub map_version: Option<u64>,
    /// The conflicts that it has seen in the trials of prefixes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<Finding>,
    /// The processors that it may use.
    #[serde(skip_serializing_if = "is_zero")]
    pub cores: usize,
    /// The disk space that moves may use, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room_bytes: Option<u64>,
    /// The groups that it leads whose keys cannot move for lack of that space.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub room_waits: Vec<RoomWait>,
    /// Whether it is still reading a newer sample of its keys.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_sampling: bool,
}

/// A relocation or a slot move that waits for disk space.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RoomWait {
    /// The group that has the keys.
    pub group: u64,
    /// The node that lacks the space.
    pub node: u64,
    /// How long nothing has been copied.
    pub waited_s: u64,
}

fn is_zero(number: &usize) -> bool {
    *number == 0
}

/// The state of a group on one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaReport {
    /// The group's id.
    pub group: u64,
    /// The replica's id, if it takes part in Raft. One with an empty directory does not yet.
    pub id: Option<u64>,
    /// The leader that this replica knows. On a standalone server it is node 0.
    pub leader: Option<u64>,
    /// The Raft term.
    pub term: u64,
    /// The last entry that is known to be committed.
    pub committed: u64,
    /// The last entry that is applied here.
    pub applied: u64,
    /// On a leader, the last entry that all voters have.
    pub min_match_index: u64,
    /// The number of keys in all numbered databases.
    pub keys: u64,
    /// The size of the tables, the value files and the log.
    pub stored_bytes: u64,
    /// Whether the replica is receiving a snapshot.
    pub is_catching_up: bool,
    /// Whether it knows of a membership change that it has not seen completed.
    pub is_changing_members: bool,
    /// Whether its log ended in a torn write, so that it may lack entries that it has acknowledged.
    pub is_recovering_tail: bool,
    /// Whether the log cannot get more space.
    pub is_disk_full: bool,
    /// Whether this leader refuses to add data because too many followers have a full disk.
    pub is_quorum_full: bool,
    /// Whether its executor has been running one request for so long that it refuses others.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_executor_stalled: bool,
    /// The error that has stopped the replica.
    pub failure: Option<String>,
    /// Why it could not install its leader's snapshot, until it has caught up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_failure: Option<String>,
    /// The corruption that has not been repaired yet.
    pub corruption: Option<String>,
    /// The number of repairs since the replica was opened.
    pub repairs: u64,
    /// The replicas that vote, as far as this one knows. It is empty until it has been filled.
    pub voters: Vec<u64>,
    /// On a leader, all members including itself.
    pub members: Vec<Member>,
    /// The figures that explain the speed of its storage engine.
    pub engine: EngineReport,
    /// The rules in its log.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub blocks: Vec<BlockReport>,
    /// The commands that it executes.
    #[serde(skip_serializing_if = "LoadReport::is_idle")]
    pub load: LoadReport,
    /// The data and the load of its largest prefixes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prefixes: Vec<PrefixUsage>,
}

/// The state of one replica's storage engine. Counters start when the replica is opened.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EngineReport {
    /// The bytes per second to which writers are throttled, if they are.
    pub throttle_rate: Option<u64>,
    /// The reason for that limit.
    pub throttle_cause: Option<String>,
    /// The time for which writers were slowed down or stopped.
    pub throttled_ms: u64,
    /// The bytes that the running compactions have yet to read.
    pub debt_bytes: u64,
    /// The size of each level, starting with level 0.
    pub level_bytes: Vec<u64>,
    /// The bytes written by flushes and compactions for each byte of keys and values.
    pub write_amplification: f64,
    /// The estimated size of the tables, relative to their size after a full compaction.
    pub space_amplification: f64,
    /// The sorted runs that a read may have to search.
    pub read_amplification: usize,
    /// The lookups that the value cache has served, and those that it has not.
    pub value_cache: (u64, u64),
    /// The same for the block cache.
    pub block_cache: (u64, u64),
    /// The lookups of an absent key that a table's filter has rejected, and those that it has not.
    pub filters: (u64, u64),
}

/// A member of a group, as its leader sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Member {
    /// The node that hosts it.
    pub node: u64,
    /// The id of its replica. A node that has lost its disk gets a new one.
    pub replica: u64,
    /// `voter`, `learner` or `witness`.
    pub role: String,
    /// `online`, `snapshot`, `offline`, `unknown` if no leader has reported it, or `missing` if the
    /// node itself reports that it does not run this replica.
    pub state: String,
    /// The last entry that is on its disk.
    pub matched: u64,
    /// The entries that it lacks.
    pub lag_entries: u64,
    /// Their approximate size.
    pub lag_bytes: u64,
    /// How long it has lacked entries.
    pub lag_ms: u64,
    /// The node from which it gets entries. It is `None` for the leader.
    pub upstream: Option<u64>,
    /// The bytes that `upstream` has and it lacks. In a star this equals `lag_bytes`.
    pub hop_lag_bytes: u64,
    /// Under the commit rule `all`, whether it is in the in-sync set.
    pub is_in_sync: Option<bool>,
    /// How much of a snapshot it has been sent, while it receives one.
    pub snapshot_percent: Option<u64>,
    /// Whether its state is corrupt and has not been replaced yet.
    pub is_state_corrupt: bool,
}

impl NodeReport {
    /// Describes this node. Its only I/O is to read `/proc` and `/sys`.
    pub fn of(monitor: &Monitor) -> NodeReport {
        let targets = ports::targets(&monitor.core);
        let observed = monitor.observed();
        let error_of = |target: &ports::Target| observed.ports.get(target)?.clone();
        let unreachable = targets.iter().filter_map(|one| Some((one.0.0, error_of(one)?)));
        let (mode, mode_cause) = observed.mode.clone();
        let mut report = NodeReport {
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_s: monitor.core.started.elapsed().as_secs(),
            mode,
            mode_cause,
            activity: observed.history.last(),
            slow_sync_ms: observed.history.slow_sync_ms(),
            certificates: observed.certificates.clone(),
            limits: observed.limits.iter().filter(|limit| limit.is_near()).cloned().collect(),
            backlogs: observed.backlogs.clone(),
            unreachable: unreachable.collect(),
            is_checking_addresses: targets.iter().any(|one| !observed.ports.contains_key(one)),
            unready: observed.service.reason().map(|fault| fault.text().to_owned()),
            is_sampling: observed.is_sampling,
            ..NodeReport::default()
        };
        for (check, reason) in observed.node_failures.iter().chain(&observed.target_failures) {
            report.failed_checks.insert((*check).to_owned(), reason.clone());
        }
        let samples = observed.samples.clone();
        let unheard = observed.unheard.iter().filter(|(_, since)| since.elapsed() >= UNHEARD_AFTER);
        report.unheard = unheard.map(|(peer, _)| peer.0).collect();
        drop(observed);

        let failures = checks::of_service(monitor).into_iter();
        report.failed_checks.extend(failures.map(|(check, reason)| (check.to_owned(), reason)));

        let mismatches = monitor.core.node().map(Node::mismatches).into_iter().flatten();
        report.mismatches = mismatches.map(|(peer, reason)| (peer.0, reason)).collect();
        for (peer, time) in monitor.core.round_trips().iter() {
            report.round_trips_us.insert(peer.0, time.as_micros().try_into().unwrap_or(u64::MAX));
        }

        let stage = monitor.core.config().cluster_tls_stage;
        report.tls_stage =
            (stage != strandline_node::TlsStage::Complete).then(|| stage.to_string());
        report.moves = monitor.cluster.move_progress();
        report.map_version = monitor.core.routing().map().map(|map| map.version);
        report.findings = monitor.core.findings();
        report.clients = monitor.core.clients.count();
        report.memory_bytes = crate::core::stats::figures::resident_bytes();
        report.slow_commands = monitor.core.stats.slow_commands.load(Ordering::Relaxed);
        if let Some(volume) = monitor.volume.read() {
            report.disk_bytes = volume.total;
            report.disk_free_bytes = volume.available;
        }
        report.durability_warning = durability_warning(monitor);
        report.clock_ahead_ms = clock_ahead_ms(monitor);

        report.cores = *CORES;
        report.room_bytes = monitor.core.room_to_move();
        let waits = monitor.cluster.room_waits().into_iter();
        let waits = waits.map(|(group, (node, since))| RoomWait {
            group: group.0,
            node: node.0,
            waited_s: since.elapsed().as_secs(),
        });
        report.room_waits = waits.collect();

        for store in monitor.core.stores() {
            let load = store.load();
            let replica = ReplicaReport::of(&store);
            report.replicas.push(ReplicaReport {
                corruption: replica.corruption.map(|text| monitor.core.fit_advice(text)),
                load: LoadReport::of(&load),
                prefixes: PrefixUsage::of_replica(&store, samples.get(&store.id()), &load),
                ..replica
            });
        }
        BlockReport::note_changes(&mut report.replicas, &mut monitor.observed().rules);
        report.primary = monitor.replicaof.primary_link();
        report.followers = monitor.replicaof.replica_links();
        report
    }

    /// Returns the node's replica of a group.
    pub fn replica(&self, group: u64) -> Option<&ReplicaReport> {
        self.replicas.iter().find(|replica| replica.group == group)
    }
}

/// Returns the error of this node's clock, if the leader of one of its groups has found it wrong.
fn clock_ahead_ms(monitor: &Monitor) -> Option<i64> {
    let own = monitor.core.node()?.id();
    let stores = monitor.core.stores();
    let mut wrong_clocks = stores.iter().flat_map(|store| store.group().wrong_clocks());
    wrong_clocks.find(|wrong| wrong.node == own).map(|wrong| wrong.ahead_ms)
}

/// Checks the node's directory, and its stores too, whose directories may be links or mount points.
fn durability_warning(monitor: &Monitor) -> Option<String> {
    let of_node = monitor.mount.and_then(|mount| mount.durability_warning());
    let mut stores = monitor.core.stores().into_iter();
    of_node.or_else(|| stores.find_map(|store| store.engine().durability_warning()))
}

impl ReplicaReport {
    fn of(store: &Store) -> ReplicaReport {
        let status = store.group().status();
        let faults = store.group().faults();

        let mut report = ReplicaReport {
            group: store.id().0,
            leader: status.leader.map(|node| node.0).or(status.is_leader.then_some(0)),
            committed: status.durable.0,
            applied: status.applied.0,
            keys: store.key_count(),
            stored_bytes: faults.stored_bytes,
            is_disk_full: faults.is_disk_full,
            is_executor_stalled: store.look_at_executor().is_some_and(|seen| seen.is_stalled()),
            failure: faults.failure,
            corruption: faults.corruption,
            repairs: faults.repairs,
            engine: EngineReport::of(store, &store.engine().stats().0),
            blocks: BlockReport::all_of(store),
            ..ReplicaReport::default()
        };

        if let Some(cluster) = status.cluster {
            report.add_raft(&cluster.replica, status.is_leader);
            for hop in store.group().mode_status().into_iter().flat_map(|mode| mode.hops) {
                if let Some(member) =
                    report.members.iter_mut().find(|member| member.node == hop.to.0)
                {
                    member.upstream = Some(hop.from.0);
                    member.hop_lag_bytes = hop.lag_bytes;
                }
            }
            if cluster.has_stopped {
                report.leader = None;
            }
        }
        report
    }

    fn add_raft(&mut self, status: &Status, is_leader: bool) {
        self.id = (status.participation == Participation::Active).then_some(status.id.0);
        self.term = status.term.0;
        self.committed = status.committed.0;
        self.min_match_index = status.min_match_index.0;
        self.is_catching_up = status.receiving.is_some();
        self.snapshot_failure.clone_from(&status.snapshot_failure);
        self.is_changing_members = status.is_changing;
        self.voters = status.membership.voters().iter().map(|id| id.0).collect();
        self.is_recovering_tail = status.recovery_status == RecoveryStatus::RecoveringTail;
        self.is_quorum_full = status.is_quorum_full;
        if is_leader {
            let node = NodeId::hosting(status.id).0;
            let role = "voter".into();
            let state = "online".into();
            let replica = status.id.0;
            let matched = status.durable.0;
            self.members.push(Member { node, replica, role, state, matched, ..Member::default() });
            self.members.extend(status.peers.iter().map(|peer| Member::of(peer, node)));
        }
    }
}

impl EngineReport {
    fn of(store: &Store, engine: &Stats) -> EngineReport {
        let Stats { throttle, reads, .. } = engine;
        let throttled = throttle.paused.iter().sum::<Duration>() + throttle.stopped;

        EngineReport {
            throttle_rate: throttle.rate,
            throttle_cause: throttle.cause.map(|cause| cause.name().to_owned()),
            throttled_ms: u64::try_from(throttled.as_millis()).unwrap_or(u64::MAX),
            debt_bytes: engine.debt_bytes,
            level_bytes: engine.levels.iter().map(|level| level.bytes).collect(),
            write_amplification: engine.write_amplification(),
            space_amplification: engine.space_amplification(),
            read_amplification: engine.read_amplification(),
            value_cache: store.redis().cache.hits_and_misses(),
            block_cache: (reads.block_cache_hits, reads.block_cache_misses),
            filters: (reads.filter_rejections, reads.filter_false_positives),
        }
    }
}

impl Member {
    fn of(peer: &PeerStatus, leader: u64) -> Member {
        Member {
            node: NodeId::hosting(peer.id).0,
            replica: peer.id.0,
            role: role_name(peer.role).into(),
            state: peer_state(peer).into(),
            matched: peer.matched.0,
            lag_entries: peer.lag_entries,
            lag_bytes: peer.lag_bytes,
            lag_ms: peer.lag_ticks * u64::try_from(TICK.as_millis()).expect("a tick is short"),
            upstream: Some(leader),
            hop_lag_bytes: peer.lag_bytes,
            is_in_sync: None,
            snapshot_percent: peer.sending.map(|sent| sent.bytes * 100 / sent.bytes_total.max(1)),
            is_state_corrupt: peer.is_corrupt,
        }
    }
}
