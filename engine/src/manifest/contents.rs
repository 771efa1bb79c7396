//! The result of applying a manifest's edits: the tables of each level, the range tombstones, the
//! flushed index and the keyspaces. It holds only metadata; [`Version`](super::version::Version)
//! holds the open files.
//!
//! Replay builds the contents at opening, and the open manifest applies each new edit to them.
//! `as_edits` turns them back into the first records of a new manifest file or of a checkpoint. The
//! *usage* of a value file is its total bytes, and those that no table points to any more.

use std::collections::{BTreeMap, BTreeSet};

use super::edit::{Edit, Flushed, ITEMS_PER_EDIT};
use super::replay::NUMBER_MAX;
use super::{LEVELS, VALUES};
use crate::Index;
use crate::table::{TableId, TableMeta};
use crate::types::keyspace::Keyspaces;
use crate::types::range_tombstones::RangeTombstones;
use crate::value::garbage::Usage;

/// The state described by a sequence of edits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Contents {
    /// The tables of each level, followed by the value files at [`VALUES`].
    pub levels: [BTreeMap<TableId, TableMeta>; LEVELS + 1],
    /// The usage of each value file.
    pub usage: BTreeMap<TableId, Usage>,
    /// The range deletions that may hide cells of the tables.
    pub range_tombstones: RangeTombstones,
    /// All entries up to this index are in tables.
    pub flushed: Index,
    /// The state machine's state as of `flushed`.
    pub machine_state: Vec<u8>,
    /// The catalogue of keyspaces as of `flushed`.
    pub keyspaces: Keyspaces,
    /// A number above that of every table created so far.
    pub next_table: u64,
}

impl Contents {
    /// Returns the contents of an empty manifest.
    pub(crate) fn new() -> Self {
        Self {
            levels: Default::default(),
            usage: BTreeMap::new(),
            range_tombstones: RangeTombstones::default(),
            flushed: Index(0),
            machine_state: Vec::new(),
            keyspaces: Keyspaces::new(),
            next_table: 1,
        }
    }

    /// Checks that an edit is consistent with the contents. This is done before it is written.
    ///
    /// # Errors
    ///
    /// A description of the inconsistency, for a corruption report.
    pub(crate) fn check(&self, edit: &Edit) -> Result<(), String> {
        for (level, id) in &edit.removed {
            if !self.levels[usize::from(*level)].contains_key(id) {
                return Err(format!(
                    "an edit that removes table {id}, which is not in level {level}"
                ));
            }
        }

        let next_table = edit.next_table;
        if next_table > NUMBER_MAX {
            return Err(format!("a next table number of {next_table}, which is out of range"));
        }

        let removed: BTreeSet<TableId> = edit.removed.iter().map(|(_, id)| *id).collect();
        let mut added = BTreeSet::new();
        for (_, TableMeta { id, .. }) in &edit.added {
            let is_moved = removed.contains(id);
            if self.has_table(*id) && !is_moved || !added.insert(id) {
                return Err(format!("an edit that adds table {id}, which is there already"));
            }
            if id.0 >= next_table.max(self.next_table) {
                return Err(format!(
                    "an edit that adds table {id} before that number was assigned"
                ));
            }
        }

        let flushed = edit.flushed.as_ref().map_or(self.flushed, |flushed| flushed.index);
        if flushed < self.flushed {
            return Err(format!(
                "a flushed index that decreases from {} to {flushed}",
                self.flushed
            ));
        }
        for (_, table) in &edit.added {
            let id = table.id.0;
            let index = table.index_max.max(table.purged);
            if index > flushed {
                return Err(format!(
                    "table {id} with entry {index}, beyond flushed index {flushed}"
                ));
            }
        }
        if let Some(tombstone) =
            edit.range_tombstones.iter().find(|tombstone| tombstone.index > flushed)
        {
            let index = tombstone.index;
            return Err(format!("a range tombstone at {index}, beyond flushed index {flushed}"));
        }

        for keyspace in &edit.keyspaces {
            let dropped = keyspace.dropped.unwrap_or(flushed);
            let named = keyspace.former.last().map_or(keyspace.created, |(index, _)| *index);
            if named > dropped || dropped > flushed {
                let id = keyspace.id.0;
                return Err(format!("keyspace {id} is inconsistent with flushed index {flushed}"));
            }
        }

        self.check_usage(edit)
    }

    /// Checks that after the edit exactly the value files have a usage.
    fn check_usage(&self, edit: &Edit) -> Result<(), String> {
        let added = edit.added.iter().filter(|(level, _)| *level == VALUES);
        let mut unknown: BTreeSet<TableId> = added.map(|(_, table)| table.id).collect();
        for (id, _) in &edit.usage {
            let stays = self.usage.contains_key(id) && !edit.removed.contains(&(VALUES, *id));
            if !unknown.remove(id) && !stays {
                return Err(format!("usage totals for table {id}, which is not a value file"));
            }
        }
        match unknown.first() {
            Some(id) => Err(format!("an edit that adds value file {id} without its usage totals")),
            None => Ok(()),
        }
    }

    /// Checks that neither the tables of a sorted level nor the value files overlap. Lookups depend
    /// on this.
    ///
    /// # Errors
    ///
    /// A description of the overlap, for a corruption report.
    pub(crate) fn check_levels(&self) -> Result<(), String> {
        self.check_levels_after(&Edit::default())
    }

    /// Like [`check_levels`](Self::check_levels), for the contents that `edit` would leave.
    pub(crate) fn check_levels_after(&self, edit: &Edit) -> Result<(), String> {
        let removed: BTreeSet<TableId> = edit.removed.iter().map(|(_, id)| *id).collect();
        let kept = self.tables().filter(|(_, table)| !removed.contains(&table.id));
        let mut levels: [Vec<&TableMeta>; LEVELS + 1] = Default::default();
        for (level, table) in kept.chain(edit.added.iter().map(|(level, table)| (*level, table))) {
            levels[usize::from(level)].push(table);
        }

        let [_level_0, sorted @ .., files] = &mut levels;
        for (level, tables) in (1..).zip(sorted) {
            tables.sort_by(|a, b| a.smallest.cmp(&b.smallest));
            if let Some(pair) = tables.windows(2).find(|pair| pair[0].largest >= pair[1].smallest) {
                let [a, b] = [pair[0].id, pair[1].id];
                return Err(format!("tables {a} and {b} of level {level} overlap"));
            }
        }

        files.sort_by_key(|file| file.index_min);
        match files.windows(2).find(|pair| pair[0].index_max >= pair[1].index_min) {
            Some(pair) => Err(format!("value files {} and {} overlap", pair[0].id, pair[1].id)),
            None => Ok(()),
        }
    }

    /// Returns whether the manifest names this table or value file.
    pub(crate) fn has_table(&self, id: TableId) -> bool {
        self.levels.iter().any(|tables| tables.contains_key(&id))
    }

    /// Removes all tables and keeps the rest.
    pub(crate) fn without_tables(self) -> Self {
        Self { levels: Self::new().levels, usage: BTreeMap::new(), ..self }
    }

    /// Applies an edit.
    ///
    /// # Errors
    ///
    /// A description of the inconsistency, for a corruption report. The contents are then unusable.
    pub(crate) fn apply(&mut self, edit: &Edit) -> Result<(), String> {
        self.check(edit)?;
        // Removals come first, because an edit moves or trims a table by removing and adding it.
        for (level, id) in &edit.removed {
            self.levels[usize::from(*level)].remove(id);
            self.usage.remove(id);
        }
        self.usage.extend(edit.usage.iter().copied());
        for (level, table) in &edit.added {
            self.levels[usize::from(*level)].insert(table.id, table.clone());
        }
        for tombstone in &edit.range_tombstones {
            self.range_tombstones.set(tombstone.clone());
        }
        if let Some(flushed) = &edit.flushed {
            self.flushed = flushed.index;
            self.machine_state.clone_from(&flushed.machine_state);
        }
        self.keyspaces.put_all(&edit.keyspaces)?;
        self.next_table = self.next_table.max(edit.next_table);
        Ok(())
    }

    /// Returns edits that build these contents from an empty manifest.
    pub(crate) fn as_edits(&self) -> Vec<Edit> {
        let next_table = self.next_table;
        // The flushed index comes first, because replay refuses anything that is newer than it.
        let flushed = Flushed { index: self.flushed, machine_state: self.machine_state.clone() };
        let mut edits = vec![Edit { next_table, flushed: Some(flushed), ..Edit::default() }];

        for keyspaces in self.keyspaces.changed_since(&Keyspaces::new()).chunks(ITEMS_PER_EDIT) {
            edits.push(Edit { keyspaces: keyspaces.to_vec(), ..Edit::default() });
        }

        let tombstones: Vec<_> = self.range_tombstones.iter().cloned().collect();
        for tombstones in tombstones.chunks(ITEMS_PER_EDIT) {
            edits.push(Edit { range_tombstones: tombstones.to_vec(), ..Edit::default() });
        }

        let tables: Vec<_> = self.tables().map(|(level, table)| (level, table.clone())).collect();
        for added in tables.chunks(ITEMS_PER_EDIT) {
            let usage = added.iter().filter_map(|(_, table)| self.usage_of(table.id)).collect();
            edits.push(Edit { next_table, added: added.to_vec(), usage, ..Edit::default() });
        }
        edits
    }

    /// Returns the usage entry of a table if it is a value file.
    fn usage_of(&self, id: TableId) -> Option<(TableId, Usage)> {
        Some((id, *self.usage.get(&id)?))
    }

    /// Iterates over all tables and value files, with their levels.
    pub(crate) fn tables(&self) -> impl Iterator<Item = (u8, &TableMeta)> {
        (0..)
            .zip(&self.levels)
            .flat_map(|(level, tables)| tables.values().map(move |table| (level, table)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::edit::tests::{sample, value_file};

    /// Regression: overlapping tables caused a panic on opening, and a keyspace dropped after the
    /// flushed index reappeared.
    #[test]
    fn inconsistent_edits_are_rejected() {
        let mut edit = Edit { removed: Vec::new(), ..sample() };
        let refused = |change: fn(&mut Edit)| {
            let mut changed = edit.clone();
            change(&mut changed);
            Contents::new().apply(&changed).unwrap_err()
        };
        assert!(refused(|edit| edit.keyspaces[0].dropped = Some(Index(42))).contains("keyspace 1"));
        assert!(refused(|edit| edit.keyspaces[0].created = Index(41)).contains("keyspace 1"));
        assert!(refused(|edit| edit.keyspaces[0].name.clear()).contains("keyspace 1"));
        assert!(refused(|edit| edit.keyspaces[0].id.0 = 0).contains("keyspace 0"));
        assert!(refused(|edit| edit.next_table = u64::MAX).contains("out of range"));
        assert!(refused(|edit| edit.added[0].1.index_max = Index(42)).contains("table 7"));
        assert!(refused(|edit| edit.range_tombstones[0].index = Index(42)).contains("tombstone"));
        assert!(refused(|edit| edit.added.push(edit.added[0].clone())).contains("there already"));
        let mut other = edit.added[0].clone();
        other.1.id = TableId(6);
        edit.added.push(other);
        let mut contents = Contents::new();
        contents.apply(&edit).unwrap();
        assert!(contents.check_levels().unwrap_err().contains("overlap"));
    }

    #[test]
    fn value_files_need_a_usage_and_must_not_overlap() {
        let mut contents = Contents::new();
        contents.apply(&Edit { removed: Vec::new(), ..sample() }).unwrap();
        let first = value_file(8, 3, 20);
        let without = Edit { usage: Vec::new(), ..first.clone() };
        assert!(contents.check(&without).unwrap_err().contains("without its usage"));
        let garbage = Edit { added: Vec::new(), ..first.clone() };
        assert!(contents.check(&garbage).unwrap_err().contains("not a value file"));
        contents.apply(&first).unwrap();
        contents.apply(&garbage).unwrap();
        let gone = Edit { removed: vec![(VALUES, TableId(8))], ..garbage };
        assert!(contents.check(&gone).unwrap_err().contains("not a value file"));
        contents.apply(&value_file(9, 21, 30)).unwrap();
        contents.check_levels().unwrap();
        contents.apply(&value_file(10, 30, 31)).unwrap();
        assert!(contents.check_levels().unwrap_err().contains("9 and 10 overlap"));
    }

    #[test]
    fn contents_round_trip_through_edits() {
        let mut contents = Contents::new();
        let edit = Edit { removed: Vec::new(), ..sample() };
        contents.apply(&edit).unwrap();
        contents.apply(&value_file(8, 3, 20)).unwrap();
        let mut again = Contents::new();
        for edit in contents.as_edits() {
            again.apply(&edit).unwrap();
        }
        assert_eq!(contents, again);
        assert!(contents.apply(&sample()).unwrap_err().contains("removes table 2"));
        assert!(again.apply(&edit).unwrap_err().contains("there already"));
    }
}
