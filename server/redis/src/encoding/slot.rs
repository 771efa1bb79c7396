//! The hash slot of a key, as in Redis Cluster: CRC16 of the key or of its hash tag.
//!
//! The hash tag is the text between the first `{` and the next `}`, unless that is empty. Keys with
//! the same tag share a slot.

use crc::{CRC_16_XMODEM, Crc};

/// The number of hash slots.
pub const SLOT_COUNT: u16 = 1 << 14;

static CHECKSUM: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);

/// Returns the hash slot of a user key.
pub fn slot_of(key: &[u8]) -> u16 {
    checksum_of(tag(key)) % SLOT_COUNT
}

/// Returns the CRC16 of `bytes`.
pub(crate) fn checksum_of(bytes: &[u8]) -> u16 {
    CHECKSUM.checksum(bytes)
}

fn tag(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|byte| *byte == b'{') else { return key };
    let rest = &key[open + 1..];
    match rest.iter().position(|byte| *byte == b'}') {
        None | Some(0) => key,
        Some(close) => &rest[..close],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_those_of_redis_cluster() {
        assert_eq!(slot_of(b"123456789"), 0x31c3);
        assert_eq!(slot_of(b"foo"), 12182);
        assert_eq!(slot_of(b""), 0);
        assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"{user1000}.followers"));
        assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"user1000"));
        assert_ne!(slot_of(b"foo{}{bar}"), slot_of(b"bar"));
        assert_eq!(slot_of(b"foo{{bar}}zap"), slot_of(b"{bar"));
    }
}
