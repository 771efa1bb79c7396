//! Classifies error replies by whether their command was executed.

/// The meaning of an error reply, which decides whether the command may be sent again.
///
/// A script can return any error after it has written, so this says nothing about scripts.
///
/// ```
/// use strandline_client::{Cause, Failure};
///
/// assert_eq!(Failure::of("MOVED 7 db:6379"), Failure::NotExecuted(Cause::Moved("db:6379")));
/// assert_eq!(Failure::of("WRONGTYPE not a list"), Failure::Final);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure<'a> {
    /// The command had no effect, and may succeed later or on another node.
    NotExecuted(Cause<'a>),
    /// The command may have taken effect, or may still do so. Repeat it only if that is harmless.
    Unknown,
    /// The error is the command's result. Repeating it does not help.
    Final,
}

/// The reason why a command was not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause<'a> {
    /// Its slot belongs to the node with this `HOST:PORT`.
    Moved(&'a str),
    /// There is an election, a slot move or a start-up, which normally ends soon.
    Unavailable,
    /// The server is shedding load, so the client should slow down.
    Throttled,
    /// Writes lack disk space or replicas, which may need an operator.
    Degraded,
}

impl<'a> Failure<'a> {
    /// Classifies the text of an error reply, without its leading `-`.
    pub fn of(error: &'a str) -> Self {
        let mut words = error.split_ascii_whitespace();
        let cause = match (words.next(), words.nth(1), words.next()) {
            (Some("MOVED"), Some(address), None) => Cause::Moved(address),
            (Some("TRYAGAIN" | "CLUSTERDOWN" | "LOADING" | "MASTERDOWN"), ..) => Cause::Unavailable,
            (Some("THROTTLED"), ..) => Cause::Throttled,
            (Some("MISCONF" | "NOREPLICAS"), ..) => Cause::Degraded,
            (Some("UNKNOWN"), ..) => return Failure::Unknown,
            _ => return Failure::Final,
        };
        Failure::NotExecuted(cause)
    }

    /// Classifies an encoded reply. Returns `None` if it is not an error.
    pub fn of_encoded(reply: &'a [u8]) -> Option<Self> {
        let error = reply.strip_prefix(b"-")?;
        Some(Self::of(error.utf8_chunks().next().map_or("", |chunk| chunk.valid())))
    }
}

#[cfg(test)]
mod tests {
    use super::Failure::{Final, NotExecuted, Unknown};
    use super::*;

    #[test]
    fn only_the_whole_first_word_is_the_code() {
        for (reply, expected) in [
            (&b"-MOVED 1 ::1:7\r\n"[..], Some(NotExecuted(Cause::Moved("::1:7")))),
            (b"-MOVED away\r\n", Some(Final)),
            (b"-TRYAGAIN\r\n", Some(NotExecuted(Cause::Unavailable))),
            (b"-THROTTLED \xff\r\n", Some(NotExecuted(Cause::Throttled))),
            (b"-NOREPLICAS too few\r\n", Some(NotExecuted(Cause::Degraded))),
            (b"-UNKNOWN the outcome\r\n", Some(Unknown)),
            (b"-TRYAGAINST\r\n", Some(Final)),
            (b"-ERR CLUSTERDOWN\r\n", Some(Final)),
            (b"+TRYAGAIN\r\n", None),
        ] {
            assert_eq!(Failure::of_encoded(reply), expected, "{}", reply.escape_ascii());
        }
    }
}
