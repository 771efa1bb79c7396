//! Uploads the chunks of one backup: the files of a new base, and the lists of keys of its check.
//!
//! A chunk is named after its contents, so one that the archive has is not uploaded again. A table
//! that an earlier backup has is not even read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use strandline_engine::{Checkpoint, Engine, Value};

use crate::format::{CHUNK_LEN, CHUNKS, File};
use crate::snapshot::Snapshot;
use crate::{Archive, Catalog, Error, Progress, Result, pipeline};

pub(crate) struct Uploader {
    db: Engine,
    archive: Archive,
    /// The chunks that the archive has, or that are being uploaded.
    present: Mutex<BTreeSet<String>>,
    uploaded_bytes: AtomicU64,
}

impl Uploader {
    /// `present` names the chunks that `archive` has.
    pub(crate) fn new(db: &Engine, archive: &Archive, present: BTreeSet<String>) -> Uploader {
        let present = Mutex::new(present);
        Uploader { db: db.clone(), archive: archive.clone(), present, uploaded_bytes: 0.into() }
    }

    pub(crate) fn uploaded_bytes(&self) -> u64 {
        self.uploaded_bytes.load(Ordering::Relaxed)
    }

    fn present(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.present.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Uploads a chunk unless the archive has it, and returns its name.
    pub(crate) fn chunk(&self, bytes: Value) -> Result<String> {
        let hash = self.archive.target.chunk_name(&bytes);
        if self.present().insert(hash.clone()) {
            self.uploaded_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            let key = format!("{CHUNKS}/{hash}");
            check_room(&self.db, &self.archive, &key, bytes.len())?;
            // Only a manifest needs a chunk, and the directory is synced once before that.
            self.archive.target.stage(&key, bytes)?;
        }
        Ok(hash)
    }

    /// Uploads the files of the snapshot's checkpoint. Calls `keep_up` with the length of each
    /// chunk that is done.
    pub(crate) fn files(
        &self,
        snapshot: &Snapshot,
        catalog: &Catalog,
        progress: &Progress,
        mut keep_up: impl FnMut(u64) -> Result<()>,
    ) -> Result<Vec<File>> {
        let known = self.known_tables(catalog);
        let listed = snapshot.with_checkpoint(Checkpoint::files)?;
        let new = listed.iter().enumerate().filter(|(_, file)| !known.contains_key(&*file.name));
        progress.expect(new.clone().map(|(_, file)| file.len).sum());

        let mut files = Vec::new();
        for file in &listed {
            let chunks = known.get(&*file.name).map_or_else(Vec::new, |known| known.chunks.clone());
            files.push(File { name: file.name.clone(), len: file.len, chunks });
        }

        let pieces = new.flat_map(|(position, file)| {
            let offsets = (0..file.len).step_by(CHUNK_LEN as usize);
            offsets
                .map(move |offset| (position, offset, (file.len - offset).min(CHUNK_LEN) as usize))
        });
        let mut pacer = self.db.pacer();
        let read = |(position, offset, len)| {
            let read = |checkpoint: &Checkpoint| checkpoint.read(position, offset, len);
            let bytes = pacer.wait_and_run(len, || snapshot.with_checkpoint(read))??;
            Ok((position, bytes.expect("the chunk is within the file")))
        };
        let upload = |(position, bytes): (usize, Value)| {
            Ok((position, bytes.len() as u64, self.chunk(bytes)?))
        };
        let done = |(position, len, hash): (usize, u64, String)| {
            files[position].chunks.push(hash);
            keep_up(len)
        };
        pipeline::run(self.archive.target.width(), pieces.map(read), upload, done)?;
        Ok(files)
    }

    /// Returns the tables of earlier backups whose chunks all exist. A table's name identifies its
    /// contents. The first file is skipped: it is the engine's manifest, whose name does not.
    fn known_tables<'a>(&self, catalog: &'a Catalog) -> BTreeMap<&'a str, &'a File> {
        let present = self.present();
        let tables = catalog.backups.iter().flat_map(|backup| backup.0.base.files.iter().skip(1));
        let complete = tables.filter(|file| file.chunks.iter().all(|hash| present.contains(hash)));
        complete.map(|file| (&*file.name, file)).collect()
    }
}

/// Fails if an object of `len` bytes would take needed space from the store's own disk. A target
/// can be on that disk by accident, if its volume is not mounted.
pub(crate) fn check_room(db: &Engine, archive: &Archive, key: &str, len: usize) -> Result<()> {
    // Other chunks may be on their way too.
    let len = (len * archive.target.width()) as u64;
    if let Some(reserve) = db.reserve()
        && (reserve.is_low() || reserve.spare() < reserve.working_space() + len)
        && archive.target.shares_volume(reserve.dir())
    {
        let reason = "it is on the same disk as the data, which needs the remaining space".into();
        return Err(Error::Target { operation: "write", url: archive.target.url_of(key), reason });
    }
    Ok(())
}
