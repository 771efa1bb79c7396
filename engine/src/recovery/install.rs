//! Taking over a checkpoint.
//!
//! Its files lie in a directory beside the state, complete and synced. Checksum and digest of every table are held
//! against its manifest's, and the file gets a second name, with a number of this engine. Then one edit of
//! the manifest puts all of them in the place of all that was there. A crash before that edit leaves the old
//! state and some names that the next opening removes; after it, the new state.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use strandline_wal::canary;

use crate::compaction::output::Place;
use crate::manifest::contents::Contents;
use crate::manifest::edit::{Edit, Flushed};
use crate::manifest::replay::{corruption, replay};
use crate::memtable::Memtable;
use crate::recovery::checkpoint::MANIFEST_NAME;
use crate::table::{TableId, TableMeta, file_name};
use crate::value::garbage::Usage;
use crate::{Engine, Error, Index, Result};

/// How many tables one slice gives names at the most.
const NAMES_PER_SLICE: usize = 64;

/// A checkpoint that is being taken over. Dropped before it is installed, it leaves nothing behind.
pub struct CheckpointInstall {
    contents: Contents,
    staging: PathBuf,
    /// Tables that have no name here yet, with their levels.
    waiting: VecDeque<(u8, TableMeta)>,
    /// Tables that have, and their new numbers.
    made: Vec<(u8, TableMeta)>,
    /// Of the value files among those.
    usage: Vec<(TableId, Usage)>,
    /// Where they have them.
    place: Place,
    /// Whether there may be an edit that names them: then their files are the engine's.
    is_handed_over: AtomicBool,
}

impl Drop for CheckpointInstall {
    fn drop(&mut self) {
        if *self.is_handed_over.get_mut() {
            return;
        }
        // If the store is closed, or the disk refuses, the next opening does it.
        let Ok(_changing) = self.place.changing() else { return };
        for (_, table) in &self.made {
            let _ = self.place.disk.remove(&self.place.dir.join(file_name(table.id)));
        }
    }
}

/// How far a checkpoint has been taken over.
#[derive(Debug)]
pub enum InstallProgress {
    /// There are more tables.
    Part,
    /// All tables are here.
    All,
    /// This file is not what the manifest says, and is to be brought anew; then go on.
    Corrupt {
        /// Its name in the checkpoint.
        name: String,
        /// What is wrong with it.
        error: Error,
    },
}

impl CheckpointInstall {
    /// Everything up to here is in it.
    pub fn index(&self) -> Index {
        self.contents.flushed
    }

    /// The machine's state at that index.
    pub fn machine_state(&self) -> &[u8] {
        &self.contents.machine_state
    }
}

impl Engine {
    /// Begins to take over a checkpoint whose files lie in `staging`.
    ///
    /// # Errors
    ///
    /// If its manifest is corrupt, or too new.
    pub fn begin_install(&self, staging: &Path) -> Result<CheckpointInstall> {
        let path = staging.join(MANIFEST_NAME);
        let bytes = crate::manifest::read_file(&*self.place.disk, &path)?;
        let replayed = replay(&path, &bytes)?;
        if replayed.torn_at.is_some() {
            let reason = "it is cut short".into();
            return Err(Error::Malformed { what: "checkpoint's manifest", offset: 0, reason });
        }
        let contents = replayed.contents;
        let waiting = contents.tables().map(|(level, meta)| (level, meta.clone())).collect();
        Ok(CheckpointInstall {
            contents,
            staging: staging.to_path_buf(),
            waiting,
            made: Vec::new(),
            usage: Vec::new(),
            place: self.place.clone(),
            is_handed_over: AtomicBool::new(false),
        })
    }

    /// Gives tables of the checkpoint names here, and checks one at the most. `checked` has those that were sound when this
    /// process read them: a large state that is taken over anew, because it has changed, is not read again. What is corrupt
    /// since is found by reads and scrubbing, as in any table.
    ///
    /// # Errors
    ///
    /// What the disk refuses. The checkpoint can then only be given up.
    pub fn continue_install(
        &self,
        adoption: &mut CheckpointInstall,
        checked: &mut BTreeSet<String>,
    ) -> Result<InstallProgress> {
        let _changing = self.place.changing()?;
        for _ in 0..NAMES_PER_SLICE {
            let Some((_, meta)) = adoption.waiting.front() else { return Ok(InstallProgress::All) };
            let name = meta.content_name();
            let is_checked = self.corruption().is_none() && checked.contains(&name);
            if let Some(error) = self.adopt_table(adoption, &name, is_checked)? {
                checked.remove(&name);
                return Ok(InstallProgress::Corrupt { name, error });
            }
            if !is_checked {
                checked.insert(name);
                break;
            }
        }
        Ok(if adoption.waiting.is_empty() { InstallProgress::All } else { InstallProgress::Part })
    }

    /// Gives the next table a name here; what is wrong with it, if anything is.
    fn adopt_table(
        &self,
        adoption: &mut CheckpointInstall,
        name: &str,
        is_checked: bool,
    ) -> Result<Option<Error>> {
        let Some((level, meta)) = adoption.waiting.front() else { return Ok(None) };
        let number = self.place.next_table.fetch_add(1, Ordering::Relaxed);
        let here = TableMeta { id: TableId(number), ..meta.clone() };
        let level = *level;
        let path = self.table_path(here.id);
        self.place.disk.link(&adoption.staging.join(name), &path)?;
        let found = match is_checked {
            // It will be, and must not be met as unfit then.
            true => self.open_table(&here).map(drop),
            false => self.check_file(&here),
        };
        if let Err(error) = found {
            self.place.disk.remove(&path)?;
            return Ok(Some(error));
        }
        adoption.usage.extend(adoption.contents.usage.get(&meta.id).map(|it| (here.id, *it)));
        adoption.waiting.pop_front();
        adoption.made.push((level, here));
        Ok(None)
    }

    /// Whether a table's file is, byte by byte, what its entry in a manifest says.
    fn check_file(&self, meta: &TableMeta) -> Result<()> {
        let table = self.open_table(meta)?;
        table.touch(0..table.bytes().len())?;
        let found = crc32fast::hash(table.bytes());
        if found == meta.checksum {
            return table.check_digest();
        }
        let path = self.table_path(meta.id);
        let expected = format!("a file with the checksum {:#010x}", meta.checksum);
        Err(corruption(&path, 0, expected, format!("{found:#010x}")).into())
    }

    /// Puts the checkpoint in the place of everything that is here, atomically. Called by the applier,
    /// between entries. Views that were taken before stay as they are.
    ///
    /// # Errors
    ///
    /// What the disk refuses: then the old state goes on, or the new one is found when the engine is
    /// opened again.
    pub(crate) fn finish_install(&self, adoption: &CheckpointInstall) -> Result<()> {
        assert!(adoption.waiting.is_empty(), "all tables are written");
        let index = adoption.index();
        assert!(index >= self.applied(), "a checkpoint does not lead back");
        let _changing = self.place.changing()?;
        let (corruption, was_hollow) = (self.corruption(), self.is_without_tables());
        // Work under way would install what belongs to the old state.
        let mut flushing = self.flushing.lock().expect("a flush that panicked is not followed");
        if let Some(flush) = flushing.take() {
            flush.abandon();
        }
        let mut compacting =
            self.compacting.lock().expect("a compaction that panicked is not followed");
        compacting.abandon();
        if let Some(corruption) = &corruption {
            self.set_aside(corruption);
        }
        if !canary::is_on(canary::SNAPSHOT_NOT_SYNCED) {
            self.place.disk.sync_dir(&self.place.dir)?;
        }
        let edit = {
            let manifest = self.manifest();
            let contents = manifest.contents();
            Edit {
                flushed: Some(Flushed {
                    index,
                    machine_state: adoption.contents.machine_state.clone(),
                }),
                keyspaces: adoption.contents.keyspaces.changed_since(&contents.keyspaces),
                removed: contents.tables().map(|(level, table)| (level, table.id)).collect(),
                added: adoption.made.clone(),
                usage: adoption.usage.clone(),
                ..Edit::default()
            }
        };
        let tables = edit.tables();
        let _applier = self.applier.lock().expect("an applier that panicked is not followed");
        adoption.is_handed_over.store(true, Ordering::Relaxed);
        self.install(edit, &tables, |state| {
            state.active = Arc::new(Memtable::new());
            state.sealed.clear();
            state.keyspaces = Arc::clone(&state.version.keyspaces);
            state.missing = None;
            // While nobody can take the state: the new one does not have what was there at the old index.
            self.applied.store(index.0, Ordering::Release);
        })?;
        if corruption.is_some() {
            self.clear_rubble(was_hollow);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
