//! The encoding of manifest records.
//!
//! An `Edit` is like RocksDB's `VersionEdit`. A manifest file starts with a *base*, which is a
//! series of edits that describe the whole state, and each flush or compaction appends more.
//!
//! ```text
//! 0        8          16        24      25    32           40        48      52      56      60
//! +--------+----------+---------+-------+-----+------------+---------+-------+------+-------+---
//! | number | sequence | durable | flags | 0   | next table | flushed | state | key- | added | ...
//! |        |          |         |       |     |            |         | len   |spaces|       |
//! +--------+----------+---------+-------+-----+------------+---------+-------+------+-------+---
//! ```
//!
//! The manifest number and the sequence number are part of the payload, so the checksum covers the
//! record's position. A stale or misdirected record is therefore detected. `durable` is the last
//! record known to be durable when this one was written, which distinguishes a torn tail from
//! corruption. A *marker* ends after the flags and changes nothing.
//!
//! An edit continues with the count of removed tables (4), the machine state, and five lists.
//! Numbers have 8 bytes unless a size is given, and each of the last two lists starts with its
//! count (4):
//!
//! ```text
//! keyspace   | id (4) | name len (4) | created | dropped | name |
//! added      | number | number in the file | level (4) | crc32 (4) | size | cells | tombstones |
//!            | index min | index max | purged | digest | pointed-to bytes | trimmed bytes | keys |
//! removed    | number | level |
//! usage      | number of the value file | bytes | garbage |
//! tombstone  | index, or 0 to clear the range | keys |
//! keys       | first len (4) | second len (4) | first full key | second full key |
//! ```
//!
//! Level 12 holds the value files. An edit that removes a table and adds it again moves it, or
//! *trims* it: a higher smallest key records that a compaction has merged the start of the file.

use super::VALUES;
use super::replay::NUMBER_MAX;

use crate::table::{TableId, TableMeta, Written};
use crate::types::bytes::Bytes;
use crate::types::key::{FullRange, KEYSPACE_LEN};
use crate::types::keyspace::{FORMER_NAMES_MAX, KEYSPACE_NAME_LEN_MAX, Keyspace};
use crate::types::range_tombstones::RangeTombstone;
use crate::value::garbage::Usage;
use crate::{Index, KEY_LEN_MAX, KeyspaceId};

const FLAG_MARKER: u8 = 1;
const FLAG_FLUSHED: u8 = 2;
/// The length of the prefix that every payload has.
const PREFIX_LEN: usize = 32;
/// The maximum length of a state machine's state. It leaves room above the documented limit of
/// [`StateMachine::state`](crate::StateMachine::state).
pub(crate) const MACHINE_STATE_LEN_MAX: usize = 8 << 20;
/// An upper bound on the size of a value file, low enough that sums cannot overflow.
const USAGE_BYTES_MAX: u64 = 1 << 40;
/// The maximum length of a full key, in bytes.
const FULL_KEY_LEN_MAX: usize = KEYSPACE_LEN + KEY_LEN_MAX;
/// The maximum number of tables, range tombstones or keyspaces in one edit of a base. It keeps a
/// record far below the payload limit even with the longest keys.
pub(super) const ITEMS_PER_EDIT: usize = 256;
/// The maximum size of the range tombstones and keyspaces in an appended edit, in bytes.
const APPENDED_SIZE_MAX: usize = 8 << 20;

/// The position of a record in the sequence of manifests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordPosition {
    /// The number of the manifest file.
    pub number: u64,
    /// The sequence number of the record, which continues from one manifest to the next.
    pub sequence: u64,
}

/// The progress that a flush records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Flushed {
    /// All entries up to this index are in tables.
    pub index: Index,
    /// The state machine's state as of that index.
    pub machine_state: Vec<u8>,
}

/// An atomic change to the set of files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Edit {
    /// A number above that of every table created so far.
    pub next_table: u64,
    /// The new flushed index, if it changes.
    pub flushed: Option<Flushed>,
    /// The keyspaces created, renamed or dropped since the previous flush.
    pub keyspaces: Vec<Keyspace>,
    /// The removed tables, with their levels. Removals take effect before additions.
    pub removed: Vec<(u8, TableId)>,
    /// The added tables, with their levels.
    pub added: Vec<(u8, TableMeta)>,
    /// The usage of each added value file and of each one whose garbage grew.
    pub usage: Vec<(TableId, Usage)>,
    /// The range tombstones to set, and the ranges to clear of them, in order.
    pub range_tombstones: Vec<RangeTombstone>,
}

/// A decoded manifest record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    /// The position that the record was written for.
    pub position: RecordPosition,
    /// The last record known to be durable when this one was written.
    pub durable: u64,
    /// The edit, or `None` for a marker, which only records `durable`.
    pub edit: Option<Edit>,
}

/// Encodes a marker.
pub(crate) fn encode_marker(position: RecordPosition, durable: u64) -> Vec<u8> {
    prefix(position, durable, FLAG_MARKER)
}

fn prefix(position: RecordPosition, durable: u64, flags: u8) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256);
    put_u64s(&mut bytes, &[position.number, position.sequence, durable]);
    bytes.push(flags);
    bytes.resize(PREFIX_LEN, 0);
    bytes
}

fn put_u64s(bytes: &mut Vec<u8>, numbers: &[u64]) {
    bytes.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
}

fn put_count(bytes: &mut Vec<u8>, count: usize) {
    let count = u32::try_from(count).expect("counts and lengths of an edit are far below 2^32");
    bytes.extend_from_slice(&count.to_le_bytes());
}

/// Writes the lengths of two keys, and then the keys.
fn put_bounds(bytes: &mut Vec<u8>, keys: [&[u8]; 2]) {
    for key in &keys {
        put_count(bytes, key.len());
    }
    for key in &keys {
        bytes.extend_from_slice(key);
    }
}

impl Edit {
    /// Adds the output of a flush or compaction to `level`. The output holds no cell that a range
    /// deletion up to the index `purged` hides. A new value file starts without garbage.
    pub(crate) fn add(&mut self, level: u8, written: Written<'_>, purged: Index) {
        for table in written.tables {
            self.added.push((level, TableMeta { purged, ..table.clone() }));
            if level == VALUES {
                assert_eq!(written.tables.len(), 1, "one value file is written at a time");
                self.usage.push((table.id, Usage { bytes: written.bytes, garbage: 0 }));
            }
        }
    }

    /// Returns the added tables.
    pub(crate) fn tables(&self) -> Vec<TableMeta> {
        self.added.iter().map(|(_, table)| table.clone()).collect()
    }

    /// Returns whether the edit might exceed the size limit of a record.
    pub(crate) fn is_large(&self) -> bool {
        let tombstones: usize = self.range_tombstones.iter().map(RangeTombstone::size).sum();
        let keyspaces = self.name_count() * KEYSPACE_NAME_LEN_MAX;
        self.added.len() > ITEMS_PER_EDIT || tombstones + keyspaces > APPENDED_SIZE_MAX
    }

    /// Returns the number of present and former names of its keyspaces.
    fn name_count(&self) -> usize {
        self.keyspaces.iter().map(|keyspace| 1 + keyspace.former.len()).sum()
    }

    /// Encodes the edit as the payload of a record.
    pub(crate) fn encode(&self, position: RecordPosition, durable: u64) -> Vec<u8> {
        let flags = if self.flushed.is_some() { FLAG_FLUSHED } else { 0 };
        let mut bytes = prefix(position, durable, flags);
        let (index, state) = match &self.flushed {
            Some(flushed) => (flushed.index, flushed.machine_state.as_slice()),
            None => (Index(0), &[][..]),
        };

        put_u64s(&mut bytes, &[self.next_table, index.0]);
        for count in [state.len(), self.name_count(), self.added.len(), self.removed.len()] {
            put_count(&mut bytes, count);
        }
        bytes.extend_from_slice(state);

        for keyspace in &self.keyspaces {
            // Each former name follows its keyspace as an item of its own, whose `created` field
            // holds the index of the renaming. A `dropped` field of 0 means none.
            let present =
                (&keyspace.name, [keyspace.created, keyspace.dropped.unwrap_or_default()]);
            let former = keyspace.former.iter().map(|(index, name)| (name, [*index, Index(0)]));
            for (name, indexes) in std::iter::once(present).chain(former) {
                bytes.extend_from_slice(&keyspace.id.0.to_le_bytes());
                put_count(&mut bytes, name.len());
                put_u64s(&mut bytes, &indexes.map(|index| index.0));
                bytes.extend_from_slice(name.as_bytes());
            }
        }

        for (level, table) in &self.added {
            put_u64s(&mut bytes, &[table.id.0, table.written_as.0]);
            bytes.extend_from_slice(&u32::from(*level).to_le_bytes());
            bytes.extend_from_slice(&table.checksum.to_le_bytes());
            put_u64s(&mut bytes, &[table.size, table.cells, table.tombstones]);
            put_u64s(&mut bytes, &[table.index_min.0, table.index_max.0, table.purged.0]);
            put_u64s(&mut bytes, &[table.digest, table.pointed, table.trimmed]);
            put_bounds(&mut bytes, [&table.smallest, &table.largest]);
        }

        for (level, id) in &self.removed {
            put_u64s(&mut bytes, &[id.0, u64::from(*level)]);
        }

        put_count(&mut bytes, self.usage.len());
        for (id, usage) in &self.usage {
            put_u64s(&mut bytes, &[id.0, usage.bytes, usage.garbage]);
        }

        put_count(&mut bytes, self.range_tombstones.len());
        for RangeTombstone { range, index } in &self.range_tombstones {
            put_u64s(&mut bytes, &[index.0]);
            put_bounds(&mut bytes, [&range.start, &range.end]);
        }

        bytes
    }
}

/// Decodes the payload of a record.
///
/// # Errors
///
/// A description of the problem, for a corruption report.
pub(crate) fn decode(payload: &[u8]) -> Result<Record, String> {
    let mut input = Input { bytes: payload, offset: 0 };
    let position = RecordPosition { number: input.u64()?, sequence: input.u64()? };
    let durable = input.u64()?;
    if position.sequence > NUMBER_MAX {
        return Err(format!("record number {}, which is out of range", position.sequence));
    }
    if durable >= position.sequence {
        let sequence = position.sequence;
        return Err(format!("record {sequence}, whose durable sequence number is too high"));
    }
    let flags = input.take(1)?[0];
    if input.take(7)?.iter().any(|byte| *byte != 0) {
        return Err("a reserved byte that is not zero".into());
    }
    let edit = match flags {
        FLAG_MARKER => None,
        0 | FLAG_FLUSHED => Some(decode_edit(&mut input, flags)?),
        _ => return Err(format!("unknown flags {flags:#04x}")),
    };
    if input.offset != payload.len() {
        return Err(format!("{} bytes after the end", payload.len() - input.offset));
    }
    Ok(Record { position, durable, edit })
}

fn decode_edit(input: &mut Input<'_>, flags: u8) -> Result<Edit, String> {
    let is_flushed = flags & FLAG_FLUSHED != 0;
    let next_table = input.u64()?;
    let index = Index(input.u64()?);
    let state_len = input.len(MACHINE_STATE_LEN_MAX)?;
    let [keyspaces, added, removed] = [input.u32()?, input.u32()?, input.u32()?];
    let machine_state = input.take(state_len)?.to_vec();
    if !is_flushed && (index.0 != 0 || state_len != 0) {
        return Err("a flushed index without its flag".into());
    }

    Ok(Edit {
        next_table,
        flushed: is_flushed.then_some(Flushed { index, machine_state }),
        keyspaces: with_former_names(input.list(keyspaces, decode_keyspace)?)?,
        added: input.list(added, decode_table)?,
        removed: input.list(removed, decode_removal)?,
        usage: input.u32().and_then(|count| input.list(count, decode_usage))?,
        range_tombstones: input
            .u32()
            .and_then(|count| input.list(count, decode_range_tombstone))?,
    })
}

fn decode_removal(input: &mut Input<'_>) -> Result<(u8, TableId), String> {
    let id = TableId(input.u64()?);
    Ok((level(input.u64()?)?, id))
}

fn decode_range_tombstone(input: &mut Input<'_>) -> Result<RangeTombstone, String> {
    let index = Index(input.u64()?);
    // A bound may be the successor of the longest key.
    let [start, end] = input.bounds(FULL_KEY_LEN_MAX + 1)?;
    if start >= end || start.len().min(end.len()) < KEYSPACE_LEN {
        return Err("a range tombstone with bounds that are too short or in the wrong order".into());
    }
    Ok(RangeTombstone { range: FullRange { start, end }, index })
}

fn decode_usage(input: &mut Input<'_>) -> Result<(TableId, Usage), String> {
    let id = TableId(input.u64()?);
    let usage = Usage { bytes: input.u64()?, garbage: input.u64()? };
    if usage.garbage > usage.bytes || usage.bytes > USAGE_BYTES_MAX {
        return Err(format!("value file {id} with impossible usage totals {usage:?}"));
    }
    Ok((id, usage))
}

fn decode_keyspace(input: &mut Input<'_>) -> Result<Keyspace, String> {
    let id = KeyspaceId(input.u32()?);
    let name_len = input.len(KEYSPACE_NAME_LEN_MAX)?;
    let created = Index(input.u64()?);
    let dropped = Some(Index(input.u64()?)).filter(|index| index.0 != 0);
    let name = String::from_utf8(input.take(name_len)?.to_vec())
        .map_err(|_| "a keyspace name that is not UTF-8".to_owned())?;
    Ok(Keyspace { id, name, created, dropped, former: Vec::new() })
}

/// A former name is encoded as a further item with the same keyspace number. This attaches such
/// items to their keyspace.
fn with_former_names(items: Vec<Keyspace>) -> Result<Vec<Keyspace>, String> {
    let mut keyspaces: Vec<Keyspace> = Vec::new();
    for item in items {
        let Some(keyspace) = keyspaces.last_mut().filter(|last| last.id == item.id) else {
            keyspaces.push(item);
            continue;
        };

        let since = keyspace.former.last().map_or(keyspace.created, |(index, _)| *index);
        let has_room = keyspace.former.len() < FORMER_NAMES_MAX;
        if item.created <= since || item.dropped.is_some() || !has_room {
            return Err(format!("keyspace {} with an invalid former name", item.id.0));
        }
        keyspace.former.push((item.created, item.name));
    }
    Ok(keyspaces)
}

fn decode_table(input: &mut Input<'_>) -> Result<(u8, TableMeta), String> {
    let id = TableId(input.u64()?);
    let written_as = TableId(input.u64()?);
    let level = level(u64::from(input.u32()?))?;
    let mut table = TableMeta {
        id,
        written_as,
        checksum: input.u32()?,
        size: input.u64()?,
        cells: input.u64()?,
        tombstones: input.u64()?,
        index_min: Index(input.u64()?),
        index_max: Index(input.u64()?),
        purged: Index(input.u64()?),
        digest: input.u64()?,
        pointed: input.u64()?,
        trimmed: input.u64()?,
        ..TableMeta::default()
    };
    // A table may be trimmed at the successor of the longest key.
    [table.smallest, table.largest] = input.bounds(FULL_KEY_LEN_MAX + 1)?;

    if table.smallest > table.largest
        || ![table.index_min, table.index_max, table.purged].is_sorted()
    {
        return Err(format!("table {id} with bounds in the wrong order"));
    }
    if table.smallest.len().min(table.largest.len()) < KEYSPACE_LEN {
        return Err(format!("table {id} with a key that is too short"));
    }
    if table.trimmed > table.size || table.trimmed > 0 && level == VALUES {
        return Err(format!("table {id}, which cannot be trimmed by {} bytes", table.trimmed));
    }
    Ok((level, table))
}

/// Bytes being decoded.
struct Input<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Input<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], String> {
        let rest = &self.bytes[self.offset..];
        let Some(taken) = rest.get(..len) else {
            let offset = self.offset;
            let left = rest.len();
            return Err(format!("only {left} bytes at offset {offset} for a field of {len}"));
        };
        self.offset += len;
        Ok(taken)
    }

    fn u32(&mut self) -> Result<u32, String> {
        Ok(Bytes(self.take(4)?).u32(0))
    }

    fn u64(&mut self) -> Result<u64, String> {
        Ok(Bytes(self.take(8)?).u64(0))
    }

    fn list<T>(
        &mut self,
        count: u32,
        item: fn(&mut Self) -> Result<T, String>,
    ) -> Result<Vec<T>, String> {
        (0..count).map(|_| item(self)).collect()
    }

    /// Reads the lengths of two keys, and then the keys.
    fn bounds(&mut self, len_max: usize) -> Result<[Vec<u8>; 2], String> {
        let [first, second] = [self.len(len_max)?, self.len(len_max)?];
        Ok([self.take(first)?.to_vec(), self.take(second)?.to_vec()])
    }

    fn len(&mut self, len_max: usize) -> Result<usize, String> {
        let len = self.u32()?;
        match usize::try_from(len) {
            Ok(len) if len <= len_max => Ok(len),
            _ => Err(format!("a length of {len}, which exceeds the limit of {len_max}")),
        }
    }
}

fn level(level: u64) -> Result<u8, String> {
    match u8::try_from(level) {
        Ok(level) if level <= VALUES => Ok(level),
        _ => Err(format!("level {level}, which is outside the range 0 to {VALUES}")),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn sample() -> Edit {
        let table = TableMeta {
            id: TableId(7),
            written_as: TableId(5),
            size: 4096,
            checksum: 0x1234_5678,
            digest: 0x0123_4567_89ab_cdef,
            smallest: vec![0, 0, 0, 0, b'a'],
            largest: vec![0, 0, 0, 1, b'z'],
            index_min: Index(3),
            index_max: Index(41),
            cells: 39,
            tombstones: 2,
            pointed: 7600,
            trimmed: 9,
            purged: Index(41),
        };
        let keyspace = Keyspace {
            id: KeyspaceId(1),
            name: "users".into(),
            created: Index(5),
            dropped: Some(Index(40)),
            former: Vec::new(),
        };
        let range = |start: &[u8], end: &[u8]| {
            FullRange::new(KeyspaceId::DEFAULT, &crate::Range::half_open(start, Some(end)))
        };
        Edit {
            next_table: 8,
            flushed: Some(Flushed { index: Index(41), machine_state: b"state".to_vec() }),
            keyspaces: vec![keyspace],
            removed: vec![(0, TableId(2)), (1, TableId(3))],
            added: vec![(1, table)],
            usage: Vec::new(),
            range_tombstones: vec![
                RangeTombstone { range: range(b"a", b"m"), index: Index(39) },
                RangeTombstone::none_in(range(b"c", b"e")),
            ],
        }
    }

    /// Returns an edit that adds value file `id` for the entries `first..=last`.
    pub(crate) fn value_file(id: u64, first: u64, last: u64) -> Edit {
        let (id, index_min, index_max) = (TableId(id), Index(first), Index(last));
        let table = TableMeta {
            id,
            index_min,
            index_max,
            pointed: 0,
            trimmed: 0,
            ..sample().added.remove(0).1
        };
        Edit {
            next_table: id.0 + 1,
            added: vec![(VALUES, table)],
            usage: vec![(id, Usage { bytes: 5000, garbage: 1200 })],
            ..Edit::default()
        }
    }

    #[test]
    fn edits_round_trip_and_truncations_are_rejected() {
        let position = RecordPosition { number: 3, sequence: 17 };
        for edit in [sample(), value_file(9, 3, 20), Edit::default()] {
            let bytes = edit.encode(position, 12);
            let edit = Some(edit);
            assert_eq!(decode(&bytes).unwrap(), Record { position, durable: 12, edit });
            for end in 0..bytes.len() {
                assert!(decode(&bytes[..end]).is_err(), "cut at {end}");
            }
        }
        let record = Record { position, durable: 16, edit: None };
        assert_eq!(decode(&encode_marker(position, 16)).unwrap(), record);
    }

    /// Regression: `inspect` overflowed when it incremented such a sequence number.
    #[test]
    fn out_of_range_sequence_number_is_rejected() {
        let position = RecordPosition { number: 3, sequence: u64::MAX };
        assert!(decode(&encode_marker(position, 2)).unwrap_err().contains("out of range"));
    }

    #[test]
    fn no_flipped_bit_makes_the_decoder_panic() {
        let bytes = sample().encode(RecordPosition { number: 3, sequence: 17 }, 16);
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            let _ = decode(&corrupt);
        }
    }
}
