//! Finds the boundaries of RESP2 and RESP3 replies.
//!
//! Every value starts with a line whose first byte is its type. A string's bytes follow that line,
//! and so do an aggregate's elements. Counting the values that are still missing is therefore
//! enough to find the end of a reply, however deeply it is nested.

use std::io;

/// The size limit of a reply, in bytes. It has room for the largest value of Redis, 512 MiB.
pub const REPLY_LEN_MAX: usize = 513 << 20;

/// The first byte of a TLS alert, with which a TLS port answers plain text.
const TLS_ALERT: u8 = 0x15;

pub(crate) fn malformed(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// The first line of a value.
pub(crate) struct Header<'a> {
    pub(crate) kind: u8,
    pub(crate) text: &'a [u8],
    /// The length of a string or an aggregate. It is `None` for a null and for the other types.
    pub(crate) count: Option<usize>,
    /// The length of the line, with its end.
    pub(crate) len: usize,
}

impl<'a> Header<'a> {
    /// Reads the line at the start of `input`, whose first `searched` bytes have no line feed.
    /// Returns `None` if it is incomplete.
    pub(crate) fn read(input: &'a [u8], searched: usize) -> io::Result<Option<Self>> {
        // The type is checked first, because another protocol may never send a line feed.
        let has_count = match input.first() {
            None => return Ok(None),
            Some(b'$' | b'=' | b'!' | b'*' | b'~' | b'>' | b'%') => true,
            Some(b'+' | b'-' | b':' | b'_' | b',' | b'#' | b'(') => false,
            Some(&TLS_ALERT) => return Err(malformed("the port accepts only TLS")),
            Some(_) => return Err(malformed("the server does not speak the Redis protocol")),
        };

        let Some(at) = input[searched..].iter().position(|byte| *byte == b'\n') else {
            return Ok(None);
        };
        let len = searched + at + 1;
        let [kind, text @ .., b'\r', b'\n'] = &input[..len] else {
            return Err(malformed("a line of a reply does not end with CR LF"));
        };

        let count = if has_count && text != b"-1" { Some(number(text)?) } else { None };
        Ok(Some(Header { kind: *kind, text, count, len }))
    }

    /// Returns the numbers of bytes and of values that follow the line.
    fn contents(&self) -> (usize, usize) {
        match (self.kind, self.count) {
            (_, None) => (0, 0),
            (b'$' | b'=' | b'!', Some(len)) => (len.saturating_add(2), 0),
            (b'%', Some(pairs)) => (0, pairs.saturating_mul(2)),
            (_, Some(elements)) => (0, elements),
        }
    }
}

pub(crate) fn number<T: std::str::FromStr>(text: &[u8]) -> io::Result<T> {
    let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| malformed("a reply has an invalid number"))
}

/// Finds the end of a reply that arrives in pieces. Its cost is linear in the size of the reply.
///
/// ```
/// let mut scanner = strandline_client::Scanner::new(1024);
/// assert_eq!(scanner.scan(b"*2\r\n:1\r\n$2\r\na")?, None);
/// assert_eq!(scanner.scan(b"*2\r\n:1\r\n$2\r\nab\r\n+next")?, Some(16));
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Debug)]
pub struct Scanner {
    len_max: usize,
    /// The offset of the next value. It is beyond the input while a string is incomplete.
    next: usize,
    /// The number of bytes after `next` that are known to have no line feed.
    searched: usize,
    /// The number of values that have not begun, including nested ones.
    missing: usize,
}

impl Scanner {
    /// Creates a scanner for replies of at most `len_max` bytes.
    pub fn new(len_max: usize) -> Scanner {
        Scanner { len_max: len_max.min(REPLY_LEN_MAX), next: 0, searched: 0, missing: 1 }
    }

    /// Returns the length of the reply at the start of `input`, and is then ready for the next one.
    /// After `None`, call it again with the same bytes and those that have arrived since.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::InvalidData`] if the input is not RESP or the reply is too long.
    pub fn scan(&mut self, input: &[u8]) -> io::Result<Option<usize>> {
        while self.missing > 0 && self.next <= input.len() {
            let Some(header) = Header::read(&input[self.next..], self.searched)? else {
                self.searched = input.len() - self.next;
                return self.check_len(input.len()).map(|()| None);
            };
            let (bytes, values) = header.contents();
            self.next = (self.next + header.len).saturating_add(bytes);
            self.missing = (self.missing - 1).saturating_add(values);
            self.searched = 0;

            // Every value has at least one byte, so an absurd length is refused before it is sent.
            self.check_len(self.next.saturating_add(self.missing))?;
        }
        if self.next > input.len() {
            return Ok(None);
        }

        Ok(Some(std::mem::replace(self, Scanner::new(self.len_max)).next))
    }

    /// After [`scan`](Self::scan) has returned `None` for `len` bytes, returns how many of them it
    /// no longer needs. The caller must remove those from the start of its input.
    pub fn release(&mut self, len: usize) -> usize {
        let released = self.next.min(len);
        self.next -= released;
        released
    }

    fn check_len(&self, len: usize) -> io::Result<()> {
        if len > self.len_max {
            return Err(malformed(&format!("a reply is longer than {} bytes", self.len_max)));
        }
        Ok(())
    }
}

/// Splits `count` concatenated replies. Returns `None` if there are fewer.
pub fn split_replies(mut replies: &[u8], count: usize) -> Option<Vec<&[u8]>> {
    let mut scanner = Scanner::new(REPLY_LEN_MAX);
    let mut next = || {
        let len = scanner.scan(replies).ok()??;
        replies.split_off(..len)
    };
    (0..count).map(|_| next()).collect()
}

/// Splits an array reply into its encoded elements. Returns `None` for any other reply.
pub fn split_array(reply: &[u8]) -> Option<Vec<&[u8]>> {
    let header = Header::read(reply, 0).ok()?.filter(|header| header.kind == b'*')?;
    split_replies(&reply[header.len..], header.count?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELEMENTS: [&[u8]; 6] = [
        b":5\r\n",
        b"$2\r\n\r\n\r\n",
        b"%1\r\n_\r\n~1\r\n,1\r\n",
        b"*-1\r\n",
        b"-ERR 1\r\n",
        b"=5\r\ntxt:a\r\n",
    ];

    fn array() -> Vec<u8> {
        [b"*6\r\n", &ELEMENTS.concat()[..]].concat()
    }

    #[test]
    fn a_reply_ends_at_the_same_byte_however_it_is_cut() {
        let reply = array();
        for step in 1..reply.len() {
            let mut scanner = Scanner::new(reply.len());
            for len in (0..reply.len()).step_by(step) {
                assert_eq!(scanner.scan(&reply[..len]).unwrap(), None);
            }
            let input = [&reply[..], b"+next\r\n"].concat();
            assert_eq!(scanner.scan(&input).unwrap(), Some(reply.len()));
            assert_eq!(scanner.scan(b"+next\r\n").unwrap(), Some(7));
        }
    }

    #[test]
    fn an_array_reply_is_split_into_its_elements() {
        let reply = array();
        assert_eq!(split_array(&reply).unwrap(), ELEMENTS);
        assert!((0..reply.len()).all(|end| split_array(&reply[..end]).is_none()));
        assert!(split_array(b"*-1\r\n").is_none());
    }

    #[test]
    fn malformed_and_oversized_replies_are_refused_before_they_end() {
        let endless_line = [b'+'; 101];
        let endless_nesting = b"*1\r\n".repeat(30);
        for (input, expected) in [
            (&b"H"[..], "does not speak"),
            (b"\r\n", "does not speak"),
            (b"\x15\x03\x03", "only TLS"),
            (b"+OK\n", "CR LF"),
            (b"$x\r\n", "invalid number"),
            (b"*-2\r\n", "invalid number"),
            (b"$99\r\n", "longer than 100"),
            (b"%18446744073709551615\r\n", "longer than 100"),
            (&endless_line, "longer than 100"),
            (&endless_nesting, "longer than 100"),
        ] {
            let error = Scanner::new(100).scan(input).unwrap_err().to_string();
            assert!(error.contains(expected), "{}: {error}", input.escape_ascii());
        }
    }
}
