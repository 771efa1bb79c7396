//! A time limit for operations on a directory whose file system may hang.
//!
//! A system call that hangs cannot be cancelled. Each operation therefore runs on a thread of the
//! [pool](strandline_disk::pool), which is left behind if it makes no progress. Its caller gets an
//! error, and so releases the locks, the log and the tables that a backup holds.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use strandline_disk::pool::{Job, JobClass, Next};
use strandline_disk::runtime::Runtime;

use super::Outcome;

/// The longest time without progress. It allows for a slice of 1 MiB at 280 kbit/s.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);

/// The most threads that are left behind in one directory before further operations fail at once.
/// Each can hold an object in memory. More than one are allowed, because the file system may have
/// been replaced under those that hang.
const ABANDONED_MAX: usize = 8;

/// The connection from an operation to the thread that waits for it. `None` reports progress.
pub(super) struct Caller<T>(Sender<Option<Outcome<T>>>);

impl<T> Caller<T> {
    /// Restarts the time limit. Fails if the caller has given up, so that the operation stops.
    pub(super) fn report_progress(&self) -> Outcome<()> {
        self.0.send(None).map_err(|_| "the operation was given up".into())
    }
}

/// Returns the directory of each operation that was left behind and still runs. The operation holds
/// the only strong reference.
fn abandoned() -> MutexGuard<'static, Vec<Weak<Path>>> {
    // This is global, because each backup that is requested opens its target again.
    static RUNNING: Mutex<Vec<Weak<Path>>> = Mutex::new(Vec::new());

    let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    running.retain(|dir| dir.strong_count() > 0);
    running
}

fn count_abandoned(dir: &Path) -> usize {
    abandoned().iter().filter_map(Weak::upgrade).filter(|other| **other == *dir).count()
}

/// Runs `operation` on `dir`, and fails if it makes no progress for [`IDLE_TIME_MAX`].
pub(super) fn run<T: Send + 'static>(
    dir: &Path,
    operation: impl FnOnce(&Path, &Caller<T>) -> Outcome<T> + Send + 'static,
) -> Outcome<T> {
    run_within(IDLE_TIME_MAX, dir, operation)
}

fn run_within<T: Send + 'static>(
    idle_time_max: Duration,
    dir: &Path,
    operation: impl FnOnce(&Path, &Caller<T>) -> Outcome<T> + Send + 'static,
) -> Outcome<T> {
    let count = count_abandoned(dir);
    if count >= ABANDONED_MAX {
        return Err(format!("the file system hangs, and {count} earlier calls have not returned"));
    }

    let (sender, receiver) = mpsc::channel();
    if Runtime::current().is_simulated() {
        // A simulated disk never blocks, and the operation must use the simulation's clock.
        return operation(dir, &Caller(sender));
    }

    let own_dir = Arc::<Path>::from(dir);
    let running = Arc::downgrade(&own_dir);
    let mut once = Some((own_dir, Caller(sender), operation));
    // Starting a thread for each operation would take longer than most of them do.
    let job = Job::new(JobClass::Dedicated, move || {
        if let Some((dir, caller, operation)) = once.take() {
            // The caller may have given up.
            let _ = caller.0.send(Some(operation(&dir, &caller)));
        }
        Next::WhenWoken
    });
    let job = job.map_err(|error| error.to_string())?;
    job.wake();

    loop {
        match receiver.recv_timeout(idle_time_max) {
            Ok(Some(outcome)) => return outcome,
            Ok(None) => {}
            Err(RecvTimeoutError::Disconnected) => panic!("an operation on a target has panicked"),
            Err(RecvTimeoutError::Timeout) => {
                abandoned().push(running);
                let seconds = idle_time_max.as_secs();
                return Err(format!("the file system has not answered for {seconds} seconds"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn operations_that_hang_are_given_up_and_their_number_is_bounded() {
        let dir = Path::new("/hanging");
        let recovery = Arc::new(Barrier::new(ABANDONED_MAX + 1));
        let (sender, reports) = mpsc::channel();
        // An operation that has not started by its time limit never runs, and does not count.
        while count_abandoned(dir) < ABANDONED_MAX {
            let recovery = recovery.clone();
            let sender = sender.clone();
            let outcome = run_within(Duration::from_millis(1), dir, move |_, caller| {
                recovery.wait();
                sender.send(caller.report_progress()).unwrap();
                Ok(())
            });
            assert!(outcome.unwrap_err().contains("has not answered"));
        }

        assert!(run(dir, |_, _| Ok(())).unwrap_err().contains("8 earlier calls"));
        assert_eq!(run(Path::new("/other"), |_, _| Ok(())), Ok(()));

        // The operations learn that they must not go on, and the directory can be used again.
        recovery.wait();
        assert!(reports.iter().take(ABANDONED_MAX).all(|report| report.is_err()));
        while run(dir, |_, _| Ok(())).is_err() {
            std::thread::yield_now();
        }
    }
}
