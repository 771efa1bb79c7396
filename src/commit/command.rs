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
use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::time::Duration;

use strandline_disk::runtime::Runtime;
use strandline_engine as engine;
use strandline_engine::View;
use strandline_engine::monitoring::Requests;

use super::{Write, lock};
use crate::keys::overlay::{Layered, Overlay};
use crate::state::clock::TimeFloor;
use crate::{CommandError, Error, Result};

/// Unregistering a machine waits this long for its running command, which may never end.
const UNREGISTER_WAIT: Duration = Duration::from_secs(5);

/// An encoded command, which receives its reply on its way through the store.
pub(crate) struct Command {
    bytes: Vec<u8>,
    /// The version of the machine that has encoded it.
    version: u32,
    reply: OnceLock<Result<Vec<u8>, Failure>>,
    /// The bytes that it has written to a local store, by which its caller is throttled.
    written_len: AtomicUsize,
}

impl Command {
    pub(crate) fn new(bytes: Vec<u8>, version: u32) -> Self {
        Self { bytes, version, reply: OnceLock::new(), written_len: AtomicUsize::new(0) }
    }

    /// Fails inside a command of any store. Two machines that call each other would deadlock.
    pub(crate) fn check_none_is_running() -> Result<()> {
        if RUNNING.get().is_null() { Ok(()) } else { Err(Error::NestedTransaction) }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn version(&self) -> u32 {
        self.version
    }

    pub(crate) fn size(&self) -> usize {
        self.bytes.len() + self.written_len.load(Ordering::Relaxed)
    }

    pub(crate) fn note_written(&self, len: usize) {
        self.written_len.store(len, Ordering::Relaxed);
    }

    pub(crate) fn answer(&self, reply: Result<Vec<u8>, Failure>) {
        assert!(self.reply.set(reply).is_ok(), "a command is answered once");
    }

    /// Returns the reply. Call this only after the commit of the command has succeeded.
    pub(crate) fn reply(&self) -> Result<&[u8], &Failure> {
        self.reply.get().expect("a committed command has been answered").as_deref()
    }
}

/// Why a command has had no effect.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// The encoded error that the machine has returned.
    OfProgram(Vec<u8>),
    OfStore(Error),
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Self {
        Self::OfStore(error.into())
    }
}

/// A cause of a command's failure that lies in the node which has run it. Another node may succeed.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Obstacle {
    /// This version of the program cannot decode the command or a stored value, or would erase a
    /// stored field.
    #[error("its program may be outdated: {}", without_data(.0))]
    Outdated(Error),
    /// Another keyspace has taken the name of one of the machine's handles.
    #[error(
        "its machine has a handle of a keyspace that was replaced, and must be registered again"
    )]
    StaleHandle,
    #[error("its storage has failed under a command: {0}")]
    StorageFault(Error),
}

/// Describes the error for the health and the log of every node. A decoder's own words quote data.
fn without_data(error: &Error) -> String {
    match error {
        Error::WrongType { keyspace, .. } | Error::UnknownField { keyspace, .. } => {
            format!("it cannot read or rewrite a value in keyspace {keyspace:?}")
        }
        _ => "it cannot decode a command".into(),
    }
}

impl Obstacle {
    /// Returns the obstacle, if any, that an error of a command's transaction shows.
    pub(crate) fn of(error: &Error) -> Option<Self> {
        match error {
            Error::WrongType { .. } | Error::UnknownField { .. } => {
                Some(Self::Outdated(error.clone()))
            }
            Error::KeyspaceReplaced { .. } => Some(Self::StaleHandle),
            Error::Corruption(_)
            | Error::Storage(_)
            | Error::DiskFull(_)
            | Error::Incompatible(_) => Some(Self::StorageFault(error.clone())),
            _ => None,
        }
    }
}

/// The place in the log at which a command runs.
#[derive(Clone)]
pub(crate) struct Context {
    /// The state after all earlier writes, committed or not.
    pub state: Layered,
    pub now_ms: u64,
    pub term: u64,
    /// The version of the machine that has encoded the command.
    pub sender_version: u32,
    /// Counts the command's new reads and its writes, if something watches them.
    pub progress: Option<Arc<AtomicU64>>,
}

/// The writes and the encoded reply of a command that has succeeded.
pub(crate) struct Effect {
    pub write: Write,
    pub reply: Vec<u8>,
}

/// The result of running one command on a machine.
pub(crate) struct CommandResult {
    pub result: Result<Effect, Failure>,
    /// Set if the command has failed because of this node, or has used a stale handle.
    pub obstacle: Option<Obstacle>,
    pub took_ms: u64,
}

/// Runs an encoded command, or returns `None` if the store is closing. It does not panic.
type Apply = Box<dyn Fn(&[u8], Context) -> Option<CommandResult> + Send + Sync>;

thread_local! {
    /// The slot whose machine this thread is running.
    static RUNNING: Cell<*const MachineSlot> = const { Cell::new(std::ptr::null()) };
}

/// Holds the machine of a store, if one is registered.
///
/// The machine may own the last handle of the store, and the thread that runs commands must not be
/// the one to close the store. So `unregister` waits for the running command, and drops the machine
/// on its own thread.
#[derive(Default)]
pub(crate) struct MachineSlot {
    /// A running command holds a second reference, which it gives up under this lock.
    apply: Mutex<Option<Arc<Apply>>>,
    has_run: Condvar,
    time_floor: TimeFloor,
    requests: Requests,
}

impl MachineSlot {
    pub(crate) fn register(&self, apply: Apply) -> Result<()> {
        self.check_outside_command()?;
        let mut slot = lock(&self.apply);
        if slot.is_some() {
            let reason =
                "the store already has a machine; clone its handle, or drop all its handles first";
            return Err(Error::InvalidArgument(reason.into()));
        }

        *slot = Some(Arc::new(apply));
        self.requests.clear_failure();
        Ok(())
    }

    /// Returns the commands of a store in which no other node can take them over.
    pub(crate) fn requests(&self) -> &Requests {
        &self.requests
    }

    /// Calls `act` if there is no machine, and lets none be registered meanwhile.
    pub(crate) fn if_vacant<T>(&self, act: impl FnOnce() -> T) -> Option<T> {
        let slot = lock(&self.apply);
        slot.is_none().then(act)
    }

    /// Returns the bound that keeps the time of commands from running backwards.
    pub(crate) fn time_floor(&self) -> &TimeFloor {
        &self.time_floor
    }

    /// Waits for the running command, and drops the machine. If the command seems to hang, the
    /// machine is dropped only when that ends.
    pub(crate) fn unregister(&self) {
        let mut slot = lock(&self.apply);
        let Some(apply) = slot.take() else { return };
        let is_running = |_: &mut _| Arc::strong_count(&apply) > 1;
        let waited = self.has_run.wait_timeout_while(slot, UNREGISTER_WAIT, is_running);
        let machine = Arc::into_inner(apply);

        // The machine's destructor may use the store, so it runs without the lock.
        drop(waited);
        drop(machine);
    }

    /// Runs a command, if there is a machine to do it.
    pub(crate) fn run(&self, command: &[u8], context: Context) -> Option<CommandResult> {
        let apply = lock(&self.apply).clone()?;
        let outer = RUNNING.replace(self);
        let run = apply(command, context);
        RUNNING.set(outer);

        let slot = lock(&self.apply);
        if slot.as_ref().is_some_and(|registered| Arc::ptr_eq(registered, &apply)) {
            drop(apply);
        } else if let Some(machine) = Arc::into_inner(apply) {
            // `unregister` has stopped waiting. Without a new thread, the machine is leaked.
            let machine = ManuallyDrop::new(machine);
            let _ = Runtime::current()
                .spawn("strandline-drop", move || drop(ManuallyDrop::into_inner(machine)));
        } else {
            self.has_run.notify_all();
        }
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
