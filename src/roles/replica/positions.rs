//! The positions of a replicated store (see [`state::positions`](crate::state::positions)).
//!
//! The request handler begins an epoch with the first entry of each term, from the random number in
//! that entry. All replicas therefore have the same epochs, and a cluster that was put back from a
//! copy has others from its first election on.
//!
//! The first epoch begins with a session that asks for it. Sessions do from cluster version 5 on,
//! because all nodes must agree on the positions, and a node of version 4 keeps no epochs. A
//! node that learns of version 5 replaces its session before its next write, and every start opens
//! one, so neither a copy nor its original is continued without an epoch.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use strandline_engine::{Entry, EntryKind, Epochs, GroupId, Index};
use strandline_replication::cluster::{ClusterMap, ClusterVersion};

use super::host::Host;
use crate::commit::lock;
use crate::state::positions::{Positions, SHIFT_STEP};

/// The epochs that a replica keeps, which is as many as the terms that Raft saves.
const EPOCHS_MAX: usize = 1024;

/// The latest epochs of a request handler, for the other threads.
pub(crate) type SharedEpochs = Arc<Mutex<Arc<Epochs>>>;

/// The epochs in the replicated state.
#[derive(Default)]
pub(super) struct TermEpochs {
    /// A copy of `shared`, which spares each request the lock.
    current: Arc<Epochs>,
    pub shared: SharedEpochs,
}

impl TermEpochs {
    pub(super) fn current(&self) -> &Epochs {
        &self.current
    }

    pub(super) fn set(&mut self, epochs: Epochs) {
        self.current = Arc::new(epochs);
        *lock(&self.shared) = Arc::clone(&self.current);
    }

    /// Begins an epoch if `entry` starts a term. No other `NOOP` has a seed.
    pub(super) fn observe(&mut self, entry: &Entry<'_>) {
        let header = &entry.header;
        if header.kind == EntryKind::NOOP && header.seed != 0 && !self.current.is_empty() {
            self.begin(entry.index, header.time_ms, header.seed);
        }
    }

    /// Begins the first epoch, unless there is one.
    pub(super) fn begin_first(&mut self, entry: &Entry<'_>, random: u64) {
        if self.current.is_empty() {
            self.begin(entry.index, entry.header.time_ms, random);
        }
    }

    fn begin(&mut self, first: Index, time_ms: u64, random: u64) {
        let mut epochs = Epochs::clone(&self.current);
        epochs.begin(first, time_ms, random);
        epochs.forget(Index(0), EPOCHS_MAX);
        self.set(epochs);
    }
}

/// Returns the number of the recovery that has last rebuilt `group`.
pub(crate) fn recovery_number(map: &ClusterMap, group: GroupId) -> Option<u32> {
    Some(map.groups.get(&group)?.recovery.as_ref()?.seed.generation())
}

/// Combines the epochs of a replica with the shift in its cluster map.
pub(super) struct ReplicaPositions {
    host: Arc<dyn Host>,
    epochs: OnceLock<SharedEpochs>,
    /// The highest number of a recovery that the map has shown. A fenced node has no map.
    recovery_number: AtomicU32,
}

impl ReplicaPositions {
    pub(super) fn new(host: Arc<dyn Host>) -> Self {
        Self { host, epochs: OnceLock::new(), recovery_number: AtomicU32::new(0) }
    }

    pub(super) fn follow(&self, epochs: &SharedEpochs) {
        self.epochs.get_or_init(|| Arc::clone(epochs));
    }

    /// Returns whether this node's sessions ask for epochs.
    pub(super) fn wants_epochs(&self) -> bool {
        let Some(host) = self.host.real() else { return true };
        host.node().map().is_some_and(|map| map.formats.active >= ClusterVersion::EPOCHS)
    }

    pub(super) fn current(&self) -> Positions {
        let epochs = self.epochs.get().map(|epochs| Arc::clone(&lock(epochs))).unwrap_or_default();
        Positions { epochs, shift: self.shift() }
    }

    pub(super) fn shift(&self) -> u64 {
        let in_map = self.host.map().and_then(|map| recovery_number(&map, self.host.group_id()));
        let number = match in_map {
            Some(number) => self.recovery_number.fetch_max(number, Ordering::Relaxed).max(number),
            None => self.recovery_number.load(Ordering::Relaxed),
        };
        u64::from(number) * SHIFT_STEP
    }
}
