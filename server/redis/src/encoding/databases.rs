//! The sixteen databases with their epochs and key counts, and the counters for collections.
//!
//! Every data key starts with the *epoch* of its database. Flushing a database does not touch its
//! keys: it assigns an unused epoch, which hides all of them in constant time. Keys of abandoned
//! epochs are deleted later by [active expiry](crate::executor::expiry). Swapping two databases swaps
//! their epochs.
//!
//! [`Databases`] is part of the machine state, so only log entries change it. [`Directory`] is a
//! copy for readers, which is updated when those entries become visible.
//!
//! ```text
//! 0         4            8         16             24           32      36     44
//! +---------+------------+---------+--------------+------------+-------+------+---------+
//! | version | next epoch | next id | garbage head | garbage end| epoch | keys | expires | ...
//! +---------+------------+---------+--------------+------------+-------+------+---------+
//! ```
//!
//! The last three fields are repeated for each database. The counters of the receipts follow. The
//! state ends with the number of the database to which the rules for spread prefixes apply, and the
//! count of its keys that those rules have taken out of slot 0. All numbers are little-endian.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use strandline_engine::Result;

use super::malformed;
use super::receipts::ReceiptCounters;

/// The number of databases, which is the default of Redis.
pub const DATABASE_COUNT: usize = 16;

/// The version of the formats in this module's parent.
pub const FORMAT_VERSION: u8 = 9;
const HEADER_LEN: usize = 32;
const DATABASE_LEN: usize = 20;
const RECEIPTS_AT: usize = HEADER_LEN + DATABASE_COUNT * DATABASE_LEN;
const RULED_AT: usize = RECEIPTS_AT + 8 * ReceiptCounters::WORDS;
/// The length of the encoded state in bytes.
pub const STATE_LEN: usize = RULED_AT + 16;
const _: () = assert!(STATE_LEN.is_multiple_of(8), "a round logs the words that it has changed");

/// One database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Database {
    /// The prefix of its data keys.
    pub epoch: u32,
    /// Whether the rules for prefixes apply to it. That is so for one database: number 0, unless
    /// `SWAPDB` has taken its keys elsewhere.
    pub is_ruled: bool,
    /// The number of keys, including expired keys that have not been deleted yet.
    pub keys: u64,
    /// The number of keys that have an expiry time.
    pub expires: u64,
}

/// All databases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Databases {
    list: [Database; DATABASE_COUNT],
    /// The smallest unused epoch. It is greater than every epoch in `list`.
    next_epoch: u32,
    /// The counter for collection ids. Id 0 is reserved for the garbage queue.
    next_id: u64,
    /// The occupied positions of the queue of deleted collections.
    pub(crate) garbage: Range<u64>,
    pub(crate) receipts: ReceiptCounters,
    /// The keys of the ruled database that are in the blocks of rules, and not in slot 0.
    pub(crate) block_keys: u64,
}

impl Default for Databases {
    fn default() -> Self {
        let empty = |at| Database { epoch: at as u32, is_ruled: at == 0, keys: 0, expires: 0 };
        Self {
            list: std::array::from_fn(empty),
            next_epoch: DATABASE_COUNT as u32,
            next_id: 1,
            garbage: 0..0,
            receipts: ReceiptCounters::default(),
            block_keys: 0,
        }
    }
}

impl Databases {
    /// Returns the database with this number.
    pub fn get(&self, number: usize) -> &Database {
        &self.list[number]
    }

    /// Returns the database with this number for modification.
    pub fn get_mut(&mut self, number: usize) -> &mut Database {
        &mut self.list[number]
    }

    /// Empties a database and returns whether it had any keys.
    ///
    /// # Panics
    ///
    /// After 2^32 flushes.
    pub fn flush(&mut self, number: usize) -> bool {
        if self.list[number].keys == 0 {
            return false;
        }

        let is_ruled = self.list[number].is_ruled;
        if is_ruled {
            self.block_keys = 0;
        }
        self.list[number] = Database { epoch: self.next_epoch, is_ruled, keys: 0, expires: 0 };
        self.next_epoch =
            self.next_epoch.checked_add(1).expect("there are fewer than 2^32 flushes");
        true
    }

    /// Exchanges two databases.
    pub fn swap(&mut self, one: usize, other: usize) {
        self.list.swap(one, other);
    }

    /// Returns the number of the [ruled](Database::is_ruled) database.
    pub fn ruled(&self) -> usize {
        self.list.iter().position(|database| database.is_ruled).expect("one database is ruled")
    }

    /// Makes database 0 the ruled one again.
    pub(crate) fn rule_first(&mut self) {
        assert_eq!(self.block_keys, 0, "no key depends on the rules");
        for (number, database) in self.list.iter_mut().enumerate() {
            database.is_ruled = number == 0;
        }
    }

    /// Returns the epoch of each database.
    pub(crate) fn epochs(&self) -> [u32; DATABASE_COUNT] {
        std::array::from_fn(|number| self.list[number].epoch)
    }

    /// Returns the number of the database that has this epoch, or `None` if it was abandoned.
    pub fn with_epoch(&self, epoch: u32) -> Option<usize> {
        self.list.iter().position(|database| database.epoch == epoch)
    }

    /// Returns the epochs that flushes have abandoned.
    pub(crate) fn flushed_epochs(&self) -> impl Iterator<Item = u32> {
        (0..self.next_epoch).filter(|epoch| self.with_epoch(*epoch).is_none())
    }

    /// Returns a collection id that was never used in `slot`.
    pub(crate) fn allocate_id(&mut self, slot: u16) -> u64 {
        self.next_id += 1;
        super::key::collection_id(slot, self.next_id - 1)
    }

    /// Returns the counter for collection ids.
    pub(crate) fn next_id(&self) -> u64 {
        self.next_id
    }

    /// Raises the counter to that of a group whose slots this one receives. The counter of a slot's
    /// owner thus never falls, and the ids in a slot stay unique wherever it moves.
    pub(crate) fn skip_ids(&mut self, next_id: u64) {
        self.next_id = self.next_id.max(next_id);
    }

    /// Encodes the state in [`STATE_LEN`] bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(STATE_LEN);
        bytes.extend_from_slice(&u32::from(FORMAT_VERSION).to_le_bytes());
        bytes.extend_from_slice(&self.next_epoch.to_le_bytes());
        for number in [self.next_id, self.garbage.start, self.garbage.end] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        for database in &self.list {
            bytes.extend_from_slice(&database.epoch.to_le_bytes());
            bytes.extend_from_slice(&database.keys.to_le_bytes());
            bytes.extend_from_slice(&database.expires.to_le_bytes());
        }
        let of_rules = [self.ruled() as u64, self.block_keys];
        for word in self.receipts.to_words().into_iter().chain(of_rules) {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        bytes
    }

    /// Decodes the result of [`encode`](Databases::encode).
    ///
    /// # Errors
    ///
    /// If the bytes are malformed or have another format version.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        if let Some(version) = bytes.first_chunk() {
            check_version(u32::from_le_bytes(*version))?;
        }
        if bytes.len() != STATE_LEN {
            let reason = format!("expected {STATE_LEN} bytes, found {}", bytes.len());
            return Err(malformed("machine state", reason));
        }

        let u32_at = |at: usize| u32::from_le_bytes(std::array::from_fn(|byte| bytes[at + byte]));
        let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
        let list = std::array::from_fn(|number| {
            let at = HEADER_LEN + number * DATABASE_LEN;
            let is_ruled = u64_at(RULED_AT) == number as u64;
            Database { epoch: u32_at(at), is_ruled, keys: u64_at(at + 4), expires: u64_at(at + 12) }
        });
        let next_epoch = u32_at(4);
        let next_id = u64_at(8);
        let garbage = u64_at(16)..u64_at(24);
        let receipts =
            ReceiptCounters::from_words(std::array::from_fn(|word| u64_at(RECEIPTS_AT + 8 * word)));

        if list.iter().any(|database| database.epoch >= next_epoch)
            || !list.iter().any(|database| database.is_ruled)
            || next_id == 0
            || garbage.start > garbage.end
            || receipts.queue.start.max(receipts.due_end) > receipts.queue.end
        {
            return Err(malformed("machine state", "the counters are inconsistent"));
        }
        Ok(Self { list, next_epoch, next_id, garbage, receipts, block_keys: u64_at(RULED_AT + 8) })
    }
}

/// Rejects data that was written in another format version.
pub(crate) fn check_version(version: u32) -> Result<()> {
    if version == u32::from(FORMAT_VERSION) {
        return Ok(());
    }
    let reason = format!(
        "it has format version {version}, but this program reads only version {FORMAT_VERSION}; \
         use the program that wrote it, or start with an empty directory"
    );
    Err(malformed("server data", reason))
}

/// The copy of a [`Database`] for readers. Its fields are updated one by one.
#[derive(Debug, Default)]
struct SharedDatabase {
    epoch: AtomicU32,
    is_ruled: AtomicBool,
    keys: AtomicU64,
    expires: AtomicU64,
}

/// The databases as readers see them.
#[derive(Debug)]
pub struct Directory {
    list: [SharedDatabase; DATABASE_COUNT],
    /// A sequence lock for the epochs. It is odd while they are being changed.
    moves: AtomicU64,
    /// Whether an epoch was changed by an entry that is not visible yet.
    is_ahead: AtomicBool,
    garbage: AtomicU64,
    block_keys: AtomicU64,
}

impl Default for Directory {
    /// Creates a copy of empty databases.
    fn default() -> Self {
        let directory = Self {
            list: Default::default(),
            moves: 0.into(),
            is_ahead: false.into(),
            garbage: 0.into(),
            block_keys: 0.into(),
        };
        directory.publish(&Databases::default());
        directory
    }
}

impl Directory {
    /// Copies the epochs if they have changed. Call this before any write to a new epoch becomes
    /// visible.
    pub fn publish_moves(&self, databases: &Databases) {
        let pairs = || self.list.iter().zip(&databases.list);
        let is_current = |(shared, database): (&SharedDatabase, &Database)| {
            shared.epoch.load(Ordering::Relaxed) == database.epoch
                && shared.is_ruled.load(Ordering::Relaxed) == database.is_ruled
        };
        if pairs().all(is_current) {
            return;
        }
        self.move_with(|| {
            for (shared, database) in pairs() {
                shared.epoch.store(database.epoch, Ordering::Release);
                shared.is_ruled.store(database.is_ruled, Ordering::Release);
            }
        });
    }

    /// Runs `change`, which changes the rows that readers may use, under the sequence lock.
    pub(crate) fn move_with(&self, change: impl FnOnce()) {
        self.is_ahead.store(true, Ordering::Release);
        self.moves.fetch_add(1, Ordering::AcqRel);
        change();
        self.moves.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns a number that changes whenever an epoch or the ownership of slots changes. If two
    /// calls return the same number, the values that were read between them are consistent.
    pub fn moves(&self) -> u64 {
        loop {
            let moves = self.moves.load(Ordering::Acquire);
            if moves.is_multiple_of(2) {
                return moves;
            }
            std::hint::spin_loop();
        }
    }

    /// Returns whether the epochs include a change whose entry is not visible yet.
    pub fn is_ahead(&self) -> bool {
        self.is_ahead.load(Ordering::Acquire)
    }

    /// Copies the epochs and all counts, once the entries that changed them are visible.
    pub fn publish(&self, databases: &Databases) {
        self.publish_moves(databases);
        for (shared, database) in self.list.iter().zip(&databases.list) {
            shared.keys.store(database.keys, Ordering::Release);
            shared.expires.store(database.expires, Ordering::Release);
        }
        self.garbage.store(databases.garbage.end - databases.garbage.start, Ordering::Release);
        self.block_keys.store(databases.block_keys, Ordering::Release);
        self.is_ahead.store(false, Ordering::Release);
    }

    /// Returns the database with this number.
    pub fn get(&self, number: usize) -> Database {
        let shared = &self.list[number];
        Database {
            epoch: shared.epoch.load(Ordering::Acquire),
            is_ruled: shared.is_ruled.load(Ordering::Acquire),
            keys: shared.keys.load(Ordering::Acquire),
            expires: shared.expires.load(Ordering::Acquire),
        }
    }

    /// Returns the number of keys that are in the blocks of rules.
    pub fn block_keys(&self) -> u64 {
        self.block_keys.load(Ordering::Acquire)
    }

    /// Returns the number of the database that has this epoch, unless it has been flushed.
    pub fn number_of(&self, epoch: u32) -> Option<usize> {
        (0..DATABASE_COUNT).find(|number| self.get(*number).epoch == epoch)
    }

    /// Returns the number of deleted collections whose elements have not been reclaimed yet.
    pub fn garbage(&self) -> u64 {
        self.garbage.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_round_trips() {
        let mut databases = Databases::default();
        databases.get_mut(3).keys = 1 << 40;
        databases.get_mut(3).expires = 7;
        assert!(databases.flush(3));
        assert!(!databases.flush(3), "an empty database needs no new epoch");
        databases.get_mut(4).keys = 1 << 40;
        databases.swap(3, 5);
        databases.allocate_id(0);
        databases.garbage = 4..9;
        databases.receipts = ReceiptCounters::from_words([1, 3, 2, 4, 5, 6, 7]);
        assert_eq!(databases.get(5).epoch, 16);
        assert_eq!(databases.with_epoch(3), None);
        let bytes = databases.encode();
        assert_eq!(Databases::decode(&bytes).unwrap(), databases);
        assert!(Databases::decode(&bytes[..STATE_LEN - 1]).is_err());
    }

    #[test]
    fn an_older_format_is_refused_by_its_version() {
        let mut bytes = vec![0; 328];
        bytes[0] = 1;
        assert!(Databases::decode(&bytes).unwrap_err().to_string().contains("format version 1"));
    }
}
