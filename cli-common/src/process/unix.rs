//! Processes on Unix.

use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process};
use rustix::time::{ClockId, clock_gettime};

/// The name of the means by which a process is killed.
pub const KILL: &str = "SIGKILL";

/// Ends this process at once, without running any more of its code.
pub fn kill_self() -> io::Result<()> {
    Ok(kill_process(getpid(), Signal::KILL)?)
}

/// Returns whether a process can have been ended by [`kill_self`] or [`Child::kill`].
pub fn is_kill(status: ExitStatus) -> bool {
    status.signal() == Some(Signal::KILL.as_raw())
}

/// Stops or continues all threads of a child. It does nothing if the child has ended.
pub fn set_paused(child: &Child, is_paused: bool) {
    // The id of the child stays reserved until `wait`.
    let signal = if is_paused { Signal::STOP } else { Signal::CONT };
    let _ = kill_process(Pid::from_child(child), signal);
}

/// Does nothing here. A child notices the end of this process when its input closes.
pub fn end_children_with_this_process() {}

/// Keeps the signals for this process's group from reaching the child.
pub fn use_own_group(command: &mut Command) {
    command.process_group(0);
}

/// Returns the processor time that this process has used.
pub fn process_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().expect("processor time is not negative")
}

/// Returns the processor time that the calling thread has used.
pub fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().expect("processor time is not negative")
}
