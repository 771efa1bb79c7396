//! Saves the controller's file without blocking its steps.
//!
//! One save runs at a time, as a disk task. The old record stays in effect until it has ended, and
//! the reply or the map that depends on the new one waits. Inputs that could change the record are
//! *deferred* meanwhile, which to Paxos is a delay in the network.

use std::collections::VecDeque;
use std::mem::discriminant;
use std::sync::{Arc, Mutex};

use strandline_disk::sync::lock;

use super::codec::{Message, Value};
use super::file::{MapFile, Record};
use crate::disk_task::{DiskTasks, Pending};
use crate::ids::NodeId;
use crate::{DiskDone, DiskTask, HUNG_AFTER_US, Result};

/// The most deferred messages. Further ones are dropped, and their senders repeat them.
const DEFERRED_MAX: usize = 256;

/// A save has this many syncs.
const SYNCS_PER_SAVE: u64 = 2;

/// Work that is deferred until a save has ended.
#[derive(Debug)]
pub(super) enum Purpose {
    /// An acceptor's reply to the proposer `to`.
    Reply { to: NodeId, via: NodeId, reply: Message },
    /// The use of a new map, and the operator's request if it was forced.
    Adopt { force_token: Option<u64> },
    /// Nothing. The record that is in effect is written again after a failure.
    Retry,
}

/// An input that waits for the end of a save.
#[derive(Debug)]
pub(super) enum Deferred {
    Message { from: NodeId, via: NodeId, message: Message },
    Force { token: u64, map: Value },
}

#[derive(Debug)]
struct Save {
    result: Pending<Result<()>>,
    record: Record,
    purpose: Purpose,
    began_us: u64,
}

#[derive(Debug)]
pub(super) struct Saver {
    /// Only tasks lock the file.
    file: Arc<Mutex<MapFile>>,
    tasks: DiskTasks,
    record: Record,
    /// Whether both copies in the file are known to hold `record`.
    is_settled: bool,
    /// The error of the last save, if it has failed.
    failure: Option<String>,
    save: Option<Save>,
    deferred: VecDeque<Deferred>,
}

impl Saver {
    pub(super) fn new(file: MapFile) -> Self {
        Self {
            record: file.get().clone(),
            is_settled: file.is_settled(),
            file: Arc::new(Mutex::new(file)),
            tasks: DiskTasks::default(),
            failure: None,
            save: None,
            deferred: VecDeque::new(),
        }
    }

    /// The record that is in effect.
    pub(super) fn get(&self) -> &Record {
        &self.record
    }

    pub(super) fn has_saved(&self, record: &Record) -> bool {
        self.is_settled && self.record == *record
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    pub(super) fn is_saving(&self) -> bool {
        self.save.is_some()
    }

    /// Whether a save is running, and the disk does not count as hung yet.
    pub(super) fn is_making_progress(&self, now_us: u64) -> bool {
        self.save
            .as_ref()
            .is_some_and(|save| now_us < save.began_us + SYNCS_PER_SAVE * HUNG_AFTER_US)
    }

    pub(super) fn save(&mut self, record: Record, purpose: Purpose, began_us: u64) {
        assert!(!self.is_saving(), "a record is derived from the one before it");
        let file = Arc::clone(&self.file);
        let copy = record.clone();
        let result = self.tasks.run(move || lock(&file).save(copy));
        self.save = Some(Save { result, record, purpose, began_us });
    }

    pub(super) fn hand_over(&self, tasks: &mut Vec<DiskTask>) {
        self.tasks.hand_over(tasks);
    }

    /// Ends the save. After an error the old record stays in effect.
    pub(super) fn finish(&mut self, done: DiskDone) -> Option<(Purpose, Result<()>)> {
        done.deliver();
        let result = self.save.as_ref()?.result.take()?;
        let Save { record, purpose, .. } = self.save.take()?;

        self.is_settled = result.is_ok();
        self.failure = result.as_ref().err().map(ToString::to_string);
        if result.is_ok() {
            self.record = record;
        } else {
            // A deferred message would start the same save again at once.
            self.deferred.retain(|deferred| matches!(deferred, Deferred::Force { .. }));
        }
        Some((purpose, result))
    }

    /// Keeps an input for later. Senders repeat their messages, so only one of each kind is kept: the
    /// newest map, and the latest request and reply.
    pub(super) fn defer(&mut self, deferred: Deferred) {
        if let Deferred::Message { from: sender, message: new, .. } = &deferred {
            let mut earlier =
                self.deferred.iter().enumerate().filter_map(|(at, deferred)| match deferred {
                    Deferred::Message { from, message, .. } if from == sender => {
                        Some((at, message))
                    }
                    _ => None,
                });
            match (earlier.find(|(_, old)| discriminant(*old) == discriminant(new)), new) {
                (Some((_, Message::Chosen(old))), Message::Chosen(new))
                    if old.version > new.version =>
                {
                    return;
                }
                (Some((at, _)), _) => return self.deferred[at] = deferred,
                (None, _) if self.deferred.len() >= DEFERRED_MAX => return,
                (None, _) => {}
            }
        }
        self.deferred.push_back(deferred);
    }

    /// Returns the next deferred input, unless a save is running.
    pub(super) fn take_deferred(&mut self) -> Option<Deferred> {
        if self.is_saving() { None } else { self.deferred.pop_front() }
    }

    /// Only for a canary, a deliberate bug: changes the record only in memory.
    pub(super) fn set_without_saving(&mut self, record: Record) {
        self.record = record;
        self.is_settled = true;
    }
}
