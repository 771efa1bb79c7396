//! Keys with a time to live. The rows are described in `docs/format/library.md`.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, SystemTime};

use crate::handles::retry::transact;
use crate::keys::range::Bounds;
use crate::{Durability, Error, KeyRange, Keyspace, Result, Transaction, Value};

/// A data row is this tag and the key. Its value is the deadline and the value.
const DATA: u8 = b'd';
/// An index row is this tag, the deadline and the key, so that the oldest keys come first.
const INDEX: u8 = b'i';

/// One put in this many also removes up to [`PURGE_LEN`] expired keys. That is four for each put,
/// so expired keys cannot pile up.
const PURGE_INTERVAL: u64 = 64;
const PURGE_LEN: usize = 256;

/// Milliseconds since the Unix epoch, in big-endian order.
type Deadline = [u8; 8];

/// A keyspace whose keys have a time to live (TTL).
///
/// A key is invisible once its time has passed, by the clock of the node that reads it. Later puts
/// free the space of expired keys, as does [`purge`](Self::purge). The keyspace must be used only
/// through this type. Keys are limited to 9 bytes less than usual, and values to 8 bytes less.
///
/// ```
/// use std::time::Duration;
///
/// # let dir = tempfile::tempdir()?;
/// # let db = strandline::Db::open(&dir)?;
/// let sessions = strandline::Expiring::new(db.keyspace("sessions")?);
/// sessions.put("ada", "token", Duration::from_secs(3600))?;
/// assert_eq!(sessions.get("ada")?.unwrap(), "token");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
///
/// Those of [`Keyspace`](Keyspace#errors), and [`Error::WrongType`].
#[derive(Clone, Debug)]
pub struct Expiring(Keyspace);

impl Expiring {
    /// Wraps a keyspace that is empty or has always been used through this type.
    pub fn new(keyspace: Keyspace) -> Self {
        Self(keyspace)
    }

    /// Returns the value of `key`, or `None` if the key does not exist or has expired.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.0.get(data_key(key.as_ref()))?.map_or(Ok(None), |row| self.live_value(&row))
    }

    /// Iterates over the pairs in `range` that have not expired.
    pub fn range<R: KeyRange>(
        &self,
        range: R,
    ) -> impl DoubleEndedIterator<Item = Result<(Vec<u8>, Value)>> + use<R> {
        let Bounds { start, end } = Bounds::of(&range);
        let rows = self.0.range(data_key(&start)..end.map_or(vec![DATA + 1], |end| data_key(&end)));

        let own = self.clone();
        rows.filter_map(move |row| {
            let live = |(key, row): (Vec<u8>, Value)| {
                Ok(own.live_value(&row)?.map(|value| (key[1..].to_vec(), value)))
            };
            row.and_then(live).transpose()
        })
    }

    /// Sets `key` to `value`, until `ttl` has passed.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> Result<()> {
        // Drawing lots needs no counter, which a short-lived handle would lose.
        if RandomState::new().hash_one(0).is_multiple_of(PURGE_INTERVAL) {
            self.purge_some()?;
        }

        let (key, deadline) = (key.as_ref(), after(ttl));
        transact(self.0.store(), |tx| {
            self.remove_from_index(tx, key)?;
            tx.put(&self.0, index_key(deadline, key), "")?;
            tx.put(&self.0, data_key(key), [&deadline[..], value.as_ref()].concat())
        })
    }

    /// Deletes `key`. It is not an error if the key does not exist.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        transact(self.0.store(), |tx| {
            self.remove_from_index(tx, key.as_ref())?;
            // Even a missing key is deleted. Only a write keeps a put whose outcome is unknown from
            // taking effect afterwards.
            tx.delete(&self.0, data_key(key.as_ref()))
        })
    }

    /// Deletes all expired keys now, and returns their number.
    pub fn purge(&self) -> Result<usize> {
        self.0.store().writer()?.check_writable()?;
        let mut total = 0;
        loop {
            let count = self.purge_some()?;
            total += count;
            if count < PURGE_LEN {
                return Ok(total);
            }
        }
    }

    fn purge_some(&self) -> Result<usize> {
        let expired = vec![INDEX]..index_key(after(Duration::from_millis(1)), b"");
        transact(self.0.store(), |tx| {
            // If a crash undoes the deletions, the keys are still expired.
            tx.set_durability(Durability::Memory);
            let mut count = 0;
            for row in tx.range(&self.0, expired.clone()).take(PURGE_LEN) {
                let (index_key, _) = row?;
                let key =
                    index_key.get(1 + size_of::<Deadline>()..).ok_or_else(|| self.foreign())?;
                tx.delete(&self.0, data_key(key))?;
                tx.delete(&self.0, &index_key)?;
                count += 1;
            }
            Ok(count)
        })
    }

    fn remove_from_index(&self, tx: &mut Transaction, key: &[u8]) -> Result<()> {
        let Some(row) = tx.get(&self.0, data_key(key))? else { return Ok(()) };
        let deadline = row.first_chunk().ok_or_else(|| self.foreign())?;
        tx.delete(&self.0, index_key(*deadline, key))
    }

    fn live_value(&self, row: &[u8]) -> Result<Option<Value>> {
        let (deadline, value) = row.split_first_chunk().ok_or_else(|| self.foreign())?;
        Ok((after(Duration::ZERO) < *deadline).then(|| value.to_vec().into()))
    }

    fn foreign(&self) -> Error {
        Error::WrongType { keyspace: self.0.name().into(), reason: "a row has no deadline".into() }
    }
}

#[expect(clippy::big_endian_bytes, reason = "index rows must sort by deadline")]
fn after(ttl: Duration) -> Deadline {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.saturating_add(ttl).as_millis()).unwrap_or(u64::MAX).to_be_bytes()
}

fn data_key(key: &[u8]) -> Vec<u8> {
    [&[DATA], key].concat()
}

fn index_key(deadline: Deadline, key: &[u8]) -> Vec<u8> {
    [&[INDEX], &deadline[..], key].concat()
}
