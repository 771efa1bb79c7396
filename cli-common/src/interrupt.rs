//! Turns SIGINT, SIGTERM and SIGHUP into an error, so that temporary directories and child
//! processes are cleaned up.
//!
//! Destructors do not run when a signal ends the process. After [`watch`], the signals only set a
//! flag, and every long loop calls [`check`] to return early. Only the first signal counts.

use std::sync::atomic::{AtomicI32, Ordering::Relaxed};

use libc::{SIGINT, SIGTERM};

use crate::error::{Error, Result};

/// The number of the first signal, or `NO_SIGNAL` before one has arrived.
static FIRST_SIGNAL: AtomicI32 = AtomicI32::new(NO_SIGNAL);
const NO_SIGNAL: i32 = 0;

/// Every Unix uses this number, and Windows has no such signal.
const SIGHUP: i32 = 1;

/// Installs the signal handlers.
pub fn watch() -> Result<()> {
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        // `nohup` starts a program with SIGHUP ignored, and installing a handler would undo that.
        if signal == SIGHUP && (cfg!(windows) || ignores_hangup()) {
            continue;
        }

        let record = move || {
            let _ = FIRST_SIGNAL.compare_exchange(NO_SIGNAL, signal, Relaxed, Relaxed);
            crate::output::note_signal();
        };
        // SAFETY: The handler only changes atomics. It does not allocate, lock or panic.
        #[expect(unsafe_code, reason = "the standard library cannot handle signals")]
        let registered = unsafe { signal_hook_registry::register(signal, record) };
        registered.map_err(|source| Error::System { what: "signal handlers", source })?;
    }
    Ok(())
}

/// Returns whether this process ignores SIGHUP.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // The lowest bit stands for signal 1, which is SIGHUP.
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|bits| bits & 1 == 1)
}

/// Returns [`Error::Interrupted`] if a signal has arrived.
pub fn check() -> Result<()> {
    if FIRST_SIGNAL.load(Relaxed) != NO_SIGNAL { Err(Error::Interrupted) } else { Ok(()) }
}

/// Returns whether the user has asked to finish, with SIGINT or SIGTERM. `import --follow` takes
/// that as the request for its cutover, and not as an error.
///
/// # Errors
///
/// [`Error::Interrupted`] after SIGHUP, which a lost terminal sends without anyone asking for it.
pub fn is_asked_to_finish() -> Result<bool> {
    match check() {
        Err(error) if FIRST_SIGNAL.load(Relaxed) == SIGHUP => Err(error),
        result => Ok(result.is_err()),
    }
}
