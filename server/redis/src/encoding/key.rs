//! The keys under which rows are stored in the engine.
//!
//! ```text
//! 0       4      6          14
//! +-------+------+----------+----------+
//! | epoch | slot | hash     | user key |      the data key, in the default keyspace
//! +-------+------+----------+----------+
//!
//! 0           8
//! +-----------+----------+
//! | expire_ms | data key |                    in the keyspace `expiry`
//! +-----------+----------+
//!
//! 0           8
//! +-----------+----------+
//! | id        | row key  |                    in the keyspace `elements`
//! +-----------+----------+
//! ```
//!
//! All numbers are big-endian, so that keys sort numerically. The epoch identifies the
//! [database](super::databases). The slot is the hash slot of Redis Cluster in a sharded database,
//! and elsewhere 0 unless a [rule](crate::slots) gives the key another. The hash is SipHash-1-3
//! with a zero key, which spreads keys evenly for `SCAN` and `RANDOMKEY`.
//!
//! The upper 14 bits of a collection's id are the slot of its head. A run of slots is therefore one
//! range of heads and one range of elements.
//!
//! A `SCAN` cursor is a position in this order: the 14 bits of the slot, followed by the upper 39
//! bits of the hash. The server keeps no state between calls. A key that exists during a whole scan
//! is never missed, however many other keys come and go.

use std::ops::RangeInclusive;

use siphasher::sip::SipHasher13;
use strandline_engine::{KeyspaceId, Range};

use super::number::{ordered, split_ordered};
use super::slot::SLOT_COUNT;
use super::{DATA, ELEMENTS};

/// The number of bytes in a data key before the user key.
pub const PREFIX_LEN: usize = 14;
/// The length of the epoch in bytes.
pub const EPOCH_LEN: usize = 4;
/// The offset at which the slot ends and the hash starts.
pub const SLOT_END: usize = EPOCH_LEN + 2;
/// The number of bytes in an expiry key before the data key.
pub const EXPIRY_LEN: usize = 8;
/// The number of bytes in an element key before the row key.
pub const ID_LEN: usize = 8;
/// The maximum length of a user key: the engine's limit minus both prefixes.
pub const USER_KEY_LEN_MAX: usize = strandline_engine::KEY_LEN_MAX - PREFIX_LEN - EXPIRY_LEN;

/// The number of bits of a collection id below its slot.
const COUNTER_BITS: u32 = 50;
/// Added to an id in the garbage queue if the collection is alive, and only some of its rows are
/// garbage. No id has this bit.
pub const PARTIAL_GARBAGE: u64 = 1 << (COUNTER_BITS - 1);

/// The key of the row that a collection has while some of its rows wait for deletion.
pub(crate) const TASK_COUNT_KEY: &[u8] = b"x";

/// The number of low hash bits that a cursor omits.
const CURSOR_HASH_SHIFT: u32 = 25;
/// The number of hash bits in a cursor.
const CURSOR_HASH_BITS: u32 = 64 - CURSOR_HASH_SHIFT;

/// The greatest cursor. Cursors have 53 bits because some clients store them in a double.
pub const CURSOR_MAX: u64 = (1 << 53) - 1;

/// Replaces the contents of `into` with the data key of `user_key`.
pub fn write_data_key(into: &mut Vec<u8>, epoch: u32, slot: u16, user_key: &[u8]) {
    into.clear();
    into.reserve(PREFIX_LEN + user_key.len());
    into.extend_from_slice(&slot_prefix(epoch, slot));
    into.extend_from_slice(&ordered(hash_of(user_key)));
    into.extend_from_slice(user_key);
}

/// Returns the data key of `user_key`.
pub fn data_key(epoch: u32, slot: u16, user_key: &[u8]) -> Vec<u8> {
    let mut key = Vec::new();
    write_data_key(&mut key, epoch, slot, user_key);
    key
}

/// Replaces the slot in a data key.
pub(crate) fn set_slot(data_key: &mut [u8], slot: u16) {
    let prefix = slot_prefix(epoch_of(data_key), slot);
    data_key[..SLOT_END].copy_from_slice(&prefix);
}

/// Returns the key of the expiry row for a data key.
pub fn expiry_key(expire_ms: u64, data_key: &[u8]) -> Vec<u8> {
    [&ordered(expire_ms), data_key].concat()
}

/// Returns the key of a row of the collection `id`.
pub fn element_key(id: u64, row_key: &[u8]) -> Vec<u8> {
    [&ordered(id), row_key].concat()
}

/// Calls `action` with an [`element_key`], and allocates nothing if that is short.
#[inline]
pub(crate) fn with_element_key<T>(id: u64, row_key: &[u8], action: impl FnOnce(&[u8]) -> T) -> T {
    let mut buffer = [0; 64];
    let Some(key) = buffer.get_mut(..ID_LEN + row_key.len()) else {
        return action(&element_key(id, row_key));
    };
    key[..ID_LEN].copy_from_slice(&ordered(id));
    key[ID_LEN..].copy_from_slice(row_key);
    action(key)
}

/// Returns the key of a position in the garbage queue, which is stored under the reserved id 0.
pub fn garbage_key(position: u64) -> Vec<u8> {
    element_key(0, &ordered(position))
}

/// The prefix of the rows that list the ids of a large result while it is being logged.
pub const UNFINISHED_PREFIX: &[u8] = b"\0\0\0\0\0\0\0\0unfinished";

/// The prefix of the rows of the function libraries.
pub const FUNCTIONS_PREFIX: &[u8] = b"\0\0\0\0\0\0\0\0functions";

/// Returns the id of a collection.
///
/// # Panics
///
/// If `counter` has more than 49 bits.
pub fn collection_id(slot: u16, counter: u64) -> u64 {
    assert!(counter < PARTIAL_GARBAGE, "there are fewer than 2^49 large collections");
    u64::from(slot) << COUNTER_BITS | counter
}

/// Returns the slot in a `SCAN` cursor of at most [`CURSOR_MAX`].
pub fn slot_of_cursor(cursor: u64) -> u16 {
    (cursor >> CURSOR_HASH_BITS) as u16
}

/// Returns the `SCAN` cursor at the start of a slot.
pub fn cursor_of_slot(slot: u16) -> u64 {
    u64::from(slot) << CURSOR_HASH_BITS
}

/// Returns the slot in a collection id.
pub fn slot_of_id(id: u64) -> u16 {
    (id >> COUNTER_BITS) as u16
}

/// Returns the slot in a data key.
pub fn slot_in(data_key: &[u8]) -> u16 {
    u16::from_le_bytes([data_key[EPOCH_LEN + 1], data_key[EPOCH_LEN]])
}

/// Returns the slot of a head or an element row, and `None` for any other row.
pub fn slot_of_row(keyspace: KeyspaceId, key: &[u8]) -> Option<u16> {
    match keyspace {
        DATA => Some(slot_in(key)),
        ELEMENTS => split_ordered(key).filter(|(id, _)| *id != 0).map(|(id, _)| slot_of_id(id)),
        _ => None,
    }
}

/// Returns the range of the heads of `slots` in an epoch.
pub fn head_range(epoch: u32, slots: RangeInclusive<u16>) -> Range {
    let start_of = |slot| slot_prefix(epoch, slot);
    Range::half_open(&start_of(*slots.start()), Some(&start_of(slots.end() + 1)))
}

/// Returns the range of the element rows of `slots`.
pub fn element_range(slots: RangeInclusive<u16>) -> Range {
    // Counters start at 1, which leaves out the garbage queue.
    let start_of = |slot| ordered(collection_id(slot, 1));
    let end = Some(slots.end() + 1).filter(|end| *end < SLOT_COUNT).map(start_of);
    Range::half_open(&start_of(*slots.start()), end.as_ref().map(|end| &end[..]))
}

/// Returns the user key in a data key.
pub fn user_key(data_key: &[u8]) -> &[u8] {
    &data_key[PREFIX_LEN..]
}

/// Returns the epoch in a data key.
pub fn epoch_of(data_key: &[u8]) -> u32 {
    u32::from_le_bytes(*data_key.first_chunk().expect("a data key has its prefix")).swap_bytes()
}

/// Returns the prefix of all data keys of an epoch.
pub fn epoch_prefix(epoch: u32) -> Vec<u8> {
    slot_prefix(epoch, 0)[..EPOCH_LEN].to_vec()
}

/// Returns the prefix of the data keys of one slot.
pub(crate) fn slot_prefix(epoch: u32, slot: u16) -> [u8; SLOT_END] {
    let [_, _, prefix @ ..] = ordered(u64::from(epoch) << 16 | u64::from(slot));
    prefix
}

/// Returns the hash in a data key.
pub fn hash_in(data_key: &[u8]) -> u64 {
    split_ordered(&data_key[SLOT_END..]).expect("a data key has its prefix").0
}

/// Splits an expiry key into the expiry time and the data key.
pub fn split_expiry_key(key: &[u8]) -> (u64, &[u8]) {
    split_ordered(key).expect("an expiry key starts with a time")
}

/// Returns the cursor that points at a data key.
pub fn cursor_of(data_key: &[u8]) -> u64 {
    cursor_of_slot(slot_in(data_key)) | hash_in(data_key) >> CURSOR_HASH_SHIFT
}

/// Returns the smallest possible data key at or after `cursor` in an epoch.
pub fn cursor_start(epoch: u32, cursor: u64) -> Vec<u8> {
    let prefix = slot_prefix(epoch, slot_of_cursor(cursor));
    [&prefix[..], &ordered(cursor << CURSOR_HASH_SHIFT)].concat()
}

/// Returns SipHash-1-3 of `bytes` with a zero key.
pub fn hash_of(bytes: &[u8]) -> u64 {
    SipHasher13::new().hash(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_function_never_changes() {
        assert_eq!(hash_of(b"strandline"), 10_616_962_094_494_991_445);
    }

    #[test]
    fn data_keys_are_ordered_by_epoch_slot_and_hash() {
        let key = data_key(0x0102_0304, 0x2f96, b"foo");
        assert_eq!(&key[..6], [1, 2, 3, 4, 0x2f, 0x96]);
        assert_eq!((epoch_of(&key), user_key(&key)), (0x0102_0304, &b"foo"[..]));
        let expiry = expiry_key(77, &key);
        assert_eq!(split_expiry_key(&expiry), (77, &key[..]));
    }

    #[test]
    fn a_cursor_leads_back_to_its_key() {
        for number in 0..1000u32 {
            let key = data_key(3, (number * 16) as u16, &number.to_le_bytes());
            let cursor = cursor_of(&key);
            assert!(cursor <= CURSOR_MAX, "some clients store cursors in a double");
            let start = cursor_start(3, cursor);
            assert!(start <= key);
            assert_eq!(cursor_of(&start), cursor);
            assert!(cursor_start(3, cursor + 1) > key);
        }
    }
}
