//! Recovers a replica's data without its Raft group, for `Options::stale_replica`.
//!
//! This lets a program read the data of a lone survivor. The log holds requests and not plain
//! batches, so it is replayed through the replicated store's state machine, `RequestHandler`. The
//! caller passes a disk that keeps all changes in memory.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_engine as engine;
use strandline_engine::{Changes, Entry, EntryKind, Epochs, GroupId, Range, Read, StateMachine};
use strandline_replication::cluster::{ControlConfig, Controller};
use strandline_replication::group::GroupMachine;
use strandline_replication::{discard_diverged_log, replication_state_len};

use super::disk::CopyOnWrite;
use crate::commit::lock;
use crate::roles::replica::format::INTERNAL;
use crate::roles::replica::handler::RequestHandler;
use crate::roles::replica::positions::recovery_number;
use crate::state::positions::SHIFT_STEP;
use crate::{Error, Options, Result};

/// Applies the whole log, because only a majority knows how much of it is committed. A log that
/// a snapshot has replaced is not applied.
///
/// It also returns the positions that the cluster gives these entries. If the cluster discards one,
/// a new term begins an epoch in its place, so no other commit gets that position.
pub(super) fn recover(
    disk: Arc<CopyOnWrite>,
    path: &Path,
    options: &Options,
) -> Result<(engine::Engine, Epochs)> {
    let not_found = || Error::NotFound { path: options.engine.group.dir(path) };
    if !disk.exists(&options.engine.group.state_dir(path))? {
        return Err(not_found());
    }
    engine::Engine::refuse_incomplete_restore(&*disk, path)?;

    discard_diverged_log(&(disk.clone() as Arc<dyn Disk>), path, &options.engine)
        .map_err(strandline_node::Error::Replica)?;
    disk.forget_closed_tables();

    let shift = saved_shift(disk.clone(), path, options.engine.group);
    let handler = RequestHandler::new();
    let state = handler.shared();
    let machine = WithoutMembers(GroupMachine::new(Box::new(handler), Arc::default()));
    let engine = engine::Engine::open_with(disk, path, options.engine.clone(), Box::new(machine))?;
    engine.check_running()?;

    // The session of every writer leaves an internal row.
    // A replica without data must not pass for an empty store.
    let has_data = engine.view().range(INTERNAL, Range::all()).next().transpose()?.is_some();
    let epochs = lock(&state.epochs).shifted(shift);
    if has_data { Ok((engine, epochs)) } else { Err(not_found()) }
}

/// Returns the shift in the node's cluster map. The data must be readable even if that is lost.
fn saved_shift(disk: Arc<CopyOnWrite>, path: &Path, group: GroupId) -> u64 {
    // The controller never runs, so its settings do not matter.
    let controller = Controller::open(disk, path, ControlConfig::new(100_000, 0)).ok().flatten();
    let number = controller.and_then(|controller| recovery_number(controller.map(), group));
    u64::from(number.unwrap_or(0)) * SHIFT_STEP
}

/// Executes requests, and ignores the membership of the group.
struct WithoutMembers(GroupMachine);

impl StateMachine for WithoutMembers {
    fn observe(&mut self, entry: &Entry<'_>) {
        self.0.observe(entry);
    }

    fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> engine::Result<()> {
        match entry.header.kind {
            EntryKind::MEMBERSHIP => Ok(()),
            _ => self.0.apply(entry, changes),
        }
    }

    fn restore(&mut self, state: &[u8]) -> engine::Result<()> {
        // The saved state starts with that of Raft, such as the membership, which is skipped.
        self.0.restore(&state[replication_state_len(state).unwrap_or(0)..])
    }
}
