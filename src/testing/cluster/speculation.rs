//! Transactions that skip the validation within their process, so that only the replicas judge
//! them.
//!
//! A real transaction with stale reads is usually refused before it is proposed. Strandline's own
//! simulator uses this module to get such transactions into the log, and so tests how replicas
//! check a *proof*: the hashes of what a transaction has read.

use std::sync::Arc;

use strandline_engine as engine;
use strandline_engine::{KeyspaceId, Read};

use crate::commit::history::ReadSet;
use crate::commit::{Action, Write};
use crate::keys::layout::Deadline;
use crate::keys::overlay::{Layered, Overlay};
use crate::keys::range::Bounds;
use crate::roles::replica::format::Body;
use crate::roles::replica::proof::{limit, prove};
use crate::{Db, Position, Result};

/// A committed state, with the writes that a process has proposed since on top.
pub struct Speculation {
    db: Db,
    state: Layered,
}

impl Speculation {
    /// Starts from the state of this replica, however far it lags.
    pub fn new(db: &Db) -> Result<Self> {
        let view = Arc::new(db.store().engine()?.view());
        Ok(Self { db: db.clone(), state: Layered { view, overlay: Overlay::default() } })
    }

    /// Returns the pairs.
    pub fn state(&self) -> &dyn Read {
        &self.state
    }

    /// Returns a future that commits `batch`, if these keys and prefixes of the default
    /// keyspace are still as they are here, and `lifetime_ms` has not passed. The batch
    /// is pending from now on.
    pub fn write(
        &mut self,
        keys: &[&[u8]],
        prefixes: &[&[u8]],
        lifetime_ms: Option<u64>,
        batch: &engine::Batch,
    ) -> Result<impl Future<Output = Result<Position>> + use<>> {
        let keys = keys.iter().map(|key| Bounds::of_key(key));
        let bounds = keys.chain(prefixes.iter().map(|prefix| Bounds::of_prefix(prefix)));
        let reads = ReadSet::new(bounds.map(|bounds| (KeyspaceId::DEFAULT, bounds)));
        let proof =
            if reads.ranges().is_empty() { Vec::new() } else { prove(&reads, &self.state)? };
        let store = Arc::clone(self.db.store());
        let deadline = lifetime_ms.map_or(Deadline::NEVER, |ms| Deadline(store.now_ms() + ms));
        let proof = limit(proof, deadline);

        for op in batch.ops() {
            self.state.overlay.apply(&op);
        }
        let body = Body::Write { proof: &proof, batch: batch.encoded() }.encode();
        Ok(async move { store.commit_async(Write::durable(Action::Request(body))).await })
    }
}
