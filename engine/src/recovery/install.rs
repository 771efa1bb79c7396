//! Installing a checkpoint, which replaces the whole state of a tree.
//!
//! A replica does this with a Raft snapshot that it has received, and a restore does it with the
//! tables of a backup.
//!
//! The checkpoint's files must be complete and synced in a staging directory. Then:
//!
//! 1. `begin_install` reads the checkpoint's manifest.
//! 2. `continue_install` is called repeatedly. It hard-links each table into the tree's directory
//!    under a new number, and compares its checksum and digest with that manifest. A table that
//!    cannot be linked is copied, synced and then compared in the same way.
//! 3. `finish_install` syncs the directory, and replaces all old tables with the new ones in a
//!    single manifest edit (invariant R12).
//!
//! A crash before that edit leaves the old state, and some unused files that the next opening
//! removes. A crash after it leaves the new state.
//!
//! Renaming the staged files would need neither links nor copies. But an installation may be
//! abandoned or crash, and the next attempt needs those files again.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use strandline_disk::{canary, flush_name};

use crate::compaction::output::Storage;
use crate::manifest::contents::Contents;
use crate::manifest::edit::{Edit, Flushed};
use crate::manifest::replay::replay;
use crate::recovery::checkpoint::MANIFEST_NAME;
use crate::recovery::copy::{Copied, FileCopy};
use crate::table::{TableId, TableMeta};
use crate::tree::lsm::LIST_LOCK;
use crate::types::key::FullRange;
use crate::types::range_tombstones::{RangeTombstone, RangeTombstones};
use crate::value::garbage::Usage;
use crate::{Error, Index, Result, Tree};

/// The maximum number of tables that one call links.
const LINKS_PER_SLICE: usize = 64;

/// A checkpoint that is being installed. Dropping it before it is installed removes the hard links
/// and copies that it has created.
pub struct CheckpointInstall {
    contents: Contents,
    staging: PathBuf,
    /// The tables that are not linked yet, with their levels.
    waiting: VecDeque<(u8, TableMeta)>,
    /// The unfinished copy of the first waiting table, with its new number.
    copying: Option<(TableId, FileCopy)>,
    /// The tables that are linked or completely copied, with their new numbers.
    linked: Vec<(u8, TableMeta)>,
    /// The usage of the linked value files.
    usage: Vec<(TableId, Usage)>,
    /// The directory that they are linked into.
    storage: Storage,
    /// Whether a manifest edit may name the linked tables. Dropping this must then leave their
    /// files alone.
    is_owned_by_tree: AtomicBool,
}

impl Drop for CheckpointInstall {
    fn drop(&mut self) {
        if *self.is_owned_by_tree.get_mut() {
            return;
        }
        // If the store is closed or removal fails, the next opening removes the files.
        let Ok(_guard) = self.storage.lock_for_changes() else { return };
        let unfinished = self.copying.take().map(|(id, _)| id);
        for id in self.linked.iter().map(|(_, table)| table.id).chain(unfinished) {
            let _ = self.storage.remove(id);
        }
    }
}

/// The progress of a checkpoint installation.
#[derive(Debug)]
pub enum InstallProgress {
    /// More tables remain to be linked or copied.
    Part,
    /// All tables are linked or copied.
    All,
    /// A file does not match the manifest. Fetch it again and continue.
    Corrupt {
        /// The file's name in the checkpoint.
        name: String,
        /// The mismatch that was found.
        error: Error,
    },
}

impl CheckpointInstall {
    /// Returns the index of the last entry that the checkpoint includes.
    pub fn index(&self) -> Index {
        self.contents.flushed
    }

    /// Returns the state machine's state at that index.
    pub fn machine_state(&self) -> &[u8] {
        &self.contents.machine_state
    }

    /// Replaces the state machine's state, for a store that runs another machine than the source.
    pub fn set_machine_state(&mut self, machine_state: Vec<u8>) {
        self.contents.machine_state = machine_state;
    }
}

impl Tree {
    /// Starts installing a checkpoint whose files are in `staging`.
    ///
    /// # Errors
    ///
    /// If the checkpoint's manifest is corrupt or has a newer format.
    pub fn begin_install(&self, staging: &Path) -> Result<CheckpointInstall> {
        let path = staging.join(MANIFEST_NAME);
        let bytes = crate::manifest::read_file(&*self.storage.disk, &path)?;
        let replayed = replay(&path, &bytes)?;
        if replayed.torn_at.is_some() {
            return Err(Error::malformed("checkpoint's manifest", "it is truncated"));
        }
        let contents = replayed.contents;
        let waiting = contents.tables().map(|(level, meta)| (level, meta.clone())).collect();
        Ok(CheckpointInstall {
            contents,
            staging: staging.to_path_buf(),
            waiting,
            copying: None,
            linked: Vec::new(),
            usage: Vec::new(),
            storage: self.storage.clone(),
            is_owned_by_tree: AtomicBool::new(false),
        })
    }

    /// Links more of the checkpoint's tables and verifies at most one of them. Without hard links,
    /// it copies up to 8 MiB of one table instead.
    ///
    /// `checked` holds the tables that this process has already verified, so that restarting with a
    /// newer checkpoint does not read a large state again. Reads and scrubbing detect any later
    /// corruption.
    ///
    /// # Errors
    ///
    /// If the disk fails or has no room for the copies, or with [`Error::NeedsZstd`]. The
    /// installation must then be abandoned.
    pub fn continue_install(
        &self,
        install: &mut CheckpointInstall,
        checked: &mut BTreeSet<String>,
    ) -> Result<InstallProgress> {
        let _guard = self.storage.lock_for_changes()?;
        for _ in 0..LINKS_PER_SLICE {
            let Some((_, meta)) = install.waiting.front() else { return Ok(InstallProgress::All) };
            let name = meta.content_name();
            let id = match &install.copying {
                Some((id, _)) => *id,
                None => self.link_or_begin_copy(install, &name)?,
            };

            // A staged file may be a hard link to a table of this tree. Once one of those has
            // turned out corrupt, an earlier verification proves nothing. Nor does it for a copy.
            let is_checked =
                install.copying.is_none() && self.corruption().is_none() && checked.contains(&name);
            let copied =
                install.copying.as_mut().map_or(Ok(Copied::All), |(_, copy)| copy.step())?;
            if matches!(copied, Copied::Part) {
                break;
            }

            install.copying = None;
            let corruption = if let Copied::Unreadable(error) = copied {
                self.storage.remove(id)?;
                Some(error)
            } else {
                self.accept_table(install, id, is_checked)?
            };
            if let Some(error) = corruption {
                checked.remove(&name);
                return Ok(InstallProgress::Corrupt { name, error });
            }
            if !is_checked {
                checked.insert(name);
                break;
            }
        }
        Ok(if install.waiting.is_empty() { InstallProgress::All } else { InstallProgress::Part })
    }

    /// Links the staged file `name` into the tree's directory, or else begins to copy it. Returns
    /// its new number.
    fn link_or_begin_copy(&self, install: &mut CheckpointInstall, name: &str) -> Result<TableId> {
        // The sender's number may belong to a table of the old state, which must stay intact.
        let id = self.storage.next_id();
        let staged = install.staging.join(name);
        let path = self.storage.path(id);
        match self.storage.disk.link(&staged, &path) {
            Ok(()) => return Ok(id),
            Err(error) if error.is_full() => return Err(error.into()),
            // File systems without hard links differ in their errors. If the cause is another one,
            // the copy fails too.
            Err(_) => {}
        }

        // Copies that cannot all fit would only take the space of the other stores on this disk.
        if let Some(reserve) = self.storage.disk.reserve() {
            reserve.measure();
            if install.waiting.iter().map(|(_, meta)| meta.size).sum::<u64>() > reserve.spare() {
                return Err(Error::DiskFull { dir: reserve.dir().to_path_buf() });
            }
        }
        install.copying = Some((id, FileCopy::begin(&*self.storage.disk, &staged, &path)?));
        Ok(id)
    }

    /// Verifies the next table, whose file now has the number `id`, and adds it to the linked ones.
    /// Returns `Some` with the reason if the table is corrupt.
    fn accept_table(
        &self,
        install: &mut CheckpointInstall,
        id: TableId,
        is_checked: bool,
    ) -> Result<Option<Error>> {
        let Some((level, meta)) = install.waiting.front() else { return Ok(None) };
        let here = TableMeta { id, ..meta.clone() };

        let found = if is_checked {
            // Open it anyway, so that the final installation does not fail on it.
            self.open_table(&here).map(drop)
        } else {
            self.open_table(&here).and_then(|table| table.verify_checksums())
        };
        if let Err(error) = found {
            self.storage.remove(here.id)?;
            // Fetching the file again would not help a build that cannot read it.
            let is_intact = matches!(error, Error::NeedsZstd { .. });
            return if is_intact { Err(error) } else { Ok(Some(error)) };
        }
        install.usage.extend(install.contents.usage.get(&meta.id).map(|usage| (here.id, *usage)));
        install.linked.push((*level, here));
        install.waiting.pop_front();
        Ok(None)
    }

    /// Checks that a manifest edit can apply the checkpoint's keyspaces to those of this tree. A
    /// durable edit that cannot be applied would keep the store from opening.
    fn check_keyspaces_of(&self, install: &CheckpointInstall) -> Result<()> {
        let mut keyspaces = self.manifest().contents().keyspaces.clone();
        let changed = install.contents.keyspaces.changed_since(&keyspaces);
        keyspaces.put_all(&changed).map_err(|reason| {
            let reason = format!("its keyspaces conflict with those of this store: {reason}");
            Error::malformed("checkpoint's manifest", reason)
        })
    }

    /// Atomically replaces the whole state with the checkpoint. The applier calls this between
    /// entries. Existing views are not affected.
    ///
    /// # Errors
    ///
    /// If the disk fails. The old state then stays in use, but reopening may find the new one.
    /// [`Error::Malformed`] if the keyspaces conflict with the tree's, which changes nothing.
    pub(crate) fn finish_install(&self, install: &CheckpointInstall) -> Result<()> {
        assert!(install.waiting.is_empty(), "all tables are written");
        let index = install.index();
        assert!(index >= self.applied(), "a checkpoint is not older than the state");
        let compactions = self.compactions.suspend();
        let _guard = self.storage.lock_for_changes()?;
        let corruption = self.corruption();
        let was_without_tables = self.is_without_tables();

        // A flush or compaction that finished later would add tables of the old state to the new
        // one.
        let _flushes = self.flushes.suspend();
        self.check_keyspaces_of(install)?;
        self.abandon_compactions(&compactions);
        if let Some(corruption) = &corruption {
            self.set_aside(corruption);
        }

        // The new names must be durable before the manifest has them, or a power cut could leave
        // a manifest whose tables are missing.
        if !canary!("engine/snapshot-not-synced") {
            for (_, table) in &install.linked {
                flush_name(&*self.storage.disk, &self.storage.path(table.id))?;
            }
            self.storage.disk.sync_dir(&self.storage.dir)?;
        }

        let manifest = self.manifest();
        let old = manifest.contents();
        let new = &install.contents;
        // This removes all old range tombstones, before the checkpoint's own are added.
        let cleared = std::iter::once(RangeTombstone::none_in(FullRange::everything()));
        let edit = Edit {
            flushed: Some(Flushed { index, machine_state: new.machine_state.clone() }),
            keyspaces: new.keyspaces.changed_since(&old.keyspaces),
            removed: old.tables().map(|(level, table)| (level, table.id)).collect(),
            added: install.linked.clone(),
            usage: install.usage.clone(),
            range_tombstones: cleared.chain(new.range_tombstones.iter().cloned()).collect(),
            ..Edit::default()
        };
        assert_eq!(edit.added.len(), new.tables().count(), "the checkpoint is installed whole");
        drop(manifest);

        let tables = edit.tables();
        let _applier = self.applier.lock().expect("an earlier apply panicked");
        let mut next_memtable = self.next_memtable.lock().expect("an earlier seal panicked");
        let postponed = self.state().ingested().map(|ingested| ingested.tables.clone());
        // This is set before the edit is written. An append that fails may still have reached the
        // disk, and the tables must then exist at the next opening.
        install.is_owned_by_tree.store(true, Ordering::Relaxed);
        self.install(edit, &tables, |state| {
            self.is_restoring.store(true, Ordering::Release);
            self.installs.fetch_add(1, Ordering::AcqRel);
            state.active = self.new_memtable();
            *next_memtable = None;
            // Everything in memory describes the old state. It is replaced together with the
            // version and the index, so that no reader sees a mix of both states (invariant E7b).
            state.range_tombstones = RangeTombstones::default();
            state.dead_ranges = Arc::default();
            state.sealed.clear();
            state.keyspaces = Arc::clone(&state.version.keyspaces);
            state.missing = None;
            state.applied_min = index;
            self.gauges.note_checkpoint(&state.version);
        })?;
        // The checkpoint supersedes a postponed ingestion, whose tables are no longer needed.
        self.obsolete.lock().expect(LIST_LOCK).extend(postponed.unwrap_or_default());
        self.is_ingestion_postponed.store(false, Ordering::Relaxed);

        if corruption.is_some() {
            self.clear_corruption(was_without_tables);
        }
        Ok(())
    }
}
