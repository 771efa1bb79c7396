//! The scripts that `EVALSHA` can run on this node.
//!
//! As in Redis, the cache is not durable. Each script has the time at which it was added, so that
//! the nodes of a cluster can exchange scripts without bringing back those that were flushed.
//!
//! A *loaded* script, which `SCRIPT LOAD` has added, stays until it is flushed. Those of `EVAL` get
//! the room that is left, and the oldest of them are evicted.

use std::collections::{HashMap, VecDeque};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::Script;

/// The size of the cache in bytes, unless the server has set a lower limit.
const LEN_MAX: usize = 64 << 20;

/// The approximate memory that a script needs beyond its source.
const OVERHEAD: usize = 256;

/// The scripts of `EVAL` get this share of the limit even if loaded ones fill the cache.
const EVICTABLE_DIVISOR: usize = 4;

fn len_of(script: &Script) -> usize {
    script.source().len() + OVERHEAD
}

#[derive(Debug)]
pub(crate) struct Cached {
    pub(crate) script: Script,
    /// When it was added. All times are in Unix microseconds.
    pub(crate) time_us: u64,
    pub(crate) is_loaded: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Cache {
    by_sha: HashMap<String, Cached>,
    /// The scripts that are not loaded, oldest first.
    evictable: VecDeque<Script>,
    evictable_len: usize,
    loaded_len: usize,
    len_max: Option<usize>,
    /// The latest time of any script or flush.
    latest_us: u64,
    /// The time of the last flush. Every script is later.
    flushed_us: u64,
    /// Whether a script has been left out for lack of room since then.
    has_evicted: bool,
}

impl Cache {
    /// Finds a script by its digest, in upper or lower case.
    pub(crate) fn get(&self, sha: &[u8]) -> Option<&Cached> {
        let sha = str::from_utf8(sha).ok().filter(|sha| sha.len() == 40)?;
        self.by_sha.get(&sha.to_ascii_lowercase())
    }

    /// Returns the digest of each script, and whether it is loaded. The others come oldest first.
    pub(crate) fn digests(&self) -> Vec<(Vec<u8>, bool)> {
        let loaded = self.loaded().map(|script| (script.sha().into(), true));
        loaded.chain(self.evictable.iter().map(|script| (script.sha().into(), false))).collect()
    }

    fn loaded(&self) -> impl Iterator<Item = &Script> {
        self.by_sha.values().filter(|cached| cached.is_loaded).map(|cached| &cached.script)
    }

    pub(crate) fn flushed_us(&self) -> u64 {
        self.flushed_us
    }

    pub(crate) fn has_evicted(&self) -> bool {
        self.has_evicted
    }

    pub(crate) fn count(&self) -> usize {
        self.by_sha.len()
    }

    pub(crate) fn remove(&mut self, sha: &[u8]) {
        let removed = str::from_utf8(sha).ok().and_then(|sha| self.by_sha.remove(sha));
        let Some(Cached { script, is_loaded, .. }) = removed else { return };
        if is_loaded {
            self.loaded_len -= len_of(&script);
        } else {
            let position = self.evictable.iter().rposition(|one| one.sha() == script.sha());
            self.evictable.remove(position.expect("a script is loaded or evictable"));
            self.evictable_len -= len_of(&script);
        }
    }

    pub(crate) fn held_len(&self) -> usize {
        self.loaded_len + self.evictable_len
    }

    /// Returns the bytes of the loaded scripts, and their limit.
    pub(crate) fn loaded_len(&self) -> (usize, usize) {
        (self.loaded_len, self.len_max())
    }

    pub(crate) fn set_len_max(&mut self, len: usize) {
        self.len_max = Some(len.min(LEN_MAX));
        self.evict();
    }

    fn len_max(&self) -> usize {
        self.len_max.unwrap_or(LEN_MAX)
    }

    fn evictable_len_max(&self) -> usize {
        self.len_max().saturating_sub(self.loaded_len).max(self.len_max() / EVICTABLE_DIVISOR)
    }

    /// Returns whether the script with this digest is there, and is loaded if `is_loaded`.
    pub(crate) fn has(&self, sha: &[u8], is_loaded: bool) -> bool {
        self.get(sha).is_some_and(|cached| cached.is_loaded || !is_loaded)
    }

    /// Returns whether a client may load this script.
    pub(crate) fn may_load(&self, script: &Script) -> bool {
        self.loaded_len + len_of(script) <= self.len_max()
            || self.has(script.sha().as_bytes(), true)
    }

    /// Returns the current time, or a later one if the cache has seen that.
    fn next_us(&self) -> u64 {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(now.as_micros()).unwrap_or(0).max(self.latest_us.saturating_add(1))
    }

    /// Removes all scripts.
    pub(crate) fn flush(&mut self) {
        self.flush_until(self.next_us());
        assert!(self.by_sha.is_empty(), "a flush is later than all scripts");
    }

    /// Removes the scripts up to a time, and refuses them from now on.
    pub(crate) fn flush_until(&mut self, time_us: u64) {
        if time_us <= self.flushed_us {
            return;
        }
        self.flushed_us = time_us;
        self.has_evicted &= time_us < self.latest_us;
        self.latest_us = self.latest_us.max(time_us);

        self.by_sha.retain(|_, cached| cached.time_us > time_us);
        self.evictable.retain(|script| self.by_sha.contains_key(script.sha()));
        self.by_sha.shrink_to_fit();
        self.evictable.shrink_to_fit();
        self.evictable_len = self.evictable.iter().map(len_of).sum();
        self.loaded_len = self.loaded().map(len_of).sum();
    }

    /// Adds a script that a client has sent. Returns its time, unless nothing has changed.
    pub(crate) fn insert(&mut self, script: &Script, is_loaded: bool) -> Option<u64> {
        if self.by_sha.get(script.sha()).is_some_and(|known| known.is_loaded || !is_loaded) {
            return None;
        }

        let time_us = self.next_us();
        self.insert_at(script, time_us, is_loaded);
        self.by_sha.contains_key(script.sha()).then_some(time_us)
    }

    /// Adds a script with a given time, unless it has been flushed or is larger than the cache.
    pub(crate) fn insert_at(&mut self, script: &Script, mut time_us: u64, is_loaded: bool) {
        if time_us <= self.flushed_us {
            return;
        }
        self.latest_us = self.latest_us.max(time_us);

        // Another node may have a higher limit, or have given the same room away at the same time.
        // Beyond this margin, a script is fetched from there whenever it has been evicted here.
        let is_loaded = is_loaded && self.loaded_len + len_of(script) <= 2 * self.len_max();
        if let Some(known) = self.by_sha.get_mut(script.sha()) {
            // It may have been sent again after a flush of which this node has yet to hear.
            time_us = time_us.max(known.time_us);
            known.time_us = time_us;
            if known.is_loaded || !is_loaded {
                return;
            }
            self.remove(script.sha().as_bytes());
        }

        if is_loaded {
            self.loaded_len += len_of(script);
        } else if len_of(script) <= self.evictable_len_max() {
            self.evictable_len += len_of(script);
            self.evictable.push_back(script.clone());
        } else {
            self.has_evicted = true;
            return;
        }
        let cached = Cached { script: script.clone(), time_us, is_loaded };
        self.by_sha.insert(script.sha().to_owned(), cached);
        self.evict();
    }

    fn evict(&mut self) {
        while self.evictable_len > self.evictable_len_max()
            && let Some(oldest) = self.evictable.pop_front()
        {
            self.evictable_len -= len_of(&oldest);
            self.by_sha.remove(oldest.sha());
            self.has_evicted = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_removes_and_refuses_only_earlier_scripts() {
        let [old, new] = [b"return 1", b"return 2"].map(|code| Script::parse(code).unwrap());
        let mut cache = Cache::default();
        cache.insert_at(&old, 10, true);
        cache.insert_at(&new, 30, false);
        cache.flush_until(20);
        cache.insert_at(&old, 10, true);
        assert_eq!(cache.digests(), [(new.sha().into(), false)]);
        assert_eq!(cache.held_len(), new.source().len() + OVERHEAD);

        // The clock of another node is far ahead.
        cache.insert_at(&old, u64::MAX / 2, false);
        cache.flush();
        assert!(cache.insert(&old, false).is_some_and(|time_us| time_us > cache.flushed_us()));
        assert_eq!(cache.count(), 1);
    }
}
