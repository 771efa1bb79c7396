//! Encodings of integers inside keys and rows.

/// Encodes a number so that byte order equals numeric order.
#[expect(clippy::big_endian_bytes, reason = "keys must sort by number")]
pub const fn ordered(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// Splits an [`ordered`] number from the start of `bytes`. Returns `None` if they are too short.
#[expect(clippy::big_endian_bytes, reason = "keys must sort by number")]
pub fn split_ordered(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u64::from_be_bytes(*number), rest))
}

/// Appends a number in LEB128: seven bits per byte, least significant first.
#[inline]
pub fn push_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Removes a LEB128 number from the start of `bytes`. Returns `None` if it is malformed.
#[inline]
pub fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let first = *bytes.split_off_first()?;
    if first < 0x80 {
        return Some(first.into());
    }

    let mut number = u64::from(first & 0x7f);
    for position in 1..10 {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << (7 * position);
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// Appends a signed number in zigzag encoding, which keeps small negative numbers short.
pub fn push_signed(out: &mut Vec<u8>, number: i64) {
    push_varint(out, (number << 1 ^ number >> 63).cast_unsigned());
}

/// Removes a number that [`push_signed`] wrote from the start of `bytes`.
#[inline]
pub fn take_signed(bytes: &mut &[u8]) -> Option<i64> {
    take_varint(bytes).map(|number| (number >> 1).cast_signed() ^ -(number & 1).cast_signed())
}

/// Appends a byte string, preceded by its length in LEB128.
#[inline]
pub fn push_sized(out: &mut Vec<u8>, bytes: &[u8]) {
    push_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Removes a string that [`push_sized`] wrote from the start of `bytes`. Returns `None` if it is
/// truncated.
#[inline]
pub fn take_sized<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_varint(bytes)?).ok()?;
    bytes.split_off(..len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip_and_truncated_ones_are_rejected() {
        for number in [0, 127, 128, 300, u64::MAX] {
            let mut bytes = Vec::new();
            push_varint(&mut bytes, number);
            assert_eq!(take_varint(&mut &bytes[..]), Some(number));
            assert_eq!(take_varint(&mut &bytes[..bytes.len() - 1]), None);
        }
    }
}
