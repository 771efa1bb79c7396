//! Large appends, which are encoded as their own group before the log is locked. An append is large
//! if it takes more than half of the maximum size of a group.

use crate::common::*;

const GROUP: usize = 16 << 10;

fn options() -> Options {
    Options { group_size_max: GROUP, preallocated_segments: 2, ..fixed_size(256 << 10) }
}

/// Returns a payload whose bytes depend on both `number` and their offset.
fn payload(number: usize, len: usize) -> Vec<u8> {
    (0..len).map(|at| u8::try_from((at * 7 + number * 31) % 251).unwrap()).collect()
}

fn all(wal: &Wal) -> Vec<Vec<u8>> {
    contents_from(wal, Lsn(1)).into_values().collect()
}

/// Mixes small and large records, in batches of less than, exactly and more than one group.
#[test]
fn large_and_small_appends_keep_their_order() {
    let (disk, wal) = create(3, options());
    let mut expected = Vec::new();
    let half = GROUP / 2;
    let batches: [&[usize]; 9] = [
        &[10],
        &[half + 1],
        &[10, 20],
        &[100 << 10],
        &[half / 2, half / 2, half / 2],
        &[half, half, half],
        // With the headers of the group and of the record, this is exactly one group.
        &[GROUP - 64 - 12],
        &[0, half, 0],
        &[10],
    ];
    for lens in batches.iter().cycle().take(40) {
        let first = expected.len();
        expected.extend(lens.iter().zip(first..).map(|(len, number)| payload(number, *len)));
        let last = append_each(&wal, &expected[first..]).unwrap();
        assert_eq!(last, Lsn(u64::try_from(expected.len()).unwrap()));
        if expected.len() % 3 == 0 {
            wal.wait(last).unwrap();
        }
    }
    wal.sync().unwrap();
    assert_eq!(all(&wal), expected);

    disk.power_cut();
    assert_eq!(all(&open(&disk, options())), expected);
    assert_eq!(verify(&disk).corruptions.len(), 0);
}

/// A large append starts its own group, and small records may still join that group.
#[test]
fn each_large_append_is_one_group() {
    let (_, wal) = create(4, options());
    let groups = || wal.stats().groups;
    let before = groups();
    for number in 0..4 {
        wal.append(&payload(number, GROUP / 2)).unwrap();
    }
    wal.wait(wal.last()).unwrap();
    assert_eq!(groups(), before + 4);
    wal.append(&payload(4, GROUP / 2)).unwrap();
    wal.append(b"behind it").unwrap();
    wal.sync().unwrap();
    assert_eq!(groups(), before + 5);
}

/// An append that is rejected for lack of space changes nothing.
#[test]
fn a_rejected_large_append_leaves_no_trace() {
    let (disk, wal) = create(5, options());
    disk.set_full(true);
    let large = payload(0, 100 << 10);
    let count = (0..100).take_while(|_| wal.append(&large).is_ok()).count();
    assert!(matches!(wal.append(&large), Err(Error::Full { .. })));
    assert!(matches!(wal.append_all(&[&large[..GROUP / 4]; 3]), Ok(_) | Err(Error::Full { .. })));
    disk.set_full(false);
    wal.append(&large).unwrap();
    wal.sync().unwrap();
    let found = all(&wal);
    assert!(found.len() > count);
    assert!(found[..count].iter().all(|payload| *payload == large));
    assert_eq!(*found.last().unwrap(), large);
}
