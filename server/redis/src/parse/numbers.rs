//! Numbers in arguments, with the error messages of Redis.

use std::ops::Range;

use crate::encoding::databases::DATABASE_COUNT;
use crate::error::CommandError;
use crate::resp::parse_integer;

/// Parses a 64-bit integer.
pub fn integer(bytes: &[u8]) -> Result<i64, CommandError> {
    parse_integer(bytes).ok_or(CommandError::NotInteger)
}

/// Parses an integer of at least `min`. Any other argument yields the error `message`.
pub fn at_least(bytes: &[u8], min: u64, message: &'static str) -> Result<u64, CommandError> {
    let number = parse_integer(bytes).and_then(|number| u64::try_from(number).ok());
    number.filter(|number| *number >= min).ok_or(CommandError::other(message))
}

/// Parses the number of elements to pop.
pub fn count(bytes: &[u8]) -> Result<u64, CommandError> {
    at_least(bytes, 0, "ERR value is out of range, must be positive")
}

/// Parses an integer that has a negation.
pub fn negatable(bytes: &[u8]) -> Result<i64, CommandError> {
    let message = "ERR value is out of range, value must between -9223372036854775807 and \
                   9223372036854775807";
    Some(integer(bytes)?).filter(|number| *number != i64::MIN).ok_or(CommandError::other(message))
}

/// Parses a database number.
pub fn database(bytes: &[u8]) -> Result<usize, CommandError> {
    let too_large = "ERR value is out of range, value must between -2147483648 and 2147483647";
    let number = i32::try_from(integer(bytes)?).map_err(|_| CommandError::other(too_large))?;
    usize::try_from(number)
        .ok()
        .filter(|number| *number < DATABASE_COUNT)
        .ok_or(CommandError::DatabaseOutOfRange)
}

/// Parses a double. `inf` is accepted, but NaN and numbers that overflow or underflow are not.
pub fn double(bytes: &[u8]) -> Result<f64, CommandError> {
    let number: Option<f64> = std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
    let mut mantissa = bytes.iter().take_while(|byte| !matches!(byte, b'e' | b'E'));
    let is_finite_nonzero = mantissa.any(|byte| matches!(byte, b'1'..=b'9'));
    let is_valid = |number: &f64| {
        !number.is_nan() && is_finite_nonzero != (number.is_infinite() || *number == 0.0)
    };
    number.filter(is_valid).ok_or(CommandError::NotFloat)
}

/// Converts inclusive indexes, of which negative ones count from the end, to a range within
/// `0..len`.
pub fn index_range(len: u64, start: i64, stop: i64) -> Range<u64> {
    let resolve = |index: i64| i128::from(index) + if index < 0 { i128::from(len) } else { 0 };
    let clamp = |index: i128| u64::try_from(index).unwrap_or(0).min(len);
    let start = clamp(resolve(start));
    let end = clamp(resolve(stop) + 1);
    if start < end { start..end } else { 0..0 }
}
