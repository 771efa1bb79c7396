//! Appends replies in RESP2 or RESP3 to a buffer.
//!
//! Types that RESP2 lacks are written as Redis writes them: a map as a flat array, a double as a
//! bulk string, null as the null bulk string, and a boolean as 0 or 1.

use std::sync::Arc;

use super::Spill;
use crate::error::{CommandError, REPLY_UNIT, check_size};
use crate::memory::{Meter, Part};

/// The version of the protocol that a client speaks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// The default, which every client supports.
    #[default]
    Resp2,
    /// Chosen with `HELLO 3`.
    Resp3,
}

impl Protocol {
    /// Returns the number that represents this protocol in a proposal.
    pub fn format(self) -> u8 {
        u8::from(self == Protocol::Resp3)
    }

    /// The inverse of [`format`](Self::format).
    pub fn from_format(format: u8) -> Self {
        if format == 1 { Protocol::Resp3 } else { Protocol::Resp2 }
    }
}

/// Writes one reply.
#[derive(Debug)]
pub struct Reply<'a> {
    /// The buffer to append to.
    out: &'a mut Vec<u8>,
    protocol: Protocol,
    /// The size of the strings and doubles written so far. It does not depend on the protocol, so
    /// all replicas agree on whether a reply is too large.
    data_len: usize,
    /// Strings are dropped once `data_len` exceeds this limit.
    data_len_max: usize,
    /// Takes the bytes of a long reply out of `out` while it is written.
    spill: Option<&'a mut Spill>,
    meter: Option<Arc<Meter>>,
}

/// A position to which a [`Reply`] can be rewound.
#[derive(Clone, Copy, Debug)]
pub struct Mark {
    len: usize,
    data_len: usize,
}

/// The size that each string counts for in addition to its bytes.
const STRING_OVERHEAD: usize = 8;

impl<'a> Reply<'a> {
    /// Creates a writer that appends to `out` and has no size limit.
    pub fn new(out: &'a mut Vec<u8>, protocol: Protocol) -> Self {
        Self { out, protocol, data_len: 0, data_len_max: usize::MAX, spill: None, meter: None }
    }

    /// Like [`new`](Self::new), but only the end of the reply stays in `out`. What `spill` has
    /// taken cannot be [rewound](Self::rewind).
    pub fn spilling(out: &'a mut Vec<u8>, protocol: Protocol, spill: &'a mut Spill) -> Self {
        Self { spill: Some(spill), ..Self::new(out, protocol) }
    }

    /// Counts the reply as memory of a request, unless it is counted already. Data that is refused
    /// is treated like data beyond the limit.
    pub(crate) fn count_with(&mut self, meter: Option<&Arc<Meter>>) {
        if self.meter.is_none() {
            self.meter = meter.cloned();
        }
    }

    /// Like [`set_limit`](Self::set_limit), but keeps a limit that is lower.
    pub(crate) fn lower_limit(&mut self, len: usize) {
        self.data_len_max = self.data_len_max.min(len);
    }

    /// Limits the data in the reply to about `len` bytes. Strings beyond the limit are dropped, so
    /// the caller must call [`check_limit`](Self::check_limit) before it uses the reply.
    pub fn set_limit(&mut self, len: usize) {
        self.data_len_max = len;
    }

    /// Checks that the reply is complete.
    ///
    /// # Errors
    ///
    /// [`CommandError::OverBudget`] if it has exceeded its limit.
    pub fn check_limit(&self) -> Result<(), CommandError> {
        self.check_room(0)
    }

    /// Checks that `len` more bytes are within the limit.
    pub(crate) fn check_room(&self, len: usize) -> Result<(), CommandError> {
        check_size(self.data_len + len, self.data_len_max, REPLY_UNIT)
    }

    /// Counts a value of `len` bytes toward the limit. Only bulk strings count by themselves.
    pub fn charge(&mut self, len: usize) {
        self.admit(len);
    }

    /// Returns the current position.
    pub fn mark(&self) -> Mark {
        Mark { len: self.out.len(), data_len: self.data_len }
    }

    /// Returns the number of bytes that were written after `mark`.
    pub fn len_since(&self, mark: Mark) -> usize {
        self.out.len() - mark.len
    }

    /// Removes everything that was written after `mark`.
    pub fn rewind(&mut self, mark: Mark) {
        self.out.truncate(mark.len);
        self.data_len = mark.data_len;
    }

    /// Counts a string of `len` bytes and returns whether it is within the limit.
    fn admit(&mut self, len: usize) -> bool {
        self.data_len += len + STRING_OVERHEAD;
        if let Some(meter) = &self.meter
            && self.data_len <= self.data_len_max
            && meter.cover(Part::Reply, self.data_len).is_err()
        {
            self.data_len_max = 0;
        }
        self.data_len <= self.data_len_max
    }

    /// Writes a bulk string, or null if there is none.
    pub fn bulk_or_null(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.bulk(bytes),
            None => self.null(),
        }
    }

    /// Writes an unsigned integer.
    pub fn unsigned(&mut self, value: u64) {
        self.integer(i64::try_from(value).unwrap_or(i64::MAX));
    }

    /// Starts an array of `len` pairs, which is flat in RESP2 and nested in RESP3. Call
    /// [`pair`](Self::pair) before each pair.
    pub fn pairs(&mut self, len: usize) {
        self.array(if self.protocol == Protocol::Resp2 { len.saturating_mul(2) } else { len });
    }

    /// Starts one element of [`pairs`](Self::pairs).
    pub fn pair(&mut self) {
        if self.protocol == Protocol::Resp3 {
            self.array(2);
        }
    }

    /// Returns the protocol version.
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Changes the protocol version. `HELLO` replies in the version that it selects.
    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
    }

    /// Appends bytes that are already encoded. They do not count towards the limit.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    /// Starts a pub/sub message of `len` elements, which is an array in RESP2.
    pub fn push(&mut self, len: usize) {
        self.length(if self.protocol == Protocol::Resp2 { b'*' } else { b'>' }, len);
    }

    /// Writes `+OK`.
    pub fn ok(&mut self) {
        self.out.extend_from_slice(b"+OK\r\n");
    }

    /// Writes a simple string, which must not contain line breaks.
    pub fn simple(&mut self, text: &str) {
        debug_assert!(!text.contains(['\r', '\n']), "a simple string is one line");
        self.line(b'+', text);
    }

    /// Writes an error. The text starts with the error code, and line breaks in it become spaces.
    pub fn error(&mut self, text: &str) {
        self.out.push(b'-');
        self.out.extend(text.bytes().map(on_one_line));
        self.line_end();
    }

    /// Writes an integer.
    pub fn integer(&mut self, value: i64) {
        self.out.push(b':');
        self.decimal(value);
    }

    /// Writes a length or count as an integer.
    pub fn count(&mut self, count: usize) {
        self.integer(i64::try_from(count).unwrap_or(i64::MAX));
    }

    /// Writes a bulk string.
    pub fn bulk(&mut self, bytes: &[u8]) {
        if !self.admit(bytes.len()) {
            return;
        }
        match &mut self.spill {
            None => self.out.reserve(bytes.len() + 16),
            Some(spill) => spill.note_string(bytes.len()),
        }
        self.length(b'$', bytes.len());
        self.bulk_part(bytes);
        self.line_end();
    }

    /// Starts a bulk string of `len` bytes, and returns whether they are needed. If so, write them
    /// with [`bulk_part`](Self::bulk_part), and then call [`end_bulk`](Self::end_bulk).
    pub(crate) fn begin_bulk(&mut self, len: usize) -> bool {
        if !self.admit(len) || self.spill.as_mut().is_some_and(|spill| spill.discards(len)) {
            return false;
        }
        self.length(b'$', len);
        true
    }

    #[inline]
    pub(crate) fn bulk_part(&mut self, bytes: &[u8]) {
        let Some(spill) = &mut self.spill else { return self.out.extend_from_slice(bytes) };
        if !spill.write(self.out, bytes) {
            // The client has left, so the command may stop at its next check of the limit.
            self.data_len_max = 0;
        }
    }

    pub(crate) fn end_bulk(&mut self) {
        self.line_end();
    }

    /// Writes human-readable text, as a verbatim string in RESP3.
    pub fn verbatim(&mut self, text: &str) {
        if self.protocol == Protocol::Resp2 {
            self.bulk(text.as_bytes());
        } else if self.admit(text.len()) {
            self.length(b'=', text.len() + 4);
            self.out.extend_from_slice(b"txt:");
            self.out.extend_from_slice(text.as_bytes());
            self.line_end();
        }
    }

    /// Writes a null in place of a string.
    pub fn null(&mut self) {
        self.raw(if self.protocol == Protocol::Resp2 { b"$-1\r\n" } else { b"_\r\n" });
    }

    /// Writes a null in place of an array.
    pub fn null_array(&mut self) {
        self.raw(if self.protocol == Protocol::Resp2 { b"*-1\r\n" } else { b"_\r\n" });
    }

    /// Appends a complete reply that was encoded in RESP2. A top-level null is converted to the
    /// current protocol, and anything else is copied unchanged.
    pub fn replay(&mut self, reply: &[u8]) {
        match reply {
            b"$-1\r\n" => self.null(),
            b"*-1\r\n" => self.null_array(),
            reply => self.out.extend_from_slice(reply),
        }
    }

    /// Starts an array. The caller must then write `len` elements.
    pub fn array(&mut self, len: usize) {
        self.length(b'*', len);
    }

    /// Writes an array of bulk strings.
    pub fn bulks(
        &mut self,
        strings: impl IntoIterator<Item: AsRef<[u8]>, IntoIter: ExactSizeIterator>,
    ) {
        let strings = strings.into_iter();
        self.array(strings.len());
        for string in strings {
            self.bulk(string.as_ref());
        }
    }

    /// Starts a set of `len` elements.
    pub fn set(&mut self, len: usize) {
        self.length(if self.protocol == Protocol::Resp2 { b'*' } else { b'~' }, len);
    }

    /// Starts a map of `len` keys and values.
    pub fn map(&mut self, len: usize) {
        match self.protocol {
            Protocol::Resp2 => self.length(b'*', len * 2),
            Protocol::Resp3 => self.length(b'%', len),
        }
    }

    /// Writes a key of a map. The caller must then write its value.
    pub fn field(&mut self, name: &str) -> &mut Self {
        self.bulk(name.as_bytes());
        self
    }

    /// Writes a floating-point number in its shortest form.
    pub fn double(&mut self, value: f64) {
        self.double_text(&format_double(value));
    }

    /// Writes a floating-point number that is already formatted.
    pub fn double_text(&mut self, text: &str) {
        self.number_text(b',', text);
    }

    /// Writes an integer of any size, as a string in RESP2. `digits` must not contain a line break.
    pub fn big_number(&mut self, digits: &str) {
        self.number_text(b'(', digits);
    }

    fn number_text(&mut self, kind: u8, text: &str) {
        if self.protocol == Protocol::Resp2 {
            self.bulk(text.as_bytes());
        } else if self.admit(text.len()) {
            self.line(kind, text);
        }
    }

    /// Writes a boolean.
    pub fn boolean(&mut self, value: bool) {
        match (self.protocol, value) {
            (Protocol::Resp2, value) => self.integer(i64::from(value)),
            (Protocol::Resp3, true) => self.out.extend_from_slice(b"#t\r\n"),
            (Protocol::Resp3, false) => self.out.extend_from_slice(b"#f\r\n"),
        }
    }

    fn line(&mut self, kind: u8, text: &str) {
        self.out.push(kind);
        self.out.extend_from_slice(text.as_bytes());
        self.line_end();
    }

    fn length(&mut self, kind: u8, len: usize) {
        self.out.push(kind);
        self.decimal(i64::try_from(len).expect("a length in memory is below 2^63"));
    }

    fn decimal(&mut self, value: i64) {
        push_decimal(self.out, value);
        self.line_end();
    }

    fn line_end(&mut self) {
        self.out.extend_from_slice(b"\r\n");
    }
}

/// Turns a line break into a space, because an error reply is one line.
pub(super) fn on_one_line(byte: u8) -> u8 {
    if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }
}

/// Encodes an array of bulk strings, such as a request.
pub(crate) fn encode_strings(strings: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    Reply::new(&mut bytes, Protocol::Resp2).bulks(strings);
    bytes
}

/// Formats a double with the fewest digits that identify it. The choice between decimal and
/// scientific notation is that of Redis 7.2 and later.
pub fn format_double(value: f64) -> String {
    /// Whole numbers up to this size are written with all their digits.
    const INTEGER_MAX: f64 = (1_u64 << 62) as f64;
    if !value.is_finite() || value == 0.0 {
        return value.to_string().to_lowercase();
    }
    if value.fract() == 0.0 && value.abs() <= INTEGER_MAX {
        return (value as i64).to_string();
    }

    let scientific = format!("{value:e}");
    let (mantissa, exponent) = scientific.split_once('e').expect("the format has an exponent");
    let exponent: i32 = exponent.parse().expect("the exponent is an integer");
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;
    // The value is its digits, as an integer, times ten to this power.
    let scale = exponent + 1 - digits;
    if (-6..8).contains(&scale) || scale < 0 && exponent.abs() < 4 {
        value.to_string()
    } else {
        format!("{mantissa}e{exponent:+}")
    }
}

/// Appends `value` in decimal. This is faster than going through `std::fmt`.
pub(crate) fn push_decimal(out: &mut Vec<u8>, value: i64) {
    out.extend_from_slice(value.format_into(&mut core::fmt::NumBuffer::new()).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(protocol: Protocol, write: impl FnOnce(&mut Reply<'_>)) -> String {
        let mut out = Vec::new();
        write(&mut Reply::new(&mut out, protocol));
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn each_type_is_encoded_in_both_protocols() {
        type Write = fn(&mut Reply<'_>);
        let cases: [(Write, &str, &str); 9] = [
            (|reply| reply.bulk(b"ab"), "$2\r\nab\r\n", "$2\r\nab\r\n"),
            (|reply| reply.null(), "$-1\r\n", "_\r\n"),
            (|reply| reply.null_array(), "*-1\r\n", "_\r\n"),
            (|reply| reply.map(2), "*4\r\n", "%2\r\n"),
            (|reply| reply.double(1.5), "$3\r\n1.5\r\n", ",1.5\r\n"),
            (|reply| reply.boolean(true), ":1\r\n", "#t\r\n"),
            (|reply| reply.verbatim("hi"), "$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"),
            (|reply| reply.error("ERR a\r\nb"), "-ERR a  b\r\n", "-ERR a  b\r\n"),
            (|reply| reply.set(1), "*1\r\n", "~1\r\n"),
        ];
        for (write, resp2, resp3) in cases {
            assert_eq!(written(Protocol::Resp2, write), resp2);
            assert_eq!(written(Protocol::Resp3, write), resp3);
        }
    }

    #[test]
    fn doubles_are_written_as_by_redis() {
        let texts = "0.1 -0 inf -inf 0.00001 1.234e-6 1.5e-7 1234567.125 1.2345678901234e-4 \
                     123456789012345680 4.7e+18 12345678901234567000 1e+20 -1.2345e+25";
        for text in texts.split(' ') {
            assert_eq!(format_double(text.parse().unwrap()), text);
        }
    }

    #[test]
    fn integers_of_every_size_are_formatted() {
        for value in [0, 7, -7, 10, 12_345, i64::MAX, i64::MIN] {
            let mut out = Vec::new();
            push_decimal(&mut out, value);
            assert_eq!(out, value.to_string().as_bytes());
        }
    }
}
