//! Verification of an open tree: reads everything and checks every checksum.
//!
//! Verification repairs nothing and reports all corruption instead of stopping at the first. Reads
//! and writes continue meanwhile.
//!
//! `Engine::verify` runs it on request, and `verify_state` shares its report and its checks for a
//! closed store. Besides checksums, it checks the *pointers* that tables hold in place of large
//! values: each must lead to its value, and their bytes must add up to the manifest's totals.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::manifest::replay::{corruption, replay};
use crate::manifest::version::Version;
use crate::manifest::{read_current, read_file};
use crate::table::pointer;
use crate::table::{ReadMode, Table, TableId};
use crate::types::cursor::Cursor;
use crate::types::key::CellKind;
use crate::{Error, Index, Result, Tree};

/// The result of a verification.
#[derive(Debug, Default)]
pub struct VerifyReport {
    /// The number of tables and value files examined.
    pub tables: u64,
    /// The number of cells in the tables that are intact.
    pub checked: u64,
    /// Whether the manifest was verified. It is skipped after a failed manifest write.
    pub manifest: bool,
    /// The flushed index according to the manifest, or 0 if it was not read. Only
    /// [`verify_state`](crate::verify_state) sets this.
    pub flushed: Index,
    /// All corruption that was found.
    pub corruption: Vec<Error>,
}

impl VerifyReport {
    /// Returns whether no corruption was found.
    pub fn is_clean(&self) -> bool {
        self.corruption.is_empty()
    }

    /// Records the result of verifying one table.
    pub(crate) fn add(&mut self, verified: Result<u64>) {
        self.tables += 1;
        match verified {
            Ok(checked) => self.checked += checked,
            Err(error) => self.corruption.push(error),
        }
    }

    /// Follows every pointer in `version` and checks the usage totals. Does nothing if corruption
    /// was already found, which would be reported twice.
    pub(crate) fn check_pointers(&mut self, version: &Version) {
        if !self.is_clean() {
            return;
        }
        let mut live = BTreeMap::new();
        let tables = version.levels.iter().flat_map(|level| level.iter());
        self.corruption
            .extend(tables.filter_map(|table| follow_all(version, table, &mut live).err()));
        if !self.is_clean() {
            return;
        }
        for file in version.values.all() {
            let found = live.get(&file.table.meta().id).copied().unwrap_or(0);
            self.corruption.extend(check_pointed(&file.table, file.usage.live(), found).err());
        }
    }
}

/// Follows the pointers of one table and adds their weights to `live`, per value file.
fn follow_all(
    version: &Version,
    table: &Arc<Table>,
    live: &mut BTreeMap<TableId, u64>,
) -> Result<()> {
    let mut cursor = table.cursor(ReadMode::Uncached);
    let mut pointed = 0;
    cursor.first()?;
    while let Some(cell) = cursor.cell() {
        if cell.kind == CellKind::Pointer {
            let len = pointer::value_len(cell.value);
            version.follow(cell.key, cell.index, len, ReadMode::Background)?;
            let file = version.values.covering(cell.index).expect("the value was found");
            *live.entry(file.table.meta().id).or_default() += pointer::pointed(&cell);
            pointed += pointer::pointed(&cell);
        }
        cursor.next()?;
    }
    check_pointed(table, table.meta().pointed, pointed)
}

fn check_pointed(table: &Table, expected: u64, found: u64) -> Result<()> {
    if expected == found {
        return Ok(());
    }
    let expected = format!("{expected} bytes of referenced values, as the manifest records");
    Err(table.file_corruption(expected, found.to_string()))
}

impl Tree {
    /// Reads every table and the manifest, checks all checksums, and checks that every pointer has
    /// its value. Corruption and read errors are listed in the report.
    pub fn verify(&self) -> VerifyReport {
        let mut report = VerifyReport::default();
        if let Err(error) = self.verify_manifest(&mut report) {
            report.corruption.push(error);
        }
        let view = self.view();
        if let Err(error) = view.state().check() {
            report.corruption.push(error);
        }
        let version = &view.state().version;
        for table in version.tables() {
            report.add(table.verify());
        }
        report.check_pointers(version);
        report
    }

    /// Checks that the manifest on disk replays to the contents in memory. A manifest that has
    /// failed or is waiting to be replaced is skipped, which leaves `report.manifest` false.
    pub(crate) fn verify_manifest(&self, report: &mut VerifyReport) -> Result<()> {
        let manifest = self.manifest();
        if !manifest.is_confirmed() {
            return Ok(());
        }
        let path = manifest.path();
        let named = read_current(&*self.storage.disk, &self.storage.dir)?;
        if named != manifest.number() {
            let expected = format!("CURRENT naming manifest {}", manifest.number());
            return Err(corruption(&path, 0, expected, format!("manifest {named}")).into());
        }
        let bytes = read_file(&*self.storage.disk, &path)?;
        let replayed = replay(&path, &bytes)?;
        if let Some(offset) = replayed.torn_at {
            let expected = "a durable record".into();
            return Err(corruption(&path, offset, expected, "an invalid one".into()).into());
        }
        if replayed.contents != *manifest.contents() {
            let expected = "the edits that were acknowledged".into();
            return Err(corruption(&path, 0, expected, "different edits".into()).into());
        }
        report.manifest = true;
        Ok(())
    }
}
