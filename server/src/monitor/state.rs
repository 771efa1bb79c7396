//! The observations of the [monitor](crate::monitor) thread, which other threads read.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::ThreadId;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_disk::Mount;
use strandline_engine::monitoring::CERTIFICATE_DAYS_MIN;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::disk::VolumeGauge;
use strandline_node::{GroupId, Index, NodeId};

use super::history::History;
use crate::backup::state::Backups;
use crate::clients::overload::Overload;
use crate::cluster::state::ClusterState;
use crate::core::Core;
use crate::core::events::{Event, Mode};
use crate::core::stores::Fault;
use crate::replicaof::Replicaof;
use crate::sync::lock;

/// A connection thread that has not run for this long is stuck.
const STUCK_AFTER: Duration = Duration::from_secs(60);

const DAY_S: i64 = 86_400;

/// A limit is reported when this much of it is used.
const LIMIT_PERCENT_MAX: u64 = 80;

/// The reason for each failed check, by the name of the check.
pub(crate) type Failures = BTreeMap<&'static str, String>;

/// A hash of each setting that must be the same on all nodes, by the name of the setting.
pub(crate) type Fingerprints = BTreeMap<String, u32>;

/// The features that the monitor reports on, and what it has observed.
#[derive(Debug)]
pub struct Monitor {
    pub(crate) core: Arc<Core>,
    pub(crate) replicaof: Replicaof,
    pub(crate) cluster: Arc<ClusterState>,
    pub(crate) backups: Arc<Backups>,
    pub(crate) overload: Arc<Overload>,
    /// The mount that holds the node's directory.
    pub(crate) mount: Option<Mount>,
    pub(crate) volume: VolumeGauge,
    /// The counters of the alert channels.
    pub(crate) alerts: AlertCounters,
    pub(crate) observed: Mutex<Observed>,
}

#[derive(Debug, Default)]
pub(crate) struct Observed {
    /// The mode and its cause.
    pub(crate) mode: (Mode, String),
    pub(crate) history: History,
    pub(crate) certificates: Vec<Certificate>,
    /// The nodes whose announced addresses have been checked, each with the error if there was one.
    pub(crate) ports: BTreeMap<(NodeId, String), Option<String>>,
    /// The nodes that this one does not hear, and since when.
    pub(crate) unheard: BTreeMap<NodeId, Instant>,
    pub(crate) service: Service,
    /// The start of the probe of the disk, while one is running.
    pub(crate) probing_since: Option<Instant>,
    pub(crate) backlogs: Vec<Backlog>,
    pub(crate) limits: Vec<Limit>,
    /// The failed checks of the node itself, and those of its backup target.
    pub(crate) node_failures: Failures,
    pub(crate) target_failures: Failures,
    /// The settings of this node and of those that answer it, and the events for their differences.
    pub(crate) settings: BTreeMap<u64, Fingerprints>,
    pub(crate) differences: Vec<Event>,
    /// The bytes of the function libraries in the replica that has the most.
    pub(crate) functions_len: usize,
    /// The last sample of each replica's keys, and whether a new one is being taken.
    pub(crate) samples: BTreeMap<GroupId, KeySample>,
    pub(crate) is_sampling: bool,
    /// A summary of the state of each rule in a replica, and since when that has not changed.
    pub(crate) rules: BTreeMap<(u64, u16), (u64, Instant)>,
    /// When each connection thread last ran.
    heartbeats: HashMap<ThreadId, Instant>,
}

/// The result of sampling the keys of one replica.
#[derive(Clone, Debug)]
pub(crate) struct KeySample {
    pub(crate) taken: Instant,
    /// The replica's state at that time: its index, its keys, and the progress of its rules.
    pub(crate) applied: Index,
    pub(crate) keys: u64,
    pub(crate) rules: Vec<(u64, u8)>,
    pub(crate) prefixes: Vec<SampledPrefix>,
}

/// The estimates for one prefix in a [`KeySample`].
#[derive(Clone, Debug)]
pub(crate) struct SampledPrefix {
    pub(crate) prefix: Vec<u8>,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    /// Whether most of the keys have a further field.
    pub(crate) has_fields: bool,
    /// Whether one of those is a list, a sorted set or a stream.
    pub(crate) has_queue: bool,
    /// Longer prefixes that many of the keys have.
    pub(crate) longer: Vec<Vec<u8>>,
}

/// Whether clients can be served through this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Service {
    pub(crate) is_hung: bool,
    /// Why its clients have been unable to use its groups for longer than an election takes.
    pub(crate) fault: Option<Fault>,
    /// The groups that they cannot use at this moment, or `None` without a cluster map.
    pub(crate) failing: Option<BTreeSet<u64>>,
}

impl Service {
    /// Returns why the node cannot serve, if that is so.
    pub(crate) fn reason(&self) -> Option<Fault> {
        self.is_hung.then_some(Fault::HungDisk).or(self.fault)
    }
}

impl Monitor {
    /// Returns the node's mode, and its cause unless it is normal.
    pub fn mode(&self) -> (Mode, String) {
        self.observed().mode.clone()
    }

    /// Records that the calling connection thread is running. Call it about once a second.
    pub fn heartbeat(&self) {
        self.observed().heartbeats.insert(std::thread::current().id(), Instant::now());
    }

    /// Returns the kind of thread that is stuck, if one is.
    pub(crate) fn stuck_thread(&self) -> Option<&'static str> {
        if self.observed().heartbeats.values().any(|beat| beat.elapsed() > STUCK_AFTER) {
            return Some("a connection thread");
        }
        let mut seen = self.core.stores().into_iter().filter_map(|store| store.look_at_executor());
        seen.any(|seen| seen.is_stuck()).then_some("an executor")
    }

    pub(crate) fn observed(&self) -> MutexGuard<'_, Observed> {
        lock(&self.observed)
    }
}

/// Numbers of alerts since the start, over all channels.
#[derive(Debug, Default)]
pub struct AlertCounters {
    /// Accepted by a channel.
    pub delivered: AtomicU64,
    /// Given up after the last attempt, or pushed out of a full queue.
    pub dropped: AtomicU64,
}

/// Work that a node does in the background and has not done yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backlog {
    /// The kind of work, such as `expiry`.
    pub name: String,
    /// The group, or 0 if the work is that of all groups.
    pub group: u64,
    /// The amount of work.
    pub size: u64,
    /// The unit of `size`, in the plural.
    pub unit: String,
    /// How long the work has waited, or 0 if none is due.
    pub age_ms: u64,
    /// Whether it is due and has made no progress for a while.
    pub is_stalled: bool,
}

/// A certificate in a file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Certificate {
    /// The path from the settings.
    pub path: String,
    /// The Unix time at which it expires.
    pub expires_s: u64,
    /// Its position from 1, if the file has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub position: Option<usize>,
}

impl Certificate {
    /// Returns the whole days that are left at the Unix time `now_ms`, or a negative number.
    pub(crate) fn days_left(&self, now_ms: u64) -> i64 {
        (self.expires_s.cast_signed() - (now_ms / 1000).cast_signed()).div_euclid(DAY_S)
    }

    /// Returns whether it should be replaced now.
    pub(crate) fn is_due(&self, now_ms: u64) -> bool {
        self.days_left(now_ms) < CERTIFICATE_DAYS_MIN
    }
}

/// The use of something that refuses new entries when it is full.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Limit {
    /// The name of the limit, such as `clients`.
    pub name: String,
    /// The amount in use.
    pub used: u64,
    /// The most that is accepted.
    pub max: u64,
    /// Whether it belongs to the whole cluster, so that all nodes measure the same.
    pub is_shared: bool,
}

impl Limit {
    pub(crate) fn own(name: &str, used: usize, max: usize) -> Self {
        Self { name: name.into(), used: used as u64, max: max as u64, is_shared: false }
    }

    pub(crate) fn shared(name: &str, used: usize, max: usize) -> Self {
        Self { is_shared: true, ..Self::own(name, used, max) }
    }

    /// Returns whether so much is used that the operator should act.
    pub(crate) fn is_near(&self) -> bool {
        self.used > 0 && self.used.saturating_mul(100) >= self.max.saturating_mul(LIMIT_PERCENT_MAX)
    }
}
