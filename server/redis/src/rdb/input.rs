//! The numbers and strings of the RDB format.
//!
//! | first byte       | meaning                                                                 |
//! |------------------|-------------------------------------------------------------------------|
//! | `00nnnnnn`       | a number of 6 bits                                                      |
//! | `01nnnnnn`       | a number of 14 bits, with the next byte                                 |
//! | `0x80`, `0x81`   | a big-endian number of 4 or 8 bytes follows                             |
//! | `0xc0` to `0xc2` | a string that is a little-endian integer of 1, 2 or 4 bytes             |
//! | `0xc3`           | an LZF-compressed string: its two lengths and the compressed bytes      |
//!
//! Any other string is its length as a number, followed by its bytes.

use std::borrow::Cow;

use super::{MALFORMED, Result, decimal, require};
use crate::encoding::number::ordered;
use crate::error::check_size;
use crate::state::budget::ENTRY_WRITE_LEN_MAX;

pub(crate) fn push_len(out: &mut Vec<u8>, number: u64) {
    let (tag, len) = match number {
        ..0x40 => return out.push(number as u8),
        0x40..0x4000 => (0x40 | (number >> 8) as u8, 1),
        0x4000..0x1_0000_0000 => (0x80, 4),
        _ => (0x81, 8),
    };
    out.push(tag);
    out.extend_from_slice(&ordered(number)[8 - len..]);
}

pub(crate) fn push_string(out: &mut Vec<u8>, bytes: &[u8]) {
    push_len(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// The unread part of a payload.
#[derive(Debug)]
pub(crate) struct Input<'a> {
    rest: &'a [u8],
    /// The number of bytes that decompression has produced so far, if a log entry's limit applies.
    expanded: Option<usize>,
    has_run_out: bool,
}

impl<'a> Input<'a> {
    pub(crate) fn new(rest: &'a [u8]) -> Self {
        Self { rest, expanded: None, has_run_out: false }
    }

    /// Like [`new`](Self::new), but decompresses no more than one log entry may write.
    pub(crate) fn for_entry(rest: &'a [u8]) -> Self {
        Self { expanded: Some(0), ..Self::new(rest) }
    }

    /// Whether a read has failed because the input ended.
    pub(crate) fn has_run_out(&self) -> bool {
        self.has_run_out
    }

    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub(crate) fn len(&self) -> usize {
        self.rest.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(crate) fn bytes(&mut self, len: u64) -> Result<&'a [u8]> {
        let bytes = usize::try_from(len).ok().and_then(|len| self.rest.split_off(..len));
        self.has_run_out = bytes.is_none();
        bytes.ok_or(MALFORMED)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.bytes(N as u64)?.try_into().map_err(|_| MALFORMED)
    }

    pub(crate) fn byte(&mut self) -> Result<u8> {
        self.array().map(|[byte]| byte)
    }

    /// Reads a little-endian signed integer of 1 to 8 bytes.
    pub(crate) fn signed(&mut self, len: usize) -> Result<i64> {
        let mut bytes = [0; 8];
        bytes[8 - len..].copy_from_slice(self.bytes(len as u64)?);
        Ok(i64::from_le_bytes(bytes) >> (64 - 8 * len))
    }

    pub(crate) fn number(&mut self) -> Result<u64> {
        let (high, len) = match self.byte()? {
            byte @ ..0x80 => (byte & 0x3f, byte >> 6),
            0x80 => (0, 4),
            0x81 => (0, 8),
            _ => return Err(MALFORMED),
        };
        let low = self.bytes(len.into())?;
        Ok(low.iter().fold(high.into(), |number, byte| number << 8 | u64::from(*byte)))
    }

    pub(crate) fn string(&mut self) -> Result<Cow<'a, [u8]>> {
        if !matches!(self.rest.first(), Some(0xc0..=0xc3)) {
            let len = self.number()?;
            return Ok(self.bytes(len)?.into());
        }
        let form = self.byte()? & 3;
        if form < 3 {
            return Ok(decimal(self.signed(1 << form)?));
        }
        let compressed_len = self.number()?;
        let len = self.number()?;
        let compressed = Input::new(self.bytes(compressed_len)?);
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        self.expanded = self.expanded.map(|expanded| expanded.saturating_add(len));
        check_size(self.expanded.unwrap_or(0), ENTRY_WRITE_LEN_MAX, "bytes after decompression")?;
        Ok(decompress(compressed, len)?.into())
    }
}

/// Decompresses LZF data that must yield `len` bytes. A control byte below 32 starts a literal run.
/// Any other starts a copy of earlier output, with 3 bits of its length and 5 bits of its distance.
fn decompress(mut input: Input<'_>, len: usize) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    while !input.is_empty() && out.len() < len {
        let control = input.byte()?;
        let count = match control >> 5 {
            0 => {
                out.extend_from_slice(input.bytes(u64::from(control) + 1)?);
                continue;
            }
            7 => 9 + usize::from(input.byte()?),
            short => 2 + usize::from(short),
        };
        let distance = (usize::from(control & 31) << 8 | usize::from(input.byte()?)) + 1;
        let start = out.len().checked_sub(distance).ok_or(MALFORMED)?;
        // The source may overlap the bytes that the copy produces.
        for at in start..start + count {
            out.push(out[at]);
        }
    }
    require(input.is_empty() && out.len() == len)?;
    Ok(out)
}
