//! The exit codes of the subcommands.

/// The exit code for a bad result.
pub(crate) const EXIT_BAD: u8 = 1;
/// The exit code for wrong usage.
pub(crate) const EXIT_USAGE: u8 = 2;
/// The exit code for a subcommand that could not run.
pub(crate) const EXIT_CANNOT: u8 = 3;
