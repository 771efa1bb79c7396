//! Segments start small, grow with the write rate and shrink when the log is idle.
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log. `Survival::of(500)` lets
//! about half of the unsynced changes reach the disk.

use crate::common::*;

const MIN: u64 = 64 << 10;
const MAX: u64 = 1 << 20;
const DATA: Series = Series(|lsn| numbered(lsn, 24_000));

fn options() -> Options {
    Options { segment_size_min: MIN, preallocated_segments: 2, ..fixed_size(MAX) }
}

/// Commits `count` records, and trims all but the last few.
fn churn(wal: &Wal, count: u64) -> Result<()> {
    for _ in 0..count {
        wal.trim(Lsn(DATA.commit(wal)?.0.saturating_sub(3)));
        wal.prepare(false)?;
    }
    Ok(())
}

/// Lets the 10 s pass after which an idle log shrinks, and does its background work.
fn idle(disk: &SimulatedDisk, wal: &Wal) -> Result<()> {
    disk.advance_clock(Duration::from_secs(11));
    wal.prepare(true)
}

/// Returns a log that has grown to the largest segments by committing `count` records.
fn grown(seed: u64, count: u64) -> (Arc<SimulatedDisk>, Wal) {
    let (disk, wal) = create(seed, options());
    churn(&wal, count).unwrap();
    assert_eq!(wal.stats().segment_size, MAX);
    (disk, wal)
}

#[test]
fn a_new_log_with_default_options_takes_one_mebibyte() {
    let (disk, wal) = create(1, Options::default());
    write(&wal, b"one record");
    wait_until("the pool is full", || wal.stats().preallocated_segments == 3);
    wal.close().unwrap();
    assert_eq!(disk.used(), (1 << 20) + BLOCK, "four segments and the watermark");
}

#[test]
fn a_busy_log_reaches_the_largest_size_and_then_only_recycles() {
    let (disk, wal) = grown(1, 200);
    let names = || disk.list(Path::new(DIR)).unwrap();
    let before = names();
    churn(&wal, 300).unwrap();
    assert_eq!(names(), before, "no file is created or removed in the steady state");
}

#[test]
fn an_idle_log_gives_its_space_back() {
    for background in [false, true] {
        let (disk, wal) = create(1, Options { background, ..options() });
        churn(&wal, 100).unwrap();
        assert!(disk.used() >= 4 * MAX);

        wait_until("the log has shrunk", || {
            disk.advance_clock(Duration::from_secs(11));
            if !background {
                wal.prepare(true).unwrap();
            }
            if wal.stats().segments_in_use > 1 {
                wal.trim(wal.last());
            }
            disk.used() <= 8 * MIN
        });
        churn(&wal, 100).unwrap();
        assert_eq!(wal.stats().segment_size, MAX, "it grows again");
    }
}

/// Every sealed segment holds a file descriptor.
#[test]
fn a_slow_log_that_is_never_trimmed_does_not_accumulate_small_files() {
    let (disk, wal) = create(1, options());
    for _ in 0..300 {
        DATA.write(&wal, 1);
        idle(&disk, &wal).unwrap();
    }
    assert_eq!(wal.stats().segment_size, MAX);
    assert!(wal.stats().segments_in_use <= 24, "{:?}", wal.stats());
}

#[test]
fn a_new_log_accepts_the_largest_record_and_a_large_batch() {
    let largest = vec![7; options().payload_len_max()];
    let batch = vec![&largest[..1000]; 3000];
    for payloads in [&[&largest[..]][..], &batch] {
        for background in [false, true] {
            for is_blocking in [false, true] {
                let (_, wal) = create(1, Options { background, ..options() });
                // A pending record must not hold up the resize.
                wal.append(b"pending").unwrap();
                wal.wait(append_by(&wal, payloads, is_blocking)).unwrap();
                assert_eq!(read_one(&wal, wal.last().0).unwrap(), payloads[0]);
            }
        }
    }
}

#[test]
fn a_reserved_append_is_accepted_and_the_hook_announces_the_space() {
    let (_, wal) = create(1, Options { background: true, ..options() });
    let (sender, woken) = std::sync::mpsc::channel();
    wal.set_hook(Box::new(move |_| _ = sender.send(())));
    for len in [500 << 10, options().payload_len_max(), 10, 900 << 10] {
        while !wal.reserve(1, len) {
            woken.recv_timeout(TIMEOUT).expect("the hook is called");
        }
        assert!(wal.try_append_all(&[&vec![7; len]]).unwrap().is_some(), "{len} bytes");
        wal.pump().unwrap();
    }
}

#[test]
fn a_disk_too_small_for_larger_segments_is_not_reported_as_full() {
    let (disk, wal) = create(1, options());
    disk.set_capacity(Some(10 * MIN));
    churn(&wal, 200).unwrap();
    assert_eq!((wal.stats().segment_size, wal.stats().space), (MIN, Space::Normal));

    // A record that needs the larger segments is refused before it is accepted.
    let large = vec![7; 200 << 10];
    assert!(matches!(wal.append(&large), Err(Error::Full { .. })));
    assert!(matches!(wal.try_append_all(&[&large]), Err(Error::Full { .. })));
    assert_eq!(DATA.commit(&wal).unwrap(), Lsn(201));
    disk.set_capacity(None);
    write(&wal, &large);
}

/// Regression test: trimmed segments of an earlier size waited for a header, the header waited for
/// the next trim, and that trim waited for a flush that needed their space.
#[test]
fn a_full_log_frees_its_trimmed_segments_without_another_trim() {
    for appends in [0, 1] {
        let (disk, wal) = create(1, options());
        while wal.stats().segments_in_use < 14 {
            disk.advance_clock(Duration::from_secs(5));
            DATA.write(&wal, 1);
        }
        let in_small_segments = wal.last();
        write(&wal, &vec![7; 100 << 10]);
        assert_eq!(wal.stats().segment_size, 4 * MIN);

        disk.set_capacity(Some(disk.used()));
        assert!(DATA.fill(&wal).is_full());
        wal.trim(in_small_segments);
        let last = wal.last();

        DATA.write(&wal, appends);
        let _ = wal.prepare(appends == 0);
        assert_eq!(wal.stats().segments_held, 0);
        assert!(wal.stats().preallocated_segments > 0, "the reserve segment is restored");
        assert_eq!(wal.durable().0, last.0 + appends);
    }
}

#[test]
fn a_log_of_large_fixed_segments_opens_and_shrinks() {
    let disk = SimulatedDisk::new(1);
    churn(&open(&disk, fixed_size(MAX)), 10).unwrap();
    let wal = open(&disk, options());
    assert_eq!(wal.stats().segment_size, MAX);
    idle(&disk, &wal).unwrap();
    assert_eq!(wal.stats().segment_size, MIN);
    assert_eq!(DATA.read(&wal, 1).unwrap(), 10);
}

/// Grows and shrinks a log twice, and returns the sizes that it went through. `acknowledged` is the
/// last acknowledged LSN.
fn grow_and_shrink(disk: &SimulatedDisk, acknowledged: &mut u64) -> Result<Vec<u64>> {
    let (wal, _) = recover(disk, Options { segment_size: 4 * MIN, ..options() })?;
    let mut sizes = Vec::new();
    for _ in 0..2 {
        let written = churn(&wal, 14);
        *acknowledged = wal.durable().0;
        written?;
        sizes.push(wal.stats().segment_size);

        for _ in 0..2 {
            wal.trim(Lsn(wal.last().0 - 3));
            idle(disk, &wal)?;
        }
        sizes.push(wal.stats().segment_size);
    }
    Ok(sizes)
}

/// The workload retires recycled segments whose trim no header has recorded yet. Removing those too
/// early would leave a hole in the log.
#[test]
fn every_fault_at_every_operation_of_growing_and_shrinking() {
    at_every_operation(&Fault::ALL, stride(3, 1), |injection| {
        let disk = SimulatedDisk::new(injection.at);
        disk.set_survival(Survival::of(500));
        let mut acknowledged = 0;
        let sizes = injection.run(&disk, || grow_and_shrink(&disk, &mut acknowledged));
        assert!(injection.was_reached() || sizes.unwrap() == [4 * MIN, MIN, 4 * MIN, MIN]);
        reboot(&disk);

        let wal = open(&disk, options());
        assert!(wal.first().0 <= acknowledged.saturating_sub(3) + 1);
        assert!(wal.last().0 >= acknowledged);
        DATA.assert_intact(&wal, wal.first().0);
        churn(&wal, 3).unwrap();
    });
}

#[test]
fn a_log_that_is_no_longer_needed_shrinks_to_two_small_segments_when_it_closes() {
    let (disk, wal) = grown(1, 80);
    wal.shrink_and_close(Lsn(80)).unwrap();
    assert!(disk.used() < 3 * MIN, "{:?}", disk.files());

    disk.power_cut();
    let (wal, recovery) = recover(&disk, options()).unwrap();
    assert_eq!((recovery.closed, wal.first(), wal.last()), (true, Lsn(81), Lsn(80)));
}

#[test]
fn a_fault_while_a_closing_log_shrinks_loses_nothing() {
    let faults = [Fault::PowerCut, Fault::Kill, Fault::Eio, Fault::Enospc];
    for unneeded in [Lsn(80), Lsn(77)] {
        let _case = Case(format!("unneeded up to {unneeded}"));
        at_every_operation(&faults, stride(3, 1), |injection| {
            let (disk, wal) = grown(injection.at, 80);
            disk.set_survival(Survival::of(500));
            let _ = injection.run(&disk, || wal.shrink_and_close(unneeded));
            reboot(&disk);

            let wal = open(&disk, options());
            assert!(wal.first() <= unneeded.next() && wal.last() == Lsn(80));
            DATA.assert_intact(&wal, wal.first().0);
        });
    }
}
