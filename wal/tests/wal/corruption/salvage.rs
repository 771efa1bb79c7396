//! Offline salvage of a corrupted log.
//!
//! A salvage plan must change nothing and list every loss. After it is applied, the log must open
//! and hold every record that the plan did not give up. The tests corrupt the log in `small_log` in
//! one or two places, and also inject every fault at every operation of a salvage.
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::simulated::{Fault, SimulatedDisk, Survival};
use strandline_disk::{Disk, OpenMode};
use strandline_wal::{Lsn, Options, Positions, Salvage, Wal, verify};

use crate::common::small_log::{End, Log, payload as small_payload, written};
use crate::common::sweep::{extent, stride};
use crate::common::{DIR, options};

const BLOCK: usize = 4096;

fn contents(disk: &SimulatedDisk) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = disk.files().into_iter().filter(|file| file.path.extension().is_some());
    files.map(|file| (file.path.clone(), disk.visible_content(&file.path).unwrap())).collect()
}

/// Returns all readable records, skipping those that fail to read.
fn readable(wal: &Wal) -> BTreeMap<u64, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut from = wal.first();
    while from <= wal.durable() {
        let mut reader = wal.reader(from);
        match reader.next_records() {
            Ok(Some(records)) => {
                for record in records.iter() {
                    let (lsn, record) = record.unwrap();
                    found.insert(lsn.0, record.payload.to_vec());
                }
                from = reader.next_lsn();
            }
            Ok(None) => break,
            Err(_) => from = from.next(),
        }
    }
    found
}

fn is_in(positions: &[Positions], lsn: u64) -> bool {
    positions.iter().any(|range| (range.first.0..=range.last.0).contains(&lsn))
}

/// Plans a salvage, applies it with consent, and checks the result.
fn repair(log: &Log, disk: &Arc<SimulatedDisk>, needed: u64, what: &str) -> Option<Salvage> {
    let before = contents(disk);
    let plan = Salvage::plan(&**disk, Path::new(DIR), Lsn(needed)).unwrap();
    assert_eq!(contents(disk), before, "{what}: a plan changes nothing");
    let refused = {
        let disk = disk.fork(1);
        Wal::open(disk, Path::new(DIR), options()).err()
    };
    if let Some(error) = &refused {
        assert!(
            !plan.corruptions.is_empty(),
            "{what}: the log does not open ({error}), but the plan is empty"
        );
        assert!(plan.is_needed() || plan.blocked_reason.is_some(), "{what}: {error}: {plan:?}");
    }
    let verified = verify(&**disk, Path::new(DIR)).unwrap();
    assert_eq!(verified.corruptions.len(), plan.corruptions.len(), "{what}");
    if plan.blocked_reason.is_some() {
        return None;
    }
    if plan.cut.is_some() {
        let refused = Salvage::apply(&**disk, Path::new(DIR), Lsn(needed), None).unwrap();
        assert!(!refused.is_applied, "{what}");
        assert_eq!(contents(disk), before, "{what}: nothing changes without consent");
    }
    let consent = plan.cut.map(|cut| cut.first);
    let done = Salvage::apply(&**disk, Path::new(DIR), Lsn(needed), consent).unwrap();
    assert_eq!(done.is_applied, plan.is_needed(), "{what}");
    // The result must be durable.
    disk.set_survival(Survival::NOTHING);
    disk.power_cut();
    check(log, disk, needed, &plan, what);
    let after = contents(disk);
    for (from, to) in &done.backups {
        let (kept, was) = (&after[to], &before[from]);
        assert!(kept.len() == was.len(), "{what}: {} is not kept", from.display());
    }
    Some(plan)
}

/// Checks that the log opens, holds what the plan promised and accepts appends.
fn check(log: &Log, disk: &Arc<SimulatedDisk>, needed: u64, plan: &Salvage, what: &str) {
    let wal = opened_as_planned(log, disk, needed, plan, what);
    let next = wal.last().next();
    let lsn = wal.append(b"behind").unwrap();
    assert_eq!(lsn, next);
    wal.wait(lsn).unwrap();
    wal.close().unwrap();
    let again = verify(&**disk, Path::new(DIR)).unwrap();
    let is_known = !plan.unreadable.is_empty() || again.corruptions.is_empty() || !plan.is_needed();
    assert!(is_known, "{what}: {:?}\n{plan:#?}", again.corruptions);
}

fn opened_as_planned(
    log: &Log,
    disk: &Arc<SimulatedDisk>,
    needed: u64,
    plan: &Salvage,
    what: &str,
) -> Wal {
    let opened = Wal::open(disk.mount(), Path::new(DIR), options());
    let (wal, _) = opened.unwrap_or_else(|error| panic!("{what}: {error}\n{plan:#?}"));
    let found = readable(&wal);
    for (lsn, payload) in &found {
        if plan.uncertain.is_some_and(|range| is_in(&[range], *lsn))
            && *payload == small_payload(*lsn, 1)
        {
            continue;
        }
        assert_eq!(log.records.get(lsn), Some(payload), "{what}: wrong payload at {lsn}");
    }
    for lsn in log.records.keys().filter(|lsn| !found.contains_key(lsn)) {
        let is_named = plan.cut.is_some_and(|cut| *lsn >= cut.first.0)
            || plan.trimmed.is_some_and(|range| is_in(&[range], *lsn))
            || is_in(&plan.unreadable, *lsn)
            // A log that opens without a salvage is covered by the corruption matrix.
            || (!plan.is_needed() && Some(*lsn) >= log.unproven && log.unproven.is_some());
        assert!(is_named, "{what}: {lsn} is missing, but the plan did not list it\n{plan:#?}");
        assert!(
            plan.cut.is_some() || *lsn < needed || !plan.is_needed(),
            "{what}: {lsn} was needed"
        );
    }
    wal
}

fn segments(log: &Log) -> Vec<PathBuf> {
    contents(&log.disk).into_keys().collect()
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
        for path in segments(&log) {
            let len = log.disk.visible_content(&path).unwrap().len();
            let places = (0..len)
                .step_by(BLOCK)
                .flat_map(|block| [block, block + 9, block + 50, block + 70]);
            for at in places.step_by(stride(37, 17)) {
                let disk = log.disk.fork(1);
                disk.flip_bit(&path, u64::try_from(at * 8 + at % 8).unwrap());
                let what = format!("{end:?}, {needed} on: byte {at} of {}", path.display());
                let plan = repair(&log, &disk, needed, &what);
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
        for path in segments(&log) {
            let content = log.disk.visible_content(&path).unwrap();
            for at in (0..content.len()).step_by(BLOCK * stride(13, 11)) {
                let offset = u64::try_from(at).unwrap();
                let behind = (at + BLOCK) % content.len();
                let what = format!("{end:?}: block {at} of {}", path.display());
                for (name, bytes) in [
                    ("zeros", vec![0; BLOCK]),
                    ("ones", vec![0xff; BLOCK]),
                    ("the next block", content[behind..behind + BLOCK].to_vec()),
                    ("three blocks", vec![0xff; (3 * BLOCK).min(content.len() - at)]),
                ] {
                    let disk = log.disk.fork(1);
                    disk.corrupt(&path, offset, &bytes);
                    if is_detectable(&log, &disk) {
                        repair(&log, &disk, needed, &format!("{what}: {name}"));
                    }
                }
                let disk = log.disk.fork(1);
                disk.make_unreadable(&path, offset);
                repair(&log, &disk, needed, &format!("{what}: unreadable"));
            }
            if path == log.newest {
                continue;
            }
            let disk = log.disk.fork(1);
            disk.remove(&path).unwrap();
            repair(&log, &disk, needed, &format!("{end:?}: {} gone", path.display()));
        }
    }
}

/// A crash never shortens a file. If groups extend to the new end, more may have followed, so the
/// salvage needs consent. If the log ends earlier, nothing is lost.
#[test]
fn a_truncated_newest_segment_is_salvaged() {
    for end in [End::Closed, End::Killed] {
        let log = written(end);
        let content = log.disk.visible_content(&log.newest).unwrap();
        let mut cuts = Vec::new();
        for len in (2 * BLOCK..content.len()).step_by(BLOCK / 2) {
            let disk = log.disk.fork(1);
            disk.lose(&log.newest);
            let file = disk.open(&log.newest, OpenMode::Create).unwrap();
            file.write_at(&content[..len], 0).unwrap();
            file.sync().unwrap();
            disk.sync_dir(Path::new(DIR)).unwrap();
            let plan = repair(&log, &disk, 1, &format!("{end:?}: cut off at {len}")).unwrap();
            assert!(plan.is_needed() && plan.cut.is_none_or(|cut| cut.is_open()), "{plan:?}");
            cuts.push(plan.cut.is_some());
        }
        assert!(cuts.is_sorted_by(|one, next| one >= next) && cuts[0] && !cuts[cuts.len() - 1]);
    }
}

/// Returns whether the corruption is detectable or harmless. Erasing the last group together with
/// its proof of durability is neither, and is covered by the corruption matrix.
fn is_detectable(log: &Log, disk: &Arc<SimulatedDisk>) -> bool {
    let opened = Wal::open(disk.fork(1), Path::new(DIR), options());
    let last = log.records.keys().next_back();
    opened.map_or(true, |(wal, _)| Some(&wal.last().0) == last)
}

/// With two corrupt places, both are reported and the log opens afterwards.
#[test]
fn corruption_in_two_places_is_salvaged() {
    let log = written(End::Closed);
    let paths = segments(&log);
    for (number, (one, other)) in paths
        .iter()
        .flat_map(|one| paths.iter().map(move |other| (one, other)))
        .enumerate()
        .step_by(extent(4, 1))
    {
        for (at, to) in [(4_u64, 40), (4, 4100), (4160, 12_300), (4100, 4100), (20_500, 4)] {
            let disk = log.disk.fork(1);
            disk.corrupt(one, at, &[0xa5; 40]);
            disk.corrupt(other, to, &[0x5a; 40]);
            if !is_detectable(&log, &disk) {
                continue;
            }
            for needed in [1, 20, 30] {
                let what = format!("{number}: {} {at}, {} {to}", one.display(), other.display());
                repair(&log, &disk.fork(1), needed, &what);
            }
        }
    }
}

/// Writes and closes a log whose only segment in use starts at `first` and has `count` records.
fn with_one_segment(first: u64, count: u64) -> Log {
    let disk = SimulatedDisk::new(1);
    let open = |options| Wal::open(disk.mount(), Path::new(DIR), options).unwrap().0;
    // Segments of another size are removed and not recycled, so none keeps an older header.
    open(Options { segment_size: 128 << 10, ..options() }).close().unwrap();
    let wal = open(options());
    wal.reset(Lsn(first)).unwrap();
    wal.prepare(false).unwrap();
    let records: BTreeMap<_, _> =
        (first..first + count).map(|lsn| (lsn, small_payload(lsn, 2))).collect();
    records.values().for_each(|payload| wal.wait(wal.append(payload).unwrap()).unwrap());
    wal.close().unwrap();

    let in_use: Vec<_> = contents(&disk).into_iter().filter(|(_, bytes)| bytes[6] == 2).collect();
    let [(newest, _)] = &in_use[..] else { panic!("{} segments are in use", in_use.len()) };
    Log { disk, records, newest: newest.clone(), unproven: None }
}

/// Regression test: without another header in use, nothing identified the log.
#[test]
fn the_header_of_the_only_segment_is_rebuilt() {
    for (first, count, needed) in [(1, 5, 1), (20, 5, 20), (20, 5, 25), (20, 0, 20), (20, 5, 10)] {
        let log = with_one_segment(first, count);
        let free = contents(&log.disk).into_values().find(|bytes| bytes[6] == 1).unwrap();
        for block in [Some(&[0; BLOCK][..]), Some(&[0xff; BLOCK]), Some(&free[..BLOCK]), None] {
            let disk = log.disk.fork(1);
            match block {
                Some(block) => disk.corrupt(&log.newest, 0, block),
                None => disk.make_unreadable(&log.newest, 0),
            }

            let what = format!("{count} from {first}, {needed} on, {:?}", block.map(|it| it[0]));
            let plan = repair(&log, &disk, needed, &what).expect(&what);
            assert_eq!(plan.cut.is_some(), needed < first, "{what}: {plan:?}");
        }
    }
}

/// Returns corrupted copies of the log that each need a different kind of salvage.
fn corrupt(log: &Log) -> Vec<(&'static str, Arc<SimulatedDisk>)> {
    let header = log.disk.fork(1);
    header.corrupt(&log.newest, 0, &[0xff; 64]);
    let group = log.disk.fork(1);
    group.corrupt(&log.newest, 4096, &[0xff; 64]);
    let both = log.disk.fork(1);
    both.corrupt(&log.newest, 0, &[0xff; 8192]);
    let middle = log.disk.fork(1);
    let other = segments(log).into_iter().find(|path| {
        let content = log.disk.visible_content(path).unwrap();
        *path != log.newest && content[6] == 2
    });
    middle.corrupt(&other.unwrap(), 4096, &[0; 16384]);
    vec![("header", header), ("group", group), ("both", both), ("middle", middle)]
}

/// After a fault, the log is either still corrupt or salvaged. Repeating the salvage succeeds, and
/// never loses more than the plan said.
#[test]
fn a_salvage_survives_a_fault_at_every_operation() {
    for end in [End::Closed, End::Killed] {
        let log = written(end);
        for (name, corrupt) in corrupt(&log) {
            let plan = Salvage::plan(&*corrupt, Path::new(DIR), Lsn(1)).unwrap();
            assert!(plan.is_needed(), "{name}: {plan:?}");
            let consent = plan.cut.map(|cut| cut.first);
            for fault in Fault::ALL {
                for (ahead, survival) in (1..)
                    .step_by(extent(5, 1))
                    .zip([Survival::NOTHING, Survival::of(500)].iter().cycle())
                {
                    let disk = corrupt.fork(ahead);
                    disk.set_survival(*survival);
                    let at = disk.operations() + ahead;
                    disk.fail_at(at, fault);
                    let _ = Salvage::apply(&*disk, Path::new(DIR), Lsn(1), consent);
                    let is_past = disk.operations() < at;
                    disk.clear_faults();
                    disk.restart();
                    let what = format!("{end:?}, {name}: {fault:?} at operation {ahead}");
                    // A leftover partial file would keep a full disk full.
                    let is_part = |path: &PathBuf| path.extension() == Some("replacement".as_ref());
                    assert!(fault.is_crash() || !contents(&disk).keys().any(is_part), "{what}");
                    // If the log opens now, it must match the plan.
                    if Wal::open(disk.fork(1), Path::new(DIR), options()).is_ok() {
                        opened_as_planned(&log, &disk.fork(1), 1, &plan, &what);
                    }
                    let again = Salvage::apply(&*disk.mount(), Path::new(DIR), Lsn(1), consent);
                    again.unwrap_or_else(|error| panic!("{what}: {error}"));
                    disk.set_survival(Survival::NOTHING);
                    disk.power_cut();
                    check(&log, &disk, 1, &plan, &what);
                    if is_past {
                        break;
                    }
                }
            }
        }
    }
}
