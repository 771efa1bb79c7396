//! Adds a receipt to each transaction that must not run twice.
//!
//! A *receipt* is an extra key that the transaction sets to a new number. If the reply is lost, the
//! value of that key tells whether the transaction has run. The key is in the slot of the
//! transaction, so it stays with the written keys through a failover or a slot move. There is at
//! most one receipt for each slot and database, and they are deleted from time to time.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use strandline_redis::encoding::slot::{SLOT_COUNT, slot_of};

use super::destination::{Command, command, has_word, keys_of};
use super::division::Division;
use super::router::{Repeat, Request, Route};

/// The most bytes of a key that the name of a temporary key repeats.
pub(super) const PREFIX_LEN: usize = 256;

/// For each slot, a number that is a hash tag of that slot.
static TAGS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let mut tags = BTreeMap::new();
    let mut number = 0_u32;
    while tags.len() < usize::from(SLOT_COUNT) {
        tags.entry(slot_of(number.to_string().as_bytes())).or_insert(number);
        number += 1;
    }
    tags.into_values().collect()
});

pub(super) struct Receipts {
    /// The end of their names, which differs between imports.
    suffix: String,
    /// The receipts that may exist, by database and slot.
    names: BTreeMap<(u64, u16), Vec<u8>>,
    /// Those that have another slot by now, with their databases.
    outdated: Vec<(u64, Vec<u8>)>,
    last_number: i64,
}

impl Receipts {
    pub(super) fn new() -> Receipts {
        let suffix = format!(":strandline-import:{}", RandomState::new().hash_one(()));
        Receipts { suffix, names: BTreeMap::new(), outdated: Vec::new(), last_number: 0 }
    }

    pub(super) fn suffix(&self) -> &str {
        &self.suffix
    }

    /// Returns the request for the writes to one slot.
    pub(super) fn request(
        &mut self,
        division: &Division,
        database: u64,
        slot: u16,
        mut commands: Vec<Command>,
    ) -> Request {
        // Any node takes the spread keys, and passes them on.
        let to = Route::Slot(if division.is_sharded() { slot } else { 0 });
        if commands.iter().all(is_idempotent) {
            return Request { to, commands, repeat: Repeat::Always };
        }

        if !self.names.contains_key(&(database, slot)) {
            let key = commands.iter().flat_map(keys_of).next().unwrap_or_default();
            let name = self.name(division, (database, key), slot);
            self.names.insert((database, slot), name);
        }
        let key = self.names[&(database, slot)].clone();
        self.last_number += 1;
        commands.push(command(&[b"SET", &key, self.last_number.to_string().as_bytes()]));
        Request { to, commands, repeat: Repeat::WithoutReceipt { key, number: self.last_number } }
    }

    /// Returns a name in `slot`. It starts like `key` for the sake of the user's key patterns.
    fn name(&self, division: &Division, (database, key): (u64, &[u8]), slot: u16) -> Vec<u8> {
        let start = &key[..key.len().min(PREFIX_LEN)];
        if !division.is_sharded() {
            return division.name_beside((database, key), start, &self.suffix);
        }

        let name = [start, self.suffix.as_bytes()].concat();
        if slot_of(&name) == slot {
            return name;
        }

        // Only the first brace can start a hash tag.
        let start = start.split(|byte| *byte == b'{').next().unwrap_or_default();
        [start, format!("{{{}}}{}", TAGS[usize::from(slot)], self.suffix).as_bytes()].concat()
    }

    /// Stops using the present receipts, because the keys have got other slots.
    pub(super) fn retire(&mut self) {
        let names = std::mem::take(&mut self.names).into_iter();
        self.outdated.extend(names.map(|((database, _), name)| (database, name)));
    }

    /// Returns the databases and names of the receipts, which the caller must delete.
    pub(super) fn take(&mut self) -> Vec<(u64, Vec<u8>)> {
        self.retire();
        std::mem::take(&mut self.outdated)
    }
}

/// Returns whether any series of such commands has the same effect if it runs twice.
pub(super) fn is_idempotent(command: &Command) -> bool {
    match &command[0].to_ascii_uppercase()[..] {
        b"DEL" | b"UNLINK" | b"MSET" => true,
        b"PEXPIREAT" => command.len() == 3,
        b"SET" => command.len() == 3 || command.len() == 5 && has_word(command, 3, "PXAT"),
        b"RESTORE" => (4..command.len()).any(|at| has_word(command, at, "REPLACE")),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_that_must_not_run_twice_gets_a_receipt_and_that_is_in_its_slot() {
        for (line, start) in [
            ("set k v pxat 5", None),
            ("restore k 0 payload replace", None),
            ("set k v xx", Some("k{")),
            ("rpush app:k v", Some("app:k{")),
            ("incr {app}:k", Some("{app}:k:")),
            ("incr a{}{b}", Some("a{")),
        ] {
            let command: Command = line.split(' ').map(Vec::from).collect();
            let slot = slot_of(&command[1]);

            match (
                Receipts::new().request(&Division::Cluster, 0, slot, vec![command]).repeat,
                start,
            ) {
                (Repeat::Always, None) => {}
                (Repeat::WithoutReceipt { key, .. }, Some(start)) => {
                    assert!(key.starts_with(start.as_bytes()) && slot_of(&key) == slot, "{line}");
                }
                _ => panic!("{line}"),
            }
        }
    }
}
