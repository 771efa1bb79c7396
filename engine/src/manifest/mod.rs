//! The manifest: a log of edits to the set of files that make up the tree, like RocksDB's MANIFEST.
//!
//! A manifest file starts with a *base*, which describes the whole state, and continues with
//! appended edits. `replay` and `edit` have the layout. Each flush, and each part of a compaction,
//! makes one edit, in this order (invariant E7):
//!
//! 1. Sync the new files and their directory.
//! 2. Append the edit, and sync it.
//! 3. Append a *marker*, which records that the edit is durable. Replay can then tell a corrupt
//!    edit from a torn one.
//! 4. Let readers see the new files.
//! 5. Remove the replaced files, once no reader uses them.
//!
//! This module does steps 2 and 3, and `tree/work/` does the last two.
//!
//! The file `CURRENT` names the manifest in use and is replaced atomically. It switches to a new
//! manifest only after that one durably holds everything in the old one.
//!
//! - After a failed write or sync, nothing is appended to the file again. If the disk was full, the
//!   next edit goes to a new manifest. After any other error, all edits are rejected until the tree
//!   is resumed or reopened.
//! - After a failed append, it is unknown whether the edit is in the file. The caller must keep the
//!   files that it names until another manifest is in use.
//! - Failed attempts to start a new manifest do not pile up files. The next attempt removes an
//!   incomplete file. It reuses a complete one, which must stay because `CURRENT` may name it.
//! - Records that are read on opening may not be durable, because a killed process leaves unsynced
//!   data in the page cache. If the manifest has appended edits or a torn tail, opening therefore
//!   writes a new one before it removes any file. On a full disk, the new manifest and the removals
//!   are put off until the first edit.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::{Disk, File, OpenMode, canary, flush_name, replace_file, twice};
use strandline_wal::record::{Kind, encode_header};

use crate::table::{TableId, file_name};
use crate::{Error, Result};

pub(crate) mod contents;
pub(crate) mod edit;
pub(crate) mod end;
mod inspect;
pub(crate) mod level_cursor;
pub(crate) mod replay;
pub(crate) mod version;

use contents::Contents;
use edit::{Edit, RecordPosition, encode_marker};
pub use inspect::inspect_manifest;
use replay::{FORMAT_VERSION, HEADER_LEN, Header, Replayed, corruption, replay};

/// The number of levels. Tables in level 0 may overlap; each of the others is a sorted run.
pub(crate) const LEVELS: usize = 12;

/// The pseudo-level under which [value files](crate::value) are recorded.
pub(crate) const VALUES: u8 = 12;

/// The file that names the manifest in use.
pub(crate) const CURRENT: &str = "CURRENT";
/// The temporary file that [`replace_file`] may leave behind.
pub(crate) const CURRENT_TEMPORARY: &str = "CURRENT.tmp";
const NAME_PREFIX: &str = "MANIFEST-";
/// The number of a manifest that exists only in memory. Files are numbered from 1.
const NO_FILE: u64 = 0;

/// A new manifest is started when `file length > 2 * base length + limit`, where:
///
/// ```text
/// limit = working space of the disk reserve / 256, limited to 64 KiB ..= 4 MiB
/// ```
///
/// 4 MiB is a few thousand edits, which replay in milliseconds. A volume of 1 GiB has a limit of
/// 512 KiB.
const APPENDED_LEN_MAX: u64 = 4 << 20;
/// The lowest limit, which is about a dozen large edits.
const APPENDED_LEN_MIN: u64 = 64 << 10;

/// Returns the file name of the manifest with this number.
pub(crate) fn manifest_name(number: u64) -> String {
    format!("{NAME_PREFIX}{number:016}")
}

/// Parses the number from a manifest's file name.
pub(crate) fn manifest_number(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(NAME_PREFIX)?;
    let number = digits.parse().ok()?;
    (manifest_name(number) == name).then_some(number)
}

/// Parses the number from a table's file name.
pub(crate) fn table_of_name(name: &str) -> Option<TableId> {
    let digits: String = name.chars().filter(char::is_ascii_digit).collect();
    let id = TableId(digits.parse().ok()?);
    (file_name(id) == name).then_some(id)
}

/// Reads the index up to which the tables in `dir` hold all entries. It changes nothing.
///
/// # Errors
///
/// If the manifest is missing, corrupt or unreadable.
pub fn read_flushed(disk: &dyn Disk, dir: &Path) -> Result<crate::Index> {
    Ok(replay_current(disk, dir)?.0.contents.flushed)
}

/// Whether the manifest accepts edits.
#[derive(Debug)]
enum Health {
    /// Edits are appended to the current file.
    Ready,
    /// The next edit must start a new file.
    Retired,
    /// Edits are rejected until the tree is resumed or reopened.
    Failed(strandline_wal::Error),
}

/// A new manifest file that is complete and durable.
#[derive(Debug)]
struct Base {
    number: u64,
    file: Arc<dyn File>,
    bytes: Vec<u8>,
    /// The sequence number of the first record after the base.
    next_sequence: u64,
}

/// The manifest in use.
#[derive(Debug)]
pub(crate) struct Manifest {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The number of the current file, or `NO_FILE`.
    number: u64,
    /// A number above that of every manifest ever written.
    next_number: u64,
    /// The current file, or `None` before the first one is written.
    file: Option<Arc<dyn File>>,
    /// The offset of the next record.
    offset: u64,
    /// The length of the file when it became current.
    base_len: u64,
    /// The sequence number of the next record.
    next_sequence: u64,
    /// The sequence number of the last record known to be durable.
    durable: u64,
    /// The result of applying all edits.
    contents: Contents,
    health: Health,
    /// The numbers of the files that `CURRENT` cannot name, and that have not been removed yet.
    unused: Vec<u64>,
    /// The new files to which `CURRENT` could not be switched. It may name any of them.
    candidates: Vec<Base>,
    /// Whether the tree was opened without tables because it is corrupt. The files on disk must
    /// then be left alone until the first edit (invariant R17b).
    is_without_tables: bool,
}

impl Manifest {
    /// Reads the manifest that `CURRENT` names, or creates the first one. `names` is the listing of
    /// `dir`.
    ///
    /// # Errors
    ///
    /// If the manifest is corrupt or has a newer format, or if the disk fails.
    pub(crate) fn open(disk: &Arc<dyn Disk>, dir: &Path, names: &[String]) -> Result<Manifest> {
        let mut manifest = Manifest::detached(disk, dir, names, Contents::new());
        manifest.is_without_tables = false;
        if names.iter().any(|name| name == CURRENT) {
            manifest.read()?;
        } else {
            check_never_used(&*manifest.disk, &manifest.dir, names)?;
            manifest.begin()?;
        }
        Ok(manifest)
    }

    /// Creates an in-memory manifest to stand in for an unusable one. Nothing on disk changes until
    /// the first edit, which goes to a new file together with `contents`.
    pub(crate) fn detached(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        names: &[String],
        contents: Contents,
    ) -> Manifest {
        let numbers = names.iter().filter_map(|name| manifest_number(name));
        Manifest {
            disk: Arc::clone(disk),
            dir: dir.to_path_buf(),
            number: NO_FILE,
            next_number: numbers.max().unwrap_or(0) + 1,
            file: None,
            offset: 0,
            base_len: 0,
            next_sequence: 1,
            durable: 0,
            contents,
            health: Health::Retired,
            unused: Vec::new(),
            candidates: Vec::new(),
            is_without_tables: true,
        }
    }

    fn read(&mut self) -> Result<()> {
        let (replayed, len) = replay_current(&*self.disk, &self.dir)?;
        // The file stays in use only if it holds nothing but its base. The base was synced before
        // `CURRENT` named the file, while appended records may exist only in the page cache.
        self.start_at(replayed.number, len, replayed.next_sequence);
        self.next_number = self.next_number.max(self.number + 1);
        self.contents = replayed.contents;

        if !replayed.was_appended_to && replayed.torn_at.is_none() {
            // Opening the file writes nothing, so it is safe to try twice, like a read.
            self.file = Some(twice(|| self.disk.open(&self.path(), OpenMode::Write))?);
            // A killed process may have left the rename of `CURRENT` unsynced.
            flush_name(&*self.disk, &self.dir.join(CURRENT))?;
            self.disk.sync_dir(&self.dir)?;
            self.health = Health::Ready;
            return Ok(());
        }

        // A store must open on a full disk. The manifest then stays retired, so the first edit
        // tries again.
        match self.begin() {
            Err(Error::Wal(error)) if error.is_full() => Ok(()),
            other => other,
        }
    }

    /// Returns the result of applying all edits.
    pub(crate) fn contents(&self) -> &Contents {
        &self.contents
    }

    /// Returns the path of the current file.
    pub(crate) fn path(&self) -> PathBuf {
        self.dir.join(manifest_name(self.number))
    }

    /// Returns the number of the current file.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Returns whether everything in [`contents`](Manifest::contents) is known to be durable.
    pub(crate) fn is_confirmed(&self) -> bool {
        matches!(self.health, Health::Ready)
    }

    /// Stops appending to the current file, so that the next edit starts a new one.
    pub(crate) fn retire(&mut self) {
        if self.is_confirmed() {
            self.health = Health::Retired;
        }
    }

    /// Lets a failed manifest accept edits again, the first of which starts a new file. Returns
    /// whether it had failed.
    pub(crate) fn resume(&mut self) -> bool {
        let has_failed = matches!(self.health, Health::Failed(_));
        if has_failed {
            self.health = Health::Retired;
        }
        has_failed
    }

    /// Checks that the manifest accepts edits.
    ///
    /// # Errors
    ///
    /// [`Error::ReadOnly`] with the first failure.
    pub(crate) fn check(&self) -> Result<()> {
        match &self.health {
            Health::Failed(error) => Err(Error::ReadOnly { reason: error.to_string() }),
            _ => Ok(()),
        }
    }

    /// Makes an edit durable.
    ///
    /// # Errors
    ///
    /// If the disk fails. The edit is then not applied, but it may be in the file. If the disk was
    /// full, it can be retried.
    pub(crate) fn append(&mut self, edit: &Edit) -> Result<()> {
        self.check()?;
        self.contents.check(edit).expect("an edit is made from the contents that it changes");

        if self.is_without_tables || edit.is_large() {
            // Write the edit as part of a new base. A large edit would not fit into one record. For
            // a tree without tables, writing an empty base first could leave a valid but empty
            // state after a crash.
            let mut contents = self.contents.clone();
            contents.apply(edit).expect("it was checked just above");
            let before = std::mem::replace(&mut self.contents, contents);
            self.begin().inspect_err(|_| self.contents = before)?;
            self.is_without_tables = false;
            return Ok(());
        }

        if self.is_long() || !self.is_confirmed() {
            self.begin()?;
        }

        // Replay refuses a record that declares itself or a later one durable.
        assert!(self.durable < self.next_sequence, "only earlier records are durable");
        let payload = edit.encode(self.position(), self.durable);
        let synced = self.write(&payload).and_then(|file| Ok(file.sync()?));
        // A failed fsync is not retried. The kernel may have dropped the dirty pages, and a second
        // fsync would then succeed without writing them.
        synced.inspect_err(|error| self.fail(error))?;
        self.durable = self.next_sequence;
        self.next_sequence += 1;
        self.contents.apply(edit).expect("checked before it was written");

        // The edit is durable even if its marker fails. A partly written marker must not be
        // overwritten, so the file is then retired.
        if self.write(&encode_marker(self.position(), self.durable)).is_ok() {
            self.next_sequence += 1;
        } else {
            self.health = Health::Retired;
        }
        Ok(())
    }

    /// Returns whether a new manifest is due (see `APPENDED_LEN_MAX`). Only a new manifest frees
    /// the space of old edits, so those of all stores on the volume must fit into a small part of
    /// the reserve.
    fn is_long(&self) -> bool {
        let appended = self.offset.saturating_sub(2 * self.base_len);
        if appended <= APPENDED_LEN_MIN {
            return false;
        }

        let space = self.disk.reserve().map_or(u64::MAX, |reserve| reserve.working_space());
        appended > APPENDED_LEN_MAX.min(space / 256)
    }

    fn position(&self) -> RecordPosition {
        RecordPosition { number: self.number, sequence: self.next_sequence }
    }

    /// Appends a record without syncing it.
    fn write(&mut self, payload: &[u8]) -> Result<&Arc<dyn File>> {
        let file = self.file.as_ref().expect("a manifest that is ready has a file");
        let mut bytes = encode_header(Kind::EDIT, payload).to_vec();
        bytes.extend_from_slice(payload);
        file.write_at(&bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        Ok(file)
    }

    fn fail(&mut self, error: &Error) {
        self.health = match error {
            Error::Wal(error) if error.is_full() => Health::Retired,
            Error::Wal(error) => Health::Failed(error.duplicate()),
            other => Health::Failed(strandline_wal::Error::Poisoned { reason: other.to_string() }),
        };
    }

    /// Writes the contents to a new file and makes that file current.
    fn begin(&mut self) -> Result<()> {
        assert!(self.check().is_ok(), "a failed manifest is replaced only on request");
        assert!(self.next_number > self.number, "the new manifest is not the one to be removed");

        // Retire the old file first. Once `CURRENT` has been touched, a power cut may leave it
        // naming either file.
        self.health = Health::Retired;
        let base = self.switch_to_base().inspect_err(|error| self.fail(error))?;

        // `CURRENT` durably names the new file, so no power cut can need the old ones again.
        if self.number != NO_FILE {
            self.unused.push(self.number);
        }
        self.unused.extend(self.candidates.drain(..).map(|candidate| candidate.number));
        self.remove_unused();

        self.file = Some(base.file);
        self.start_at(base.number, base.bytes.len(), base.next_sequence);
        self.health = Health::Ready;
        Ok(())
    }

    /// Continues after the `len` bytes of manifest `number`, which count as its durable base.
    fn start_at(&mut self, number: u64, len: usize, next_sequence: u64) {
        self.number = number;
        self.offset = len as u64;
        self.base_len = self.offset;
        self.next_sequence = next_sequence;
        self.durable = next_sequence - 1;
    }

    /// Makes `CURRENT` name a file whose base holds the contents.
    fn switch_to_base(&mut self) -> Result<Base> {
        let is_up_to_date = |base: &mut Base| {
            base.bytes == encode_base(&self.contents, base.number, self.next_sequence).0
        };
        let base = match self.candidates.pop_if(is_up_to_date) {
            Some(base) => base,
            None => self.write_base()?,
        };

        let current = encode_current(base.number);
        if let Err(error) = replace_file(&*self.disk, &self.dir.join(CURRENT), current.as_bytes()) {
            self.candidates.push(base);
            return Err(error.into());
        }
        Ok(base)
    }

    /// Writes the contents to a new file.
    fn write_base(&mut self) -> Result<Base> {
        self.remove_unused();
        let number = self.next_number;
        self.next_number += 1;
        let (bytes, next_sequence) = encode_base(&self.contents, number, self.next_sequence);

        // The file and its directory entry must be durable before `CURRENT` names it. Otherwise a
        // power cut could leave `CURRENT` naming a missing or incomplete manifest.
        let file = self.disk.open(&self.dir.join(manifest_name(number)), OpenMode::Create)?;
        self.unused.push(number);
        file.write_at(&bytes, 0)?;
        file.sync()?;
        if !canary!("wal/no-directory-sync-after-create") {
            self.disk.sync_dir(&self.dir)?;
        }
        self.unused.retain(|unused| *unused != number);
        Ok(Base { number, file, bytes, next_sequence })
    }

    /// Removes the files that this manifest has replaced. Returns one that remains.
    pub(crate) fn remove_replaced(&mut self) -> Option<PathBuf> {
        self.remove_unused();
        self.unused.first().map(|number| self.dir.join(manifest_name(*number)))
    }

    /// A file that cannot be removed is left for the next call, or for the next opening.
    fn remove_unused(&mut self) {
        self.unused.retain(|number| {
            let removed = self.disk.remove(&self.dir.join(manifest_name(*number)));
            removed.is_err_and(|error| !error.is_not_found())
        });
    }
}

/// Checks that a directory without `CURRENT` is new, or crashed while creating its first
/// manifest. Otherwise `CURRENT` was lost, and starting empty would lose data.
pub(crate) fn check_never_used(disk: &dyn Disk, dir: &Path, names: &[String]) -> Result<()> {
    // A manifest is unused if it is no longer than an empty one, and is either torn or empty.
    let (unused, _) = encode_base(&Contents::new(), 1, 1);
    for name in names {
        let is_unused = if manifest_number(name).is_some() {
            let path = dir.join(name);
            let bytes = read_file(disk, &path)?;
            let replayed = replay(&path, &bytes);
            bytes.len() <= unused.len()
                && replayed.map_or(true, |replayed| replayed.contents == Contents::new())
        } else {
            table_of_name(name).is_none()
        };
        if !is_unused {
            let found = format!("no such file, although {name} exists");
            let expected = "the name of the manifest in use".into();
            return Err(corruption(&dir.join(CURRENT), 0, expected, found).into());
        }
    }
    Ok(())
}

/// Encodes a manifest file that holds `contents`. Also returns the sequence number of its next
/// record.
pub(crate) fn encode_base(contents: &Contents, number: u64, first_sequence: u64) -> (Vec<u8>, u64) {
    let edits = contents.as_edits();
    let base_records = u32::try_from(edits.len()).expect("a base has few records");
    let header = Header { version: FORMAT_VERSION, base_records, number, first_sequence };
    let mut bytes = header.encode().to_vec();
    let mut position = header.first_position();
    for edit in &edits {
        // No record of a base needs to be declared durable, because the header counts them.
        let payload = edit.encode(position, 0);
        bytes.extend_from_slice(&encode_header(Kind::EDIT, &payload));
        bytes.extend_from_slice(&payload);
        position.sequence += 1;
    }
    (bytes, position.sequence)
}

const _: () =
    assert!(HEADER_LEN > 0 && VALUES as usize == LEVELS, "value files come after the last level");

/// Encodes `CURRENT`: one human-readable line with a checksum.
pub(crate) fn encode_current(number: u64) -> String {
    let name = manifest_name(number);
    format!("{name} crc32 {:08x}\n", crc32fast::hash(name.as_bytes()))
}

/// Returns the number of the manifest that `CURRENT` names.
pub(crate) fn read_current(disk: &dyn Disk, dir: &Path) -> Result<u64> {
    let path = dir.join(CURRENT);
    let bytes = read_file(disk, &path)?;
    let name = bytes.split(|byte| *byte == b' ').next().unwrap_or(&[]);
    let number = std::str::from_utf8(name).ok().and_then(manifest_number);
    match number {
        Some(number) if encode_current(number).as_bytes() == bytes => Ok(number),
        _ => {
            let shown = bytes.get(..64).unwrap_or(&bytes).escape_ascii();
            let expected = "the name of a manifest and its checksum".into();
            Err(corruption(&path, 0, expected, format!("\"{shown}\"")).into())
        }
    }
}

/// Replays the manifest that `CURRENT` names. Also returns the length of its file.
pub(crate) fn replay_current(disk: &dyn Disk, dir: &Path) -> Result<(Replayed, usize)> {
    let number = read_current(disk, dir)?;
    let path = dir.join(manifest_name(number));
    let bytes = read_file(disk, &path).map_err(|error| match error {
        Error::Wal(error) if error.is_not_found() => {
            let expected = format!("the manifest that {CURRENT} names");
            corruption(&path, 0, expected, "no such file".into()).into()
        }
        other => other,
    })?;

    let replayed = replay(&path, &bytes)?;
    if replayed.number != number {
        let [expected, found] =
            [number, replayed.number].map(|number| format!("manifest {number}"));
        return Err(strandline_wal::Error::Foreign { path, expected, found }.into());
    }
    Ok((replayed, bytes.len()))
}

/// Reads a whole file.
pub(crate) fn read_file(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>> {
    let file = twice(|| disk.open(path, OpenMode::Read))?;
    let len = usize::try_from(twice(|| file.len())?).map_err(|_| {
        corruption(path, 0, "a file that fits in memory".into(), "a larger one".into())
    })?;
    let mut bytes = vec![0; len];
    let mut filled = 0;
    while filled < len {
        match twice(|| file.read_at(&mut bytes[filled..], filled as u64))? {
            0 => break,
            count => filled += count,
        }
    }
    bytes.truncate(filled);
    Ok(bytes)
}

#[cfg(test)]
mod tests;
