//! The exit codes of the subcommands.

/// The exit code for a subcommand that ran and found a problem, such as lost writes or corruption.
pub const EXIT_BAD: u8 = 1;
/// The exit code for wrong usage.
pub const EXIT_USAGE: u8 = 2;
/// The exit code for a subcommand that could not run.
pub const EXIT_CANNOT: u8 = 3;
