//! Numbers in arguments.

use crate::refusal::CommandError;
use crate::resp::parse_integer;

/// A whole number of 64 bits.
pub(super) fn integer(bytes: &[u8]) -> Result<i64, CommandError> {
    parse_integer(bytes).ok_or(CommandError::NotInteger)
}

/// A database's number.
pub(super) fn database(bytes: &[u8]) -> Result<usize, CommandError> {
    usize::try_from(integer(bytes)?)
        .ok()
        .filter(|number| *number < crate::databases::DATABASE_COUNT)
        .ok_or(CommandError::DatabaseOutOfRange)
}
