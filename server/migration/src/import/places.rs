//! Finds the keys that a command of the source changes, and keeps sets of such keys.
//!
//! A *place* is a key together with the number of its database. A set that grows beyond
//! `PLACES_MAX` forgets its keys and records that it has overflowed. Its user must then scan all
//! keys instead.

use std::collections::{BTreeMap, BTreeSet};

use strandline_redis::resp::parse_unsigned;

use super::compare::BATCH_KEYS;
use super::destination::{Command, keys_of};

/// The most keys that a set remembers. Beyond that, all keys must be scanned instead.
pub(super) const PLACES_MAX: usize = 1_000_000;

/// The database and the name of a key.
pub(super) type Place = (u64, Vec<u8>);

/// A set that forgets its keys when there are too many.
#[derive(Debug, Default)]
pub(super) struct Places {
    places: BTreeSet<Place>,
    has_overflowed: bool,
}

impl Places {
    pub(super) fn insert(&mut self, place: Place) {
        if self.places.len() >= PLACES_MAX {
            self.overflow();
        } else if !self.has_overflowed {
            self.places.insert(place);
        }
    }

    pub(super) fn remove(&mut self, place: &Place) {
        self.places.remove(place);
    }

    pub(super) fn contains(&self, place: &Place) -> bool {
        self.places.contains(place)
    }

    /// Records that any key may belong to the set.
    pub(super) fn overflow(&mut self) {
        self.places.clear();
        self.has_overflowed = true;
    }

    pub(super) fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    pub(super) fn is_empty(&self) -> bool {
        self.places.is_empty() && !self.has_overflowed
    }

    pub(super) fn take(&mut self) -> BTreeSet<Place> {
        std::mem::take(&mut self.places)
    }
}

/// Groups keys into batches, each of which is in one database.
pub(super) fn batches(places: impl IntoIterator<Item = Place>) -> Vec<(u64, Vec<Vec<u8>>)> {
    let mut by_database: BTreeMap<u64, Vec<Vec<u8>>> = BTreeMap::new();
    for (database, key) in places {
        by_database.entry(database).or_default().push(key);
    }

    let mut batches = Vec::new();
    for (database, keys) in by_database {
        batches.extend(keys.chunks(BATCH_KEYS).map(|keys| (database, keys.to_vec())));
    }
    batches
}

/// The effect of a command of the source on the keys.
pub(super) enum Change {
    /// It may write these keys.
    Writes(Vec<Place>),
    /// It may give one of these keys the value and the expiry times of another.
    Moves(Vec<Place>),
    /// It exchanges two databases.
    Swaps,
}

impl Change {
    /// Describes a command that runs in `database`. Emptying a database counts as no change,
    /// because it leaves nothing to look at.
    pub(super) fn of(database: u64, command: &Command) -> Change {
        let Some(name) = command.first() else { return Change::Writes(Vec::new()) };
        let keys = |database| keys_of(command).into_iter().map(move |key| (database, key.to_vec()));
        let moves_to = |other: Option<&Vec<u8>>| {
            let other = other.and_then(|number| parse_unsigned(number));
            Change::Moves([database].into_iter().chain(other).flat_map(keys).collect())
        };

        match &name.to_ascii_lowercase()[..] {
            b"swapdb" => Change::Swaps,
            b"rename" | b"renamenx" => moves_to(None),
            b"move" => moves_to(command.get(2)),
            b"copy" => {
                let mut options = command.iter().skip(3);
                options.find(|option| option.eq_ignore_ascii_case(b"db"));
                moves_to(options.next())
            }
            b"replconf" | b"publish" | b"spublish" => Change::Writes(Vec::new()),
            _ => Change::Writes(keys(database).collect()),
        }
    }
}
