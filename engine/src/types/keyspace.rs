//! The catalogue of keyspaces.
//!
//! Creating or dropping a keyspace is a log entry like any other write, so the catalogue is
//! versioned by index. A change becomes durable in the manifest edit of the flush that covers its
//! index, and later changes are replayed from the WAL. A replayed entry therefore sees the same
//! catalogue as it did the first time. If a creation were made durable on its own, an earlier entry
//! could be replayed against a keyspace that did not exist yet, and losing an unsynced WAL tail
//! could leave a keyspace that no entry created.
//!
//! Numbers are assigned in order of creation and never reused. A dropped keyspace stays in the
//! catalogue so that compaction knows which cells to discard. The catalogue is designed for
//! thousands of keyspaces, not millions.

use crate::{Error, Index, KeyspaceId, Result};

/// The name of the keyspace that always exists.
pub const KEYSPACE_DEFAULT_NAME: &str = "default";

/// The maximum length of a keyspace name, in bytes.
pub const KEYSPACE_NAME_LEN_MAX: usize = 255;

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
}

/// All keyspaces that were ever created.
///
/// Invariant: each keyspace is at the position given by its number, and live keyspaces have
/// distinct names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Keyspaces {
    all: Vec<Keyspace>,
}

impl Keyspaces {
    /// Creates a catalogue that holds only the default keyspace.
    pub(crate) fn new() -> Self {
        let default = Keyspace {
            id: KeyspaceId::DEFAULT,
            name: KEYSPACE_DEFAULT_NAME.to_owned(),
            created: Index(0),
            dropped: None,
        };
        Self { all: vec![default] }
    }

    /// Looks up a live keyspace by name.
    pub(crate) fn find(&self, name: &str) -> Option<KeyspaceId> {
        self.live().find(|keyspace| keyspace.name == name).map(|keyspace| keyspace.id)
    }

    /// Returns whether the keyspace exists and is not dropped.
    pub(crate) fn is_live(&self, id: KeyspaceId) -> bool {
        id == KeyspaceId::DEFAULT || self.get(id).is_some_and(|keyspace| keyspace.dropped.is_none())
    }

    /// Returns whether the keyspace was dropped.
    pub(crate) fn is_dropped(&self, id: KeyspaceId) -> bool {
        self.get(id).is_some_and(|keyspace| keyspace.dropped.is_some())
    }

    /// Returns whether any keyspace was dropped.
    pub(crate) fn has_dropped(&self) -> bool {
        self.dropped().next().is_some()
    }

    /// Iterates over the dropped keyspaces in order of their numbers.
    pub(crate) fn dropped(&self) -> impl Iterator<Item = KeyspaceId> {
        self.all.iter().filter(|keyspace| keyspace.dropped.is_some()).map(|keyspace| keyspace.id)
    }

    /// Iterates over the live keyspaces in order of their numbers.
    pub(crate) fn live(&self) -> impl Iterator<Item = &Keyspace> {
        self.all.iter().filter(|keyspace| keyspace.dropped.is_none())
    }

    /// Looks up a live or dropped keyspace by number.
    pub(crate) fn get(&self, id: KeyspaceId) -> Option<&Keyspace> {
        self.all.get(usize::try_from(id.0).ok()?)
    }

    /// Returns the number of the keyspace `name`, creating it at `index` if necessary.
    ///
    /// # Errors
    ///
    /// If the name is empty or too long, or all numbers are used.
    pub(crate) fn create(&mut self, index: Index, name: &str) -> Result<KeyspaceId> {
        if name.is_empty() || name.len() > KEYSPACE_NAME_LEN_MAX {
            let len = name.len();
            return Err(Error::InvalidOption {
                reason: format!(
                    "keyspace name has {len} bytes, but must have 1 to {KEYSPACE_NAME_LEN_MAX}"
                ),
            });
        }
        if let Some(id) = self.find(name) {
            return Ok(id);
        }
        let id = match u32::try_from(self.all.len()) {
            // The last number is never assigned, so that every keyspace has an upper bound.
            Ok(id) if id < u32::MAX => KeyspaceId(id),
            _ => {
                return Err(Error::InvalidOption {
                    reason: "all keyspace numbers are used".into(),
                });
            }
        };
        self.all.push(Keyspace { id, name: name.to_owned(), created: index, dropped: None });
        Ok(id)
    }

    /// Drops a keyspace at `index`. Dropping it again has no effect.
    ///
    /// # Errors
    ///
    /// If the keyspace never existed or is the default keyspace.
    pub(crate) fn drop(&mut self, index: Index, id: KeyspaceId) -> Result<()> {
        let position = usize::try_from(id.0).unwrap_or(usize::MAX);
        match self.all.get_mut(position) {
            Some(keyspace) if id != KeyspaceId::DEFAULT => {
                keyspace.dropped.get_or_insert(index);
                Ok(())
            }
            _ => Err(Error::UnknownKeyspace { keyspace: id.0.to_string() }),
        }
    }

    /// Returns the catalogue as it was at `index`.
    pub(crate) fn as_of(&self, index: Index) -> Keyspaces {
        let mut all = self.all.clone();
        all.retain(|keyspace| keyspace.created <= index);
        for keyspace in &mut all {
            keyspace.dropped = keyspace.dropped.filter(|dropped| *dropped <= index);
        }
        Self { all }
    }

    /// Returns the keyspaces that were created or dropped since `older`.
    pub(crate) fn changed_since(&self, older: &Keyspaces) -> Vec<Keyspace> {
        let changed = |keyspace: &&Keyspace| older.get(keyspace.id) != Some(*keyspace);
        self.all.iter().filter(changed).cloned().collect()
    }

    /// Adds or updates a keyspace from a manifest edit.
    ///
    /// # Errors
    ///
    /// A description of the inconsistency, for a corruption report.
    pub(crate) fn put(&mut self, keyspace: Keyspace) -> std::result::Result<(), String> {
        let position = usize::try_from(keyspace.id.0).unwrap_or(usize::MAX);
        let has_name = (1..=KEYSPACE_NAME_LEN_MAX).contains(&keyspace.name.len());
        let is_taken = self.find(&keyspace.name).is_some_and(|id| id != keyspace.id);
        if !has_name || (is_taken && keyspace.dropped.is_none()) {
            return Err(format!("keyspace {} with an invalid or duplicate name", keyspace.id.0));
        }
        if position == self.all.len() {
            self.all.push(keyspace);
            return Ok(());
        }
        let is_fixed = keyspace.id == KeyspaceId::DEFAULT;
        match self.all.get_mut(position) {
            Some(old)
                if !is_fixed && old.name == keyspace.name && old.created == keyspace.created =>
            {
                *old = keyspace;
                Ok(())
            }
            _ => Err(format!(
                "keyspace {} is out of sequence in a catalogue of {} keyspaces",
                keyspace.id.0,
                self.all.len()
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_sequential_and_never_reused() {
        let mut keyspaces = Keyspaces::new();
        let a = keyspaces.create(Index(3), "a").unwrap();
        assert_eq!((a, keyspaces.create(Index(4), "a").unwrap()), (KeyspaceId(1), a));
        keyspaces.drop(Index(5), a).unwrap();
        assert_eq!(keyspaces.find("a"), None);
        assert!(keyspaces.is_dropped(a));
        assert_eq!(keyspaces.create(Index(6), "a").unwrap(), KeyspaceId(2));
        assert!(keyspaces.drop(Index(7), KeyspaceId::DEFAULT).is_err());
        assert!(keyspaces.drop(Index(7), KeyspaceId(9)).is_err());
        assert!(keyspaces.create(Index(7), "").is_err());
    }

    #[test]
    fn as_of_ignores_later_changes() {
        let mut keyspaces = Keyspaces::new();
        let a = keyspaces.create(Index(3), "a").unwrap();
        keyspaces.drop(Index(5), a).unwrap();
        assert_eq!(keyspaces.as_of(Index(2)), Keyspaces::new());
        assert!(keyspaces.as_of(Index(4)).is_live(a));
        assert!(!keyspaces.as_of(Index(5)).is_live(a));
        let older = keyspaces.as_of(Index(4));
        let mut copy = older.clone();
        for keyspace in keyspaces.changed_since(&older) {
            copy.put(keyspace).unwrap();
        }
        assert_eq!(copy, keyspaces);
    }
}
