//! The catalogue of keyspaces, which maps their names to their numbers. A keyspace is a separate
//! set of keys, like a column family in RocksDB.
//!
//! Creating, renaming or dropping a keyspace is a log entry like any other write, so the catalogue
//! is versioned by index. A change becomes durable in the manifest edit of the flush that covers
//! its index, and later changes are replayed from the WAL. A replayed entry therefore sees the same
//! catalogue as it did the first time. If a creation were made durable on its own, an earlier entry
//! could be replayed against a keyspace that did not exist yet, and losing an unsynced WAL tail
//! could leave a keyspace that no entry created.
//!
//! Numbers are assigned in order of creation and never reused. A dropped keyspace stays in the
//! catalogue, and a renamed one keeps its former names, because readers of the log need them. Each
//! change works on a copy of the catalogue, so copies share their records, and lookups by name see
//! only the live ones.
//!
//! A name may be followed by a NUL byte and *attributes*, which the engine stores but does not
//! interpret. They are not part of the keyspace's identity, so the first creation decides them.

use std::sync::Arc;

use strandline_disk::canary;

use crate::types::keyspace_entry::Renaming;
use crate::{Error, Index, KeyspaceId, Result};

/// The name of the keyspace that always exists.
pub const KEYSPACE_DEFAULT_NAME: &str = "default";

/// The maximum length of a keyspace name, in bytes.
pub const KEYSPACE_NAME_LEN_MAX: usize = 255;

/// The catalogue is stored in chunks of this many keyspaces, which its copies share. A change
/// copies only the chunk that it touches, and the list of pointers to the chunks.
const CHUNK_LEN: usize = 256;

/// The number of hash buckets in the index of names. Copies share them like the chunks. A lookup is
/// a binary search in one bucket.
const BUCKETS: usize = 64;

/// The most former names that a keyspace keeps. It bounds the size of a manifest record.
pub(crate) const FORMER_NAMES_MAX: usize = 1024;

/// Returns a name without its attributes.
pub(crate) fn bare(name: &str) -> &str {
    name.split_once('\0').map_or(name, |(name, _)| name)
}

/// Checks that a name is neither empty nor too long.
pub(crate) fn check_name(name: &str) -> Result<()> {
    let len = name.len();
    if (1..=KEYSPACE_NAME_LEN_MAX).contains(&len) {
        return Ok(());
    }
    let reason =
        format!("keyspace name has {len} bytes, but must have 1 to {KEYSPACE_NAME_LEN_MAX}");
    Err(Error::InvalidOption { reason })
}

/// A name that a keyspace has or had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyspaceName<'a> {
    /// The name, without attributes.
    pub name: &'a str,
    /// The index of the entry that gave the keyspace its next name, if there is one.
    pub replaced: Option<Index>,
}

/// A live or dropped keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Keyspace {
    /// Its number, which is also its position in the catalogue.
    pub id: KeyspaceId,
    /// Its name.
    pub name: String,
    /// The index of the entry that created it, or 0 for the default keyspace.
    pub created: Index,
    /// The index of the entry that dropped it.
    pub dropped: Option<Index>,
    /// Its former names, oldest first, each with the index of the entry that replaced it.
    pub former: Vec<(Index, String)>,
}

impl Keyspace {
    /// Returns its name after the entry at `index`, unless that name may have been forgotten.
    pub(crate) fn name_at(&self, index: Index) -> Option<&str> {
        let position = self.former.partition_point(|(replaced, _)| *replaced <= index);
        let name = self.former.get(position).map_or(&self.name, |(_, name)| name);
        (position > 0 || self.former.len() < FORMER_NAMES_MAX).then_some(name.as_str())
    }

    /// Returns its names from the one after the entry at `index` on, unless that may have been
    /// forgotten.
    pub(crate) fn names_since(
        &self,
        index: Index,
    ) -> Option<impl Iterator<Item = KeyspaceName<'_>> + Clone> {
        self.name_at(index)?;
        let position = self.former.partition_point(|(replaced, _)| *replaced <= index);
        let former = self.former[position..].iter().map(|(replaced, name)| (Some(*replaced), name));
        let all = former.chain([(None, &self.name)]);
        Some(all.map(|(replaced, name)| KeyspaceName { name: bare(name), replaced }))
    }

    /// If the rows of a bulk load were staged in this keyspace, returns the index of the entry that
    /// has ingested them. No field stores that index. Instead, `drop_ingested` records a renaming
    /// and a drop at the same index, which no other change does.
    pub(crate) fn ingested_at(&self) -> Option<Index> {
        self.dropped.filter(|dropped| self.former.last().is_some_and(|(at, _)| at == dropped))
    }

    fn renamed(&self, index: Index, name: &str) -> Keyspace {
        let kept = &self.former[self.former.len().saturating_sub(FORMER_NAMES_MAX - 1)..];
        let former = kept.iter().cloned().chain([(index, self.name.clone())]).collect();
        Keyspace { name: name.to_owned(), former, ..*self }
    }
}

/// All keyspaces that were ever created.
///
/// Invariant: each keyspace is at the position given by its number, and live keyspaces have
/// distinct names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Keyspaces {
    /// All keyspaces, in chunks of which only the last is not full.
    chunks: Vec<Arc<Vec<Arc<Keyspace>>>>,
    /// The hash of the name and the number of each live keyspace, ascending within each bucket.
    by_name: [Arc<Vec<(u32, KeyspaceId)>>; BUCKETS],
}

/// Returns the bucket and the hash of a name.
fn place_of(name: &str) -> (usize, u32) {
    let hash = crc32fast::hash(bare(name).as_bytes());
    (hash as usize % BUCKETS, hash)
}

impl Keyspaces {
    /// Creates a catalogue that holds only the default keyspace.
    pub(crate) fn new() -> Self {
        let default = Keyspace {
            id: KeyspaceId::DEFAULT,
            name: KEYSPACE_DEFAULT_NAME.to_owned(),
            created: Index(0),
            dropped: None,
            former: Vec::new(),
        };
        let by_name = std::array::from_fn(|_| Arc::default());
        let mut keyspaces = Self { chunks: Vec::new(), by_name };
        keyspaces.store(default);
        keyspaces
    }

    /// Looks up a live keyspace by name, whatever its attributes.
    pub(crate) fn find(&self, name: &str) -> Option<KeyspaceId> {
        self.named(name).next()
    }

    /// Iterates over the live keyspaces with this name. There is at most one between changes.
    fn named(&self, name: &str) -> impl Iterator<Item = KeyspaceId> {
        let candidates = self.candidates(name).iter().filter_map(|(_, id)| self.get(*id));
        candidates
            .filter(move |keyspace| bare(&keyspace.name) == bare(name))
            .map(|keyspace| keyspace.id)
    }

    /// Returns the live keyspaces whose names have the same hash as `name`.
    fn candidates(&self, name: &str) -> &[(u32, KeyspaceId)] {
        let (bucket, hash) = place_of(name);
        let bucket = &self.by_name[bucket];
        let from = &bucket[bucket.partition_point(|(other, _)| *other < hash)..];
        &from[..from.partition_point(|(other, _)| *other == hash)]
    }

    /// Returns whether the keyspace exists and is not dropped.
    pub(crate) fn is_live(&self, id: KeyspaceId) -> bool {
        matches!(id, KeyspaceId::DEFAULT | KeyspaceId::FRAGMENTS)
            || self.get(id).is_some_and(|keyspace| keyspace.dropped.is_none())
    }

    /// Iterates over the live keyspaces in order of their numbers.
    pub(crate) fn live(&self) -> impl Iterator<Item = &Keyspace> {
        let all = self.by_name.iter().flat_map(|bucket| bucket.iter());
        let mut live: Vec<_> = all.map(|(_, id)| *id).collect();
        live.sort_unstable();
        live.into_iter().filter_map(|id| self.get(id))
    }

    /// Looks up a live or dropped keyspace by number.
    pub(crate) fn get(&self, id: KeyspaceId) -> Option<&Keyspace> {
        let position = id.0 as usize;
        self.chunks.get(position / CHUNK_LEN)?.get(position % CHUNK_LEN).map(|keyspace| &**keyspace)
    }

    /// Returns the keyspace that the entry at `index` created, if any.
    pub(crate) fn created_at(&self, index: Index) -> Option<&Keyspace> {
        let chunk = self.chunks.iter().rfind(|chunk| chunk[0].created <= index)?;
        Some(&chunk[chunk.binary_search_by_key(&index, |keyspace| keyspace.created).ok()?])
    }

    /// Returns the number of keyspaces that were ever created.
    fn len(&self) -> usize {
        self.chunks.last().map_or(0, |last| (self.chunks.len() - 1) * CHUNK_LEN + last.len())
    }

    /// Replaces the keyspace with the same number, or adds the next one.
    fn store(&mut self, keyspace: Keyspace) {
        if let Some((bucket, hash)) = self.get(keyspace.id).map(|old| place_of(&old.name))
            && let Ok(position) = self.by_name[bucket].binary_search(&(hash, keyspace.id))
        {
            Arc::make_mut(&mut self.by_name[bucket]).remove(position);
        }
        if keyspace.dropped.is_none() {
            let (bucket, hash) = place_of(&keyspace.name);
            let bucket = Arc::make_mut(&mut self.by_name[bucket]);
            let position = bucket.partition_point(|other| *other < (hash, keyspace.id));
            bucket.insert(position, (hash, keyspace.id));
        }

        let position = keyspace.id.0 as usize;
        if position / CHUNK_LEN == self.chunks.len() {
            self.chunks.push(Arc::default());
        }
        let chunk = Arc::make_mut(&mut self.chunks[position / CHUNK_LEN]);
        match chunk.get_mut(position % CHUNK_LEN) {
            Some(old) => *old = Arc::new(keyspace),
            None => chunk.push(Arc::new(keyspace)),
        }
    }

    /// Returns the number of the keyspace `name`, creating it at `index` if necessary.
    ///
    /// # Errors
    ///
    /// If the name is empty or too long, or all numbers are used.
    pub(crate) fn create(&mut self, index: Index, name: &str) -> Result<KeyspaceId> {
        check_name(name)?;
        if let Some(id) = self.find(name) {
            return Ok(id);
        }

        let next = u32::try_from(self.len()).ok().map(KeyspaceId);
        let Some(id) = next.filter(|id| id.0 < KeyspaceId::FRAGMENTS.0) else {
            return Err(Error::InvalidOption { reason: "all keyspace numbers are used".into() });
        };
        let name = name.to_owned();
        self.store(Keyspace { id, name, created: index, dropped: None, former: Vec::new() });
        Ok(id)
    }

    /// Drops a keyspace at `index`. Dropping it again has no effect.
    ///
    /// # Errors
    ///
    /// If the keyspace never existed or is the default keyspace.
    pub(crate) fn drop(&mut self, index: Index, id: KeyspaceId) -> Result<()> {
        match self.get(id) {
            Some(keyspace) if id != KeyspaceId::DEFAULT => {
                self.store(Keyspace {
                    dropped: keyspace.dropped.or(Some(index)),
                    ..keyspace.clone()
                });
                Ok(())
            }
            _ => Err(Error::UnknownKeyspace { keyspace: id.0.to_string() }),
        }
    }

    /// Drops a live keyspace whose rows the entry at `index` ingests.
    pub(crate) fn drop_ingested(&mut self, index: Index, id: KeyspaceId) {
        let keyspace = self.get(id).filter(|keyspace| keyspace.dropped.is_none());
        let keyspace = keyspace.expect("the staging keyspace exists");
        self.store(Keyspace { dropped: Some(index), ..keyspace.renamed(index, &keyspace.name) });
    }

    /// Renames keyspaces at `index`. This has no effect unless the renaming is possible.
    pub(crate) fn rename(&mut self, index: Index, renaming: &Renaming<'_>) {
        if !renaming.is_possible(|name| self.find(name)) {
            return;
        }
        for rename in renaming.iter() {
            let keyspace = self.get(rename.keyspace).expect("it was found by its name");
            self.store(keyspace.renamed(index, rename.to));
            if canary!("engine/swap-half-applied") {
                break;
            }
        }
    }

    /// Returns the keyspaces that were created, renamed or dropped since `older`.
    pub(crate) fn changed_since(&self, older: &Keyspaces) -> Vec<Keyspace> {
        let changed = |keyspace: &&Keyspace| match older.get(keyspace.id) {
            Some(old) if canary!("engine/rename-not-in-manifest") => {
                old.dropped != keyspace.dropped
            }
            old => old != Some(*keyspace),
        };
        let keyspaces =
            self.chunks.iter().flat_map(|chunk| chunk.iter().map(|keyspace| &**keyspace));
        keyspaces.filter(changed).cloned().collect()
    }

    /// Adds or updates the keyspaces of a manifest edit.
    ///
    /// # Errors
    ///
    /// A description of the inconsistency, for a corruption report.
    pub(crate) fn put_all(&mut self, keyspaces: &[Keyspace]) -> std::result::Result<(), String> {
        for keyspace in keyspaces {
            self.put(keyspace.clone())?;
        }

        // A keyspace may take the name of one that comes later in the same edit.
        let is_duplicate = |keyspace: &&Keyspace| self.named(&keyspace.name).count() > 1;
        match keyspaces.iter().find(is_duplicate) {
            Some(keyspace) => Err(format!("keyspace {} with a duplicate name", keyspace.id.0)),
            None => Ok(()),
        }
    }

    fn put(&mut self, keyspace: Keyspace) -> std::result::Result<(), String> {
        let position = usize::try_from(keyspace.id.0).unwrap_or(usize::MAX);
        if check_name(&keyspace.name).is_err() {
            return Err(format!("keyspace {} with an invalid name", keyspace.id.0));
        }
        if position == self.len() {
            self.store(keyspace);
            return Ok(());
        }
        let is_fixed = keyspace.id == KeyspaceId::DEFAULT;
        // An update must keep the index of the creation, and a new name must come with a changed
        // list of former names.
        let is_same = |old: &Keyspace| {
            old.created == keyspace.created
                && (old.name == keyspace.name || old.former != keyspace.former)
        };
        match self.get(keyspace.id) {
            Some(old) if !is_fixed && is_same(old) => {
                self.store(keyspace);
                Ok(())
            }
            _ => Err(format!(
                "keyspace {} is out of sequence in a catalogue of {} keyspaces",
                keyspace.id.0,
                self.len()
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::keyspace_entry::Rename;

    #[test]
    fn numbers_are_sequential_and_never_reused() {
        let mut keyspaces = Keyspaces::new();
        let a = keyspaces.create(Index(3), "a").unwrap();
        assert_eq!((a, keyspaces.create(Index(4), "a").unwrap()), (KeyspaceId(1), a));
        keyspaces.drop(Index(5), a).unwrap();
        assert_eq!(keyspaces.find("a"), None);
        assert!(!keyspaces.is_live(a));
        assert_eq!(keyspaces.create(Index(6), "a").unwrap(), KeyspaceId(2));
        assert!(keyspaces.drop(Index(7), KeyspaceId::DEFAULT).is_err());
        assert!(keyspaces.drop(Index(7), KeyspaceId(9)).is_err());
        assert!(keyspaces.create(Index(7), "").is_err());
    }

    #[test]
    fn the_first_creation_decides_the_attributes() {
        let mut keyspaces = Keyspaces::new();
        let id = keyspaces.create(Index(1), "a\0first").unwrap();
        assert_eq!(keyspaces.create(Index(2), "a\0second").unwrap(), id);
        assert_eq!((keyspaces.find("a"), keyspaces.find("ab")), (Some(id), None));
        assert_eq!(keyspaces.get(id).unwrap().name, "a\0first");
    }

    #[test]
    fn changes_since_a_copy_bring_it_up_to_date() {
        let mut keyspaces = Keyspaces::new();
        let a = keyspaces.create(Index(3), "a").unwrap();
        let mut copy = keyspaces.clone();
        keyspaces.drop(Index(5), a).unwrap();
        keyspaces.create(Index(6), "a").unwrap();
        assert!(copy.is_live(a));

        copy.put_all(&keyspaces.changed_since(&copy)).unwrap();
        assert_eq!(copy, keyspaces);
    }

    #[test]
    fn swapped_keyspaces_remember_their_latest_names() {
        let mut keyspaces = Keyspaces::new();
        let [a, b] = ["a", "b"].map(|name| keyspaces.create(Index(1), name).unwrap());
        let mut copy = keyspaces.clone();
        let swap = |keyspaces: &mut Keyspaces, index: u64| {
            let rename = |from, to| Rename { keyspace: keyspaces.find(from).unwrap(), from, to };
            let renaming = Renaming { first: rename("a", "b"), second: Some(rename("b", "a")) };
            keyspaces.rename(Index(index), &renaming);
        };

        swap(&mut keyspaces, 2);
        assert_eq!([keyspaces.find("a"), keyspaces.find("b")], [Some(b), Some(a)]);
        let names = [1, 2].map(|index| keyspaces.get(a).unwrap().name_at(Index(index)));
        assert_eq!(names, [Some("a"), Some("b")]);
        copy.put_all(&keyspaces.changed_since(&copy)).unwrap();
        assert_eq!(copy, keyspaces);

        // These swaps fill the list of former names and push the first one out. It is then unknown
        // since when the oldest remaining name was in use, so `name_at` returns nothing before
        // index 3.
        for index in 3..=FORMER_NAMES_MAX as u64 + 2 {
            swap(&mut keyspaces, index);
        }
        let names = [2, 3].map(|index| keyspaces.get(a).unwrap().name_at(Index(index)));
        assert_eq!(names, [None, Some("a")]);
    }

    /// Regression: each change copied and searched every keyspace that had ever been dropped.
    #[test]
    fn a_change_copies_only_one_chunk_of_dropped_keyspaces() {
        let mut keyspaces = Keyspaces::new();
        for index in (1..2000).map(Index) {
            let id = keyspaces.create(index, "temporary").unwrap();
            keyspaces.drop(index, id).unwrap();
        }

        let mut changed = keyspaces.clone();
        assert_eq!(changed.create(Index(2000), "temporary").unwrap(), KeyspaceId(2000));
        let chunks = keyspaces.chunks.iter().zip(&changed.chunks);
        assert_eq!(chunks.filter(|(old, new)| !Arc::ptr_eq(old, new)).count(), 1);
        assert!(changed.live().map(|keyspace| keyspace.id.0).eq([0, 2000]));
    }

    /// Regression: each creation compared its name with all others, and copied the list of them.
    #[test]
    fn a_creation_compares_and_copies_few_of_ten_thousand_names() {
        let mut keyspaces = Keyspaces::new();
        for number in 1..=10_000 {
            keyspaces.create(Index(number), &format!("tenant {number}")).unwrap();
        }
        assert_eq!(keyspaces.candidates("tenant 7").len(), 1);
        assert_eq!(keyspaces.find("tenant 7"), Some(KeyspaceId(7)));

        let mut changed = keyspaces.clone();
        changed.create(Index(10_001), "last").unwrap();
        let buckets = keyspaces.by_name.iter().zip(&changed.by_name);
        let copied = buckets.filter(|(old, new)| !Arc::ptr_eq(old, new));
        assert!(copied.map(|(_, new)| new.len()).sum::<usize>() < 300);
    }
}
