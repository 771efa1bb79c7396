//! Fuzzes the crash recovery of [`strandline::Db`].
//!
//! A [`Program`] is a list of calls of the public API, mixed with faults of the simulated disk.
//! [`run`] executes it, and compares every answer and every recovered state with a model.
//! [`shrink`] reduces a failing program to the steps that matter.
//!
//! ```text
//! seed (`strandline fuzz`) ─┐                    ┌─▶ Db on a simulated disk ─┐
//!                           ├─▶ bytes ─▶ Program ┤                           ├─▶ Failure?
//! libFuzzer's input ────────┘                    └─▶ model ──────────────────┘
//! ```
//!
//! The store starts no threads and reads no real clock, so the outcome depends only on the program.

#![deny(clippy::print_stdout)]

pub mod campaign;
mod choices;
mod cursor;
mod execute;
mod generate;
mod handle;
mod machine;
mod model;
mod outcome;
mod program;
mod shrink;

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

pub use choices::Choices;
pub use execute::run_here;
pub use outcome::{Failure, FailureKind, Tally};
pub use program::Program;
pub use shrink::shrink;

/// A program takes well under a second, so one that takes this long hangs even on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a program on a thread of its own, so that a panic or a hang becomes a [`Failure`] too. The
/// thread of a program that exceeds `timeout` is abandoned.
pub fn run(program: &Program, timeout: Duration) -> (Tally, Option<Failure>) {
    let (sender, receiver) = channel();
    let program = program.clone();
    let thread = std::thread::spawn(move || {
        let mut tally = Tally::default();
        let failure = run_here(&program, &mut tally).err();
        // The receiver is gone after a timeout.
        let _ = sender.send((tally, failure));
    });

    let (kind, message) = match receiver.recv_timeout(timeout) {
        Ok(outcome) => return outcome,
        Err(RecvTimeoutError::Timeout) => {
            (FailureKind::Hang, format!("the program did not end within {timeout:?}"))
        }
        Err(RecvTimeoutError::Disconnected) => {
            let panic = thread.join().expect_err("only a panic ends the thread without a result");
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            (FailureKind::Panic, text.unwrap_or_default().to_owned())
        }
    };
    (Tally::default(), Some(Failure { kind, message }))
}
