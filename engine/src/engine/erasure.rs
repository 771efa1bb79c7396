//! Removes deleted keys and overwritten values from the files of a store.
//!
//! An [`Erasure`] has the steps for the tables and the WAL. None of them waits for a reader, so the
//! caller decides how long to try. The library's `erase_deleted` puts them in order.
//!
//! The tables are cleaned in four steps:
//!
//! 1. All flushed data is merged into the last level, which has one version of each key.
//! 2. Some files then still have bytes that no reader can reach: a trimmed table, which a
//!    compaction has merged only in part, a table that was moved there with its tombstones, and a
//!    value file with garbage. They are rewritten.
//! 3. The manifest is replaced, because its edits have the bounds of old tables and deleted ranges.
//! 4. The replaced files are removed once no reader uses them.
//!
//! Each step consists of ordinary compactions, so a crash leaves a valid store.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use strandline_disk::canary;

use crate::compaction::picker::ManualCompaction;
use crate::manifest::edit::Edit;
use crate::manifest::version::Version;
use crate::manifest::{LEVELS, table_of_name};
use crate::table::{Table, TableId};
use crate::tree::lsm::LIST_LOCK;
use crate::types::key::FullRange;
use crate::{CancelToken, Commit, Engine, Index, Result, Tree, Worked};

/// An erasure in progress. See [`Engine::begin_erasure`].
#[derive(Debug)]
pub struct Erasure<'a> {
    engine: &'a Engine,
    log: strandline_wal::Erasure<'a>,
    /// The number of installed checkpoints when it began.
    installs: u64,
    /// The table files that may hold deleted values.
    dirty: BTreeSet<TableId>,
}

/// The reason why a table file with deleted values still exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableHolder {
    /// A [`View`](crate::View) reads it.
    View,
    /// A [`Checkpoint`](crate::Checkpoint) includes it.
    Checkpoint,
    /// The tree does not know this file. An ingestion owns it, or its removal has failed.
    Unknown(PathBuf),
}

impl Engine {
    /// Starts to erase the values that are deleted or overwritten by now.
    ///
    /// # Errors
    ///
    /// If the state is corrupt, or as for
    /// [`Wal::begin_erasure`](strandline_wal::Wal::begin_erasure).
    ///
    /// # Panics
    ///
    /// If another erasure of this store exists.
    pub fn begin_erasure(&self) -> Result<Erasure<'_>> {
        let tree = &self.inner.tree;
        let installs = tree.installs.load(Ordering::Acquire);
        tree.state().check()?;
        let log = self.inner.wal.begin_erasure()?;
        Ok(Erasure { engine: self, log, installs, dirty: BTreeSet::new() })
    }

    /// Returns the index through which an erasure asks this replica to trim its log, if one does.
    pub fn trim_for_erasure(&self) -> Option<Index> {
        let before = self.inner.background.erased_before.load(Ordering::Acquire);
        before.checked_sub(1).map(Index)
    }
}

impl<'a> Erasure<'a> {
    /// Returns the erasure of the WAL.
    pub fn log(&self) -> &strandline_wal::Erasure<'a> {
        &self.log
    }

    /// Flushes the store, and replaces every table and value file that may hold a deleted value.
    ///
    /// # Errors
    ///
    /// The same as [`Engine::compact_range_until`].
    pub fn rewrite_tables(&mut self, cancel: &CancelToken) -> Result<()> {
        let engine = self.engine;
        let tree = &engine.inner.tree;
        cancel.check()?;
        engine.flush()?;
        engine.confirm()?;
        let flushed = tree.flushed();
        let compact = |range, flushed, first_new_table, value_files| {
            engine.compact_manually(&ManualCompaction {
                range,
                flushed,
                first_new_table,
                garbage_percent_max: 100,
                value_files,
                cancel: cancel.clone(),
            })
        };

        // A table of the last level that has seen all range deletions is clean, however old it is.
        if !canary!("engine/erasure-skips-compaction") {
            compact(FullRange::everything(), flushed, TableId(0), BTreeSet::new())?;
        }

        // A rewrite that is running now may copy values that have become garbage since it began.
        let listed = tree.with_space_of_compactions(|| list_files(tree));
        engine.inner.background.wake_all();
        let (mut dirty, version) = listed??;
        for table in version.tables() {
            dirty.remove(&table.meta().id);
        }

        let last_level = version.levels[LEVELS - 1].iter().map(|table| table.meta());
        let unclean = last_level.filter(|table| table.trimmed > 0 || table.tombstones > 0);
        let unclean: Vec<_> = unclean.cloned().collect();
        let values = version.values.all().iter().filter(|file| file.usage.garbage > 0);
        let values = values.filter(|_| !canary!("engine/erasure-keeps-value-files"));
        let values: BTreeSet<_> = values.map(|file| file.table.meta().id).collect();
        drop(version);

        for table in unclean.into_iter().filter(|table| table.index_min <= flushed) {
            dirty.insert(table.id);
            let range =
                FullRange { start: table.smallest, end: [&table.largest[..], &[0]].concat() };
            compact(range, flushed, TableId(table.id.0 + 1), BTreeSet::new())?;
        }

        // No table has entries up to index 0, so this request selects only value files.
        dirty.extend(&values);
        compact(FullRange::everything(), Index(0), TableId(0), values)?;
        self.dirty = dirty;

        // The first edit forgets the range deletions that no table needs. Retiring the file makes
        // the second write a whole new manifest.
        let _guard = tree.storage.lock_for_changes()?;
        tree.install(Edit::default(), &[], |_| ())?;
        tree.manifest().retire();
        tree.install(Edit::default(), &[], |_| ())?;
        Ok(())
    }

    /// Durably removes the files that [`rewrite_tables`](Self::rewrite_tables) has replaced. If one
    /// remains, this returns its holder, and can be repeated.
    ///
    /// # Errors
    ///
    /// If the disk fails or the store is closed.
    pub fn remove_tables(&self) -> Result<Option<TableHolder>> {
        let tree = &self.engine.inner.tree;
        let _guard = tree.storage.lock_for_changes()?;
        while tree.remove_obsolete() == Worked::Done {}

        // The file of an ingestion may have joined the state meanwhile.
        let mut left = &table_files(tree)? & &self.dirty;
        for table in tree.state().version.tables() {
            left.remove(&table.meta().id);
        }
        let Some(first) = left.first().filter(|_| !canary!("engine/erasure-ignores-readers"))
        else {
            if let Some(path) = tree.manifest().remove_replaced() {
                return Ok(Some(TableHolder::Unknown(path)));
            }
            tree.storage.disk.sync_dir(&tree.storage.dir)?;
            return Ok(None);
        };

        let is_left = |table: &Arc<Table>| left.contains(&table.meta().id);
        Ok(Some(if !tree.obsolete.lock().expect(LIST_LOCK).iter().any(is_left) {
            TableHolder::Unknown(tree.storage.path(*first))
        } else if Arc::strong_count(&tree.checkpoints) > 1 {
            TableHolder::Checkpoint
        } else {
            TableHolder::View
        }))
    }

    /// Returns the last entry that [`retained_entries`](crate::EngineOptions::retained_entries)
    /// lets the WAL give up.
    pub fn last_unretained(&self) -> Index {
        let retained = self.engine.inner.background.retained_entries;
        Index(self.engine.applied().0.saturating_sub(retained))
    }

    /// Trims the WAL through `index`, but not beyond a [hold](Engine::hold_log). A replica does
    /// that a little later, on the thread that reads its log.
    pub fn trim_log(&self, index: Index) {
        let inner = &self.engine.inner;
        inner.background.holds.set_erasing(true);
        if inner.commit == Commit::WhenDurable {
            self.engine.trim(index.min(Index(inner.background.unneeded().0)));
        } else {
            inner.background.erased_before.store(index.0 + 1, Ordering::Release);
        }
        inner.committer.unpin_reader(&inner.wal);
    }

    /// Returns whether a checkpoint has replaced the state since the erasure began. Its tables may
    /// hold deleted values.
    pub fn is_outdated(&self) -> bool {
        self.engine.inner.tree.installs.load(Ordering::Acquire) != self.installs
    }
}

impl Drop for Erasure<'_> {
    fn drop(&mut self) {
        self.engine.inner.background.erased_before.store(0, Ordering::Release);
        self.engine.inner.background.holds.set_erasing(false);
    }
}

/// Returns the table files and the version at a moment when no flush has unfinished output.
fn list_files(tree: &Tree) -> Result<(BTreeSet<TableId>, Arc<Version>)> {
    let _guard = tree.storage.lock_for_changes()?;
    let _flushes = tree.flushes.suspend();

    // Any edit removes the tables of the edits that have failed.
    let has_uncertain = !tree.uncertain.lock().expect(LIST_LOCK).is_empty();
    if has_uncertain {
        tree.install(Edit::default(), &[], |_| ())?;
    }
    Ok((table_files(tree)?, Arc::clone(&tree.state().version)))
}

fn table_files(tree: &Tree) -> Result<BTreeSet<TableId>> {
    let names = tree.storage.disk.list(&tree.storage.dir)?;
    Ok(names.iter().filter_map(|name| table_of_name(name)).collect())
}
