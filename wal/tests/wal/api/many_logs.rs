//! Many logs in one process. No log loses acknowledged records or suffers from another's
//! failure.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier};

use strandline_disk::simulated::{Fault, SimulatedDisk};
use strandline_wal::{Error, Lsn, Options, Wal};

use crate::common::read_back::read;
use crate::common::sweep::extent;
use crate::common::write;

fn options() -> Options {
    Options {
        segment_size: 64 << 10,
        preallocated_segments: 1,
        group_size_max: 8 << 10,
        ..Options::default()
    }
}

fn dir(log: usize) -> PathBuf {
    PathBuf::from(format!("/log-{log}"))
}

fn payload(log: usize, number: u64) -> Vec<u8> {
    format!("record {number} of log {log}").into_bytes()
}

/// Appends a few records per round until an append fails, and returns how many were acknowledged.
/// The barrier keeps all logs in the same round, so that all are active at the crash. One thread
/// schedules the crash after the first round.
fn fill(wal: &Wal, log: usize, rounds: &Barrier, call_for_crash: impl Fn()) -> u64 {
    let mut acknowledged = 0;
    let mut is_healthy = true;
    for round in 0..30 {
        if rounds.wait().is_leader() && round == 1 {
            call_for_crash();
        }
        for _ in 0..3 {
            let record = payload(log, acknowledged + 1);
            let done = wal.append(&record).and_then(|lsn| wal.wait(lsn).map(|()| lsn));
            is_healthy &= done.is_ok();
            match done {
                Ok(lsn) if is_healthy => assert_eq!(lsn, Lsn(acknowledged + 1)),
                _ => break,
            }
            acknowledged += 1;
        }
    }
    acknowledged
}

/// Crashes while many threads are each writing to their own log.
#[test]
fn many_logs_keep_their_acknowledged_records_in_a_crash() {
    let count = extent(30, 120);
    for (seed, crash, stepped) in [
        (1, Fault::PowerCut, true),
        (2, Fault::PowerCut, false),
        (3, Fault::Kill, true),
        (4, Fault::Kill, false),
    ] {
        let disk = SimulatedDisk::new(seed);
        disk.set_stepped(stepped);
        let process = disk.mount();
        let logs: Vec<Wal> = (0..count)
            .map(|log| Wal::open(process.clone(), &dir(log), options()).unwrap().0)
            .collect();
        let rounds = Arc::new(Barrier::new(count));
        let threads: Vec<_> = logs
            .into_iter()
            .enumerate()
            .map(|(log, wal)| {
                let (rounds, disk) = (rounds.clone(), disk.clone());
                let crash = move || disk.fail_at(disk.operations() + 100 * seed, crash);
                std::thread::spawn(move || fill(&wal, log, &rounds, crash))
            })
            .collect();
        let acknowledged: Vec<u64> =
            threads.into_iter().map(|thread| thread.join().unwrap()).collect();
        assert!(acknowledged.iter().all(|count| *count > 0), "{seed}: {acknowledged:?}");
        assert_eq!(disk.restart(), Some(crash), "{seed}");
        disk.set_stepped(false);
        let process = disk.mount();
        for (log, acknowledged) in acknowledged.into_iter().enumerate() {
            let (wal, _) = Wal::open(process.clone(), &dir(log), options()).unwrap();
            let found = read(&wal, Lsn(1), |lsn| payload(log, lsn)).unwrap().len() as u64;
            assert!(found >= acknowledged, "{seed}: log {log} has {found} of {acknowledged}");
            assert!(found <= acknowledged + 1, "{seed}: log {log} has {found}");
        }
    }
}

/// A failed write is rewritten. If the failures continue, they poison only the affected log.
#[test]
fn a_log_whose_file_fails_does_not_hurt_the_others() {
    let disk = SimulatedDisk::new(6);
    disk.set_stepped(true);
    let process = disk.mount();
    let options = Options { background: false, ..options() };
    let logs =
        [0, 1, 2].map(|log| Wal::open(process.clone(), &dir(log), options.clone()).unwrap().0);
    let [broken, one, two] = &logs;
    let submit_all = || {
        for wal in &logs {
            wal.append(b"in flight with the others").unwrap();
        }
        // The first write belongs to the first log.
        logs.iter().for_each(|wal| wal.pump().unwrap());
        assert_eq!(disk.in_flight().len(), 3);
    };
    disk.fail_writes_from(disk.operations() + 1, 1);
    submit_all();
    logs.iter().for_each(|wal| wal.sync().unwrap());
    assert_eq!(logs.each_ref().map(|wal| wal.stats().rewrites), [1, 0, 0]);
    logs.iter().for_each(|wal| wal.prepare(false).unwrap());

    disk.fail_writes_from(disk.operations() + 1, 1);
    submit_all();
    one.sync().unwrap();
    two.sync().unwrap();
    disk.fail_writes_from(disk.operations() + 1, 100);
    let error = broken.sync().unwrap_err();
    assert!(matches!(error, Error::Poisoned { .. }), "{error}");
    disk.clear_faults();
    for wal in [one, two] {
        write(wal, b"still well");
        assert_eq!(wal.stats().rewrites, 0);
        wal.close().unwrap();
    }
}

#[test]
fn logs_are_closed_and_opened_while_others_write() {
    const LOGS: usize = 24;
    for stepped in [true, false] {
        let disk = SimulatedDisk::new(7);
        disk.set_stepped(stepped);
        let process = disk.mount();
        let ends = Arc::new(AtomicBool::new(false));
        let openings = Arc::new(AtomicU64::new(0));
        let writers: Vec<_> = (0..LOGS)
            .map(|log| {
                let (process, ends, openings) = (process.clone(), ends.clone(), openings.clone());
                std::thread::spawn(move || {
                    // Every other log is reopened after a few records.
                    let records = if log % 2 == 0 { 3 } else { u64::MAX };
                    let mut written = 0;
                    while !ends.load(Ordering::Acquire) {
                        let (wal, _) = Wal::open(process.clone(), &dir(log), options()).unwrap();
                        openings.fetch_add(1, Ordering::AcqRel);
                        assert_eq!(wal.last(), Lsn(written));
                        for _ in 0..records {
                            written += 1;
                            write(&wal, &payload(log, written));
                            if ends.load(Ordering::Acquire) {
                                break;
                            }
                            wal.trim(Lsn(written));
                        }
                        wal.close().unwrap();
                    }
                    written
                })
            })
            .collect();
        while openings.load(Ordering::Acquire) < 200 {
            std::thread::yield_now();
        }
        ends.store(true, Ordering::Release);
        for (log, writer) in writers.into_iter().enumerate() {
            let written = writer.join().unwrap();
            assert!(written > 0, "log {log} was starved");
            let (wal, _) = Wal::open(process.clone(), &dir(log), options()).unwrap();
            assert_eq!(wal.last(), Lsn(written));
        }
    }
}
