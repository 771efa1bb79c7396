//! Decides when pruning may delete an *orphan*: an object that no listed manifest accounts for.
//!
//! An interrupted backup or pruning leaves orphans. But the objects of a backup whose manifest the
//! target does not list yet look just the same. Pruning therefore only notes an orphan, together
//! with the newest backup at that time. It deletes the orphan once every kept backup is newer than
//! that one. A backup that was hidden at the time has appeared by then, or would have expired too.

use std::collections::BTreeMap;

use crate::error::unless_damaged;
use crate::format::{self, BackupId, Json, ORPHANS};
use crate::{Archive, Backup, Error, Result};

/// The most orphans in the list, which then has about 15 MB. Others are noted by a later pruning.
const ORPHANS_MAX: usize = 100_000;

/// The key of each orphan, with the newest backup at the time when it was first found.
type Orphans = BTreeMap<String, BackupId>;

impl Json for Orphans {
    const VERSION: u32 = 1;
}

fn list_key() -> String {
    format!("{ORPHANS}/list.json")
}

impl Archive {
    /// Returns those of `orphans` that may be deleted if the backups `kept` stay, which are ordered
    /// from the oldest. Notes the others, unless this is a dry run.
    pub(crate) fn review_orphans(
        &self,
        orphans: Vec<String>,
        kept: &[&Backup],
        is_dry_run: bool,
    ) -> Result<Vec<String>> {
        let Some((oldest, newest)) = kept.first().zip(kept.last()) else { return Ok(Vec::new()) };
        // A corrupt list is replaced, which only makes its orphans wait longer.
        let stored = unless_damaged(self.read_orphans())?.map(Option::unwrap_or_default);

        let mut due = Vec::new();
        let mut waiting = Orphans::new();
        for key in orphans {
            let noted = stored.as_ref().and_then(|stored| stored.get(&key).copied());
            let found_at = noted.unwrap_or(newest.0.id());
            if found_at < oldest.0.id() {
                due.push(key);
            } else if waiting.len() < ORPHANS_MAX {
                waiting.insert(key, found_at);
            }
        }

        if is_dry_run || stored.as_ref() == Some(&waiting) {
            return Ok(due);
        }
        if waiting.is_empty() {
            self.target.delete(&list_key())?;
        } else {
            self.target.put(&list_key(), format::encode_json(&waiting))?;
        }
        Ok(due)
    }

    /// Reads the list of orphans, which exists only while there are any.
    pub(crate) fn read_orphans(&self) -> Result<Option<Orphans>> {
        match self.read_json(&list_key()) {
            Err(Error::Missing { .. }) => Ok(None),
            read => read.map(Some),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::tests::check_golden;

    #[test]
    fn the_list_matches_its_golden_file() {
        let found_at = BackupId { era: 0, time_ms: 1000, index: 7 };
        let orphans = Orphans::from([(format::tip_key("ab"), found_at)]);
        check_golden("v1/orphans.json", &format::encode_json(&orphans));
    }
}
