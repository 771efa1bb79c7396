//! The change feed, which decodes commits from the WAL.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_engine::{
    self as engine, Entry, EntryKind, Index, KeyspaceCommand, KeyspaceId, OpKind,
};
use strandline_wal::{Lsn, Reader};

use crate::write::Store;
use crate::{Error, Result};

/// How often a waiting feed checks for commits. Polling adds no cost to writers.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The number of a commit. Commits are numbered consecutively from 1, across restarts.
///
/// The position of a durable commit is permanent. If a crash loses commits at
/// [`Durability::Memory`](crate::Durability::Memory), their positions are used again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(pub u64);

impl Position {
    /// The position before the first commit.
    pub const START: Position = Position(0);
}

impl std::fmt::Display for Position {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(out)
    }
}

/// The changes of one atomic write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commit {
    /// The position of the commit. Pass it to [`Db::changes`](crate::Db::changes) to resume after
    /// it.
    pub position: Position,
    /// The changes, in the order in which they were made.
    pub changes: Vec<Change>,
}

/// One change within a [`Commit`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// A key was set.
    Put {
        /// The name of the keyspace.
        keyspace: String,
        /// The key.
        key: Vec<u8>,
        /// The new value.
        value: Vec<u8>,
    },
    /// A key was deleted. It may not have existed.
    Delete {
        /// The name of the keyspace.
        keyspace: String,
        /// The key.
        key: Vec<u8>,
    },
    /// A range of keys was deleted.
    DeleteRange {
        /// The name of the keyspace.
        keyspace: String,
        /// The inclusive lower bound.
        start: Vec<u8>,
        /// The exclusive upper bound, if there is one.
        end: Option<Vec<u8>>,
    },
    /// The keyspace with this name was created.
    CreateKeyspace(String),
    /// The keyspace with this name was dropped with all its keys.
    DropKeyspace(String),
}

/// The commits of a store, in order and without gaps.
///
/// The feed returns only durable commits, so a crash never takes one back. To resume after a
/// restart, save the position of the last commit that you processed. The WAL keeps old commits only
/// as far as [`Options::retain_commits`](crate::Options::retain_commits) asks. A consumer that
/// falls further behind gets [`Error::ChangesTrimmed`]. It must then take a snapshot, call
/// [`Db::sync`](crate::Db::sync), copy the snapshot, and follow the changes after its position.
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// let db = strandline::Db::options().retain_commits(100_000).open(&dir)?;
/// let mut feed = db.changes(db.position())?;
/// db.put("key", "value")?;
/// while let Some(commit) = feed.try_next()? {
///     println!("{}: {:?}", commit.position, commit.changes);
/// }
/// assert_eq!(feed.position(), db.position());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct ChangeFeed {
    /// The position of the last commit that was returned.
    position: Position,
    /// The entries after `position` from one group commit, copied out of the WAL.
    entries: VecDeque<Vec<u8>>,
    reader: Reader,
    store: Arc<Store>,
}

impl std::fmt::Debug for ChangeFeed {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("ChangeFeed").field(&self.position).finish()
    }
}

impl ChangeFeed {
    pub(crate) fn new(store: Arc<Store>, position: Position) -> Result<Self> {
        let wal = store.engine().log();
        let (oldest, last) = (Position(wal.first().0 - 1), Position(wal.last().0));
        if position < oldest {
            return Err(Error::ChangesTrimmed { position, oldest });
        }
        if position > last {
            let reason = format!("position {position} is after the store's last commit, {last}");
            return Err(Error::InvalidArgument(reason));
        }
        let reader = wal.reader(Lsn(position.0 + 1));
        Ok(Self { position, entries: VecDeque::new(), reader, store })
    }

    /// Returns the position after which the feed continues.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Returns the next commit, or `None` if there is none yet. Reads of the store already include
    /// the commit.
    ///
    /// # Errors
    ///
    /// [`Error::ChangesTrimmed`] or [`Error::Corruption`]. The feed does not advance after an
    /// error.
    pub fn try_next(&mut self) -> Result<Option<Commit>> {
        let index = Index(self.position.0 + 1);
        if self.store.engine().applied() < index {
            return Ok(None);
        }
        if self.entries.is_empty() {
            self.entries = self.read_entries().inspect_err(|_| {
                self.reader = self.store.engine().log().reader(Lsn(index.0));
            })?;
        }
        let Some(entry) = self.entries.front() else { return Ok(None) };
        let changes = self.decode(&Entry::decode(index, entry)?)?;
        self.entries.pop_front();
        self.position = Position(index.0);
        Ok(Some(Commit { position: self.position, changes }))
    }

    /// Like [`try_next`](Self::try_next), but waits up to `timeout` for a commit. It checks every
    /// 2 ms.
    ///
    /// # Errors
    ///
    /// The same as [`try_next`](Self::try_next).
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Commit>> {
        let started = Instant::now();
        loop {
            let commit = self.try_next()?;
            let left = timeout.saturating_sub(started.elapsed());
            if commit.is_some() || left.is_zero() {
                return Ok(commit);
            }
            std::thread::sleep(left.min(POLL_INTERVAL));
        }
    }

    fn read_entries(&mut self) -> Result<VecDeque<Vec<u8>>> {
        let records = match self.reader.next_records() {
            Err(strandline_wal::Error::OutOfRange { first, .. }) => {
                let oldest = Position(first - 1);
                return Err(Error::ChangesTrimmed { position: self.position, oldest });
            }
            records => records?,
        };
        let records = records.iter().flat_map(|records| records.iter());
        let entries = records.map(|record| record.map(|(_, record)| record.payload.to_vec()));
        entries.collect::<Result<_, _>>().map_err(|error| malformed(error.to_string()))
    }

    fn decode(&self, entry: &Entry<'_>) -> Result<Vec<Change>> {
        match entry.header.kind {
            EntryKind::BATCH => {
                engine::Batch::decode(entry.command).map(|op| self.decode_op(op?)).collect()
            }
            EntryKind::KEYSPACE => {
                Ok(vec![match engine::decode_keyspace_command(entry.command)? {
                    KeyspaceCommand::Create(name) => Change::CreateKeyspace(name.into()),
                    KeyspaceCommand::Drop(keyspace) => Change::DropKeyspace(self.name(keyspace)?),
                }])
            }
            EntryKind::NOOP => Ok(Vec::new()),
            EntryKind(kind) => Err(malformed(format!("unexpected kind {kind}"))),
        }
    }

    fn decode_op(&self, op: engine::Op<'_>) -> Result<Change> {
        let (keyspace, key) = (self.name(op.keyspace)?, op.key.to_vec());
        Ok(match op.kind {
            OpKind::Put(value) => Change::Put { keyspace, key, value: value.to_vec() },
            OpKind::Delete => Change::Delete { keyspace, key },
            OpKind::DeleteRange { end } => {
                Change::DeleteRange { keyspace, start: key, end: end.map(<[u8]>::to_vec) }
            }
        })
    }

    fn name(&self, keyspace: KeyspaceId) -> Result<String> {
        let name = self.store.engine().keyspace_name(keyspace);
        name.ok_or_else(|| malformed(format!("keyspace {} was never created", keyspace.0)))
    }
}

fn malformed(reason: String) -> Error {
    engine::Error::Malformed { what: "log entry", offset: 0, reason }.into()
}
