//! Turns SIGINT, SIGTERM and SIGHUP into an error, so that temporary directories and child
//! processes are cleaned up.
//!
//! Destructors do not run when a signal ends the process. After [`watch`], the signals only set a
//! flag, and every long loop calls [`check`] to return early. Only the first signal counts.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::signal::unix::{SignalKind, signal};

use crate::error::{Error, Result};

static INTERRUPTED: AtomicBool = AtomicBool::new(false);
static HUNG_UP: AtomicBool = AtomicBool::new(false);

/// Installs the signal handlers.
pub(crate) fn watch() -> Result<()> {
    let failed = |source| Error::System { what: "signal handlers", source };
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_io().build().map_err(failed)?;
    let (mut interrupt, mut terminate, hangup) = {
        let _entered = runtime.enter();
        (
            signal(SignalKind::interrupt()).map_err(failed)?,
            signal(SignalKind::terminate()).map_err(failed)?,
            // A handler would undo the effect of `nohup`.
            (!ignores_hangup())
                .then(|| signal(SignalKind::hangup()))
                .transpose()
                .map_err(failed)?,
        )
    };

    // The thread is never joined. It ends with the process.
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                Some(()) = async { hangup?.recv().await } => HUNG_UP.store(true, Ordering::Relaxed),
            }
            INTERRUPTED.store(true, Ordering::Release);
        });
    });
    Ok(())
}

/// Returns whether this process ignores SIGHUP.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // The lowest bit stands for signal 1.
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|bits| bits & 1 == 1)
}

/// Returns [`Error::Interrupted`] if a signal has arrived.
pub(crate) fn check() -> Result<()> {
    if INTERRUPTED.load(Ordering::Acquire) { Err(Error::Interrupted) } else { Ok(()) }
}

/// Returns whether the user has asked to finish, with SIGINT or SIGTERM.
///
/// # Errors
///
/// [`Error::Interrupted`] after SIGHUP, which a lost terminal sends without anyone asking for it.
pub(crate) fn is_asked_to_finish() -> Result<bool> {
    match check() {
        Err(error) if HUNG_UP.load(Ordering::Relaxed) => Err(error),
        result => Ok(result.is_err()),
    }
}
