//! Tail hints shorten recovery, and must never hide corruption.
//!
//! The tests kill a log in the middle of a segment that has a tail hint. They reopen it with the
//! hint intact, corrupt, missing or outdated, and with corruption before, inside and beyond the
//! range that the hint describes.
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_wal::disk::simulated::{Fault, SimulatedDisk, Survival};
use strandline_wal::{Error, Lsn, Options, Recovery, Result, Tail, Wal, verify};

const DIR: &str = "/log";
const SEGMENT: u64 = 4 << 20;
const INTERVAL: u64 = 64 << 10;
const BLOCK: u64 = 4096;

fn options() -> Options {
    Options {
        segment_size: SEGMENT,
        // Keep the size fixed, also in tests that override it.
        segment_size_min: 4 << 30,
        tail_hint_interval: INTERVAL,
        background: false,
        new_log_id: 7,
        ..Options::default()
    }
}

fn open(disk: &Arc<SimulatedDisk>) -> Result<(Wal, Recovery)> {
    Wal::open(disk.clone(), Path::new(DIR), options())
}

fn payload(lsn: u64) -> Vec<u8> {
    [&lsn.to_le_bytes()[..], &[9; 992]].concat()
}

/// Appends `count` records, each in its own block.
fn append(wal: &Wal, count: u64) {
    for _ in 0..count {
        let lsn = wal.append(&payload(wal.last().0 + 1)).unwrap();
        wal.wait(lsn).unwrap();
    }
}

/// Writes `count` records to one segment and kills the process. Returns the disk and the segment's
/// path.
fn killed(count: u64) -> (Arc<SimulatedDisk>, PathBuf) {
    let disk = SimulatedDisk::new(count);
    let (wal, _) = open(&disk).unwrap();
    append(&wal, count);
    assert_eq!(wal.stats().segments_in_use, 1);
    disk.kill();
    drop(wal);
    disk.restart();
    (disk.mount(), Path::new(DIR).join("0000000000000001.segment"))
}

/// Decodes the tail hint in the last block, and returns the offset at which the scan starts and the
/// scan limit.
fn tail_hint(disk: &SimulatedDisk, path: &Path) -> (u64, u64) {
    let content = disk.visible_content(path).unwrap();
    let block = &content[usize::try_from(SEGMENT - BLOCK).unwrap()..];
    assert_eq!(&block[..4], b"SLSF");
    let number = |at: usize| u64::from(u32::from_le_bytes(block[at..at + 4].try_into().unwrap()));
    let count = usize::from(u16::from_le_bytes([block[6], block[7]]));
    let last = (count > 0).then(|| number(64 + 8 * (count - 1) + 4) * BLOCK);
    (last.unwrap_or(BLOCK), number(48) * BLOCK)
}

/// Reads and checks the records from `from` onwards, and returns their number.
fn read(wal: &Wal, from: u64) -> Result<u64> {
    let mut reader = wal.reader(Lsn(from));
    let mut next = from;
    while let Some(records) = reader.next_records()? {
        for record in records.iter() {
            let (lsn, record) = record.unwrap();
            assert_eq!((lsn, record.payload), (Lsn(next), &payload(next)[..]));
            next += 1;
        }
    }
    Ok(next - from)
}

#[test]
fn a_hint_limits_the_scan_and_every_record_is_found() {
    for count in [1, 20, 40, 300, 700] {
        let (disk, _) = killed(count);
        let (wal, recovery) = open(&disk).unwrap();
        assert_eq!((recovery.last, &recovery.tail), (Lsn(count), &Tail::Clean));
        // Recovery reads at most one hint interval before the end of the log and two after it, plus
        // one read-ahead window and the header of each file.
        assert!(recovery.bytes_read < 3 * INTERVAL + (1 << 20) + 16 * BLOCK, "{count}");
        for from in (1..=count).step_by(7) {
            assert_eq!(read(&wal, from).unwrap(), count - from + 1);
        }
    }
}

/// Recovery finds the same records without the hint.
#[test]
fn a_corrupt_hint_only_causes_a_full_scan() {
    let (disk, path) = killed(300);
    let content = disk.visible_content(&path).unwrap();
    for at in [0, 5, 7, 16, 50, 62, 64, 80, 4095] {
        let disk = disk.fork(1);
        disk.corrupt(
            &path,
            SEGMENT - BLOCK + at,
            &[!content[usize::try_from(SEGMENT - BLOCK + at).unwrap()]],
        );
        let (wal, recovery) = open(&disk).unwrap();
        assert!(recovery.bytes_read > SEGMENT, "the whole segment is scanned");
        assert_eq!((read(&wal, 1).unwrap(), recovery.tail), (300, Tail::Clean), "byte {at}");
    }
}

/// A group that was durable when the hint was written is known to be durable, even without a later
/// group.
#[test]
fn corruption_is_detected_before_and_after_the_hint() {
    let (disk, path) = killed(300);
    let (offset, scan_limit) = tail_hint(&disk, &path);
    let end = 301 * BLOCK;
    assert!(offset < end && end < scan_limit && scan_limit < SEGMENT - BLOCK);
    // Corrupt every group near or after the hint's offset, and a sample of the earlier ones.
    let far = (BLOCK..offset - 5 * BLOCK).step_by(40 * 4096);
    for at in far.chain((offset - 5 * BLOCK..end).step_by(4096)) {
        let disk = disk.fork(1);
        disk.flip_bit(&path, (at + 100) * 8);
        let verified = verify(&*disk, Path::new(DIR)).unwrap();
        let opened = open(&disk);
        let number = at / BLOCK;
        if number == 300 {
            // Nothing was written after the last group, so its durability is unproven.
            assert!(matches!(opened.unwrap().1.tail, Tail::Suspect { first: Lsn(300), .. }));
            continue;
        }
        assert_eq!(verified.corruptions.len(), 1, "group {number}");
        if at >= offset {
            assert!(matches!(opened, Err(Error::Corruption { .. })), "group {number}");
            continue;
        }
        // Corruption before the hint's offset is detected on reading, as in a sealed segment.
        let (wal, recovery) = opened.unwrap();
        assert_eq!((recovery.last, recovery.tail), (Lsn(300), Tail::Clean));
        assert!(matches!(read(&wal, 1), Err(Error::Corruption { .. })), "group {number}");
        assert_eq!(read(&wal, number + 1).unwrap(), 300 - number);
        append(&wal, 3);
        assert_eq!(read(&wal, number + 1).unwrap(), 303 - number, "the log accepts appends");
        wal.close().unwrap();
    }
}

/// A killed log of 400 records whose tail hint dates from when it had 100.
struct Outdated {
    disk: Arc<SimulatedDisk>,
    path: PathBuf,
    /// The scan limit of the outdated hint.
    scan_limit: u64,
    /// The current hint, which the outdated one replaced.
    new: Vec<u8>,
}

impl Outdated {
    fn new() -> Self {
        let (disk, path) = killed(100);
        let block = usize::try_from(SEGMENT - BLOCK).unwrap();
        let last_block =
            |disk: &SimulatedDisk| disk.visible_content(&path).unwrap()[block..].to_vec();
        let (old, (_, scan_limit)) = (last_block(&disk), tail_hint(&disk, &path));
        let (wal, _) = open(&disk).unwrap();
        append(&wal, 300);
        disk.kill();
        drop(wal);
        disk.restart();
        let disk = disk.mount();
        assert!(tail_hint(&disk, &path).1 > scan_limit);
        let new = last_block(&disk);
        disk.corrupt(&path, SEGMENT - BLOCK, &old);
        Self { disk, path, scan_limit, new }
    }
}

/// If a hint's write is misdirected, the old hint remains and groups extend beyond its scan limit.
#[test]
fn an_outdated_hint_hides_nothing_beyond_its_limit() {
    let Outdated { disk, path, scan_limit, .. } = Outdated::new();
    let (wal, recovery) = open(&disk.fork(1)).unwrap();
    assert_eq!((recovery.last, read(&wal, 1).unwrap()), (Lsn(400), 400));
    // Corrupt a group beyond the old limit. Later groups prove that it was durable.
    disk.flip_bit(&path, (scan_limit + 10 * BLOCK + 100) * 8);
    assert!(matches!(open(&disk), Err(Error::Corruption { .. })));
}

/// Large groups get fewer hints than small ones, and a power cut loses nothing in either case.
#[test]
fn hints_are_further_apart_after_large_groups() {
    let options = Options { segment_size: 16 << 20, tail_hint_interval: 512 << 10, ..options() };
    let open = |disk| Wal::open(disk, Path::new(DIR), options.clone()).unwrap();
    let disk = SimulatedDisk::new(1);
    disk.set_survival(Survival::NOTHING);
    let (wal, _) = open(disk.clone());
    let hints_of = |count: u64, len: usize| {
        let before = wal.stats().tail_hints;
        for _ in 0..count {
            wal.wait(wal.append(&vec![7; len]).unwrap()).unwrap();
        }
        let cut = disk.fork(count);
        cut.power_cut();
        let (_, recovery) = open(cut.mount());
        assert_eq!((recovery.last, recovery.tail), (wal.last(), Tail::Clean));
        wal.stats().tail_hints - before
    };
    let of_large = hints_of(12, 512 << 10);
    assert!(of_large <= 3, "{of_large} hints for 6 MiB");
    let of_small = hints_of(72, 128 << 10);
    assert!(of_small >= 4, "{of_small} hints for 9 MiB");
}

/// Alternates long and short scan limits, and injects a fault at every operation.
#[test]
fn faults_between_large_and_small_groups_lose_nothing() {
    let lens = [512, 512, 512, 100, 100, 100, 100, 100, 100, 100, 512, 100].map(|kib| kib << 10);
    let payloads: Vec<_> = (1..).zip(lens).map(|(lsn, len)| vec![lsn; len]).collect();
    let options = Options { preallocated_segments: 1, ..options() };
    let open = |disk: &SimulatedDisk| Wal::open(disk.mount(), Path::new(DIR), options.clone());
    let empty = SimulatedDisk::new(1);
    drop(open(&empty).unwrap());
    for fault in [Fault::PowerCut, Fault::Kill, Fault::Eio, Fault::ShortWrite] {
        for operation in 1.. {
            let disk = empty.fork(operation);
            disk.set_survival(Survival::of(500));
            let (wal, _) = open(&disk).unwrap();
            let failing = disk.operations() + operation;
            disk.fail_at(failing, fault);
            let is_acknowledged =
                |payload: &&Vec<u8>| wal.append(payload).and_then(|lsn| wal.wait(lsn)).is_ok();
            let acknowledged = payloads.iter().take_while(is_acknowledged).count();
            if disk.operations() < failing {
                assert!(wal.stats().tail_hints >= 3, "{:?}", wal.stats());
                break;
            }
            disk.power_cut();
            drop(wal);
            let (wal, _) = open(&disk).unwrap();
            let appended = |lsn: u64| payloads[usize::try_from(lsn - 1).unwrap()].clone();
            let found = crate::common::read_back::read(&wal, Lsn(1), appended).unwrap();
            let has_no_gap = found.iter().zip(1..).all(|(lsn, expected)| *lsn == expected);
            let is_right = found.len() >= acknowledged && has_no_gap;
            assert!(is_right, "{fault:?} at {operation}: {found:?} of {acknowledged}");
        }
    }
}

/// After a failed hint write, the disk and the cache can each hold the old or the new hint. No
/// combination may lose records in the next power cut.
#[test]
fn a_failed_hint_write_loses_nothing() {
    for seed in 0..60 {
        let disk = SimulatedDisk::new(seed);
        disk.set_survival(Survival::of(500));
        let (wal, _) = open(&disk).unwrap();
        append(&wal, 60);
        let written = wal.stats().tail_hints;
        disk.fail_writes_from(seed % 40, 12);
        let mut last = wal.last();
        while let Ok(lsn) =
            wal.append(&payload(last.0 + 1)).and_then(|lsn| wal.wait(lsn).map(|()| lsn))
        {
            last = lsn;
            if wal.stats().tail_hints > written + 4 {
                break;
            }
        }
        disk.clear_faults();
        disk.kill();
        drop(wal);
        disk.set_survival(Survival::NOTHING);
        let (wal, recovery) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
        assert!(recovery.last >= last, "seed {seed}");
        append(&wal, 100);
        let count = wal.last().0;
        disk.power_cut();
        drop(wal);
        let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
        assert_eq!(read(&wal, 1).unwrap(), count, "seed {seed}");
    }
}

/// Regression test from the `segment` fuzz target: records after a corrupt marker, before the range
/// that recovery scans, were readable at first but not after the next reopening.
#[test]
fn records_after_a_corrupt_marker_stay_readable() {
    let disk = SimulatedDisk::new(1);
    let options = || Options { segment_size: 64 << 10, tail_hint_interval: 8 << 10, ..options() };
    let open = || Wal::open(disk.clone(), Path::new(DIR), options()).unwrap().0;
    let wal = open();
    append(&wal, 2);
    wal.prepare(true).unwrap();
    append(&wal, 6);
    disk.kill();
    drop(wal);
    // The marker follows the header and two groups.
    let path = Path::new(DIR).join("0000000000000001.segment");
    assert_eq!(&disk.visible_content(&path).unwrap()[3 * 4096..][..4], b"SLGR");
    disk.flip_bit(&path, (3 * BLOCK + 30) * 8);
    let wal = open();
    assert_eq!(read(&wal, 1).unwrap(), 8);
    append(&wal, 20);
    assert!(wal.stats().segments_in_use > 1);
    wal.close().unwrap();
    assert_eq!(read(&open(), 1).unwrap(), 28);
}

/// Regression test: writes stalled at the scan limit if the log was reopened with an interval too
/// long for any hint to be written.
#[test]
fn the_hint_interval_can_change_between_runs() {
    for step in [0, 4096, 512 << 10, 2 << 20, 4 << 30] {
        let (disk, _) = killed(40);
        let options = Options { tail_hint_interval: step, ..options() };
        let (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options).unwrap();
        append(&wal, 900);
        wal.close().unwrap();
        let (wal, recovery) = open(&disk).unwrap();
        assert!(recovery.closed);
        assert_eq!(read(&wal, 1).unwrap(), 940, "step {step}");
    }
}

/// The corrupt group is just before the scan limit, and the groups that prove it durable are beyond
/// it. This happens with several writes in flight, or if the next hint was lost.
#[test]
fn corruption_just_before_the_limit_is_not_a_torn_tail() {
    let Outdated { disk, path, scan_limit, .. } = Outdated::new();
    // Corrupt the last group before the limit.
    disk.flip_bit(&path, (scan_limit - BLOCK + 100) * 8);
    assert!(matches!(open(&disk), Err(Error::Corruption { .. })));
}

/// With `keep_suspect_tail`, the tail is reported on every opening until the caller fences it.
#[test]
fn a_suspect_tail_is_kept_until_it_is_fenced() {
    let (disk, path) = killed(30);
    disk.flip_bit(&path, (30 * BLOCK + 100) * 8);
    let options = || Options { keep_suspect_tail: true, tail_hint_interval: 0, ..options() };
    let open = || Wal::open(disk.clone(), Path::new(DIR), options()).unwrap();
    for _ in 0..3 {
        let (wal, recovery) = open();
        assert!(matches!(recovery.tail, Tail::Suspect { first: Lsn(30), .. }));
        wal.prepare(true).unwrap();
        wal.close().unwrap();
    }
    open().0.fence().unwrap();
    assert_eq!(open().1.tail, Tail::Clean);
    let (wal, _) = open();
    assert_eq!(read(&wal, 1).unwrap(), 29);
}

/// Regression test: a hint was misdirected onto the last group before the old scan limit. Recovery
/// did not scan past that limit, and lost acknowledged records.
#[test]
fn a_misdirected_hint_hides_no_group() {
    let Outdated { disk, path, scan_limit, new } = Outdated::new();
    disk.corrupt(&path, scan_limit - BLOCK, &new);
    assert!(matches!(open(&disk), Err(Error::Corruption { .. })));
}

/// Recovery's own writes, a header or a hint, can be misdirected onto the unproven last group.
/// After a power cut, that block must not look unwritten.
#[test]
fn a_misdirected_recovery_write_hides_no_group() {
    let (disk, path) = killed(100);
    let block = usize::try_from(BLOCK).unwrap();
    for step in [INTERVAL, 0] {
        let opened = disk.fork(1);
        let options = Options { tail_hint_interval: step, ..options() };
        drop(Wal::open(opened.clone(), Path::new(DIR), options).unwrap());
        let content = opened.visible_content(&path).unwrap();
        for written in [&content[..block], &content[content.len() - block..]] {
            let disk = disk.fork(2);
            disk.corrupt(&path, 100 * BLOCK, written);
            let (_, recovery) = open(&disk).unwrap();
            assert!(matches!(recovery.tail, Tail::Suspect { .. }), "{recovery:?}");
        }
    }
}

/// The groups end exactly at the scan limit, so recovery writes a new hint. That write is
/// misdirected onto the last group, and the old hint remains.
#[test]
fn a_misdirected_replacement_hint_hides_no_group() {
    let (disk, path) = killed(1);
    let (_, scan_limit) = tail_hint(&disk, &path);
    let (disk, path) = killed(scan_limit / BLOCK - 1);
    let block = usize::try_from(SEGMENT - BLOCK).unwrap();
    let old = disk.visible_content(&path).unwrap()[block..].to_vec();
    assert_eq!(tail_hint(&disk, &path).1, scan_limit);
    let (wal, _) = open(&disk).unwrap();
    let new = disk.visible_content(&path).unwrap()[block..].to_vec();
    assert_ne!(old, new);
    append(&wal, 300);
    disk.kill();
    drop(wal);
    disk.restart();
    let disk = disk.mount();
    disk.corrupt(&path, SEGMENT - BLOCK, &old);
    disk.corrupt(&path, scan_limit - BLOCK, &new);
    assert!(matches!(open(&disk), Err(Error::Corruption { .. })));
}

/// A fence has nothing to do if an append has already invalidated the suspect tail. It also works
/// if there is not enough space to preallocate every segment.
#[test]
fn a_fence_works_with_pending_appends_and_little_space() {
    let (disk, path) = killed(30);
    disk.flip_bit(&path, (30 * BLOCK + 100) * 8);
    let options = Options { keep_suspect_tail: true, preallocated_segments: 3, ..options() };
    for room in [None, Some(2 * SEGMENT + 3 * BLOCK)] {
        let disk = disk.fork(1);
        disk.set_capacity(room.map(|room| disk.used() + room));
        let (wal, _) = Wal::open(disk.clone(), Path::new(DIR), options.clone()).unwrap();
        if room.is_none() {
            wal.append(b"new").unwrap();
        }
        wal.fence().unwrap();
        assert_eq!(wal.stats().segments_in_use, 2, "room for {room:?}");
        wal.fence().unwrap();
        assert_eq!(wal.stats().segments_in_use, 2);
    }
}

/// Regression test: the end of a cleanly closed log, including its marker, was overwritten with
/// zeros. It looked like a shorter log, and the last record was lost silently.
#[test]
fn a_zeroed_end_of_a_closed_log_is_detected() {
    for count in [1, 2, 40, 300] {
        let disk = SimulatedDisk::new(count);
        for run in 1..=2 {
            let (wal, recovery) = open(&disk).unwrap();
            assert!(recovery.closed);
            append(&wal, count);
            wal.close().unwrap();
            let corrupt = disk.fork(run);
            // There is a marker between the two runs.
            let last = count * run + (run - 1);
            let path = Path::new(DIR).join("0000000000000001.segment");
            corrupt.corrupt(&path, last * BLOCK, &[0; 3 * 4096]);
            assert_eq!(verify(&*corrupt, Path::new(DIR)).unwrap().corruptions.len(), 1);
            let opened = open(&corrupt).map(|(_, recovery)| recovery);
            assert!(matches!(opened, Err(Error::Corruption { .. })), "{count}: {opened:?}");
        }
    }
}
