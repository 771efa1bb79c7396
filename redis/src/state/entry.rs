//! The encoding of a command in a log entry, after the engine's header.
//!
//! ```text
//! 0        2         3   4       8
//! +--------+---------+---+-------+--------+----------+
//! | opcode | version | 0 | count | length | argument |   length and argument repeated
//! +--------+---------+---+-------+--------+----------+
//! ```
//!
//! The opcode replaces the name. The remaining arguments are stored as the client sent them, and
//! relative times in them count from the time in the entry's header.

use strandline_engine::{ENTRY_HEADER_LEN, EntryHeader, Error, Result};

use crate::encoding::databases::{FORMAT_VERSION, check_version};
use crate::resp::{Args, Span};

const HEADER_LEN: usize = 8;
const LENGTH_LEN: usize = 4;

/// Appends an entry to `into`. `arguments` excludes the command's name.
pub fn encode<'a>(
    into: &mut Vec<u8>,
    header: &EntryHeader,
    opcode: u16,
    arguments: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
) {
    let count = u32::try_from(arguments.len()).expect("the protocol bounds the count");
    let body: usize = arguments.clone().map(|argument| LENGTH_LEN + argument.len()).sum();
    into.reserve(ENTRY_HEADER_LEN + HEADER_LEN + body);
    into.extend_from_slice(&header.encode());
    into.extend_from_slice(&opcode.to_le_bytes());
    into.extend_from_slice(&[FORMAT_VERSION, 0]);
    into.extend_from_slice(&count.to_le_bytes());
    for argument in arguments {
        let len = u32::try_from(argument.len()).expect("the protocol bounds the length");
        into.extend_from_slice(&len.to_le_bytes());
        into.extend_from_slice(argument);
    }
}

/// Decodes a command and returns its opcode. `spans` receives an empty span for the name and then
/// the span of each argument.
///
/// # Errors
///
/// [`Error::Malformed`] if the command is malformed or has another format version.
pub fn decode(command: &[u8], spans: &mut Vec<Span>) -> Result<u16> {
    let malformed =
        |offset, reason: &str| Error::Malformed { what: "command", offset, reason: reason.into() };
    let Some((header, _)) = command.split_first_chunk::<HEADER_LEN>() else {
        return Err(malformed(0, "the header is truncated"));
    };
    // Version 1 had a zero in this byte.
    check_version(u32::from(header[2].max(1)))?;
    if header[3] != 0 {
        return Err(malformed(3, "a reserved byte is not zero"));
    }
    let opcode = u16::from_le_bytes([header[0], header[1]]);
    let count = u32::from_le_bytes([header[4], header[5], header[6], header[7]]);
    spans.clear();
    spans.push(Span::default());
    let mut at = HEADER_LEN;
    for _ in 0..count {
        let Some(length) = command[at..].first_chunk::<LENGTH_LEN>() else {
            return Err(malformed(at, "the length of an argument is truncated"));
        };
        let start = at + LENGTH_LEN;
        let len = usize::try_from(u32::from_le_bytes(*length)).unwrap_or(usize::MAX);
        let end = start.checked_add(len).filter(|end| *end <= command.len());
        let Some(end) = end else { return Err(malformed(start, "an argument is truncated")) };
        spans.push(Span { start, end });
        at = end;
    }
    if at != command.len() {
        return Err(malformed(at, "unexpected bytes after the last argument"));
    }
    Ok(opcode)
}

/// Returns the arguments of a command that [`decode`] has just decoded.
pub fn args<'a>(command: &'a [u8], spans: &'a [Span]) -> Args<'a> {
    Args::new(command, spans)
}

#[cfg(test)]
mod tests {
    use strandline_engine::{Entry, EntryKind, Index};

    use super::*;

    #[test]
    fn a_command_round_trips_and_truncated_ones_are_rejected() {
        let mut bytes = Vec::new();
        let header = EntryHeader::of_kind(EntryKind::COMMAND);
        encode(&mut bytes, &header, 7, [&b"key"[..], b"", b"value"].into_iter());
        let command = Entry::decode(Index(1), &bytes).unwrap().command;
        let mut spans = Vec::new();
        assert_eq!(decode(command, &mut spans).unwrap(), 7);
        let arguments: Vec<_> = args(command, &spans).from(0).collect();
        assert_eq!(arguments, [&b""[..], b"key", b"", b"value"]);
        for end in 0..command.len() {
            assert!(decode(&command[..end], &mut spans).is_err(), "cut at {end}");
        }
        assert!(decode(&[command, b"x"].concat(), &mut spans).is_err());
    }
}
