//! Numbers in arguments.

use crate::error::CommandError;
use crate::resp::parse_integer;

/// A whole number of 64 bits.
pub fn integer(bytes: &[u8]) -> Result<i64, CommandError> {
    parse_integer(bytes).ok_or(CommandError::NotInteger)
}

/// A database's number.
pub fn database(bytes: &[u8]) -> Result<usize, CommandError> {
    usize::try_from(integer(bytes)?)
        .ok()
        .filter(|number| *number < crate::encoding::databases::DATABASE_COUNT)
        .ok_or(CommandError::DatabaseOutOfRange)
}
