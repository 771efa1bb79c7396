//! Injects every fault at every operation of recovery, of a reset and of repeated truncations.
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log. On a *stepped* disk, a write
//! stays in flight until the test completes it or waits for it. `Survival::of(500)` lets about half
//! of the unsynced changes reach the disk.

use std::collections::BTreeMap;

use crate::common::*;

const OLD: Series = Series(|lsn| numbered(lsn, 3000));
/// The records after a reset, which differ from the old ones at the same LSNs.
const NEW: Series = Series(|lsn| numbered(!lsn, 3000));

/// Writes a log of many segments, some of them trimmed, and kills its process with writes in
/// flight. Returns the disk and the first LSN of the log. The last acknowledged LSN is 100.
fn killed(seed: u64) -> (Arc<SimulatedDisk>, u64) {
    let (disk, wal) = create(seed, small());
    for lsn in 1..=100 {
        OLD.write(&wal, 1);
        if lsn == 60 {
            wal.trim(Lsn(25));
        }
        wal.prepare(false).unwrap();
    }

    disk.set_stepped(true);
    for _ in 0..4 {
        wal.request(OLD.append(&wal, 1).unwrap());
        wal.pump().unwrap();
    }
    disk.kill();
    (disk, wal.first().0)
}

/// After the fault the log is opened again, and a third time after a power cut.
#[test]
fn a_fault_at_any_operation_of_recovery_loses_nothing() {
    let mut failures = BTreeMap::new();
    for (seed, fault) in (0..).zip(Fault::ALL) {
        let (written, first) = killed(seed);
        for is_stepped in [false, true] {
            let _case = Case(format!("stepped: {is_stepped}"));
            at_every_operation(&[fault], 1, |injection| {
                let disk = written.fork(injection.at);
                disk.set_survival(Survival::of(500));
                disk.set_stepped(is_stepped);
                let has_failed = injection.run(&disk, || recover(&disk, small())).is_err();
                *failures.entry(fault).or_insert(0) += u64::from(has_failed);
                if disk.restart().is_none() {
                    disk.kill();
                }

                let wal = open(&disk, small());
                let last = OLD.read(&wal, first).unwrap();
                assert!(last >= 100, "the log ends at {last}");

                lose_unsynced(&disk);
                assert_eq!(OLD.read(&open(&disk, small()), first).unwrap(), last);
            });
        }
    }
    // Every kind of fault must have made recovery fail a number of times.
    assert!(failures.values().all(|count| *count > 10), "{failures:?}");
}

const OLD_COUNT: u64 = 28;

/// The acknowledgements that a run with a reset received.
#[derive(Default)]
struct Progress {
    /// The last acknowledged LSN of the old log.
    old: u64,
    reset_begun: bool,
    /// The last acknowledged LSN of the new log, once the reset is done.
    new: Option<u64>,
}

/// Fills some segments, resets the log to `first` and appends again.
fn reset(disk: &SimulatedDisk, first: u64, progress: &mut Progress) -> Result<()> {
    let (wal, _) = recover(disk, small())?;
    for _ in 0..OLD_COUNT {
        progress.old = OLD.commit(&wal)?.0;
        wal.prepare(false)?;
    }
    wal.trim(Lsn(OLD_COUNT / 4));

    progress.reset_begun = true;
    wal.reset(Lsn(first))?;
    progress.new = Some(first - 1);
    assert_eq!((wal.first(), wal.last(), wal.durable()), (Lsn(first), Lsn(first - 1), wal.last()));

    for lsn in first..first + 5 {
        assert_eq!(NEW.commit(&wal)?, Lsn(lsn));
        progress.new = Some(lsn);
        wal.prepare(true)?;
    }
    wal.close()
}

/// Checks that the disk holds either the old log or the new one, with all its acknowledged records.
fn check_reset(disk: &SimulatedDisk, first: u64, progress: &Progress) {
    let wal = open(disk, small());
    // The old log is never empty at the new first LSN, so this identifies the new log.
    let is_empty = (wal.first(), wal.last()) == (Lsn(first), Lsn(first - 1));
    let (series, acknowledged) = if progress.new.is_some() || (progress.reset_begun && is_empty) {
        assert_eq!(wal.first().0, first);
        (NEW, progress.new.unwrap_or(first - 1))
    } else {
        assert!(wal.first().0 <= OLD_COUNT / 4 + 1, "the old log begins at {}", wal.first());
        (OLD, progress.old)
    };
    let last = wal.last();
    assert!(last.0 >= acknowledged, "{last} after {acknowledged}");
    series.assert_intact(&wal, wal.first().0);

    // The log must still accept appends.
    assert_eq!(series.commit(&wal).unwrap(), last.next());
    wal.close().unwrap();
    disk.power_cut();
    assert!(open(disk, small()).last() > last);
}

/// Resetting a log after a snapshot is atomic.
#[test]
fn an_interrupted_reset_leaves_one_log_or_the_other() {
    // The new log starts beyond the old one, right at its end, or inside it.
    for first in [100, OLD_COUNT + 1, 15] {
        for survival in [Survival::NOTHING, Survival::of(500)] {
            let _case = Case(format!("reset to {first}, {survival:?}"));
            at_every_operation(&Fault::ALL, stride(7, 3), |injection| {
                let disk = SimulatedDisk::new(injection.at);
                disk.set_survival(survival);
                let mut progress = Progress::default();
                let ended = injection.run(&disk, || reset(&disk, first, &mut progress));
                assert!(ended.is_ok() || injection.was_reached(), "{ended:?}");

                reboot(&disk);
                check_reset(&disk, first, &progress);
            });
        }
    }
}

/// The files of dropped records must stay as long as a crash can bring those records back.
#[test]
fn truncated_segments_come_back_whole_or_not_at_all() {
    let cases = [
        (Survival::NOTHING, [Fault::PowerCut, Fault::Kill]),
        (Survival::of(500), [Fault::PowerCut, Fault::Eio]),
    ];
    for (survival, faults) in cases {
        let _case = Case(format!("{survival:?}"));
        at_every_operation(&faults, 1, |injection| {
            let disk = SimulatedDisk::new(injection.at);
            disk.set_survival(survival);
            // The fill byte of the last acknowledged record, and of the last accepted one.
            let mut acknowledged = 0;
            let mut taken = 0;

            let _ = injection.run(&disk, || -> Result<()> {
                let (wal, _) = recover(&disk, fixed_size(64 << 10))?;
                commit(&wal, &[1; 40_000])?;
                acknowledged = 1;
                for byte in 2..9 {
                    taken = byte;
                    // The first round drops more segments than the pool accepts.
                    for _ in 0..if byte == 2 { 6 } else { 2 } {
                        commit(&wal, &[byte; 40_000])?;
                    }
                    acknowledged = byte;
                    wal.truncate(Lsn(1))?;
                    wal.prepare(false)?;
                }
                Ok(())
            });
            reboot(&disk);

            let found = contents(&open(&disk, fixed_size(64 << 10)));
            let mut bytes = found.values().map(|payload| payload[0]);

            // The first record is never truncated. No other may be older than the last acknowledged
            // ones, whose commit made the earlier truncations durable.
            assert!(bytes.next() == Some(1) || acknowledged == 0);
            assert!(bytes.all(|byte| (acknowledged..=taken).contains(&byte)));
        });
    }
}
