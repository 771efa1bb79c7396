//! An unknown value with a valid checksum was written on purpose, by another version. It must be
//! rejected, and never misread, recycled or treated as a torn tail.
//!
//! Each test changes one field of a killed log and recomputes the checksums. Opening and verifying
//! must report the file, offset and value, and leave the directory unchanged.

use strandline_wal::frame::GroupHeader;
use strandline_wal::record::{Kind, encode_header};

use crate::common::*;

/// The offset of the second group.
const SECOND: u64 = 8192;

/// Writes two groups of one record each, and kills the process. Returns the header of the second.
fn killed() -> (Arc<SimulatedDisk>, GroupHeader) {
    let (disk, wal) = create(3, small());
    write(&wal, b"first");
    write(&wal, b"other");
    disk.kill();
    let second = groups(&disk)[&2].1;
    (disk, second)
}

/// Checks that opening and verifying report the field and change nothing.
#[track_caller]
fn expect_unknown(disk: &SimulatedDisk, file: u64, at: u64, value: &str) {
    let before = segment_files(disk);
    let verified = strandline_wal::verify(disk, Path::new(DIR));
    for refused in [recover(disk, small()).err(), verified.err()] {
        let Some(Error::Unknown { path, offset, found, .. }) = refused else {
            panic!("unexpected result for offset {at} of file {file}: {refused:?}");
        };
        assert_eq!((path, offset, &*found), (segment_path(file), at, value));
    }
    assert!(segment_files(disk) == before, "nothing was changed");
}

#[test]
fn an_unknown_segment_state_or_version_is_rejected() {
    // The state of a preallocated segment, and the version of the active one.
    for (file, at, value) in [(2, 6, 3), (1, 4, 0)] {
        let (disk, _) = killed();
        let mut header = disk.visible_content(&segment_path(file)).unwrap()[..60].to_vec();
        header[at] = value;
        header.extend(crc32fast::hash(&header).to_le_bytes());
        disk.corrupt(&segment_path(file), 0, &header);
        expect_unknown(&disk, file, at as u64, &value.to_string());
    }
}

#[test]
fn a_group_with_unknown_flags_is_rejected_even_after_a_torn_one() {
    let (disk, second) = killed();
    disk.corrupt(&segment_path(1), SECOND, &GroupHeader { flags: 8, ..second }.encode(LOG_ID));
    expect_unknown(&disk, 1, SECOND + 6, "8");

    // Damage the first group, so that the scan stops before the unknown one.
    disk.flip_bit(&segment_path(1), BLOCK * 8 + 100);
    expect_unknown(&disk, 1, SECOND + 6, "8");
}

#[test]
fn a_record_with_a_reserved_byte_does_not_end_the_log() {
    let (disk, second) = killed();
    let mut body = [&encode_header(Kind::ENTRY, b"other")[..], b"other"].concat();

    // Byte 10 of a record is reserved. The error names byte 9, where the form and the reserved
    // bytes begin, behind the 64 bytes of the group header.
    body[10] = 1;
    let header = GroupHeader { body_crc: crc32fast::hash(&body), ..second }.encode(LOG_ID);
    disk.corrupt(&segment_path(1), SECOND, &[&header[..], &body].concat());
    expect_unknown(&disk, 1, SECOND + 64 + 9, "other values");
}

/// Regression test: a group of a newer version after a torn one was missed and then invalidated.
#[test]
fn a_group_of_a_newer_version_after_a_torn_one_is_rejected() {
    let (disk, second) = killed();
    let mut header = second.encode(LOG_ID);

    // Set the format version to 2, and correct the header's checksum.
    header[4] = 2;
    let crc = crc32fast::hash(&[&LOG_ID.to_le_bytes()[..], &header[..60]].concat());
    header[60..].copy_from_slice(&crc.to_le_bytes());
    disk.corrupt(&segment_path(1), SECOND, &header);
    disk.flip_bit(&segment_path(1), (BLOCK + 70) * 8);

    let before = segment_files(&disk);
    let refused = recover(&disk, small()).err();
    assert!(matches!(refused, Some(Error::FormatVersion { found: 2, .. })), "{refused:?}");
    assert!(segment_files(&disk) == before, "nothing was changed");
}
