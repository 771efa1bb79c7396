//! Large appends, which are encoded as their own group before the log is locked.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::SimulatedDisk;
use strandline_wal::{Error, Lsn, Options, Wal};

use crate::common::read_back::contents_from;

const DIR: &str = "/log";
const SEGMENT: u64 = 256 << 10;
const GROUP: usize = 16 << 10;

fn open(disk: &Arc<SimulatedDisk>) -> Wal {
    let options = Options {
        segment_size: SEGMENT,
        group_size_max: GROUP,
        background: false,
        ..Options::default()
    };
    Wal::open(disk.clone(), Path::new(DIR), options).unwrap().0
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
    let disk = SimulatedDisk::new(3);
    let wal = open(&disk);
    let mut expected = Vec::new();
    let half = GROUP / 2;
    let batches: [&[usize]; 9] = [
        &[10],
        &[half + 1],
        &[10, 20],
        &[100 << 10],
        &[half / 2, half / 2, half / 2],
        &[half, half, half],
        &[GROUP - 64 - 12],
        &[0, half, 0],
        &[10],
    ];
    for lens in batches.iter().cycle().take(40) {
        let payloads: Vec<_> = lens
            .iter()
            .map(|len| {
                expected.push(payload(expected.len(), *len));
                expected.last().unwrap().clone()
            })
            .collect();
        let payloads: Vec<_> = payloads.iter().map(Vec::as_slice).collect();
        let last = wal.append_all(&payloads).unwrap();
        assert_eq!(last, Lsn(u64::try_from(expected.len()).unwrap()));
        if expected.len() % 3 == 0 {
            wal.wait(last).unwrap();
        }
    }
    wal.sync().unwrap();
    assert_eq!(all(&wal), expected);
    drop(wal);
    disk.power_cut();
    disk.restart();
    let wal = open(&disk.mount());
    assert_eq!(all(&wal), expected);
    let verified = strandline_wal::verify(&*disk.mount(), Path::new(DIR)).unwrap();
    assert!(verified.corruptions.is_empty(), "{:?}", verified.corruptions);
}

/// A large append starts its own group, and small records may still join that group.
#[test]
fn each_large_append_is_one_group() {
    let wal = open(&SimulatedDisk::new(4));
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
    let disk = SimulatedDisk::new(5);
    let wal = open(&disk);
    disk.set_full(true);
    let large = payload(0, 100 << 10);
    let mut count = 0;
    let refused = loop {
        match wal.append(&large) {
            Ok(_) => count += 1,
            Err(error) => break error,
        }
        assert!(count < 100, "a full disk must reject an append eventually");
    };
    assert!(matches!(refused, Error::Full { .. }), "{refused}");
    assert!(matches!(wal.append_all(&[&large[..GROUP / 4]; 3]), Ok(_) | Err(Error::Full { .. })));
    disk.set_full(false);
    wal.append(&large).unwrap();
    wal.sync().unwrap();
    let found = all(&wal);
    assert!(found.len() > count);
    assert!(found[..count].iter().all(|payload| *payload == large));
    assert_eq!(*found.last().unwrap(), large);
}
