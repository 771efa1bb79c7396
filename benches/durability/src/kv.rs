//! The load of `bench`: each thread puts keys into the embedded store.

use strandline::Db;
use strandline_toolkit::error::Result;

use super::measure::{self, Plan, Times};

/// The number of keys per thread. A thread writes them repeatedly in scattered order.
const KEYS: u64 = 1 << 20;
/// An odd stride, so that `KEYS` steps visit every key once.
const STRIDE: u64 = 0x9_e377;
const _: () = assert!(KEYS.is_power_of_two() && !STRIDE.is_multiple_of(2));

/// Puts `value` under scattered keys.
pub(super) fn put(db: &Db, plan: &Plan, value: &[u8]) -> Result<Times> {
    measure::run(plan, |thread| Ok(move |number| Ok(db.put(key(thread, number), value)?)))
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
