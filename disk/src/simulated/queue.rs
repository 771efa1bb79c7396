//! The write queue of the simulated disk. Writes complete immediately or, in stepped mode, when the
//! test completes them.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::disk::DEPTH_MAX;
use super::fault::{self, Fault, Operation};
use super::file::SimulatedFile;
use super::names::FileId;
use super::state::{DiskState, Shared, bounded, lock_state, to_u64};
use crate::{Buffer, Completion, DurableWrite, Submitted, WriteQueue, io_error};
use crate::{Error, Result};

/// Describes a durable write that is in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InFlight {
    /// The [`DurableWrite::id`] of the write.
    pub id: u64,
    /// The path that was used to open the file.
    pub path: PathBuf,
    /// The file offset in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub len: usize,
}

/// A durable write that has been submitted but has not completed.
#[derive(Clone)]
pub(super) struct PendingWrite {
    pub(super) id: u64,
    pub(super) file: FileId,
    pub(super) path: PathBuf,
    pub(super) offset: usize,
    pub(super) bytes: Arc<Buffer>,
    /// The fault to inject when the write completes.
    pub(super) fault: Option<Fault>,
}

/// The durable writes of one queue.
#[derive(Default)]
pub(super) struct Queue {
    /// The writes in flight, in submission order.
    flights: Vec<PendingWrite>,
    /// Completions that have not been fetched yet.
    ended: Vec<Completion>,
}

impl Clone for Queue {
    /// A forked disk belongs to a new process, so completions are not copied.
    fn clone(&self) -> Self {
        Queue { flights: self.flights.clone(), ended: Vec::new() }
    }
}

impl DiskState {
    fn queue(&mut self, number: u64) -> &mut Queue {
        self.queues.get_mut(&number).expect("queues are never removed")
    }

    /// Returns the writes in flight, queue by queue and in submission order.
    pub(super) fn in_flight(&self) -> Vec<InFlight> {
        let flights = self.queues.values().flat_map(|queue| &queue.flights);
        let seen = flights.map(|flight| InFlight {
            id: flight.id,
            path: flight.path.clone(),
            offset: to_u64(flight.offset),
            len: flight.bytes.len(),
        });
        seen.collect()
    }

    /// Returns the IDs of the writes in flight.
    pub(super) fn in_flight_ids(&self) -> Vec<u64> {
        self.queues.values().flat_map(|queue| &queue.flights).map(|flight| flight.id).collect()
    }

    /// Completes the first write for which `chosen` returns true.
    pub(super) fn complete_first(&mut self, chosen: impl Fn(&PendingWrite) -> bool) -> Option<u64> {
        let found = self.queues.iter().find_map(|(queue, inside)| {
            inside.flights.iter().position(&chosen).map(|position| (*queue, position))
        });
        found.map(|(queue, position)| self.complete_at(queue, position))
    }

    /// Completes a random write, from queue `only` if given and otherwise from any queue.
    pub(super) fn complete_random(&mut self, only: Option<u64>) -> Option<u64> {
        let queues = self.queues.iter();
        let chosen = queues.filter(|(queue, _)| only.is_none_or(|only| only == **queue));
        let entries: Vec<(u64, usize)> = chosen
            .flat_map(|(queue, inside)| (0..inside.flights.len()).map(|index| (*queue, index)))
            .collect();
        if entries.is_empty() {
            return None;
        }
        let (queue, position) = entries[self.random.index(entries.len())];
        Some(self.complete_at(queue, position))
    }

    fn complete_at(&mut self, queue: u64, position: usize) -> u64 {
        let flight = self.queue(queue).flights.remove(position);
        self.record_event("complete", flight.id);
        let result = self.perform_and_release(&flight);
        self.queue(queue).ended.push(Completion { id: flight.id, result });
        flight.id
    }

    fn perform_and_release(&mut self, flight: &PendingWrite) -> Result<()> {
        let result = self.perform(flight);
        self.release(flight.file);
        result.map_err(|error| flight_error(flight, error))
    }

    /// Fails all writes in flight because of a crash. After a power cut, each becomes an unsynced
    /// write. After a kill, each is dropped, or becomes an unsynced write now or later.
    pub(super) fn fail_pending_writes(&mut self, crash: Fault) {
        let queues: Vec<u64> = self.queues.keys().copied().collect();
        for queue in queues {
            for flight in std::mem::take(&mut self.queue(queue).flights) {
                if self.is_issued(crash) {
                    if crash == Fault::Kill && self.orphan_timing.chance(500) {
                        self.orphaned_writes.push(flight.clone())
                    } else {
                        self.content(flight.file).write(flight.offset, &flight.bytes)
                    }
                }
                let result = Err(flight_error(&flight, fault::down()));
                self.queue(queue).ended.push(Completion { id: flight.id, result });
            }
        }
    }

    /// Applies the orphaned writes of killed processes: all of them, or each with a low
    /// probability.
    pub(super) fn apply_orphaned_writes(&mut self, all: bool) {
        while !self.orphaned_writes.is_empty() && (all || self.orphan_timing.chance(20)) {
            let flight =
                self.orphaned_writes.remove(self.orphan_timing.index(self.orphaned_writes.len()));
            // The file may have been deleted.
            if let Some(content) = self.files.get_mut(&flight.file) {
                content.write(flight.offset, &flight.bytes);
            }
        }
    }
}

fn flight_error(flight: &PendingWrite, error: io::Error) -> Error {
    io_error(Operation::DurableWrite.name(), &flight.path, to_u64(flight.offset), error)
}

/// The write queue of one log on a simulated disk.
pub(super) struct SimulatedQueue {
    /// The state of the disk.
    state: Shared,
    /// The simulated process that created the queue.
    generation: u64,
    /// The key of this queue in [`DiskState::queues`].
    number: u64,
}

impl SimulatedQueue {
    /// Creates a queue for the current process.
    pub(super) fn new(shared: &Shared) -> Self {
        let mut state = lock_state(shared);
        let number = to_u64(state.queues.len());
        state.queues.insert(number, Queue::default());
        SimulatedQueue { state: Arc::clone(shared), generation: state.generation, number }
    }

    fn start(&self, state: &mut DiskState, write: &DurableWrite) -> Result<Submitted> {
        let file: &dyn std::any::Any = &*write.file;
        let file = file
            .downcast_ref::<SimulatedFile>()
            .filter(|file| Arc::ptr_eq(&file.state, &self.state))
            .ok_or_else(|| Error::InvalidOption {
                reason: format!(
                    "cannot write to {:?}: the file belongs to another disk",
                    write.file
                ),
            })?;
        file.check_log(state, write.offset, write.bytes.len())?;

        let operation = Operation::DurableWrite;
        let path = &file.path;
        state
            .check_alive(Some(file.generation))
            .map_err(|error| io_error(operation.name(), path, write.offset, error))?;
        let offset = bounded(write.offset, write.bytes.len())
            .map_err(|error| io_error(operation.name(), path, write.offset, error))?;

        let fault =
            state.begin(Some(self.generation), operation, path, write.offset, &write.bytes)?;
        let flight = PendingWrite {
            id: write.id,
            file: file.file,
            path: path.clone(),
            offset,
            bytes: Arc::clone(&write.bytes),
            fault,
        };
        state.content(flight.file).users += 1;

        let crash = fault.filter(|fault| fault.is_crash());
        if let Some(crash) = crash {
            if state.is_issued(crash) {
                state.content(flight.file).write(offset, &write.bytes);
            }
            return Err(state.fail(crash, operation, path, write.offset));
        }

        if state.stepped {
            state.queue(self.number).flights.push(flight);
            return Ok(Submitted::Queued);
        }
        Ok(Submitted::Done(state.perform_and_release(&flight)))
    }
}

impl WriteQueue for SimulatedQueue {
    fn submit(&self, write: DurableWrite) -> Submitted {
        let mut state = lock_state(&self.state);
        self.start(&mut state, &write).unwrap_or_else(|error| Submitted::Done(Err(error)))
    }

    fn complete(&self) -> Vec<Completion> {
        let mut state = lock_state(&self.state);
        if state.queue(self.number).ended.is_empty() {
            state.complete_random(Some(self.number));
        }
        std::mem::take(&mut state.queue(self.number).ended)
    }

    fn poll(&self) -> Vec<Completion> {
        let mut state = lock_state(&self.state);
        std::mem::take(&mut state.queue(self.number).ended)
    }

    fn concurrency(&self) -> Option<usize> {
        Some(DEPTH_MAX)
    }
}

impl std::fmt::Debug for SimulatedQueue {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("SimulatedQueue").field("number", &self.number).finish_non_exhaustive()
    }
}
