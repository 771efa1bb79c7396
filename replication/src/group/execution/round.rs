//! The log entry of a round of the [executor](crate::group::Executor).
//!
//! A *round* is a batch of requests that the leader has executed together. Its entry holds their
//! changes. `Execution` builds the entry, and `GroupMachine` splits it on each replica.
//!
//! ```text
//! | entry header | count (4) | forwarded reply ... | command |
//!
//! forwarded reply: | id (8) | executed (4) | length (4) | replies |
//! ```
//!
//! The command belongs to the machine. The replies let a follower answer the proposals that it
//! forwarded even if the leader dies after the commit. Replies that are too long are omitted, and
//! their length is `u32::MAX`. All numbers are little-endian.

use strandline_engine::{EntryHeader, EntryKind, Error, Result};

use crate::group::proposals::ForwardedReply;
pub use crate::raft::storage::log::READING_ROUND;

/// The kind of these entries, unless applying one reads the store. Such an entry has the kind
/// [`READING_ROUND`].
pub const ROUND: EntryKind = EntryKind(22);

/// The replies to one proposal are omitted if they are longer than this. If the leader then fails,
/// the proposal's outcome is unknown, so a large value that it has popped from a list is lost.
const REPLIES_LEN_MAX: usize = 4 << 20;
/// Replies up to this length are *short*, and others are *long*. While disk space is low, long
/// replies are omitted, so that a deletion is not refused because of the size of its reply.
const SHORT_REPLIES_LEN_MAX: usize = 64 << 10;
/// Further long replies are omitted once the entry has this length, before its command.
const LONG_PREFIX_LEN_MAX: usize = 4 << 20;
/// Further short replies are omitted once the entry has this length. Long replies end before
/// `LONG_PREFIX_LEN_MAX + REPLIES_LEN_MAX` = 8 MiB, so at least 1 MiB remains for short ones.
const PREFIX_LEN_MAX: usize = LONG_PREFIX_LEN_MAX + REPLIES_LEN_MAX + (1 << 20);

/// Stands in the length field for replies that were omitted.
const OMITTED: u32 = u32::MAX;

/// Returns the start of an entry, to which the caller appends the command.
pub(in crate::group) fn begin_entry<'a>(
    time_ms: u64,
    forwarded: impl ExactSizeIterator<Item = ForwardedReply<'a>>,
    is_short_of_space: bool,
) -> Vec<u8> {
    let word = |number: u64| u32::try_from(number).expect("proposals are bounded").to_le_bytes();
    let mut entry = EntryHeader { time_ms, ..EntryHeader::of_kind(ROUND) }.encode().to_vec();
    entry.extend_from_slice(&word(forwarded.len() as u64));

    let long_len_max = if is_short_of_space { SHORT_REPLIES_LEN_MAX } else { REPLIES_LEN_MAX };
    for ForwardedReply { id, executed, replies } in forwarded {
        let fits = |replies: &&[u8]| {
            if replies.len() <= SHORT_REPLIES_LEN_MAX {
                entry.len() < PREFIX_LEN_MAX
            } else {
                replies.len() <= long_len_max && entry.len() < LONG_PREFIX_LEN_MAX
            }
        };
        let replies = replies.filter(fits);
        entry.extend_from_slice(&id.to_le_bytes());
        entry.extend_from_slice(&word(executed));
        entry.extend_from_slice(&word(replies.map_or(OMITTED.into(), |bytes| bytes.len() as u64)));
        entry.extend_from_slice(replies.unwrap_or_default());
    }
    entry
}

/// Returns the start of the entry of a round that answers no forwarded proposal, for a tool that
/// runs an executor without a group.
pub fn round_entry(time_ms: u64) -> Vec<u8> {
    begin_entry(time_ms, std::iter::empty(), false)
}

/// Gives the entry of a round the kind [`READING_ROUND`].
///
/// # Panics
///
/// If `entry` does not start with the header of a round.
pub fn mark_round_as_reading(entry: &mut [u8]) {
    assert!(matches!(EntryKind(entry[0]), ROUND | READING_ROUND), "the entry is a round");
    entry[0] = READING_ROUND.0;
}

/// Passes the forwarded replies in the bytes after an entry's header to `visit`, and returns the
/// machine's command.
pub(in crate::group) fn split<'a>(
    bytes: &'a [u8],
    mut visit: impl FnMut(ForwardedReply<'a>),
) -> Result<&'a [u8]> {
    let mut rest = bytes;
    let mut take = |len: usize| {
        let offset = bytes.len() - rest.len();
        let reason = || "a forwarded reply is truncated".into();
        rest.split_off(..len).ok_or_else(|| Error::Malformed {
            what: "round",
            offset,
            reason: reason(),
        })
    };
    let number = |bytes: &[u8]| bytes.iter().rfold(0, |sum, byte| sum << 8 | u64::from(*byte));

    for _ in 0..number(take(4)?) {
        let id = number(take(8)?);
        let executed = number(take(4)?);
        let len = number(take(4)?);
        let replies = (len != u64::from(OMITTED)).then(|| take(len as usize)).transpose()?;
        visit(ForwardedReply { id, executed, replies });
    }
    Ok(rest)
}

#[cfg(test)]
mod tests {
    use strandline_engine::ENTRY_HEADER_LEN;

    use super::*;

    #[test]
    fn a_round_has_the_documented_layout_and_omits_long_replies() {
        let long = vec![0; REPLIES_LEN_MAX + 1];
        let short = ForwardedReply { id: 7, executed: 2, replies: Some(b"ok") };
        let omitted = ForwardedReply { id: 8, executed: 1, replies: None };
        let forwarded = [short, ForwardedReply { replies: Some(&long), ..omitted }];
        let entry = begin_entry(5, forwarded.into_iter(), false);
        let prefix = &entry[ENTRY_HEADER_LEN..];
        let expected = b"\x02\0\0\0\x07\0\0\0\0\0\0\0\x02\0\0\0\x02\0\0\0ok\
                         \x08\0\0\0\0\0\0\0\x01\0\0\0\xff\xff\xff\xff";
        assert_eq!((entry[0], prefix), (22, &expected[..]));

        let (bytes, mut found) = ([prefix, b"command"].concat(), Vec::new());
        assert_eq!(split(&bytes, |reply| found.push(reply)).unwrap(), b"command");
        assert_eq!(found, [short, omitted]);
        assert!((0..prefix.len()).all(|len| split(&prefix[..len], drop).is_err()));
    }

    #[test]
    fn long_replies_are_logged_unless_space_is_short_and_leave_room_for_short_ones() {
        let bytes = vec![0; REPLIES_LEN_MAX];
        let reply = |len| ForwardedReply { id: 7, executed: 1, replies: Some(&bytes[..len]) };
        let forwarded = [100_000, 4 << 20, 100_000, 64 << 10].map(reply);

        for (is_short_of_space, expected) in
            [(false, [true, true, false, true]), (true, [false, false, false, true])]
        {
            let entry = begin_entry(5, forwarded.into_iter(), is_short_of_space);
            let mut logged = Vec::new();
            split(&entry[ENTRY_HEADER_LEN..], |one| logged.push(one.replies.is_some())).unwrap();
            assert_eq!(logged, expected);
        }
    }
}
