//! The settings of a replica, which depend on the fault classes of the run.
//!
//! Choices that are random come from the run's seed, so the same seed gives the same settings.
//!
//! Each run simulates one seed. Its `Swarm` says which fault classes are enabled, each with a
//! *strength* from 1 to 1000. The `World` builds the settings each time that it opens a replica.

use strandline_engine::EngineOptions;
use strandline_replication::group::{GroupConfig, NodeId, NodeList};
use strandline_replication::{LeaseOptions, Member, MemberRole, Options, ReplicaId};

use super::{Address, Scenario, World};
use crate::world::swarm::{FaultClass, Swarm};

/// The limit on nodes created in one run, including removed ones.
pub const NODES_MAX: usize = 10;

/// The limit on free memory, in runs in which nodes can be short of it.
pub(super) const MEMORY_FREE_MIN: u64 = 1 << 20;

impl<S: Scenario> World<S> {
    /// Adapts the options to a run of a few seconds without a cluster map. All replicas of the
    /// group are voters for ever. With `SmallLogs`, even a short outage forces a snapshot.
    pub fn adapt_to_short_run(&self, id: S::Address, options: &mut Options) {
        let voter = |id: S::Address| Member { id: id.host(), role: MemberRole::Voter };
        options.members = self.replicas_of(id.group()).into_iter().map(voter).collect();
        options.starts_dormant = false;
        if self.swarm.has(FaultClass::SmallLogs) {
            options.db.engine.memtable_size = 16 << 10;
            options.retention_bytes_max = 1;
        }
    }
}

/// Returns the group's settings. The list of nodes names every node that the run can create.
pub(super) fn group_config(id: ReplicaId, swarm: &Swarm) -> GroupConfig {
    let grows = swarm.has(FaultClass::Membership);
    let count = if grows { NODES_MAX as u64 } else { swarm.shape.replicas };
    let config = GroupConfig::new(node_list(id, count, swarm), swarm.shape.tick);
    GroupConfig {
        memory_free_min: if swarm.has(FaultClass::SlowNodes) { MEMORY_FREE_MIN } else { 0 },
        ..config
    }
}

/// Returns the list of the first `count` nodes, as node `id` knows it.
pub fn node_list(id: ReplicaId, count: u64, swarm: &Swarm) -> NodeList {
    let describe = |number| {
        let role = if swarm.is_witness(ReplicaId(number)) { "+witness" } else { "" };
        format!("{number}=localhost:{number}{role}")
    };
    let list = (1..=count).map(describe).collect::<Vec<_>>().join(",");
    NodeList::parse_peers(NodeId::hosting(id).0, &list).expect("the list is valid")
}

/// Returns the engine options for this run.
fn engine_options(swarm: &Swarm) -> strandline_engine::Options {
    let mut options = strandline_engine::Options {
        memtable_size: swarm.shape.memtable_size,
        block_cache_size: 1 << 20,
        block_size: 1 << 10,
        table_size: 64 << 10,
        ..strandline_engine::Options::default()
    };
    if let Some(strength) = swarm.strength(FaultClass::ValueFiles) {
        options.large_value_len_min = [1, 8, 100][swarm.stream("value files").index(3)];
        // From 50% at the lowest strength to 3% at the highest.
        options.garbage_percent_max = 50 - u32::try_from(strength / 21).unwrap_or(0);
        options.level_0_trigger = 2;
    }
    options
}

/// Returns the replica options for this run. Sizes are small so that a short run fills segments and
/// tables.
pub(super) fn options(address: impl Address, swarm: &Swarm) -> Options {
    let id = address.host();
    let shape = &swarm.shape;
    // Large segments would keep a short log from being trimmed.
    let grows_segments = !swarm.has(FaultClass::SmallLogs) && swarm.stream("segments").chance(300);
    let db = EngineOptions {
        group: address.group(),
        wal: strandline_wal::Options {
            segment_size: if grows_segments { 256 << 10 } else { 64 << 10 },
            segment_size_min: 64 << 10,
            preallocated_segments: 1,
            group_size_max: 8 << 10,
            pending_size_max: 64 << 10,
            background: false,
            new_log_id: 1000 * address.group().0 + id.0,
            ..strandline_wal::Options::default()
        },
        engine: engine_options(swarm),
        background: false,
        ..EngineOptions::default()
    };

    let has_leases = swarm.has(FaultClass::Leases);
    let drift_per_mille = swarm.drift_per_mille();
    let is_small = swarm.has(FaultClass::SmallMessages);
    // With `SmallMessages`, from 4 messages in flight at the lowest strength to 1 at the highest.
    let in_flight = 5 - swarm.scaled(FaultClass::SmallMessages, 1, 4);
    let mut random = swarm.stream("options");
    let mut pick = |choices: [u32; 4]| choices[random.index(4)];
    let message_len_max = pick([16 << 10, 16 << 10, 64 << 10, 1 << 20]);
    let snapshot_bytes_per_tick = pick([4 << 20, 256 << 10, 32 << 10, 8 << 10]);
    let lag_bytes_max = pick([0, 0, 256 << 10, 16 << 10]);
    let fragment_len = pick([1 << 20, 1 << 20, 1 << 10, 200]);
    Options {
        id,
        starts_dormant: true,
        is_witness: swarm.is_witness(id),
        election_ticks: shape.election_ticks,
        heartbeat_ticks: shape.heartbeat_ticks,
        lease: has_leases.then_some(LeaseOptions { tick_us: shape.tick, drift_per_mille }),
        quiet_ticks: if has_leases { shape.election_ticks } else { 0 },
        db,
        in_flight_messages_max: if is_small { u32::try_from(in_flight).unwrap_or(1) } else { 64 },
        message_len_max: if is_small { 1 } else { message_len_max },
        fragment_len,
        uncommitted_len_max: if is_small { 8 << 10 } else { 1 << 20 },
        retention_bytes_max: match swarm.strength(FaultClass::SmallLogs) {
            // From 256 KiB at the lowest strength to 66 KiB at the highest.
            Some(strength) => (256 << 10) - strength * 190 * 1024 / 1000,
            None => 64 << 20,
        },
        snapshot_bytes_per_tick,
        lag_bytes_max: (lag_bytes_max > 0).then_some(u64::from(lag_bytes_max)),
        ..Options::default()
    }
}
