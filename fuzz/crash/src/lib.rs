//! Fuzzes the crash recovery of [`strandline::Db`].
//!
//! A [`Program`] is a list of calls of the public API, mixed with faults of the simulated disk.
//! [`run`] executes it, and compares every answer and every recovered state with a *model*, which
//! is a set of in-memory sorted maps. [`shrink`] reduces a failing program to the steps that
//! matter. A *campaign* runs many programs with consecutive seeds.
//!
//! The faults of a program hit random I/O operations. With an [`Aim`], it also tries *aimed
//! crashes*: it copies its disk just before syncs, and later crashes and checks those copies. The
//! module `aim` describes that.
//!
//! ```text
//! seed (`strandline fuzz`) ─┐                    ┌─▶ Db on a simulated disk ─┐
//!                           ├─▶ bytes ─▶ Program ┤                           ├─▶ Failure?
//! libFuzzer's input ────────┘                    └─▶ model ──────────────────┘
//! ```
//!
//! The store starts no threads and reads no real clock, so the outcome depends only on the program.
//!
//! [`DiskCommand`] is the counterpart with real threads, a real directory and real kills. The
//! module `disk` describes it.

#![deny(clippy::print_stdout)]

mod aim;
pub mod campaign;
mod choices;
mod command;
mod cursor;
mod disk;
mod execute;
mod generate;
mod handle;
mod machine;
mod model;
mod outcome;
mod planted;
mod program;
mod shrink;
mod target;

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::sync::lock;

pub use choices::Choices;
pub use command::DiskCommand;
pub use execute::run_here;
pub use outcome::{Failure, FailureKind, Tally};
pub use program::Program;
pub use shrink::shrink;
pub use target::{Aim, AimedCrash, Coverage, Target};

/// A program takes well under a second, so one that takes this long hangs even on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a program on a thread of its own, so that a panic or a hang becomes a [`Failure`] too. The
/// thread of a program that exceeds `timeout` is abandoned.
pub fn run(program: &Program, timeout: Duration) -> (Tally, Option<Failure>) {
    let (sender, receiver) = channel();
    let program = program.clone();
    let last_crash = Arc::new(Mutex::new(None));
    let announced = Arc::clone(&last_crash);

    let thread = std::thread::spawn(move || {
        let mut tally = Tally::default();
        let announce = |crash| *lock(&announced) = Some(Box::new(crash));
        let failure = execute::execute(&program, &mut tally, &announce).err();
        // The receiver is gone after a timeout.
        let _ = sender.send((tally, failure));
    });

    let outcome = receiver.recv_timeout(timeout);
    let crash = lock(&last_crash).take();
    let (kind, message) = match outcome {
        Ok((tally, failure)) => {
            return (tally, failure.map(|failure| Failure { crash, ..failure }));
        }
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
    (Tally::default(), Some(Failure { kind, message, crash }))
}
