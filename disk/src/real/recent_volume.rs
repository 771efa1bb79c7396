//! Tells a thread that [keeps time](crate::blocking) how much space is free.
//!
//! `statfs` can take seconds on NFS or FUSE. Such a thread therefore gets the last measurement, and
//! a short-lived thread takes the next one. At most one of those runs at a time. While the file
//! system is slow, all threads are served in this way, because writes wait for some of the others.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use crate::Volume;
use crate::sync::lock;

/// A measurement is good enough if it is younger than this, and found [`AMPLE`] space.
const AGE_MAX: Duration = Duration::from_secs(1);
/// More free bytes than the largest reserve and a second of writes take together.
const AMPLE: u64 = 4 << 30;
/// Otherwise the caller that starts a measurement waits this long for it. That is plenty for a local
/// file system, and far less than a heartbeat interval.
const PATIENCE: Duration = Duration::from_millis(5);
/// A file system that takes longer than this to answer is slow.
const SLOW: Duration = Duration::from_millis(250);

/// The last measurement of a disk's volume.
#[derive(Debug, Default)]
pub(super) struct RecentVolume {
    state: Mutex<State>,
    measured: Condvar,
}

#[derive(Debug, Default)]
struct State {
    last: Option<Measurement>,
    /// When the thread began, while it runs.
    measuring_since: Option<Instant>,
}

#[derive(Debug)]
struct Measurement {
    dir: PathBuf,
    started: Instant,
    took: Duration,
    volume: Option<Volume>,
}

impl RecentVolume {
    /// Returns whether the last or the present measurement is slow, and one has ended.
    pub(super) fn is_slow(&self, dir: &Path) -> bool {
        let state = lock(&self.state);
        let is_overdue = state.measuring_since.is_some_and(|since| since.elapsed() > SLOW);
        state.last_of(dir).is_some_and(|last| is_overdue || last.took > SLOW)
    }

    /// Calls `ask` on this thread, and remembers its answer.
    pub(super) fn measure(
        &self,
        dir: &Path,
        ask: impl FnOnce() -> Option<Volume>,
    ) -> Option<Volume> {
        let started = Instant::now();
        let volume = ask();

        let last = &mut lock(&self.state).last;
        if last.as_ref().is_none_or(|last| last.started <= started) {
            *last = Some(Measurement { dir: dir.into(), started, took: started.elapsed(), volume });
        }
        volume
    }

    /// Calls `ask` on another thread, unless one is still busy, and returns the newest answer.
    pub(super) fn get(
        self: &Arc<Self>,
        dir: &Path,
        ask: impl FnOnce() -> Option<Volume> + Send + 'static,
    ) -> Option<Volume> {
        let mut state = lock(&self.state);
        if !state.is_measuring() {
            state.measuring_since = self.start(dir.into(), ask).then(Instant::now);

            let is_good_enough = state.last_of(dir).is_some_and(|last| {
                last.started.elapsed() < AGE_MAX
                    && last.volume.is_none_or(|volume| volume.available >= AMPLE)
            });
            if !is_good_enough {
                let waited =
                    self.measured.wait_timeout_while(state, PATIENCE, |state| state.is_measuring());
                state = waited.unwrap_or_else(std::sync::PoisonError::into_inner).0;
            }
        }
        state.last_of(dir)?.volume
    }

    /// Returns false if the system cannot start a thread. The next caller then tries again.
    fn start(
        self: &Arc<Self>,
        dir: PathBuf,
        ask: impl FnOnce() -> Option<Volume> + Send + 'static,
    ) -> bool {
        let recent = Arc::clone(self);
        let thread = std::thread::Builder::new().name("free-space".into()).spawn(move || {
            recent.measure(&dir, ask);
            lock(&recent.state).measuring_since = None;
            recent.measured.notify_all();
        });
        thread.is_ok()
    }
}

impl State {
    fn is_measuring(&self) -> bool {
        self.measuring_since.is_some()
    }

    fn last_of(&self, dir: &Path) -> Option<&Measurement> {
        self.last.as_ref().filter(|last| last.dir == dir)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::{Disk, RealDisk, SyncMethod, blocking};

    #[test]
    fn a_file_system_that_hangs_is_asked_once_and_holds_up_nobody() {
        let dir = Path::new("dir");
        let volume = |available| Some(Volume { total: 100, available });
        let recent = Arc::new(RecentVolume::default());
        recent.measure(dir, || volume(70));

        let (answer, answered) = mpsc::channel();
        assert_eq!(recent.get(dir, move || answered.recv().unwrap()), volume(70));
        assert_eq!(recent.get(dir, move || volume(1)), volume(70));
        assert_eq!(recent.get(Path::new("other"), move || volume(1)), None);

        while !recent.is_slow(dir) {
            std::thread::sleep(PATIENCE);
        }
        answer.send(volume(60)).unwrap();
        drop(recent.measured.wait_while(lock(&recent.state), |state| state.is_measuring()));
        assert_eq!(lock(&recent.state).last_of(dir).unwrap().volume, volume(60));
    }

    /// Asking the file system on this thread would panic.
    #[test]
    fn a_thread_that_keeps_time_learns_the_size_of_a_real_volume() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path(), Some(SyncMethod::PortableFsync)).unwrap();
        let is_known = disk.volume(dir.path()).is_some();

        let _keeps_time = blocking::forbid();
        assert_eq!(disk.volume(dir.path()).is_some(), is_known);
    }
}
