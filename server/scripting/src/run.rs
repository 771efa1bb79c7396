//! The state of the script that is running: its host, its limits and the reason why it must stop.

use std::any::Any;
use std::cell::{Cell, RefCell};

use strandline_redis::state::kill_switch::KillSwitch;

use crate::INSTRUCTIONS_MAX;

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
