//! Segments start small, grow with the write rate and shrink when the log is idle.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use strandline_disk::RealDisk;
use strandline_disk::simulated::{Fault, SimulatedDisk, Survival};
use strandline_wal::{Error, Lsn, Options, Result, Space, Wal};

use crate::common::DIR;
use crate::common::read_back::read;
use crate::common::sweep::stride;

const MIN: u64 = 64 << 10;
const MAX: u64 = 1 << 20;

fn options() -> Options {
    Options { segment_size: MAX, segment_size_min: MIN, background: false, ..Options::default() }
}

fn open(disk: &SimulatedDisk, options: Options) -> Result<Wal> {
    Ok(Wal::open(disk.mount(), Path::new(DIR), options)?.0)
}

fn payload(lsn: u64) -> Vec<u8> {
    lsn.to_le_bytes().repeat(3000)
}

/// Commits `count` records of 24 KB, and trims all but the last few.
fn write(wal: &Wal, count: u64) -> Result<()> {
    for _ in 0..count {
        let lsn = wal.append(&payload(wal.last().0 + 1))?;
        wal.wait(lsn)?;
        wal.trim(Lsn(lsn.0.saturating_sub(3)));
        wal.prepare(false)?;
    }
    Ok(())
}

fn idle(disk: &SimulatedDisk, wal: &Wal) -> Result<()> {
    disk.advance_clock(Duration::from_secs(11));
    wal.prepare(true)
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_secs(120), "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn a_new_log_with_default_options_takes_one_mebibyte() {
    let disk = SimulatedDisk::new(1);
    let wal = open(&disk, Options::default()).unwrap();
    wal.wait(wal.append(b"one record").unwrap()).unwrap();
    wait_until("the pool is full", || wal.stats().preallocated_segments == 3);
    wal.close().unwrap();
    assert_eq!(disk.used(), 1 << 20);
}

#[test]
fn a_busy_log_reaches_the_largest_size_and_then_only_recycles() {
    let disk = SimulatedDisk::new(1);
    let wal = open(&disk, options()).unwrap();
    write(&wal, 200).unwrap();
    assert_eq!(wal.stats().segment_size, MAX);
    let names = || disk.files().into_iter().map(|file| file.path).collect::<Vec<_>>();
    let before = names();
    write(&wal, 300).unwrap();
    assert_eq!(names(), before, "no file is created or removed in the steady state");
}

#[test]
fn an_idle_log_gives_its_space_back() {
    for background in [false, true] {
        let disk = SimulatedDisk::new(1);
        let wal = open(&disk, Options { background, ..options() }).unwrap();
        write(&wal, 100).unwrap();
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
        write(&wal, 100).unwrap();
        assert_eq!(wal.stats().segment_size, MAX, "it grows again");
    }
}

/// Every sealed segment holds a file descriptor.
#[test]
fn a_slow_log_that_is_never_trimmed_does_not_accumulate_small_files() {
    let disk = SimulatedDisk::new(1);
    let wal = open(&disk, options()).unwrap();
    for lsn in 1..=300 {
        wal.wait(wal.append(&payload(lsn)).unwrap()).unwrap();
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
        for (background, is_blocking) in
            [(false, false), (false, true), (true, false), (true, true)]
        {
            let wal = open(&SimulatedDisk::new(1), Options { background, ..options() }).unwrap();
            // A pending record must not hold up the resize.
            wal.append(b"pending").unwrap();
            match is_blocking {
                true => drop(wal.append_all(payloads).unwrap()),
                false => wait_until("the append is accepted", || {
                    let accepted = wal.try_append_all(payloads).unwrap().is_some();
                    wal.pump().unwrap();
                    accepted
                }),
            }
            wal.sync().unwrap();
            let records = wal.reader(wal.last()).next_records().unwrap().unwrap();
            assert_eq!(records.iter().last().unwrap().unwrap().1.payload, payloads[0]);
        }
    }
}

#[test]
fn an_event_loop_is_woken_when_the_larger_segments_are_ready() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::open(dir.path(), None).unwrap());
    let options = Options { background: true, events: true, ..options() };
    let (wal, _) = Wal::open(disk, dir.path(), options).unwrap();
    let record = vec![7; 500 << 10];
    while wal.try_append_all(&[&record]).unwrap().is_none() {
        let fd = wal.completion_fd().unwrap();
        let mut fds = [rustix::event::PollFd::new(&fd, rustix::event::PollFlags::IN)];
        let timeout = rustix::event::Timespec { tv_sec: 120, tv_nsec: 0 };
        assert_eq!(rustix::event::poll(&mut fds, Some(&timeout)), Ok(1), "the loop is woken");
        wal.pump().unwrap();
    }
    wal.close().unwrap();
}

#[test]
fn a_reserved_append_is_accepted_and_the_hook_announces_the_space() {
    let wal = open(&SimulatedDisk::new(1), Options { background: true, ..options() }).unwrap();
    let (sender, woken) = std::sync::mpsc::channel();
    wal.set_hook(Box::new(move |_| _ = sender.send(())));
    for len in [500 << 10, options().payload_len_max(), 10, 900 << 10] {
        while !wal.reserve(1, len) {
            woken.recv_timeout(Duration::from_secs(120)).expect("the hook is called");
        }
        assert!(wal.try_append_all(&[&vec![7; len]]).unwrap().is_some(), "{len} bytes");
        wal.pump().unwrap();
    }
}

#[test]
fn a_disk_too_small_for_larger_segments_is_not_reported_as_full() {
    let disk = SimulatedDisk::new(1);
    disk.set_capacity(Some(10 * MIN));
    let wal = open(&disk, options()).unwrap();
    write(&wal, 200).unwrap();
    assert_eq!((wal.stats().segment_size, wal.stats().space), (MIN, Space::Normal));

    // A record that needs the larger segments is refused before it is accepted.
    let (last, large) = (wal.last(), vec![7; 200 << 10]);
    assert!(matches!(wal.append(&large), Err(Error::Full { .. })));
    assert!(matches!(wal.try_append_all(&[&large]), Err(Error::Full { .. })));
    assert_eq!(wal.last(), last);
    wal.wait(wal.append(&payload(last.0 + 1)).unwrap()).unwrap();
    disk.set_capacity(None);
    wal.wait(wal.append(&large).unwrap()).unwrap();
}

/// Regression test: trimmed segments of an earlier size waited for a header, the header waited for
/// the next trim, and that trim waited for a flush that needed their space.
#[test]
fn a_full_log_frees_its_trimmed_segments_without_another_trim() {
    for is_appending in [false, true] {
        let disk = SimulatedDisk::new(1);
        let wal = open(&disk, options()).unwrap();
        while wal.stats().segments_in_use < 14 {
            disk.advance_clock(Duration::from_secs(5));
            wal.wait(wal.append(&payload(0)).unwrap()).unwrap();
        }
        let in_small_segments = wal.last();
        wal.wait(wal.append(&vec![7; 100 << 10]).unwrap()).unwrap();
        assert_eq!(wal.stats().segment_size, 4 * MIN);

        disk.set_capacity(Some(disk.used()));
        while let Ok(lsn) = wal.append(&payload(0)) {
            wal.wait(lsn).unwrap();
        }
        wal.trim(in_small_segments);
        let last = wal.last();

        if is_appending {
            wal.wait(wal.append(&payload(0)).unwrap()).unwrap();
        }
        let _ = wal.prepare(!is_appending);
        assert_eq!(wal.stats().segments_held, 0);
        assert!(wal.stats().preallocated_segments > 0, "the reserve segment is restored");
        assert_eq!(wal.durable().0, last.0 + u64::from(is_appending));
    }
}

#[test]
fn a_log_of_large_fixed_segments_opens_and_shrinks() {
    let disk = SimulatedDisk::new(1);
    write(&open(&disk, Options { segment_size_min: MAX, ..options() }).unwrap(), 10).unwrap();
    let wal = open(&disk, options()).unwrap();
    assert_eq!(wal.stats().segment_size, MAX);
    idle(&disk, &wal).unwrap();
    assert_eq!(wal.stats().segment_size, MIN);
    assert!(read(&wal, Lsn(1), payload).unwrap().into_iter().eq(1..=10));
}

/// The workload retires recycled segments whose trim no header has recorded yet. Removing those too
/// early would leave a hole in the log.
#[test]
fn every_fault_at_every_operation_of_growing_and_shrinking() {
    // Returns the sizes that it went through. `acknowledged` is the last acknowledged LSN.
    let workload = |disk: &SimulatedDisk, acknowledged: &mut Lsn| -> Result<Vec<u64>> {
        let wal = open(disk, Options { segment_size: 4 * MIN, ..options() })?;
        let mut sizes = Vec::new();
        for _ in 0..2 {
            let written = write(&wal, 14);
            *acknowledged = wal.durable();
            written?;
            sizes.push(wal.stats().segment_size);
            for _ in 0..2 {
                wal.trim(Lsn(wal.last().0 - 3));
                idle(disk, &wal)?;
            }
            sizes.push(wal.stats().segment_size);
        }
        Ok(sizes)
    };
    let disk = SimulatedDisk::new(1);
    assert_eq!(workload(&disk, &mut Lsn(0)).unwrap(), [4 * MIN, MIN, 4 * MIN, MIN]);
    for fault in Fault::ALL {
        for at in (1..=disk.operations()).step_by(stride(3, 1)) {
            let disk = SimulatedDisk::new(at);
            disk.set_survival(Survival::of(500));
            disk.fail_at(at, fault);
            let mut acknowledged = Lsn(0);
            let _ = workload(&disk, &mut acknowledged);
            disk.clear_faults();
            if disk.restart().is_none() {
                disk.power_cut();
            }
            let case = format!("{fault:?} at operation {at}");
            let wal = open(&disk, options()).unwrap_or_else(|error| panic!("{case}: {error}"));
            let (first, last) = (wal.first(), wal.last());
            assert!(
                first.0 <= acknowledged.0.saturating_sub(3) + 1 && last >= acknowledged,
                "{case}"
            );
            assert!(read(&wal, first, payload).unwrap().into_iter().eq(first.0..=last.0), "{case}");
            write(&wal, 3).unwrap_or_else(|error| panic!("{case}: {error}"));
        }
    }
}

/// Returns a log that has grown to the largest segments.
fn grown(disk: &SimulatedDisk) -> Wal {
    let wal = open(disk, options()).unwrap();
    write(&wal, 80).unwrap();
    assert_eq!(wal.stats().segment_size, MAX);
    wal
}

#[test]
fn a_log_that_is_no_longer_needed_shrinks_to_two_small_segments_when_it_closes() {
    let disk = SimulatedDisk::new(1);
    let wal = grown(&disk);
    let last = wal.last();
    wal.shrink_and_close(last).unwrap();
    assert!(disk.used() < 3 * MIN, "{:?}", disk.files());

    disk.power_cut();
    let (wal, recovery) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    assert!(recovery.closed);
    assert_eq!((wal.first(), wal.last()), (last.next(), last));
}

#[test]
fn a_fault_while_a_closing_log_shrinks_loses_nothing() {
    for kept in [0, 3] {
        for fault in [Fault::PowerCut, Fault::Kill, Fault::Eio, Fault::Enospc] {
            for at in (1..).step_by(stride(3, 1)) {
                let disk = SimulatedDisk::new(at);
                let wal = grown(&disk);
                let last = wal.last();
                let failing = disk.operations() + at;
                disk.set_survival(Survival::of(500));
                disk.fail_at(failing, fault);

                let _ = wal.shrink_and_close(Lsn(last.0 - kept));
                if disk.operations() < failing {
                    break;
                }
                disk.clear_faults();
                if disk.restart().is_none() {
                    disk.power_cut();
                }
                drop(wal);

                let what = format!("{fault:?} at {at}, {kept} kept");
                let wal = open(&disk, options()).unwrap_or_else(|error| panic!("{what}: {error}"));
                let found = read(&wal, wal.first(), payload).unwrap();
                assert!(wal.first().0 <= last.0 - kept + 1, "{what}");
                assert!(found.into_iter().eq(wal.first().0..=last.0), "{what}");
                assert_eq!(wal.last(), last, "{what}");
            }
        }
    }
}
