//! The parts of a replicated store that do no I/O, for the simulator. They are not a stable API.

use std::sync::Arc;

use strandline_engine as engine;
use strandline_engine::{KeyspaceId, Read, View};
use strandline_replication::group;

use crate::keys::layout::Deadline;
use crate::keys::overlay::{Layered, Overlay};
use crate::keys::range::Bounds;
use crate::store::raft::applier::RequestApplier;
use crate::store::raft::format::Body;
use crate::store::raft::proof::{limit, prove};
use crate::store::write::history::ReadSet;

pub use crate::store::raft::format::{Outcome, Reply};
pub use crate::store::raft::session::{Session, Setback};

/// Returns the state machine that every replica runs.
pub fn applier() -> Box<dyn group::Application> {
    Box::new(RequestApplier::new())
}

/// A committed state, with the writes that a process has proposed since on top.
pub struct Snapshot(Layered);

impl Snapshot {
    /// Starts without pending writes.
    pub fn new(view: View) -> Self {
        Self(Layered { view: Arc::new(view), overlay: Overlay::default() })
    }

    /// Returns the pairs.
    pub fn state(&self) -> &dyn Read {
        &self.0
    }

    /// Returns the body of a request that applies `batch`, if these keys and prefixes of the default
    /// keyspace are still as they are here, and the entry's time is before `deadline_ms`. The batch
    /// is pending from now on.
    pub fn write(
        &mut self,
        keys: &[&[u8]],
        prefixes: &[&[u8]],
        deadline_ms: Option<u64>,
        batch: &engine::Batch,
    ) -> engine::Result<Vec<u8>> {
        let keys = keys.iter().map(|key| Bounds::of_key(key));
        let bounds = keys.chain(prefixes.iter().map(|prefix| Bounds::of_prefix(prefix)));
        let reads = ReadSet::new(bounds.map(|bounds| (KeyspaceId::DEFAULT, bounds)));
        let proof = if reads.ranges().is_empty() { Vec::new() } else { prove(&reads, &self.0)? };
        let proof = limit(proof, deadline_ms.map_or(Deadline::NEVER, Deadline));

        batch.ops().for_each(|op| self.0.overlay.apply(&op));
        Ok(Body::Write { proof: &proof, batch: batch.encoded() }.encode())
    }
}
