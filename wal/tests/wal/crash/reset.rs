//! Resetting a log after a snapshot is atomic: recovery finds the old log or the new one.
//!
//! The workload fills some segments, resets the log and appends again. Every fault is injected at
//! every operation.

use std::path::Path;
use std::sync::Arc;

use crate::common::sweep::stride;
use crate::common::{DIR, options, write};
use strandline_disk::simulated::{Fault, SimulatedDisk, Survival};
use strandline_wal::{Error, Lsn, Wal};

use crate::common::read_back::read;

const OLD_COUNT: u64 = 28;
const NEW_COUNT: u64 = 5;

/// The acknowledgements that a run received.
#[derive(Default)]
struct Progress {
    /// The last acknowledged LSN of the old log.
    old: u64,
    reset_begun: bool,
    reset_done: bool,
    /// The last acknowledged LSN of the new log.
    new: u64,
}

fn payload(is_new: bool, at: u64) -> Vec<u8> {
    let mut payload = vec![u8::from(is_new); 3000];
    payload[..8].copy_from_slice(&at.to_le_bytes());
    payload
}

fn work(disk: &Arc<SimulatedDisk>, first: u64, progress: &mut Progress) -> Result<(), Error> {
    let (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options())?;
    for at in 1..=OLD_COUNT {
        let lsn = wal.append(&payload(false, at))?;
        wal.wait(lsn)?;
        progress.old = at;
        wal.prepare(false)?;
    }
    wal.trim(Lsn(OLD_COUNT / 4));
    progress.reset_begun = true;
    wal.reset(Lsn(first))?;
    progress.reset_done = true;
    assert_eq!((wal.first(), wal.last(), wal.durable()), (Lsn(first), Lsn(first - 1), wal.last()));
    for at in first..first + NEW_COUNT {
        let lsn = wal.append(&payload(true, at))?;
        assert_eq!(lsn, Lsn(at));
        wal.wait(lsn)?;
        progress.new = at;
        wal.prepare(true)?;
    }
    wal.close()
}

fn check(disk: &Arc<SimulatedDisk>, first: u64, progress: &Progress) {
    let (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options()).unwrap();
    // The old log is never empty at the new first LSN, so this identifies the new log.
    let is_new = match progress.reset_done {
        true => true,
        false => progress.reset_begun && (wal.first(), wal.last()) == (Lsn(first), Lsn(first - 1)),
    };
    let (begin, acknowledged) = match is_new {
        true => (first, progress.new.max(first - 1)),
        false => (wal.first().0, progress.old),
    };
    assert_eq!(wal.first().0, begin);
    assert!(wal.last().0 >= acknowledged, "{} after {acknowledged}", wal.last());
    assert!(is_new || begin <= OLD_COUNT / 4 + 1, "the old log begins at {begin}");
    let next = begin + read(&wal, Lsn(begin), |lsn| payload(is_new, lsn)).unwrap().len() as u64;
    assert_eq!(next, wal.last().0 + 1);
    // The log must still accept appends.
    let lsn = write(&wal, &payload(is_new, next));
    assert_eq!(lsn, Lsn(next));
    wal.close().unwrap();
}

#[test]
fn every_fault_at_every_operation_leaves_one_log_or_the_other() {
    // The new log starts beyond the old one, right at its end, or inside it.
    for first in [100, OLD_COUNT + 1, 15] {
        let operations = {
            let disk = SimulatedDisk::new(3);
            work(&disk, first, &mut Progress::default()).unwrap();
            disk.operations()
        };
        let mut runs = 0;
        for fault in Fault::ALL {
            for at in (1..=operations).step_by(stride(7, 3)) {
                for survival in [Survival::NOTHING, Survival::of(500)] {
                    let disk = SimulatedDisk::new(at);
                    disk.set_survival(survival);
                    disk.fail_at(at, fault);
                    let mut progress = Progress::default();
                    let _ = work(&disk, first, &mut progress);
                    disk.clear_faults();
                    if disk.restart().is_none() {
                        disk.power_cut();
                    }
                    check(&disk, first, &progress);
                    disk.power_cut();
                    let (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options()).unwrap();
                    assert!(
                        wal.last().0
                            > progress.new.max(if progress.reset_done { first - 1 } else { 0 })
                    );
                    runs += 1;
                }
            }
        }
        println!("{runs} runs over {operations} operations, first {first}");
    }
}

/// A non-blocking caller makes progress only as the disk completes writes, and never blocks.
#[test]
fn a_log_driven_by_an_event_loop_never_blocks() {
    let disk = SimulatedDisk::new(1);
    let (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options()).unwrap();
    disk.set_stepped(true);
    let mut refused = 0;
    let mut appended = 0;
    for _ in 0..200 {
        match wal.try_append_all(&[&payload(true, appended + 1)]).unwrap() {
            Some(lsn) => {
                appended += 1;
                assert_eq!(lsn, Lsn(appended));
            }
            None => {
                refused += 1;
                disk.complete_one();
            }
        }
        wal.pump().unwrap();
    }
    assert!(refused > 0 && wal.durable() < wal.last());
    while !disk.in_flight().is_empty() {
        disk.complete_one();
        wal.pump().unwrap();
    }
    assert_eq!(wal.durable(), Lsn(appended));
}
