//! A simulated process, and the work of its disk.
//!
//! The log and the engine start no threads here. One simulated thread completes the writes of
//! the logs instead, and one for each store does its background work.
//!
//! A call of the disk cannot suspend its thread, which may hold a lock. The thread waits after its
//! task instead, for each sync and for some of the other operations, as it would for a journal.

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

/// One in this many operations other than syncs takes as long as a sync.
const BLOCKS_ONE_IN: u64 = 10;

const BACKGROUND_INTERVAL: Duration = Duration::from_millis(50);
/// The most slices of one store in each interval.
const SLICES_MAX: usize = 64;
/// A store looks for space to reclaim once in this many intervals.
const RECLAIM_INTERVALS: u64 = 40;

thread_local! {
    /// The number of processes so far.
    static STARTED: Cell<usize> = const { Cell::new(0) };
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum State {
    Running,
    Stalled,
    Ended,
}

pub(crate) struct Process {
    pub(super) id: usize,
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
            id: STARTED.replace(STARTED.get() + 1),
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

    /// Calls `work`, and then waits for as long as its operations would have taken.
    pub(super) fn wait_for_disk<T>(&self, work: impl FnOnce() -> T) -> T {
        let syncs = || self.disk.counters().syncs + self.disk.counters().directory_syncs;
        let before = (self.disk.operations(), syncs());
        let result = work();

        let syncs = syncs() - before.1;
        let others = (self.disk.operations() - before.0).saturating_sub(syncs);
        let blocked = (0..others).filter(|_| below(BLOCKS_ONE_IN) == 0).count() as u64;
        for _ in 0..syncs + blocked {
            while self.sync_time.get().is_none() {
                sleep(BACKGROUND_INTERVAL);
            }
            self.pass_one_operation();
        }
        result
    }

    fn pass_one_operation(&self) {
        let sync_time = self.sync_time.get().unwrap_or_default();
        sleep(sync_time);
        self.disk.note_operation(sync_time);
    }

    pub(super) fn remove_dir_all(&self, dir: &Path) -> strandline_disk::Result<()> {
        for file in self.disk.files().iter().filter(|file| file.path.starts_with(dir)) {
            self.disk.remove(&file.path)?;
        }

        // The simulated disk cannot remove a directory.
        self.disk.rename(dir, Path::new(&format!("/removed-{}", below(u64::MAX))))
    }

    pub(super) fn add_store(&self, db: Engine) {
        self.stores.borrow_mut().push(db.clone());
        threads::process().spawn("background", move || threads::process().work_in_background(&db));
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
            self.pass_one_operation();

            // The disk chooses the order, so later writes can overtake one any number of times.
            for _ in ids {
                self.disk.complete_one();
            }
            for db in self.open_stores() {
                // The log also reports its errors to the replica.
                let _ = db.log().pump();
            }
            record(self.disk.event_hash());
        }
    }

    fn work_in_background(&self, db: &Engine) {
        for interval in 1_u64.. {
            sleep(BACKGROUND_INTERVAL);
            if db.check_running().is_err() {
                return;
            }
            if self.sync_time.get().is_none() {
                continue;
            }

            // Writers get the same errors.
            if interval.is_multiple_of(RECLAIM_INTERVALS) {
                let _ = db.reclaim_space();
            }
            for _ in 0..SLICES_MAX {
                if !matches!(self.wait_for_disk(|| db.work()), Ok(Worked::Done)) {
                    break;
                }
            }
        }
    }
}
