//! Looks up many keys with their disk reads in flight together.
//!
//! All keys are looked up [without waiting](View::without_waiting), and the blocks that were
//! missing are then loaded as one batch. A lookup can need several blocks in turn, such as a
//! pointer and then its value, so this repeats for the keys that remain.

use crate::{Error, KeyspaceId, Miss, Read, Result, Value, View};

/// The number of keys that are looked up together. Their blocks must fit in the cache at once.
const BATCH_KEYS: usize = 128;

/// The number of attempts after which the remaining keys are read one at a time. A cache that is
/// too small to keep the blocks would otherwise never let them finish.
const ROUNDS_MAX: usize = 6;

impl View {
    /// Returns the value of each of `keys`, in the same order. For keys that are not in memory
    /// this is faster than one [`get`](Read::get) after another.
    ///
    /// # Errors
    ///
    /// If a table is corrupt or cannot be read.
    pub fn multi_get(
        &self,
        keyspace: KeyspaceId,
        keys: &[impl AsRef<[u8]>],
    ) -> Result<Vec<Option<Value>>> {
        let in_memory = self.without_waiting();
        let mut values = vec![None; keys.len()];

        for (keys, values) in keys.chunks(BATCH_KEYS).zip(values.chunks_mut(BATCH_KEYS)) {
            let mut pending: Vec<_> = keys.iter().zip(values).collect();
            for _ in 0..ROUNDS_MAX {
                let mut misses = Vec::new();
                for (key, value) in std::mem::take(&mut pending) {
                    match in_memory.get(keyspace, key.as_ref()) {
                        Err(Error::NotInMemory(miss)) => {
                            misses.push(miss);
                            pending.push((key, value));
                        }
                        found => *value = found?,
                    }
                }

                if misses.is_empty() {
                    break;
                }
                Miss::load_all(&misses)?;
            }

            for (key, value) in pending {
                *value = self.get(keyspace, key.as_ref())?;
            }
        }
        Ok(values)
    }
}
