//! The command of a `KEYSPACE` entry, which creates, renames, fills or drops keyspaces.
//!
//! ```text
//! 0     1          5
//! +-----+----------+------+
//! | tag | keyspace | name |
//! +-----+----------+------+
//! ```
//!
//! Tag 1 creates a keyspace. Its number field is 0, because the engine assigns the number when it
//! applies the entry. Tag 2 drops a keyspace, and its name is empty. Tag 3 is a [`Renaming`], and
//! tag 4 an [`Ingest`].
//!
//! ```text
//! renaming  | 3 | keyspace (4) | len (1) | present name | len (1) | new name | a second item? |
//! ingest    | 4 | staging keyspace, or 0 (4) | len (4) | ranges | manifest edit, if 0 |
//! ```
//!
//! Ingested tables are written before their entry has an index. Every log index in their cells and
//! in that edit is therefore 0, and stands for the index of the entry.

use crate::types::keyspace::{KEYSPACE_NAME_LEN_MAX, bare, check_name};
use crate::{
    BATCH_LEN_MAX, Batch, ENTRY_HEADER_LEN, EntryHeader, EntryKind, Error, KeyspaceId, Op, OpKind,
    Result,
};

const TAG_CREATE: u8 = 1;
const TAG_DROP: u8 = 2;
const TAG_RENAME: u8 = 3;
const TAG_INGEST: u8 = 4;

/// Adds any amount of data to any keyspaces in one step. The data is not in the entry itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ingest<'a> {
    /// The ranges in which keys may change, encoded as a batch that deletes them. The engine does
    /// not need them, but readers of the log do.
    pub ranges: &'a [u8],
    /// Where the data is.
    pub source: IngestSource<'a>,
}

/// The place of the data of an [`Ingest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IngestSource<'a> {
    /// Tables in the store's directory, which this manifest record describes. No other store can
    /// apply the entry.
    Tables(&'a [u8]),
    /// The rows that earlier entries have [staged](crate::stage_batch) in this keyspace. The entry
    /// drops it.
    Staged(KeyspaceId),
}

impl<'a> Ingest<'a> {
    /// Iterates over the ranges.
    pub fn ranges(&self) -> impl Iterator<Item = Op<'a>> + use<'a> {
        Batch::decode(self.ranges).flatten()
    }

    /// Iterates over the keyspaces that must exist when the entry is applied.
    pub fn keyspaces(&self) -> impl Iterator<Item = KeyspaceId> + use<'a> {
        let staging = match self.source {
            IngestSource::Staged(keyspace) => Some(keyspace),
            IngestSource::Tables(_) => None,
        };
        self.ranges().map(|range| range.keyspace).chain(staging)
    }

    /// Encodes the entry.
    ///
    /// # Errors
    ///
    /// [`Error::BatchLength`] if it would be longer than a batch may be.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let (keyspace, tables) = match self.source {
            IngestSource::Tables(tables) => (KeyspaceId::DEFAULT, tables),
            IngestSource::Staged(keyspace) => (keyspace, &[][..]),
        };
        let len = self.ranges.len() + tables.len();
        if len > BATCH_LEN_MAX {
            return Err(Error::BatchLength { len });
        }

        let ranges_len = u32::try_from(self.ranges.len()).expect("the length was checked");
        let body = [&ranges_len.to_le_bytes(), self.ranges, tables].concat();
        Ok(encode(TAG_INGEST, keyspace, &body))
    }

    fn decode(keyspace: KeyspaceId, body: &'a [u8]) -> Option<Self> {
        let (len, rest) = body.split_first_chunk()?;
        let (ranges, tables) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        // The default keyspace never stages rows, so its number means that the source is tables.
        let source = match keyspace {
            KeyspaceId::DEFAULT if !tables.is_empty() => IngestSource::Tables(tables),
            KeyspaceId::DEFAULT | KeyspaceId::FRAGMENTS => return None,
            _ if tables.is_empty() => IngestSource::Staged(keyspace),
            _ => return None,
        };

        let is_range = |op: Op<'_>| matches!(op.kind, OpKind::DeleteRange { .. });
        Batch::decode(ranges).all(|op| op.is_ok_and(is_range)).then_some(Self { ranges, source })
    }
}

/// The change of one keyspace's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rename<'a> {
    /// The keyspace.
    pub keyspace: KeyspaceId,
    /// The name that it must have.
    pub from: &'a str,
    /// Its new name, with its attributes.
    pub to: &'a str,
}

/// Renames one keyspace, or two at once so that they can swap their names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renaming<'a> {
    /// The first keyspace.
    pub first: Rename<'a>,
    /// The second keyspace, if there is one.
    pub second: Option<Rename<'a>>,
}

impl<'a> Renaming<'a> {
    /// Iterates over the keyspaces.
    pub fn iter(&self) -> impl Iterator<Item = Rename<'a>> {
        std::iter::once(self.first).chain(self.second)
    }

    /// Returns whether each keyspace has the expected name, and all names stay distinct. `find`
    /// looks up a keyspace by name. The default keyspace cannot be renamed.
    pub fn is_possible(&self, find: impl Fn(&str) -> Option<KeyspaceId>) -> bool {
        let is_renamed = |id| self.iter().any(|rename| rename.keyspace == id);
        let is_valid = |Rename { keyspace, from, to }| {
            find(from) == Some(keyspace) && find(to).is_none_or(is_renamed)
        };
        let is_apart = |second: Rename<'_>| {
            second.keyspace != self.first.keyspace && bare(second.to) != bare(self.first.to)
        };
        !is_renamed(KeyspaceId::DEFAULT)
            && self.iter().all(is_valid)
            && self.second.is_none_or(is_apart)
    }

    /// Encodes the entry.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidOption`] if a name is empty or too long.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let mut entry = EntryHeader::of_kind(EntryKind::KEYSPACE).encode().to_vec();
        entry.push(TAG_RENAME);
        for Rename { keyspace, from, to } in self.iter() {
            entry.extend_from_slice(&keyspace.0.to_le_bytes());
            for name in [from, to] {
                check_name(name)?;
                entry.push(u8::try_from(name.len()).expect("the length was checked"));
                entry.extend_from_slice(name.as_bytes());
            }
        }
        Ok(entry)
    }

    fn decode(mut input: &'a [u8]) -> Option<Self> {
        let first = take_rename(&mut input)?;
        let second = if input.is_empty() { None } else { Some(take_rename(&mut input)?) };
        input.is_empty().then_some(Self { first, second })
    }
}

fn take_rename<'a>(input: &mut &'a [u8]) -> Option<Rename<'a>> {
    let keyspace = KeyspaceId(u32::from_le_bytes(input.split_off(..4)?.try_into().ok()?));
    let mut take_name = || {
        let len = usize::from(*input.split_off_first()?);
        std::str::from_utf8(input.split_off(..len)?).ok().filter(|name| !name.is_empty())
    };
    Some(Rename { keyspace, from: take_name()?, to: take_name()? })
}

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
    /// Renames keyspaces, if that is possible.
    Rename(Renaming<'a>),
    /// Ingests data.
    Ingest(Ingest<'a>),
}

/// Decodes the command of a `KEYSPACE` entry.
///
/// # Errors
///
/// [`Error::Malformed`] if it is invalid.
pub fn decode(command: &[u8]) -> Result<Decoded<'_>> {
    let malformed = |reason: &str| Error::malformed("keyspace entry", reason);
    let Some((header, name)) = command.split_first_chunk::<5>() else {
        return Err(malformed("it is shorter than 5 bytes"));
    };
    let keyspace = KeyspaceId(u32::from_le_bytes([header[1], header[2], header[3], header[4]]));
    match header[0] {
        TAG_CREATE => {
            let name = std::str::from_utf8(name).map_err(|_| malformed("the name is not UTF-8"))?;
            match name.len() {
                1..=KEYSPACE_NAME_LEN_MAX => Ok(Decoded::Create(name)),
                _ => Err(malformed("the name must have 1 to 255 bytes")),
            }
        }
        TAG_DROP => Ok(Decoded::Drop(keyspace)),
        TAG_RENAME => Renaming::decode(&command[1..])
            .map(Decoded::Rename)
            .ok_or_else(|| malformed("it does not have one or two pairs of valid names")),
        TAG_INGEST => Ingest::decode(keyspace, name)
            .map(Decoded::Ingest)
            .ok_or_else(|| malformed("it does not have valid ranges and one source")),
        _ => Err(malformed("its tag is unknown")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ingestion_has_a_fixed_encoding() {
        let ranges = b"\x03\x07\0\0\0\0\0\0\0\0\0\0\0";
        for (source, keyspace, tables) in [
            (IngestSource::Staged(KeyspaceId(9)), 9, &b""[..]),
            (IngestSource::Tables(b"record"), 0, b"record"),
        ] {
            let ingest = Ingest { ranges, source };
            let command = [&[4, keyspace, 0, 0, 0, 13, 0, 0, 0], &ranges[..], tables].concat();
            assert_eq!(ingest.encode().unwrap()[ENTRY_HEADER_LEN..], command);
            assert_eq!(decode(&command).unwrap(), Decoded::Ingest(ingest));
        }
    }

    #[test]
    fn a_renaming_has_a_fixed_encoding() {
        let first = Rename { keyspace: KeyspaceId(2), from: "a", to: "b\0+" };
        let second = Some(Rename { keyspace: KeyspaceId(3), from: "b", to: "a" });
        let entry = Renaming { first, second }.encode().unwrap();

        let command = &entry[ENTRY_HEADER_LEN..];
        assert_eq!(command, b"\x03\x02\0\0\0\x01a\x03b\0+\x03\0\0\0\x01b\x01a");
        assert_eq!(decode(command).unwrap(), Decoded::Rename(Renaming { first, second }));
        assert!(decode(&command[..command.len() - 1]).is_err());
    }
}
