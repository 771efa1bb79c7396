//! The change feed, which decodes commits from the WAL.
//!
//! A feed stores nothing on disk. A `Position` stands for a log index, and the feed reads the
//! entries after it, as far as they are committed and applied. It leaves out the entries that
//! changed nothing for the program: internal rows, the entries of Raft itself, and refused or
//! repeated requests.
//!
//! A replicated store logs a large commit as several `FRAGMENT` entries and a final `JOIN` entry.
//! The feed collects the fragments, and reports the commit at the position of the `JOIN`.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, SystemTime};

use strandline_engine as engine;
use strandline_engine::{
    Entry, EntryKind, Index, Join, KeyspaceCommand, KeyspaceId, OpKind, Renaming,
};

use crate::commit::{is_internal, lock};
use crate::keys::layout::Layout;
use crate::state::positions::Positions;
use crate::store::Store;
use crate::upkeep::cleaning::feeds::{Bookmark, READ_AHEAD_MAX, ReadAhead};
use crate::{Bytes, Error, KeyType, Keyspace, Position, Result, Value, ValueType};

/// The changes of one atomic write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Commit<K = Vec<u8>, V = Value> {
    /// The position of the commit. Pass it to [`Db::changes`](crate::Db::changes) to resume after
    /// it.
    pub position: Position,
    /// The changes, in the order in which they were made.
    pub changes: Vec<Change<K, V>>,
    /// Whether the store has made this commit to remove expired keys. All its changes are then such
    /// [deletions](Change::Delete). No other commit has any.
    pub is_expiry: bool,
    /// The keyspaces whose keys it changes, with the names that they had then.
    keyspaces: Vec<(KeyspaceId, String)>,
    /// The identity of its store, and the index of its entry.
    store: u64,
    index: Index,
}

impl<K, V> Commit<K, V> {
    /// Returns a commit without changes, whose position the feed sets last.
    fn empty() -> Self {
        Self {
            position: Position::START,
            changes: Vec::new(),
            is_expiry: false,
            keyspaces: Vec::new(),
            store: 0,
            index: Index(0),
        }
    }
}

impl Commit {
    /// Returns this commit's changes to the keys of `keyspace`, in its types. One feed of
    /// [`Db::changes`](crate::Db::changes) can thus follow several typed keyspaces, whose changes
    /// stay together if they were committed together.
    ///
    /// The handle must be of the same store. It selects its own keyspace, whatever that was called
    /// at the time. Creating, dropping and renaming a keyspace are left out.
    ///
    /// ```
    /// use strandline::Change;
    ///
    /// # let db = strandline::Db::temporary()?;
    /// let orders = db.typed_keyspace::<u64, String>("orders")?;
    /// let stock = db.typed_keyspace::<String, u32>("stock")?;
    /// let mut feed = db.changes(db.position())?;
    /// db.transact(|tx| {
    ///     tx.put(&orders, 17, "rope".to_owned())?;
    ///     tx.put(&stock, "rope", 4)
    /// })?;
    ///
    /// let commit = feed.try_next()?.unwrap();
    /// assert!(matches!(commit.changes_in(&orders)?[..], [Change::Put { key: 17, .. }]));
    /// assert!(matches!(commit.changes_in(&stock)?[..], [Change::Put { value: 4, .. }]));
    /// # Ok::<(), strandline::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::WrongType`] if a key or a value cannot be decoded.
    /// - [`Error::InvalidArgument`] if the handle is of another store.
    /// - [`Error::KeyspaceDropped`] or [`Error::KeyspaceReplaced`] if an earlier commit has dropped
    ///   the keyspace, or given its name to another. Open the keyspace again, and repeat the call.
    pub fn changes_in<K: KeyType, V: ValueType>(
        &self,
        keyspace: &Keyspace<K, V>,
    ) -> Result<Vec<Change<K::Owned, V::Owned>>> {
        let store = keyspace.store();
        if store.identity() != self.store {
            let reason = format!("keyspace {:?} belongs to another store", keyspace.name());
            return Err(Error::InvalidArgument(reason));
        }
        let id = keyspace.id_in(store)?;
        keyspace.check_valid_at(Index(self.index.0 - 1))?;
        let Some((_, name)) = self.keyspaces.iter().find(|(known, _)| *known == id) else {
            return Ok(Vec::new());
        };

        let is_own = |change: &&Change| {
            matches!(change, Change::Put { keyspace, .. }
                | Change::Delete { keyspace, .. }
                | Change::DeleteRange { keyspace, .. }
                | Change::Ingest { keyspace, .. } if keyspace == name)
        };
        let decode = |change: &Change| {
            Ok(match change.clone() {
                Change::Put { keyspace, key, value, expires_at } => {
                    let key = K::decode_key(key, name)?;
                    let value = store.losses().decode::<V>(value, id, name)?;
                    Change::Put { keyspace, key, value, expires_at }
                }
                Change::Delete { keyspace, key } => {
                    Change::Delete { keyspace, key: K::decode_key(key, name)? }
                }
                Change::DeleteRange { keyspace, start, end } => {
                    Change::DeleteRange { keyspace, start, end }
                }
                Change::Ingest { keyspace, start, end } => Change::Ingest { keyspace, start, end },
                _ => unreachable!("only changes to keys are selected"),
            })
        };
        self.changes.iter().filter(is_own).map(decode).collect()
    }
}

/// One change within a [`Commit`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change<K = Vec<u8>, V = Value> {
    /// A key was set.
    Put {
        /// The name of the keyspace.
        keyspace: String,
        /// The key.
        key: K,
        /// The new value.
        value: V,
        /// When the key expires, if it has a time to live.
        expires_at: Option<SystemTime>,
    },
    /// A key was deleted, or was removed after it had [expired](Commit::is_expiry). It may not have
    /// existed.
    Delete {
        /// The name of the keyspace.
        keyspace: String,
        /// The key.
        key: K,
    },
    /// A range of keys was deleted. The bounds need not be valid keys, so they are always bytes.
    /// Compare typed keys with them through [`AsKey::to_key`](crate::AsKey::to_key).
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
    /// A keyspace was renamed. Every change names its keyspace as it was called at the time.
    RenameKeyspace {
        /// The old name.
        from: String,
        /// The new name.
        to: String,
    },
    /// The keyspaces with these names have exchanged them.
    SwapKeyspaces(String, String),
    /// Any keys in a range may have been set or deleted, by a large [ingestion](crate::Db::ingest)
    /// or a [copy](crate::Db::copy_keyspace). The feed does not have the pairs, so read the range
    /// from [`ChangeFeed::keyspace`]. The bounds are bytes, as in
    /// [`DeleteRange`](Change::DeleteRange).
    Ingest {
        /// The name of the keyspace.
        keyspace: String,
        /// The inclusive lower bound.
        start: Vec<u8>,
        /// The exclusive upper bound, if there is one.
        end: Option<Vec<u8>>,
    },
}

/// The commits of a store, in order and without omissions.
///
/// The feed returns only durable commits, so a crash never takes one back. To resume after a
/// restart, save the position of the last commit that you processed. The WAL keeps old commits only
/// as far as [`Options::retain_commits`](crate::Options::retain_commits) asks. A consumer that
/// falls further behind gets [`Error::ChangesTrimmed`]. It must then take a snapshot, call
/// [`Db::sync`](crate::Db::sync), copy the snapshot, and follow the changes after its position.
///
/// The same error refuses the [position](Position) of a commit that the store does not have, as
/// after a restore, and any position from before the forced recovery of a replicated store.
///
/// A node that lacks retained commits, as after it has joined, fetches them from the other nodes.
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
///
/// # Limitations
///
/// In a replicated store:
///
/// - While its node knows a leader, a feed can lag without an error, as on a full disk. It misses
///   no commit. To detect the lag, read any key: that waits until the node is current, or fails.
/// - A feed that is about a million entries behind can get `ChangesTrimmed` although the WAL still
///   has them. The store remembers only that far back which requests were refused or repeated.
pub struct ChangeFeed<K = Bytes, V = Bytes> {
    /// The log index of the last entry that was returned or skipped.
    position: Position,
    /// The shift of the store's positions when the feed began. A recovery changes it.
    shift: u64,
    /// The entries after `position`, copied out of the WAL.
    entries: ReadAhead,
    /// The fragments of a replicated store's large commits that the feed has passed, by index. They
    /// are kept because the WAL may be trimmed before the commit is complete.
    fragments: BTreeMap<Index, Vec<u8>>,
    /// The Raft term in which those fragments were logged.
    fragments_term: u64,
    store: Arc<Store>,
    /// Tells an erasure where `entries` end. It may move that past entries without changes.
    bookmark: Arc<Bookmark>,
    /// The keyspace to which the feed is limited.
    only: Option<KeyspaceId>,
    /// A position by which the keyspace `only` is known to have been dropped. The feed ends there.
    end: Option<Position>,
    /// A linearizable read that runs while this node knows no leader. Its timeout gives the feed
    /// its `Unavailable` error. It is kept between calls, so that short calls add up to the request
    /// timeout. The mutex only keeps the feed `Sync`.
    probe: Mutex<Option<Probe>>,
    /// A request for the entries after an index, which only other nodes have. It is kept between
    /// calls, so that short calls make progress.
    fetch: Mutex<Option<(Position, Fetch)>>,
    /// How far the feed has read back for the next `JOIN`, and the fragments that it has found.
    missed: Option<(Position, Vec<Vec<u8>>)>,
    types: PhantomData<fn() -> (K, V)>,
}

type Probe = Pin<Box<dyn Future<Output = Result<()>> + Send>>;

/// Yields entries from another node. There are none if they are gone.
type Fetch = Pin<Box<dyn Future<Output = Result<Vec<Vec<u8>>>> + Send>>;

/// The behaviour of a call for which the feed needs entries from another node.
#[derive(Clone, Copy)]
enum OnFetch {
    Block,
    /// It returns nothing for now. The caller waits for [`ChangeFeed::poll_fetch`].
    Return,
}

type CommitOf<K, V> = Commit<<K as KeyType>::Owned, <V as ValueType>::Owned>;
type ChangeOf<K, V> = Change<<K as KeyType>::Owned, <V as ValueType>::Owned>;

impl<K, V> std::fmt::Debug for ChangeFeed<K, V> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("ChangeFeed").field(&self.position).finish()
    }
}

impl<K: KeyType, V: ValueType> ChangeFeed<K, V> {
    pub(crate) fn new(
        store: Arc<Store>,
        position: Position,
        only: Option<KeyspaceId>,
    ) -> Result<Self> {
        store.writer_unchecked().role().check_feed()?;
        let wal = store.current()?.log().clone();
        let last = Index(wal.last().0.max(store.applied().0));
        let positions = store.positions();
        let oldest = Index(wal.first().0 - 1).max(positions.epochs.known_from());
        let trimmed = Error::ChangesTrimmed { position, oldest: positions.of(oldest) };

        let writer = store.writer()?;
        let index = writer.role().index_of(&writer, position, last)?.ok_or(trimmed)?;
        drop(writer);
        if index > last {
            let last = positions.of(last);
            let reason = format!("position {position} is after the store's last commit, {last}");
            return Err(Error::InvalidArgument(reason));
        }

        // The drop may precede `position`, in which case the feed never comes across it.
        let is_dropped = only.is_some_and(|keyspace| store.check_keyspace(keyspace).is_err());
        let end = is_dropped.then(|| Position(store.applied().0));
        let bookmark = store.feeds().register(index, only);
        let shift = positions.shift;
        let mut feed =
            Self { position: Position(index.0), end, shift, ..Self::at(store, bookmark) };

        // Only the other replicas can tell whether the commits before this node's log are gone.
        if index.0 < oldest.0 {
            feed.read_ahead(OnFetch::Block).map_err(|error| feed.for_program(error))?;
        }
        Ok(feed)
    }

    fn at(store: Arc<Store>, bookmark: Arc<Bookmark>) -> Self {
        Self {
            position: Position(bookmark.read().0),
            entries: ReadAhead::default(),
            fragments: BTreeMap::new(),
            fragments_term: 0,
            shift: store.positions().shift,
            store,
            only: bookmark.only(),
            bookmark,
            end: None,
            probe: Mutex::default(),
            fetch: Mutex::default(),
            missed: None,
            types: PhantomData,
        }
    }

    /// Returns the position after which the feed continues.
    pub fn position(&self) -> Position {
        Positions { shift: self.shift, ..self.store.positions() }.of(Index(self.position.0))
    }

    /// Turns the log indexes in an error into positions.
    fn for_program(&self, error: Error) -> Error {
        let Error::ChangesTrimmed { oldest, .. } = error else { return error };
        Error::ChangesTrimmed {
            position: self.position(),
            oldest: self.store.positions().of(Index(oldest.0)),
        }
    }

    /// Returns the keyspace that had `name` at the feed's position, without its types. The store
    /// may know another one under that name by now, so use this to read after a [`Change::Ingest`].
    ///
    /// If it has been dropped since, which the feed will report, the result is `None` or a later
    /// keyspace with that name. Unlike other handles, this one also works after a swap.
    ///
    /// # Errors
    ///
    /// The errors of a read.
    pub fn keyspace(&self, name: &str) -> Result<Option<Keyspace>> {
        let engine = self.store.engine()?;
        let had_name = |id| {
            let then = engine.keyspace_name_at(id, Index(self.position.0));
            then.is_some_and(|then| !is_internal(&then) && Layout::decode(&then).name() == name)
        };

        let all = engine.view().keyspaces().into_iter();
        let found = all.filter(|(id, _)| had_name(*id)).min_by_key(|(id, _)| *id);
        let Some((id, stored)) = found else { return Ok(None) };
        let layout = Arc::new(Layout::decode_supported(&stored)?);
        Ok(Some(Keyspace::new(Arc::clone(&self.store), id, layout)))
    }

    /// Returns the next commit, or `None` if there is none yet. Reads of the store already include
    /// the commit.
    ///
    /// # Errors
    ///
    /// [`Error::ChangesTrimmed`], [`Error::Corruption`], [`Error::Closed`], [`Error::Removed`], or
    /// the error that has stopped the store. The feed does not advance after an error. The feed of
    /// one keyspace ends with [`Error::KeyspaceDropped`] once it has passed the drop.
    ///
    /// [`Error::Unavailable`] if a replica has been without a leader for its request timeout, so
    /// that the others may have commits which it lacks. Call again to keep waiting. The same
    /// holds if it has to fetch retained commits, and no other node answers.
    pub fn try_next(&mut self) -> Result<Option<Commit<K::Owned, V::Owned>>> {
        let commit = self.next_on_this_node(OnFetch::Block)?;
        if commit.is_none()
            && let Poll::Ready(contact) = self.poll_contact(&mut Context::from_waker(Waker::noop()))
        {
            contact?;
        }
        Ok(commit)
    }

    /// Checks whether this node is cut off from its cluster. The result is pending in a local
    /// store, and while a leader is known. Otherwise it is that of a read, which fails after the
    /// request timeout.
    fn poll_contact(&self, context: &mut Context<'_>) -> Poll<Result<()>> {
        let mut probe = lock(&self.probe);
        let writer = self.store.writer()?;
        if !writer.role().lacks_leader()? {
            *probe = None;
            return Poll::Pending;
        }

        let store = Arc::clone(&self.store);
        let read =
            probe.get_or_insert_with(|| Box::pin(async move { store.catch_up_async().await }));
        let outcome = ready!(read.as_mut().poll(context));
        *probe = None;
        Poll::Ready(outcome)
    }

    /// Is ready once a fetch has ended. Its result is kept for the next read.
    fn poll_fetch(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut fetch = lock(&self.fetch);
        let Some((_, entries)) = &mut *fetch else { return Poll::Pending };
        *entries = Box::pin(std::future::ready(ready!(entries.as_mut().poll(context))));
        Poll::Ready(())
    }

    /// Returns the next commit that this node has.
    fn next_on_this_node(&mut self, on_fetch: OnFetch) -> Result<Option<CommitOf<K, V>>> {
        self.store.lifecycle().check()?;
        loop {
            if let Some(keyspace) = self.only
                && self.end.is_some_and(|end| end <= self.position)
            {
                self.store.check_keyspace(keyspace)?;
            }

            // After a recovery, the next entry may be of either history. A replica also forgets the
            // positions of old terms.
            let Positions { epochs, shift } = self.store.positions();
            let passed = if shift == self.shift && self.position.0 + 1 >= epochs.known_from().0 {
                self.pass_entry(on_fetch)
            } else {
                let oldest = Position(self.store.applied().0);
                Err(Error::ChangesTrimmed { position: self.position, oldest })
            };

            let Some(commit) = passed.map_err(|error| self.for_program(error))? else {
                return Ok(None);
            };
            if !commit.changes.is_empty() {
                // The deadline of an earlier probe must not end a later wait for a leader.
                *lock(&self.probe) = None;
                let store = self.store.identity();
                let index = Index(self.position.0);
                return Ok(Some(Commit { position: self.position(), store, index, ..commit }));
            }
        }
    }

    /// Advances by one entry and returns its changes, unless this node has no further entry.
    fn pass_entry(&mut self, on_fetch: OnFetch) -> Result<Option<CommitOf<K, V>>> {
        if self.entries.is_empty() {
            self.read_ahead(on_fetch)?;
        }
        let Some(entry) = self.entries.front() else { return Ok(None) };

        let index = Index(self.position.0 + 1);
        let entry = Entry::decode(index, entry)?;
        let commit = match entry.header.kind {
            EntryKind::FRAGMENT => {
                self.fragments_term = entry.header.term;
                self.fragments.insert(index, engine::decode_fragment(entry.command)?.to_vec());
                Commit::empty()
            }
            EntryKind::JOIN => {
                let join = Join::decode(entry.command)?;
                let mut missed = self.missed.take();
                let Some(command) = self.join(&join, index, &mut missed, on_fetch)? else {
                    self.missed = missed;
                    return Ok(None);
                };
                let commit = self.decode(&join.entry(&entry, &command))?;
                self.fragments.clear();
                commit
            }
            // A `NOOP` in the term of the fragments does not interrupt their commit.
            EntryKind::NOOP if entry.header.term <= self.fragments_term => Commit::empty(),
            // The fragments will never be joined: their leader has given up, or a new term has
            // begun.
            EntryKind::DISCARD | EntryKind::NOOP => {
                self.fragments.clear();
                Commit::empty()
            }
            _ => self.decode(&entry)?,
        };

        // The feed advances only after decoding, so that an error never skips a commit.
        self.entries.pop_front();
        self.position = Position(index.0);

        if matches!(commit.changes[..], [Change::DropKeyspace(_)]) {
            self.end = Some(self.position);
        }
        Ok(Some(commit))
    }

    /// Fills `entries`, which is empty.
    fn read_ahead(&mut self, on_fetch: OnFetch) -> Result<()> {
        loop {
            self.position = Position(self.bookmark.read().0);
            let len_max = self.store.feeds().share(&*self.store.engine()?);
            match self.read_entries(self.position, len_max, on_fetch) {
                // An erasure has skipped entries for this feed and trimmed them meanwhile.
                Err(_) if self.bookmark.read().0 > self.position.0 => {}
                entries => {
                    let entries = entries?.unwrap_or_default();
                    self.entries =
                        self.store.feeds().keep(&*self.store.engine()?, entries, len_max);
                    self.bookmark.advance(Index(self.position.0 + self.entries.len() as u64));
                    return Ok(());
                }
            }
        }
    }

    /// Like [`try_next`](Self::try_next), but waits up to `timeout` for a commit. That includes the
    /// time to fetch it from another node, which the next call continues.
    ///
    /// # Errors
    ///
    /// The same as [`try_next`](Self::try_next).
    pub fn next_timeout(
        &mut self,
        timeout: Duration,
    ) -> Result<Option<Commit<K::Owned, V::Owned>>> {
        self.store.runtime().clone().block_on(timeout, self.next_async()).transpose()
    }

    /// Waits for the next commit, on any async runtime. Dropping the future loses no commit. A feed
    /// that is far behind reads the disk, which blocks.
    ///
    /// # Errors
    ///
    /// The same as [`try_next`](Self::try_next).
    pub async fn next_async(&mut self) -> Result<Commit<K::Owned, V::Owned>> {
        let store = Arc::clone(&self.store);
        loop {
            let writer = store.writer()?;

            // Listen before looking, so that a commit or an election in between is not missed.
            let mut committed = writer.listen();
            let mut role_changed = writer.listen_to_leadership();
            if let Some(commit) = self.next_on_this_node(OnFetch::Return)? {
                return Ok(commit);
            }

            let woken = poll_fn(|context| {
                let has_news = committed.as_mut().poll(context).is_ready()
                    || role_changed.as_mut().poll(context).is_ready()
                    || self.poll_fetch(context).is_ready();
                if has_news { Poll::Ready(Ok(())) } else { self.poll_contact(context) }
            });
            woken.await?;
        }
    }

    /// Copies the next committed entries out of the WAL. Returns `None` while they are fetched.
    fn read_entries(
        &self,
        after: Position,
        len_max: usize,
        on_fetch: OnFetch,
    ) -> Result<Option<Vec<Vec<u8>>>> {
        let earlier = lock(&self.fetch).take().filter(|(wanted, _)| *wanted == after);
        let writer = self.store.writer()?;
        let engine = writer.engine();
        let trimmed = |first: u64| Error::ChangesTrimmed {
            position: self.position,
            oldest: Position(first - 1),
        };

        let first = engine.log().first().0;
        if after.0 + 1 < first {
            let role = Arc::clone(self.store.writer_unchecked().role());
            let start = || (after, role.fetch_retained(Index(after.0), Index(first - 1)));
            let entries = match on_fetch {
                // The requests have their own timeouts.
                OnFetch::Block => self
                    .store
                    .runtime()
                    .block_on(Duration::MAX, start().1)
                    .ok_or(Error::Closed)??,
                OnFetch::Return => {
                    let mut fetch = earlier.unwrap_or_else(start);
                    let polled = fetch.1.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                    let Poll::Ready(entries) = polled else {
                        *lock(&self.fetch) = Some(fetch);
                        return Ok(None);
                    };
                    entries?
                }
            };
            return if entries.is_empty() { Err(trimmed(first)) } else { Ok(Some(entries)) };
        }

        match engine.read_log(Index(after.0), writer.committed()?, len_max) {
            Err(engine::Error::Wal(strandline_wal::Error::OutOfRange { first, .. })) => {
                Err(trimmed(first))
            }
            entries => Ok(Some(entries?)),
        }
    }

    /// Returns the whole command of the `JOIN` entry at `index`, or `None` while fragments are
    /// fetched. `missed` then has the progress, for the next call.
    fn join(
        &self,
        join: &Join,
        index: Index,
        missed: &mut Option<(Position, Vec<Vec<u8>>)>,
        on_fetch: OnFetch,
    ) -> Result<Option<Vec<u8>>> {
        if self.fragments.contains_key(&join.first) {
            let fragments = self.fragments.range(join.first..).map(|kept| Ok(kept.1));
            return Ok(Some(join.concatenate(fragments)?));
        }

        // The feed was started after the first fragment, so it has to read them from the WAL.
        let (last, fragments) =
            missed.get_or_insert_with(|| (Position(join.first.0.saturating_sub(1)), Vec::new()));
        while last.0 < index.0 && fragments.len() < join.count as usize {
            let entries =
                self.read_entries(*last, READ_AHEAD_MAX, on_fetch).map_err(
                    |error| match error {
                        Error::ChangesTrimmed { position, .. } => {
                            Error::ChangesTrimmed { position, oldest: Position(index.0) }
                        }
                        error => error,
                    },
                )?;
            let Some(entries) = entries else { return Ok(None) };
            if entries.is_empty() {
                break;
            }

            for entry in entries {
                last.0 += 1;
                let entry = Entry::decode(Index(last.0), &entry)?;
                if entry.header.kind == EntryKind::FRAGMENT {
                    fragments.push(engine::decode_fragment(entry.command)?.to_vec());
                }
            }
        }
        Ok(Some(join.concatenate(fragments.iter().map(Ok))?))
    }

    /// Returns the changes of an entry. There are none if it is internal or had no effect.
    fn decode(&self, entry: &Entry<'_>) -> Result<CommitOf<K, V>> {
        let effect = self.store.writer_unchecked().role().effect_of(entry, self.position)?;
        let Some((kind, command)) = effect else { return Ok(Commit::empty()) };
        match kind {
            EntryKind::BATCH => self.decode_batch(command),
            EntryKind::KEYSPACE => self.decode_keyspace_entry(&Entry { command, ..*entry }),
            EntryKind::NOOP => Ok(Commit::empty()),
            EntryKind(kind) => Err(malformed(format!("unexpected kind {kind}"))),
        }
    }

    fn decode_keyspace_entry(&self, entry: &Entry<'_>) -> Result<CommitOf<K, V>> {
        let command = engine::decode_keyspace_command(entry.command)?;
        match command {
            KeyspaceCommand::Rename(renaming) => {
                // A copy appears as an ingestion into the keyspace under its new name.
                let name = Layout::decode(renaming.first.to).name().to_owned();
                let keyspaces = vec![(renaming.first.keyspace, name)];
                return Ok(Commit {
                    changes: self.decode_renaming(&renaming),
                    keyspaces,
                    ..Commit::empty()
                });
            }
            KeyspaceCommand::Ingest(ingest) => return self.decode_ingestion(ingest.ranges),
            _ => {}
        }

        // Several nodes may have proposed the same change, and only the first had an effect.
        let Some(changed) = self.store.engine()?.keyspace_changed_by(entry)? else {
            return Ok(Commit::empty());
        };
        let name = self.layout(changed)?.name().to_owned();
        let changes = match command {
            _ if is_internal(&name) => Vec::new(),
            KeyspaceCommand::Create(_) if self.only.is_none() => vec![Change::CreateKeyspace(name)],
            KeyspaceCommand::Drop(id) if self.covers(id) => vec![Change::DropKeyspace(name)],
            _ => Vec::new(),
        };
        Ok(Commit { changes, ..Commit::empty() })
    }

    /// Returns the changes of a renaming that has taken effect. No other gets here: a local store
    /// does not log it, and `decode` leaves out the requests that replicas have refused.
    fn decode_renaming(&self, renaming: &Renaming<'_>) -> Vec<ChangeOf<K, V>> {
        if !renaming.iter().any(|rename| self.covers(rename.keyspace)) {
            return Vec::new();
        }

        let from = renaming.first.from.to_owned();
        let to = Layout::decode(renaming.first.to).name().to_owned();
        match renaming.second {
            _ if is_internal(&to) => Vec::new(),
            // `copy_keyspace` fills a hidden keyspace, and then gives it its name.
            _ if is_internal(&from) => vec![
                Change::CreateKeyspace(to.clone()),
                Change::Ingest { keyspace: to, start: Vec::new(), end: None },
            ],
            Some(_) => vec![Change::SwapKeyspaces(from, to)],
            None => vec![Change::RenameKeyspace { from, to }],
        }
    }

    fn covers(&self, keyspace: KeyspaceId) -> bool {
        self.only.is_none_or(|only| only == keyspace)
    }

    fn decode_batch(&self, batch: &[u8]) -> Result<CommitOf<K, V>> {
        let mut commit = Commit::empty();
        for op in engine::Batch::decode(batch) {
            let op = op?;
            if !self.covers(op.keyspace) {
                continue;
            }
            let layout = self.layout(op.keyspace)?;
            if is_internal(layout.name()) {
                continue;
            }

            let Some(key) = layout.key_of(op.key.to_vec()) else {
                // This row is in the index of deadlines (see `keys::layout`). Only the store's own
                // cleaning deletes one, and the only keys that it deletes are expired.
                commit.is_expiry |= matches!(op.kind, OpKind::Delete);
                continue;
            };
            if commit.keyspaces.iter().all(|(known, _)| *known != op.keyspace) {
                commit.keyspaces.push((op.keyspace, layout.name().into()));
            }
            commit.changes.push(self.decode_op(op, key, &layout)?);
        }
        Ok(commit)
    }

    /// The ranges of an ingestion are encoded like range deletions.
    fn decode_ingestion(&self, ranges: &[u8]) -> Result<CommitOf<K, V>> {
        let ingested = |change| match change {
            Change::DeleteRange { keyspace, start, end } => Change::Ingest { keyspace, start, end },
            _ => unreachable!("the entry was checked when it was decoded"),
        };
        let commit = self.decode_batch(ranges)?;
        Ok(Commit { changes: commit.changes.into_iter().map(ingested).collect(), ..commit })
    }

    fn decode_op(
        &self,
        op: engine::Op<'_>,
        key: Vec<u8>,
        layout: &Layout,
    ) -> Result<ChangeOf<K, V>> {
        let keyspace = layout.name().to_owned();
        Ok(match op.kind {
            OpKind::Put(row) => {
                let (deadline, value) = layout.split(row.to_vec().into())?;
                let key = K::decode_key(key, &keyspace)?;
                let value = self.store.losses().decode::<V>(value, op.keyspace, &keyspace)?;
                Change::Put { keyspace, key, value, expires_at: deadline.to_time() }
            }
            OpKind::Delete => Change::Delete { key: K::decode_key(key, &keyspace)?, keyspace },
            OpKind::DeleteRange { end } => {
                let end = end.and_then(|end| layout.key_of(end.to_vec()));
                Change::DeleteRange { keyspace, start: key, end }
            }
        })
    }

    /// Returns a keyspace with the name that it had at the entry that is being decoded.
    fn layout(&self, keyspace: KeyspaceId) -> Result<Layout> {
        let engine = self.store.engine()?;
        match engine.keyspace_name_at(keyspace, Index(self.position.0 + 1)) {
            Some(name) => Ok(Layout::decode(&name)),
            // The keyspace has been renamed so often since that the engine has forgotten its old
            // name.
            None if engine.keyspace_name(keyspace).is_some() => {
                let oldest = Position(engine.applied().0);
                Err(Error::ChangesTrimmed { position: self.position, oldest })
            }
            None => Err(malformed(format!("keyspace {} was never created", keyspace.0))),
        }
    }
}

/// Moves the bookmark of a feed toward `last`, past the entries that have no changes for it, such as
/// those that an erasure has logged itself. An idle feed would otherwise hold them for ever.
pub(crate) fn skip_empty_entries(store: &Arc<Store>, bookmark: &Bookmark, last: Index) {
    let copy = Bookmark::new(bookmark.read(), bookmark.only());
    let mut feed: ChangeFeed = ChangeFeed::at(Arc::clone(store), copy);

    // After an error the bookmark stays, so that the feed itself reports it.
    while feed.position.0 < last.0
        && feed
            .pass_entry(OnFetch::Block)
            .is_ok_and(|commit| commit.is_some_and(|one| one.changes.is_empty()))
    {
        if feed.fragments.is_empty() {
            bookmark.advance(Index(feed.position.0));
        }
    }
}

fn malformed(reason: String) -> Error {
    engine::Error::Malformed { what: "log entry", offset: 0, reason }.into()
}
