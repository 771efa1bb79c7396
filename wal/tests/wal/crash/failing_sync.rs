//! Fails each durable write in turn. Every acknowledged record must survive a power cut that loses
//! all unsynced data, no caller may hang, and durable records must stay readable.
//!
//! The test runs on every disk family, with one failure, two consecutive failures (so that the
//! rewrite fails too) and a permanent failure. None, half or all of the failed sectors reach the
//! disk.
use std::path::Path;
use std::time::Duration;

use strandline_disk::simulated::{SimulatedDisk, Survival};
use strandline_wal::{Error, Lsn, Wal};

use crate::common::read_back::read;
use crate::common::sweep::extent;
use crate::common::{DIR, Family, options, within};

/// A run that takes longer than this is considered hung.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The number of records in a run, which is enough to fill several segments.
const RECORDS: u64 = 60;

fn payload(lsn: u64) -> Vec<u8> {
    vec![u8::try_from(lsn).unwrap(); 100 + 600 * usize::try_from(lsn % 9).unwrap()]
}

/// Reads and checks all records, and returns the last LSN.
fn readable(wal: &Wal) -> u64 {
    read(wal, Lsn(1), payload).unwrap().pop().unwrap_or(0)
}

/// The outcome of one run.
struct Run {
    /// Whether the run reached the `k`th durable write.
    was_injected: bool,
    /// Whether the log was poisoned.
    stopped: bool,
}

/// Fails `count` durable writes and syncs, starting with the `k`th after opening.
fn run(family: Family, k: u64, count: u64, survival: Survival) -> Run {
    let disk = SimulatedDisk::new(k);
    family.set_up(&disk);
    disk.set_survival(survival);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    let mut acknowledged = 0;
    let mut stopped = false;
    let begin = disk.counters().durable_writes;
    let mut armed = false;
    while wal.last().0 < RECORDS {
        if !armed && disk.counters().durable_writes - begin + 1 >= k {
            armed = true;
            disk.fail_writes_from(disk.operations() + 1, count);
        }
        let next = wal.last().0 + 1;
        let payloads: Vec<_> = (next..next + 1 + next % 3).map(payload).collect();
        let slices: Vec<&[u8]> = payloads.iter().map(Vec::as_slice).collect();
        let appended = wal.append_all(&slices);
        // Wait only for some batches, so that several groups are in flight together.
        let waits = next % 5 > 2 || wal.last().0 >= RECORDS;
        match appended.and_then(|lsn| if waits { wal.wait(lsn).map(|()| lsn) } else { Ok(Lsn(0)) })
        {
            Ok(lsn) => acknowledged = lsn.0.max(acknowledged),
            Err(Error::Poisoned { .. }) => {
                stopped = true;
                break;
            }
            // Preallocating a segment failed, so the append was rejected without any change.
            Err(Error::Io { .. }) => break,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(wal.durable().0 >= acknowledged);
    assert_eq!(readable(&wal), wal.durable().0, "all durable records are readable");
    if stopped {
        assert!(
            matches!(wal.append(b"more"), Err(Error::Poisoned { .. })),
            "the log stays poisoned"
        );
        assert!(
            matches!(wal.wait(wal.last()), Err(Error::Poisoned { .. }))
                || wal.durable() == wal.last()
        );
        assert!(matches!(wal.sync(), Err(Error::Poisoned { .. })) || wal.durable() == wal.last());
    }
    disk.clear_faults();
    disk.set_survival(Survival::NOTHING);
    disk.power_cut();
    drop(wal);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options())
        .unwrap_or_else(|error| panic!("{family:?}, {count} from {k}: {error}"));
    let found = readable(&wal);
    assert!(found >= acknowledged, "{family:?}, {count} from {k}: {found} of {acknowledged}");
    Run { was_injected: armed, stopped }
}

#[test]
fn a_failure_of_any_durable_write_loses_nothing() {
    for family in Family::ALL {
        let (mut runs, mut stops) = (0, 0);
        for count in [1, 2, u64::MAX] {
            for survival in [Survival::NOTHING, Survival::of(500), Survival::EVERYTHING] {
                for k in (1..).step_by(extent(5, 1)) {
                    let run = within(TIMEOUT, move || run(family, k, count, survival))
                        .unwrap_or_else(|| panic!("{family:?}, {count} from {k}: a waiter hangs"));
                    runs += 1;
                    stops += u64::from(run.stopped);
                    if !run.was_injected {
                        break;
                    }
                }
            }
        }
        println!("{family:?}: {runs} runs, the log stopped in {stops}, nothing lost, no hangs");
        assert!(stops > 0 && stops < runs);
    }
}
