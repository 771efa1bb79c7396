//! Adds what Raft knows about a replica's disk and files to what its engine knows.

use strandline_engine::monitoring::Faults;

use super::GroupHandle;

impl GroupHandle {
    /// The state of this replica's disk and files. The call does not wait for the disk.
    pub fn faults(&self) -> Faults {
        let mut faults = Faults::of(self.engine(), self.failure());
        let Some(cluster) = self.status().cluster else { return faults };
        let raft = &cluster.replica;

        // A local group keeps trying to write its tables, but a replica stops.
        let stopped = cluster.has_stopped.then(|| "see the node's log".into());
        faults.failure = self.failure().or(stopped);
        faults.is_disk_full |= raft.lacks_room;
        faults.repairs += raft.repaired + raft.states_replaced;

        let in_log = raft.is_log_corrupt.then(|| "entries of the log fail their checksum".into());
        faults.corruption = faults.corruption.or(raft.state_corruption.clone()).or(in_log);
        faults
    }
}
