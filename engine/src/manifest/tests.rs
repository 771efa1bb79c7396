//! Tests of the manifest file: replay, corruption and crashes.

use strandline_disk::simulated::{Fault, SimulatedDisk, Survival};
use strandline_wal::Error::{Corruption, Foreign, FormatVersion};

use super::edit::Flushed;
use super::edit::tests::{sample, value_file};
use super::inspect::describe;
use super::*;
use crate::Index;
use crate::table::{TableId, TableMeta};
use crate::testing::{restart, sweep_stride, switch_on_canary};
use crate::types::key::FullRange;
use crate::types::range_tombstones::RangeTombstone;

const DIR: &str = "/engine";

fn open(disk: &Arc<SimulatedDisk>) -> Result<Manifest> {
    switch_on_canary();
    let disk: Arc<dyn Disk> = disk.mount();
    disk.create_dir_all(Path::new(DIR))?;
    let names = disk.list(Path::new(DIR))?;
    Manifest::open(&disk, Path::new(DIR), &names)
}

fn path(number: u64) -> PathBuf {
    Path::new(DIR).join(manifest_name(number))
}

fn flushed(index: u64) -> Edit {
    let flushed = Flushed { index: Index(index), machine_state: vec![7; 3] };
    Edit { flushed: Some(flushed), ..Edit::default() }
}

/// Returns a disk with a manifest of three edits, the last of which adds a table.
///
/// Their flushed indexes are 10, 20 and 41, by which the tests tell how far a replay has got. The
/// file is manifest 1, and the next opening rewrites it as manifest 2.
fn filled() -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(1);
    disk.set_survival(Survival::EVERYTHING);
    let mut manifest = open(&disk).unwrap();
    manifest.append(&flushed(10)).unwrap();
    manifest.append(&flushed(20)).unwrap();
    manifest.append(&Edit { removed: Vec::new(), ..sample() }).unwrap();
    disk
}

/// Returns the bytes of that manifest, and the offset of each record.
///
/// Record 0 is the base, which describes the empty state. Records 1, 3 and 5 are the edits. Records
/// 2, 4 and 6 are markers, each of which states that the edit before it is durable.
fn records() -> (Vec<u8>, Vec<usize>) {
    let bytes = filled().visible_content(&path(1)).unwrap();
    let next = |offset: &usize| Some(offset + replay::record_at(&bytes, *offset).unwrap().1);
    let starts =
        std::iter::successors(Some(HEADER_LEN), |at| next(at).filter(|at| *at < bytes.len()));
    let starts = starts.collect();
    (bytes, starts)
}

/// Opens that manifest after replacing its bytes.
fn open_with(bytes: &[u8]) -> Result<Manifest> {
    let disk = filled();
    disk.remove(&path(1)).unwrap();
    disk.open(&path(1), OpenMode::Create).unwrap().write_at(bytes, 0).unwrap();
    open(&disk)
}

#[test]
fn edits_are_read_back_and_an_appended_file_is_rewritten() {
    let disk = filled();
    let expected = open(&disk.fork(1)).unwrap().contents().clone();
    assert_eq!((expected.flushed, expected.tables().count()), (Index(41), 1));
    for number in 2..4 {
        let manifest = open(&disk).unwrap();
        // The second time nothing was appended, so the file stays in use.
        assert_eq!((manifest.number(), manifest.is_confirmed()), (2, true), "opening {number}");
        assert_eq!(*manifest.contents(), expected);
        disk.power_cut();
    }
    assert!(!disk.exists(&path(1)).unwrap());
}

#[test]
fn a_torn_tail_is_ignored_and_never_written_over() {
    let (bytes, starts) = records();
    for end in starts[5] + 1..bytes.len() {
        let manifest = open_with(&bytes[..end]).unwrap();
        let is_whole = end >= starts[6];
        assert_eq!(manifest.contents().flushed.0, if is_whole { 41 } else { 20 }, "cut at {end}");
        assert_eq!(manifest.number(), 2);
    }
}

#[test]
fn corruption_before_a_valid_record_is_corruption() {
    let (bytes, starts) = records();
    for bit in (0..bytes.len() * 8).step_by(sweep_stride(1, 7)) {
        let mut corrupt = bytes.clone();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        match open_with(&corrupt) {
            Ok(manifest) => {
                assert!(bit / 8 >= starts[6], "bit {bit} was mistaken for a torn tail");
                assert_eq!(manifest.contents().flushed, Index(41));
            }
            Err(Error::Wal(Corruption { offset, .. })) => {
                assert!(offset <= u64::try_from(bit / 8).unwrap(), "bit {bit} seen at {offset}");
            }
            Err(Error::Wal(Foreign { .. })) => assert!(bit / 8 < 8),
            Err(error) => panic!("bit {bit}: {error}"),
        }
        // The description covers whatever is readable.
        assert!(!describe(&path(1), &corrupt).is_empty());
    }
}

/// Regression: a power cut lost an unsynced marker but kept the unsynced edit after it, which was
/// mistaken for proof that the marker had been durable.
#[test]
fn an_unsynced_edit_behind_a_lost_marker_is_a_torn_tail() {
    let (bytes, starts) = records();
    let mut torn = bytes[..starts[6]].to_vec();
    torn[starts[4]..starts[5]].fill(0);
    assert_eq!(open_with(&torn).unwrap().contents().flushed, Index(20));
}

#[test]
fn truncation_within_the_base_records_is_corruption() {
    let (bytes, starts) = records();
    for end in 0..starts[1] {
        assert!(matches!(open_with(&bytes[..end]), Err(Error::Wal(Corruption { .. }))), "{end}");
    }
}

#[test]
fn a_misplaced_record_is_not_valid() {
    let (bytes, starts) = records();
    // Repeat the second edit in place of the third. It is valid but stale.
    let stale = [&bytes[..starts[5]], &bytes[starts[3]..starts[4]]].concat();
    // Nothing states that a third edit was durable, so this is a torn tail.
    assert_eq!(open_with(&stale).unwrap().contents().flushed, Index(20));
}

/// Regression: the store was rejected as corrupt. A power cut kept the manifest's length but not
/// its data, which exposed valid records of a deleted manifest.
#[test]
fn stale_bytes_of_a_deleted_manifest_in_a_torn_tail_are_not_corruption() {
    let disk = filled();
    let (deleted, starts) = records();
    let expected = open(&disk).unwrap().contents().clone();
    let present = disk.visible_content(&path(2)).unwrap();
    for start in starts {
        let disk = filled();
        open(&disk).unwrap();
        let file = disk.open(&path(2), OpenMode::Write).unwrap();
        file.write_at(&deleted[start..], u64::try_from(present.len()).unwrap()).unwrap();
        let manifest = open(&disk).unwrap_or_else(|error| panic!("piece from {start}: {error}"));
        assert_eq!(*manifest.contents(), expected, "piece from {start}");
    }
}

#[test]
fn newer_older_and_foreign_files_are_distinguished() {
    let (mut newer, _) = records();
    // Byte 8 is the low byte of the format version.
    newer[8] = 9;
    let crc = crc32fast::hash(&newer[..HEADER_LEN - 4]);
    newer[HEADER_LEN - 4..HEADER_LEN].copy_from_slice(&crc.to_le_bytes());
    let older = include_bytes!("../../testdata/format/v1/MANIFEST-0000000000000001");

    assert!(matches!(open_with(&newer), Err(Error::Wal(FormatVersion { found: 9, known: 4, .. }))));
    assert!(matches!(open_with(older), Err(Error::Wal(FormatVersion { found: 1, known: 4, .. }))));
    assert!(matches!(open_with(&[b'x'; 400]), Err(Error::Wal(Foreign { .. }))));
}

#[test]
fn missing_current_is_an_error_unless_the_directory_is_unused() {
    let disk = filled();
    disk.remove(&Path::new(DIR).join(CURRENT)).unwrap();
    let error = open(&disk).unwrap_err().to_string();
    assert!(error.contains("MANIFEST-0000000000000001"), "{error}");
    // A crash at any point of the first opening leaves a directory that can be initialized again.
    let fresh = SimulatedDisk::new(2);
    open(&fresh).unwrap();
    let bytes = fresh.visible_content(&path(1)).unwrap();
    for end in 0..=bytes.len() {
        let disk = SimulatedDisk::new(3);
        disk.create_dir_all(Path::new(DIR)).unwrap();
        let file = disk.open(&path(1), OpenMode::Create).unwrap();
        file.write_at(&bytes[..end], 0).unwrap();
        assert_eq!(open(&disk).unwrap().number(), 2, "left at {end}");
    }
}

#[test]
fn a_table_or_a_long_unreadable_manifest_proves_that_current_was_lost() {
    for name in [file_name(TableId(1)), manifest_name(1)] {
        let disk = SimulatedDisk::new(1);
        disk.create_dir_all(Path::new(DIR)).unwrap();
        replace_file(&*disk, &Path::new(DIR).join(&name), &[7; 4096]).unwrap();
        assert!(matches!(open(&disk), Err(Error::Wal(Corruption { .. }))), "{name}");
    }
}

#[test]
fn header_fields_are_checked_even_if_the_checksum_matches() {
    let limit = replay::NUMBER_MAX;
    let valid =
        Header { version: FORMAT_VERSION, base_records: 1, number: limit, first_sequence: limit };
    assert_eq!(Header::decode(&path(1), &valid.encode()).unwrap(), valid);

    let with_reserved_byte = |offset: usize| {
        let mut bytes = valid.encode();
        bytes[offset] = 1;
        let crc = crc32fast::hash(&bytes[..HEADER_LEN - 4]);
        bytes[HEADER_LEN - 4..].copy_from_slice(&crc.to_le_bytes());
        bytes
    };
    for bytes in [
        with_reserved_byte(10),
        with_reserved_byte(35),
        Header { number: limit + 1, ..valid }.encode(),
        Header { first_sequence: limit + 1, ..valid }.encode(),
        Header { first_sequence: 0, ..valid }.encode(),
    ] {
        assert!(matches!(Header::decode(&path(1), &bytes), Err(Corruption { .. })), "{bytes:?}");
    }
}

#[test]
fn only_a_full_disk_postpones_the_rewrite_on_opening() {
    let disk = filled();
    disk.set_full(true);
    assert!(!open(&disk).unwrap().is_confirmed());

    let disk = filled();
    disk.fail_writes_from(disk.operations() + 1, 1);
    open(&disk).unwrap_err();
}

#[test]
fn a_missing_manifest_is_corruption_but_an_unreadable_one_is_an_error_of_the_disk() {
    let disk = filled();
    disk.make_unreadable(&path(1), 0);
    assert!(matches!(open(&disk), Err(Error::Wal(error)) if error.is_unreadable()));

    disk.lose(&path(1));
    assert!(matches!(open(&disk), Err(Error::Wal(Corruption { .. }))));
}

#[test]
fn current_with_a_wrong_checksum_is_corruption() {
    let disk = filled();
    let last_digit = encode_current(1).len() as u64 - 2;
    disk.flip_bit(&Path::new(DIR).join(CURRENT), 8 * last_digit);
    assert!(matches!(open(&disk), Err(Error::Wal(Corruption { .. }))));
}

#[test]
fn a_failed_sync_is_final_but_a_full_disk_is_not() {
    for fault in [Fault::Eio, Fault::Enospc] {
        let disk = filled();
        let mut manifest = open(&disk).unwrap();
        // The first operation writes the edit, and the second syncs it.
        disk.fail_at(disk.operations() + 2, fault);
        manifest.append(&flushed(50)).unwrap_err();
        assert_eq!(manifest.contents().flushed, Index(41), "the edit is not applied");
        let retried = manifest.append(&flushed(50));
        if fault == Fault::Eio {
            assert!(matches!(retried, Err(Error::ReadOnly { .. })), "{retried:?}");
            let syncs = disk.counters().syncs;
            manifest.append(&flushed(51)).unwrap_err();
            assert_eq!(disk.counters().syncs, syncs, "nothing is synced again");
        } else {
            retried.unwrap();
            assert_eq!(manifest.number(), 3, "the file whose sync failed is abandoned");
            disk.power_cut();
            assert_eq!(open(&disk).unwrap().contents().flushed, Index(50));
        }
    }
}

#[test]
fn long_manifest_is_replaced() {
    let disk = SimulatedDisk::new(1);
    let mut manifest = open(&disk).unwrap();
    for index in 1..20 {
        let machine_state = vec![0; 1 << 20];
        let flushed = Some(Flushed { index: Index(index), machine_state });
        manifest.append(&Edit { flushed, ..Edit::default() }).unwrap();
    }
    assert!(manifest.number() > 1);
    drop(manifest);
    disk.power_cut();
    assert_eq!(open(&disk).unwrap().contents().flushed, Index(19));
}

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/format/v4/");

#[test]
fn no_fault_loses_a_manifest_while_it_is_rewritten() {
    let durable = filled();
    durable.open(&path(1), OpenMode::Write).unwrap().sync().unwrap();
    durable.sync_dir(Path::new(DIR)).unwrap();
    let undisturbed = durable.fork(0);
    let before = undisturbed.operations();
    let expected = open(&undisturbed).unwrap().contents().clone();
    assert_eq!(expected.tables().count(), 1);
    for fault in [Fault::PowerCut, Fault::Kill, Fault::Eio, Fault::Enospc] {
        for at in before + 1..=undisturbed.operations() {
            let disk = durable.fork(at);
            disk.set_survival(Survival::of(500));
            disk.fail_at(at, fault);
            let _ = open(&disk);
            restart(&disk);
            assert_eq!(*open(&disk).unwrap().contents(), expected, "{fault:?} at {at}");
        }
    }
}

/// Returns the files that this program writes, and the manifest's description.
fn golden() -> [(&'static str, Vec<u8>); 3] {
    let disk = filled();
    let mut manifest = open(&disk).unwrap();
    manifest.append(&value_file(8, 3, 20)).unwrap();
    manifest.append(&value_file(9, 21, 41)).unwrap();
    let bytes = disk.visible_content(&path(2)).unwrap();
    let dump = describe(Path::new("MANIFEST-0000000000000002"), &bytes).into_bytes();
    let current = disk.visible_content(&Path::new(DIR).join(CURRENT)).unwrap();
    [
        ("MANIFEST-0000000000000002", bytes),
        ("MANIFEST-0000000000000002.txt", dump),
        (CURRENT, current),
    ]
}

#[test]
fn golden_manifest_is_reproduced() {
    for (name, bytes) in golden() {
        let committed = std::fs::read(format!("{GOLDEN}{name}")).unwrap();
        assert!(bytes == committed, "{name} changed: that needs a new format version");
    }
}

#[test]
#[ignore = "writes golden files that are missing; never over one"]
fn write_missing() {
    for (name, bytes) in golden() {
        let path = format!("{GOLDEN}{name}");
        if !std::fs::exists(&path).unwrap() {
            std::fs::write(path, bytes).unwrap();
        }
    }
}

/// Regression: installing many tables with long keys exceeded the record size limit and panicked.
#[test]
fn an_edit_may_have_any_number_of_tables_or_range_tombstones() {
    let key = |at: u64, end: u8| [&at.to_le_bytes()[..], &vec![end; 65_000]].concat();
    let table = |at| {
        let id = TableId(at);
        (1, TableMeta { id, smallest: key(at, 0), largest: key(at, 1), ..TableMeta::default() })
    };
    let range = |at| FullRange { start: key(at, 0), end: key(at, 1) };
    let tombstone = |at| RangeTombstone { range: range(at), index: Index(1) };

    for edit in [
        Edit { next_table: 600, added: (0..600).map(table).collect(), ..flushed(1) },
        Edit { range_tombstones: (0..600).map(tombstone).collect(), ..flushed(1) },
    ] {
        let disk = SimulatedDisk::new(1);
        open(&disk).unwrap().append(&edit).unwrap();
        disk.power_cut();
        let contents = open(&disk).unwrap().contents;
        assert_eq!(contents.tables().count() + contents.range_tombstones.len(), 600);
    }
}
