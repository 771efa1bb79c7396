//! Sweeps over many cases: how many of them run, and how a failed one is named.

use std::cell::Cell;

use strandline_disk::simulated::{Fault, SimulatedDisk};

/// Returns `full` in release builds and with `STRANDLINE_EXHAUSTIVE=1`, and `quick` otherwise.
pub(crate) fn extent<T>(quick: T, full: T) -> T {
    let is_exhaustive = std::env::var_os("STRANDLINE_EXHAUSTIVE").is_some_and(|value| value == "1");
    if is_exhaustive || !cfg!(debug_assertions) { full } else { quick }
}

/// Returns the step of a sweep that is too long for a debug build even in exhaustive mode. Release
/// builds try every case. Use primes, so that the sample does not follow the layout of the data.
pub(crate) fn stride(quick: usize, exhaustive: usize) -> usize {
    if cfg!(debug_assertions) { extent(quick, exhaustive) } else { 1 }
}

/// Prints the name of a case if the test panics while this value is alive.
pub(crate) struct Case(pub String);

impl Drop for Case {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed case: {}", self.0);
        }
    }
}

/// One fault at one operation of a workload.
pub(crate) struct Injection {
    pub fault: Fault,
    /// The number of the operation, counted from the start of the workload.
    pub at: u64,
    was_reached: Cell<bool>,
}

impl Injection {
    /// Runs `workload` with the fault. After a crash, the disk stays down until it is restarted.
    pub(crate) fn run<T>(&self, disk: &SimulatedDisk, workload: impl FnOnce() -> T) -> T {
        let failing = disk.operations() + self.at;
        disk.fail_at(failing, self.fault);
        let result = workload();

        self.was_reached.set(disk.operations() >= failing);
        disk.clear_faults();
        result
    }

    /// Whether the workload got as far as the fault.
    pub(crate) fn was_reached(&self) -> bool {
        self.was_reached.get()
    }
}

/// Calls `test` with each of `faults` at every `step`th operation, until the workload that it
/// [runs](Injection::run) ends before the fault.
pub(crate) fn at_every_operation(faults: &[Fault], step: usize, mut test: impl FnMut(&Injection)) {
    for &fault in faults {
        for at in (1..).step_by(step) {
            let _case = Case(format!("{fault:?} at operation {at}"));
            let injection = Injection { fault, at, was_reached: Cell::new(false) };
            test(&injection);
            if !injection.was_reached() {
                break;
            }
        }
    }
}
