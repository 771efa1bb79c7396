//! Lets one proposer hold back all other writes for a moment.
//!
//! An optimistic transaction reads the state, computes its writes, and commits them only if nothing
//! that it read has changed. Under steady contention it would fail for ever. Its proposer can
//! therefore propose [`hold_entry`], after which the leader queues all other proposals. Once that
//! entry is applied, the proposer reads a state that stays current. It ends the hold with a proposal
//! whose last entry is [`release_entry`], and that proposal overtakes the queue.
//!
//! Safety never depends on a hold. It ends by itself after [`HOLD_MAX_US`] or when the leader
//! changes, so the transaction must still check what it read.

use strandline_engine::{Entry, EntryHeader, EntryKind};

use crate::Index;

/// The longest time for which a leader holds back proposals, in microseconds. It is well below the
/// write timeout of clients.
pub const HOLD_MAX_US: u64 = 200_000;

const HOLD: EntryKind = EntryKind(20);
const RELEASE: EntryKind = EntryKind(21);

/// Returns the entry that starts a hold. `token` must be random, so that only its proposer can end
/// the hold. The entry changes nothing and has an empty reply.
pub fn hold_entry(token: u64) -> Vec<u8> {
    encode(HOLD, token)
}

/// Returns the entry that ends the hold with this `token`. It changes nothing and has an empty reply.
pub fn release_entry(token: u64) -> Vec<u8> {
    encode(RELEASE, token)
}

fn encode(kind: EntryKind, token: u64) -> Vec<u8> {
    [&EntryHeader::of_kind(kind).encode()[..], &token.to_le_bytes()].concat()
}

/// Returns whether an entry of this kind starts or ends a hold.
pub(super) fn is_marker(kind: EntryKind) -> bool {
    kind == HOLD || kind == RELEASE
}

/// Returns the token in the last entry of a proposal, if that entry has this `kind`.
fn token(entries: &[Vec<u8>], kind: EntryKind) -> Option<u64> {
    let entry = Entry::decode(Index(0), entries.last()?).ok()?;
    let token = entry.command.try_into().ok().filter(|_| entry.header.kind == kind)?;
    Some(u64::from_le_bytes(token))
}

/// The hold that is in force on a leader, if any.
#[derive(Debug, Default)]
pub(super) struct Hold {
    token: u64,
    /// The end of the hold on the steady clock.
    until_us: u64,
}

impl Hold {
    pub(super) fn is_active(&self, now_us: u64) -> bool {
        now_us < self.until_us
    }

    /// Returns whether a proposal ends the active hold.
    pub(super) fn is_released_by(&self, entries: &[Vec<u8>], now_us: u64) -> bool {
        self.is_active(now_us) && token(entries, RELEASE) == Some(self.token)
    }

    /// Starts or ends a hold for a proposal that the leader is about to append.
    pub(super) fn observe(&mut self, entries: &[Vec<u8>], now_us: u64) {
        *self = match token(entries, HOLD) {
            Some(token) => Self { token, until_us: now_us + HOLD_MAX_US },
            None => Self::default(),
        };
    }
}
