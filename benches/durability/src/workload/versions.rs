//! Numbers the updates of each record, so that a read can tell whether its value is stale.
//!
//! Concurrent updates of a record can take effect in any order. But an update that starts while no
//! other is in flight follows all earlier ones. Once it is acknowledged, no read may return a lower
//! version.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use super::records::VERSION_BYTES;
use super::{Workload, WriteKind};

/// The most records whose reads are checked for staleness, which takes 12 MiB. Any other record
/// takes its versions from the counters of one of those.
const TRACKED_MAX: u64 = 1 << 20;

/// The counters of the records. A workload without updates has none.
#[derive(Debug)]
pub(super) struct Versions(Vec<Counters>);

#[derive(Debug, Default)]
struct Counters {
    started: AtomicU32,
    acknowledged: AtomicU32,
    /// The lowest version that a read may return.
    floor: AtomicU32,
}

/// A write of one record that has not been acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Update {
    pub number: u64,
    pub version: u32,
    follows_all_earlier: bool,
}

impl Versions {
    pub(super) fn new(workload: &Workload) -> Versions {
        let has_updates = workload.has_writes() && workload.write_kind != WriteKind::Insert;
        let has_versions = has_updates && workload.value_bytes >= VERSION_BYTES;
        let tracked = if has_versions { workload.keys.min(TRACKED_MAX) } else { 0 };
        Versions((0..tracked).map(|_| Counters::default()).collect())
    }

    fn counters(&self, number: u64) -> Option<&Counters> {
        self.0.get(number.checked_rem(self.0.len() as u64)? as usize)
    }

    /// Starts an update.
    pub(super) fn start(&self, number: u64) -> Update {
        let Some(counters) = self.counters(number) else {
            return Update { number, version: 0, follows_all_earlier: false };
        };
        // In the other order, the acknowledgement of a later update could be counted.
        let acknowledged = counters.acknowledged.load(SeqCst);
        let earlier = counters.started.fetch_add(1, SeqCst);
        Update { number, version: earlier + 1, follows_all_earlier: acknowledged == earlier }
    }

    pub(super) fn acknowledge(&self, update: Update) {
        let Some(counters) = self.counters(update.number) else { return };
        if update.follows_all_earlier && update.number < self.0.len() as u64 {
            counters.floor.fetch_max(update.version, SeqCst);
        }
        counters.acknowledged.fetch_add(1, SeqCst);
    }

    /// Returns the lowest version that a read may return if it starts now.
    pub(super) fn floor(&self, number: u64) -> u32 {
        self.0.get(number as usize).map_or(0, |counters| counters.floor.load(SeqCst))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::Preset;

    #[test]
    fn only_an_update_that_started_alone_makes_earlier_versions_stale() {
        let versions = Versions::new(&Preset::YcsbA.workload());
        let [first, second] = [5, 5].map(|number| versions.start(number));
        versions.acknowledge(second);
        assert_eq!(versions.floor(5), 0);
        versions.acknowledge(first);
        assert_eq!(versions.floor(5), 1);

        versions.acknowledge(versions.start(5));
        assert_eq!((versions.floor(5), versions.floor(6)), (3, 0));
    }
}
