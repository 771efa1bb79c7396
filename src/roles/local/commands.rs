//! Runs the commands of a store without replication, on top of its pending writes.
//!
//! The writer keeps all other writes out from reading the state until the command's batch is
//! appended. Sequence numbers are log indexes here.

use std::sync::{Arc, Mutex};

use strandline_engine::Index;

use crate::commit::command::{Command, Context, Effect, MachineSlot, Obstacle, PendingWrites};
use crate::commit::{Write, lock};
use crate::keys::overlay::Layered;
use crate::writer::Writer;
use crate::writer::role::LOCAL_TERM;
use crate::{Error, Result};

/// A command reads the pending writes from a copy. Once that copy has this many bytes, the command
/// waits until they are visible instead.
const PENDING_LEN_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct LocalCommands {
    /// The copy is kept between commands, so that each adds only the writes since the previous one.
    pending: Mutex<PendingWrites>,
}

impl LocalCommands {
    /// Returns the state after all writes in the log, including the pending ones, and the index of
    /// the last write.
    pub(super) fn state_after_all_writes(&self, writer: &Writer) -> Result<(Layered, u64)> {
        let engine = writer.engine();
        let mut pending = lock(&self.pending);
        let mut view = engine.view();
        let visible = view.index().0;
        pending.forget_through(visible);

        let history = writer.history();
        let last = history.last().max(visible);
        let missing = history.pending(visible.max(pending.last()));
        drop(history);

        match missing {
            Some(writes) if pending.len() < PENDING_LEN_MAX => {
                for batch in writes.iter().filter_map(|write| write.batch()) {
                    pending.push(last, batch.encoded());
                }
            }
            // The pending writes are too large to copy, or are not all batches.
            _ => {
                if engine.applied().0 < last {
                    engine.wait_until_applied(Index(last))?;
                }
                pending.forget_through(last);
                view = engine.view();
            }
        }
        Ok((pending.on_top_of(&Arc::new(view)), last))
    }

    /// Runs a command in `state`, and gives it its reply. Returns its writes, if it has any.
    pub(super) fn run(
        machine: &MachineSlot,
        command: &Command,
        state: Layered,
        now_ms: u64,
    ) -> Result<Option<Write>> {
        let sender_version = command.version();
        let context = Context { state, now_ms, term: LOCAL_TERM, sender_version, progress: None };
        let _in_flight = machine.requests().begin();
        let run = machine.run(command.bytes(), context).ok_or(Error::Closed)?;
        match &run.obstacle {
            // The commit fails with that error.
            Some(Obstacle::StorageFault(_)) => {}
            Some(obstacle) => machine.requests().note_failure(obstacle),
            None => machine.requests().clear_failure(),
        }

        let (write, reply) = match run.result {
            Ok(Effect { write, reply }) => (Some(write), Ok(reply)),
            Err(failure) => (None, Err(failure)),
        };
        command.answer(reply);

        let write = write.filter(|write| !write.is_empty());
        command.note_written(write.as_ref().map_or(0, Write::size));
        Ok(write)
    }
}
