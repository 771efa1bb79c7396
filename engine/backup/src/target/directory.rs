//! Objects as files in a directory.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use strandline_disk::{Disk, OpenMode, Pacer};
use strandline_wal::{Error, Result};

use super::{Objects, Outcome, checked_len};
use crate::random_id;

#[derive(Debug)]
pub(super) struct Directory {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    /// The directory may be on the device of a store.
    pacer: Mutex<Pacer>,
}

impl Directory {
    pub(super) fn new(disk: Arc<dyn Disk>, root: &Path) -> Self {
        let pacer = Mutex::new(Pacer::new(&*disk));
        Self { disk, root: root.to_path_buf(), pacer }
    }

    fn write(&self, temporary: &Path, path: &Path, bytes: &[u8]) -> Result<()> {
        let dir = path.parent().unwrap_or(&self.root);
        self.disk.create_dir_all(dir)?;
        let file = self.disk.open(temporary, OpenMode::Create)?;

        // The data is synced before the rename, or the name could survive a power cut without it.
        // Each slice is synced by itself, so that a commit never queues behind a whole object.
        let mut pacer = self.pacer.lock().unwrap_or_else(PoisonError::into_inner);
        for start in (0..bytes.len().max(1)).step_by(Pacer::SLICE_LEN) {
            let slice = &bytes[start..bytes.len().min(start + Pacer::SLICE_LEN)];
            pacer.wait_and_run(slice.len(), || {
                file.write_at(slice, start as u64)?;
                file.sync()
            })?;
        }
        drop(pacer);

        self.disk.rename(temporary, path)?;
        self.disk.sync_dir(dir)
    }
}

fn describe(error: Error) -> String {
    match error {
        error if error.is_full() => "the disk is full".into(),
        Error::Io { source, .. } => source.to_string(),
        error => error.to_string(),
    }
}

/// Turns "not found" into `None`.
fn found<T>(result: Result<T>) -> Outcome<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(describe(error)),
    }
}

impl Objects for Directory {
    fn put(&self, key: &str, bytes: Vec<u8>) -> Outcome<()> {
        // Two nodes may write the same object at once, so each needs its own temporary file.
        let temporary = self.root.join(format!("{key}.{}.tmp", random_id()));
        self.write(&temporary, &self.root.join(key), &bytes).map_err(|error| {
            // If this fails too, pruning removes the file.
            let _ = self.disk.remove(&temporary);
            describe(error)
        })
    }

    fn get(&self, key: &str) -> Outcome<Option<Vec<u8>>> {
        let Some(file) = found(self.disk.open(&self.root.join(key), OpenMode::Read))? else {
            return Ok(None);
        };
        let mut bytes = vec![0; checked_len(file.len().map_err(describe)?)?];
        let len = file.read_at(&mut bytes, 0).map_err(describe)?;
        bytes.truncate(len);
        Ok(Some(bytes))
    }

    fn list(&self, dir: &str) -> Outcome<Vec<String>> {
        let dir = if dir.is_empty() { self.root.clone() } else { self.root.join(dir) };
        Ok(found(self.disk.list(&dir))?.unwrap_or_default())
    }

    fn delete(&self, key: &str) -> Outcome<()> {
        found(self.disk.remove(&self.root.join(key))).map(drop)
    }

    fn sync(&self, dir: &str) -> Outcome<()> {
        found(self.disk.sync_dir(&self.root.join(dir))).map(drop)
    }
}
