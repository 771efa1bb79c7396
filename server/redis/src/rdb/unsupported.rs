//! The values of Redis and Valkey that this server cannot hold, and how to get past them.

use super::MALFORMED;
use super::input::Input;
use crate::error::CommandError;

/// The feature that a value needs and that this server lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    /// A type that the module with this id defines. Vector sets are one.
    #[error("the module type {}", module_name(*.0))]
    Module(u64),
    /// An ordinary value to which a module has attached data.
    #[error("metadata of a module")]
    Metadata,
    /// An array of Redis 8.8.
    #[error("the type array")]
    Array,
    /// A stream with a pending entry that has no consumer.
    #[error("pending entries that XNACK has released")]
    ReleasedEntries,
}

impl From<Unsupported> for CommandError {
    fn from(feature: Unsupported) -> Self {
        CommandError::Other(format!("ERR the value has {feature}, which is not supported").into())
    }
}

/// The id of a module type holds nine characters of six bits, followed by ten bits of version.
fn module_name(id: u64) -> String {
    const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    (0..9).map(|at| char::from(ALPHABET[(id >> (58 - 6 * at)) as usize & 63])).collect()
}

/// Skips a module's id and its data, and returns the id.
pub(super) fn skip_module(input: &mut Input<'_>) -> Result<u64, CommandError> {
    let id = input.number()?;
    skip_tagged_values(input).map(|()| id)
}

/// Skips a count, and that many pairs of a class of 4 bytes and its data.
pub(super) fn skip_metadata(input: &mut Input<'_>) -> Result<(), CommandError> {
    for _ in 0..input.number()? {
        input.bytes(4)?;
        skip_tagged_values(input)?;
    }
    Ok(())
}

fn skip_tagged_values(input: &mut Input<'_>) -> Result<(), CommandError> {
    loop {
        match input.number()? {
            0 => return Ok(()),
            1 | 2 => _ = input.number()?,
            3 => _ = input.bytes(4)?,
            4 => _ = input.bytes(8)?,
            5 => _ = input.string()?,
            _ => return Err(MALFORMED),
        }
    }
}

/// Skips a count, an optional insertion index, and for each element its index, a tag and its value.
pub(super) fn skip_array(input: &mut Input<'_>) -> Result<(), CommandError> {
    let count = input.number()?;
    if input.number()? != 0 {
        input.number()?;
    }

    for _ in 0..count {
        input.number()?;
        match input.number()? {
            0 | 3 => _ = input.string()?,
            1 | 2 => _ = input.bytes(8)?,
            _ => return Err(MALFORMED),
        }
    }
    Ok(())
}
