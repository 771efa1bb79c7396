//! Lets the simulated nodes keep the backups that the program's options ask for.
//!
//! The schedule, the archiver and the choice of the responsible node are the real code. This module
//! supplies what they take from a real node, and a target on a simulated disk that can fail.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use strandline_backup::schedule::Status;
use strandline_backup::{Election, REPLICATED, Source};
use strandline_disk::sync::lock;
use strandline_disk::{SimulatedDisk, runtime};
use strandline_engine::{Engine, Epochs, GroupId, Index};
use strandline_replication::group::NodeId;

use super::host::SimulatedHost;
use crate::roles::replica::host::{Host, ReadEpochs};
use crate::upkeep::backups::cluster::NodeBackups;
use crate::{Db, Options};

const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
const FLUSH_POLL: Duration = Duration::from_millis(5);
const FLUSH_POLLS_MAX: usize = 200;

/// The target of one run, and the nodes that use it.
pub(super) struct Site {
    disk: Arc<SimulatedDisk>,
    nodes: Mutex<BTreeMap<NodeId, Weak<NodeBackups>>>,
}

impl Site {
    pub(super) fn new(seed: u64) -> Self {
        Self { disk: SimulatedDisk::new(seed), nodes: Mutex::default() }
    }

    /// Starts the backups of a node, which takes part for as long as the result is kept.
    pub(super) fn join(&self, id: NodeId, db: &Db, options: &Options) -> Option<Arc<NodeBackups>> {
        let mut plan = options.backups.clone()?;
        plan.target = plan.target.moved_to(self.disk.mount(), Path::new("/backups"));
        let all = NodeBackups::new(plan);
        lock(&self.nodes).insert(id, Arc::downgrade(&all));

        let store = db.store();
        let started = store.writer().and_then(|writer| all.start(&writer, store.location()));
        store.monitor().keep_backups(started.expect("a simulated job always starts"));
        Some(all)
    }

    pub(super) fn set_failing(&self, is_failing: bool) {
        self.disk.fail_writes_from(0, if is_failing { u64::MAX } else { 0 });
    }

    /// Returns the nodes that run, from the oldest.
    pub(super) fn candidates(&self) -> Vec<NodeId> {
        self.running().into_iter().map(|(id, _)| id).collect()
    }

    pub(super) fn publish(&self, from: NodeId, url: &str, status: &Status) {
        for (_, node) in self.running().into_iter().filter(|(id, _)| *id != from) {
            node.hear(from, GroupId::FIRST, url, status.clone());
        }
    }

    fn running(&self) -> Vec<(NodeId, Arc<NodeBackups>)> {
        lock(&self.nodes).iter().filter_map(|(id, node)| Some((*id, node.upgrade()?))).collect()
    }
}

/// A simulated replica as the source of backups.
pub(super) struct SimulatedSource(pub Arc<SimulatedHost>, pub ReadEpochs);

impl Source for SimulatedSource {
    fn engine(&self) -> &Engine {
        self.0.engine()
    }

    fn program(&self) -> &str {
        REPLICATED
    }

    fn confirm(&self) -> Result<(), String> {
        runtime::block_on(CONFIRM_TIMEOUT, self.0.confirm_read()).ok_or("no leader answers".into())
    }

    fn committed(&self) -> Index {
        self.0.committed().unwrap_or_default().min(self.engine().durable())
    }

    fn flush(&self) -> strandline_backup::Result<()> {
        let applied = self.engine().applied();
        self.engine().request_flush();
        for _ in (0..FLUSH_POLLS_MAX).take_while(|_| self.engine().flushed() < applied) {
            runtime::sleep(FLUSH_POLL);
        }
        Ok(())
    }

    fn epochs(&self) -> Epochs {
        (self.1)()
    }

    fn now_ms(&self) -> u64 {
        self.0.now_ms()
    }

    fn replication_state_len(&self, machine_state: &[u8]) -> usize {
        strandline_replication::replication_state_len(machine_state).unwrap_or(0)
    }

    fn election_at(&self, index: Index) -> Option<Election> {
        let state = (index <= self.engine().flushed()).then(|| self.engine().machine_state())?;
        let start = strandline_replication::saved_term_at(&state, index)?;
        Some(Election { term: start.term.0, mark: start.mark })
    }
}
