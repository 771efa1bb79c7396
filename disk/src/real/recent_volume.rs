//! Tells a thread that [keeps time](crate::blocking) how much space is free.
//!
//! `statfs` can take seconds on NFS or FUSE. Such a thread therefore gets the last measurement, and
//! a short-lived thread takes the next one. At most one of those runs at a time for each directory.
//!
//! While the file system is slow, all threads are served in this way, because writes wait for some of
//! the others. The disk's own files can grow a lot in that time, so what they have taken since the
//! measurement began is deducted from it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use crate::sync::lock;
use crate::{Volume, blocking};

/// A measurement is good enough if it is younger than this, and found [`AMPLE`] space.
const AGE_MAX: Duration = Duration::from_secs(1);
/// More free bytes than the largest reserve and a second of writes take together.
const AMPLE: u64 = 4 << 30;
/// Otherwise the caller that starts a measurement waits this long for it. That is plenty for a local
/// file system, and far less than a heartbeat interval.
const PATIENCE: Duration = Duration::from_millis(5);
/// A file system that takes longer than this to answer is slow.
const SLOW: Duration = Duration::from_millis(250);

/// The last measurements of a disk's volume.
#[derive(Debug, Default)]
pub(super) struct RecentVolume {
    states: Mutex<BTreeMap<PathBuf, State>>,
    measured: Condvar,
    /// The bytes that the disk's files have written or reserved.
    taken: AtomicU64,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    last: Option<Measurement>,
    /// When the thread began, while it runs.
    measuring_since: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    started: Instant,
    took: Duration,
    /// The value of [`RecentVolume::taken`] at its start.
    taken: u64,
    volume: Option<Volume>,
}

impl RecentVolume {
    /// Notes that a file may have taken `len` more bytes of the volume.
    pub(super) fn note_growth(&self, len: u64) {
        self.taken.fetch_add(len, Ordering::Relaxed);
    }

    /// Returns the size of the volume that holds `dir`, which `ask` measures.
    pub(super) fn get(
        self: &Arc<Self>,
        dir: &Path,
        ask: impl FnOnce() -> Option<Volume> + Send + 'static,
    ) -> Option<Volume> {
        let mut states = lock(&self.states);
        let state = states.entry(dir.into()).or_default();
        if blocking::is_allowed() && !state.is_slow() {
            drop(states);
            return self.measure(dir, ask);
        }

        if state.measuring_since.is_none() {
            state.measuring_since = self.start(dir.into(), ask).then(Instant::now);
            let is_good_enough = state.last.is_some_and(|last| {
                last.started.elapsed() < AGE_MAX
                    && last.volume.is_none_or(|volume| volume.available >= AMPLE)
            });
            if !is_good_enough {
                let is_measuring =
                    |all: &mut BTreeMap<PathBuf, State>| all[dir].measuring_since.is_some();
                let waited = self.measured.wait_timeout_while(states, PATIENCE, is_measuring);
                states = waited.unwrap_or_else(std::sync::PoisonError::into_inner).0;
            }
        }

        let Measurement { volume, taken, .. } = states[dir].last?;
        let since = self.taken.load(Ordering::Relaxed).saturating_sub(taken);
        let deducted = if states[dir].is_slow() { since } else { 0 };
        volume
            .map(|volume| Volume { available: volume.available.saturating_sub(deducted), ..volume })
    }

    /// Calls `ask` on this thread, and remembers its answer.
    fn measure(&self, dir: &Path, ask: impl FnOnce() -> Option<Volume>) -> Option<Volume> {
        let started = Instant::now();
        let taken = self.taken.load(Ordering::Relaxed);
        let volume = ask();

        let mut states = lock(&self.states);
        let last = &mut states.entry(dir.into()).or_default().last;
        if last.is_none_or(|last| last.started <= started) {
            *last = Some(Measurement { started, took: started.elapsed(), taken, volume });
        }
        volume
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
            lock(&recent.states).entry(dir).or_default().measuring_since = None;
            recent.measured.notify_all();
        });
        thread.is_ok()
    }
}

impl State {
    /// Returns whether the last or the present measurement is slow, and one has ended.
    fn is_slow(self) -> bool {
        let is_overdue = self.measuring_since.is_some_and(|since| since.elapsed() > SLOW);
        self.last.is_some_and(|last| is_overdue || last.took > SLOW)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::reserve::ReservedDisk;
    use crate::{Disk, OpenMode, RealDisk, SyncMethod};

    fn volume(available: u64) -> Option<Volume> {
        Some(Volume { total: 1 << 40, available })
    }

    /// Lets the last measurement of `dir` find `available` bytes, and the next one never end.
    fn hang(disk: &RealDisk, dir: &Path, available: u64) {
        disk.recent_volume.measure(dir, || volume(available));
        let mut states = lock(&disk.recent_volume.states);
        let state = states.get_mut(dir).unwrap();
        state.last.as_mut().unwrap().took = 2 * SLOW;
        state.measuring_since = Some(Instant::now());
    }

    #[test]
    fn a_file_system_that_hangs_is_asked_once_and_holds_up_nobody() {
        let dir = Path::new("dir");
        let recent = Arc::new(RecentVolume::default());
        assert_eq!(recent.get(dir, || volume(70)), volume(70));
        assert_eq!(recent.get(Path::new("other"), || volume(30)), volume(30));

        let keeps_time = blocking::forbid();
        let (answer, answered) = mpsc::channel();
        assert_eq!(recent.get(dir, move || answered.recv().unwrap()), volume(70));
        assert_eq!(recent.get(dir, || volume(1)), volume(70));
        drop(keeps_time);

        while !lock(&recent.states)[dir].is_slow() {
            std::thread::sleep(PATIENCE);
        }
        assert_eq!(recent.get(dir, || volume(1)), volume(70));
        answer.send(volume(60)).unwrap();
        let is_measuring = |all: &mut BTreeMap<PathBuf, State>| all[dir].measuring_since.is_some();
        let states = recent.measured.wait_while(lock(&recent.states), is_measuring).unwrap();
        assert_eq!(states[dir].last.unwrap().volume, volume(60));
    }

    #[test]
    fn own_writes_count_as_taken_while_the_file_system_is_slow() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path(), Some(SyncMethod::PortableFsync)).unwrap();
        hang(&disk, dir.path(), 5000);

        let file = disk.open(&dir.path().join("table"), OpenMode::Create).unwrap();
        for (offset, available) in [(0, 2000), (0, 2000), (1000, 1000), (4000, 0)] {
            file.write_at(&[1; 3000], offset).unwrap();
            assert_eq!(disk.volume(dir.path()), volume(available));
        }
    }

    /// The reserve used to find that the free space had not fallen, and wrote the ballast as well.
    #[test]
    fn the_ballast_takes_its_space_once_while_the_file_system_is_slow() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(RealDisk::open(dir.path(), Some(SyncMethod::PortableFsync)).unwrap());
        hang(&disk, dir.path(), AMPLE);

        let reserved = ReservedDisk::new(disk.clone(), dir.path());
        let usage: Arc<crate::reserve::UsageSource> = Arc::new(Default::default);
        let reserve = reserved.reserve().unwrap();
        reserve.register(&usage);
        reserve.measure();

        let held = std::fs::metadata(dir.path().join("RESERVE")).unwrap().len();
        assert!(held > 0);
        assert_eq!(disk.volume(dir.path()), volume(AMPLE - held));
        assert_eq!(reserve.spare(), AMPLE);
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
