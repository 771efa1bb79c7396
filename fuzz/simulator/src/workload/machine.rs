//! The state machine that every simulated replica runs.
//!
//! It executes operations on registers. It also keeps a hash chain over the index, term and answer
//! of every executed command, so two replicas with equal chains have executed the same commands in
//! the same order. It reports its actions to the simulator through a [`ApplyLog`].

use std::sync::{Arc, Mutex, PoisonError};

use strandline_engine::{
    Changes, Entry, EntryKind, Error, Index, KeyspaceId, Read, Result, Skipped, StateMachine,
};

use crate::hash::Hash;
use crate::workload::operation::{
    Action, Answer, Operation, read_register, register_key, register_value,
};

/// An action of the state machine, reported to the simulator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyEvent {
    /// The state machine was restored from a checkpoint.
    Restored {
        /// The index of the last command in the checkpoint.
        index: Index,
        /// The hash chain up to that command.
        chain: u64,
    },
    /// A session entry was applied. It opens a session or carries a command, which is reported
    /// next.
    Session {
        /// The entry's index.
        index: Index,
        /// The entry's term.
        term: u64,
    },
    /// A command was skipped.
    Skipped {
        /// The entry's index.
        index: Index,
        /// The entry's term.
        term: u64,
        /// The command.
        operation: Operation,
        /// The reason for skipping it.
        reason: Skipped,
    },
    /// A command was executed.
    Executed {
        /// The entry's index.
        index: Index,
        /// The entry's term.
        term: u64,
        /// The command.
        operation: Operation,
        /// The command's result.
        answer: Answer,
        /// The hash chain including this command.
        chain: u64,
    },
}

/// A queue of one state machine's actions that the simulator has not read yet.
#[derive(Clone, Debug, Default)]
pub struct ApplyLog(Arc<Mutex<Vec<ApplyEvent>>>);

impl ApplyLog {
    /// Removes and returns the queued actions.
    pub fn take(&self) -> Vec<ApplyEvent> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn add(&self, note: ApplyEvent) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(note);
    }
}

/// A state machine of integer registers.
#[derive(Debug)]
pub struct Registers {
    /// The index of the last command executed.
    index: Index,
    /// The hash chain over all commands executed.
    chain: u64,
    apply_log: ApplyLog,
}

impl Registers {
    /// Creates an empty state machine that reports to `apply_log`.
    pub fn new(apply_log: ApplyLog) -> Self {
        Self { index: Index(0), chain: 0, apply_log }
    }
}

/// Extends the hash chain with one command.
pub fn link(chain: u64, index: Index, term: u64, command: &[u8], answer: Answer) -> u64 {
    let hash = Hash::default().word(chain).word(index.0).word(term);
    hash.bytes(command).bytes(&answer.bytes()).get()
}

impl StateMachine for Registers {
    fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
        let Some(operation) = Operation::decode(entry.command) else {
            return Err(malformed("entry", format!("index {} holds no operation", entry.index)));
        };
        let keyspace = KeyspaceId::DEFAULT;
        let key = register_key(operation.action.key());
        let value = match operation.action {
            Action::Put { value, .. } => Ok(value),
            Action::CompareAndSwap { expected, value, .. } => {
                let found = match changes.get(keyspace, &key)? {
                    None => 0,
                    Some(bytes) => read_register(&bytes)
                        .ok_or_else(|| malformed("register", format!("{} bytes", bytes.len())))?,
                };
                if found == expected { Ok(value) } else { Err(found) }
            }
        };
        let answer = match value {
            Err(found) => Answer::Mismatch(found),
            Ok(0) => {
                changes.delete(keyspace, &key)?;
                Answer::Done
            }
            Ok(value) => {
                changes.put(keyspace, &key, &register_value(value, operation.padding))?;
                Answer::Done
            }
        };
        changes.put(keyspace, &operation.trace_key(), &answer.bytes())?;
        let (index, term) = (entry.index, entry.header.term);
        self.index = index;
        self.chain = link(self.chain, index, term, entry.command, answer);
        self.apply_log.add(ApplyEvent::Executed {
            index,
            term,
            operation,
            answer,
            chain: self.chain,
        });
        Ok(())
    }

    fn observe(&mut self, entry: &Entry<'_>) {
        if entry.header.kind == EntryKind::SESSION {
            let (index, term) = (entry.index, entry.header.term);
            self.apply_log.add(ApplyEvent::Session { index, term });
        }
    }

    fn skipped(&mut self, entry: &Entry<'_>, reason: Skipped) {
        if let Some(operation) = Operation::decode(entry.command) {
            let (index, term) = (entry.index, entry.header.term);
            self.apply_log.add(ApplyEvent::Skipped { index, term, operation, reason });
        }
    }

    fn state(&self) -> Vec<u8> {
        let mut bytes = self.index.0.to_le_bytes().to_vec();
        bytes.extend_from_slice(&self.chain.to_le_bytes());
        bytes
    }

    fn restore(&mut self, state: &[u8]) -> Result<()> {
        let (index, chain) = match state.len() {
            0 => (0, 0),
            16 => {
                let (words, _) = state.as_chunks::<8>();
                (u64::from_le_bytes(words[0]), u64::from_le_bytes(words[1]))
            }
            len => return Err(malformed("state machine checkpoint", format!("{len} bytes"))),
        };
        (self.index, self.chain) = (Index(index), chain);
        self.apply_log.add(ApplyEvent::Restored { index: self.index, chain });
        Ok(())
    }
}

fn malformed(what: &'static str, reason: String) -> Error {
    Error::Malformed { what, offset: 0, reason }
}
