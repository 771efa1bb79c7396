//! Implements [`Db::erase_deleted`](crate::Db::erase_deleted).
//!
//! The call first deletes the rows that are dead but still stored: expired keys, the index rows of
//! deleted keys, abandoned keyspaces and the replies of a replicated store. It then deals with each
//! kind of file:
//!
//! | file | action |
//! |---|---|
//! | table, value file | rewritten; the old file is removed unless a reader holds it |
//! | WAL segment, also a free or recycled one | removed |
//! | WAL segment that is retained, or that a backup or an open change feed needs | searched for deleted keys and values, and rewritten without its stale tail |
//! | journal | removed, once the WAL is synced |
//! | file of a snapshot transfer | removed by the replica |
//! | file of an unfinished ingestion | reported |
//! | file that is set aside, or of an unknown kind | reported, because it may be the only copy of lost writes |
//! | manifest | replaced, because it has the bounds of tables and of deleted ranges |
//! | hard state, watermarks, positions, reserve | left alone, because they hold no keys or values |
//!
//! Nothing about an erasure is stored. Each step leaves a valid store, and after a crash the
//! program calls it again.

use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard, TryLockError};
use std::time::Duration;

use strandline_disk::{Disk, canary, finish_removals, is_tombstone, remove_name};
use strandline_engine as engine;
use strandline_engine::{
    Entry, EntryKind, Erasure, GroupId, Index, KeyspaceId, OpKind, TableHolder,
};

use crate::api::changes::skip_empty_entries;
use crate::commit::INTERNAL_KEYSPACE;
use crate::store::Store;
use crate::upkeep::cleaning::{abandoned, orphans, purge};
use crate::writer::Writer;
use crate::writer::backlog::sweep::expiring_keyspaces;
use crate::{Error, Holder, Position, Result};

/// How long each step waits for a holder to let go. Ordinary reads and transactions end within it.
const PATIENCE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(10);

/// One call of `erase_deleted`.
struct Call<'a> {
    store: &'a Arc<Store>,
    writer: &'a Writer,
    engine: &'a engine::Engine,
    cancel: engine::CancelToken,
}

pub(crate) fn run(store: &Arc<Store>) -> Result<()> {
    let writer = store.writer()?;
    writer.role().check_writable()?;
    writer.machine().check_outside_command()?;

    let engine = writer.engine();
    let call = Call { store, writer: &writer, engine, cancel: engine.cancel_token() };
    let _turn = call.take_turn()?;
    store.feeds().hold(call.engine);
    let erased = call.erase();
    store.feeds().release_at(Index(call.engine.log().last().0));
    // Closing makes the steps fail in many ways.
    erased.or_else(|error| store.lifecycle().check().and(Err(error)))
}

impl<'a> Call<'a> {
    fn take_turn(&self) -> Result<MutexGuard<'a, ()>> {
        // A thread of a cluster test must not block on a lock.
        loop {
            match self.store.erasure_turn().try_lock() {
                Ok(turn) => return Ok(turn),
                Err(TryLockError::Poisoned(turn)) => return Ok(turn.into_inner()),
                Err(TryLockError::WouldBlock) => self.store.runtime().sleep(PAUSE),
            }
            self.store.lifecycle().check()?;
            self.cancel.check()?;
        }
    }

    fn erase(&self) -> Result<()> {
        if !self.writer.role().is_witness() {
            self.delete_dead_rows()?;
        }

        // Every deletion that the call covers is in the log by now.
        let last = Index(self.engine.log().last().0);

        // A feed may have been opened while the dead rows were deleted.
        self.store.feeds().hold(self.engine);
        let mut erasure = self.engine.begin_erasure()?;
        self.wait_for(|| {
            self.engine.check_running()?;
            let is_applied = |end: &strandline_wal::Lsn| self.engine.applied().0 >= end.0;
            let is_applied = erasure.log().old_ends().last().is_none_or(is_applied);
            Ok((!is_applied).then(|| unavailable("this node cannot apply the end of its log")))
        })?;

        // The tables come first. A replica that is behind has time to catch up meanwhile, and
        // otherwise gets a snapshot of clean tables.
        erasure.rewrite_tables(&self.cancel)?;
        self.writer.role().erase_copies(self.engine)?;
        let log_holder = self.erase_log(&erasure, last)?;
        self.wait_for(|| Ok(erasure.remove_tables()?.map(table_holder).map(Error::NotErased)))?;
        self.check_other_files()?;

        if erasure.is_outdated() {
            return Err(unavailable("this node has received a snapshot meanwhile"));
        }
        // This comes last, because it says that all older values are gone.
        log_holder.map_or(Ok(()), |holder| Err(Error::NotErased(holder)))
    }

    /// Calls `obstacle` until it finds none. Fails with the last one if that takes too long.
    fn wait_for(&self, mut obstacle: impl FnMut() -> Result<Option<Error>>) -> Result<()> {
        let runtime = self.store.runtime();
        let began = runtime.now();
        while let Some(error) = obstacle()? {
            let waited = runtime.since(began);
            if waited >= PATIENCE {
                return Err(error);
            }
            // Looking for an obstacle reads the disk, so a lasting one is looked for less often.
            runtime.sleep(PAUSE.max(waited / 4));
            self.store.lifecycle().check()?;
            self.cancel.check()?;
        }
        Ok(())
    }

    fn delete_dead_rows(&self) -> Result<()> {
        self.writer.catch_up()?;
        let expiring = expiring_keyspaces(&self.engine.view());
        if !expiring.is_empty() && !canary!("library/erasure-keeps-expired-keys") {
            let unknown = || unavailable("this node knows no time on which a majority agrees");
            let log = self.writer.role();
            self.wait_for(|| Ok((!log.knows_time() || log.unconfirmed_ms() > 0).then(unknown)))?;
            let now_ms = self.store.now_ms();
            for (keyspace, layout) in &expiring {
                purge::delete_expired(self.writer, *keyspace, layout, now_ms)?;

                // A lap that meets a concurrent put leaves some rows behind.
                self.wait_for(|| {
                    let is_complete = match orphans::run(self.writer, *keyspace, &self.cancel) {
                        Err(Error::KeyspaceDropped { .. } | Error::KeyspaceReplaced { .. }) => true,
                        lap => lap?,
                    };
                    Ok((!is_complete).then(|| unavailable("deleted keys keep being put again")))
                })?;
            }
        }

        // An unfinished copy of a keyspace may have values that were deleted from the original.
        let temporaries = abandoned::list(&self.engine.view());
        self.wait_for(|| {
            abandoned::discard(self.writer)?;
            let remains = temporaries.iter().any(|(id, ..)| {
                let name = self.engine.keyspace_name(*id).unwrap_or_default();
                self.engine.has_keyspace(*id) && name.starts_with(crate::keys::temporary::PREFIX)
            });
            Ok(remains.then_some(Error::NotErased(Holder::Ingestion)))
        })?;

        let release = self.writer.role().release_replies()?;
        self.wait_for(|| {
            Ok((!release()?).then(|| unavailable("the stored replies could not be deleted")))
        })
    }

    /// Erases the WAL as far as its readers allow. Returns the one that needs a deleted value among
    /// the entries up to `last`.
    fn erase_log(&self, erasure: &Erasure<'_>, last: Index) -> Result<Option<Holder>> {
        let log = erasure.log();
        let is_trimmed_through =
            |index: Index| log.old_ends().first().is_none_or(|end| end.0 > index.0);

        // An archiver may catch up soon, but retention ends only with more commits.
        let end = Index(log.old_ends().last().map_or(0, |end| end.0));
        // A witness serves no change feed.
        let goal =
            if self.writer.role().is_witness() { end } else { end.min(erasure.last_unretained()) };
        let goal = self.wait_for_feeds(erasure, goal)?;
        let trimmed = self.wait_for(|| {
            erasure.trim_log(goal);
            Ok((!is_trimmed_through(goal)).then_some(Error::NotErased(Holder::Backup)))
        });
        if !matches!(trimmed, Err(Error::NotErased(_))) {
            trimmed?;
        }
        if self.writer.role().is_witness() && !is_trimmed_through(goal) {
            return Ok(Some(Holder::Replica));
        }
        let holder = if is_trimmed_through(goal) {
            let trimmed = Index(self.engine.log().first().0 - 1);
            Holder::ChangeFeed { erased_through: self.store.positions().of(trimmed) }
        } else {
            Holder::Backup
        };

        // A segment can be trimmed at any time. In this order, it is then removed if it was missed.
        let has_deleted = self.log_has_deleted_value(last.min(end))?;
        // The copy would be wasted if the call fails anyway. But `ChangeFeed` promises that the
        // older values are gone, and they may be in the stale tail of a segment.
        let is_clean = !(has_deleted && holder == Holder::Backup) && log.rewrite_kept()?;
        self.wait_for(|| Ok((!log.remove_trimmed()?).then_some(Error::NotErased(Holder::Backup))))?;
        Ok((has_deleted || !is_clean).then_some(holder))
    }

    /// Waits for the open change feeds to read the old segments that end by `goal`. Returns the last
    /// entry up to `goal` that none of them needs.
    fn wait_for_feeds(&self, erasure: &Erasure<'_>, goal: Index) -> Result<Index> {
        let mut unneeded = goal;
        let waited = self.wait_for(|| {
            let feeds = self.store.feeds().hold(self.engine);
            for bookmark in &feeds {
                skip_empty_entries(self.store, bookmark, goal);
            }
            unneeded = feeds.iter().map(|bookmark| bookmark.read()).fold(goal, Index::min);

            let ends = erasure.log().old_ends();
            let is_behind = ends.iter().any(|end| unneeded.0 < end.0 && end.0 <= goal.0);
            Ok(is_behind.then_some(Error::NotErased(Holder::ChangeFeed {
                erased_through: Position::START,
            })))
        });

        match waited {
            Ok(()) | Err(Error::NotErased(_)) => Ok(unneeded),
            Err(error) => Err(error),
        }
    }

    fn log_has_deleted_value(&self, last: Index) -> Result<bool> {
        let wal = self.engine.log();
        let mut records = wal.iter(wal.first());
        while let Some(record) = records.next() {
            match record {
                Ok((lsn, _)) if lsn.0 > last.0 => break,
                Ok((lsn, bytes)) => {
                    if self.has_deleted_value(&Entry::decode(Index(lsn.0), &bytes)?)? {
                        return Ok(!canary!("library/erasure-ignores-retained-commits"));
                    }
                }
                Err(
                    strandline_wal::Error::OutOfRange { .. } | strandline_wal::Error::Truncated,
                ) => records = wal.iter(wal.first()),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(false)
    }

    /// Returns whether an entry may have a key that does not exist, or a value that its key no
    /// longer has.
    fn has_deleted_value(&self, entry: &Entry<'_>) -> Result<bool> {
        match entry.header.kind {
            EntryKind::BATCH => self.batch_has_deleted(entry.command),
            EntryKind::KEYSPACE => self.ingestion_has_deleted(entry.command),
            EntryKind::FRAGMENT => Ok(true),
            #[cfg(feature = "replicated")]
            _ => self.request_has_deleted(entry),
            #[cfg(not(feature = "replicated"))]
            _ => Ok(false),
        }
    }

    #[cfg(feature = "replicated")]
    fn request_has_deleted(&self, entry: &Entry<'_>) -> Result<bool> {
        use crate::commit::history::ReadSet;
        use crate::roles::replica::format::{Body, body_of};
        use crate::roles::replica::proof::Proof;

        let in_ranges = |set: &ReadSet| -> Result<bool> {
            for (keyspace, bounds) in set.ranges() {
                if self.range_has_deleted(*keyspace, &bounds.start, bounds.end.as_deref())? {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        let in_proof = |proof: &[u8]| -> Result<bool> {
            Ok(!proof.is_empty() && in_ranges(&Proof::decode(proof)?.reads)?)
        };

        Ok(match body_of(entry) {
            Some(Body::Write { proof, batch }) => {
                in_proof(proof)? || self.batch_has_deleted(batch)?
            }
            Some(Body::Result { detail: [], batch, .. }) => self.batch_has_deleted(batch)?,
            // A reply can have any value that its command has read.
            Some(Body::Result { .. }) => true,
            Some(Body::Claim { claim, .. }) => {
                in_ranges(&claim.reads)? || in_ranges(&claim.writes)?
            }
            Some(Body::Keyspace(command)) => self.ingestion_has_deleted(command)?,
            Some(Body::Ingest { proof, command }) => {
                in_proof(proof)? || self.ingestion_has_deleted(command)?
            }
            _ => false,
        })
    }

    fn ingestion_has_deleted(&self, command: &[u8]) -> Result<bool> {
        match engine::decode_keyspace_command(command)? {
            engine::KeyspaceCommand::Ingest(ingest) => self.batch_has_deleted(ingest.ranges),
            _ => Ok(false),
        }
    }

    fn batch_has_deleted(&self, batch: &[u8]) -> Result<bool> {
        let internal = self.engine.keyspace(INTERNAL_KEYSPACE);
        for op in engine::Batch::decode(batch) {
            let op = op?;
            let has_deleted = match op.kind {
                _ if Some(op.keyspace) == internal => false,
                OpKind::Put(value) => {
                    self.engine.get(op.keyspace, op.key)?.as_deref() != Some(value)
                }
                OpKind::Delete => self.is_missing(op.keyspace, op.key)?,
                OpKind::DeleteRange { end } => self.range_has_deleted(op.keyspace, op.key, end)?,
            };
            if has_deleted {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Either bound may be a key. The end of a range that includes a key is that key and a 0.
    fn range_has_deleted(
        &self,
        keyspace: KeyspaceId,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<bool> {
        let end = end.map(|end| end.strip_suffix(&[0]).unwrap_or(end)).unwrap_or_default();
        Ok(self.is_missing(keyspace, start)? || self.is_missing(keyspace, end)?)
    }

    fn is_missing(&self, keyspace: KeyspaceId, key: &[u8]) -> Result<bool> {
        Ok(!key.is_empty() && self.engine.get(keyspace, key)?.is_none())
    }

    /// Looks for the files of a snapshot transfer, and for those that the store does not use.
    fn check_other_files(&self) -> Result<()> {
        let (disk, dir) = self.store.location();
        let disk = &**disk;
        let group = self.group();
        let held = |path: Option<PathBuf>| path.map(|path| Error::NotErased(Holder::File(path)));

        // This is `INCOMING_DIR` of `strandline_replication`.
        let incoming = group.dir(dir).join("state.incoming");
        if disk.exists(&incoming)? {
            self.wait_for(|| {
                finish_removals(disk, &incoming)?;
                Ok(held(find(disk, &incoming, &|_| true)?))
            })?;
            disk.sync_dir(&incoming)?;
        }

        // Windows keeps a removed file for as long as another program has it open. The directory may
        // have been copied from there, so this is needed on any system.
        for dir in [dir.to_owned(), group.log_dir(dir)] {
            self.wait_for(|| {
                for name in disk.list(&dir)?.iter().filter(|name| is_tombstone(name)) {
                    remove_name(disk, &dir.join(name), &dir)?;
                    disk.sync_dir(&dir)?;
                }
                Ok(held(find(disk, &dir, &is_tombstone)?))
            })?;
        }

        // The first two directories also have files of the program, and of other stores.
        let aside = format!("{group}.");
        let is_unknown = |name: &str| !is_known(name);
        let searches: [(PathBuf, NameFilter<'_>); 5] = [
            (dir.to_owned(), &|name| name.starts_with("discarded-")),
            (GroupId::parent_dir(dir), &|name| name.starts_with(&aside)),
            (group.dir(dir), &is_unknown),
            (group.log_dir(dir), &is_unknown),
            (group.state_dir(dir), &is_unknown),
        ];
        for (dir, is_holder) in searches {
            if let Some(error) = held(find(disk, &dir, is_holder)?) {
                return Err(error);
            }
        }
        Ok(())
    }

    fn group(&self) -> GroupId {
        self.writer.role().group().unwrap_or(GroupId::FIRST)
    }
}

type NameFilter<'a> = &'a dyn Fn(&str) -> bool;

/// Returns a file in `dir` whose name is wanted.
fn find(disk: &dyn Disk, dir: &Path, is_wanted: NameFilter<'_>) -> Result<Option<PathBuf>> {
    Ok(disk.list(dir)?.into_iter().find(|name| is_wanted(name)).map(|name| dir.join(name)))
}

/// Returns whether a file below a group's directory holds no values, or another step erases it.
fn is_known(name: &str) -> bool {
    const NAMES: [&str; 10] = [
        "log",
        "state",
        "state.incoming",
        "hard-state",
        "hard-state.watermark",
        "commit-point",
        strandline_engine::SeenExpired::FILE_NAME,
        "CURRENT",
        "LOCK",
        "WATERMARK",
    ];
    const EXTENSIONS: [&str; 4] = ["table", "segment", "unfinished", "replacement"];

    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let is_numbered = |(stem, extension)| is_number(stem) && EXTENSIONS.contains(&extension);
    NAMES.contains(&name.strip_suffix(".tmp").unwrap_or(name))
        || name.strip_prefix("MANIFEST-").is_some_and(is_number)
        || name.split_once('.').is_some_and(is_numbered)
}

fn table_holder(holder: TableHolder) -> Holder {
    match holder {
        TableHolder::View => Holder::Snapshot,
        TableHolder::Checkpoint => Holder::Backup,
        TableHolder::Unknown(path) => Holder::File(path),
    }
}

fn unavailable(reason: &str) -> Error {
    Error::Unavailable(format!("the deleted values are not erased yet, because {reason}"))
}
