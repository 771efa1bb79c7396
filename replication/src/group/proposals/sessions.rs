//! Remembers which numbered requests have been executed, so that a retry is recognized.
//! `ReplyCache` owns this table, and stores the replies.
//!
//! A session is named by the index of the entry that opened it, and its client numbers requests
//! from 1. Requests may be executed out of order within a window of [`SESSION_WINDOW`] numbers. A
//! request that is older than the window, or whose session was evicted, is skipped as expired,
//! because the table cannot tell whether it was executed.
//!
//! The table is replicated state. Only log entries change it, and it is saved with the state
//! machine.

use std::collections::{BTreeMap, BTreeSet};

/// The most sessions that are open at once. At 40 bytes each, the table stays well below the limit
/// on a state machine's state.
pub const SESSIONS_MAX: usize = 4096;

/// How many of a session's latest request numbers are remembered.
pub const SESSION_WINDOW: u64 = 128;

/// The encoded size of one session.
const SESSION_LEN: usize = 40;

/// Identifies a client's request, so that it is executed at most once however often it is proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Request {
    /// The index of the entry that opened the session.
    pub session: u64,
    /// The number of the request within its session, starting at 1.
    pub number: u64,
}

/// The reason why a request is not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::group) enum Skipped {
    /// The request was already executed.
    Repeated,
    /// The session is not open, or the request is too old to know whether it was executed.
    Expired,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Session {
    /// The highest number executed, or 0.
    highest: u64,
    /// Bit `n` is set if request `highest - n` was executed.
    window: u128,
    /// The index of the last entry that used the session.
    used: u64,
}

/// The open sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::group) struct Sessions {
    open: BTreeMap<u64, Session>,
    /// The last use and the id of each session, least recently used first.
    by_use: BTreeSet<(u64, u64)>,
}

impl Sessions {
    /// Opens the session named by `index`. Returns the session that was evicted for it, if any.
    pub(in crate::group) fn open(&mut self, index: u64) -> Option<u64> {
        self.open.insert(index, Session { highest: 0, window: 0, used: index });
        self.by_use.insert((index, index));
        if self.open.len() <= SESSIONS_MAX {
            return None;
        }
        let (_, least) = self.by_use.pop_first().expect("every session is listed");
        self.open.remove(&least);
        Some(least)
    }

    /// Closes a session, if it is open.
    pub(in crate::group) fn close(&mut self, id: u64) {
        if let Some(session) = self.open.remove(&id) {
            self.by_use.remove(&(session.used, id));
        }
    }

    /// Returns the open sessions, least recently used first.
    pub(in crate::group) fn by_use(&self) -> impl ExactSizeIterator<Item = u64> {
        self.by_use.iter().map(|(_, id)| *id)
    }

    /// Returns the sessions that no entry from `index` on has used, least recently used first.
    pub(in crate::group) fn unused_since(&self, index: u64) -> impl Iterator<Item = u64> {
        self.by_use.range(..(index, 0)).map(|(_, id)| *id)
    }

    /// The highest number that a session has executed, or `None` if it is not open.
    pub(in crate::group) fn highest(&self, session: u64) -> Option<u64> {
        self.open.get(&session).map(|session| session.highest)
    }

    /// Returns whether [`execute`](Self::execute) would accept a request.
    pub(in crate::group) fn is_new(&self, request: Request) -> bool {
        let Some(session) = self.open.get(&request.session) else { return false };
        let is_unused = |age: u64| age < SESSION_WINDOW && session.window & (1 << age) == 0;
        request.number > 0 && session.highest.checked_sub(request.number).is_none_or(is_unused)
    }

    /// Marks the request in the entry at `index` as executed, or returns why it must be skipped.
    pub(in crate::group) fn execute(&mut self, index: u64, request: Request) -> Option<Skipped> {
        let Some(session) = self.open.get_mut(&request.session) else {
            return Some(Skipped::Expired);
        };
        if request.number == 0 {
            return Some(Skipped::Expired);
        }
        self.by_use.remove(&(session.used, request.session));
        self.by_use.insert((index, request.session));
        session.used = index;
        if request.number > session.highest {
            let shift = u32::try_from(request.number - session.highest).unwrap_or(u32::MAX);
            session.window = session.window.checked_shl(shift).unwrap_or(0) | 1;
            session.highest = request.number;
            return None;
        }
        let age = session.highest - request.number;
        if age >= SESSION_WINDOW {
            return Some(Skipped::Expired);
        }
        let bit = 1 << age;
        if session.window & bit != 0 {
            return Some(Skipped::Repeated);
        }
        session.window |= bit;
        None
    }

    /// Appends the encoded table to `out`.
    pub(in crate::group) fn encode(&self, out: &mut Vec<u8>) {
        let count = u32::try_from(self.open.len()).expect("sessions are bounded");
        out.extend_from_slice(&count.to_le_bytes());
        for (id, session) in &self.open {
            for word in [*id, session.highest, session.used] {
                out.extend_from_slice(&word.to_le_bytes());
            }
            out.extend_from_slice(&session.window.to_le_bytes());
        }
    }

    /// Decodes a table and returns it with the bytes that follow, or `None` if it is truncated.
    pub(in crate::group) fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (count, mut rest) = bytes.split_first_chunk::<4>()?;
        let mut sessions = Sessions::default();
        for _ in 0..u32::from_le_bytes(*count) {
            let (bytes, after) = rest.split_first_chunk::<SESSION_LEN>()?;
            let (words, _) = bytes.as_chunks::<8>();
            let [id, highest, used] = [0, 1, 2].map(|at| u64::from_le_bytes(words[at]));
            let window = u128::from_le_bytes(*bytes.last_chunk()?);
            sessions.open.insert(id, Session { highest, window, used });
            sessions.by_use.insert((used, id));
            rest = after;
        }
        Some((sessions, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(session: u64, number: u64) -> Request {
        Request { session, number }
    }

    #[test]
    fn each_number_is_executed_once_in_any_order_within_the_window() {
        let mut sessions = Sessions::default();
        sessions.open(7);
        for number in [1, 3, 2, 130] {
            assert!(sessions.is_new(request(7, number)));
            assert_eq!(sessions.execute(8, request(7, number)), None, "{number}");
        }
        assert!(![0, 2, 3, 130].into_iter().any(|number| sessions.is_new(request(7, number))));
        for number in [130, 3] {
            assert_eq!(sessions.execute(9, request(7, number)), Some(Skipped::Repeated));
        }
        assert_eq!(sessions.execute(9, request(7, 2)), Some(Skipped::Expired), "too old");
        assert_eq!(sessions.execute(9, request(7, 100)), None, "late, and new");
        assert_eq!(sessions.execute(9, request(8, 1)), Some(Skipped::Expired), "never opened");
        assert_eq!(sessions.execute(9, request(7, u64::MAX)), None);
        assert_eq!(sessions.execute(9, request(7, u64::MAX)), Some(Skipped::Repeated));
        let mut bytes = Vec::new();
        sessions.encode(&mut bytes);
        assert_eq!(Sessions::decode(&bytes).unwrap(), (sessions, &[][..]));
        assert!(Sessions::decode(&bytes[..bytes.len() - 1]).is_none());
    }

    #[test]
    fn the_least_recently_used_session_is_evicted() {
        let mut sessions = Sessions::default();
        let count = u64::try_from(SESSIONS_MAX).unwrap();
        assert!((1..=count).all(|index| sessions.open(index).is_none()));
        assert_eq!(sessions.execute(count + 1, request(1, 1)), None);
        assert_eq!(sessions.open(count + 2), Some(2));
        assert_eq!((sessions.highest(1), sessions.highest(2)), (Some(1), None));
        assert_eq!(sessions.execute(count + 3, request(1, 1)), Some(Skipped::Repeated));
        assert_eq!(sessions.execute(count + 3, request(2, 1)), Some(Skipped::Expired));
    }
}
