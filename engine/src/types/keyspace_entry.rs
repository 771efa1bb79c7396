//! The command of a `KEYSPACE` entry, which creates a keyspace, drops one, or deletes a range of
//! its keys.
//!
//! ```text
//! 0     1          5
//! +-----+----------+------+
//! | tag | keyspace | name |
//! +-----+----------+------+
//! ```
//!
//! Tag 1 creates a keyspace. Its number field is 0, because the engine assigns the number when it
//! applies the entry. Tag 2 drops a keyspace, and its name is empty. Tag 3 deletes a range. In
//! place of the name it has the length of the inclusive start (4 bytes), the start, and the
//! exclusive end, which is empty if the range has no upper bound.

use crate::{ENTRY_HEADER_LEN, EntryHeader, EntryKind, Error, KEY_LEN_MAX, KeyspaceId, Result};

const TAG_CREATE: u8 = 1;
const TAG_DROP: u8 = 2;
const TAG_DELETE_RANGE: u8 = 3;

/// The maximum length of a bound, which may be the successor of the longest key.
const BOUND_LEN_MAX: usize = KEY_LEN_MAX + 1;

/// The maximum length of a keyspace name, in bytes.
pub(crate) const NAME_LEN_MAX: usize = 255;

/// Encodes an entry that creates a keyspace.
///
/// # Errors
///
/// [`Error::InvalidOption`] if the name is empty or too long.
pub fn create(name: &str) -> Result<Vec<u8>> {
    if name.is_empty() || name.len() > NAME_LEN_MAX {
        return Err(Error::InvalidOption {
            reason: format!(
                "keyspace name has {} bytes, but must have 1 to {NAME_LEN_MAX}",
                name.len()
            ),
        });
    }
    Ok(encode(TAG_CREATE, KeyspaceId(0), name.as_bytes()))
}

/// Encodes an entry that drops a keyspace.
pub fn drop(keyspace: KeyspaceId) -> Vec<u8> {
    encode(TAG_DROP, keyspace, b"")
}

/// Encodes an entry that deletes the keys from `start` up to but excluding `end`.
///
/// # Errors
///
/// [`Error::KeyLength`] if a bound is too long or `end` is empty.
pub fn delete_range(keyspace: KeyspaceId, start: &[u8], end: Option<&[u8]>) -> Result<Vec<u8>> {
    if let Some(end) = end.filter(|end| end.is_empty() || end.len() > BOUND_LEN_MAX) {
        return Err(Error::KeyLength { len: end.len() });
    }
    let len = u32::try_from(start.len()).ok().filter(|_| start.len() <= BOUND_LEN_MAX);
    let len = len.ok_or(Error::KeyLength { len: start.len() })?.to_le_bytes();
    Ok(encode(TAG_DELETE_RANGE, keyspace, &[&len, start, end.unwrap_or(&[])].concat()))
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
    /// Deletes a range of keys.
    DeleteRange {
        /// The keyspace of the keys.
        keyspace: KeyspaceId,
        /// The inclusive lower bound.
        start: &'a [u8],
        /// The exclusive upper bound, if there is one.
        end: Option<&'a [u8]>,
    },
}

/// Decodes the command of a `KEYSPACE` entry.
///
/// # Errors
///
/// [`Error::Malformed`] if it is invalid.
pub fn decode(command: &[u8]) -> Result<Decoded<'_>> {
    let malformed = |reason: &str| Error::Malformed {
        what: "keyspace entry",
        offset: 0,
        reason: reason.into(),
    };
    let Some((head, name)) = command.split_first_chunk::<5>() else {
        return Err(malformed("it is shorter than 5 bytes"));
    };
    let keyspace = KeyspaceId(u32::from_le_bytes([head[1], head[2], head[3], head[4]]));
    match head[0] {
        TAG_CREATE => {
            let name = std::str::from_utf8(name).map_err(|_| malformed("the name is not UTF-8"))?;
            match name.len() {
                1..=NAME_LEN_MAX => Ok(Decoded::Create(name)),
                _ => Err(malformed("the name must have 1 to 255 bytes")),
            }
        }
        TAG_DROP => Ok(Decoded::Drop(keyspace)),
        TAG_DELETE_RANGE => {
            let bounds = name.split_first_chunk::<4>().and_then(|(len, bounds)| {
                bounds.split_at_checked(usize::try_from(u32::from_le_bytes(*len)).ok()?)
            });
            let (start, end) = bounds
                .filter(|(start, end)| start.len().max(end.len()) <= BOUND_LEN_MAX)
                .ok_or_else(|| malformed("a bound is truncated or too long"))?;
            Ok(Decoded::DeleteRange { keyspace, start, end: (!end.is_empty()).then_some(end) })
        }
        _ => Err(malformed("its tag is not 1, 2 or 3")),
    }
}

/// Checks that the command is well formed.
pub(crate) fn check(command: &[u8]) -> Result<()> {
    decode(command).map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_deletion_has_a_fixed_encoding() {
        let keyspace = KeyspaceId(7);
        let entry = delete_range(keyspace, b"ab", Some(b"c")).unwrap();
        let command = &entry[ENTRY_HEADER_LEN..];
        assert_eq!(command, b"\x03\x07\0\0\0\x02\0\0\0abc");
        let expected = |end| Decoded::DeleteRange { keyspace, start: b"ab", end };
        assert_eq!(decode(command).unwrap(), expected(Some(b"c")));
        assert_eq!(decode(&command[..11]).unwrap(), expected(None));
        assert!((0..11).all(|len| decode(&command[..len]).is_err()));
    }
}
