//! Tells the clients that use `CLIENT TRACKING` to drop their whole caches, while a replica cannot
//! send them invalidations.
//!
//! Invalidations come from the log entries that a replica applies. They are missing while the
//! replica is cut off from its leader, or while no leader deletes the keys that have expired.

use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_node::platform::clock::Instant;
use strandline_redis::executor::expiry::ActiveExpiry;

use crate::core::{Core, Store};

/// A replica counts as behind when its state may be this old, or a key has been expired for this
/// long. The caches are emptied whenever it has been behind for as long again.
const LAG_MAX: Duration = Duration::from_secs(1);

/// Applies the limits to the tracking tables of all databases, and counts them and the script cache
/// against `maxmemory-clients`. The tables that have clients get equal parts.
pub(super) fn limit_tables(core: &Core) {
    let brokers = core.brokers();
    let tables = || brokers.iter().map(|(_, broker)| broker.tracking());
    let in_use = tables().filter(|table| table.counts().clients > 0).count();

    let keys_max = core.config().tracking_table_max_keys;
    let len_max = core.client_memory.tracked_len_max() / in_use.max(1);
    let tracked: usize = tables().map(|table| table.limit(keys_max, len_max)).sum();
    core.client_memory.set_cached(tracked + core.scripts.cached_len());
}

/// The state that is kept between the checks of one store.
#[derive(Debug, Default)]
pub(super) struct CacheWatch {
    behind_since: Option<Instant>,
    overdue: ActiveExpiry,
    restores: u64,
}

impl CacheWatch {
    /// `expires` is `active-expire`.
    pub(super) fn check(&mut self, store: &Store, expires: bool) {
        let redis = store.redis();
        // No entry need follow a snapshot, and readers can use the old state until it is complete.
        let restores = redis.restores.load(Ordering::Acquire);
        if !store.engine().is_restoring()
            && std::mem::replace(&mut self.restores, restores) != restores
        {
            redis.flush_caches();
        }

        let is_tracked = redis.broker.tracking().counts().clients > 0 || !redis.relays.is_empty();
        if !is_tracked || !self.is_behind(store, expires) {
            self.behind_since = None;
        } else if self.behind_since.get_or_insert_with(Instant::now).elapsed() >= LAG_MAX {
            self.behind_since = Some(Instant::now());
            redis.flush_caches();
        }
    }

    fn is_behind(&mut self, store: &Store, expires: bool) -> bool {
        // A witness has no keys to report.
        if !store.has_data() && store.key_count() == 0 {
            return false;
        }
        if !store.group().is_readable(LAG_MAX) {
            return true;
        }
        let then_ms = store.now_ms().saturating_sub(LAG_MAX.as_secs() * 1000);
        expires
            && !matches!(
                self.overdue.first_expired_ms(store.engine(), store.redis(), then_ms),
                Ok(None)
            )
    }
}
