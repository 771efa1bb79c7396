//! Offline salvage of a corrupted log.
//!
//! A salvage plan must change nothing and list every loss. After it is applied, the log must open
//! and hold every record that the plan did not give up. The tests corrupt the log in `small_log` in
//! one or two places, and also inject every fault at every operation of a salvage.
//!
//! `needed` is the first LSN that the owner of the log still needs. A salvage that must *cut*
//! needed records off the end does so only with the caller's *consent*. `End` says whether the log
//! was closed, idle or killed.
//!
//! `wal.prepare(false)` does the background work of a busy log, such as preallocating and recycling
//! segments.

use strandline_wal::{Positions, Salvage};

use crate::common::small_log::{End, Log, payload, written};
use crate::common::*;

fn make_plan(disk: &SimulatedDisk, needed: u64) -> Salvage {
    Salvage::plan(disk, Path::new(DIR), Lsn(needed)).unwrap()
}

fn apply(disk: &SimulatedDisk, needed: u64, consent: Option<Positions>) -> Result<Salvage> {
    Salvage::apply(disk, Path::new(DIR), Lsn(needed), consent.map(|cut| cut.first))
}

/// Returns all readable records, skipping those that fail to read.
fn readable(wal: &Wal) -> Contents {
    let mut found = Contents::new();
    let mut from = wal.first();
    while from <= wal.durable() {
        let mut reader = wal.reader(from);
        found.extend(read_until_error(&mut reader).0);
        // A new reader may get past the place at which this one has failed.
        from = reader.next_lsn().max(from.next());
    }
    found
}

fn is_in(positions: &[Positions], lsn: u64) -> bool {
    positions.iter().any(|range| (range.first.0..=range.last.0).contains(&lsn))
}

/// Plans a salvage, applies it with consent, and checks the result.
fn salvage(log: &Log, disk: &SimulatedDisk, needed: u64) -> Option<Salvage> {
    let before = segment_files(disk);
    let plan = make_plan(disk, needed);
    assert!(segment_files(disk) == before, "a plan changes nothing");
    if let Err(error) = recover(&disk.fork(1), small()) {
        assert!(!plan.corruptions.is_empty(), "{error}, but the plan is empty");
        assert!(plan.is_needed() || plan.blocked_reason.is_some(), "{error}: {plan:?}");
    }
    assert_eq!(verify(disk).corruptions.len(), plan.corruptions.len());
    if plan.blocked_reason.is_some() {
        return None;
    }

    if plan.cut.is_some() {
        assert!(!apply(disk, needed, None).unwrap().is_applied);
        assert!(segment_files(disk) == before, "nothing changes without consent");
    }
    let done = apply(disk, needed, plan.cut).unwrap();
    assert_eq!(done.is_applied, plan.is_needed());

    check(log, disk, needed, &plan);
    let after = segment_files(disk);
    for (from, to) in &done.backups {
        assert_eq!(after[to].len(), before[from].len(), "{from:?} is not kept");
    }
    Some(plan)
}

/// Checks that after a power cut the log opens, holds what the plan promised and accepts appends.
fn check(log: &Log, disk: &SimulatedDisk, needed: u64, plan: &Salvage) {
    lose_unsynced(disk);
    let wal = opened_as_planned(log, disk, needed, plan);
    let last = wal.last();
    assert_eq!(write(&wal, b"behind"), last.next());
    wal.close().unwrap();

    let left = verify(disk).corruptions;
    let is_known = !plan.unreadable.is_empty() || left.is_empty() || !plan.is_needed();
    assert!(is_known, "{left:?}\n{plan:#?}");
}

fn opened_as_planned(log: &Log, disk: &SimulatedDisk, needed: u64, plan: &Salvage) -> Wal {
    let (wal, _) = recover(disk, small()).unwrap_or_else(|error| panic!("{error}\n{plan:#?}"));
    let found = readable(&wal);
    for (&lsn, found) in &found {
        // If the header that recorded a truncation is lost, the dropped records can return.
        // `payload(lsn, 1)` is the payload from before the truncation.
        let was_truncated = is_in(plan.uncertain.as_slice(), lsn) && *found == payload(lsn, 1);
        assert!(was_truncated || log.records.get(&lsn) == Some(found), "wrong payload at {lsn}");
    }

    for &lsn in log.records.keys().filter(|lsn| !found.contains_key(lsn)) {
        let is_named = plan.cut.is_some_and(|cut| lsn >= cut.first.0)
            || is_in(plan.trimmed.as_slice(), lsn)
            || is_in(&plan.unreadable, lsn)
            // A log that opens without a salvage is covered by the corruption matrix.
            || (!plan.is_needed() && log.is_unproven(lsn));
        assert!(is_named, "{lsn} is missing, but the plan did not list it\n{plan:#?}");
        assert!(plan.cut.is_some() || lsn < needed || !plan.is_needed(), "{lsn} was needed");
    }
    wal
}

/// Flips bits in every block and every header.
#[test]
fn a_flipped_bit_is_salvaged() {
    for (end, needed) in
        [(End::Closed, 1), (End::Killed, 1), (End::Closed, 10_000), (End::Idle, 25)]
    {
        let log = written(end);
        let needed = u64::min(needed, log.records.keys().next_back().unwrap() + 1);
        let mut cuts = 0;
        for (path, content) in segment_files(&log.disk) {
            let blocks = (0..content.len() as u64).step_by(BLOCK_LEN);

            // Three bytes in the 64-byte header that a block may start with, and one behind it.
            let places = blocks.flat_map(|block| [block, block + 9, block + 50, block + 70]);
            for at in places.step_by(stride(37, 17)) {
                let _case = Case(format!("{end:?}, {needed} on: byte {at} of {path:?}"));
                let disk = with_flipped_bit(&log.disk, &path, at * 8 + at % 8);
                let plan = salvage(&log, &disk, needed);
                cuts += u64::from(plan.is_some_and(|plan| plan.cut.is_some()));
            }
        }
        println!("{end:?}, needed from {needed} on: {cuts} were cut");
    }
}

/// Overwrites blocks, makes them unreadable, and removes files.
#[test]
fn a_lost_block_or_file_is_salvaged() {
    for (end, needed) in [(End::Closed, 1), (End::Killed, 25)] {
        let log = written(end);
        for (path, content) in segment_files(&log.disk) {
            let _case = Case(format!("{end:?}: {path:?}"));
            for at in (0..content.len()).step_by(BLOCK_LEN * stride(13, 11)) {
                let _case = Case(format!("block {at}"));
                for (name, bytes) in [
                    ("zeros", &[0; BLOCK_LEN][..]),
                    ("ones", &[0xff; BLOCK_LEN]),
                    ("the next block", &content[(at + BLOCK_LEN) % content.len()..][..BLOCK_LEN]),
                    ("three blocks", &[0xff; 3 * BLOCK_LEN]),
                ] {
                    let _case = Case(name.into());
                    let disk = with_bytes(&log.disk, &path, at as u64, bytes);
                    if is_detectable(&log, &disk) {
                        salvage(&log, &disk, needed);
                    }
                }
                salvage(&log, &with_bad_sector(&log.disk, &path, at as u64), needed);
            }

            if path != newest_segment(&log.disk) {
                let disk = log.disk.fork(1);
                disk.remove(&path).unwrap();
                salvage(&log, &disk, needed);
            }
        }
    }
}

/// A crash never shortens a file. If groups extend to the new end, more may have followed, so the
/// salvage needs consent. If the log ends earlier, nothing is lost.
#[test]
fn a_truncated_newest_segment_is_salvaged() {
    for end in [End::Closed, End::Killed] {
        let log = written(end);
        let newest = newest_segment(&log.disk);
        let content = log.disk.visible_content(&newest).unwrap();
        let mut cuts = Vec::new();
        for len in (2 * BLOCK_LEN..content.len()).step_by(BLOCK_LEN / 2) {
            let _case = Case(format!("{end:?}: cut off at {len}"));
            let disk = log.disk.fork(1);
            put_file(&disk, &newest, &content[..len]);
            let plan = salvage(&log, &disk, 1).unwrap();
            assert!(plan.is_needed() && plan.cut.is_none_or(|cut| cut.is_open()), "{plan:?}");
            cuts.push(plan.cut.is_some());
        }

        // Records are cut off for all lengths up to some limit, and for none above it.
        assert!(cuts.is_sorted_by(|one, next| one >= next) && cuts[0] && !cuts[cuts.len() - 1]);
    }
}

/// Returns whether the corruption is detectable or harmless. Erasing the last group together with
/// its proof of durability is neither, and is covered by the corruption matrix.
fn is_detectable(log: &Log, disk: &SimulatedDisk) -> bool {
    let last = log.records.keys().next_back();
    recover(&disk.fork(1), small()).map_or(true, |(wal, _)| Some(&wal.last().0) == last)
}

/// With two corrupt places, both are reported and the log opens afterwards.
#[test]
fn corruption_in_two_places_is_salvaged() {
    let log = written(End::Closed);
    let files = segment_files(&log.disk);
    let pairs = files.keys().flat_map(|one| files.keys().map(move |other| (one, other)));
    for (one, other) in pairs.step_by(extent(4, 1)) {
        // The offsets in the two files. Those below 64 are in the segment header, and the first
        // group starts at 4096.
        for (at, to) in [(4, 40), (4, 4100), (4160, 12_300), (4100, 4100), (20_500, 4)] {
            let disk = with_bytes(&log.disk, one, at, &[0xa5; 40]);
            disk.corrupt(other, to, &[0x5a; 40]);
            if !is_detectable(&log, &disk) {
                continue;
            }

            for needed in [1, 20, 30] {
                let _case = Case(format!("{at} of {one:?}, {to} of {other:?}, {needed} on"));
                salvage(&log, &disk.fork(1), needed);
            }
        }
    }
}

/// Writes and closes a log whose only segment in use starts at `first` and has `count` records.
fn with_one_segment(first: u64, count: u64) -> Log {
    // Segments of another size are removed and not recycled, so none keeps an older header.
    let (disk, _) = create(1, fixed_size(128 << 10));
    let wal = open(&disk, small());
    wal.reset(Lsn(first)).unwrap();
    wal.prepare(false).unwrap();
    Series(|lsn| payload(lsn, 2)).write(&wal, count);
    wal.close().unwrap();

    assert_eq!(segments_in_use(&disk).len(), 1);
    let records = (first..first + count).map(|lsn| (lsn, payload(lsn, 2))).collect();
    Log { disk, records, unproven: None }
}

/// Regression test: without another header in use, nothing identified the log.
#[test]
fn the_header_of_the_only_segment_is_rebuilt() {
    for (first, count, needed) in [(1, 5, 1), (20, 5, 20), (20, 5, 25), (20, 0, 20), (20, 5, 10)] {
        let log = with_one_segment(first, count);
        let only = newest_segment(&log.disk);
        let free = segment_files(&log.disk).into_values().find(|file| !is_in_use(file)).unwrap();
        for (name, disk) in [
            ("zeros", with_bytes(&log.disk, &only, 0, &[0; BLOCK_LEN])),
            ("ones", with_bytes(&log.disk, &only, 0, &[0xff; BLOCK_LEN])),
            ("a free header", with_bytes(&log.disk, &only, 0, &free[..BLOCK_LEN])),
            ("unreadable", with_bad_sector(&log.disk, &only, 0)),
        ] {
            let _case = Case(format!("{count} from {first}, {needed} on, {name}"));
            let plan = salvage(&log, &disk, needed).unwrap();
            assert_eq!(plan.cut.is_some(), needed < first, "{plan:?}");
        }
    }
}

/// Regression test: without a free segment, the salvage could only advise a backup.
#[test]
fn the_watermark_identifies_a_log_without_any_header() {
    let log = with_one_segment(20, 5);
    let only = newest_segment(&log.disk);
    for path in segment_files(&log.disk).keys().filter(|path| **path != only) {
        log.disk.corrupt(path, 0, &[0; BLOCK_LEN]);
    }

    for (name, disk) in [
        ("zeros", with_bytes(&log.disk, &only, 0, &[0; BLOCK_LEN])),
        ("ones", with_bytes(&log.disk, &only, 0, &[0xff; BLOCK_LEN])),
        ("unreadable", with_bad_sector(&log.disk, &only, 0)),
    ] {
        let _case = Case(name.into());
        let plan = salvage(&log, &disk, 20).unwrap();
        assert!(plan.is_needed() && plan.cut.is_none(), "{plan:?}");
    }
}

/// Returns corrupted copies of the log that each need a different kind of salvage.
fn corrupted(disk: &SimulatedDisk) -> [(&'static str, Arc<SimulatedDisk>); 4] {
    let mut others = segments_in_use(disk);
    let newest = others.pop().unwrap();
    [
        ("header", with_bytes(disk, &newest, 0, &[0xff; 64])),
        ("group", with_bytes(disk, &newest, BLOCK, &[0xff; 64])),
        ("both", with_bytes(disk, &newest, 0, &[0xff; 2 * BLOCK_LEN])),
        ("middle", with_bytes(disk, others.iter().min().unwrap(), BLOCK, &[0; 4 * BLOCK_LEN])),
    ]
}

/// After a fault, the log is either still corrupt or salvaged. Repeating the salvage succeeds, and
/// never loses more than the plan said.
#[test]
fn a_salvage_survives_a_fault_at_every_operation() {
    for end in [End::Closed, End::Killed] {
        let log = written(end);
        for (name, corrupt) in corrupted(&log.disk) {
            let _case = Case(format!("{end:?}, {name}"));
            let plan = make_plan(&corrupt, 1);
            assert!(plan.is_needed(), "{plan:?}");

            at_every_operation(&Fault::ALL, extent(5, 1), |injection| {
                let disk = corrupt.fork(injection.at);
                disk.set_survival(Survival::of(if injection.at % 2 == 1 { 0 } else { 500 }));
                let _ = injection.run(&disk, || apply(&disk, 1, plan.cut));
                disk.restart();

                // A leftover partial file would keep a full disk full.
                assert!(injection.fault.is_crash() || !has_replacement(&disk));
                // If the log opens now, it must match the plan.
                if recover(&disk.fork(1), small()).is_ok() {
                    opened_as_planned(&log, &disk.fork(1), 1, &plan);
                }

                apply(&disk, 1, plan.cut).unwrap();
                check(&log, &disk, 1, &plan);
            });
        }
    }
}
