//! Fails the disk at every operation while callers are waiting. Every caller must get a result,
//! durable records must stay readable, and every acknowledged record must survive a power cut that
//! loses all unsynced data.
//!
//! Each [`Way`] of waiting runs on every `Family` of sync methods that the simulated disk imitates,
//! with one failure (which is rewritten in a new segment), with two (so that the rewrite fails
//! too), and with a permanent failure.
//!
//! `wal.prepare(false)` does the background work of a busy log, such as preallocating and recycling
//! segments. `Survival::of(500)` lets about half of the unsynced changes reach the disk.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::common::model::Family;
use crate::common::*;

const THREADS: usize = 4;
/// The number of records in a run with several callers, which is enough to fill several segments.
const RECORDS: u64 = 48;

/// How callers wait for durability.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    /// One thread waits only for some of its batches, so that several groups are in flight.
    Batches,
    /// Several threads wait for each of their records.
    Threads,
    /// One thread appends without waiting, and another one writes.
    Led,
    /// One thread pumps the log.
    Pumped,
}

/// A log, with the records that it has accepted and the highest LSN that it has acknowledged.
struct Caller {
    wal: Wal,
    appended: Mutex<Contents>,
    acknowledged: AtomicU64,
}

fn payload(number: u64) -> Vec<u8> {
    numbered(number + 1, 200 + 700 * usize::try_from(number % 5).unwrap())
}

/// Asserts that any error is a legitimate result of a disk failure. After an I/O error,
/// preallocating a segment has failed, so an append was rejected without any change.
fn tolerate<T>(result: Result<T>) -> Option<T> {
    let is_known = matches!(result, Ok(_) | Err(Error::Poisoned { .. } | Error::Io { .. }));
    assert!(is_known, "{:?}", result.err());
    result.ok()
}

impl Caller {
    fn append(&self, payloads: Vec<Vec<u8>>) -> Option<Lsn> {
        let last = tolerate(append_each(&self.wal, &payloads))?;
        self.appended.lock().unwrap().extend((0..=last.0).rev().zip(payloads.into_iter().rev()));
        Some(last)
    }

    fn wait(&self, lsn: Lsn) {
        if tolerate(self.wal.wait(lsn)).is_some() {
            self.acknowledged.fetch_max(lsn.0, Ordering::SeqCst);
        }
    }

    fn wait_for_all(&self) {
        for lsn in 1..=self.wal.last().0 {
            self.wait(Lsn(lsn));
        }
    }

    fn batches(&self) {
        let payload = |lsn| numbered(lsn, 100 + 600 * usize::try_from(lsn % 9).unwrap());
        while self.wal.last().0 < 60 {
            let next = self.wal.last().0 + 1;
            let batch = (next..=next + next % 3).map(payload).collect();
            let Some(last) = self.append(batch) else { return };
            if next % 5 > 2 || last.0 >= 60 {
                self.wait(last);
            }
        }
    }

    fn threads(&self) {
        in_threads(THREADS, |thread| {
            let numbers = (thread as u64..RECORDS).step_by(THREADS);
            for lsn in numbers.map_while(|number| self.append(vec![payload(number)])) {
                self.wait(lsn);
            }
        });
    }

    fn led(&self) {
        std::thread::scope(|scope| {
            let leader = scope.spawn(|| tolerate(self.wal.lead()));
            for lsn in (0..RECORDS).filter_map(|number| self.append(vec![payload(number)])) {
                self.wal.request(lsn);
            }

            self.wait_for_all();
            while !leader.is_finished() {
                self.wal.dismiss_leaders();
                std::thread::yield_now();
            }
        });
    }

    fn pumped(&self, disk: &SimulatedDisk) {
        let pump = |rounds| {
            for _ in 0..rounds {
                tolerate(self.wal.pump());
                while disk.complete_one().is_some() {}
            }
        };

        for number in 0..RECORDS {
            if let Some(Some(lsn)) = tolerate(self.wal.try_append_all(&[&payload(number)])) {
                self.appended.lock().unwrap().insert(lsn.0, payload(number));
            }
            if number % 3 == 2 {
                pump(4);
                // There is no background thread to preallocate segments.
                tolerate(self.wal.prepare(false));
            }
        }
        pump(20);
        self.wait_for_all();
    }

    /// Checks the records of `wal` against the appended ones, and returns the last LSN.
    fn check(&self, wal: &Wal) -> u64 {
        let found = contents_from(wal, Lsn(1));
        let appended = self.appended.lock().unwrap();
        for (lsn, payload) in &found {
            assert_eq!(appended.get(lsn), Some(payload), "LSN {lsn}");
        }

        let last = found.len() as u64;
        assert!(last >= self.acknowledged.load(Ordering::SeqCst), "the log ends at {last}");
        last
    }
}

/// Fails `count` writes, starting at the `k`th operation after opening. Returns whether the run
/// reached that operation, and whether the log was poisoned.
fn run(family: Family, way: Way, k: u64, count: u64, survival: Survival) -> (bool, bool) {
    let (disk, options) = family.set_up(k, small());
    disk.set_survival(survival);
    let wal = open(&disk, Options { background: way == Way::Led, ..options.clone() });
    let caller = Caller { wal: wal.clone(), appended: Mutex::default(), acknowledged: 0.into() };

    let at = disk.operations() + k;
    disk.fail_writes_from(at, count);
    match way {
        Way::Batches => caller.batches(),
        Way::Threads => caller.threads(),
        Way::Led => caller.led(),
        Way::Pumped => caller.pumped(&disk),
    }
    let was_injected = disk.operations() >= at;

    assert_eq!(caller.check(&wal), wal.durable().0, "all durable records are readable");
    let is_poisoned = wal.stats().space == Space::Poisoned;
    if is_poisoned {
        assert!(matches!(wal.append(b"more"), Err(Error::Poisoned { .. })), "it stays poisoned");
        for waited in [wal.wait(wal.last()), wal.sync()] {
            assert!(matches!(waited, Err(Error::Poisoned { .. })) || wal.durable() == wal.last());
        }
    }

    disk.clear_faults();
    lose_unsynced(&disk);
    caller.check(&open(&disk, options));
    (was_injected, is_poisoned)
}

/// Fails every `step`th operation. Returns the number of runs, and in how many the log stopped.
fn sweep(family: Family, way: Way, survivals: &[Survival], step: usize) -> (u64, u64) {
    let mut runs = 0;
    let mut stops = 0;
    for count in [1, 2, u64::MAX] {
        for &survival in survivals {
            for k in (1..).step_by(step) {
                let _case = Case(format!("{family:?}, {way:?}, {survival:?}, {count} from {k}"));
                let (was_injected, is_poisoned) =
                    within(TIMEOUT, move || run(family, way, k, count, survival));
                runs += 1;
                stops += u64::from(is_poisoned);
                if !was_injected {
                    break;
                }
            }
        }
    }

    println!("{family:?}, {way:?}: {runs} runs, {stops} stopped, nothing lost, no hangs");
    (runs, stops)
}

/// None, half or all of the failed sectors reach the disk.
#[test]
fn a_failure_of_any_durable_write_loses_nothing() {
    let survivals = [Survival::NOTHING, Survival::of(500), Survival::EVERYTHING];
    for family in Family::ALL {
        let (runs, stops) = sweep(family, Way::Batches, &survivals, extent(5, 1));
        assert!(stops > 0 && stops < runs, "{family:?}");
    }
}

#[test]
fn every_waiter_gets_a_result_after_a_write_failure() {
    for family in Family::ALL {
        for way in [Way::Threads, Way::Led, Way::Pumped] {
            sweep(family, way, &[Survival::NOTHING, Survival::of(500)], stride(13, 3));
        }
    }
}
