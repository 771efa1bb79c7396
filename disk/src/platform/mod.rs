//! The system calls that differ between operating systems.
//!
//! Both backends export the same functions. Linux uses its own backend, and every other Unix uses
//! the portable one. Building with `--cfg strandline_portable` selects the portable backend on
//! Linux too, so that the tests can run on it.

#[cfg_attr(all(target_os = "linux", not(strandline_portable)), path = "linux.rs")]
#[cfg_attr(any(not(target_os = "linux"), strandline_portable), path = "portable.rs")]
mod backend;

pub(crate) use backend::*;

/// The alignment that a file system requires for direct I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(dead_code, reason = "the portable backend only returns `Impossible`")]
pub(crate) enum DirectAlignment {
    /// Offsets, lengths and addresses must be multiples of this many bytes.
    Bytes(usize),
    /// The file does not support direct I/O.
    Impossible,
    /// The kernel (before Linux 6.1) or the file system does not report an alignment.
    Unknown,
}
