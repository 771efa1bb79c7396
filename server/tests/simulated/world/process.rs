//! A simulated process, and the work of its disk.
//!
//! The log and the engine start no threads here. Two simulated threads complete the log's writes
//! and do the background work instead. All other calls of the disk take no time.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use strandline_disk::Disk;
use strandline_disk::simulated::SimulatedDisk;
use strandline_engine::{Engine, Worked};
use strandline_node::platform::thread::{block_on, sleep};
use tokio::sync::Notify;

use super::{below, record, threads};

/// Up to this time for a sync, later writes can overtake a write any number of times. On a slower
/// disk, such a write would wait so long that the disk counted as hung.
const OVERTAKING_SYNC_MAX: Duration = Duration::from_secs(1);

const BACKGROUND_INTERVAL: Duration = Duration::from_millis(50);
/// The most slices of one store in each interval.
const SLICES_MAX: usize = 64;
/// A store looks for space to reclaim once in this many intervals.
const RECLAIM_INTERVALS: u64 = 40;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum State {
    Running,
    Stalled,
    Ended,
}

pub(crate) struct Process {
    pub(super) machine: u8,
    state: Cell<State>,
    /// The threads that were woken during a stall.
    postponed: RefCell<Vec<Waker>>,
    disk: Arc<SimulatedDisk>,
    /// The time up to which the disk's clock has been advanced.
    disk_time_us: Cell<u64>,
    /// The time that a write of the log takes, or `None` while the disk hangs.
    sync_time: Cell<Option<Duration>>,
    has_writes: Notify,
    stores: RefCell<Vec<Engine>>,
}

impl Process {
    pub(crate) fn new(machine: u8, disk: Arc<SimulatedDisk>) -> Rc<Process> {
        disk.set_stepped(true);
        let process = Rc::new(Process {
            machine,
            state: Cell::new(State::Running),
            postponed: RefCell::default(),
            disk,
            disk_time_us: Cell::new(threads::step_time_us()),
            sync_time: Cell::new(Some(Duration::from_millis(1))),
            has_writes: Notify::new(),
            stores: RefCell::default(),
        });

        process.spawn("disk", || threads::process().complete_writes());
        process.spawn("background", || threads::process().work_in_background());
        process
    }

    pub(crate) fn spawn(self: &Rc<Self>, name: &str, run: impl FnOnce() + 'static) {
        threads::spawn(self.clone(), name, Box::new(run));
    }

    pub(crate) fn state(&self) -> State {
        self.state.get()
    }

    /// Changes the state, unless the process has ended.
    pub(crate) fn set_state(&self, state: State) {
        if self.state() != State::Ended {
            self.state.set(state);
        }
        for thread in self.postponed.take() {
            thread.wake();
        }
    }

    pub(crate) fn set_sync_time(&self, time: Option<Duration>) {
        self.sync_time.set(time);
    }

    pub(super) fn may_run(&self, thread: &Waker) -> bool {
        // The log times its syncs by the clock of the disk, and timeouts follow those times.
        let now_us = threads::step_time_us();
        if self.state() == State::Running && now_us > self.disk_time_us.get() {
            let passed_us = now_us - self.disk_time_us.replace(now_us);
            self.disk.advance_clock(Duration::from_micros(passed_us));
        }

        if self.state() == State::Stalled {
            self.postponed.borrow_mut().push(thread.clone());
        }
        self.state() == State::Running
    }

    pub(super) fn disk(&self) -> Arc<dyn Disk> {
        self.disk.clone()
    }

    pub(super) fn remove_dir_all(&self, dir: &Path) -> strandline_disk::Result<()> {
        for file in self.disk.files().iter().filter(|file| file.path.starts_with(dir)) {
            self.disk.remove(&file.path)?;
        }

        // The simulated disk cannot remove a directory.
        self.disk.rename(dir, Path::new(&format!("/removed-{}", below(u64::MAX))))
    }

    pub(super) fn add_store(&self, db: Engine) {
        self.stores.borrow_mut().push(db);
    }

    fn open_stores(&self) -> Vec<Engine> {
        self.stores.borrow_mut().retain(|db| db.check_running().is_ok());
        self.stores.borrow().clone()
    }

    pub(super) fn notice_writes(&self) {
        if self.sync_time.get().is_some() && !self.disk.in_flight_ids().is_empty() {
            self.has_writes.notify_waiters();
        }
    }

    fn complete_writes(&self) {
        loop {
            block_on(self.has_writes.notified());
            let ids = self.disk.in_flight_ids();
            let sync_time = self.sync_time.get().unwrap_or_default();
            sleep(sync_time);

            for id in ids {
                if sync_time <= OVERTAKING_SYNC_MAX {
                    self.disk.complete_one();
                } else {
                    self.disk.complete_id(id);
                }
            }
            for db in self.open_stores() {
                // The log also reports its errors to the replica.
                let _ = db.log().pump();
            }
            record(self.disk.event_hash());
        }
    }

    fn work_in_background(&self) {
        for interval in 1_u64.. {
            sleep(BACKGROUND_INTERVAL);
            if self.sync_time.get().is_none() {
                continue;
            }

            // Writers get the same errors.
            for db in self.open_stores() {
                if interval.is_multiple_of(RECLAIM_INTERVALS) {
                    let _ = db.reclaim_space();
                }
                for _ in 0..SLICES_MAX {
                    if !matches!(db.work(), Ok(Worked::Done)) {
                        break;
                    }
                }
            }
        }
    }
}
