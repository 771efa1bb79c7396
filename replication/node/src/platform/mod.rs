//! The only way from a node or a server to the machine: clocks, randomness, threads, tasks, disks
//! and sockets. `clippy.toml` forbids the direct calls elsewhere.
//!
//! Each function uses the operating system, unless the process has [installed](simulation::install)
//! a simulation. Whole servers then run on one thread in virtual time, with the same code. The
//! choice costs a real server one load and one branch.
//!
//! Tokio's timers and synchronization need no wrapper, because a simulation pauses Tokio's clock.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod channel;
pub mod clock;
mod dial;
pub mod disk;
pub(crate) mod job;
pub mod net;
pub mod simulation;
pub mod task;
pub mod thread;
pub(crate) mod user_key;
