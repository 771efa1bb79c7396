//! An incremental parser for requests.
//!
//! The parser remembers its progress in an unfinished request, so a large request that arrives in
//! many pieces is scanned only once. It does not copy the input: each call gets the buffer from the
//! start of the current request, with more bytes at its end. The result does not depend on how the
//! input is split.
//!
//! Nested arrays and types other than bulk strings are rejected, because no client sends them.

use super::limits::LINE_LEN_MAX;
use super::reply::on_one_line;
use super::{Args, Limits, Span, inline};

/// The capacity for argument spans that is kept between requests.
const SPANS_KEPT: usize = 1024;

/// The result of parsing the bytes received so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parsed {
    /// A complete request of this many bytes. [`Parser::args`] returns its arguments.
    Request(usize),
    /// An empty line or empty array of this many bytes, which gets no reply.
    Nothing(usize),
    /// More bytes are needed.
    Incomplete,
}

/// A violation of the protocol. The server reports it to the client and closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The number of arguments is malformed or over the limit.
    #[error("invalid multibulk length")]
    MultibulkLength,
    /// The length of an argument is malformed, negative or over the limit of Redis.
    #[error("invalid bulk length")]
    BulkLength,
    /// An argument does not begin with `$`.
    #[error("expected '$', got '{}'", char::from(on_one_line(*.0)))]
    ExpectedBulk(u8),
    /// An argument is not followed by CRLF.
    #[error("expected CRLF after a bulk string")]
    ExpectedLineEnd,
    /// An unauthenticated client sent too many arguments.
    #[error("unauthenticated multibulk length")]
    UnauthenticatedMultibulkLength,
    /// An unauthenticated client sent an argument that is too long.
    #[error("unauthenticated bulk length")]
    UnauthenticatedBulkLength,
    /// An inline request is too long.
    #[error("too big inline request")]
    InlineTooBig,
    /// The line with the number of arguments is too long.
    #[error("too big mbulk count string")]
    MultibulkHeaderTooBig,
    /// The line with the length of an argument is too long.
    #[error("too big bulk count string")]
    BulkHeaderTooBig,
    /// An inline request has unbalanced quotes.
    #[error("unbalanced quotes in request")]
    UnbalancedQuotes,
    /// An argument is over the size limit.
    #[error("an argument of {len} bytes is over the limit of {len_max} bytes")]
    ArgumentTooBig {
        /// Its announced length in bytes.
        len: usize,
        /// The limit in bytes.
        len_max: usize,
    },
    /// The whole request is over the size limit.
    #[error("the request is over the limit of {len_max} bytes")]
    RequestTooBig {
        /// The limit in bytes.
        len_max: usize,
    },
}

/// The default limit of Redis for a bulk string. A longer one gets the error message of Redis, and
/// a shorter one that is over our limit gets a message that names the limit.
const REDIS_BULK_LEN_MAX: usize = 512 << 20;

/// The state of the request that is being received.
#[derive(Debug, Default)]
pub struct Parser {
    /// The spans of the complete arguments, relative to the start of the request.
    spans: Vec<Span>,
    /// The unquoted bytes of an inline request. It is empty for an array.
    inline: Vec<u8>,
    /// The number of bytes that have been parsed.
    at: usize,
    /// The number of arguments still to come, or `None` while the header is incomplete.
    missing: Option<usize>,
    /// The length of the argument that is being received.
    bulk_len: Option<usize>,
}

impl Parser {
    /// Creates a parser that expects the start of a request.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the arguments of the request that was just parsed from the start of `buffer`.
    pub fn args<'a>(&'a self, buffer: &'a [u8]) -> Args<'a> {
        Args::new(if self.inline.is_empty() { buffer } else { &self.inline }, &self.spans)
    }

    /// Discards the current request, whether it is complete or not.
    pub fn reset(&mut self) {
        self.spans.clear();
        self.spans.shrink_to(SPANS_KEPT);
        self.inline.clear();
        self.at = 0;
        self.missing = None;
        self.bulk_len = None;
    }

    /// Returns the bytes that the parser has allocated.
    pub fn held_len(&self) -> usize {
        self.spans.capacity() * size_of::<Span>() + self.inline.capacity()
    }

    /// Frees the memory that is kept for later requests.
    pub fn shrink(&mut self) {
        // A request that is still growing would be copied again after each read.
        if self.spans.len() < SPANS_KEPT {
            self.spans.shrink_to_fit();
        }
        self.inline.shrink_to_fit();
    }

    /// Continues parsing the request at the start of `buffer`. After [`Parsed::Request`] or
    /// [`Parsed::Nothing`], call [`Parser::reset`] and remove those bytes from the buffer.
    ///
    /// # Errors
    ///
    /// If the request is malformed or exceeds the limits.
    pub fn parse(&mut self, buffer: &[u8], limits: &Limits) -> Result<Parsed, ProtocolError> {
        if self.missing.is_none() {
            match buffer.first() {
                None => return Ok(Parsed::Incomplete),
                Some(b'*') => {}
                Some(_) => return self.parse_inline(buffer),
            }

            let too_big = ProtocolError::MultibulkHeaderTooBig;
            let Some(line) = take_line(buffer, 1, too_big)? else { return Ok(Parsed::Incomplete) };
            let count = parse_integer(&buffer[1..line]).ok_or(ProtocolError::MultibulkLength)?;
            if count <= 0 {
                return Ok(Parsed::Nothing(line + 2));
            }
            let count = usize::try_from(count).unwrap_or(usize::MAX);
            if count > limits.args_max {
                return Err(if limits.before_auth && count <= Limits::AFTER_AUTH.args_max {
                    ProtocolError::UnauthenticatedMultibulkLength
                } else {
                    ProtocolError::MultibulkLength
                });
            }

            self.missing = Some(count);
            self.at = line + 2;
        }

        while self.missing != Some(0) {
            if !self.parse_bulk(buffer, limits)? {
                return Ok(Parsed::Incomplete);
            }
        }
        Ok(Parsed::Request(self.at))
    }

    /// Parses the next argument of an array. Returns false if it is incomplete.
    fn parse_bulk(&mut self, buffer: &[u8], limits: &Limits) -> Result<bool, ProtocolError> {
        let len = match self.bulk_len {
            Some(len) => len,
            None => {
                let Some(&first) = buffer.get(self.at) else { return Ok(false) };
                if first != b'$' {
                    return Err(ProtocolError::ExpectedBulk(first));
                }
                let too_big = ProtocolError::BulkHeaderTooBig;
                let Some(line) = take_line(buffer, self.at + 1, too_big)? else { return Ok(false) };
                let len = parse_integer(&buffer[self.at + 1..line])
                    .and_then(|len| usize::try_from(len).ok())
                    .ok_or(ProtocolError::BulkLength)?;
                check_bulk_len(len, limits)?;
                // Check the announced length and not the received bytes, so that the result does
                // not depend on how the input is split.
                if line + 2 + len + 2 > limits.request_len_max {
                    return Err(ProtocolError::RequestTooBig { len_max: limits.request_len_max });
                }
                self.at = line + 2;
                self.bulk_len = Some(len);
                len
            }
        };

        let end = self.at + len;
        let Some(line_end) = buffer.get(end..end + 2) else { return Ok(false) };
        if line_end != b"\r\n" {
            return Err(ProtocolError::ExpectedLineEnd);
        }

        self.spans.push(Span { start: self.at, end });
        self.at = end + 2;
        self.bulk_len = None;
        self.missing = self.missing.map(|missing| missing - 1);
        Ok(true)
    }

    fn parse_inline(&mut self, buffer: &[u8]) -> Result<Parsed, ProtocolError> {
        // Resume the search where it stopped. End it at the limit, so that an overlong line is
        // rejected even if it arrives in one piece.
        let from = self.at;
        let searched = &buffer[from..buffer.len().min(LINE_LEN_MAX + 1)];
        let Some(found) = searched.iter().position(|byte| *byte == b'\n') else {
            if buffer.len() > LINE_LEN_MAX {
                return Err(ProtocolError::InlineTooBig);
            }
            self.at = buffer.len();
            return Ok(Parsed::Incomplete);
        };
        let end = from + found;
        let line = &buffer[..end];
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        self.inline.clear();
        self.spans.clear();
        inline::split(line, &mut self.inline, &mut self.spans)
            .ok_or(ProtocolError::UnbalancedQuotes)?;
        if self.spans.is_empty() {
            return Ok(Parsed::Nothing(end + 1));
        }
        if self.inline.is_empty() {
            // All words are empty. `args` recognizes an inline request by a non-empty buffer.
            self.inline.push(0);
        }
        Ok(Parsed::Request(end + 1))
    }
}

fn check_bulk_len(len: usize, limits: &Limits) -> Result<(), ProtocolError> {
    if len > REDIS_BULK_LEN_MAX {
        return Err(ProtocolError::BulkLength);
    }
    if len > limits.bulk_len_max {
        return Err(if limits.before_auth {
            ProtocolError::UnauthenticatedBulkLength
        } else {
            ProtocolError::ArgumentTooBig { len, len_max: limits.bulk_len_max }
        });
    }
    Ok(())
}

/// Returns the offset of the CR that ends the line starting at `from`, once CR and LF have arrived.
fn take_line(
    buffer: &[u8],
    from: usize,
    too_big: ProtocolError,
) -> Result<Option<usize>, ProtocolError> {
    let rest = &buffer[from..];
    // A header has only a few digits, so a simple loop is faster than a vectorized search.
    match rest.iter().take(LINE_LEN_MAX + 1).position(|byte| *byte == b'\r') {
        Some(cr) if rest.len() > cr + 1 => Ok(Some(from + cr)),
        None if rest.len() > LINE_LEN_MAX => Err(too_big),
        _ => Ok(None),
    }
}

/// Parses a decimal integer as strictly as Redis does: no spaces, plus sign or leading zeros.
pub fn parse_integer(bytes: &[u8]) -> Option<i64> {
    let (negative, digits) = match bytes {
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    match digits {
        [b'0'] if !negative => return Some(0),
        [b'1'..=b'9', ..] if digits.len() <= 19 => {}
        _ => return None,
    }
    let mut value: u64 = 0;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        value = value * 10 + u64::from(digit - b'0');
    }
    if negative { 0i64.checked_sub_unsigned(value) } else { i64::try_from(value).ok() }
}

/// Parses an unsigned decimal number, as used for cursors.
pub fn parse_unsigned(bytes: &[u8]) -> Option<u64> {
    if bytes.is_empty() || !bytes.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses all requests in `bytes`, which are split into pieces at the offsets in `cuts`.
    fn requests(
        bytes: &[u8],
        cuts: &[usize],
        limits: &Limits,
    ) -> Result<Vec<Vec<Vec<u8>>>, ProtocolError> {
        let mut parser = Parser::new();
        let mut found = Vec::new();
        let (mut start, mut buffer) = (0, Vec::new());
        for cut in cuts.iter().copied().chain([bytes.len()]) {
            buffer.extend_from_slice(&bytes[start..cut]);
            start = cut;
            loop {
                let taken = match parser.parse(&buffer, limits)? {
                    Parsed::Incomplete => break,
                    Parsed::Nothing(taken) => taken,
                    Parsed::Request(taken) => {
                        found.push(parser.args(&buffer).from(0).map(<[u8]>::to_vec).collect());
                        taken
                    }
                };
                parser.reset();
                buffer.drain(..taken);
            }
        }
        Ok(found)
    }

    #[test]
    fn requests_do_not_depend_on_how_the_input_is_split() {
        let bytes =
            b"*2\r\n$4\r\nECHO\r\n$5\r\na\r\nbc\r\n*0\r\nPING\r\n\r\n*-1\r\nset \"a b\" ''\n\
                      *3\r\n$3\r\nSET\r\n$0\r\n\r\n$11\r\nhello world\r\n";
        let whole = requests(bytes, &[], &Limits::AFTER_AUTH).unwrap();
        assert_eq!(whole.len(), 4);
        assert_eq!(whole[0], [&b"ECHO"[..], b"a\r\nbc"]);
        assert_eq!(whole[2], [&b"set"[..], b"a b", b""]);
        for first in 0..bytes.len() {
            assert_eq!(requests(bytes, &[first], &Limits::AFTER_AUTH).unwrap(), whole);
            for second in first..bytes.len() {
                assert_eq!(requests(bytes, &[first, second], &Limits::AFTER_AUTH).unwrap(), whole);
            }
        }
        let each: Vec<_> = (0..bytes.len()).collect();
        assert_eq!(requests(bytes, &each, &Limits::AFTER_AUTH).unwrap(), whole);
    }

    /// Regression test: an overlong inline line or request was accepted if it arrived in one piece.
    #[test]
    fn errors_do_not_depend_on_how_the_input_is_split() {
        let mut line = vec![b'x'; LINE_LEN_MAX + 1];
        line.push(b'\n');
        let limits = Limits { request_len_max: 50, ..Limits::AFTER_AUTH };
        let array = b"*2\r\n$20\r\naaaaaaaaaaaaaaaaaaaa\r\n$20\r\naaaaaaaaaaaaaaaaaaaa\r\n";
        let request = ProtocolError::RequestTooBig { len_max: 50 };
        for (bytes, expected) in [(&line[..], ProtocolError::InlineTooBig), (array, request)] {
            for cut in [0, 9, bytes.len() - 1] {
                assert_eq!(requests(bytes, &[cut], &limits).unwrap_err(), expected, "cut at {cut}");
            }
        }
        assert_eq!(requests(&line[1..], &[], &limits).unwrap().len(), 1, "the longest line");
    }

    #[test]
    fn protocol_errors_have_the_messages_of_redis() {
        let endless = |start: &[u8]| [start, &vec![0; LINE_LEN_MAX + 2]].concat();
        let cases: [(&[u8], &str); 15] = [
            (&endless(b"\0"), "too big inline request"),
            (&endless(b"*"), "too big mbulk count string"),
            (&endless(b"*1\r\n$"), "too big bulk count string"),
            (b"*3000000000\r\n", "invalid multibulk length"),
            (b"*x\r\n", "invalid multibulk length"),
            (b"*1048577\r\n", "invalid multibulk length"),
            (b"*3\r\n$3\r\nSET\r\n$1\r\nx\r\nfooz\r\n", "expected '$', got 'f'"),
            (b"*3\r\n$3\r\nSET\r\n$-10\r\n", "invalid bulk length"),
            (b"*3\r\n$3\r\nSET\r\n$2000000000\r\n", "invalid bulk length"),
            (b"*3\r\n$3\r\nSET\r\n$blabla\r\n", "invalid bulk length"),
            (b"*3\r\n$3\r\nSET\r\n$99999999999999999999\r\n", "invalid bulk length"),
            (b"*1\r\nfoo\r\n", "expected '$', got 'f'"),
            (b"*1\r\n$3\r\nfooXX", "expected CRLF after a bulk string"),
            (b"set \"a\r\n", "unbalanced quotes in request"),
            (
                b"*1\r\n$40000000\r\n",
                "an argument of 40000000 bytes is over the limit of 33554432 bytes",
            ),
        ];
        for (bytes, expected) in cases {
            let error = requests(bytes, &[], &Limits::AFTER_AUTH).unwrap_err();
            assert_eq!(error.to_string(), expected, "{}", bytes.escape_ascii());
        }
    }

    #[test]
    fn unauthenticated_clients_have_small_limits() {
        let strict = Limits::BEFORE_AUTH;
        let error = requests(b"*11\r\n", &[], &strict).unwrap_err();
        assert_eq!(error, ProtocolError::UnauthenticatedMultibulkLength);
        let error = requests(b"*1\r\n$16385\r\n", &[], &strict).unwrap_err();
        assert_eq!(error, ProtocolError::UnauthenticatedBulkLength);
        assert!(requests(b"*10\r\n$16384\r\n", &[], &strict).is_ok());
    }

    #[test]
    fn an_announced_length_allocates_nothing() {
        let mut parser = Parser::new();
        let found = parser.parse(b"*1000000\r\n$33554432\r\n", &Limits::AFTER_AUTH);
        assert_eq!(found, Ok(Parsed::Incomplete));
        assert_eq!(parser.spans.capacity(), 0);
    }

    #[test]
    fn integers_are_strict() {
        assert_eq!(parse_integer(b"-9223372036854775808"), Some(i64::MIN));
        assert_eq!(parse_integer(b"9223372036854775807"), Some(i64::MAX));
        for bytes in [&b""[..], b"-", b"-0", b"01", b"+1", b" 1", b"1 ", b"9223372036854775808"] {
            assert_eq!(parse_integer(bytes), None, "{}", bytes.escape_ascii());
        }
    }
}
