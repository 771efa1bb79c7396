//! Keeps the [`Epochs`] of each timeline, by which a restore finds the entry of a position.
//!
//! A store forgets the epochs of the log that it has trimmed, so the archiver adds them to those in
//! the archive. A timeline whose positions equal its indexes has no such object.

use serde::{Deserialize, Serialize};
use strandline_engine::{Epochs, Index};

use crate::error::unless_damaged;
use crate::format::{self, EPOCHS, Json};
use crate::{Archive, Backup, Catalog, Result};

/// The [numbers](Epochs::to_numbers) of the epochs.
#[derive(Serialize, Deserialize)]
struct Numbers(Vec<u64>);

impl Json for Numbers {
    const VERSION: u32 = 1;
}

fn key(timeline: &str) -> String {
    format!("{EPOCHS}/{timeline}.json")
}

impl Archive {
    /// A damaged object counts as missing, because the data can be restored without it.
    fn read_epochs(&self, timeline: &str) -> Result<Option<Epochs>> {
        let numbers = unless_damaged(self.read_json(&key(timeline)))?;
        Ok(numbers.and_then(|Numbers(numbers)| Epochs::from_numbers(&numbers)))
    }

    pub(crate) fn add_epochs(&self, timeline: &str, epochs: &Epochs) -> Result<()> {
        let stored = self.read_epochs(timeline)?.unwrap_or_default();
        let mut merged = stored.clone();
        merged.merge(epochs);
        if merged == stored {
            return Ok(());
        }
        self.target.put(&key(timeline), format::encode_json(&Numbers(merged.to_numbers())))
    }

    /// Returns the position of the state at `index` in the timeline of `backup`.
    ///
    /// # Errors
    ///
    /// [`Error::Target`](crate::Error::Target).
    pub fn position_at(&self, backup: &Backup, index: Index) -> Result<u64> {
        if index == backup.index() {
            return Ok(backup.position());
        }
        Ok(self.read_epochs(&backup.0.timeline)?.unwrap_or_default().position(index))
    }

    /// Returns the index of `position`, and the backups from which it can be reached. Another
    /// timeline may have another entry at that index.
    #[doc(hidden)]
    pub fn find_position(
        &self,
        catalog: &Catalog,
        position: u64,
    ) -> Result<Option<(Index, Vec<Backup>)>> {
        let exact = catalog.backups.iter().rfind(|backup| backup.0.position == Some(position));
        let mut index = exact.map(Backup::index);
        let mut backups = Vec::new();
        for run in catalog.backups.chunk_by(|one, next| one.0.timeline == next.0.timeline) {
            let Some(epochs) = self.read_epochs(&run[0].0.timeline)? else { continue };
            let archived = run[0].index()..=catalog.archived_until(&run[run.len() - 1]).0;
            if let Some(found) = epochs.index(position).filter(|found| archived.contains(found))
                && *index.get_or_insert(found) == found
            {
                backups.extend_from_slice(run);
            }
        }
        backups.extend(exact.cloned());
        Ok(index.map(|index| (index, backups)))
    }
}
