//! Transfers several chunks at once, so that hashing, copying and waiting for the disk overlap.

use std::collections::VecDeque;
use std::thread::{self, ScopedJoinHandle};

use crate::{Error, Result};

/// Runs `work` on each of `jobs`, with up to `width` in progress, and passes the results to `done`
/// in the order of the jobs. With a width of 1, no thread is started.
///
/// The calling thread produces the jobs and runs `done`, so it stays free to renew a lease. After
/// the first error no job is started, and those in progress are awaited. A job is a whole chunk,
/// which is worth a thread of its own.
pub(crate) fn run<Job: Send, Output: Send>(
    width: usize,
    mut jobs: impl Iterator<Item = Result<Job>>,
    work: impl Fn(Job) -> Result<Output> + Sync,
    mut done: impl FnMut(Output) -> Result<()>,
) -> Result<()> {
    if width <= 1 {
        return jobs.try_for_each(|job| done(work(job?)?));
    }

    let work = &work;
    thread::scope(|scope| {
        let mut finish = |thread: ScopedJoinHandle<'_, Result<Output>>| {
            done(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
        };
        let mut running = VecDeque::new();
        for job in jobs {
            let job = job?;
            if running.len() == width {
                running.pop_front().map_or(Ok(()), &mut finish)?;
            }
            let thread = thread::Builder::new().name("backup-chunk".into());
            let thread = thread.spawn_scoped(scope, move || work(job));
            running.push_back(thread.map_err(Error::no_thread)?);
        }
        running.into_iter().try_for_each(finish)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn jobs_overlap_and_their_results_keep_the_order() {
        let all_running = Barrier::new(3);
        let work = |number| {
            all_running.wait();
            Ok(number)
        };
        let mut results = Vec::new();
        let done = |number| {
            results.push(number);
            Ok(())
        };
        run(3, (0..3).map(Ok), work, done).unwrap();
        assert_eq!(results, [0, 1, 2]);
    }

    #[test]
    fn an_error_ends_the_run() {
        for width in [1, 3] {
            let started = AtomicUsize::new(0);
            let work = |number| {
                started.fetch_add(1, Ordering::Relaxed);
                if number == 2 { Err(Error::TooSlow) } else { Ok(()) }
            };
            assert!(matches!(run(width, (0..100).map(Ok), work, Ok), Err(Error::TooSlow)));
            assert_eq!(started.into_inner(), 2 + width);
        }
    }
}
