//! Many logs in one process. No log loses acknowledged records or suffers from another's
//! failure.
//!
//! `wal.prepare(false)` does the background work of a busy log, such as preallocating and recycling
//! segments. `fail_writes_from(0, n)` fails the next `n` durable writes or syncs. On a *stepped*
//! disk, a write stays in flight until the test completes it or waits for it.

use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::common::*;

fn options() -> Options {
    Options { group_size_max: 8 << 10, background: true, ..fixed_size(64 << 10) }
}

fn open_log(disk: &SimulatedDisk, log: usize, options: Options) -> Wal {
    let options = Options { new_log_id: log as u64, ..options };
    Wal::open(disk.mount(), Path::new(&format!("/log-{log}")), options).unwrap().0
}

fn payload(log: usize, number: u64) -> Vec<u8> {
    format!("record {number} of log {log}").into_bytes()
}

/// Appends a few records per round until an append fails, and returns how many were acknowledged.
/// The barrier keeps all logs in the same round, so that all are active at the crash. One thread
/// schedules the crash after the first round.
fn fill(wal: &Wal, log: usize, rounds: &Barrier, call_for_crash: impl Fn()) -> u64 {
    let mut acknowledged = 0;
    for round in 0..30 {
        if rounds.wait().is_leader() && round == 1 {
            call_for_crash();
        }
        for _ in 0..3 {
            let Ok(lsn) = commit(wal, &payload(log, acknowledged + 1)) else { break };
            acknowledged += 1;
            assert_eq!(lsn, Lsn(acknowledged));
        }
    }
    acknowledged
}

/// Crashes while many threads are each writing to their own log.
#[test]
fn many_logs_keep_their_acknowledged_records_in_a_crash() {
    let count = extent(30, 120);
    for (seed, crash) in (1..).zip([Fault::PowerCut, Fault::PowerCut, Fault::Kill, Fault::Kill]) {
        let disk = SimulatedDisk::new(seed);
        disk.set_stepped(seed % 2 == 1);
        let logs: Vec<Wal> = (0..count).map(|log| open_log(&disk, log, options())).collect();
        let rounds = Barrier::new(count);
        let call_for_crash = || disk.fail_at(disk.operations() + 100 * seed, crash);
        let acknowledged = in_threads(count, |log| fill(&logs[log], log, &rounds, call_for_crash));
        assert_eq!(disk.restart(), Some(crash), "seed {seed}");

        disk.set_stepped(false);
        for (log, acknowledged) in acknowledged.into_iter().enumerate() {
            let _case = Case(format!("seed {seed}, log {log} with {acknowledged} acknowledged"));
            let found = contents_from(&open_log(&disk, log, options()), Lsn(1));
            assert!(found.iter().all(|(lsn, found)| *found == payload(log, *lsn)));
            assert!(acknowledged > 0);

            // The one record that was in flight at the crash may have survived too.
            assert!((acknowledged..=acknowledged + 1).contains(&(found.len() as u64)));
        }
    }
}

/// A failed write is rewritten. If the failures continue, they poison only the affected log.
#[test]
fn a_log_whose_file_fails_does_not_hurt_the_others() {
    let disk = SimulatedDisk::new(6);
    disk.set_stepped(true);
    let logs = [0, 1, 2].map(|log| open_log(&disk, log, fixed_size(64 << 10)));
    let [broken, one, two] = &logs;
    let submit_all = || {
        // The first write belongs to the first log.
        disk.fail_writes_from(0, 1);
        for wal in &logs {
            wal.append(b"in flight with the others").unwrap();
            wal.pump().unwrap();
        }
        assert_eq!(disk.in_flight().len(), 3);
    };

    submit_all();
    for wal in &logs {
        wal.sync().unwrap();
    }
    assert_eq!(logs.each_ref().map(|wal| wal.stats().rewrites), [1, 0, 0]);
    for wal in &logs {
        wal.prepare(false).unwrap();
    }

    submit_all();
    one.sync().unwrap();
    two.sync().unwrap();
    disk.fail_writes_from(0, 100);
    assert!(matches!(broken.sync(), Err(Error::Poisoned { .. })));

    disk.clear_faults();
    for wal in [one, two] {
        write(wal, b"still well");
        assert_eq!(wal.stats().rewrites, 0);
        wal.close().unwrap();
    }
}

#[test]
fn logs_are_closed_and_opened_while_others_write() {
    for is_stepped in [true, false] {
        let disk = SimulatedDisk::new(7);
        disk.set_stepped(is_stepped);
        let openings = AtomicU64::new(0);

        let written = in_threads(24, |log| {
            let mut wal = open_log(&disk, log, options());
            let mut written = 0;
            while written == 0 || openings.load(Ordering::Acquire) < 200 {
                written += 1;
                wal.trim(write(&wal, &payload(log, written)));

                // Every other log is reopened after a few records.
                if log % 2 == 0 && written % 3 == 0 {
                    wal.close().unwrap();
                    wal = open_log(&disk, log, options());
                    assert_eq!(wal.last(), Lsn(written));
                    openings.fetch_add(1, Ordering::AcqRel);
                }
            }
            wal.close().unwrap();
            written
        });

        for (log, written) in written.into_iter().enumerate() {
            assert_eq!(open_log(&disk, log, options()).last(), Lsn(written), "log {log}");
        }
    }
}
