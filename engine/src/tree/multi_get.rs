//! Looks up many keys with their disk reads in flight together.
//!
//! In each *round*, keys are looked up without waiting, and the blocks that were missing are then
//! loaded as one batch. A lookup can need several blocks in turn, such as a pointer and then its
//! value, so it takes part in further rounds until it misses nothing.
//!
//! `View::multi_get` does this for the keys of one call. The library also does it in the
//! background, for the async reads that have missed.

use crate::table::ReadMode;
use crate::{Error, KeyspaceId, Miss, Result, Value, View};

/// A round takes no further lookup once its misses have this many bytes. Their blocks must fit in
/// the cache at once, and those of long keys or large values are much longer than a page.
const ROUND_LEN_MAX: usize = 2 << 20;

/// The number of rounds after which a lookup waits for the disk by itself. A cache that is too
/// small to keep its blocks would otherwise never let it finish.
const ROUNDS_MAX: usize = 6;

/// What a [`PointRead`] returns for a key that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// Its value.
    Value,
    /// An empty value. This never reads a value file.
    Presence,
}

/// The lookup of one key in a view.
#[derive(Clone, Copy, Debug)]
pub struct PointRead<'a> {
    /// The state to read.
    pub view: &'a View,
    /// The keyspace of the key.
    pub keyspace: KeyspaceId,
    /// The key.
    pub key: &'a [u8],
    /// Whether the value is needed.
    pub wanted: Wanted,
}

/// A lookup that has no outcome yet.
struct Unfinished<'a, T> {
    read: PointRead<'a>,
    tag: T,
    rounds: usize,
    /// What it has missed in its last round.
    missed: Option<Miss>,
}

impl<'a> PointRead<'a> {
    /// The most reads that [`run_together`](Self::run_together) has in flight.
    pub const IN_FLIGHT_MAX: usize = 128;

    /// Looks the key up, waiting for the disk if necessary.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn run(&self) -> Result<Option<Value>> {
        self.run_in(self.view.state().mode)
    }

    /// Looks the key up as in a view [without waiting](View::without_waiting), but without the cost
    /// of creating one.
    ///
    /// # Errors
    ///
    /// [`Error::NotInMemory`] if it needs the disk, and otherwise those of [`run`](Self::run).
    pub fn run_without_waiting(&self) -> Result<Option<Value>> {
        self.run_in(ReadMode::InMemory)
    }

    fn run_in(&self, mode: ReadMode) -> Result<Option<Value>> {
        self.view.state().look_up(self.keyspace, self.key, self.view.index(), mode, self.wanted)
    }

    /// Runs `reads` with their disk reads in flight together. Each comes with a tag, which is
    /// passed to `finish` with its outcome as soon as that is known. A read that fails affects no
    /// other.
    ///
    /// # Errors
    ///
    /// The first error of `finish`. The remaining reads are then given up.
    pub fn run_together<T, E>(
        reads: impl IntoIterator<Item = (PointRead<'a>, T)>,
        mut finish: impl FnMut(T, Result<Option<Value>>) -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let start = |(read, tag)| Unfinished { read, tag, rounds: 0, missed: None };
        let mut unstarted = reads.into_iter().map(start).fuse();
        let mut started = Vec::new();

        loop {
            // Started lookups continue first, while their earlier blocks are still cached.
            let mut round = Vec::new();
            let mut misses = Vec::new();
            let mut round_len = 0;
            while misses.len() < Self::IN_FLIGHT_MAX
                && round_len < ROUND_LEN_MAX
                && let Some(lookup) = started.pop().or_else(|| unstarted.next())
            {
                match lookup.read.run_without_waiting() {
                    Err(Error::NotInMemory(miss)) if lookup.can_use_load_of(&miss) => {
                        round_len += miss.size();
                        misses.push(miss);
                        round.push(lookup);
                    }
                    Err(Error::NotInMemory(_)) => finish(lookup.tag, lookup.read.run())?,
                    outcome => finish(lookup.tag, outcome)?,
                }
            }
            if misses.is_empty() {
                return Ok(());
            }

            let outcomes = Miss::load_each(&misses);
            for ((lookup, miss), outcome) in round.into_iter().zip(misses).zip(outcomes).rev() {
                let rounds = lookup.rounds + 1;
                match outcome {
                    Ok(()) => started.push(Unfinished { rounds, missed: Some(miss), ..lookup }),
                    Err(error) => finish(lookup.tag, Err(error))?,
                }
            }
        }
    }
}

impl<T> Unfinished<'_, T> {
    /// Returns whether loading `miss` will probably get the lookup further. If it has missed the
    /// same data before, the cache does not keep that data, or it cannot be read.
    fn can_use_load_of(&self, miss: &Miss) -> bool {
        self.rounds < ROUNDS_MAX
            && self.missed.as_ref().is_none_or(|last| last.place() != miss.place())
    }
}

impl View {
    /// Returns the value of each of `keys`, in the same order. For keys that are not in memory
    /// this is faster than one [`get`](crate::Read::get) after another.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn multi_get(
        &self,
        keyspace: KeyspaceId,
        keys: &[impl AsRef<[u8]>],
    ) -> Result<Vec<Option<Value>>> {
        let mut values = vec![None; keys.len()];
        let wanted = Wanted::Value;
        let reads =
            keys.iter().map(|key| PointRead { view: self, keyspace, key: key.as_ref(), wanted });

        PointRead::run_together(reads.zip(&mut values), |place, outcome| {
            outcome.map(|value| *place = value)
        })?;
        Ok(values)
    }
}
