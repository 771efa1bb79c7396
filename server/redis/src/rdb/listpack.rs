//! Listpacks, in which Redis serializes small collections and blocks of stream entries.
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

use std::borrow::Cow;

use super::input::Input;
use super::{MALFORMED, decimal, require};
use crate::error::{CommandError, Result};
use crate::resp::parse_integer;

const HEADER_LEN: usize = 6;
const END: u8 = 0xff;

/// Returns the number of bytes in which an element stores its size.
fn trailer_len(element_len: usize) -> usize {
    1 + [128, 16_383, 2_097_151, 268_435_455].partition_point(|limit| element_len >= *limit)
}

/// The unread elements of a listpack.
pub(crate) struct Listpack<'a>(Input<'a>);

impl<'a> Listpack<'a> {
    pub(crate) fn open(bytes: &'a [u8]) -> Result<Self, CommandError> {
        let mut input = Input::new(bytes.strip_suffix(&[END]).ok_or(MALFORMED)?);
        let [size @ .., _, _] = input.array::<HEADER_LEN>()?;
        require(u32::from_le_bytes(size) as usize == bytes.len())?;
        Ok(Self(input))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads an element as a string.
    pub(crate) fn string(&mut self) -> Result<Cow<'a, [u8]>, CommandError> {
        let input = &mut self.0;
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
        input.bytes(trailer_len(before - input.len()) as u64)?;
        Ok(element)
    }

    /// Reads an element as an integer.
    pub(crate) fn integer(&mut self) -> Result<i64, CommandError> {
        parse_integer(&self.string()?).ok_or(MALFORMED)
    }
}

/// Builds a listpack.
#[derive(Default)]
pub(crate) struct Builder {
    elements: Vec<u8>,
    count: usize,
}

impl Builder {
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
        let digits = (0..trailer_len(len)).rev().map(|digit| (len >> (7 * digit)) as u8 & 0x7f);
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
