//! The command of a `KEYSPACE` entry, which creates or drops a keyspace.
//!
//! ```text
//! 0     1          5
//! +-----+----------+------+
//! | tag | keyspace | name |
//! +-----+----------+------+
//! ```
//!
//! Tag 1 creates a keyspace. Its number field is 0, because the engine assigns the number when it
//! applies the entry. Tag 2 drops a keyspace, and its name is empty.

use crate::types::keyspace::{KEYSPACE_NAME_LEN_MAX, check_name};
use crate::{ENTRY_HEADER_LEN, EntryHeader, EntryKind, Error, KeyspaceId, Result};

const TAG_CREATE: u8 = 1;
const TAG_DROP: u8 = 2;

/// Encodes an entry that creates a keyspace.
///
/// # Errors
///
/// [`Error::InvalidOption`] if the name is empty or too long.
pub fn create(name: &str) -> Result<Vec<u8>> {
    check_name(name)?;
    Ok(encode(TAG_CREATE, KeyspaceId(0), name.as_bytes()))
}

/// Encodes an entry that drops a keyspace.
pub fn drop(keyspace: KeyspaceId) -> Vec<u8> {
    encode(TAG_DROP, keyspace, b"")
}

fn encode(tag: u8, keyspace: KeyspaceId, name: &[u8]) -> Vec<u8> {
    let mut entry = Vec::with_capacity(ENTRY_HEADER_LEN + 5 + name.len());
    entry.extend_from_slice(&EntryHeader::of_kind(EntryKind::KEYSPACE).encode());
    entry.push(tag);
    entry.extend_from_slice(&keyspace.0.to_le_bytes());
    entry.extend_from_slice(name);
    entry
}

/// A decoded keyspace command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decoded<'a> {
    /// Creates the keyspace with this name.
    Create(&'a str),
    /// Drops this keyspace.
    Drop(KeyspaceId),
}

/// Decodes the command of a `KEYSPACE` entry.
///
/// # Errors
///
/// [`Error::Malformed`] if it is invalid.
pub fn decode(command: &[u8]) -> Result<Decoded<'_>> {
    let malformed = |reason: &str| Error::malformed("keyspace entry", reason);
    let Some((head, name)) = command.split_first_chunk::<5>() else {
        return Err(malformed("it is shorter than 5 bytes"));
    };
    let keyspace = KeyspaceId(u32::from_le_bytes([head[1], head[2], head[3], head[4]]));
    match head[0] {
        TAG_CREATE => {
            let name = std::str::from_utf8(name).map_err(|_| malformed("the name is not UTF-8"))?;
            match name.len() {
                1..=KEYSPACE_NAME_LEN_MAX => Ok(Decoded::Create(name)),
                _ => Err(malformed("the name must have 1 to 255 bytes")),
            }
        }
        TAG_DROP => Ok(Decoded::Drop(keyspace)),
        _ => Err(malformed("its tag is not 1 or 2")),
    }
}
