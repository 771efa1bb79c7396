//! The parts of a replicated store that do no I/O, for the simulator. They are not a stable API.

use strandline_engine as engine;
use strandline_engine::{KeyspaceId, View};
use strandline_replication::group;

use crate::keys::range::Bounds;
use crate::raft::applier::Applier;
use crate::raft::format::{Body, prove};
use crate::write::history::ReadSet;

pub use crate::raft::format::{Outcome, Reply};
pub use crate::raft::session::{Interruption, Session};

/// Returns the state machine that every replica runs.
pub fn applier() -> Box<dyn group::Machine> {
    Box::new(Applier::new())
}

/// Returns the body of a request that applies `batch`, if these keys and prefixes of the default
/// keyspace are still as in `snapshot`.
pub fn write(
    snapshot: &View,
    keys: &[&[u8]],
    prefixes: &[&[u8]],
    batch: &engine::Batch,
) -> engine::Result<Vec<u8>> {
    let keys = keys.iter().map(|key| Bounds::of_key(key));
    let bounds = keys.chain(prefixes.iter().map(|prefix| Bounds::of_prefix(prefix)));
    let reads = ReadSet::new(bounds.map(|bounds| (KeyspaceId::DEFAULT, bounds)));
    let proof = if reads.ranges().is_empty() {
        Vec::new()
    } else {
        prove(&reads, snapshot, snapshot.index())?
    };
    Ok(Body::Write { proof: &proof, batch: batch.encoded() }.encode())
}

/// Returns the body of a request that takes the lease, or gives it up if `length_ms` is 0.
pub fn lease(length_ms: u32) -> Vec<u8> {
    Body::Lease(length_ms).encode()
}
