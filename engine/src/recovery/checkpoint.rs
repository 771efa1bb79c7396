//! Checkpoints: the engine's durable state at an index, to be kept or sent elsewhere, and
//! [taken over](crate::recovery::install) there.
//!
//! A checkpoint is the set of tables of one version and a manifest that names them; taking one costs
//! nothing, and holding it keeps its files. What is only in memtables is not in it: the log has that.
//!
//! A table of a checkpoint goes by the name of its content, so that whoever has the same file already,
//! from an earlier checkpoint, does not need it again.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use strandline_wal::canary;

use crate::manifest::contents::Contents;
use crate::manifest::encode_base;
use crate::table::{Table, TableId, TableMeta};
use crate::tree::engine::LIST_IS_SOUND;
use crate::{Engine, Index, Result};

/// The name under which a checkpoint's manifest goes.
pub(crate) const MANIFEST_NAME: &str = "manifest";

/// The engine's durable state at an index.
pub struct Checkpoint {
    tables: Vec<Arc<Table>>,
    manifest: Vec<u8>,
    index: Index,
    machine_state: Vec<u8>,
}

/// A file of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointFile {
    /// Its name, which is also the one it needs where it is taken over.
    pub name: String,
    /// Its length in bytes.
    pub len: u64,
    /// CRC-32 over all of it.
    pub checksum: u32,
}

impl Checkpoint {
    /// Everything up to here is in it.
    pub fn index(&self) -> Index {
        self.index
    }

    /// The machine's state at that index.
    pub fn machine_state(&self) -> &[u8] {
        &self.machine_state
    }

    /// The same without its tables: where it is, and the machine's state, for who keeps no other.
    #[must_use]
    pub fn without_tables(self) -> Checkpoint {
        let contents = Contents {
            flushed: self.index,
            machine_state: self.machine_state.clone(),
            ..Contents::new()
        };
        let (manifest, _) = encode_base(&contents, 1, 1);
        Checkpoint { tables: Vec::new(), manifest, ..self }
    }

    /// Its files, the manifest first.
    pub fn files(&self) -> Vec<CheckpointFile> {
        let len = u64::try_from(self.manifest.len()).expect("lengths fit 64 bits");
        let checksum = crc32fast::hash(&self.manifest);
        let manifest = CheckpointFile { name: MANIFEST_NAME.into(), len, checksum };
        let table = |table: &Arc<Table>| {
            let meta = table.meta();
            let (name, len) = (meta.content_name(), meta.size);
            CheckpointFile { name, len, checksum: meta.checksum }
        };
        std::iter::once(manifest).chain(self.tables.iter().map(table)).collect()
    }

    /// A part of the file at this place in the list; none if there is no such part.
    ///
    /// # Errors
    ///
    /// If it cannot be read: then so is the state that it is part of.
    pub fn read(&self, file: usize, offset: u64, len: usize) -> Result<Option<&[u8]>> {
        let Ok(start) = usize::try_from(offset) else { return Ok(None) };
        let range = start..start.saturating_add(len);
        let Some(table) = file.checked_sub(1) else { return Ok(self.manifest.get(range)) };
        let Some(table) = self.tables.get(table) else { return Ok(None) };
        table.touch(range.clone())?;
        Ok(table.bytes().get(range))
    }
}

impl Engine {
    /// The state as far as it is in tables.
    pub fn checkpoint(&self) -> Checkpoint {
        // Versions change under the manifest's lock only.
        let manifest = self.manifest();
        let mut contents = manifest.contents().clone();
        if canary::is_on(canary::SNAPSHOT_NEWER_THAN_DATA) {
            contents.flushed = self.applied();
        }
        let version = Arc::clone(&self.state().version);
        let (bytes, _) = encode_base(&contents, 1, 1);
        let by_id: BTreeMap<TableId, &Arc<Table>> =
            version.tables().map(|table| (table.meta().id, table)).collect();
        // In the order of the manifest, so that file and table are found by place.
        let table = |(_, meta): (u8, &TableMeta)| {
            let found = by_id.get(&meta.id).expect("a version has the tables of its manifest");
            Arc::clone(found)
        };
        Checkpoint {
            tables: contents.tables().map(table).collect(),
            manifest: bytes,
            index: contents.flushed,
            machine_state: contents.machine_state.clone(),
        }
    }

    /// Where the files of the state are, by the names that they have in checkpoints.
    pub fn files(&self) -> BTreeMap<String, PathBuf> {
        let mut files: BTreeMap<_, _> =
            self.rubble.lock().expect(LIST_IS_SOUND).iter().cloned().collect();
        let state = self.state();
        let tables = state.version.tables().map(|table| table.meta());
        files.extend(tables.map(|meta| (meta.content_name(), self.table_path(meta.id))));
        files
    }
}
