//! Receives the files of a checkpoint into a staging directory, resumably. Raft snapshots and
//! `REPLICAOF` full syncs both use it.
//!
//! Files are named by their content, so the files of an earlier transfer can serve a later one from
//! any sender. A file grows under a temporary name, and is renamed once it is complete, synced and
//! has the offered checksum. At intervals the growing file is synced and a line is appended to
//! `PROGRESS`:
//!
//! ```text
//! <bytes> <crc32 of those bytes> <name> <crc32 of this line so far>
//! ```
//!
//! After a crash, a renamed file counts as complete. A growing file is resumed from its last
//! progress line if its bytes match that line's checksum. Files that the new offer does not name
//! are removed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crc32fast::Hasher;
use strandline_disk::{Disk, File, OpenMode, Pacer, canary, flush_name, remove_name, replace_file};
use strandline_wal::Result;

use crate::Transfer;
use crate::raft::message::FileOffer;

/// The suffix of an incomplete file.
const PART_SUFFIX: &str = ".part";
const PROGRESS_FILE: &str = "PROGRESS";
/// A hard link that exists for a moment. After a crash, it is removed like any file not offered.
const TRIAL_LINK: &str = "PROGRESS.link";
/// Progress is made durable after this many bytes of a file, at the cost of two syncs. A crash
/// loses at most this much, and a commit on the same device queues behind no more.
const NOTE_EVERY: u64 = Pacer::SLICE_LEN as u64;
/// The size of the reads that verify a partial file.
const CHECK_LEN: usize = 1 << 20;

/// A checkpoint that is being received into a directory. Files are identified by their position in
/// the offer.
pub struct Staging {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    files: Vec<Staged>,
    /// The progress file and its length.
    progress: (Arc<dyn File>, u64),
    pacer: Pacer,
    /// The bytes that were already present when the transfer began.
    reused: u64,
    /// [`NOTE_EVERY`], except in tests.
    note_every: u64,
}

/// The progress of one file.
#[derive(Default)]
struct Staged {
    offer: FileOffer,
    /// The bytes received so far.
    received: u64,
    /// The bytes that are recorded in the progress file.
    noted: u64,
    /// The checksum of the received bytes.
    checksum: Hasher,
    /// The temporary file, once it has been opened.
    part: Option<Arc<dyn File>>,
    /// Whether `Staging::reserve` has already created and allocated the temporary file.
    is_reserved: bool,
    is_complete: bool,
    /// How often the file has been discarded as corrupt.
    corrupt: u32,
}

/// The result of writing a part of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wrote {
    /// More parts are needed.
    Part,
    /// The file is complete.
    Complete,
    /// The file had the wrong checksum and must be sent again from the start.
    Mismatch,
}

impl Staging {
    /// Prepares `dir` for the offered files, of which the first is the manifest. `state` maps
    /// content names to files that this node already has; those are linked if possible, and then
    /// need not be sent.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn begin(
        disk: Arc<dyn Disk>,
        dir: &Path,
        offers: Vec<FileOffer>,
        state: &BTreeMap<String, PathBuf>,
    ) -> Result<Self> {
        disk.create_dir_all(dir)?;
        let noted = read_progress(&*disk, dir);
        let names = disk.list(dir)?;

        // The first file is the manifest. It is not named after its content, so an old one is never
        // reused.
        let offered: BTreeSet<&str> =
            offers.iter().skip(1).map(|offer| offer.name.as_str()).collect();
        let is_wanted =
            |name: &&String| offered.contains(name.strip_suffix(PART_SUFFIX).unwrap_or(name));
        let wanted: BTreeSet<&String> = names.iter().filter(is_wanted).collect();
        for name in names.iter().filter(|name| *name != PROGRESS_FILE && !wanted.contains(name)) {
            remove_name(&*disk, &dir.join(name), dir)?;
        }

        let mut files = Vec::with_capacity(offers.len());
        for offer in offers {
            let path = dir.join(&offer.name);
            let part = dir.join(format!("{}{PART_SUFFIX}", offer.name));
            let mut staged = Staged { offer, ..Staged::default() };
            let name = &staged.offer.name;

            // An earlier transfer may have left the whole file or a part of it. Otherwise the
            // replica's own state may have it.
            if wanted.contains(name) {
                staged.is_complete = disk.open(&path, OpenMode::Read)?.len()? == staged.offer.len;
                if !staged.is_complete {
                    remove_name(&*disk, &path, dir)?;
                }
                if wanted.contains(&format!("{name}{PART_SUFFIX}")) {
                    remove_name(&*disk, &part, dir)?;
                }
            } else if wanted.contains(&format!("{name}{PART_SUFFIX}")) {
                match noted.get(name) {
                    Some(noted) => staged.resume(&*disk, &part, *noted)?,
                    None => remove_name(&*disk, &part, dir)?,
                }
            } else if let Some(found) = state.get(name) {
                match disk.link(found, &path) {
                    Ok(()) => staged.is_complete = true,
                    Err(error) if error.is_full() => return Err(error),
                    // The file was removed meanwhile, or belongs to a corrupt state, or the file
                    // system has no hard links. It is fetched like the others.
                    Err(_) => {}
                }
            }

            if staged.is_complete {
                staged.received = staged.offer.len;
            }
            files.push(staged);
        }

        let progress = begin_progress(&*disk, dir, &files)?;
        let reused = files.iter().map(|file| file.received).sum();
        let dir = dir.to_path_buf();
        let pacer = Pacer::new(&*disk).urgent();
        Ok(Self { disk, dir, files, progress, pacer, reused, note_every: NOTE_EVERY })
    }

    /// Allocates the disk space for all missing files now, so that a transfer that cannot fit fails
    /// before it starts.
    ///
    /// # Errors
    ///
    /// If the disk is full or fails.
    pub fn reserve(&mut self) -> Result<()> {
        for at in 0..self.files.len() {
            if self.files[at].received == 0 && !self.files[at].is_complete {
                self.disk
                    .open(&self.part_path(at), OpenMode::Create)?
                    .allocate(self.files[at].offer.len)?;
                self.files[at].is_reserved = true;
            }
        }
        Ok(())
    }

    /// Finds out whether the file system has hard links, by creating one.
    pub(crate) fn has_hard_links(&self) -> Result<bool> {
        let link = self.dir.join(TRIAL_LINK);
        match self.disk.link(&self.dir.join(PROGRESS_FILE), &link) {
            Ok(()) => self.disk.remove(&link).map(|()| true),
            Err(error) if error.is_full() => Err(error),
            Err(_) => Ok(false),
        }
    }

    /// Whether every file has been received and verified.
    pub fn is_complete(&self) -> bool {
        self.files.iter().all(|file| file.is_complete)
    }

    /// Returns the total and the received length of the file at position `at`.
    pub fn extent(&self, at: usize) -> Option<(u64, u64)> {
        self.files.get(at).map(|file| (file.offer.len, file.received))
    }

    /// Returns the first incomplete file at or after position `at`.
    pub fn incomplete_from(&self, at: usize) -> Option<usize> {
        (at..self.files.len()).find(|at| !self.files[*at].is_complete)
    }

    /// Returns the progress of the whole transfer.
    pub fn transfer(&self) -> Transfer {
        let len = |file: &Staged| file.offer.len;
        Transfer {
            files: self.files.iter().filter(|file| file.is_complete).count() as u64,
            files_total: self.files.len() as u64,
            bytes: self.files.iter().map(|file| file.received).sum(),
            bytes_total: self.files.iter().map(len).sum(),
            bytes_reused: self.reused,
        }
    }

    fn path(&self, at: usize) -> PathBuf {
        self.dir.join(&self.files[at].offer.name)
    }

    fn part_path(&self, at: usize) -> PathBuf {
        self.dir.join(format!("{}{PART_SUFFIX}", self.files[at].offer.name))
    }

    /// Appends the next bytes of the file at position `at`.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    ///
    /// # Panics
    ///
    /// If the bytes exceed the file's offered length.
    pub fn write(&mut self, at: usize, bytes: &[u8]) -> Result<Wrote> {
        let mut pacer = std::mem::take(&mut self.pacer);
        let wrote = pacer.run(bytes.len(), || self.append(at, bytes));
        self.pacer = pacer;
        wrote
    }

    /// Returns how long the caller should wait before it fetches more, so that the logs on the same
    /// device get their turn.
    pub fn pause(&self) -> Option<Duration> {
        self.pacer.pause()
    }

    fn append(&mut self, at: usize, bytes: &[u8]) -> Result<Wrote> {
        let path = self.path(at);
        let part_path = self.part_path(at);
        let file = &mut self.files[at];
        let part = match &file.part {
            Some(part) => part,
            None => {
                let mode = if file.received > 0 || file.is_reserved {
                    OpenMode::Write
                } else {
                    OpenMode::Create
                };
                file.part.insert(self.disk.open(&part_path, mode)?)
            }
        };

        let end = file.received + bytes.len() as u64;
        assert!(end <= file.offer.len, "no more is written than was offered");
        part.write_at(bytes, file.received)?;
        file.checksum.update(bytes);
        file.received = end;

        if file.received < file.offer.len {
            if file.received - file.noted >= self.note_every {
                // If the progress line survived a power failure without its bytes, its checksum
                // would not match, and the whole file would be fetched again.
                part.sync()?;
                self.note(at)?;
            }
            return Ok(Wrote::Part);
        }

        if file.checksum.clone().finalize() != file.offer.checksum {
            self.discard(at)?;
            return Ok(Wrote::Mismatch);
        }

        // Sync before the rename. After a power failure, `begin` takes a file with its final name
        // and length for complete.
        if !canary!("engine/snapshot-not-synced") {
            part.sync()?;
        }
        self.disk.rename(&part_path, &path)?;
        flush_name(&*self.disk, &path)?;
        self.disk.sync_dir(&self.dir)?;
        file.part = None;
        file.is_complete = true;
        Ok(Wrote::Complete)
    }

    /// Durably records how much of a file has been synced.
    fn note(&mut self, at: usize) -> Result<()> {
        let file = &mut self.files[at];
        if file.noted == 0 {
            // The file's directory entry must be durable too.
            self.disk.sync_dir(&self.dir)?;
        }
        let line = progress_line(file);
        file.noted = file.received;
        let (progress, len) = &mut self.progress;
        progress.write_at(line.as_bytes(), *len)?;
        *len += line.len() as u64;
        progress.sync()
    }

    fn discard(&mut self, at: usize) -> Result<()> {
        let path = if self.files[at].is_complete { self.path(at) } else { self.part_path(at) };
        remove_name(&*self.disk, &path, &self.dir)?;
        let file = &mut self.files[at];
        let corrupt = file.corrupt + 1;
        *file = Staged { offer: file.offer.clone(), corrupt, ..Staged::default() };
        Ok(())
    }

    /// Discards a complete file that turned out to be corrupt. Returns false if fetching it again
    /// is pointless.
    pub(crate) fn reject(&mut self, name: &str) -> Result<bool> {
        let Some(at) = self.files.iter().position(|file| file.offer.name == name) else {
            return Ok(false);
        };
        self.discard(at)?;
        Ok(!self.is_hopeless(at))
    }

    /// Whether a file has arrived corrupt too often.
    pub(crate) fn is_hopeless(&self, at: usize) -> bool {
        // The first failure may be a bad local copy, and the second a bad transfer. After a third,
        // the sender's file is probably corrupt.
        self.files[at].corrupt > 2
    }

    /// Makes the names of all files durable.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    pub fn seal(&self) -> Result<()> {
        self.disk.sync_dir(&self.dir)
    }
}

impl std::fmt::Debug for Staging {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Staging").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl Staged {
    /// Resumes a partial file at its recorded length, if its bytes match the recorded checksum.
    fn resume(&mut self, disk: &dyn Disk, path: &Path, (len, checksum): (u64, u32)) -> Result<()> {
        let file = disk.open(path, OpenMode::Read)?;
        let mut hasher = Hasher::new();
        let mut buffer = vec![0; CHECK_LEN];
        let mut at = 0;
        while at < len.min(self.offer.len) {
            let wanted = usize::try_from(len - at).unwrap_or(CHECK_LEN).min(CHECK_LEN);
            let count = match file.read_at(&mut buffer[..wanted], at) {
                // An unreadable file is fetched again.
                Ok(0) | Err(_) => break,
                Ok(count) => count,
            };
            hasher.update(&buffer[..count]);
            at += count as u64;
        }
        if at == len && hasher.clone().finalize() == checksum {
            self.received = len;
            self.noted = len;
            self.checksum = hasher;
            return Ok(());
        }
        remove_name(disk, path, path.parent().expect("the file is in a directory"))
    }
}

/// Removes everything that was received.
pub(crate) fn clear(disk: &dyn Disk, dir: &Path) -> Result<()> {
    for name in disk.list(dir)? {
        remove_name(disk, &dir.join(name), dir)?;
    }
    disk.sync_dir(dir)
}

fn progress_line(file: &Staged) -> String {
    let checksum = file.checksum.clone().finalize();
    let line = format!("{} {checksum:08x} {}", file.received, file.offer.name);
    let own = crc32fast::hash(line.as_bytes());
    format!("{line} {own:08x}\n")
}

/// Replaces the progress file with the current progress.
fn begin_progress(disk: &dyn Disk, dir: &Path, files: &[Staged]) -> Result<(Arc<dyn File>, u64)> {
    let grown = files.iter().filter(|file| file.noted > 0 && !file.is_complete);
    let text: String = grown.map(progress_line).collect();
    let path = dir.join(PROGRESS_FILE);
    replace_file(disk, &path, text.as_bytes())?;
    Ok((disk.open(&path, OpenMode::Write)?, text.len() as u64))
}

/// Returns each partial file's recorded length and checksum. Torn lines are ignored.
fn read_progress(disk: &dyn Disk, dir: &Path) -> BTreeMap<String, (u64, u32)> {
    let read = || -> Option<Vec<u8>> {
        let file = disk.open(&dir.join(PROGRESS_FILE), OpenMode::Read).ok()?;
        let mut bytes = vec![0; usize::try_from(file.len().ok()?).ok()?];
        let count = file.read_at(&mut bytes, 0).ok()?;
        bytes.truncate(count);
        Some(bytes)
    };
    let bytes = read().unwrap_or_default();
    let parse = |line: &[u8]| -> Option<(String, (u64, u32))> {
        let (line, own) = std::str::from_utf8(line).ok()?.rsplit_once(' ')?;
        if format!("{:08x}", crc32fast::hash(line.as_bytes())) != own {
            return None;
        }
        let mut fields = line.splitn(3, ' ');
        let len = fields.next()?.parse().ok()?;
        let checksum = u32::from_str_radix(fields.next()?, 16).ok()?;
        Some((fields.next()?.to_owned(), (len, checksum)))
    };
    bytes.split(|byte| *byte == b'\n').filter_map(parse).collect()
}

#[cfg(test)]
mod tests;
