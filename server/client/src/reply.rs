//! Decodes RESP2 replies.

use std::io;

use crate::scanner::{Header, malformed, number};

/// The maximum nesting depth of arrays. The commands that we send need at most four levels.
const DEPTH_MAX: usize = 8;
/// The most values in one reply. A decoded value can take ten times its encoded size.
const VALUES_MAX: usize = 16 << 20;

/// A reply from the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A simple string, such as `OK`.
    Status(String),
    /// An error message. Its first word is the error code.
    Error(String),
    /// An integer.
    Integer(i64),
    /// A bulk string.
    Bulk(Vec<u8>),
    /// A null bulk string or null array.
    Null,
    /// An array of replies.
    Array(Vec<Reply>),
}

impl Reply {
    /// Decodes a complete reply, as a [`Scanner`](crate::Scanner) has delimited it.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::InvalidData`] if it is incomplete, not RESP2, or has too many values.
    pub fn decode(mut bytes: &[u8]) -> io::Result<Reply> {
        let mut values_left = VALUES_MAX;
        take(&mut bytes, 0, &mut values_left)
    }

    /// Returns whether this is the simple string `OK`.
    pub fn is_ok(&self) -> bool {
        matches!(self, Reply::Status(text) if text == "OK")
    }

    /// Returns the bytes of a bulk string.
    pub fn bytes(&self) -> Option<&[u8]> {
        if let Reply::Bulk(bytes) = self { Some(bytes) } else { None }
    }

    /// Returns the items of an array, or none for any other reply.
    pub fn items(&self) -> &[Reply] {
        if let Reply::Array(items) = self { items } else { &[] }
    }
}

/// Removes one value from the start of `input`.
fn take(input: &mut &[u8], depth: usize, values_left: &mut usize) -> io::Result<Reply> {
    let incomplete = || malformed("a reply is incomplete");
    let header = Header::read(input, 0)?.ok_or_else(incomplete)?;
    *input = &input[header.len..];

    let text = || String::from_utf8_lossy(header.text).into_owned();
    match (header.kind, header.count) {
        (b'+', _) => Ok(Reply::Status(text())),
        (b'-', _) => Ok(Reply::Error(text())),
        (b':', _) => number(header.text).map(Reply::Integer),
        (b'$' | b'*', None) => Ok(Reply::Null),
        (b'$', Some(len)) => {
            let bytes = input.split_off(..len).ok_or_else(incomplete)?;
            *input = input.strip_prefix(b"\r\n").ok_or_else(incomplete)?;
            Ok(Reply::Bulk(bytes.to_vec()))
        }
        (b'*', _) if depth == DEPTH_MAX => Err(malformed("replies are nested too deeply")),
        (b'*', Some(count)) => {
            let left = values_left.checked_sub(count);
            *values_left = left.ok_or_else(|| malformed("a reply has too many values"))?;
            let items = (0..count).map(|_| take(input, depth + 1, values_left));
            items.collect::<io::Result<_>>().map(Reply::Array)
        }
        _ => Err(malformed("a reply is not RESP2")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVERY_KIND: &[u8] = b"*6\r\n+OK\r\n-ERR no\r\n:-7\r\n$3\r\na\r\n\r\n$-1\r\n*0\r\n";

    #[test]
    fn decodes_every_reply_type() {
        let expected = vec![
            Reply::Status("OK".into()),
            Reply::Error("ERR no".into()),
            Reply::Integer(-7),
            Reply::Bulk(b"a\r\n".to_vec()),
            Reply::Null,
            Reply::Array(vec![]),
        ];
        assert_eq!(Reply::decode(EVERY_KIND).unwrap(), Reply::Array(expected));
        assert!((0..EVERY_KIND.len()).all(|len| Reply::decode(&EVERY_KIND[..len]).is_err()));
    }

    #[test]
    fn nesting_and_the_number_of_values_are_limited() {
        let error = |bytes: &[u8]| Reply::decode(bytes).unwrap_err().to_string();
        assert!(error(&b"*1\r\n".repeat(DEPTH_MAX + 1)).contains("nested"));
        assert!(error(format!("*2\r\n*{}\r\n", VALUES_MAX - 1).as_bytes()).contains("too many"));
    }
}
