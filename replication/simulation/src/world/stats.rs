//! Counters that summarize one or more runs.
//!
//! Each run simulates one seed. The counters show which faults and operations it has exercised. All
//! scenarios share this type, so each leaves some counters at 0.

use crate::world::time::SECOND;

macro_rules! stats {
    ($($(#[$doc:meta])* $field:ident,)*) => {
        /// Counts of the faults, operations and checks in one or more runs.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Stats {
            $($(#[$doc])* pub $field: u64,)*
        }

        impl Stats {
            /// Adds the counters of another run.
            pub fn add(&mut self, other: &Stats) {
                $(self.$field += other.$field;)*
            }

            /// Returns every counter with its name.
            pub fn all(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($field), self.$field),)*]
            }
        }
    };
}

stats! {
    /// Runs.
    seeds,
    /// Virtual time in microseconds.
    simulated_us,
    /// Virtual time of repeated runs, in microseconds. Other counters exclude these runs.
    repeated_us,
    /// Events processed.
    events,
    /// Power cuts of single nodes, including those in blackouts.
    power_cuts,
    /// Processes killed.
    kills,
    /// Clean restarts.
    restarts,
    /// Network partitions.
    partitions,
    /// Messages handed to the network.
    messages,
    /// Messages that the receiver rejected.
    messages_refused,
    /// Versions of the cluster map, counted on each node that adopted them.
    maps_adopted,
    /// Injected I/O errors.
    failed_operations,
    /// Replicas that stopped with an error.
    stops,
    /// Tasks that ran on the disk thread of a replica or a controller.
    disk_tasks,
    /// Transfers of the leadership because of a fault of the leader, such as a stalled disk.
    fault_transfers,
    /// Periods with a full disk.
    full_disks,
    /// Injected bit rot, and misdirected and lost writes.
    corruptions,
    /// Files and logs that were replaced by older copies.
    outdated_files,
    /// Corrupt states that were replaced by a snapshot from the leader.
    states_replaced,
    /// Replicas that were given up because of their disk.
    lost_replicas,
    /// Recoveries from the loss of a majority.
    recoveries,
    /// Disks replaced by empty ones.
    wipes,
    /// Disks replaced by an earlier copy of themselves.
    rollbacks,
    /// Machines permanently lost.
    departures,
    /// Membership changes requested.
    membership_changes,
    /// Clusters founded in the profile `forming`.
    clusters_founded,
    /// Nodes that fenced themselves.
    fenced,
    /// Terms that had a leader.
    elections,
    /// Distinct commands executed.
    executed,
    /// States restored from a checkpoint or a snapshot.
    snapshots,
    /// Rewrites of value files.
    rewrites,
    /// Proposals forwarded to a leader.
    forwards,
    /// Apply tasks that ran while the replica kept stepping.
    delayed_applies,
    /// Proposals that delete expired keys.
    sweeps,
    /// Transactions proposed. The accounts are checked before each one.
    transactions,
    /// Scripts in a sharded database whose message was delivered.
    scripts,
    /// Deliveries of published messages that were checked against their node's state.
    news,
    /// Slot moves that succeeded.
    slot_moves,
    /// Slot moves that were cancelled.
    slot_moves_cancelled,
    /// Blocks of slots, each for one spread prefix, that a home group has released to other groups.
    blocks_released,
    /// Blocks of slots that have returned to their home group.
    blocks_joined,
    /// Blocks of slots that a home group has reused for a different prefix.
    blocks_reused,
    /// Renames of collections, while prefixes were spread and gathered.
    renames,
    /// Complete scans of all keys, while prefixes were spread and gathered.
    scans,
    /// Sessions opened.
    sessions,
    /// Proposals that filled the window of their process, so that further writes had to wait.
    full_windows,
    /// Full windows with at least 8,192 writes.
    large_windows,
    /// Full windows of which writes had to be proposed again.
    retried_windows,
    /// Writes acknowledged.
    acknowledged,
    /// Calls that were rejected and abandoned.
    refused,
    /// Writes whose outcome the client never learned.
    unknown,
    /// Retried requests.
    retries,
    /// Requests with a receipt that were answered again with their first reply.
    replayed,
    /// Reads answered.
    reads,
    /// Bounded-staleness reads that a replica answered locally.
    stale_reads,
    /// Reads answered under a leader lease.
    lease_reads,
    /// Comparisons of a replica's state with the oracle.
    states_compared,
    /// Calls verified by the linearizability checker.
    operations_checked,
    /// Registers verified by the linearizability checker.
    registers_checked,
    /// Registers for which the linearizability search hit its limit.
    inconclusive,
}

impl Stats {
    /// Returns the virtual time in hours, with two decimals.
    pub fn simulated_hours(&self) -> String {
        let hundredths = self.simulated_us / (36 * SECOND);
        format!("{}.{:02}", hundredths / 100, hundredths % 100)
    }

    /// Returns the ratio of virtual time to the real time `took_us`.
    pub fn speed(&self, took_us: u64) -> u64 {
        (self.simulated_us + self.repeated_us) / took_us.max(1)
    }

    /// Returns the share of inconclusive registers, in parts per 100,000.
    pub fn inconclusive_share(&self) -> u64 {
        let all = self.registers_checked + self.inconclusive;
        (self.inconclusive * 100_000).checked_div(all).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stats_add_up() {
        let mut sum = Stats { simulated_us: 3600 * SECOND, ..Stats::default() };
        sum.add(&Stats { simulated_us: 1800 * SECOND, inconclusive: 1, ..Stats::default() });
        assert_eq!(sum.simulated_hours(), "1.50");
        sum.registers_checked = 999;
        assert_eq!(sum.inconclusive_share(), 100);
        assert!(sum.all().contains(&("inconclusive", 1)));
    }
}
