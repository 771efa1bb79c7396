//! Recovers a replica's data without its Raft group, for `Options::stale_replica`.
//!
//! This lets a program read the data of a lone survivor. The log holds requests and not plain
//! batches, so it is replayed through the replicated store's state machine, `RequestHandler`. The
//! caller passes a disk that keeps all changes in memory.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_engine as engine;
use strandline_engine::{Changes, Entry, EntryKind, Range, Read, StateMachine};
use strandline_replication::group::GroupMachine;
use strandline_replication::{discard_diverged_log, replication_state_len};

use super::disk::CopyOnWrite;
use crate::roles::replica::format::INTERNAL;
use crate::roles::replica::handler::RequestHandler;
use crate::{Error, Options, Result};

/// Applies the whole log, because only a majority knows how much of it is committed. A log that
/// a snapshot has replaced is not applied.
pub(super) fn recover(
    disk: Arc<CopyOnWrite>,
    path: &Path,
    options: &Options,
) -> Result<engine::Engine> {
    let not_found = || Error::NotFound { path: options.engine.group.dir(path) };
    if !disk.exists(&options.engine.group.state_dir(path))? {
        return Err(not_found());
    }
    engine::Engine::refuse_incomplete_restore(&*disk, path)?;

    discard_diverged_log(&(disk.clone() as Arc<dyn Disk>), path, &options.engine)
        .map_err(strandline_node::Error::Replica)?;
    disk.forget_closed_tables();

    let machine =
        WithoutMembers(GroupMachine::new(Box::new(RequestHandler::new()), Arc::default()));
    let engine = engine::Engine::open_with(disk, path, options.engine.clone(), Box::new(machine))?;
    engine.check_running()?;

    // The session of every writer leaves an internal row.
    // A replica without data must not pass for an empty store.
    let has_data = engine.view().range(INTERNAL, Range::all()).next().transpose()?.is_some();
    if has_data { Ok(engine) } else { Err(not_found()) }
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
