//! The interface through which a script calls commands.

use strandline_redis::resp::Reply;

/// Executes the commands that a script calls.
pub trait Host {
    /// Executes a command and writes exactly one reply, which may be an error reply.
    ///
    /// `command` holds the name and the arguments, and is never empty.
    ///
    /// # Errors
    ///
    /// A text that ends the run as [`Error::Aborted`](crate::Error::Aborted). The script cannot catch it.
    fn call(&mut self, command: &[Vec<u8>], reply: &mut Reply<'_>) -> Result<(), String>;

    /// Returns whether the user may run a command, or `None` if there is no such command.
    fn is_allowed(&self, command: &[Vec<u8>]) -> Option<bool>;

    /// Learns of an error reply that is the script's result, or a part of it.
    fn note_returned_error(&mut self, _text: &str) {}
}
