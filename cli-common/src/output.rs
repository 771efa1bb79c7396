//! Writes the results of subcommands to standard output.
//!
//! A closed pipe is not an error: `store-admin inspect wal FILE | head -1` exits with its normal
//! code. `println!` would panic there, so clippy forbids it in the commands. Any other write
//! error, such as a full disk, ends the process with a failure, so that truncated output is not
//! mistaken for a complete result.
//!
//! Names and keys come from users, so control characters other than line ends and tabs are escaped.
//!
//! A write to a full pipe waits for the reader. After a signal it waits only briefly and is then
//! dropped, so that a reader which has stalled cannot keep the process alive.

use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use strandline_disk::text::escaped;

use super::exit_codes::EXIT_CANNOT;

/// A pipe that is ready for writing takes this many bytes without blocking (`PIPE_BUF`).
const PIECE_LEN: usize = if cfg!(target_os = "linux") { 4096 } else { 512 };

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Limits the wait for a full pipe from now on. A signal handler may call this.
pub(crate) fn note_signal() {
    IS_INTERRUPTED.store(true, Relaxed);
}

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
    match write_pieces(&mut output, || has_room(&io::stdout()), &text.to_string()) {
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
    let _ = write_pieces(&mut io::stderr(), || has_room(&io::stderr()), &format!("{text}\n"));
}

/// Writes as much of `text` as the output has room for.
fn write_pieces(output: &mut impl Write, has_room: fn() -> bool, text: &str) -> io::Result<()> {
    for piece in printable(text).as_bytes().chunks(PIECE_LEN).take_while(|_| has_room()) {
        output.write_all(piece)?;
        output.flush()?;
    }
    Ok(())
}

fn printable(text: &str) -> String {
    let mut printable = String::with_capacity(text.len());
    for piece in text.split_inclusive(['\n', '\t']) {
        let content = piece.strip_suffix("\r\n").unwrap_or(piece.trim_end_matches(['\n', '\t']));
        printable += &escaped(content);
        printable += &piece[content.len()..];
    }
    printable
}

/// Waits until a write would not block. Returns false if the process has been interrupted, and has
/// waited for two seconds in all since then.
#[cfg(unix)]
fn has_room(output: &impl std::os::fd::AsFd) -> bool {
    use std::sync::atomic::AtomicU32;

    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    const POLL_TIME: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
    const LATE_POLLS_MAX: u32 = 20;
    static LATE_POLLS: AtomicU32 = AtomicU32::new(0);

    loop {
        let has_given_up = LATE_POLLS.load(Relaxed) >= LATE_POLLS_MAX;
        let timeout = if has_given_up { Timespec { tv_sec: 0, tv_nsec: 0 } } else { POLL_TIME };
        match poll(&mut [PollFd::new(output, PollFlags::OUT)], Some(&timeout)) {
            Ok(0) if has_given_up => return false,
            Ok(0) if IS_INTERRUPTED.load(Relaxed) => _ = LATE_POLLS.fetch_add(1, Relaxed),
            Ok(0) | Err(rustix::io::Errno::INTR) => {}
            // If the descriptor is unusable, the write reports that.
            _ => return true,
        }
    }
}

/// Windows cannot poll a pipe.
#[cfg(not(unix))]
fn has_room<T>(_: &T) -> bool {
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_control_the_terminal() {
        let mut output = Vec::new();
        write_pieces(&mut output, || true, "é\x1b[2J\ta\rb\r\n\n").unwrap();
        assert_eq!(output, "é\\x1b[2J\ta\\rb\r\n\n".as_bytes());
    }
}
