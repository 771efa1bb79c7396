//! The backend of a backup target that stores each object as a file in a directory.
//!
//! The directory may be on a file system that hangs, so every operation has a
//! [time limit](super::time_limit): it fails after 30 s without progress.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use strandline_disk::sync::lock;
use strandline_disk::{
    Disk, File, OpenMode, Pacer, finish_removals, flush_name, flush_names, is_system_file,
    is_tombstone, remove_name,
};
use strandline_engine::Value;
use strandline_wal::{Error, Result};

use super::time_limit::{self, Caller};
use super::{Objects, Outcome, checked_len};
use crate::random_id;

#[derive(Debug)]
pub(super) struct Directory {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    /// Slows the writes down, because the directory may share a device with a store. A write takes
    /// the pacer out while it runs, so that a write that hangs does not hold the lock.
    pacer: Mutex<Option<Pacer>>,
    /// The directories that had an object when they were last listed or written. Every writer makes
    /// a directory durable before it puts an object there, so these need no further sync.
    filled: Mutex<BTreeSet<String>>,
}

/// One write of an object.
struct Put {
    bytes: Value,
    temporary: PathBuf,
    is_dir_durable: bool,
    /// Whether a later sync of the directory makes the name durable.
    is_staged: bool,
}

impl Directory {
    pub(super) fn new(disk: Arc<dyn Disk>, root: &Path) -> Self {
        Self { disk, root: root.to_path_buf(), pacer: Mutex::default(), filled: Mutex::default() }
    }

    fn put_with(&self, key: &str, bytes: Value, is_staged: bool) -> Outcome<()> {
        // Two nodes may write the same object at once, so each needs its own temporary file.
        let temporary = self.root.join(format!("{key}.{}.tmp", random_id()));
        let dir = key.rsplit_once('/').map_or("", |(dir, _)| dir);
        let is_dir_durable = lock(&self.filled).contains(dir);
        let put = Put { bytes, temporary, is_dir_durable, is_staged };

        let pacer = lock(&self.pacer).take().unwrap_or_else(|| Pacer::new(&*self.disk));
        let pacer = self.run(key, move |disk, path, caller| {
            write(disk, path, &put, pacer, caller).inspect_err(|_| {
                // If this fails too, pruning removes the file.
                let _ = disk.remove(&put.temporary);
            })
        })?;

        *lock(&self.pacer) = Some(pacer);
        lock(&self.filled).insert(dir.into());
        Ok(())
    }

    /// Runs `operation` on the path of `key`, within the time limit.
    fn run<T: Send + 'static>(
        &self,
        key: &str,
        operation: impl FnOnce(&dyn Disk, &Path, &Caller<T>) -> Outcome<T> + Send + 'static,
    ) -> Outcome<T> {
        let disk = self.disk.clone();
        let path = if key.is_empty() { self.root.clone() } else { self.root.join(key) };
        time_limit::run(&self.root, move |_, caller| operation(&*disk, &path, caller))
    }
}

/// Creates a new file, and its directory if that is missing.
fn create(disk: &dyn Disk, path: &Path) -> Result<Arc<dyn File>> {
    match disk.open(path, OpenMode::Create) {
        Err(error) if error.is_not_found() => {
            disk.create_dir_all(path.parent().expect("an object is in a directory"))?;
            disk.open(path, OpenMode::Create)
        }
        created => created,
    }
}

/// Writes the temporary file and renames it to `path`. Hands the pacer back for the next write.
fn write(
    disk: &dyn Disk,
    path: &Path,
    Put { bytes, temporary, is_dir_durable, is_staged }: &Put,
    mut pacer: Pacer,
    caller: &Caller<Pacer>,
) -> Outcome<Pacer> {
    let dir = path.parent().expect("an object is in a directory");
    if !is_dir_durable {
        // A killed writer may have created the directory without syncing its name.
        disk.create_dir_all(dir).map_err(describe)?;
    }
    let file = create(disk, temporary).map_err(describe)?;

    // The data is synced before the rename, or the name could survive a power cut without it.
    // Each slice is written back by itself, so that a commit never queues behind a whole object.
    for start in (0..bytes.len().max(1)).step_by(Pacer::SLICE_LEN) {
        let end = bytes.len().min(start + Pacer::SLICE_LEN);
        let slice = &bytes[start..end];
        let write = || {
            file.write_at(slice, start as u64)?;
            if end < bytes.len() { file.write_back(start as u64..end as u64) } else { file.sync() }
        };
        // A small object delays a commit no more than another commit does, so no pause follows it.
        let is_small = bytes.len() < Pacer::SLICE_LEN;
        let written = if is_small { write() } else { pacer.wait_and_run(slice.len(), write) };
        written.map_err(describe)?;

        // Stop if the caller has timed out. A late rename could replace a newer version of the
        // object.
        caller.report_progress()?;
    }

    disk.rename(temporary, path).map_err(describe)?;
    if !is_staged {
        flush_name(disk, path).map_err(describe)?;
        disk.sync_dir(dir).map_err(describe)?;
    }
    Ok(pacer)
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
    fn put(&self, key: &str, bytes: Value) -> Outcome<()> {
        self.put_with(key, bytes, false)
    }

    fn stage(&self, key: &str, bytes: Value) -> Outcome<()> {
        self.put_with(key, bytes, true)
    }

    fn mark(&self, key: &str) -> Outcome<()> {
        self.run(key, |disk, path, _| create(disk, path).map(drop).map_err(describe))
    }

    fn width(&self) -> usize {
        self.disk.readers_max()
    }

    fn get(&self, key: &str) -> Outcome<Option<Vec<u8>>> {
        self.run(key, |disk, path, caller| {
            let Some(file) = found(disk.open(path, OpenMode::Read))? else { return Ok(None) };
            let mut bytes = vec![0; checked_len(file.len().map_err(describe)?)?];

            let mut len = 0;
            for slice in bytes.chunks_mut(Pacer::SLICE_LEN) {
                let read = file.read_at(slice, len as u64).map_err(describe)?;
                len += read;
                if read < slice.len() {
                    break;
                }
                caller.report_progress()?;
            }

            bytes.truncate(len);
            Ok(Some(bytes))
        })
    }

    fn list(&self, dir: &str) -> Outcome<Vec<String>> {
        let mut names = self.run(dir, |disk, dir, _| found(disk.list(dir)))?.unwrap_or_default();
        names.retain(|name| !is_tombstone(name));

        if names.iter().all(|name| is_system_file(name)) {
            lock(&self.filled).remove(dir);
        } else {
            lock(&self.filled).insert(dir.into());
        }
        Ok(names)
    }

    fn delete(&self, key: &str) -> Outcome<()> {
        self.run(key, |disk, path, _| {
            let dir = path.parent().expect("an object is in a directory");
            found(remove_name(disk, path, dir)).map(drop)
        })
    }

    fn sync(&self, dir: &str) -> Outcome<()> {
        self.run(dir, |disk, dir, caller| {
            // A temporary file may be a write in progress. Nothing more is flushed once the caller
            // has timed out.
            let is_wanted =
                |name: &str| !name.ends_with(".tmp") && caller.report_progress().is_ok();
            found(flush_names(disk, dir, is_wanted).and_then(|()| finish_removals(disk, dir)))?;
            caller.report_progress()?;
            found(disk.sync_dir(dir)).map(drop)
        })
    }

    fn remove_empty_dir(&self, dir: &str) -> Outcome<()> {
        self.run(dir, |_, dir, _| {
            // A `Disk` cannot remove directories, and one that stays is harmless.
            let _ = std::fs::remove_dir(dir);
            Ok(())
        })
    }
}
