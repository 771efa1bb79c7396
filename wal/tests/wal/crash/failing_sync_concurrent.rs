//! Fails the disk at every operation while many callers are waiting. Every caller must get a
//! result, and every acknowledged record must survive a power cut that loses all unsynced data.
//!
//! The callers are blocking threads, a dedicated commit thread, or a single thread that pumps the log. Each runs on
//! every disk family, with one failure (which is rewritten in a new segment), with two, and with a
//! permanent failure (which poisons the log).
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use strandline_disk::simulated::{SimulatedDisk, Survival};
use strandline_wal::{Error, Lsn, Options, Wal};

use crate::common::read_back::contents_from;
use crate::common::sweep::stride;
use crate::common::{DIR, Family, options, within};

/// A run that takes longer than this is considered hung.
const TIMEOUT: Duration = Duration::from_secs(120);
const THREADS: u8 = 4;
const RECORDS: u8 = 12;

/// How callers wait for durability.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Threads,
    Led,
    Pumped,
}

/// The appended records and the highest acknowledged LSN.
#[derive(Default)]
struct History {
    appended: BTreeMap<u64, Vec<u8>>,
    acknowledged: u64,
}

fn payload(thread: u8, number: u8) -> Vec<u8> {
    vec![thread * RECORDS + number + 1; 200 + 700 * usize::from(number % 5)]
}

/// Asserts that this error is a legitimate result of a disk failure.
fn expected(error: &Error) {
    let is_known = matches!(error, Error::Poisoned { .. } | Error::Io { .. } | Error::Full { .. });
    assert!(is_known, "{error}");
}

fn threads(wal: &Wal) -> History {
    let workers: Vec<_> = (0..THREADS)
        .map(|thread| {
            let wal = wal.clone();
            std::thread::spawn(move || {
                let mut history = History::default();
                for number in 0..RECORDS {
                    let payload = payload(thread, number);
                    let lsn = match wal.append(&payload) {
                        Ok(lsn) => lsn,
                        Err(error) => {
                            expected(&error);
                            break;
                        }
                    };
                    history.appended.insert(lsn.0, payload);
                    match wal.wait(lsn) {
                        Ok(()) => history.acknowledged = history.acknowledged.max(lsn.0),
                        Err(error) => expected(&error),
                    }
                }
                history
            })
        })
        .collect();
    let mut all = History::default();
    for worker in workers {
        let history = worker.join().unwrap();
        all.appended.extend(history.appended);
        all.acknowledged = all.acknowledged.max(history.acknowledged);
    }
    all
}

/// One thread appends without waiting, and another one writes.
fn led(wal: &Wal) -> History {
    let mut history = History::default();
    std::thread::scope(|scope| {
        let leader = scope.spawn(|| wal.lead().unwrap_or_else(|error| expected(&error)));
        for (thread, number) in all_records() {
            let payload = payload(thread, number);
            match wal.append(&payload) {
                Ok(lsn) => {
                    history.appended.insert(lsn.0, payload);
                    wal.request(lsn);
                }
                Err(error) => expected(&error),
            }
        }

        wait_for_all(wal, &mut history);
        while !leader.is_finished() {
            wal.dismiss_leaders();
            std::thread::yield_now();
        }
    });
    history
}

fn wait_for_all(wal: &Wal, history: &mut History) {
    for lsn in history.appended.keys() {
        match wal.wait(Lsn(*lsn)) {
            Ok(()) => history.acknowledged = *lsn,
            Err(error) => expected(&error),
        }
    }
}

fn pumped(wal: &Wal, disk: &SimulatedDisk) -> History {
    let mut history = History::default();
    for (thread, number) in all_records() {
        let payload = payload(thread, number);
        match wal.try_append_all(&[&payload]) {
            Ok(Some(lsn)) => {
                history.appended.insert(lsn.0, payload);
            }
            Ok(None) => {}
            Err(error) => expected(&error),
        }
        if number % 3 == 2 {
            for _ in 0..4 {
                wal.pump().unwrap_or_else(|error| expected(&error));
                while disk.complete_one().is_some() {}
            }
            // There is no background thread to preallocate segments.
            wal.prepare(false).unwrap_or_else(|error| expected(&error));
        }
    }
    for _ in 0..20 {
        wal.pump().unwrap_or_else(|error| expected(&error));
        while disk.complete_one().is_some() {}
    }
    wait_for_all(wal, &mut history);
    history
}

fn all_records() -> impl Iterator<Item = (u8, u8)> {
    (0..THREADS).flat_map(|thread| (0..RECORDS).map(move |number| (thread, number)))
}

/// Fails `count` writes, starting at the `k`th operation after opening. Returns whether the run
/// reached that operation.
fn run(family: Family, way: Way, k: u64, count: u64, survival: Survival) -> bool {
    let disk = SimulatedDisk::new(k);
    family.set_up(&disk);
    disk.set_survival(survival);
    let options = Options { background: way == Way::Led, ..options() };
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options).unwrap();
    let at = disk.operations() + k;
    disk.fail_writes_from(at, count);
    let history = match way {
        Way::Threads => threads(&wal),
        Way::Led => led(&wal),
        Way::Pumped => pumped(&wal, &disk),
    };
    let was_injected = disk.operations() >= at;
    assert!(wal.durable().0 >= history.acknowledged);
    disk.clear_faults();
    disk.set_survival(Survival::NOTHING);
    disk.power_cut();
    drop(wal);
    let what = format!("{family:?}, {way:?}, {count} from {k}");
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), self::options())
        .unwrap_or_else(|error| panic!("{what}: {error}"));
    let mut last = 0;
    for (lsn, payload) in contents_from(&wal, Lsn(1)) {
        assert_eq!(history.appended.get(&lsn), Some(&payload), "{what}: LSN {lsn}");
        last = lsn;
    }
    assert!(last >= history.acknowledged, "{what}: {last} of {}", history.acknowledged);
    was_injected
}

#[test]
fn every_waiter_gets_a_result_after_a_write_failure() {
    for family in Family::ALL {
        for way in [Way::Threads, Way::Led, Way::Pumped] {
            let mut runs = 0;
            for count in [1, 2, u64::MAX] {
                for survival in [Survival::NOTHING, Survival::of(500)] {
                    let stride = stride(13, 3);
                    for k in (1..).step_by(stride) {
                        let was_injected =
                            within(TIMEOUT, move || run(family, way, k, count, survival))
                                .unwrap_or_else(|| {
                                    panic!("{family:?}, {way:?}, {count} from {k}: a waiter hangs")
                                });
                        runs += 1;
                        if !was_injected {
                            break;
                        }
                    }
                }
            }
            println!("{family:?}, {way:?}: {runs} runs, nothing lost, no hangs");
        }
    }
}
