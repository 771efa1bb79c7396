//! The state of the script that is running: its host, its limits and the reason why it must stop.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use crate::INSTRUCTIONS_MAX;

/// The longest time that a script may run. The limit on instructions does not bound that time,
/// because one instruction can call a slow command or copy a long string.
pub(crate) const TIME_MAX: Duration = Duration::from_secs(60);

/// Lets another thread stop the script that is running. Each run starts with the switch off.
#[derive(Clone, Debug, Default)]
pub struct KillSwitch(Arc<AtomicU8>);

/// The reason why another thread stops a script. It is displayed as the error reply. The switch
/// holds its number, or 0.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum Cause {
    #[error("ERR Script killed by user with SCRIPT KILL...")]
    Killed = 1,
    #[error(
        "ERR the script exceeded the limit of {} seconds; nothing was written",
        TIME_MAX.as_secs()
    )]
    TooSlow,
    #[error("ERR the script was stopped because its node is shutting down; nothing was written")]
    Shutdown,
}

impl KillSwitch {
    /// Ends the current run with [`Error::Aborted`](crate::Error::Aborted).
    pub fn kill(&self) {
        self.stop(Cause::Killed);
    }

    pub(crate) fn stop(&self, cause: Cause) {
        self.0.store(cause as u8, Ordering::Relaxed);
    }

    fn cause(&self) -> Option<Cause> {
        let number = self.0.load(Ordering::Relaxed).checked_sub(1)?;
        Some([Cause::Killed, Cause::TooSlow, Cause::Shutdown][usize::from(number)])
    }
}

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
    pub(crate) kill_switch: KillSwitch,
    instructions_left: Cell<u64>,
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
        self.kill_switch.0.store(0, Ordering::Relaxed);
        self.instructions_left.set(instructions_max);
        self.uses_resp3.set(false);
    }

    /// Counts instructions, or steps of a native function that take about as long.
    pub(crate) fn spend(&self, instructions: u64) -> Result<(), Stop> {
        if let Some(cause) = self.kill_switch.cause() {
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
