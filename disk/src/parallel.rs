//! A parallel map for work that mostly waits for the disk, such as reading the header of every
//! segment while a log is opened.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Applies `act` to every item and returns the results in the order of the items.
///
/// Uses up to `threads` threads, including the calling one. With one thread, the items are
/// processed in order. If a thread cannot be started, the others do its share.
pub fn parallel_map<T: Sync, R: Send>(
    items: &[T],
    threads: usize,
    act: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let threads = threads.min(items.len());
    if threads <= 1 {
        return items.iter().map(act).collect();
    }

    let next = AtomicUsize::new(0);
    let work = || {
        let mut results = Vec::new();
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(at) else { return results };
            results.push((at, act(item)));
        }
    };

    let mut results = std::thread::scope(|scope| {
        let others: Vec<_> = (1..threads)
            .map_while(|_| std::thread::Builder::new().spawn_scoped(scope, work).ok())
            .collect();
        let mut results = work();
        for other in others {
            results
                .extend(other.join().expect("disk errors are returned, so workers do not panic"));
        }
        results
    });

    results.sort_unstable_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::{Condvar, Mutex};
    use std::time::Duration;

    use super::*;

    #[test]
    fn results_are_in_the_order_of_the_items() {
        for count in [0, 1, 2, 7, 100_usize] {
            for threads in [0, 1, 3, 200] {
                let items: Vec<usize> = (0..count).collect();
                let expected: Vec<usize> = items.iter().map(|item| item * 2).collect();
                assert_eq!(parallel_map(&items, threads, |item| item * 2), expected);
            }
        }
    }

    #[test]
    fn the_requested_number_of_threads_run_concurrently() {
        let arrived = Mutex::new(0);
        let changed = Condvar::new();

        // No thread takes a second item before four threads have taken one each.
        let has_timed_out = parallel_map(&[(); 4], 4, |()| {
            let mut count = arrived.lock().unwrap();
            *count += 1;
            changed.notify_all();
            let waited = changed.wait_timeout_while(count, Duration::from_secs(30), |n| *n < 4);
            waited.unwrap().1.timed_out()
        });
        assert_eq!(has_timed_out, [false; 4]);
    }
}
