//! Active expiry, which the leader runs periodically as the server does.

use strandline_redis::executor::expiry::ActiveExpiry;
use strandline_replication::ReplicaId;

use crate::simulation::Simulation;
use crate::simulation::cluster::node::Node;
use crate::simulation::workload::requests::Purpose;
use crate::world::swarm::FaultClass;
use crate::world::time::{MILLISECOND, Time};
use crate::world::violation::CheckResult;

/// The time between two searches for expired keys.
const INTERVAL: u64 = 100 * MILLISECOND;

/// The probability, per thousand, that a search starts from the beginning.
const REWIND_CHANCE: u32 = 100;

impl Simulation {
    /// Lets a leader propose the deletion of expired and flushed keys, if a search is due.
    pub(crate) fn run_active_expiry(&mut self, id: ReplicaId) -> CheckResult {
        let now = self.queue.now();
        let node = &self.nodes[&id];
        let is_due = node.leader == Some(id) && node.expiry_due <= now;
        if !is_due || self.swarm.strength(FaultClass::Expiry).is_none() {
            return Ok(());
        }
        let rewinds = self.random.chance(REWIND_CHANCE);
        let node = self.node(id);
        node.expiry_due = now.after(INTERVAL);
        let mut expiry = std::mem::take(&mut node.expiry);
        if rewinds {
            expiry.rewind();
        }
        let entries = node.expiry_entries(&mut expiry, now);
        node.expiry = expiry;
        match entries {
            Ok(entries) if entries.is_empty() => Ok(()),
            Ok(entries) => {
                self.stats.sweeps += 1;
                self.tokens += 1;
                self.propose(id, self.tokens, Purpose::Unwatched, entries)
            }
            Err(_) if self.has_corrupt_state(id) => Ok(()),
            Err(error) => self.stops(id, &error.into()),
        }
    }

    /// Returns true if the leader stores keys that active expiry has yet to delete.
    pub(crate) fn has_expired_keys(&self) -> bool {
        self.leader().is_some_and(|id| {
            let mut search = ActiveExpiry::default();
            let entries = self.nodes[&id].expiry_entries(&mut search, self.queue.now());
            entries.is_ok_and(|entries| !entries.is_empty())
        })
    }
}

impl Node {
    /// Returns the entries that delete the next slices of expired and flushed keys.
    fn expiry_entries(
        &self,
        expiry: &mut ActiveExpiry,
        now: Time,
    ) -> strandline_engine::Result<Vec<Vec<u8>>> {
        let Some(db) = self.replica().map(|replica| replica.db()) else { return Ok(Vec::new()) };
        let now_ms = self.clock.wall_ms(now);
        let due = expiry.search(db, &self.redis, now_ms, true)?;
        Ok(due.into_iter().filter_map(|due| due.request).collect())
    }
}
