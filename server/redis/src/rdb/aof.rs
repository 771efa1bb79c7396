//! Reads the append-only files of Redis and Valkey.
//!
//! Since Redis 7.0, a manifest lists one base file and any number of incremental files. A file is an
//! RDB file, a sequence of commands in RESP, or the first followed by the second. Lines that start
//! with `#` may stand between commands.

use crate::resp::{parse_unsigned, split_words};

/// A longer line cannot be the length of an array or a string.
const HEADER_LEN_MAX: usize = 32;

/// Why an append-only file cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AofError {
    /// The line with this number is invalid.
    #[error("line {0} of the manifest is invalid; check it with redis-check-aof")]
    Manifest(usize),
    /// The manifest lists no base file and no incremental file.
    #[error("the manifest lists no files")]
    NoFiles,
    /// The bytes at this offset are no command.
    #[error("there is no valid command at byte {0}; check the file with redis-check-aof")]
    Malformed(usize),
    /// The file ends within the command or transaction that starts at this offset.
    #[error("it is truncated: the command at byte {0} is incomplete; copy the file again")]
    Truncated(usize),
}

/// Returns the names of the files that a manifest lists, in the order in which they are loaded.
///
/// # Errors
///
/// If a line is invalid or names a file in another directory, or if there are no files.
pub fn manifest(text: &[u8]) -> Result<Vec<Vec<u8>>, AofError> {
    let mut base = None;
    let mut increments = Vec::new();
    let mut last_number = None;
    for (number, line) in (1..).zip(text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii)) {
        if line.is_empty() || line.starts_with(b"#") {
            continue;
        }

        // The words are quoted like those of an inline request.
        let invalid = || AofError::Manifest(number);
        let words = split_words(line).ok_or_else(invalid)?;
        let value = |name: &str| {
            let mut pairs = words.as_chunks().0.iter();
            let [_, value] = pairs.find(|[word, _]| word.eq_ignore_ascii_case(name.as_bytes()))?;
            Some(&value[..])
        };

        let name = value("file").filter(|name| !name.contains(&b'/')).ok_or_else(invalid)?.to_vec();
        let sequence = value("seq").and_then(parse_unsigned).ok_or_else(invalid)?;
        match value("type") {
            Some(b"b") if base.is_none() => base = Some(name),
            Some(b"i") if last_number.replace(sequence) < Some(sequence) => increments.push(name),
            // A rewrite has replaced this file, and it is about to be deleted.
            Some(b"h") => {}
            _ => return Err(invalid()),
        }
    }

    let names: Vec<_> = base.into_iter().chain(increments).collect();
    if names.is_empty() { Err(AofError::NoFiles) } else { Ok(names) }
}

/// The name and the arguments of a command. There is at least a name.
pub type Arguments<'a> = Vec<&'a [u8]>;

/// The unread commands of a file.
#[derive(Debug)]
pub struct Commands<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Commands<'a> {
    /// Starts reading at `offset`, which is the length of the RDB preamble or 0.
    pub fn new(bytes: &'a [u8], offset: usize) -> Self {
        Self { bytes, offset: offset.min(bytes.len()) }
    }

    /// The number of bytes that have been read.
    pub fn offset(&self) -> usize {
        self.offset
    }

    /// Returns the next command, or all commands of the next transaction without `MULTI` and `EXEC`.
    /// Returns `None` at the end of the file.
    ///
    /// # Errors
    ///
    /// If the file is truncated or corrupt. It must not be called again after that.
    pub fn next_group(&mut self) -> Result<Option<Vec<Arguments<'a>>>, AofError> {
        let start = self.offset;
        let mut group = Vec::new();
        let mut in_transaction = false;
        loop {
            let at = self.offset;
            let command = match self.command() {
                Ok(Some(command)) => command,
                Ok(None) if !in_transaction => return Ok(None),
                Ok(None) | Err(AofError::Truncated(_)) => return Err(AofError::Truncated(start)),
                Err(error) => return Err(error),
            };

            let is = |name: &[u8]| command[0].eq_ignore_ascii_case(name);
            match (is(b"multi"), is(b"exec"), in_transaction) {
                (true, _, false) => in_transaction = true,
                (_, true, true) => return Ok(Some(group)),
                (false, false, true) => group.push(command),
                (false, false, false) => return Ok(Some(vec![command])),
                _ => return Err(AofError::Malformed(at)),
            }
        }
    }

    fn command(&mut self) -> Result<Option<Arguments<'a>>, AofError> {
        while self.rest().starts_with(b"#") {
            let end = self.rest().iter().position(|byte| *byte == b'\n');
            self.offset += end.ok_or(AofError::Truncated(self.offset))? + 1;
        }
        if self.rest().is_empty() {
            return Ok(None);
        }

        let start = self.offset;
        let command: Arguments<'a> =
            (0..self.header(b'*')?).map(|_| self.string()).collect::<Result<_, _>>()?;
        if command.is_empty() { Err(AofError::Malformed(start)) } else { Ok(Some(command)) }
    }

    fn string(&mut self) -> Result<&'a [u8], AofError> {
        let len = self.header(b'$')?;
        let (string, rest) = self.rest().split_at_checked(len).unzip();
        match (string, rest.and_then(<[u8]>::first_chunk::<2>)) {
            (Some(string), Some(b"\r\n")) => {
                self.offset += len + 2;
                Ok(string)
            }
            (_, Some(_)) => Err(AofError::Malformed(self.offset)),
            (_, None) => Err(AofError::Truncated(self.offset)),
        }
    }

    /// Reads a line with `kind` and a number.
    fn header(&mut self, kind: u8) -> Result<usize, AofError> {
        let rest = self.rest();
        let malformed = AofError::Malformed(self.offset);
        if rest.first().is_some_and(|byte| *byte != kind) {
            return Err(malformed);
        }
        let Some(end) = rest.iter().take(HEADER_LEN_MAX).position(|byte| *byte == b'\n') else {
            let is_cut = rest.len() < HEADER_LEN_MAX;
            return Err(if is_cut { AofError::Truncated(self.offset) } else { malformed });
        };

        self.offset += end + 1;
        let number = rest[1..end].strip_suffix(b"\r").and_then(parse_unsigned);
        number.and_then(|number| usize::try_from(number).ok()).ok_or(malformed)
    }

    fn rest(&self) -> &'a [u8] {
        &self.bytes[self.offset..]
    }
}
