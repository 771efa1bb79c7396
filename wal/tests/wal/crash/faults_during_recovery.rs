//! A fault during recovery must not lose an acknowledged record.
//!
//! The log has many segments, some of them trimmed, and its process was killed with writes in
//! flight. Every fault is injected at every operation of recovery. The log is then opened again,
//! and a third time after a power cut.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use crate::common::read_back::read;
use crate::common::{DIR, options, write};
use strandline_disk::simulated::{Fault, SimulatedDisk, Survival};
use strandline_wal::{Lsn, Wal};

fn payload(lsn: u64) -> Vec<u8> {
    vec![u8::try_from(lsn % 251).unwrap(); 3000]
}

fn open(disk: &Arc<SimulatedDisk>) -> strandline_wal::Result<Wal> {
    Ok(Wal::open(disk.mount(), Path::new(DIR), options())?.0)
}

/// Returns the disk, the first LSN of the log and the last acknowledged LSN.
fn killed(seed: u64) -> (Arc<SimulatedDisk>, Lsn, Lsn) {
    let disk = SimulatedDisk::new(seed);
    let wal = open(&disk).unwrap();
    let append = |count: u64| {
        for _ in 0..count {
            write(&wal, &payload(wal.last().0 + 1));
            wal.prepare(false).unwrap();
        }
    };
    append(60);
    wal.trim(Lsn(25));
    wal.prepare(false).unwrap();
    append(40);
    disk.set_stepped(true);
    let acknowledged = wal.last();
    let mut last = acknowledged;
    for _ in 0..4 {
        last = wal.append(&payload(last.0 + 1)).unwrap();
        wal.request(last);
        wal.pump().unwrap();
    }
    let first = wal.first();
    disk.kill();
    disk.restart();
    drop(wal);
    disk.set_stepped(false);
    (disk, first, acknowledged)
}

/// Opens the log and returns it with the LSNs that it holds.
fn opened(disk: &Arc<SimulatedDisk>, first: Lsn, case: &str) -> (Wal, Vec<u64>) {
    let wal = open(disk).unwrap_or_else(|error| panic!("{case}: {error}"));
    let found = read(&wal, first, payload).unwrap_or_else(|error| panic!("{case}: {error}"));
    (wal, found)
}

#[test]
fn a_fault_at_any_operation_of_recovery_loses_nothing() {
    let mut failed: BTreeMap<String, u64> = BTreeMap::new();
    for (number, fault) in Fault::ALL.into_iter().enumerate() {
        for stepped in [false, true] {
            let (written, first, acknowledged) = killed(u64::try_from(number).unwrap());
            for at in 1.. {
                let case = format!("{fault:?} at operation {at}, stepped: {stepped}");
                let disk = written.fork(at);
                disk.set_survival(Survival::of(500));
                disk.set_stepped(stepped);
                let end = disk.operations() + at;
                disk.fail_at(end, fault);
                let result = open(&disk);
                let was_injected = disk.operations() >= end;
                *failed.entry(format!("{fault:?}")).or_default() += u64::from(result.is_err());
                drop(result);
                disk.clear_faults();
                match disk.is_down() {
                    true => drop(disk.restart()),
                    false => disk.kill(),
                }
                let (wal, found) = opened(&disk, first, &case);
                let expected: Vec<u64> = (first.0..=acknowledged.0).collect();
                assert!(found.starts_with(&expected), "{case}: {found:?}");
                disk.set_survival(Survival::NOTHING);
                disk.power_cut();
                drop(wal);
                let (_, again) = opened(&disk, first, &case);
                assert_eq!(again, found, "{case}");
                if !was_injected {
                    break;
                }
            }
        }
    }
    // Every kind of fault must have made recovery fail a number of times.
    assert!(failed.values().all(|count| *count > 10), "{failed:?}");
}
