//! The write queue of the simulated disk. Writes complete immediately or, in stepped mode, when the
//! test completes them.
//!
//! Stepped mode lets a test reorder writes, or crash while they are in flight. A write that a
//! killed process leaves in flight is *orphaned*: as with io_uring, it can still reach the file
//! later. The argument of `chance` is a probability in thousandths.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::disk::DEPTH_MAX;
use super::fault::{self, Fault, Operation};
use super::file::SimulatedFile;
use super::names::FileId;
use super::state::{Call, DiskState, Shared, announce_sync, lock_state, to_u64};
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
    /// Returns each write in flight, with the number of its queue and its position there.
    fn flights(&self) -> impl Iterator<Item = (usize, usize, &PendingWrite)> {
        self.queues.iter().enumerate().flat_map(|(number, queue)| {
            queue.flights.iter().enumerate().map(move |(at, flight)| (number, at, flight))
        })
    }

    /// Returns the writes in flight, queue by queue and in submission order.
    pub(super) fn in_flight(&self) -> Vec<InFlight> {
        let seen = self.flights().map(|(.., flight)| InFlight {
            id: flight.id,
            path: flight.path.clone(),
            offset: to_u64(flight.offset),
            len: flight.bytes.len(),
        });
        seen.collect()
    }

    /// Returns the IDs of the writes in flight.
    pub(super) fn in_flight_ids(&self) -> Vec<u64> {
        self.flights().map(|(.., flight)| flight.id).collect()
    }

    /// Completes the first write with this ID.
    pub(super) fn complete_id(&mut self, id: u64) -> Option<u64> {
        let (queue, position, _) = self.flights().find(|(.., flight)| flight.id == id)?;
        Some(self.complete_at(queue, position))
    }

    /// Completes a random write, from queue `only` if given and otherwise from any queue.
    pub(super) fn complete_random(&mut self, only: Option<usize>) -> Option<u64> {
        let chosen = self.flights().filter(|(queue, ..)| only.is_none_or(|only| only == *queue));
        let entries: Vec<_> = chosen.map(|(queue, position, _)| (queue, position)).collect();
        if entries.is_empty() {
            return None;
        }
        let (queue, position) = entries[self.random.index(entries.len())];
        Some(self.complete_at(queue, position))
    }

    fn complete_at(&mut self, queue: usize, position: usize) -> u64 {
        let flight = self.queues[queue].flights.remove(position);
        self.record_event("complete", flight.id);
        let result = self.perform_and_release(&flight);
        self.queues[queue].ended.push(Completion { id: flight.id, result });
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
        for queue in 0..self.queues.len() {
            for flight in std::mem::take(&mut self.queues[queue].flights) {
                // After a kill, `is_issued` decides at random whether the write takes effect.
                if self.is_issued(crash) {
                    if crash == Fault::Kill && self.orphan_timing.chance(500) {
                        self.orphaned_writes.push(flight.clone())
                    } else {
                        self.content(flight.file).write(flight.offset, &flight.bytes)
                    }
                }
                let result = Err(flight_error(&flight, fault::down()));
                self.queues[queue].ended.push(Completion { id: flight.id, result });
            }
        }
    }

    /// Applies writes that killed processes have left in flight, in a random order. With `all`, it
    /// applies every one. Otherwise it applies one with a probability of 2%, and repeats that until
    /// the draw fails.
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
#[derive(Debug)]
pub(super) struct SimulatedQueue {
    /// The state of the disk.
    state: Shared,
    /// The simulated process that created the queue.
    generation: u64,
    /// The index of this queue in [`DiskState::queues`].
    number: usize,
}

impl SimulatedQueue {
    /// Creates a queue for the current process.
    pub(super) fn new(shared: &Shared) -> Self {
        let mut state = lock_state(shared);
        let number = state.queues.len();
        state.queues.push(Queue::default());
        SimulatedQueue { state: Arc::clone(shared), generation: state.generation, number }
    }

    fn start(&self, state: &mut DiskState, write: &DurableWrite) -> Result<Submitted> {
        let file: &dyn std::any::Any = &*write.file;
        let file = file.downcast_ref::<SimulatedFile>();
        let Some(file) = file.filter(|file| Arc::ptr_eq(&file.state, &self.state)) else {
            let reason =
                format!("cannot write to {:?}: the file belongs to another disk", write.file);
            return Err(Error::InvalidOption { reason });
        };
        if !file.is_log() {
            let reason = format!("{} was not opened for durable writes", file.path.display());
            return Err(Error::InvalidOption { reason });
        }

        // Both the file and the queue must belong to the current process.
        let call = file.call(Operation::DurableWrite, write.offset);
        let offset = file.check_write(state, write.offset, write.bytes.len());
        let offset = offset.map_err(|error| call.error(error))?;
        state.check_alive(call.generation).map_err(|error| call.error(error))?;
        let fault =
            state.begin(Call { generation: Some(self.generation), ..call }, &write.bytes)?;

        let flight = PendingWrite {
            id: write.id,
            file: file.file,
            path: file.path.clone(),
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
            return Err(state.fail(crash, call));
        }

        if state.stepped {
            state.queues[self.number].flights.push(flight);
            return Ok(Submitted::Queued);
        }
        Ok(Submitted::Done(state.perform_and_release(&flight)))
    }
}

impl WriteQueue for SimulatedQueue {
    fn submit(&self, write: DurableWrite) -> Submitted {
        // This calls the test's `watch_syncs` hook.
        announce_sync(&self.state, Some(self.generation), None);

        let mut state = lock_state(&self.state);
        self.start(&mut state, &write).unwrap_or_else(|error| Submitted::Done(Err(error)))
    }

    fn complete(&self) -> Vec<Completion> {
        let mut state = lock_state(&self.state);
        if state.queues[self.number].ended.is_empty() {
            state.complete_random(Some(self.number));
        }
        std::mem::take(&mut state.queues[self.number].ended)
    }

    fn poll(&self) -> Vec<Completion> {
        let mut state = lock_state(&self.state);
        std::mem::take(&mut state.queues[self.number].ended)
    }

    fn concurrency(&self) -> Option<usize> {
        Some(DEPTH_MAX)
    }
}
