//! Writes the results of subcommands to standard output.
//!
//! A closed pipe is not an error: `store-admin inspect wal FILE | head -1` exits with its normal
//! code. `println!` would panic there, so clippy forbids it in the commands. Any other write
//! error, such as a full disk, ends the process with a failure, so that truncated output is not
//! mistaken for a complete result.

use std::fmt;
use std::io::{self, ErrorKind, Write};

use super::exit_codes::EXIT_CANNOT;

/// Prints to standard output, like `print!`.
#[macro_export]
macro_rules! out {
    ($($text:tt)*) => {
        $crate::output::write(format_args!($($text)*))
    };
}

/// Prints a line to standard output, like `println!`.
#[macro_export]
macro_rules! outln {
    ($($text:tt)*) => {
        $crate::output::write(format_args!("{}\n", format_args!($($text)*)))
    };
}

/// Writes to standard output, ignoring a closed pipe and exiting on any other error.
pub fn write(text: fmt::Arguments<'_>) {
    let mut output = io::stdout().lock();
    match output.write_fmt(text).and_then(|()| output.flush()) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
        Err(error) => {
            print_error(format_args!("strandline: cannot write the output: {error}"));
            // Subcommands print their result after removing temporary files, so nothing leaks.
            std::process::exit(EXIT_CANNOT.into());
        }
    }
}

/// Writes a line to standard error. A failure is ignored because it cannot be reported anywhere.
pub fn print_error(text: fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr(), "{text}");
}
