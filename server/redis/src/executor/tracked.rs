//! The executor's reports on the requests of a client that has turned tracking on.
//!
//! A connection enters the keys that a command names into its node's table by itself. Only the
//! executor knows which other keys a script reads, and which events a request has caused. It logs
//! both, so that the client's node learns them in order with the changes.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::session::Tracking;
use crate::state::apply::Effects;
use crate::state::round::Change;

/// The most bytes that the undeclared keys of one request add to an entry.
const KEYS_LEN_MAX: usize = 64 << 10;
/// An upper bound on the bytes that logging a key takes besides the key.
const KEY_OVERHEAD: usize = 16;

/// The keys that the scripts of one request have read without declaring them.
#[derive(Debug, Default)]
pub(super) struct UndeclaredReads {
    /// The declared keys of the script that is running.
    pub(super) declared: BTreeSet<Vec<u8>>,
    keys: BTreeSet<Vec<u8>>,
    len: usize,
}

impl UndeclaredReads {
    pub(super) fn note(&mut self, key: &[u8]) {
        if self.len <= KEYS_LEN_MAX && !self.declared.contains(key) && self.keys.insert(key.into())
        {
            self.len += key.len() + KEY_OVERHEAD;
        }
    }

    /// Reports a request of the client with `token` that has caused `events`.
    pub(super) fn log(self, token: u64, events: Range<usize>, effects: &mut Effects) {
        if !events.is_empty() {
            effects.log(Change::Writer(token, events.start, events.end));
        }
        if self.len > KEYS_LEN_MAX {
            return effects.log(Change::Read(token, None));
        }
        self.keys.iter().for_each(|key| effects.log(Change::Read(token, Some(key))));
    }

    /// Keeps the client from caching the reply, on a replica that cannot log the keys.
    pub(super) fn give_up(self, token: u64, tracking: &Tracking) {
        if !self.keys.is_empty() {
            tracking.note_read(token, None);
        }
    }
}
