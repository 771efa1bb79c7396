//! Large payloads have a checksum for each *part* of 64 KiB, so that corruption can be located
//! precisely.

use strandline_wal::parts::PART_LEN;
use strandline_wal::record::RECORD_HEADER_LEN;

use crate::common::*;

/// The offset of the group that starts with the large record, and the offset of its payload.
const GROUP: usize = 8192;
const PAYLOAD: usize = GROUP + 64 + RECORD_HEADER_LEN;
const LEN: usize = 4 * PART_LEN + 5000;

/// Only the second record is large.
const DATA: Series = Series(|lsn| {
    let mut payload = vec![7; if lsn == 2 { LEN } else { 100 }];
    let noise = payload.len() / 2;
    Random::new(lsn).fill(&mut payload[..noise]);
    payload
});

fn options() -> Options {
    Options { group_size_max: 512 << 10, ..fixed_size(1 << 20) }
}

/// Writes three groups and closes the log. The middle one holds the large record and a small one.
fn written() -> Arc<SimulatedDisk> {
    let (disk, wal) = create(1, options());
    for count in [1, 2, 1] {
        wal.wait(DATA.append(&wal, count).unwrap()).unwrap();
    }
    assert_eq!(DATA.read(&wal, 1).unwrap(), 4, "the records are read from memory");
    wal.close().unwrap();
    disk
}

#[test]
fn large_records_are_read_back() {
    let disk = written();
    let wal = open(&disk, options());
    assert_eq!([1, 3].map(|from| DATA.read(&wal, from).unwrap()), [4, 4]);
    assert_eq!(verify(&disk).corruptions.len(), 0);
}

/// The largest allowed payload leaves room for its table of checksums.
#[test]
fn the_largest_payload_fits() {
    let (_, wal) = create(2, options());
    let len = options().payload_len_max();
    write(&wal, &vec![9; len]);
    assert!(matches!(wal.append(&vec![9; len + 1]), Err(Error::TooLarge { .. })));
    assert!(read_one(&wal, 1).unwrap() == vec![9; len]);
    assert_eq!(wal.stats().group_bytes.count(), 1);
}

/// A flipped bit anywhere in the group is reported with its LSNs, and with its part if it is in the
/// large payload.
#[test]
fn verify_says_which_part_of_which_record_is_corrupt() {
    let disk = written();
    for at in (PAYLOAD - 20..PAYLOAD + LEN + 200).step_by(4999) {
        let found = verify(&with_flipped_bit(&disk, &segment_path(1), (8 * at + at % 8) as u64));
        let _case = Case(format!("byte {at}: {found:?}"));
        let [Error::Corruption { offset, expected, found, .. }] = &found.corruptions[..] else {
            panic!("expected one finding");
        };
        assert!(*offset == GROUP as u64 && expected.contains("positions 2 to 3"));

        if let Some(part) = at.checked_sub(PAYLOAD).filter(|at| *at < LEN).map(|at| at / PART_LEN) {
            let expected = format!("in position 2, part {part} of 5 ({PART_LEN} bytes from ");
            assert!(found.starts_with(&expected));
        } else {
            assert!(found.contains("checksum"));
        }
    }

    // Corrupt several parts at once.
    for part in [1, 2, 4] {
        disk.flip_bit(&segment_path(1), 8 * (PAYLOAD + part * PART_LEN + 77) as u64);
    }
    let found = verify(&disk).corruptions[0].to_string();
    assert!(found.contains("part 1 of 5") && found.contains("2 others of its parts"), "{found}");
}

#[test]
fn an_open_log_finds_the_part_and_is_repaired() {
    let disk = written();
    let wal = open(&disk, options());
    disk.flip_bit(&segment_path(1), 8 * (PAYLOAD + 2 * PART_LEN + 5) as u64);

    let step = wal.scrub(8 << 20).unwrap();
    let [corruption] = &step.corruptions[..] else { panic!("{step:?}") };
    assert_eq!((corruption.first, corruption.end), (Lsn(2), Lsn(4)));
    for text in [&corruption.found, &DATA.read(&wal, 2).unwrap_err().to_string()] {
        assert!(text.contains("part 2 of 5"), "{text}");
    }
    assert_eq!(DATA.read(&wal, 4).unwrap(), 4);

    let done = DATA.repair(&wal, 2..4).unwrap();
    assert_eq!((done.records, done.proven), (2, 2));
    assert_eq!(DATA.read(&wal, 1).unwrap(), 4);
}

/// In a killed log, a last group that is cut at any byte is a torn tail.
#[test]
fn a_large_record_cut_at_any_byte_is_a_torn_tail() {
    let (disk, wal) = create(3, options());
    DATA.write(&wal, 2);
    disk.kill();

    let content = disk.visible_content(&segment_path(1)).unwrap();

    // The record ends with the 4-byte checksums of its five parts.
    let end = PAYLOAD + LEN + 4 * 5;
    for at in (GROUP + 4..end).step_by(7919).chain(end - 22..end) {
        let cut = with_bytes(&disk, &segment_path(1), at as u64, &vec![0; end + BLOCK_LEN - at]);
        let (wal, recovery) = recover(&cut, options()).unwrap();
        if content[at..end].iter().any(|byte| *byte != 0) {
            assert_eq!(DATA.read(&wal, 1).unwrap(), 1, "cut at {at}");
            assert_eq!(suspect_from(&recovery), Some(Lsn(2)), "cut at {at}");
        }
    }
}
