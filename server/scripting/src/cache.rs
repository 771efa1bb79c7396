//! The scripts that `EVALSHA` can run on this node.
//!
//! As in Redis, the cache is not durable. Each script has the time at which it was added, so that
//! the nodes of a cluster can exchange scripts without bringing back those that were flushed.

use std::collections::{HashMap, VecDeque};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::Script;

/// The oldest scripts are evicted when all of them together exceed this many bytes, or a lower
/// limit that the server has set.
const LEN_MAX: usize = 64 << 20;

/// The approximate memory that a script needs beyond its source.
const OVERHEAD: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Cache {
    /// Each script with its time. All times are in Unix microseconds.
    by_sha: HashMap<String, (u64, Script)>,
    oldest_first: VecDeque<Script>,
    len: usize,
    len_max: Option<usize>,
    /// The latest time of any script or flush.
    latest_us: u64,
    /// The time of the last flush. Every script is later.
    flushed_us: u64,
    /// Whether a script has been left out for lack of room since then.
    has_evicted: bool,
}

impl Cache {
    /// Finds a script and its time by its digest, in upper or lower case.
    pub(crate) fn get(&self, sha: &[u8]) -> Option<&(u64, Script)> {
        let sha = str::from_utf8(sha).ok().filter(|sha| sha.len() == 40)?;
        self.by_sha.get(&sha.to_ascii_lowercase())
    }

    /// Returns the digests of all scripts, oldest first.
    pub(crate) fn digests(&self) -> Vec<Vec<u8>> {
        self.oldest_first.iter().map(|script| script.sha().into()).collect()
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

    /// Removes a script that was added a moment ago, and has turned out to be invalid.
    pub(crate) fn remove(&mut self, sha: &[u8]) {
        if let Some((_, script)) = str::from_utf8(sha).ok().and_then(|sha| self.by_sha.remove(sha))
        {
            let position = self.oldest_first.iter().rposition(|one| one.sha() == script.sha());
            self.oldest_first.remove(position.expect("both have the same scripts"));
            self.len -= script.source().len() + OVERHEAD;
        }
    }

    pub(crate) fn held_len(&self) -> usize {
        self.len
    }

    pub(crate) fn set_len_max(&mut self, len: usize) {
        self.len_max = Some(len.min(LEN_MAX));
        self.evict();
    }

    /// Returns whether the cache can hold this script at all.
    pub(crate) fn fits(&self, source: &[u8]) -> bool {
        source.len() + OVERHEAD <= self.len_max.unwrap_or(LEN_MAX)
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

        self.by_sha.retain(|_, (added_us, _)| *added_us > time_us);
        self.oldest_first.retain(|script| self.by_sha.contains_key(script.sha()));
        self.by_sha.shrink_to_fit();
        self.oldest_first.shrink_to_fit();
        self.len = self.oldest_first.iter().map(|script| script.source().len() + OVERHEAD).sum();
    }

    /// Adds a script that a client has sent. Returns its time, unless it was there before or is
    /// larger than the cache.
    pub(crate) fn insert(&mut self, script: &Script) -> Option<u64> {
        if self.by_sha.contains_key(script.sha()) {
            return None;
        }

        let time_us = self.next_us();
        self.insert_at(script, time_us);
        self.fits(script.source()).then_some(time_us)
    }

    /// Adds a script with a given time, unless it has been flushed or is larger than the cache.
    pub(crate) fn insert_at(&mut self, script: &Script, time_us: u64) {
        if time_us <= self.flushed_us {
            return;
        }
        self.latest_us = self.latest_us.max(time_us);

        if let Some((known_us, _)) = self.by_sha.get_mut(script.sha()) {
            // It may have been sent again after a flush of which this node has yet to hear.
            *known_us = time_us.max(*known_us);
            return;
        }
        if !self.fits(script.source()) {
            self.has_evicted = true;
            return;
        }

        self.len += script.source().len() + OVERHEAD;
        self.by_sha.insert(script.sha().to_owned(), (time_us, script.clone()));
        self.oldest_first.push_back(script.clone());
        self.evict();
    }

    fn evict(&mut self) {
        while self.len > self.len_max.unwrap_or(LEN_MAX)
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.len -= oldest.source().len() + OVERHEAD;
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
        cache.insert_at(&old, 10);
        cache.insert_at(&new, 30);
        cache.flush_until(20);
        cache.insert_at(&old, 10);
        assert_eq!(cache.digests(), [new.sha().as_bytes()]);
        assert_eq!(cache.held_len(), new.source().len() + OVERHEAD);

        // The clock of another node is far ahead.
        cache.insert_at(&old, u64::MAX / 2);
        cache.flush();
        assert!(cache.insert(&old).is_some_and(|time_us| time_us > cache.flushed_us()));
        assert_eq!(cache.count(), 1);
    }
}
