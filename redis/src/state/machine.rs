//! The state machine of the server: executes logged commands and answers those who wait.
//!
//! Beside the clients' commands there are two of the server's own. They keep house (see
//! [`super::expiry`]): both decide what to do from the state and the entry's time alone, so that
//! proposing one late, twice or never changes no answer.
//!
//! - `SWEEP from`: deletes keys whose expiry has passed at the entry's time, in the order of their
//!   expiry, beginning at the expiry key `from`.
//! - `RECLAIM from`: deletes what lies in a space that no database has any more, beginning at the data
//!   key `from`, which names the space.
//!
//! Each does a slice and leaves the rest to the next, which begins where the last one ended: what was
//! deleted leaves tombstones, and walking over all of them again and again would be quadratic.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use strandline_engine::{
    Changes, Direction, Entry, EntryKind, Error, Index, KeyspaceId, Range, Read, Result,
};
use strandline_replication::group::{Machine, ReplyBuffer, ReplyCache};

use crate::commands::{Handler, table};
use crate::encoding::databases::{self, Databases, Directory};
use crate::encoding::key;
use crate::encoding::value::Stored;
use crate::error::Failure;
use crate::resp::{Args, Protocol, Reply, Span};
use crate::state::apply::{ANSWERS, Apply, DATA, EXPIRY, KEYSPACES};
use crate::state::cache::{self, Cache};
use crate::state::entry;

/// The opcode of `SWEEP`.
pub const OPCODE_SWEEP: u16 = 1024;
/// The opcode of `RECLAIM`.
pub const OPCODE_RECLAIM: u16 = 1025;

/// How many keys one slice of housekeeping deletes at most. Clients' commands wait for a slice: it
/// takes about a millisecond.
pub const SLICE_KEYS_MAX: usize = 512;
/// A slice ends when it has read so many bytes of keys and values: they can be large, and all of a value is read. Some
/// milliseconds. With less, clients would write faster than is deleted.
pub const SLICE_BYTES_MAX: usize = 16 << 20;

/// The state that the machine shares with readers.
#[derive(Debug)]
pub struct Shared {
    /// The location and key counts of each database.
    pub directory: Directory,
    /// Recently read and written values.
    pub cache: Cache,
    /// The number of expired keys deleted since the restart.
    pub swept: AtomicU64,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            directory: Directory::new(&Databases::default()),
            cache: Cache::new(),
            swept: AtomicU64::new(0),
        }
    }
}

/// Executes logged Redis commands and writes their replies in RESP.
#[derive(Debug)]
pub struct RedisMachine {
    /// Where the databases are, as of the last applied entry.
    databases: Databases,
    /// Numbered requests and their cached replies.
    replies: ReplyCache,
    /// Brought up to date whenever applied entries become visible.
    shared: Arc<Shared>,
    /// What was written by entries that are not visible yet, in order.
    written: Vec<cache::Write>,
    /// Holds the places of the arguments of the command in execution.
    spans: Vec<Span>,
}

impl RedisMachine {
    /// Creates a machine with all databases empty.
    pub fn new(shared: Arc<Shared>) -> Self {
        Self {
            databases: Databases::default(),
            replies: ReplyCache::new(ANSWERS),
            shared,
            written: Vec::new(),
            spans: Vec::new(),
        }
    }

    /// Executes a command and writes its answer.
    fn execute(
        mut apply: Apply<'_, '_>,
        entry: &Entry<'_>,
        opcode: u16,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<()> {
        let done = match opcode {
            OPCODE_SWEEP => sweep(&mut apply, args).map_err(Failure::from),
            OPCODE_RECLAIM => reclaim(&mut apply, args).map_err(Failure::from),
            opcode => {
                let place = table::place_of_opcode(opcode).ok_or_else(|| unknown(entry, opcode))?;
                let command = &table::COMMANDS[place];
                let Handler::Write { apply: handler, .. } = command.handler else {
                    unreachable!("only writes have opcodes");
                };
                if !command.takes(args.len()) {
                    return Err(unknown(entry, opcode));
                }
                handler(&mut apply, args, reply)
            }
        };
        match done {
            Ok(()) => Ok(()),
            Err(Failure::Refused(refusal)) => {
                reply.error(&refusal.to_string());
                Ok(())
            }
            Err(Failure::Store(error)) => Err(error),
        }
    }
}

/// Why an entry is not executed.
fn unknown(entry: &Entry<'_>, opcode: u16) -> Error {
    let index = entry.index;
    let (what, reason) = match entry.header.kind {
        EntryKind::MEMBERSHIP | EntryKind::SESSION => (
            "entry of a store that stands alone",
            format!(
                "at index {index}: this is the log of a cluster's node, which opens as that only, with its file hard-state"
            ),
        ),
        _ => {
            let database = entry.header.database;
            let place = format!("opcode {opcode} in database {database} at index {index}");
            ("command", format!("{place}: a newer program wrote it"))
        }
    };
    Error::Malformed { what, offset: 0, reason }
}

impl Machine for RedisMachine {
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        &KEYSPACES
    }

    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> Result<()> {
        if entry.header.kind != EntryKind::COMMAND
            || usize::from(entry.header.database) >= crate::encoding::databases::DATABASE_COUNT
        {
            return Err(unknown(entry, 0));
        }
        let opcode = entry::decode(entry.command, &mut self.spans)?;
        let args = entry::args(entry.command, &self.spans);
        let mut reply = Reply::new(reply.bytes, Protocol::from_format(reply.format));
        let apply = Apply {
            changes,
            databases: &mut self.databases,
            cache: &self.shared.cache,
            swept: &self.shared.swept,
            written: &mut self.written,
            replies: &mut self.replies,
            database: usize::from(entry.header.database),
            index: entry.index,
            time_ms: entry.header.time_ms,
        };
        Self::execute(apply, entry, opcode, args, &mut reply)?;
        self.shared.directory.publish_moves(&self.databases);
        Ok(())
    }

    fn published(&mut self, _: Index) {
        self.shared.directory.publish(&self.databases);
        for written in self.written.drain(..) {
            self.shared.cache.finish_write(written);
        }
    }

    fn state(&self) -> Vec<u8> {
        let mut bytes = self.databases.encode();
        self.replies.encode(&mut bytes);
        bytes
    }

    fn restore(&mut self, state: &[u8]) -> Result<()> {
        let (databases, rest) = state.split_at(state.len().min(databases::STATE_LEN));
        self.databases = Databases::decode(databases)?;
        // The log may have nothing more to apply, so readers need the databases now.
        self.shared.directory.publish(&self.databases);
        if !self.replies.restore(rest)?.is_empty() {
            return Err(Error::Malformed {
                what: "machine state",
                offset: databases::STATE_LEN,
                reason: "unexpected bytes after the session table".into(),
            });
        }
        // Cached values belong to the state that was replaced.
        for written in self.written.drain(..) {
            self.shared.cache.finish_write(written);
        }
        self.shared.cache.clear();
        Ok(())
    }
}

/// The key that a housekeeping command carries, of so many bytes or more.
fn from_key(args: Args<'_>, len_min: usize) -> Result<Vec<u8>> {
    let key = args.get(1).filter(|key| key.len() >= len_min);
    key.map(<[u8]>::to_vec).ok_or_else(|| Error::Malformed {
        what: "housekeeping command",
        offset: 0,
        reason: "its key is missing".into(),
    })
}

/// Bounds one slice of housekeeping.
#[derive(Default)]
struct Slice {
    keys: usize,
    bytes: usize,
}

impl Slice {
    /// Whether another key of so many bytes is taken; the first is, however long.
    fn takes(&mut self, len: usize) -> bool {
        let has_room = self.keys < SLICE_KEYS_MAX && self.bytes < SLICE_BYTES_MAX;
        self.keys += 1;
        self.bytes += len;
        has_room
    }
}

fn sweep(apply: &mut Apply<'_, '_>, args: Args<'_>) -> Result<()> {
    let range = Range {
        start: Bound::Included(from_key(args, 0)?),
        end: Bound::Excluded(key::expiry_key(apply.time_ms.saturating_add(1), &[])),
        direction: Direction::Forward,
    };
    let mut expired = Vec::new();
    for pair in apply.changes.range(EXPIRY, range).take(SLICE_KEYS_MAX) {
        let (expiry_key, _) = pair?;
        expired.push(expiry_key);
    }
    let mut slice = Slice::default();
    let mut value_len = 0;
    for expiry_key in expired {
        if !slice.takes(expiry_key.len() + std::mem::take(&mut value_len)) {
            break;
        }
        apply.swept.fetch_add(1, Ordering::Relaxed);
        let (expire_ms, data_key) = key::split_expiry_key(&expiry_key);
        match apply.databases.in_space(key::space_of(data_key)) {
            Some(database) => {
                let place = apply.find_in(database, key::user_key(data_key))?;
                value_len = place.stored_len();
                if place.stored_expire_ms() == Some(expire_ms) {
                    apply.delete(&place)?;
                } else {
                    debug_assert!(false, "an expiry belongs to a key that has it");
                    apply.changes.delete(EXPIRY, &expiry_key)?;
                }
            }
            // The key was flushed with its database.
            None => {
                apply.changes.delete(EXPIRY, &expiry_key)?;
                apply.changes.delete(DATA, data_key)?;
            }
        }
    }
    Ok(())
}

fn reclaim(apply: &mut Apply<'_, '_>, args: Args<'_>) -> Result<()> {
    let from = from_key(args, key::SPACE_LEN)?;
    let space = key::space_of(&from);
    if apply.databases.in_space(space).is_some() {
        return Ok(());
    }
    let mut range = Range::prefix(&key::space_prefix(space));
    range.start = Bound::Included(from);
    let mut slice = Slice::default();
    let mut dead = Vec::new();
    for pair in apply.changes.range(DATA, range) {
        let (data_key, value) = pair?;
        if !slice.takes(data_key.len() + value.len()) {
            break;
        }
        dead.push((data_key, Stored::decode(value)?.expire_ms()));
    }
    for (data_key, expire_ms) in dead {
        apply.changes.delete(DATA, &data_key)?;
        if let Some(expire_ms) = expire_ms {
            apply.changes.delete(EXPIRY, &key::expiry_key(expire_ms, &data_key))?;
        }
    }
    Ok(())
}

/// The first data key at or after `from` whose space belongs to no database; none if there is none.
///
/// # Errors
///
/// Those of the store.
pub fn dead_key(read: &dyn Read, databases: &Databases, from: &[u8]) -> Result<Option<Vec<u8>>> {
    let mut start = from.to_vec();
    loop {
        let range = Range {
            start: Bound::Included(start),
            end: Bound::Unbounded,
            direction: Direction::Forward,
        };
        let Some(pair) = read.range(DATA, range).next() else { return Ok(None) };
        let (data_key, _) = pair?;
        let space = key::space_of(&data_key);
        if databases.in_space(space).is_none() {
            return Ok(Some(data_key));
        }
        let Some(next) = space.checked_add(1) else { return Ok(None) };
        start = key::space_prefix(next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn installing_a_snapshot_empties_the_cache() {
        let shared = Arc::new(Shared::default());
        shared.cache.set_len_max(1 << 20);
        let mut machine = RedisMachine::new(shared.clone());
        let data_key = key::data_key(0, b"k");
        shared.cache.finish_write(shared.cache.begin_write(&data_key, None, false));
        assert!(matches!(shared.cache.find(&data_key), cache::Found::Hit(None)));
        let state = machine.state();
        machine.restore(&state).unwrap();
        assert!(matches!(shared.cache.find(&data_key), cache::Found::Miss(_)));
    }
}
