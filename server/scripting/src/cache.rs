//! The scripts that `EVALSHA` can run on this node.
//!
//! As in Redis, the cache is neither durable nor replicated. Clients send the source again when
//! they get `NOSCRIPT`.

use std::collections::{HashMap, VecDeque};

use crate::Script;

/// The oldest scripts are evicted when all of them together exceed this many bytes, or a lower
/// limit that the server has set.
const LEN_MAX: usize = 64 << 20;

/// The approximate memory that a script needs beyond its source.
const OVERHEAD: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Cache {
    by_sha: HashMap<String, Script>,
    oldest_first: VecDeque<Script>,
    len: usize,
    len_max: Option<usize>,
}

impl Cache {
    /// Finds a script by its digest, in upper or lower case.
    pub(crate) fn get(&self, sha: &[u8]) -> Option<Script> {
        let sha = str::from_utf8(sha).ok().filter(|sha| sha.len() == 40)?;
        self.by_sha.get(&sha.to_ascii_lowercase()).cloned()
    }

    pub(crate) fn count(&self) -> usize {
        self.by_sha.len()
    }

    /// Removes a script that was added a moment ago, and has turned out to be invalid.
    pub(crate) fn remove(&mut self, script: &Script) {
        if self.by_sha.remove(script.sha()).is_some() {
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

    pub(crate) fn clear(&mut self) {
        *self = Self { len_max: self.len_max, ..Self::default() };
    }

    /// Adds a script, unless it is larger than the cache.
    pub(crate) fn insert(&mut self, script: &Script) {
        if self.by_sha.contains_key(script.sha()) || !self.fits(script.source()) {
            return;
        }
        self.len += script.source().len() + OVERHEAD;
        self.by_sha.insert(script.sha().to_owned(), script.clone());
        self.oldest_first.push_back(script.clone());
        self.evict();
    }

    fn evict(&mut self) {
        while self.len > self.len_max.unwrap_or(LEN_MAX)
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.len -= oldest.source().len() + OVERHEAD;
            self.by_sha.remove(oldest.sha());
        }
    }
}
