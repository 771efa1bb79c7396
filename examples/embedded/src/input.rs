//! Finds the files to store, and reads them in chunks, so that none has to fit in memory.

use std::fmt;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use strandline_cli_common::report::count;
use strandline_disk::platform::canonicalize;
use walkdir::{DirEntry, WalkDir};

use crate::Result;

const CHUNK_BYTES: u64 = 4096;
/// The number of skipped files that are named.
const SKIPPED_SHOWN_MAX: usize = 5;

/// One file or more.
pub(crate) struct Input {
    path: PathBuf,
    files: Vec<InputFile>,
    /// The entries that are left out, each with the reason.
    skipped: Vec<String>,
}

impl Input {
    /// Lists the regular files at or below `path` that can be read, except for those in `store`.
    pub(crate) fn find(path: &Path, store: &Path) -> Result<Input> {
        let path = canonicalize(path).map_err(|error| {
            format!("cannot read {}: {error}; name an existing file or folder", path.display())
        })?;
        let store = canonicalize(store).ok();
        let is_in_store = |path: &Path| store.as_ref().is_some_and(|store| path.starts_with(store));
        if is_in_store(&path) {
            return Err("the input is in the store's directory; name another with --store".into());
        }

        let mut files = Vec::new();
        let mut skipped = Vec::new();
        let walk = WalkDir::new(&path).sort_by_file_name().into_iter();
        for entry in walk.filter_entry(|entry| !is_in_store(entry.path())) {
            match entry {
                Ok(entry) if entry.file_type().is_dir() => {}
                Ok(entry) => match InputFile::examine(&entry, &path) {
                    Ok(file) => files.push(file),
                    Err(error) => skipped.push(format!("{}: {error}", entry.path().display())),
                },
                Err(error) => skipped.push(error.to_string()),
            }
        }

        if files.is_empty() {
            let reason = skipped.pop().unwrap_or(format!("{} has no files", path.display()));
            return Err(format!("{reason}; name another file or folder").into());
        }
        Ok(Input { path, files, skipped })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn first_name(&self) -> &Path {
        self.files[0].name()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.len).sum()
    }

    /// Returns the number of chunks, each of which takes one write.
    pub(crate) fn writes(&self) -> u64 {
        self.files.iter().map(InputFile::chunk_count).sum()
    }

    /// Returns the file and the offset of every chunk.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = (&InputFile, u64)> {
        let files = self.files.iter();
        files.flat_map(|file| (0..file.chunk_count()).map(move |at| (file, at * CHUNK_BYTES)))
    }
}

impl fmt::Display for Input {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let files = count(self.files.len() as f64);
        let noun = if self.files.len() == 1 { "file" } else { "files" };
        let bytes = count(self.bytes() as f64);
        write!(out, "{}: {files} {noun}, {bytes} bytes", self.path.display())?;

        for reason in self.skipped.iter().take(SKIPPED_SHOWN_MAX) {
            write!(out, "\nskipped    {reason}")?;
        }
        if self.skipped.len() > SKIPPED_SHOWN_MAX {
            write!(out, "\nskipped    {} more", self.skipped.len() - SKIPPED_SHOWN_MAX)?;
        }
        Ok(())
    }
}

pub(crate) struct InputFile {
    path: PathBuf,
    name: PathBuf,
    /// The length when it was listed. Bytes that are appended later are not stored.
    len: u64,
}

impl InputFile {
    fn examine(entry: &DirEntry, root: &Path) -> Result<InputFile> {
        // A link could form a loop, and a pipe or a device might never end.
        if !entry.file_type().is_file() {
            return Err("a link or a special file".into());
        }

        let path = entry.path();
        let len = File::open(path)?.metadata()?.len();
        let name = if path == root { entry.file_name().as_ref() } else { path.strip_prefix(root)? };
        Ok(InputFile { path: path.into(), name: name.into(), len })
    }

    /// Returns its name in the store, which is relative to the input.
    pub(crate) fn name(&self) -> &Path {
        &self.name
    }

    /// An empty file has one empty chunk, because the store would otherwise have no key with its
    /// name.
    fn chunk_count(&self) -> u64 {
        self.len.div_ceil(CHUNK_BYTES).max(1)
    }

    pub(crate) fn read_chunk(&self, offset: u64) -> Result<Vec<u8>> {
        let mut chunk = vec![0; CHUNK_BYTES.min(self.len - offset) as usize];
        let read = File::open(&self.path).and_then(|mut file| {
            file.seek(SeekFrom::Start(offset))?;
            file.read_exact(&mut chunk)
        });
        read.map_err(|error| {
            format!("cannot read {}: {error}; try again if it has changed", self.path.display())
        })?;
        Ok(chunk)
    }
}
