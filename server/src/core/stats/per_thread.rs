//! Counters to which each thread adds in a copy of its own.
//!
//! One counter for all threads would move between the caches of their cores with every command.
//! Here only reading and resetting visit the copies of other threads. A copy outlives its thread,
//! and a later thread continues it.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use thread_local::ThreadLocal;

/// Keeps a value off the cache lines of others. Many processors fetch lines in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Padded<T>(T);

/// One `T` for each thread that has used it.
#[derive(Debug, Default)]
pub(super) struct PerThread<T: Send>(ThreadLocal<Padded<T>>);

impl<T: Default + Send + Sync> PerThread<T> {
    /// Returns the copy of the calling thread.
    pub(super) fn own(&self) -> &T {
        &self.0.get_or_default().0
    }

    /// Returns the copies of all threads.
    pub(super) fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|copy| &copy.0)
    }
}

/// A number to which only one thread adds, so that it needs no atomic read-modify-write. Any thread
/// may read or reset it.
#[derive(Debug, Default)]
pub(super) struct Count {
    total: AtomicU64,
    /// The total at the last reset. Storing 0 in `total` instead could be undone by an addition.
    at_reset: AtomicU64,
}

impl Count {
    pub(super) fn add(&self, amount: u64) {
        self.total.store(self.total.load(Relaxed).wrapping_add(amount), Relaxed);
    }

    /// Returns the sum of all additions, whatever has been reset.
    pub(super) fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    pub(super) fn get(&self) -> u64 {
        self.total.load(Relaxed).saturating_sub(self.at_reset.load(Relaxed))
    }

    pub(super) fn reset(&self) {
        self.at_reset.store(self.total.load(Relaxed), Relaxed);
    }
}

/// A counter to which all threads add.
#[derive(Debug, Default)]
pub struct Counter(PerThread<Count>);

impl Counter {
    /// Adds `amount`.
    pub fn add(&self, amount: u64) {
        self.0.own().add(amount);
    }

    /// Returns what all threads have added since the last reset.
    pub fn sum(&self) -> u64 {
        self.0.all().map(Count::get).sum()
    }

    pub(super) fn reset(&self) {
        for count in self.0.all() {
            count.reset();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn threads_count_separately_and_a_reset_covers_all_of_them() {
        let counter = Counter::default();
        for _ in 0..2 {
            let all_running = Barrier::new(4);
            std::thread::scope(|scope| {
                for _ in 0..4 {
                    scope.spawn(|| {
                        for _ in 0..10_000 {
                            counter.add(1);
                        }
                        all_running.wait();
                    });
                }
            });

            assert_eq!(counter.0.all().filter(|count| count.get() == 10_000).count(), 4);
            assert_eq!(counter.sum(), 40_000);
            counter.reset();
            assert_eq!(counter.sum(), 0);
        }
    }
}
