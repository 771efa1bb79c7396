//! Collects copies of a disk, each with the check that it must pass after a crash.
//!
//! The simulated disk calls the recorder before each sync and durable write, and the recorder forks
//! the disk there. The states that a crash may leave depend on the outcome of the call to the store
//! that is running. The copies therefore wait until `end_call` supplies their `Promise`, or
//! `discard_call` drops them.
//!
//! The copies are for *aimed crashes*: after the program has ended, `aim::try_crashes` crashes them
//! in chosen ways and runs their checks.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use strandline_disk::SimulatedDisk;
use strandline_disk::sync::lock;

use crate::outcome::Result;
use crate::target::{Event, Site};

/// The guarantee that a disk must keep through a crash.
pub(crate) trait Promise {
    /// Checks a disk that has crashed.
    fn check(&self, disk: &Arc<SimulatedDisk>) -> Result;

    /// Continues on `disk` as a user would after a kill, for example by reopening the store. It
    /// ends each of its calls in `recorder`, so that a power cut can then be aimed at them.
    fn resume(&self, disk: &Arc<SimulatedDisk>, recorder: &mut Recorder) -> Result;
}

/// A copy of a disk that has not crashed yet, with the place at which it was taken and the check
/// that must pass after a crash.
pub(crate) struct Moment {
    pub site: Site,
    pub disk: Arc<SimulatedDisk>,
    pub promise: Rc<dyn Promise>,
}

pub(crate) struct Recorder {
    disk: Arc<SimulatedDisk>,
    watcher: Arc<Mutex<Watcher>>,
    moments: Vec<Moment>,
}

/// The part of a recorder that the disk calls.
struct Watcher {
    site: Site,
    /// The number of visits to each site, or `None` if the disk is copied at every visit.
    visits: Option<BTreeMap<Site, u32>>,
    /// The copies from the running call, whose outcome is not known yet.
    copies: Vec<(Site, Arc<SimulatedDisk>)>,
}

impl Watcher {
    fn visit(&mut self, disk: &SimulatedDisk, event: Event) {
        let last = std::mem::replace(&mut self.site.before, event);
        // See `Site::after` for why consecutive syncs in one source file keep the earlier event.
        if !matches!((last, event), (Event::Sync(a), Event::Sync(b)) if a.file() == b.file()) {
            self.site.after = last;
        }

        if let Some(visits) = &mut self.visits {
            let count = visits.entry(self.site).or_default();
            *count += 1;
            if !count.is_power_of_two() {
                return;
            }
        }
        self.copies.push((self.site, disk.fork(disk.operations())));
    }
}

impl Recorder {
    /// Starts to copy the disk before every sync and durable write, and at the end of every call.
    /// `activity` names the work in the report of a failure.
    pub(crate) fn of_all(disk: &Arc<SimulatedDisk>, activity: &'static str) -> Recorder {
        let site = Site { activity, after: Event::Return, before: Event::Return };
        let watcher = Arc::new(Mutex::new(Watcher { site, visits: None, copies: Vec::new() }));

        // The disk outlives the recorder, and must stop making copies when that is dropped.
        let weak = Arc::downgrade(&watcher);
        disk.watch_syncs(move |disk, caller| {
            if let Some(watcher) = weak.upgrade() {
                lock(&watcher).visit(disk, caller.map_or(Event::DurableWrite, Event::Sync));
            }
        });
        Recorder { disk: Arc::clone(disk), watcher, moments: Vec::new() }
    }

    /// Starts to copy the disk at visits 1, 2, 4, 8 and so on to each place, which bounds the memory.
    pub(crate) fn of_sample(disk: &Arc<SimulatedDisk>, activity: &'static str) -> Recorder {
        let recorder = Recorder::of_all(disk, activity);
        lock(&recorder.watcher).visits = Some(BTreeMap::new());
        recorder
    }

    /// Ends a call to the store. The copies taken since the previous call get the promise `during`.
    /// The return of the call is itself a place to crash, with the promise `after`.
    pub(crate) fn end_call<P: Promise + 'static>(&mut self, during: P, after: P) {
        self.keep_copies(Rc::new(during));
        lock(&self.watcher).visit(&self.disk, Event::Return);
        self.keep_copies(Rc::new(after));
    }

    /// Ends a call and drops its copies, because it is not known what a crash during it may leave.
    pub(crate) fn discard_call(&mut self) {
        let mut watcher = lock(&self.watcher);
        watcher.copies.clear();
        watcher.site.before = Event::Return;
    }

    fn keep_copies(&mut self, promise: Rc<dyn Promise>) {
        for (site, disk) in lock(&self.watcher).copies.drain(..) {
            self.moments.push(Moment { site, disk, promise: Rc::clone(&promise) });
        }
    }

    pub(crate) fn finish(self) -> Vec<Moment> {
        self.moments
    }
}
