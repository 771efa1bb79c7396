//! The keys that the clients of a `REPLICAOF` replica have seen as expired.
//!
//! If the replica's clock was ahead, its primary has not deleted those keys, and goes on to write
//! others with earlier deadlines. One [mark](super::time) cannot hide the first and show the second,
//! so the replica also remembers each key with the deadline that a client has seen pass.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use strandline_disk::sync::lock;

use crate::encoding::head::Head;

/// The most keys that are remembered, in about 8 MiB. Those with the earliest deadlines are
/// forgotten first, because the right time has most likely passed them.
const KEYS_MAX: usize = 1 << 18;

/// See the [module](self).
#[derive(Debug, Default)]
pub struct SeenKeys {
    /// The deadline and the hash of each key.
    keys: Mutex<BTreeSet<(u64, u64)>>,
    /// The latest of those deadlines. While the clock is past it, reads take no lock.
    latest_ms: AtomicU64,
}

impl SeenKeys {
    /// Remembers a key that has expired.
    pub(crate) fn add(&self, user_key: &[u8], head: &Head) {
        let entry @ (deadline_ms, _) = entry_of(user_key, head);
        let mut keys = lock(&self.keys);
        if keys.insert(entry) && keys.len() > KEYS_MAX {
            keys.pop_first();
        }
        self.latest_ms.fetch_max(deadline_ms, Ordering::Release);
    }

    /// Returns whether a key that has not expired at `now_ms` was seen as expired before.
    #[inline]
    pub(crate) fn contains(&self, user_key: &[u8], head: &Head, now_ms: u64) -> bool {
        let latest_ms = self.latest_ms.load(Ordering::Acquire);
        now_ms < latest_ms
            && head.is_expired(latest_ms)
            && lock(&self.keys).contains(&entry_of(user_key, head))
    }
}

fn entry_of(user_key: &[u8], head: &Head) -> (u64, u64) {
    // A hash whose fields all have a time expires with the last of them.
    let times = [head.expire_ms(), head.last_field_ms()].into_iter().flatten();
    let deadline_ms = times.filter(|time_ms| head.is_expired(*time_ms)).min().unwrap_or(0);
    (deadline_ms, BuildHasherDefault::<DefaultHasher>::new().hash_one(user_key))
}
