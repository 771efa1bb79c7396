//! Ziplists and zipmaps, the compact encodings that Redis used before listpacks.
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
use super::{MALFORMED, decimal, require};
use crate::error::CommandError;

type Result<T> = std::result::Result<T, CommandError>;

const END: u8 = 0xff;
/// Announces a length of 4 bytes.
const LONG: u8 = 0xfe;

/// Returns the elements of a ziplist, to be read with [`ziplist_element`].
pub(super) fn ziplist(bytes: &[u8]) -> Result<Input<'_>> {
    let mut input = Input::new(bytes.strip_suffix(&[END]).ok_or(MALFORMED)?);
    let [size @ .., _, _, _, _, _, _] = input.array::<10>()?;
    require(u32::from_le_bytes(size) as usize == bytes.len())?;
    Ok(input)
}

pub(super) fn ziplist_element<'a>(input: &mut Input<'a>) -> Result<Cow<'a, [u8]>> {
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
