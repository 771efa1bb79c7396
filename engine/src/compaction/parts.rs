//! The parts of one flush or compaction, which several threads work on at once.
//!
//! A *part* is a share of the work, usually a key range, like a subcompaction in RocksDB. A *slice*
//! is a few milliseconds of work on one part. `Flush` and `Compaction` each keep this queue under a
//! lock.
//!
//! ```text
//!   first                                             newest
//!   | done | running | done | paused | running |  ...  (not started yet)
//! ```
//!
//! A thread takes a part out for one slice and puts it back, so no lock is held during the work.
//! Parts end in any order, but they leave the queue in the order in which they were started. A
//! compaction needs that, because it must install its parts in key order (see `merge.rs`).

use std::collections::VecDeque;

use strandline_disk::canary;

enum State<P> {
    /// The part waits for its next slice. `worker` ran the last one, and is preferred.
    Paused {
        part: P,
        worker: usize,
    },
    Running,
    Done(P),
    /// The part has been taken out. This state lasts only under a canary (an injected bug) that
    /// takes a part from the middle of the queue.
    Gone,
}

/// The started parts of a job, in order.
pub(crate) struct Parts<P> {
    /// The number of the first part in `states`.
    first: usize,
    states: VecDeque<State<P>>,
    is_abandoned: bool,
}

impl<P> Default for Parts<P> {
    fn default() -> Self {
        Self { first: 0, states: VecDeque::new(), is_abandoned: false }
    }
}

impl<P> Parts<P> {
    /// Returns the number of parts that were started and have not left the queue.
    pub(crate) fn len(&self) -> usize {
        self.states.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.states.is_empty()
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned
    }

    /// Adds a part that the caller is about to run, and returns its number.
    pub(crate) fn start(&mut self) -> usize {
        assert!(!self.is_abandoned, "an abandoned job starts no part");
        self.states.push_back(State::Running);
        self.first + self.states.len() - 1
    }

    /// Takes the first part that `worker` has paused, or with `None` that any worker has.
    pub(crate) fn resume(&mut self, worker: Option<usize>) -> Option<(usize, P)> {
        let position = self.states.iter().position(|state| match state {
            State::Paused { worker: last, .. } => worker.is_none_or(|worker| worker == *last),
            _ => false,
        })?;

        match std::mem::replace(&mut self.states[position], State::Running) {
            State::Paused { part, .. } => Some((self.first + position, part)),
            _ => unreachable!("the part was paused"),
        }
    }

    /// Puts a part back after a slice. Returns it again if the job was abandoned meanwhile, and the
    /// caller must then remove its output.
    pub(crate) fn put_back(
        &mut self,
        number: usize,
        part: P,
        worker: usize,
        is_done: bool,
    ) -> Option<P> {
        if self.is_abandoned {
            return Some(part);
        }

        let state = &mut self.states[number - self.first];
        assert!(matches!(state, State::Running), "only a running part is put back");
        *state = if is_done { State::Done(part) } else { State::Paused { part, worker } };
        None
    }

    /// Removes the first part if it is done.
    pub(crate) fn pop_done(&mut self) -> Option<P> {
        let is_done = |state: &State<P>| matches!(state, State::Done(_));
        let position = self.states.iter().position(is_done)?;
        if position > 0 && !canary!("engine/parts-installed-out-of-order") {
            return None;
        }

        let state = std::mem::replace(&mut self.states[position], State::Gone);
        while matches!(self.states.front(), Some(State::Gone)) {
            self.states.pop_front();
            self.first += 1;
        }
        match state {
            State::Done(part) => Some(part),
            _ => unreachable!("the part was done"),
        }
    }

    /// Ends the job, and returns the parts that no thread is running.
    pub(crate) fn abandon(&mut self) -> Vec<P> {
        self.is_abandoned = true;
        let parts = self.states.drain(..).filter_map(|state| match state {
            State::Paused { part, .. } | State::Done(part) => Some(part),
            State::Running | State::Gone => None,
        });
        parts.collect()
    }
}
