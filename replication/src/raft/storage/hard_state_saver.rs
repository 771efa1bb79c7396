//! Saves the hard state of a running replica without blocking its steps.
//!
//! A new state applies in memory at once, and is written by exclusive disk tasks. Until they have
//! ended, the replica appends no entry and sends no vote, acknowledgement or commit index, so
//! nothing that depends on the new state can be seen before it is durable.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use strandline_disk::sync::lock;
use strandline_disk::{Disk, canary};

use super::hard_state::{HardState, HardStateFile, slots_per_save};
use crate::Result;
use crate::disk_task::{DiskTasks, Pending};

/// The hard state in memory, and the tasks that write it.
#[derive(Debug)]
pub(crate) struct HardStateSaver {
    /// Only tasks lock the file.
    file: Arc<Mutex<HardStateFile>>,
    tasks: DiskTasks,
    state: HardState,
    durable: HardState,
    /// The writes of slots, oldest first. The last write of a save returns the saved state.
    writes: VecDeque<Pending<Result<Option<HardState>>>>,
    scrub: Option<Pending<Result<bool>>>,
}

impl HardStateSaver {
    pub(crate) fn new(file: HardStateFile, tasks: DiskTasks) -> Self {
        let state = file.get();
        let file = Arc::new(Mutex::new(file));
        Self { file, tasks, state, durable: state, writes: VecDeque::new(), scrub: None }
    }

    /// The newest state, which may still be on its way to the disk.
    pub(crate) fn get(&self) -> HardState {
        self.state
    }

    /// The newest state that survives a crash.
    pub(crate) fn durable(&self) -> HardState {
        self.durable
    }

    /// Starts saving a new state.
    pub(crate) fn save(&mut self, state: HardState) {
        assert!(state.term >= self.state.term, "the term never decreases");
        self.state = state;

        // Each slot has a task of its own, so that each sync shows that the disk is not hung.
        for remaining in (0..slots_per_save()).rev() {
            let file = Arc::clone(&self.file);
            let write = move || {
                let mut file = lock(&file);
                file.write_slot(state)?;
                if remaining > 0 {
                    return Ok(None);
                }
                file.raise_watermark();
                Ok(Some(state))
            };
            self.writes.push_back(if canary!("raft/vote-answered-before-sync") {
                self.tasks.run(write)
            } else {
                self.tasks.run_exclusive(write)
            });
        }
    }

    /// Starts a [scrub](HardStateFile::scrub), unless one is running.
    pub(crate) fn scrub(&mut self, disk: &Arc<dyn Disk>) {
        if self.scrub.is_none() {
            let file = Arc::clone(&self.file);
            let disk = Arc::clone(disk);
            self.scrub = Some(self.tasks.run(move || lock(&file).scrub(&*disk)));
        }
    }

    /// Returns the work that makes the newest state durable after an error, for an exclusive task.
    /// Call [`resumed`](Self::resumed) once that has succeeded.
    pub(crate) fn resume(&mut self, disk: &Arc<dyn Disk>) -> impl FnOnce() -> Result<()> + use<> {
        self.writes.clear();
        self.scrub = None;

        let state = self.state;
        let file = Arc::clone(&self.file);
        let disk = Arc::clone(disk);
        move || {
            if canary!("raft/resumed-without-hard-state") {
                return Ok(());
            }
            lock(&file).resume(state, &*disk)
        }
    }

    pub(crate) fn resumed(&mut self) {
        self.durable = self.state;
    }

    /// Takes the results of finished tasks. Returns whether a scrub has repaired the file. After an
    /// error the replica must stop.
    pub(crate) fn take_results(&mut self) -> Result<bool> {
        let is_repaired = Pending::take_from(&mut self.scrub).transpose()?;
        while let Some(written) = self.writes.front().and_then(Pending::take) {
            self.writes.pop_front();
            self.durable = written?.unwrap_or(self.durable);
        }
        Ok(is_repaired == Some(true))
    }
}
