//! Listpacks, in which Redis serializes small collections and blocks of stream entries, and the
//! ziplists and zipmaps that it used before.
//!
//! A listpack is its size (4 bytes), its element count (2 bytes), the elements and the byte `0xff`.
//! Each element ends with its own size, for walking backwards. Numbers are little-endian.
//!
//! | first byte       | element                                     |
//! |------------------|---------------------------------------------|
//! | `0nnnnnnn`       | an integer of 7 bits                        |
//! | `10llllll`       | a string with a length of 6 bits            |
//! | `110nnnnn`       | a signed integer of 13 bits                 |
//! | `1110llll`       | a string with a length of 12 bits           |
//! | `0xf0`           | a string with a length of 4 bytes           |
//! | `0xf1` to `0xf4` | a signed integer of 2, 3, 4 or 8 bytes      |
//!
//! The size has seven bits in each byte. Before Redis 8.8 and Valkey 9.1, a size whose bits are all
//! set, such as 16,383, is *padded* with a leading zero byte. Each of those servers aborts when it
//! reads the form of the others. No element of such a size suits both, and a stream has no encoding
//! without listpacks.
//!
//! A ziplist is a header of 10 bytes, the elements and the byte `0xff`. Each element starts with
//! the size of the previous one, in 1 byte or as `0xfe` and 4 bytes. Then follows:
//!
//! | first byte                     | element                                         |
//! |--------------------------------|-------------------------------------------------|
//! | below `0xc0`                   | a string, with a length as in the RDB format    |
//! | `0xfe`, `0xc0`, `0xf0`         | a signed integer of 1, 2 or 3 bytes             |
//! | `0xd0`, `0xe0`                 | a signed integer of 4 or 8 bytes                |
//! | `0xf1` to `0xfd`               | an integer from 0 to 12                         |

use std::borrow::Cow;

use super::input::Input;
use super::{MALFORMED, Result, decimal, require};
use crate::resp::parse_integer;

const HEADER_LEN: usize = 6;
const ZIPLIST_HEADER_LEN: usize = 10;
const END: u8 = 0xff;
/// Announces a length of 4 bytes in a ziplist or zipmap.
const LONG: u8 = 0xfe;

/// Returns the number of bytes in which an element stores its size, without padding.
fn trailer_len(element_len: usize) -> usize {
    element_len.max(1).ilog2() as usize / 7 + 1
}

/// Returns whether older servers pad the size of such an element.
fn has_two_forms(element_len: usize) -> bool {
    matches!(element_len, 16_383 | 2_097_151 | 268_435_455)
}

/// The unread elements of a listpack or ziplist.
pub(crate) struct Packed<'a> {
    input: Input<'a>,
    is_ziplist: bool,
}

impl<'a> Packed<'a> {
    pub(crate) fn listpack(bytes: &'a [u8]) -> Result<Self> {
        Self::open(bytes, false)
    }

    pub(crate) fn ziplist(bytes: &'a [u8]) -> Result<Self> {
        Self::open(bytes, true)
    }

    fn open(bytes: &'a [u8], is_ziplist: bool) -> Result<Self> {
        let mut input = Input::new(bytes.strip_suffix(&[END]).ok_or(MALFORMED)?);
        let header_len = if is_ziplist { ZIPLIST_HEADER_LEN } else { HEADER_LEN };
        let size = Input::new(input.bytes(header_len as u64)?).array()?;
        require(u32::from_le_bytes(size) as usize == bytes.len())?;
        Ok(Self { input, is_ziplist })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.input.is_empty()
    }

    /// Reads an element as a string.
    pub(crate) fn string(&mut self) -> Result<Cow<'a, [u8]>> {
        let input = &mut self.input;
        if self.is_ziplist { ziplist_element(input) } else { listpack_element(input) }
    }

    /// Reads an element as an integer.
    pub(crate) fn integer(&mut self) -> Result<i64> {
        parse_integer(&self.string()?).ok_or(MALFORMED)
    }
}

fn listpack_element<'a>(input: &mut Input<'a>) -> Result<Cow<'a, [u8]>> {
    let before = input.len();
    let element = match input.byte()? {
        byte @ ..0x80 => decimal(byte.into()),
        byte @ 0x80..0xc0 => input.bytes((byte & 0x3f).into())?.into(),
        byte @ 0xc0..0xe0 => {
            // The shifts drop the three tag bits and extend the sign.
            decimal((i16::from_le_bytes([input.byte()?, byte]) << 3 >> 3).into())
        }
        byte @ 0xe0..0xf0 => {
            let len = u16::from_le_bytes([input.byte()?, byte & 0x0f]);
            input.bytes(len.into())?.into()
        }
        0xf0 => {
            let len = u32::from_le_bytes(input.array()?);
            input.bytes(len.into())?.into()
        }
        byte @ 0xf1..=0xf4 => decimal(input.signed([2, 3, 4, 8][usize::from(byte - 0xf1)])?),
        _ => return Err(MALFORMED),
    };

    let len = before - input.len();
    let is_padded = has_two_forms(len) && input.rest().first() == Some(&0);
    input.bytes(trailer_len(len) as u64 + u64::from(is_padded))?;
    Ok(element)
}

fn ziplist_element<'a>(input: &mut Input<'a>) -> Result<Cow<'a, [u8]>> {
    short_or_long(input)?;
    if input.rest().first().is_some_and(|byte| *byte <= 0x80) {
        let len = input.number()?;
        return Ok(input.bytes(len)?.into());
    }
    Ok(decimal(match input.byte()? {
        0xfe => input.signed(1)?,
        0xc0 => input.signed(2)?,
        0xf0 => input.signed(3)?,
        0xd0 => input.signed(4)?,
        0xe0 => input.signed(8)?,
        byte @ 0xf1..=0xfd => i64::from(byte - 0xf1),
        _ => return Err(MALFORMED),
    }))
}

/// Returns the pairs of a zipmap, which is a count of 1 byte, the pairs and the byte `0xff`.
pub(super) fn zipmap(bytes: &[u8]) -> Result<Input<'_>> {
    let pairs = bytes.strip_suffix(&[END]).and_then(|bytes| bytes.get(1..));
    Ok(Input::new(pairs.ok_or(MALFORMED)?))
}

/// Reads a field and its value. The value may be followed by unused bytes.
pub(super) fn zipmap_pair<'a>(input: &mut Input<'a>) -> Result<(&'a [u8], &'a [u8])> {
    let len = short_or_long(input)?;
    let field = input.bytes(len)?;
    let len = short_or_long(input)?;
    let unused = input.byte()?;
    let value = input.bytes(len)?;
    input.bytes(unused.into())?;
    Ok((field, value))
}

fn short_or_long(input: &mut Input<'_>) -> Result<u64> {
    match input.byte()? {
        END => Err(MALFORMED),
        LONG => Ok(u32::from_le_bytes(input.array()?).into()),
        len => Ok(len.into()),
    }
}

/// Builds a listpack.
pub(crate) struct Builder {
    elements: Vec<u8>,
    count: usize,
    pads: bool,
    needs_new_server: bool,
}

impl Builder {
    /// Starts a listpack, with or without the padding of older servers.
    pub(crate) fn new(pads: bool) -> Self {
        Self { elements: Vec::new(), count: 0, pads, needs_new_server: false }
    }

    /// Returns whether an element lacks the padding that older servers expect.
    pub(crate) fn needs_new_server(&self) -> bool {
        self.needs_new_server
    }

    pub(crate) fn integer(&mut self, number: i64) {
        match number {
            0..0x80 => self.push(&[number as u8], &[]),
            -0x8000..0x8000 => self.push(&[0xf1], &number.to_le_bytes()[..2]),
            _ => self.push(&[0xf4], &number.to_le_bytes()),
        }
    }

    pub(crate) fn string(&mut self, bytes: &[u8]) {
        match (bytes.len() as u32).to_le_bytes() {
            [len @ ..0x40, 0, 0, 0] => self.push(&[0x80 | len], bytes),
            [low, high @ ..0x10, 0, 0] => self.push(&[0xe0 | high, low], bytes),
            [a, b, c, d] => self.push(&[0xf0, a, b, c, d], bytes),
        }
    }

    fn push(&mut self, header: &[u8], data: &[u8]) {
        self.elements.extend_from_slice(header);
        self.elements.extend_from_slice(data);
        // The size has seven bits in each byte, and the high bit is set in all but the first.
        let len = header.len() + data.len();
        let padding = usize::from(has_two_forms(len) && self.pads);
        self.needs_new_server |= has_two_forms(len) && !self.pads;
        let digits =
            (0..trailer_len(len) + padding).rev().map(|digit| (len >> (7 * digit)) as u8 & 0x7f);
        self.elements.extend(digits.enumerate().map(|(at, bits)| bits | u8::from(at > 0) << 7));
        self.count += 1;
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        let size = (HEADER_LEN + self.elements.len() + 1) as u32;
        // The largest count means that the count is unknown.
        let count = u16::try_from(self.count).unwrap_or(u16::MAX);
        [&size.to_le_bytes()[..], &count.to_le_bytes(), &self.elements, &[END]].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_a_size_are_written_and_read() {
        for (len, padded, plain) in [
            (16_382, &b"\x7f\xfe"[..], &b"\x7f\xfe"[..]),
            (16_383, b"\x00\xff\xff", b"\x7f\xff"),
            (16_384, b"\x01\x80\x80", b"\x01\x80\x80"),
            (2_097_151, b"\x00\xff\xff\xff", b"\x7f\xff\xff"),
        ] {
            let string = vec![b'a'; len - 5];
            for (pads, trailer) in [(true, padded), (false, plain)] {
                let mut builder = Builder::new(pads);
                builder.string(&string);
                builder.integer(0);
                assert_eq!(builder.needs_new_server(), trailer != padded);

                let bytes = builder.finish();
                assert_eq!(bytes[HEADER_LEN + len..], [trailer, &[0, 1, END]].concat());
                let mut packed = Packed::listpack(&bytes).unwrap();
                assert!(packed.string().unwrap() == string);
                assert!(packed.integer().unwrap() == 0 && packed.is_empty());
            }
        }
    }
}
