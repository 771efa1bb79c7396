//! The state of the script that is running: its host, its limits and the reason why it must stop.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::sync::Arc;

use strandline_redis::memory::{Meter, Part};
use strandline_redis::state::kill_switch::KillSwitch;

use crate::memory::Share;

/// The most Lua instructions that one run may execute. This takes a few seconds. A step of matching
/// a string pattern counts as an instruction.
pub const INSTRUCTIONS_MAX: u64 = 500_000_000;

/// Buffers and sources of at most this many bytes need no check of the memory.
pub(crate) const SHORT_LEN_MAX: usize = 64 << 10;

/// The run must end. The reason is in [`Run`].
#[derive(Debug)]
pub(crate) struct Stop;

impl From<Stop> for mlua::Error {
    fn from(_: Stop) -> Self {
        mlua::Error::runtime("the script was stopped")
    }
}

/// The state of the current run, shared with the callbacks.
#[derive(Debug, Default)]
pub(crate) struct Run {
    pub(crate) kill_switch: RefCell<KillSwitch>,
    instructions_left: Cell<u64>,
    /// The bytes that the interpreter may hold.
    pub(crate) memory_max: Cell<usize>,
    pub(crate) share: RefCell<Share>,
    pub(crate) meter: RefCell<Option<Arc<Meter>>>,
    /// Whether the heap has grown so much that it should be collected after the run.
    pub(crate) has_grown: Cell<bool>,
    abort_reason: RefCell<Option<String>>,
    /// A panic of the host, which continues after Lua has unwound.
    pub(crate) panic: RefCell<Option<Box<dyn Any + Send>>>,
    /// The script's line at the last error.
    pub(crate) error_line: Cell<usize>,
    /// Set by `redis.setresp(3)`.
    pub(crate) uses_resp3: Cell<bool>,
}

impl Run {
    pub(crate) fn start(&self, instructions_max: u64) {
        self.instructions_left.set(instructions_max);
        self.uses_resp3.set(false);
    }

    /// Counts instructions, or steps of a native function that take about as long.
    pub(crate) fn spend(&self, instructions: u64) -> Result<(), Stop> {
        if let Some(cause) = self.kill_switch.borrow().cause() {
            return Err(self.abort(cause.to_string()));
        }
        let Some(left) = self.instructions_left.get().checked_sub(instructions) else {
            return Err(self.abort(format!(
                "ERR the script exceeded the limit of {INSTRUCTIONS_MAX} instructions; nothing was \
                 written"
            )));
        };
        self.instructions_left.set(left);
        Ok(())
    }

    /// Reserves memory of the node for a part of the request, or aborts the run.
    pub(crate) fn cover(&self, part: Part, len: usize) -> Result<(), Stop> {
        if len > self.memory_max.get() / 16 {
            self.has_grown.set(true);
        }
        let covered = self.meter.borrow().as_ref().map_or(Ok(()), |meter| meter.cover(part, len));
        covered.map_err(|error| self.abort(error.to_string()))
    }

    /// Fails unless the memory limit has room for a native buffer of `len` bytes, and for the Lua
    /// string to which it will be copied.
    pub(crate) fn check_buffer(&self, lua: &mlua::Lua, len: usize) -> mlua::Result<()> {
        if len <= SHORT_LEN_MAX {
            return Ok(());
        }
        if lua.used_memory() + 2 * len > self.memory_max.get() {
            return Err(mlua::Error::MemoryError("not enough memory".into()));
        }
        self.cover(Part::Buffers, len)?;
        Ok(self.spend(0)?)
    }

    /// Records why the run must end, unless there is an earlier reason.
    pub(crate) fn abort(&self, reason: String) -> Stop {
        self.abort_reason.borrow_mut().get_or_insert(reason);
        Stop
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.abort_reason.borrow().is_some()
    }

    /// Ends the run, and returns the reason why it was aborted, if it was.
    pub(crate) fn finish(&self) -> Option<String> {
        self.abort_reason.take()
    }
}
