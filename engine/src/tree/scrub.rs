//! The tree's part of [scrubbing](crate::Engine::scrub): the tables and the manifest.
//!
//! The scrubber reads the tables in order of their numbers and compares each file with its checksum
//! in the manifest. [`Tree::corruption`] reports what it finds.
//!
//! It opens each file again, so a file that was deleted while open is noticed.

use std::sync::Arc;

use crc32fast::Hasher;
use strandline_disk::{File, OpenMode, twice};

use crate::manifest::edit::Edit;
use crate::manifest::replay::corruption;
use crate::table::{Table, TableId, or_missing};
use crate::tree::lsm::LIST_LOCK;
use crate::types::error::as_corruption;
use crate::{Error, Tree, VerifyReport};

/// The size of one read, in bytes.
const READ_LEN: usize = 64 << 10;

/// The progress of a scrub pass.
#[derive(Default)]
pub(crate) struct Scrub {
    /// The table being read, or a lower bound on the number of the next one.
    table: TableId,
    /// The table's file, once it is open.
    file: Option<Arc<dyn File>>,
    /// The number of bytes read so far.
    offset: u64,
    /// The checksum of those bytes.
    checksum: Hasher,
}

impl Scrub {
    /// Starts at `table`, or at the next table that exists.
    fn at(table: TableId) -> Self {
        Self { table, ..Self::default() }
    }

    /// Reads up to `len` more bytes of the table. Returns the number read, which is 0 at the end.
    fn read(&mut self, tree: &Tree, table: &Table, len: usize) -> strandline_wal::Result<usize> {
        let file = match &self.file {
            Some(file) => file,
            None => {
                let path = table.path();
                let opened = twice(|| tree.storage.disk.open(path, OpenMode::Read));
                self.file.insert(opened.map_err(|error| or_missing(path, error))?)
            }
        };
        // Read one byte past the expected end to detect a longer file. The buffer is no larger than
        // that, because many tables are small.
        let rest = table.meta().size.saturating_sub(self.offset).saturating_add(1);
        let mut bytes = vec![0; len.min(READ_LEN).min(usize::try_from(rest).unwrap_or(READ_LEN))];
        let count = twice(|| file.read_at(&mut bytes, self.offset))?;
        self.checksum.update(&bytes[..count]);
        self.offset += u64::try_from(count).expect("a length fits 64 bits");
        Ok(count)
    }
}

impl Tree {
    /// Verifies the manifest. If it is corrupt or missing, writes a new one from the contents in
    /// memory. Returns the corruption if that fails too. The caller passes that result to the next
    /// call as `known`.
    pub(crate) fn scrub_manifest(
        &self,
        known: Option<strandline_wal::Error>,
    ) -> Option<strandline_wal::Error> {
        // A closed tree no longer owns the directory.
        let Ok(_guard) = self.storage.lock_for_changes() else { return known };

        let corruption = match self.verify_manifest(&mut VerifyReport::default()) {
            // A manifest that is waiting to be replaced is not read at all, so `Ok` proves nothing.
            // The finding of the previous call still stands, if there was one.
            Ok(()) if !self.manifest().is_confirmed() => known?,
            Err(Error::Wal(error)) if error.is_not_found() => {
                let expected = "the manifest and the file that names it".into();
                corruption(&self.storage.dir, 0, expected, error.to_string())
            }
            Err(error) => as_corruption(error).ok()?,
            Ok(()) => return None,
        };

        // Retiring the file makes the next edit, here an empty one, write a whole new manifest.
        self.manifest().retire();
        if self.install(Edit::default(), &[], |_| ()).is_err() {
            return Some(corruption);
        }
        self.counters().scrub_repairs += 1;
        None
    }

    /// Verifies about `len` more bytes of tables. Stops at the end of a pass and returns whether it
    /// was reached.
    pub fn scrub(&self, len: u64) -> bool {
        let version = Arc::clone(&self.state().version);
        let mut scrub = self.scrub.lock().expect(LIST_LOCK);
        let mut left = usize::try_from(len).unwrap_or(usize::MAX);
        while left > 0 {
            let rest = version.tables().filter(|table| table.meta().id >= scrub.table);
            let Some(table) = rest.min_by_key(|table| table.meta().id) else {
                *scrub = Scrub::default();
                return true;
            };

            let id = table.meta().id;
            if id != scrub.table {
                *scrub = Scrub::at(id);
            }

            match scrub.read(self, table, left) {
                // The file has been read to its end. `check_file` records a mismatch as corruption.
                Ok(0) => drop(table.check_file(std::mem::take(&mut scrub.checksum).finalize())),
                Ok(count) => {
                    left -= count;
                    self.counters().scrubbed_bytes += count as u64;
                    continue;
                }
                // An error that does not indicate lost data is not recorded, and the next pass
                // retries.
                Err(error) => {
                    let _ = table.refused(error);
                }
            }
            *scrub = Scrub::at(TableId(id.0 + 1));
        }
        false
    }
}
