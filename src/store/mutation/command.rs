//! The commands of a program's `Machine` in their encoded form, and the state that they read.
//!
//! The store knows a machine only as a function from bytes to a batch and a reply. A command must
//! see all earlier writes, including the *pending* ones, which are in the log but not visible yet.
//! `PendingWrites` keeps those in an overlay on top of a view.
//!
//! Commands are run by the `Writer` of a local store, or by the executor of a replicated store's
//! leader.

#![cfg_attr(not(feature = "replicated"), allow(dead_code))]

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use strandline_engine as engine;
use strandline_engine::View;

use super::{Write, lock};
use crate::keys::overlay::{Layered, Overlay};
use crate::{CommandError, Error, Result};

/// An encoded command, which receives its reply on its way through the store.
pub(crate) struct Command {
    bytes: Vec<u8>,
    reply: OnceLock<Result<Vec<u8>, CommandError>>,
    /// The bytes that it has written to a local store, by which its caller is throttled.
    written_len: AtomicUsize,
}

impl Command {
    pub(crate) fn new(bytes: Vec<u8>) -> Self {
        Self { bytes, reply: OnceLock::new(), written_len: AtomicUsize::new(0) }
    }

    /// Fails inside a command of any store. Two machines that call each other would deadlock.
    pub(crate) fn check_none_is_running() -> Result<()> {
        if RUNNING.get().is_null() { Ok(()) } else { Err(Error::NestedTransaction) }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn size(&self) -> usize {
        self.bytes.len() + self.written_len.load(Ordering::Relaxed)
    }

    pub(crate) fn note_written(&self, len: usize) {
        self.written_len.store(len, Ordering::Relaxed);
    }

    pub(crate) fn answer(&self, reply: Result<Vec<u8>, CommandError>) {
        assert!(self.reply.set(reply).is_ok(), "a command is answered once");
    }

    /// Returns the reply. Call this only after the commit of the command has succeeded.
    pub(crate) fn reply(&self) -> Result<&[u8], CommandError> {
        let reply = self.reply.get().expect("a committed command has been answered");
        reply.as_deref().map_err(CommandError::clone)
    }
}

/// The place in the log at which a command runs.
pub(crate) struct Context {
    /// The state after all earlier writes, committed or not.
    pub state: Layered,
    pub now_ms: u64,
    pub term: u64,
}

/// The writes and the encoded reply of a command that has succeeded.
pub(crate) struct Effect {
    pub write: Write,
    pub reply: Vec<u8>,
}

/// One call of a machine.
pub(crate) struct Run {
    pub result: Result<Effect, CommandError>,
    pub took_ms: u64,
}

/// Runs an encoded command, or returns `None` if the store is closing. It does not panic.
type Apply = Box<dyn Fn(&[u8], Context) -> Option<Run> + Send>;

thread_local! {
    /// The slot whose machine this thread is running.
    static RUNNING: Cell<*const MachineSlot> = const { Cell::new(std::ptr::null()) };
}

/// Holds the machine of a store, if one is registered.
///
/// The slot stays locked while a command runs, so `unregister` waits for that and drops the machine
/// on its own thread. The machine may own the last handle of the store, and the thread that runs
/// commands must not be the one to close the store.
#[derive(Default)]
pub(crate) struct MachineSlot(Mutex<Option<Apply>>);

impl MachineSlot {
    pub(crate) fn register(&self, apply: Apply) -> Result<()> {
        self.check_outside_command()?;
        let mut slot = lock(&self.0);
        if slot.is_some() {
            let reason =
                "the store already has a machine; clone its handle, or drop all its handles first";
            return Err(Error::InvalidArgument(reason.into()));
        }

        *slot = Some(apply);
        Ok(())
    }

    /// Waits for the running command, and drops the machine.
    pub(crate) fn unregister(&self) {
        // The machine's destructor may use the store, so it runs without the lock.
        let apply = lock(&self.0).take();
        drop(apply);
    }

    /// Runs a command, if there is a machine to do it.
    pub(crate) fn run(&self, command: &[u8], context: Context) -> Option<Run> {
        let slot = lock(&self.0);
        let apply = slot.as_ref()?;

        let outer = RUNNING.replace(self);
        let run = apply(command, context);
        RUNNING.set(outer);
        run
    }

    /// Fails inside a command of this store. A write there would wait for the command to end, and
    /// a read would miss the writes of the commands before it.
    pub(crate) fn check_outside_command(&self) -> Result<()> {
        if std::ptr::eq(RUNNING.get(), self) { Err(Error::NestedTransaction) } else { Ok(()) }
    }
}

/// The last batches of the log, without a gap, which a view may not include yet.
///
/// Applying such a series of batches to a state that already includes some of them gives the same
/// result. The overlay is therefore correct on top of any view that includes all writes before the
/// first batch, and none after the last.
#[derive(Default)]
pub(crate) struct PendingWrites {
    /// Each encoded batch, with the number at which `forget_through` may forget it: a log index in
    /// a local store, and the number of the executor's round in a replicated one.
    batches: VecDeque<(u64, Vec<u8>)>,
    /// The total size of `batches`, in bytes.
    len: usize,
    overlay: Overlay,
    /// The bytes of the visible batches that are still in the overlay.
    visible_len: usize,
}

impl PendingWrites {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn last(&self) -> u64 {
        self.batches.back().map_or(0, |(number, _)| *number)
    }

    pub(crate) fn push(&mut self, number: u64, batch: &[u8]) {
        assert!(number >= self.last(), "batches are added in log order");
        add(&mut self.overlay, batch);
        self.len += batch.len();
        self.batches.push_back((number, batch.to_vec()));
    }

    /// Forgets the batches up to `visible`, which all later views include.
    pub(crate) fn forget_through(&mut self, visible: u64) {
        while let Some((number, batch)) = self.batches.front()
            && *number <= visible
        {
            self.len -= batch.len();
            self.visible_len += batch.len();
            self.batches.pop_front();
        }

        // An overlay cannot drop single batches. Waiting until half of it is obsolete keeps the
        // average cost of a batch constant.
        if self.visible_len > self.len {
            self.visible_len = 0;
            self.overlay = Overlay::default();
            for (_, batch) in &self.batches {
                add(&mut self.overlay, batch);
            }
        }
    }

    pub(crate) fn on_top_of(&self, view: &Arc<View>) -> Layered {
        Layered { view: Arc::clone(view), overlay: self.overlay.clone() }
    }
}

fn add(overlay: &mut Overlay, batch: &[u8]) {
    for op in engine::Batch::decode(batch) {
        overlay.apply(&op.expect("a pending batch has been checked"));
    }
}
