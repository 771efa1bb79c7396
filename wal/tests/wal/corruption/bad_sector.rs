//! A sealed segment with an unreadable sector.
//!
//! Readers must report its offset, and still return every other record.

use std::ops::Range;

use crate::common::*;

/// Payloads range from less than a sector to more than a reader touches at once.
const DATA: Series =
    Series(|lsn| numbered(lsn, [100, 5000, 20_000, 90_000][usize::try_from(lsn % 4).unwrap()]));

fn options() -> Options {
    fixed_size(256 << 10)
}

/// Writes three sealed segments and an active one, with one record per group. Reopens the log so
/// that nothing is cached.
fn written(open: impl Fn() -> Wal) -> Wal {
    let wal = open();
    DATA.write_segments(&wal, 4);
    wal.close().unwrap();
    open()
}

#[track_caller]
fn assert_names_sector(error: &Error, path: &Path, at: u64) {
    let Error::Io { operation: "read", path: named, offset, .. } = error else {
        panic!("expected a read error, got {error}")
    };
    assert!(error.is_unreadable(), "{error}");
    assert_eq!((named.as_path(), *offset), (path, at / 512 * 512), "{error}");
}

/// Returns the file and the byte range of the group with this record.
fn place_of(disk: &SimulatedDisk, lsn: u64) -> (PathBuf, Range<u64>) {
    let (path, group) = groups(disk).remove(&lsn).unwrap();
    (path, group.offset..group.offset + 64 + u64::from(group.body_len))
}

/// Returns the LSNs of the second segment.
fn second_segment(wal: &Wal) -> Range<u64> {
    let start = wal.segment_end(Lsn(1)).unwrap();
    start.0..wal.segment_end(start).unwrap().0
}

/// Puts a bad sector at the start, middle and end of each group of a segment.
#[test]
fn only_the_record_in_the_bad_sector_is_unreadable() {
    let disk = SimulatedDisk::new(1);
    let wal = written(|| open(&disk, options()));
    assert!(second_segment(&wal).count() > 4);

    for bad in second_segment(&wal) {
        let (path, Range { start, end }) = place_of(&disk, bad);
        for offset in [start, (start + end) / 2, end - 1] {
            let _case = Case(format!("LSN {bad} at offset {offset}"));
            let disk = disk.fork(bad);
            let wal = open(&disk, options());
            disk.make_unreadable(&path, offset);

            let (last, error) = DATA.read_on(&mut wal.reader(Lsn(1)));
            assert_eq!(last, bad - 1);
            assert_names_sector(&error.unwrap(), &path, offset);
            assert_names_sector(&read_one(&wal, bad).unwrap_err(), &path, offset);
            assert!((1..=wal.last().0).all(|lsn| lsn == bad || DATA.is_found(&wal, lsn)));
        }
    }
}

/// A bad sector is treated like other corruption: a scrub finds it and a repair fixes it.
#[test]
fn a_bad_sector_is_found_by_a_scrub_and_repaired() {
    let disk = SimulatedDisk::new(2);
    let wal = written(|| open(&disk, options()));
    let bad = second_segment(&wal).start + 1;
    let (path, place) = place_of(&disk, bad);
    disk.make_unreadable(&path, place.start + 64);

    let mut reader = wal.reader(Lsn(bad));
    assert_names_sector(&reader.next_records().err().unwrap(), &path, place.start);
    let found: Vec<_> = scrub_all(&wal).iter().map(|one| (one.first.0, one.end.0)).collect();
    assert_eq!(found, [(bad, bad + 1)]);

    DATA.repair(&wal, bad..bad + 1).unwrap();
    assert_eq!(reader.next_records().unwrap().unwrap().first(), Lsn(bad), "the reader continues");
    DATA.assert_intact(&wal, 1);
}

/// A failed read is retried once, in the active segment too.
#[test]
fn a_transient_read_error_is_retried() {
    let disk = SimulatedDisk::new(3);
    let wal = written(|| open(&disk, options()));
    for lsn in 1..=wal.last().0 {
        let (path, place) = place_of(&disk, lsn);
        for offset in [place.start, place.end - 1] {
            disk.fail_reads(&path, offset, 1);
            DATA.assert_intact(&wal, 1);
        }
    }
}

#[test]
fn a_segment_that_is_truncated_under_its_reader_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let wal = written(|| Wal::open_dir(dir.path(), options()).unwrap().0);
    let segment = second_segment(&wal);
    let mut paths = (1..).map(|id| dir.path().join(segment_path(id).file_name().unwrap()));
    let path = paths.find(|path| sequence_of(&std::fs::read(path).unwrap()) == 2).unwrap();

    let mut reader = wal.reader(Lsn(segment.start));
    assert_eq!(reader.next_records().unwrap().unwrap().first(), Lsn(segment.start));
    std::fs::File::options().write(true).open(&path).unwrap().set_len(200 << 10).unwrap();

    let (last, error) = DATA.read_on(&mut reader);
    assert!(segment.contains(&last) && last > segment.start, "{last}");
    let Some(Error::Corruption { path: named, .. }) = error else { panic!("{error:?}") };
    assert_eq!(named, path);
    assert!(DATA.is_found(&wal, segment.end));
}
