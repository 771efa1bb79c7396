//! Damage to records that the owner does not need must not keep a log from opening.
//!
//! The owner is the code that opens the log. With `Options::unneeded` it names the last LSN that it
//! can do without, for example because a snapshot contains it. `written` builds a log of several
//! segments.

use crate::common::scenarios::skip_unneeded;
use crate::common::small_log::{End, written};
use crate::common::*;

fn unneeded(lsn: u64) -> Options {
    Options { unneeded: Some(Lsn(lsn)), ..small() }
}

#[test]
fn a_corrupt_group_is_skipped_only_if_none_of_its_records_is_needed() {
    for end in [End::Closed, End::Idle, End::Killed] {
        skip_unneeded(end);
    }
}

#[test]
fn a_corrupt_marker_is_never_needed() {
    let log = written(End::Closed);
    let path = newest_segment(&log.disk);
    let content = log.disk.visible_content(&path).unwrap();
    let marker = groups_in(&content).find(|group| group.count == 0).unwrap();

    let disk = with_bytes(&log.disk, &path, marker.offset, &[0; 512]);
    assert_corrupt(&disk, small());
    assert_eq!(contents(&open(&disk, unneeded(0))), log.records);
}

#[test]
fn later_records_are_readable_while_the_corrupt_segment_is_still_active() {
    // In a segment of this size, the index has no entry for most groups.
    let options = Options { unneeded: Some(Lsn(2)), ..fixed_size(16 << 20) };
    let (disk, wal) = create(1, options.clone());
    for record in 1..=4 {
        write(&wal, &[record]);
    }
    disk.kill();
    disk.corrupt(&segment_path(1), 2 * BLOCK, &[0; 512]);
    // A suspect tail that is kept prevents a new segment.
    disk.flip_bit(&segment_path(1), 8 * (4 * BLOCK + 66));

    let wal = open(&disk, Options { keep_suspect_tail: true, ..options });
    assert_eq!(wal.stats().segments_in_use, 1);
    assert!(read_one(&wal, 2).is_err());
    assert_eq!(read_one(&wal, 3).unwrap(), [3]);
}

#[test]
fn the_log_begins_after_a_lost_segment_that_is_not_needed() {
    let log = written(End::Closed);
    let segments = segments_in_use(&log.disk);
    let [.., path, next, _] = &segments[..] else { panic!("the log has three segments") };
    let first = groups_in(&log.disk.visible_content(next).unwrap()).next().unwrap().first.0;

    let missing = log.disk.fork(1);
    missing.lose(path);
    let short = log.disk.fork(1);
    put_file(&short, path, &log.disk.visible_content(path).unwrap()[..3 * BLOCK_LEN]);
    let headerless = with_bytes(&log.disk, path, 0, &[0; 512]);

    for disk in [missing, short, headerless, with_bad_sector(&log.disk, path, 0)] {
        // The damaged segment ends with the record `first - 1`, so that one decides.
        assert_corrupt(&disk, unneeded(first - 2));
        assert!(recover(&disk, unneeded(first - 1)).unwrap().1.has_skipped_damage);

        lose_unsynced(&disk);
        assert!(verify(&disk).corruptions.is_empty());
        let wal = open(&disk, small());
        assert!(contents(&wal).iter().eq(log.records.range(first..)));
        assert!(matches!(read_one(&wal, first - 1), Err(Error::OutOfRange { .. })));
    }
}

#[test]
fn an_unreadable_header_is_tolerated_only_in_a_free_segment() {
    let (disk, wal) = create(1, small());
    write(&wal, b"record");
    wal.close().unwrap();

    // File 1 is the active segment, and file 2 is only preallocated.
    let all = unneeded(wal.last().0);
    assert!(recover(&with_bad_sector(&disk, &segment_path(1), 0), all.clone()).is_err());

    for offset in [0, 1024] {
        let disk = with_bad_sector(&disk, &segment_path(2), offset);
        assert_eq!(read_one(&open(&disk, all.clone()), 1).unwrap(), b"record");
        lose_unsynced(&disk);
        open(&disk, small());

        let names = disk.list(segment_path(2).parent().unwrap()).unwrap();
        assert!(names.iter().any(|name| name.ends_with(".unreadable")), "{names:?}");
    }
}

#[test]
fn a_log_that_has_lost_its_end_is_refused_even_if_no_known_record_is_needed() {
    let log = written(End::Closed);
    let path = newest_segment(&log.disk);
    let all = unneeded(*log.records.keys().last().unwrap());

    assert_corrupt(&with_bytes(&log.disk, &path, BLOCK, &[0; 14 * BLOCK_LEN]), all.clone());
    assert!(recover(&with_bad_sector(&log.disk, &path, 0), all.clone()).is_err());
    log.disk.lose(&path);
    assert_corrupt(&log.disk, all);
}
