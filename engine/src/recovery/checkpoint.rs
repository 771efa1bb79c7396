//! Checkpoints: the tree's flushed state at one index, to be kept or [installed](super::install)
//! elsewhere.
//!
//! A checkpoint consists of the tables of one version and a manifest that names them. Creating one
//! copies no data, and its files are not removed while it exists. Entries that are only in
//! memtables are not included; the log has them.
//!
//! Raft snapshots and backups read a checkpoint file by file, and `Engine::checkpoint_to` writes
//! one as a new store. Its manifest exists only in memory. It is encoded as manifest 1, starting
//! with record 1.
//!
//! Tables in a checkpoint are named after their contents, so a receiver can reuse files from an
//! earlier checkpoint.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use strandline_disk::{Disk, OpenMode, SyncBatch, canary, flush_name};

use crate::manifest::contents::Contents;
use crate::manifest::replay::replay;
use crate::manifest::{CURRENT, encode_base, encode_current, manifest_name};
use crate::table::{Table, TableId, file_name};
use crate::tree::lsm::LIST_LOCK;
use crate::{Index, Result, Tree, Value};

/// The file name of a checkpoint's manifest.
pub(crate) const MANIFEST_NAME: &str = "manifest";

/// The bytes that are copied at a time when a table cannot be linked.
const COPY_LEN: usize = 1 << 20;

/// Verified bytes of a table: its position in the checkpoint, their offset, and the bytes.
type Verified = (usize, usize, Arc<Vec<u8>>);

/// The tree's flushed state at one index.
pub struct Checkpoint {
    tables: Vec<Arc<Table>>,
    manifest: Arc<Vec<u8>>,
    /// The result of the last read. A block is verified as a whole, and one with a large value is
    /// then returned in many pieces.
    last_read: Mutex<Option<Verified>>,
    index: Index,
    machine_state: Vec<u8>,
    _counted: Arc<()>,
}

/// A file of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointFile {
    /// The name that the file must have in the staging directory.
    pub name: String,
    /// Its length in bytes.
    pub len: u64,
    /// The CRC-32 of the whole file.
    pub checksum: u32,
}

impl CheckpointFile {
    pub(crate) fn of(table: &Table) -> CheckpointFile {
        let meta = table.meta();
        CheckpointFile { name: meta.content_name(), len: meta.size, checksum: meta.checksum }
    }
}

impl Checkpoint {
    /// Returns the index of the last entry that the checkpoint includes.
    pub fn index(&self) -> Index {
        self.index
    }

    /// Returns the state machine's state at that index.
    pub fn machine_state(&self) -> &[u8] {
        &self.machine_state
    }

    /// Strips the tables, leaving the index and the state machine's state. This is all that a
    /// witness needs.
    #[must_use]
    pub fn without_tables(self) -> Checkpoint {
        let contents = Contents {
            flushed: self.index,
            machine_state: self.machine_state.clone(),
            ..Contents::new()
        };
        let (manifest, _) = encode_base(&contents, 1, 1);
        Checkpoint { tables: Vec::new(), manifest: Arc::new(manifest), ..self }
    }

    /// Drops the state machine's state.
    pub(crate) fn without_machine_state(self) -> Checkpoint {
        let replayed = replay(MANIFEST_NAME.as_ref(), &self.manifest);
        let contents = replayed.expect("this process has encoded the manifest").contents;
        let contents = Contents { machine_state: Vec::new(), ..contents };
        let (manifest, _) = encode_base(&contents, 1, 1);
        Checkpoint { manifest: Arc::new(manifest), machine_state: Vec::new(), ..self }
    }

    /// Lists the files, starting with the manifest.
    pub fn files(&self) -> Vec<CheckpointFile> {
        let len = self.manifest.len() as u64;
        let checksum = crc32fast::hash(&self.manifest);
        let manifest = CheckpointFile { name: MANIFEST_NAME.into(), len, checksum };
        let tables = self.tables.iter().map(|table| CheckpointFile::of(table));
        std::iter::once(manifest).chain(tables).collect()
    }

    /// Returns `len` verified bytes at `offset` of the file at position `file` in
    /// [`files`](Checkpoint::files), or `None` if that is out of bounds.
    ///
    /// # Errors
    ///
    /// If the bytes are corrupt or cannot be read. This is also recorded as corruption of the
    /// tree's state.
    pub fn read(&self, file: usize, offset: u64, len: usize) -> Result<Option<Value>> {
        let Ok(start) = usize::try_from(offset) else { return Ok(None) };
        let end = start.saturating_add(len);
        let Some(position) = file.checked_sub(1) else {
            let is_within = end <= self.manifest.len();
            return Ok(is_within.then(|| Value::new(self.manifest.clone(), start..end)));
        };
        let table = self.tables.get(position).filter(|table| end as u64 <= table.meta().size);
        let Some(table) = table else { return Ok(None) };
        if len == 0 {
            return Ok(Some(Vec::new().into()));
        }

        let mut last_read = self.last_read.lock().unwrap_or_else(PoisonError::into_inner);
        let covers = |(of, from, bytes): &Verified| {
            *of == position && *from <= start && end <= from + bytes.len()
        };
        let (from, bytes) = match last_read.take().filter(covers) {
            Some((_, from, bytes)) => (from, bytes),
            None => table.read_verified(start..end).map(|(from, bytes)| (from, Arc::new(bytes)))?,
        };

        // Keep the bytes only if they can serve the next piece.
        if end < from + bytes.len() {
            *last_read = Some((position, from, Arc::clone(&bytes)));
        }
        Ok(Some(Value::new(bytes, start - from..end - from)))
    }

    /// Writes the checkpoint to the empty directory `dir`, in the layout of a tree. It is durable
    /// once `unsynced` and `dir` are. A crash can leave any part of it, so the caller must have
    /// marked the store as incomplete.
    pub(crate) fn write_state(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        may_link: bool,
        unsynced: &mut SyncBatch,
    ) -> Result<()> {
        for table in &self.tables {
            let path = dir.join(file_name(table.meta().id));
            // Linking fails across file systems, and on those without hard links.
            if !may_link || disk.link(table.path(), &path).is_err() {
                copy_table(table, disk, &path)?;
            } else {
                flush_name(disk, &path)?;
            }
        }

        let current = encode_current(1);
        for (name, bytes) in
            [(&*manifest_name(1), &self.manifest[..]), (CURRENT, current.as_bytes())]
        {
            let file = disk.open(&dir.join(name), OpenMode::Create)?;
            file.write_at(bytes, 0)?;
            unsynced.add_file(file);
        }
        Ok(())
    }
}

/// Durably copies the verified contents of `table` to the new file `path`.
fn copy_table(table: &Table, disk: &dyn Disk, path: &Path) -> Result<()> {
    let file = disk.open(path, OpenMode::Create)?;
    let size = usize::try_from(table.meta().size).expect("a table fits in the address space");
    let mut offset = 0;
    while offset < size {
        let (from, bytes) = table.read_verified(offset..size.min(offset + COPY_LEN))?;
        file.write_at(&bytes, from as u64)?;
        offset = from + bytes.len();
    }
    Ok(file.sync()?)
}

impl Tree {
    /// Returns a checkpoint of the flushed state.
    pub fn checkpoint(&self) -> Checkpoint {
        // Versions change only under the manifest's lock. Holding it makes the contents and the
        // version below describe the same index and the same tables (invariant R12a).
        let manifest = self.manifest();
        let mut contents = manifest.contents().clone();
        if canary!("engine/snapshot-newer-than-data") {
            contents.flushed = self.applied();
        }
        let version = Arc::clone(&self.state().version);
        assert_eq!(version.flushed, manifest.contents().flushed, "the tables match the manifest");
        let (bytes, _) = encode_base(&contents, 1, 1);
        let by_id: BTreeMap<TableId, &Arc<Table>> =
            version.tables().map(|table| (table.meta().id, table)).collect();
        // Keep the manifest's order, so that files and tables have the same positions.
        Checkpoint {
            tables: contents.tables().map(|(_, meta)| Arc::clone(by_id[&meta.id])).collect(),
            manifest: Arc::new(bytes),
            last_read: Mutex::default(),
            index: contents.flushed,
            machine_state: contents.machine_state.clone(),
            _counted: Arc::clone(&self.checkpoints),
        }
    }

    /// Returns the path of each table, keyed by the name that it has in checkpoints.
    pub fn files(&self) -> BTreeMap<String, PathBuf> {
        let mut files: BTreeMap<_, _> =
            self.reusable_files.lock().expect(LIST_LOCK).iter().cloned().collect();
        let state = self.state();
        let tables = state.version.tables().map(|table| table.meta());
        files.extend(tables.map(|meta| (meta.content_name(), self.storage.path(meta.id))));
        files
    }
}
