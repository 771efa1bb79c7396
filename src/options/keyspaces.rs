//! The options that are set for single keyspaces, and how a keyspace's name selects them.
//!
//! `Options` collects the settings by name or by a pattern such as `photos/*`. The engine knows
//! nothing of patterns, so it gets a function, `PerKeyspace::choose`, that returns the settings for
//! one keyspace.

use std::collections::BTreeMap;
use std::sync::Arc;

use strandline_engine::{KeyspaceOptions, KeyspaceRules};

use crate::keys::layout::Layout;
use crate::keys::temporary::future_name;
use crate::{CachePriority, Compression, Error, Options, Result};

/// The longest prefix of a filter, in bytes.
const PREFIX_LEN_MAX: usize = 1024;

/// The values of one option.
#[derive(Clone, Debug)]
struct ByName<T> {
    exact: BTreeMap<String, T>,
    prefixes: BTreeMap<String, T>,
}

impl<T> Default for ByName<T> {
    fn default() -> Self {
        Self { exact: BTreeMap::new(), prefixes: BTreeMap::new() }
    }
}

impl<T: Copy> ByName<T> {
    fn set(&mut self, pattern: &str, value: T) {
        match pattern.strip_suffix('*') {
            Some(prefix) => self.prefixes.insert(prefix.into(), value),
            None => self.exact.insert(pattern.into(), value),
        };
    }

    fn get(&self, name: &str) -> Option<T> {
        // Of two prefixes of one name, the longer sorts later.
        let longest = || self.prefixes.iter().rfind(|(prefix, _)| name.starts_with(*prefix));
        self.exact.get(name).or_else(|| longest().map(|(_, value)| value)).copied()
    }

    fn values(&self) -> impl Iterator<Item = T> {
        self.exact.values().chain(self.prefixes.values()).copied()
    }
}

/// All options of keyspaces.
#[derive(Clone, Debug, Default)]
pub(crate) struct PerKeyspace {
    compression: ByName<Compression>,
    cache_priority: ByName<CachePriority>,
    prefix_len: ByName<usize>,
}

impl PerKeyspace {
    pub(crate) fn validate(&self) -> Result<()> {
        let reason = if self.uses_zstd() && !cfg!(feature = "zstd") {
            "Compression::Zstd needs the feature `zstd`".into()
        } else if !self.prefix_len.values().all(|len| (1..=PREFIX_LEN_MAX).contains(&len)) {
            format!("the prefix of a filter must have 1 to {PREFIX_LEN_MAX} bytes")
        } else {
            return Ok(());
        };
        Err(Error::InvalidArgument(reason))
    }

    fn uses_zstd(&self) -> bool {
        self.compression.values().any(|compression| compression == Compression::Zstd)
    }

    /// Returns the options for a name from the engine's catalogue.
    fn choose(&self, stored: &str) -> KeyspaceOptions {
        let layout = Layout::decode(stored);
        // `copy_keyspace` writes its tables under a temporary name, but they need the options of
        // the final one.
        let name = future_name(layout.name()).unwrap_or(layout.name());

        // An expiring keyspace stores a tag before each key, which the filter's prefix must cover
        // too.
        let row_len = |len: usize| layout.row_key((&[][..]).into()).len() + len;
        KeyspaceOptions {
            compression: self.compression.get(name),
            cache_priority: self.cache_priority.get(name).unwrap_or_default(),
            prefix_len: self.prefix_len.get(name).and_then(|len| row_len(len).try_into().ok()),
        }
    }
}

/// The options of keyspaces. Each takes the name of a keyspace, which need not exist yet. A name
/// that ends in `*` stands for all that start like it, and the most specific one applies.
///
/// Like all options they are not saved, and each node of a replicated store has its own. They
/// belong to the name, so a renamed keyspace has those of its new one from then on.
///
/// ```
/// use strandline::{CachePriority, Compression, Db};
///
/// # let dir = tempfile::tempdir()?;
/// let db = Db::options()
///     .compression("photos/*", Compression::None)
///     .cache_priority("users", CachePriority::High)
///     .prefix_filter("edges", 16)
///     .open(&dir)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
impl Options {
    /// Sets the compression of a keyspace, in the files that are written from now on. Files with
    /// any compression stay readable, and [`compact_range`](crate::Keyspace::compact_range)
    /// converts them.
    ///
    /// The default is LZ4, and with the feature `zstd` that codec for the last level. Without the
    /// feature, opening refuses [`Compression::Zstd`].
    pub fn compression(self, keyspace: &str, compression: Compression) -> Self {
        self.with_keyspaces(|all| all.compression.set(keyspace, compression))
    }

    /// Sets the priority of a keyspace in the block cache. It also counts against the keyspaces of
    /// other stores that share a [memory budget](Self::memory_budget).
    pub fn cache_priority(self, keyspace: &str, priority: CachePriority) -> Self {
        self.with_keyspaces(|all| all.cache_priority.set(keyspace, priority))
    }

    /// Adds the first `len` bytes of a keyspace's keys to the filters of new tables. `len` is from
    /// 1 to 1,024, and counts [encoded](crate::AsKey::to_key) bytes in a typed keyspace.
    ///
    /// A scan or cursor whose whole range has the same first `len` bytes then reads only the tables
    /// that have such keys, like a lookup. No result changes. Each distinct prefix takes 10 bits.
    pub fn prefix_filter(self, keyspace: &str, len: usize) -> Self {
        self.with_keyspaces(|all| all.prefix_len.set(keyspace, len))
    }

    fn with_keyspaces(mut self, change: impl FnOnce(&mut PerKeyspace)) -> Self {
        // The old rules hold a clone of the `Arc`. Dropping them first saves `make_mut` a copy.
        self.engine.engine.keyspaces = None;
        change(Arc::make_mut(&mut self.keyspaces));

        let all = Arc::clone(&self.keyspaces);
        self.engine.engine.keyspaces = Some(KeyspaceRules {
            may_use_zstd: self.keyspaces.uses_zstd(),
            may_filter_prefixes: self.keyspaces.prefix_len.values().next().is_some(),
            may_prioritize: self.keyspaces.cache_priority.values().next().is_some(),
            choose: Arc::new(move |stored| all.choose(stored)),
        });
        self
    }
}
