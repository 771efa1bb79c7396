//! An unknown value with a valid checksum was written on purpose, by another version. It must be
//! rejected, and never misread, recycled or treated as a torn tail.
//!
//! Each test changes one field of a killed log and recomputes the checksums. Opening and verifying
//! must report the file, offset and value, and leave the directory unchanged.
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::simulated::SimulatedDisk;
use strandline_wal::frame::GroupHeader;
use strandline_wal::record::{Kind, encode_header};
use strandline_wal::{Error, Wal, verify};

use crate::common::{DIR, options, write};

const ACTIVE: &str = "/log/0000000000000001.segment";
const PREALLOCATED: &str = "/log/0000000000000002.segment";
/// The offset of the second group.
const SECOND: u64 = 8192;
const LOG_ID: u64 = 77;

/// Writes two groups of one record each, and kills the process.
fn killed() -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(3);
    let (wal, _) = Wal::open(disk.mount(), Path::new(DIR), options()).unwrap();
    for payload in [b"first", b"other"] {
        write(&wal, payload);
    }
    disk.kill();
    disk
}

fn second_group(disk: &SimulatedDisk) -> GroupHeader {
    let bytes = disk.visible_content(Path::new(ACTIVE)).unwrap();
    GroupHeader::decode(&bytes[usize::try_from(SECOND).unwrap()..], LOG_ID, 1, SECOND).unwrap()
}

/// Checks that opening and verifying report the field and change nothing.
fn expect_unknown(disk: &Arc<SimulatedDisk>, file: &str, at: u64, value: &str) {
    let before = contents(disk);
    let opened = Wal::open(disk.mount(), Path::new(DIR), options()).map(|_| ());
    for refused in [opened, verify(&**disk, Path::new(DIR)).map(|_| ())] {
        match refused {
            Err(Error::Unknown { path, offset, found, .. }) => {
                assert_eq!((path.as_path(), offset), (Path::new(file), at));
                assert_eq!(found, value);
            }
            other => panic!("unexpected result for offset {at} of {file}: {other:?}"),
        }
    }
    assert_eq!(contents(disk), before, "nothing was changed");
}

fn contents(disk: &SimulatedDisk) -> Vec<(PathBuf, Vec<u8>)> {
    let files = disk.files().into_iter();
    // Skip the lock file.
    let files = files.filter(|file| file.path.extension().is_some());
    files.map(|file| (file.path.clone(), disk.visible_content(&file.path).unwrap())).collect()
}

#[test]
fn an_unknown_segment_state_is_rejected() {
    let disk = killed();
    let mut header = disk.visible_content(Path::new(PREALLOCATED)).unwrap()[..64].to_vec();
    header[6] = 3;
    let crc = crc32fast::hash(&header[..60]);
    header[60..].copy_from_slice(&crc.to_le_bytes());
    disk.corrupt(Path::new(PREALLOCATED), 0, &header);
    expect_unknown(&disk, PREALLOCATED, 6, "3");
}

#[test]
fn an_invalid_segment_version_is_rejected() {
    let disk = killed();
    let mut header = disk.visible_content(Path::new(ACTIVE)).unwrap()[..64].to_vec();
    header[4] = 0;
    let crc = crc32fast::hash(&header[..60]);
    header[60..].copy_from_slice(&crc.to_le_bytes());
    disk.corrupt(Path::new(ACTIVE), 0, &header);
    expect_unknown(&disk, ACTIVE, 4, "0");
}

#[test]
fn a_group_with_unknown_flags_does_not_end_the_log() {
    let disk = killed();
    let group = GroupHeader { flags: 8, ..second_group(&disk) };
    disk.corrupt(Path::new(ACTIVE), SECOND, &group.encode(LOG_ID));
    expect_unknown(&disk, ACTIVE, SECOND + 6, "8");
}

#[test]
fn a_group_with_unknown_flags_after_a_torn_one_is_rejected() {
    let disk = killed();
    let group = GroupHeader { flags: 8, ..second_group(&disk) };
    disk.corrupt(Path::new(ACTIVE), SECOND, &group.encode(LOG_ID));
    disk.flip_bit(Path::new(ACTIVE), 4096 * 8 + 100);
    expect_unknown(&disk, ACTIVE, SECOND + 6, "8");
}

#[test]
fn a_record_with_a_reserved_byte_does_not_end_the_log() {
    let disk = killed();
    let mut body = encode_header(Kind::ENTRY, b"other").to_vec();
    body.extend_from_slice(b"other");
    body[10] = 1;
    let group = GroupHeader { body_crc: crc32fast::hash(&body), ..second_group(&disk) };
    disk.corrupt(Path::new(ACTIVE), SECOND, &group.encode(LOG_ID));
    disk.corrupt(Path::new(ACTIVE), SECOND + 64, &body);
    expect_unknown(&disk, ACTIVE, SECOND + 64 + 9, "other values");
}

/// Regression test: a group of a newer version after a torn one was missed and then invalidated.
#[test]
fn a_group_of_a_newer_version_after_a_torn_one_is_rejected() {
    let disk = killed();
    let mut header = second_group(&disk).encode(LOG_ID);
    header[4] = 2;
    let crc = crc32fast::hash(&[&LOG_ID.to_le_bytes()[..], &header[..60]].concat());
    header[60..].copy_from_slice(&crc.to_le_bytes());
    disk.corrupt(Path::new(ACTIVE), SECOND, &header);
    disk.flip_bit(Path::new(ACTIVE), (4096 + 70) * 8);
    let before = contents(&disk);
    let opened = Wal::open(disk.mount(), Path::new(DIR), options()).map(|(_, recovery)| recovery);
    assert!(matches!(opened, Err(Error::FormatVersion { found: 2, .. })), "{opened:?}");
    assert_eq!(contents(&disk), before, "nothing was changed");
}
