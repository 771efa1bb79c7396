//! The load of `bench`: each thread puts keys into the embedded store.

use strandline::Db;

use super::measure::{self, Counted, Plan, Report};
use crate::error::Result;

/// The number of keys per thread. A thread writes them repeatedly in scattered order.
const KEYS: u64 = 1 << 20;
/// An odd stride, so that `KEYS` steps visit every key once.
const STRIDE: u64 = 0x9_e377;
const _: () = assert!(KEYS.is_power_of_two() && !STRIDE.is_multiple_of(2));

/// Puts `value` under scattered keys. A thread stops early after `writes_max` writes.
pub(super) fn put(db: &Db, plan: &Plan, value: &[u8], writes_max: u64) -> Result<Report> {
    let before = counted(db)?;
    let (times, took) = measure::run(plan, 1, &|thread, pace, times| {
        while let Some(due) = pace.wait().filter(|_| times.count() < writes_max) {
            db.put(key(thread, times.count()), value)?;
            times.note(due);
        }
        Ok(())
    })?;

    let counted = Some(counted(db)?.since(before));
    let payload_bytes = times.count().saturating_mul((value.len() + key(0, 0).len()) as u64);
    Ok(Report { target: "kv", facts: Vec::new(), times, took, counted, payload_bytes })
}

/// Returns the counters of the store's log.
pub(super) fn counted(db: &Db) -> Result<Counted> {
    let statistics = db.statistics()?;
    Ok(Counted { syncs: statistics.syncs, device_bytes: statistics.wal_written_bytes })
}

/// Returns the key of a write. All keys have the same length.
fn key(thread: usize, number: u64) -> String {
    format!("{thread:04}:{:08}", number.wrapping_mul(STRIDE) % KEYS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_scattered_and_do_not_repeat_early() {
        let keys: std::collections::HashSet<String> = (0..10_000).map(|n| key(1, n)).collect();
        assert_eq!(keys.len(), 10_000);
        assert!(keys.iter().all(|one| one.len() == key(0, 0).len()));
    }
}
