//! The change feed, which decodes commits from the WAL.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use strandline_engine as engine;
use strandline_engine::{Entry, EntryKind, Index, KeyspaceCommand, KeyspaceId, OpKind};
use strandline_wal::Lsn;

use crate::store::Store;
use crate::write::INTERNAL_KEYSPACE;
use crate::write::waiting::block_on;
use crate::{Error, Result};

/// A feed copies about this many bytes out of the WAL at a time.
const READ_AHEAD_LEN: usize = 1 << 20;

/// The number of a commit. Commits are numbered consecutively from 1, across restarts. In a
/// replicated store the numbers have gaps, and are the same on every node.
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
    /// The position of the last entry that was returned or skipped.
    position: Position,
    /// The entries after `position`, copied out of the WAL.
    entries: VecDeque<Vec<u8>>,
    store: Arc<Store>,
}

impl std::fmt::Debug for ChangeFeed {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("ChangeFeed").field(&self.position).finish()
    }
}

impl ChangeFeed {
    pub(crate) fn new(store: Arc<Store>, position: Position) -> Result<Self> {
        let wal = store.current()?.log();
        let (oldest, last) =
            (Position(wal.first().0 - 1), Position(wal.last().0.max(store.applied().0)));
        if position < oldest {
            return Err(Error::ChangesTrimmed { position, oldest });
        }
        if position > last {
            let reason = format!("position {position} is after the store's last commit, {last}");
            return Err(Error::InvalidArgument(reason));
        }
        Ok(Self { position, entries: VecDeque::new(), store })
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
    /// [`Error::ChangesTrimmed`], [`Error::Corruption`], [`Error::Closed`], [`Error::Removed`], or
    /// the error that has stopped the store. The feed does not advance after an error.
    pub fn try_next(&mut self) -> Result<Option<Commit>> {
        self.store.lifecycle().check()?;
        loop {
            if self.entries.is_empty() {
                self.entries = self.read_entries()?;
            }
            let Some(entry) = self.entries.front() else { return Ok(None) };

            let index = Index(self.position.0 + 1);
            let changes = self.decode(&Entry::decode(index, entry)?)?;
            self.entries.pop_front();
            self.position = Position(index.0);
            if !changes.is_empty() {
                return Ok(Some(Commit { position: self.position, changes }));
            }
        }
    }

    /// Like [`try_next`](Self::try_next), but waits up to `timeout` for a commit.
    ///
    /// # Errors
    ///
    /// The same as [`try_next`](Self::try_next).
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Commit>> {
        block_on(timeout, self.next_async()).transpose()
    }

    /// Waits for the next commit, on any async runtime. Dropping the future loses no commit. A feed
    /// that is far behind reads the disk, which blocks.
    ///
    /// # Errors
    ///
    /// The same as [`try_next`](Self::try_next).
    pub async fn next_async(&mut self) -> Result<Commit> {
        let store = Arc::clone(&self.store);
        loop {
            let committed = store.writer()?.listen();
            if let Some(commit) = self.try_next()? {
                return Ok(commit);
            }
            committed.await;
        }
    }

    /// Copies the next committed entries out of the WAL.
    fn read_entries(&self) -> Result<VecDeque<Vec<u8>>> {
        let writer = self.store.writer()?;
        let wal = writer.engine().log();
        let trimmed = |first: u64| Error::ChangesTrimmed {
            position: self.position,
            oldest: Position(first - 1),
        };
        if self.position.0 + 1 < wal.first().0 {
            return Err(trimmed(wal.first().0));
        }

        // The bound is taken before the reader is created. A reader that was kept could hold
        // uncommitted records, which a new leader may replace.
        let last = writer.committed()?;
        let mut reader = wal.reader(Lsn(self.position.0 + 1));
        let (mut entries, mut len) = (VecDeque::new(), 0);
        while reader.next_lsn().0 <= last.0 && len < READ_AHEAD_LEN {
            let records = match reader.next_records() {
                Ok(Some(records)) => records,
                Ok(None) => break,
                // Return the entries before the problem first.
                Err(_) if !entries.is_empty() => break,
                Err(strandline_wal::Error::OutOfRange { first, .. }) => return Err(trimmed(first)),
                Err(error) => return Err(error.into()),
            };
            for record in records.iter() {
                let (lsn, record) = record.map_err(|error| malformed(error.to_string()))?;
                if lsn.0 <= last.0 {
                    len += record.payload.len();
                    entries.push_back(record.payload.to_vec());
                }
            }
        }
        Ok(entries)
    }

    /// Returns the changes of an entry. There are none if it is internal or had no effect.
    fn decode(&self, entry: &Entry<'_>) -> Result<Vec<Change>> {
        #[cfg(feature = "replicated")]
        if let Some(replica) = self.store.writer()?.replica()
            && entry.header.kind > EntryKind::KEYSPACE
        {
            use crate::raft::format::Body;
            return match replica.executed(entry, self.position)? {
                Some(Body::Write { batch, .. }) => self.decode_batch(batch),
                Some(Body::Keyspace(command)) => {
                    self.decode_keyspace_entry(&Entry { command, ..*entry })
                }
                _ => Ok(Vec::new()),
            };
        }

        match entry.header.kind {
            EntryKind::BATCH => self.decode_batch(entry.command),
            EntryKind::KEYSPACE => self.decode_keyspace_entry(entry),
            EntryKind::NOOP => Ok(Vec::new()),
            EntryKind(kind) => Err(malformed(format!("unexpected kind {kind}"))),
        }
    }

    fn decode_keyspace_entry(&self, entry: &Entry<'_>) -> Result<Vec<Change>> {
        // Several nodes may have proposed the same change, and only the first had an effect.
        let changed = self.store.engine()?.keyspace_changed_by(entry)?;
        let Some(name) = changed.filter(|name| name != INTERNAL_KEYSPACE) else {
            return Ok(Vec::new());
        };
        Ok(vec![match engine::decode_keyspace_command(entry.command)? {
            KeyspaceCommand::Create(_) => Change::CreateKeyspace(name),
            KeyspaceCommand::Drop(_) => Change::DropKeyspace(name),
        }])
    }

    fn decode_batch(&self, batch: &[u8]) -> Result<Vec<Change>> {
        engine::Batch::decode(batch).map(|op| self.decode_op(op?)).collect()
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
        let name = self.store.engine()?.keyspace_name(keyspace);
        name.ok_or_else(|| malformed(format!("keyspace {} was never created", keyspace.0)))
    }
}

fn malformed(reason: String) -> Error {
    engine::Error::Malformed { what: "log entry", offset: 0, reason }.into()
}
