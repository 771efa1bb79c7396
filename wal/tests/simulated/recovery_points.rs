//! Recovery points: what they save, and that no corruption is missed because of them.
//!
//! Method: a log is killed in the midst of a segment in which recovery points stand. It is opened as it is, with the point
//! corrupt, gone or old, and with corruption in front of what the point names, in it, behind it and beyond its reach.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_wal::disk::simulated::{Fault, SimulatedDisk, Survival};
use strandline_wal::{Error, Lsn, Options, Recovery, Result, Tail, Wal, verify};

const DIR: &str = "/log";
const SEGMENT: u64 = 4 << 20;
const STEP: u64 = 64 << 10;
const BLOCK: u64 = 4096;

fn options() -> Options {
    Options {
        segment_size: SEGMENT,
        tail_hint_interval: STEP,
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

/// Appends so many records, each in a block of its own.
fn append(wal: &Wal, count: u64) {
    for _ in 0..count {
        let lsn = wal.append(&payload(wal.last().0 + 1)).unwrap();
        wal.wait(lsn).unwrap();
    }
}

/// A log of so many records in one segment, killed; and the segment's path.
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

/// What stands in the last block says where reading begins (`offset`), and how far it goes (`reach`).
fn point(disk: &SimulatedDisk, path: &Path) -> (u64, u64) {
    let content = disk.visible_content(path).unwrap();
    let block = &content[usize::try_from(SEGMENT - BLOCK).unwrap()..];
    assert_eq!(&block[..4], b"SLSF");
    let number = |at: usize| u64::from(u32::from_le_bytes(block[at..at + 4].try_into().unwrap()));
    let count = usize::from(u16::from_le_bytes([block[6], block[7]]));
    let last = (count > 0).then(|| number(64 + 8 * (count - 1) + 4) * BLOCK);
    (last.unwrap_or(BLOCK), number(48) * BLOCK)
}

/// How many records can be read from `from` on, all of them right; or the first error.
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
fn little_of_the_newest_segment_is_read_and_every_position_is_found() {
    for count in [1, 20, 40, 300, 700] {
        let (disk, _) = killed(count);
        let (wal, recovery) = open(&disk).unwrap();
        assert_eq!((recovery.last, &recovery.tail), (Lsn(count), &Tail::Clean));
        // One step back and two ahead, a read of the usual size further, and what is read of each file.
        assert!(recovery.bytes_read < 3 * STEP + (1 << 20) + 16 * BLOCK, "{count}");
        for from in (1..=count).step_by(7) {
            assert_eq!(read(&wal, from).unwrap(), count - from + 1);
        }
    }
}

/// Nothing relies on it: what is found without it is the same.
#[test]
fn a_point_that_is_corrupt_or_gone_changes_nothing() {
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
        assert!(recovery.bytes_read > SEGMENT, "it is read whole");
        assert_eq!((read(&wal, 1).unwrap(), recovery.tail), (300, Tail::Clean), "byte {at}");
    }
}

/// What was durable when the point was written is missed, also where nothing else claims it.
#[test]
fn corruption_is_met_wherever_it_is() {
    let (disk, path) = killed(300);
    let (offset, reach) = point(&disk, &path);
    let end = 301 * BLOCK;
    assert!(offset < end && end < reach && reach < SEGMENT - BLOCK);
    // Each group from shortly before the one that the point names, and some of those before.
    let far = (BLOCK..offset - 5 * BLOCK).step_by(40 * 4096);
    for at in far.chain((offset - 5 * BLOCK..end).step_by(4096)) {
        let disk = disk.fork(1);
        disk.flip_bit(&path, (at + 100) * 8);
        let verified = verify(&*disk, Path::new(DIR)).unwrap();
        let opened = open(&disk);
        let number = at / BLOCK;
        if number == 300 {
            // Nothing was written behind the last group, and the process was killed at once.
            assert!(matches!(opened.unwrap().1.tail, Tail::Suspect { first: Lsn(300), .. }));
            continue;
        }
        assert_eq!(verified.damages.len(), 1, "group {number}");
        if at >= offset {
            assert!(matches!(opened, Err(Error::Corruption { .. })), "group {number}");
            continue;
        }
        // In front of what the point names, as in a sealed segment: by who reads it.
        let (wal, recovery) = opened.unwrap();
        assert_eq!((recovery.last, recovery.tail), (Lsn(300), Tail::Clean));
        assert!(matches!(read(&wal, 1), Err(Error::Corruption { .. })), "group {number}");
        assert_eq!(read(&wal, number + 1).unwrap(), 300 - number);
        append(&wal, 3);
        assert_eq!(read(&wal, number + 1).unwrap(), 303 - number, "and it goes on");
        wal.close().unwrap();
    }
}

/// A log of 400 records, killed, in which the recovery point stands that it had when there were 100.
struct Outdated {
    disk: Arc<SimulatedDisk>,
    path: PathBuf,
    /// Up to where that point speaks.
    reach: u64,
    /// The block that ought to stand in its place.
    new: Vec<u8>,
}

impl Outdated {
    fn new() -> Self {
        let (disk, path) = killed(100);
        let block = usize::try_from(SEGMENT - BLOCK).unwrap();
        let last_block =
            |disk: &SimulatedDisk| disk.visible_content(&path).unwrap()[block..].to_vec();
        let (old, (_, reach)) = (last_block(&disk), point(&disk, &path));
        let (wal, _) = open(&disk).unwrap();
        append(&wal, 300);
        disk.kill();
        drop(wal);
        disk.restart();
        let disk = disk.mount();
        assert!(point(&disk, &path).1 > reach);
        let new = last_block(&disk);
        disk.corrupt(&path, SEGMENT - BLOCK, &old);
        Self { disk, path, reach, new }
    }
}

/// The write of a point went astray, and the old one stayed: groups go beyond its reach.
#[test]
fn an_old_point_hides_nothing_behind_its_reach() {
    let Outdated { disk, path, reach, .. } = Outdated::new();
    let (wal, recovery) = open(&disk.fork(1)).unwrap();
    assert_eq!((recovery.last, read(&wal, 1).unwrap()), (Lsn(400), 400));
    // A corrupt group behind the old reach, and groups behind it that claim it.
    disk.flip_bit(&path, (reach + 10 * BLOCK + 100) * 8);
    assert!(matches!(open(&disk), Err(Error::Corruption { .. })));
}

/// Large groups have fewer points than small ones behind them; a power cut after either takes nothing.
#[test]
fn points_are_further_apart_behind_large_groups() {
    let options = Options { segment_size: 16 << 20, tail_hint_interval: 512 << 10, ..options() };
    let open = |disk| Wal::open(disk, Path::new(DIR), options.clone()).unwrap();
    let disk = SimulatedDisk::new(1);
    disk.set_survival(Survival::NOTHING);
    let (wal, _) = open(disk.clone());
    let points_of = |count: u64, len: usize| {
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
    let of_large = points_of(12, 512 << 10);
    assert!(of_large <= 3, "{of_large} points for 6 MiB");
    let of_small = points_of(72, 128 << 10);
    assert!(of_small >= 4, "{of_small} points for 9 MiB");
}

/// Points reach far, then near, then far again, and any write fails or is the last.
#[test]
fn no_fault_between_large_and_small_groups_takes_anything() {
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

/// The write of a point fails: on the disk there is the new one or the old, and the cache shows either. Whichever it
/// is, nothing is missing after the next power cut.
#[test]
fn a_point_that_could_not_be_written_is_no_ghost() {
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

/// A marker holds no records. Where corruption took one in front of what an opening reads, the records behind it could be
/// read, and could not when the log was opened the next time. Found by the fuzz target `segment`.
#[test]
fn what_could_be_read_behind_a_corrupt_marker_can_be_read_again() {
    let disk = SimulatedDisk::new(1);
    let options = || Options { segment_size: 64 << 10, tail_hint_interval: 8 << 10, ..options() };
    let open = || Wal::open(disk.clone(), Path::new(DIR), options()).unwrap().0;
    let wal = open();
    append(&wal, 2);
    wal.prepare(true).unwrap();
    append(&wal, 6);
    disk.kill();
    drop(wal);
    // Behind the header and two groups.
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

/// Groups stopped at the reach for ever when the log was opened with steps so long that no recovery points are worth their
/// while in its segments.
#[test]
fn a_log_goes_on_with_any_other_step() {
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

/// The end of the log is corrupt a little before the reach, and what claims it stands behind: with groups of several writes
/// in flight, or where the next recovery point was lost.
#[test]
fn nothing_is_taken_for_torn_before_all_is_looked_at() {
    let Outdated { disk, path, reach, .. } = Outdated::new();
    // The last group in front of the reach, of which only one behind it says that it was durable.
    disk.flip_bit(&path, (reach - BLOCK + 100) * 8);
    assert!(matches!(open(&disk), Err(Error::Corruption { .. })));
}

/// Who has to note a doubt first finds the tail as it was, however often the log is opened and closed before that.
#[test]
fn a_suspect_tail_is_kept_until_its_owner_has_noted_it() {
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

/// Lost: records that were acknowledged. The write of a recovery point landed on the last group before the reach of the old
/// one, which stayed: nothing behind the reach was looked at.
#[test]
fn a_point_that_went_astray_hides_no_group() {
    let Outdated { disk, path, reach, new } = Outdated::new();
    disk.corrupt(&path, reach - BLOCK, &new);
    assert!(matches!(open(&disk), Err(Error::Corruption { .. })));
}

/// What an opening writes may go astray as well, to the last group, which nothing claims yet: the header, the recovery
/// point, or what stands in its place. If the power fails then, that must not look like a place that was never written.
#[test]
fn what_an_opening_writes_astray_hides_no_group() {
    let (disk, path) = killed(100);
    let block = usize::try_from(BLOCK).unwrap();
    for step in [STEP, 0] {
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

/// The groups end at the reach of the recovery point when the log is opened, so that another one has to take its place; it lands
/// on the last group, and the old one stays.
#[test]
fn what_takes_the_place_of_a_point_hides_no_group() {
    let (disk, path) = killed(1);
    let (_, reach) = point(&disk, &path);
    let (disk, path) = killed(reach / BLOCK - 1);
    let block = usize::try_from(SEGMENT - BLOCK).unwrap();
    let old = disk.visible_content(&path).unwrap()[block..].to_vec();
    assert_eq!(point(&disk, &path).1, reach);
    let (wal, _) = open(&disk).unwrap();
    let new = disk.visible_content(&path).unwrap()[block..].to_vec();
    assert_ne!(old, new);
    append(&wal, 300);
    disk.kill();
    drop(wal);
    disk.restart();
    let disk = disk.mount();
    disk.corrupt(&path, SEGMENT - BLOCK, &old);
    disk.corrupt(&path, reach - BLOCK, &new);
    assert!(matches!(open(&disk), Err(Error::Corruption { .. })));
}

/// Who voids a suspect tail does not mind what was appended meanwhile, which voids it as well; and there is room for it
/// where not all spares can be made.
#[test]
fn a_fence_waits_for_appends_and_takes_the_room_there_is() {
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

/// The end of a log that had been closed in order was overwritten with zeros, its marker as well. That looks like a log that
/// ended earlier, and its last record was gone in silence.
#[test]
fn a_log_that_was_closed_says_elsewhere_how_far_it_went() {
    for count in [1, 2, 40, 300] {
        let disk = SimulatedDisk::new(count);
        for life in 1..=2 {
            let (wal, recovery) = open(&disk).unwrap();
            assert!(recovery.closed);
            append(&wal, count);
            wal.close().unwrap();
            let corrupt = disk.fork(life);
            // A marker stands between the two lives.
            let last = count * life + (life - 1);
            let path = Path::new(DIR).join("0000000000000001.segment");
            corrupt.corrupt(&path, last * BLOCK, &[0; 3 * 4096]);
            assert_eq!(verify(&*corrupt, Path::new(DIR)).unwrap().damages.len(), 1);
            let opened = open(&corrupt).map(|(_, recovery)| recovery);
            assert!(matches!(opened, Err(Error::Corruption { .. })), "{count}: {opened:?}");
        }
    }
}
