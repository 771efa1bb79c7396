//! A follower in another process reaches the durable position or gives up.
//!
//! A `Follower` reads the files of a log that another process writes. At an invalid group it must
//! decide whether that is the end of the log or corruption. It is corruption if a later group, a
//! footer or the watermark proves that the group was durable. `follow` then returns `None`.
//!
//! `followed_log` has one record in a segment of 4 MiB. A follower normally searches only about 1
//! MiB beyond the end, so a record of 1,100 KiB puts the next group out of that range. `Mark` is
//! the state of the watermark, and `End` is how the writer has left the log.
//!
//! On a *stepped* disk, a write stays in flight until the test completes it or waits for it.

use strandline_wal::{Follower, inspect_segment};

use crate::common::scenarios::{Mark, follow, follow_lost_end, follow_lost_header, followed_log};
use crate::common::small_log::End;
use crate::common::*;

#[test]
fn a_lost_header_is_not_taken_for_the_end() {
    for len in [100, 1100 << 10] {
        for mark in [Mark::Current, Mark::Stale, Mark::Missing] {
            for end in [End::Closed, End::Idle, End::Killed] {
                follow_lost_header(len, 7, mark, end);
            }
        }
    }

    // This body looks like unused space.
    for mark in [Mark::Current, Mark::Missing] {
        follow_lost_header(1100 << 10, 0, mark, End::Idle);
    }
}

#[test]
fn lost_writes_are_not_taken_for_the_end() {
    follow_lost_end();
}

#[test]
fn a_torn_tail_is_the_end_until_a_later_group_proves_it_durable() {
    let (disk, wal, follower) = followed_log();
    let torn = write(&wal, &vec![7; 1100 << 10]);
    let (path, group) = &groups(&disk)[&torn.0];
    disk.corrupt(path, group.offset, &[0; 512]);

    let follower = follow(&disk, follower).unwrap();
    assert_eq!(follower.last(), Lsn(1));
    write(&wal, b"proof");
    assert!(follow(&disk, follower).is_none());
}

#[test]
fn groups_behind_a_torn_one_do_not_make_each_call_search_the_whole_segment() {
    let (disk, wal, mut follower) = followed_log();
    disk.set_stepped(true);
    for len in [100, 600 << 10] {
        wal.append(&vec![7; len]).unwrap();
        wal.submit_due().unwrap();
    }
    assert_eq!(disk.in_flight().len(), 2, "neither group proves the other durable");
    wal.sync().unwrap();
    let lose_header = |lsn| {
        let (path, group) = &groups(&disk)[&lsn];
        disk.corrupt(path, group.offset, &[0; 512]);
    };
    lose_header(2);

    for _ in 0..2 {
        let before = disk.counters().bytes_read;
        follower = follow(&disk, follower).unwrap();
        assert_eq!(follower.last(), Lsn(1));
        assert!(disk.counters().bytes_read - before < 3 << 20);
    }

    // A distant proof is still found, even behind another lost header.
    write(&wal, &vec![7; 1100 << 10]);
    write(&wal, b"proof");
    lose_header(4);
    assert!(follow(&disk, follower).is_none());
}

#[test]
fn a_follower_starts_behind_old_damage_and_reads_little_while_idle() {
    let (disk, wal, _) = followed_log();
    write(&wal, b"second");
    let (path, group) = &groups(&disk)[&1];
    disk.corrupt(path, group.offset, &[0; 512]);

    // Damage the header of a preallocated segment too.
    disk.corrupt(&segment_path(2), 0, &[0xa5; 64]);

    let mut follower = Follower::at_end(&*disk, Path::new(DIR)).unwrap();
    for is_idle in [true, false, true] {
        if !is_idle {
            write(&wal, b"more");
        }
        let before = disk.counters().bytes_read;
        follower = follow(&disk, follower).unwrap();
        assert_eq!(follower.last(), wal.last());

        // 1.5 MiB is enough for the nearby search, but not for the whole segment.
        assert!(disk.counters().bytes_read - before < 3 << 19);
    }
}

#[test]
fn inspecting_a_segment_reports_a_lost_end() {
    let (disk, _wal, _) = followed_log();
    let inspect = || inspect_segment(&*disk, &segment_path(1)).unwrap();
    assert!(!inspect().contains("CORRUPT"));

    disk.corrupt(&segment_path(1), BLOCK, &[0; 2 * BLOCK_LEN]);
    assert!(inspect().contains("CORRUPT: expected position 1; WATERMARK"), "{}", inspect());
}
